//! Generates the pages of metrics and warnings.

use std::{collections::BTreeMap, fmt::Write as _};

use tollgate_api::WarningKind;
use tollgate_cluster::Cause;

use super::generated_pages::assert_current;
use crate::{
    access::tls::restart_secured,
    harness::{assert_exit, until},
    protocols::envoy::{self, LIMITS, PATIENCE},
};

const METRICS_INTRODUCTION: &str = r#"# Metrics

<!-- Generated from the metrics' help texts by tests/it/repository/monitoring_pages.rs. -->

Scrape `/metrics` on every node, because each counts only the checks that it receives.
[Monitor](../guide/monitoring.md#alerts) has the alerts and the dashboard. This query gives each
limit's refusals per second:

```promql
sum by (policy, limit) (rate(tollgate_limit_refusals_total[5m]))
```

Names that end in `_total` are counters, which start at zero with the process. A `peer`'s series
disappear when it leaves. Inline limits share the labels `policy="", limit="inline"`, and blocked
checks have `policy="(overrides)", limit="blocked"`. No label contains a key. [Warnings](warnings.md)
lists the kinds of warnings and the causes of `degraded`.

| Metric | Meaning |
| -- | -- |
"#;

const WARNINGS_INTRODUCTION: &str = "# Warnings

<!-- Generated from `WarningKind` and `Cause` by tests/it/repository/monitoring_pages.rs. -->

[`tollgate status`](../guide/monitoring.md#warnings) shows these, most urgent first. The names are
the `kind` in its JSON and in the [metrics](metrics.md).

";

const INFO_INTRODUCTION: &str = "
## Info

These may be intended, so they neither fail `status --strict` nor trigger an alert.

";

const CAUSES_INTRODUCTION: &str = "
## Causes of degraded

[What can go wrong](../guide/guarantees.md#degraded-responses) says what to do about them.

| Cause | What has happened | It ends |
| -- | -- | -- |
";

/// The files that name metrics. A scrape lacks those of a feature that is off or has not yet run.
const METRIC_SOURCES: [&str; 4] = [
    include_str!("../../../crates/api/src/metrics.rs"),
    include_str!("../../../crates/api/src/metrics/cluster.rs"),
    include_str!("../../../crates/api/src/envoy/metrics.rs"),
    include_str!("../../../crates/api/src/envoy/rule_set.rs"),
];

#[test]
fn the_page_of_metrics_is_current() {
    let scrape = scrape_of_all_features();
    let mut rows = BTreeMap::new();
    for line in scrape.lines() {
        let Some(family) = line.strip_prefix("# HELP ") else {
            continue;
        };
        let (name, help) = family.split_once(' ').unwrap();
        let is_counter = scrape.contains(&format!("# TYPE {name} counter\n"));
        let suffix = if is_counter { "_total" } else { "" };
        rows.insert(name, format!("| `{name}{suffix}` | {help} |\n"));
    }
    let mut page = METRICS_INTRODUCTION.to_owned();
    page.extend(rows.into_values());
    assert_current("docs/reference/metrics.md", &page);
}

#[test]
fn the_page_of_warnings_is_current() {
    let mut page = WARNINGS_INTRODUCTION.to_owned();
    let mut info = INFO_INTRODUCTION.to_owned();
    for kind in WarningKind::ALL {
        let list = match WarningKind::is_advice(kind.name()) {
            true => &mut info,
            false => &mut page,
        };
        writeln!(list, "- `{}`: {}", kind.name(), kind.description()).unwrap();
    }
    page.push_str(&info);
    page.push_str(CAUSES_INTRODUCTION);
    for cause in Cause::ALL {
        let (name, reason, end) = (cause.name(), cause.reason(), cause.end());
        writeln!(page, "| `{name}` | {reason} | {end} |").unwrap();
    }
    assert_current("docs/reference/warnings.md", &page);
}

/// Scrapes a node with persistence, events, Envoy's rules and TLS on a listener.
fn scrape_of_all_features() -> String {
    let mut cluster = envoy::start(1, LIMITS);
    assert_exit(&cluster.folder, "certs issue --node localhost", 0, "");
    let settings = "redis = { certificate = 'localhost.pem', key = 'localhost.key' }";
    let flags = format!("--to {}", cluster.urls());
    restart_secured(&mut cluster, settings, &flags);
    let names = METRIC_SOURCES
        .iter()
        .flat_map(|source| source.split("\"tollgate_").skip(1))
        .map(|rest| rest.split_once('"').unwrap().0);
    let mut scrape = String::new();
    for name in names {
        let help = format!("# HELP tollgate_{name} ");
        until(&help, PATIENCE, || {
            if !scrape.contains(&help) {
                scrape = cluster.node(0).get("/metrics").ok()?.text;
            }
            scrape.contains(&help).then_some(())
        });
    }
    scrape
}

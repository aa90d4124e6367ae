//! What `tollgate top` knows of the cluster after one refresh.

use serde::Deserialize;
use tollgate_api::{
    ClusterWarnings, TenantsBody, UnmatchedChecks,
    body::{ClusterBody, ClusterTrafficBody},
};
use tollgate_logs::format::{grouped, printable};

use crate::command::api_bodies::{advice_lines, pause_lines, warning_lines};

pub(super) const WOULD_REFUSE_HEADING: &str = "would refuse in 24h";
pub(super) const TENANT_HEADINGS: [&str; 5] = [
    "budget and tenant",
    "weight",
    "units/min",
    "refused in 1h",
    "remaining",
];

/// The responses of one refresh.
#[derive(Debug, Deserialize)]
pub(super) struct Snapshot {
    pub(super) cluster: ClusterBody,
    /// Its top-level lists include the refusals in shadow mode, so the tables use `enforced`.
    pub(super) traffic: ClusterTrafficBody,
    pub(super) warnings: ClusterWarnings,
    pub(super) tenants: Option<TenantsBody>,
}

impl Snapshot {
    pub(super) fn unmatched(&self) -> impl Iterator<Item = &UnmatchedChecks> {
        self.warnings.unmatched.iter()
    }

    pub(super) fn advice(&self) -> Vec<String> {
        advice_lines(&self.warnings)
    }

    pub(super) fn pauses(&self) -> Vec<String> {
        pause_lines(&self.warnings)
    }

    /// A row for each shared bucket, followed by those of its tenants. The names are not escaped.
    pub(super) fn tenant_rows(&self) -> Vec<[String; 5]> {
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), grouped);
        let mut rows = Vec::new();
        for bucket in self.tenants.iter().flat_map(|body| &body.buckets) {
            let name = format!("{}/{} {}", bucket.policy, bucket.limit, bucket.key);
            let rate = number(bucket.units_per_minute);
            let remaining = bucket.remaining.zip(bucket.capacity);
            let remaining =
                remaining.map(|(left, all)| format!("{} of {}", grouped(left), grouped(all)));
            rows.push([
                name,
                String::new(),
                rate,
                String::new(),
                remaining.unwrap_or_default(),
            ]);
            rows.extend(bucket.tenants.iter().map(|tenant| {
                let name = Some(tenant.tenant.as_str()).filter(|name| !name.is_empty());
                [
                    format!("  {}", name.unwrap_or("checks without a tenant")),
                    grouped(tenant.weight.into()),
                    number(tenant.units_per_minute),
                    grouped(tenant.refused),
                    String::new(),
                ]
            }));
        }
        rows
    }

    /// The problems that the node reports, escaped for a terminal.
    pub(super) fn warnings(&self) -> Vec<String> {
        warning_lines(&self.warnings)
    }

    /// Names the members whose traffic is missing, if there are any.
    pub(super) fn exclusions(&self) -> Option<String> {
        let missing = self.traffic.missing.iter();
        let missing: Vec<_> = missing
            .map(|it| format!("{} ({})", it.id, it.reason))
            .collect();
        (!missing.is_empty()).then(|| format!("excluded from the totals: {}", missing.join(", ")))
    }

    /// One line about the refusals in shadow mode; `None` if there were none.
    pub(super) fn shadow_summary(&self) -> Option<String> {
        let shadow = &self.traffic.would_refuse;
        let rate = format_rate(shadow.per_second);
        let total = grouped(shadow.total);
        let mut line = format!("shadow mode would refuse {rate}/s, {total} in 24h");
        if !shadow.unseparated.is_empty() {
            let members = printable(&shadow.unseparated.join(", "));
            line = format!("{line}; on {members}, they are listed as refused");
        }
        (shadow.total > 0 || !shadow.limits.is_empty()).then_some(line)
    }
}

pub(super) fn format_rate(rate: f64) -> String {
    if rate < 10.0 {
        format!("{rate:.1}")
    } else {
        format!("{rate:.0}")
    }
}

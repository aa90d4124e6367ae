//! Renders one frame of `tollgate top` as text, for a pipe or a file.
//!
//! Clients choose the keys, so keys are escaped before they reach the terminal.

use std::fmt;

use tollgate_api::body::{ClusterBody, ClusterTrafficBody, RatesBody, WouldRefuseBody};
use tollgate_logs::format::{Table, grouped, printable};

use super::snapshot::{Snapshot, TENANT_HEADINGS, WOULD_REFUSE_HEADING, format_rate};
use crate::command::api_bodies::handoff_lines;

/// The most rows in the tables of limits and keys.
const MAX_ROWS: usize = 12;

/// The text of one refresh.
#[derive(Debug)]
pub(super) struct Frame {
    summary: Vec<String>,
    members: Table,
    limits: Table,
    keys: Table,
    tenants: Table,
    shadow: [Table; 2],
}

impl Frame {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        let (cluster, traffic) = (&snapshot.cluster, &snapshot.traffic);
        let mut summary = vec![
            format!(
                "{} of {} members active, as {} sees it",
                cluster.active(),
                cluster.members.len(),
                cluster.this
            ),
            format!(
                "{} checks/s, {} refused/s in the last 10 s",
                format_rate(traffic.per_second.checks()),
                format_rate(traffic.per_second.refused)
            ),
        ];
        summary.extend(snapshot.shadow_summary());
        summary.extend(snapshot.pauses());
        summary.extend(handoff_lines(cluster));
        summary.extend(snapshot.exclusions());
        summary.extend(snapshot.unmatched().map(|limit| {
            printable(&format!(
                "{}/{} matched 0 of {} checks",
                limit.policy,
                limit.name,
                grouped(limit.checks)
            ))
        }));
        let warnings = snapshot.warnings().into_iter();
        summary.extend(warnings.map(|it| format!("warning: {it}")));
        summary.extend(snapshot.advice());
        let mut tenants = Table::default();
        tenants.row(TENANT_HEADINGS);
        for row in snapshot.tenant_rows() {
            tenants.row(row.map(|cell| printable(&cell)));
        }
        Self {
            tenants,
            summary,
            members: members(cluster, traffic),
            limits: limits(traffic),
            keys: keys(traffic),
            shadow: shadow(&traffic.would_refuse),
        }
    }
}

fn members(cluster: &ClusterBody, traffic: &ClusterTrafficBody) -> Table {
    let mut table = Table::default();
    table.row(["node", "phase", "reachable", "checks/s", "refused/s"]);
    for member in &cluster.members {
        let own = traffic.members.iter().find(|it| it.id == member.id);
        let rate = |of: fn(RatesBody) -> f64| {
            own.map_or_else(|| "-".to_owned(), |it| format_rate(of(it.per_second)))
        };
        table.row([
            member.id.clone(),
            member.phase.as_str().to_owned(),
            if member.reachable { "yes" } else { "no" }.to_owned(),
            rate(RatesBody::checks),
            rate(|it| it.refused),
        ]);
    }
    table
}

fn limits(traffic: &ClusterTrafficBody) -> Table {
    let mut limits: Vec<_> = traffic.enforced.limits.iter().collect();
    limits.sort_by(|a, b| b.per_second.checks().total_cmp(&a.per_second.checks()));
    let mut table = Table::default();
    table.row([
        "limit",
        "policy",
        "admitted/s",
        "refused/s",
        "by fallback/s",
    ]);
    for limit in limits.into_iter().take(MAX_ROWS) {
        table.row([
            printable(&limit.name),
            policy_or_dash(&limit.policy),
            format_rate(limit.per_second.admitted),
            format_rate(limit.per_second.refused),
            format_rate(limit.per_second.by_fallback),
        ]);
    }
    table
}

fn keys(traffic: &ClusterTrafficBody) -> Table {
    let mut table = Table::default();
    table.row([
        "hottest key, last 10 to 20 s",
        "limit",
        "policy",
        "checks/s",
        "refused/s",
    ]);
    for key in traffic.enforced.hottest.iter().take(MAX_ROWS) {
        table.row([
            printable(&key.key),
            printable(&key.limit),
            policy_or_dash(&key.policy),
            format_rate(key.checks_per_second),
            format_rate(key.refused_per_second),
        ]);
    }
    table
}

fn shadow(would_refuse: &WouldRefuseBody) -> [Table; 2] {
    let mut limits = Table::default();
    limits.row([
        "shadow limit",
        "policy",
        "would refuse/s",
        WOULD_REFUSE_HEADING,
    ]);
    for limit in would_refuse.limits.iter().take(MAX_ROWS) {
        limits.row([
            printable(&limit.name),
            policy_or_dash(&limit.policy),
            format_rate(limit.per_second.refused),
            limit.total.refused.to_string(),
        ]);
    }
    let mut keys = Table::default();
    keys.row(["shadow key", "limit", "policy", WOULD_REFUSE_HEADING]);
    for key in would_refuse.keys.iter().take(MAX_ROWS) {
        keys.row([
            printable(&key.key),
            printable(&key.limit),
            policy_or_dash(&key.policy),
            key.refused.to_string(),
        ]);
    }
    [limits, keys]
}

fn policy_or_dash(policy: &str) -> String {
    printable(if policy.is_empty() { "-" } else { policy })
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n\n{}", self.summary.join("\n"), self.members)?;
        for table in [&self.limits, &self.keys, &self.tenants]
            .into_iter()
            .chain(&self.shadow)
        {
            if !table.is_header_only() {
                writeln!(f, "\n{table}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use tollgate_api::ClusterWarnings;

    use super::{ClusterTrafficBody, Frame};
    use crate::command::api_bodies::tests::cluster;

    #[test]
    fn a_missing_member_has_no_rates_and_keys_are_escaped() {
        let cluster = cluster(&["n1", "n2"], 32_768);
        let rates = json!({"admitted": 100, "refused": 20, "by_fallback": 0});
        let warnings = ClusterWarnings::default();
        let mut traffic = json!(ClusterTrafficBody::default());
        traffic["members"] =
            json!([{"id": "n1", "uptime_ms": 1, "per_second": rates, "total": rates}]);
        traffic["missing"] = json!([{"id": "n2", "reason": "unreachable"}]);
        traffic["enforced"] = json!({
            "refused_keys": [],
            "limits": [{"policy": "api", "name": "per-ip", "per_second": rates, "total": rates}],
            "hottest": [{"policy": "api", "limit": "per-ip", "key": "ip=\u{1b}[2J", "blocked": false,
                         "tier": {}, "checks_per_second": 40, "refused_per_second": 10}],
        });
        traffic["per_second"] = rates;
        let frame = Frame::new(
            &from_value(json!({"cluster": cluster, "traffic": traffic, "warnings": warnings}))
                .unwrap(),
        );
        let frame = frame.to_string();
        let rows: Vec<Vec<_>> = frame
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        for row in [
            &["n1", "active", "yes", "120", "20"][..],
            &["n2", "active", "yes", "-", "-"],
            &["per-ip", "api", "100", "20", "0.0"],
            &["ip=\\u{1b}[2J", "per-ip", "api", "40", "10"],
        ] {
            assert!(rows.iter().any(|seen| seen == row), "{row:?} in\n{frame}");
        }
        assert!(frame.contains("excluded from the totals: n2 (unreachable)"));
        assert!(!frame.contains('\u{1b}'));
    }
}

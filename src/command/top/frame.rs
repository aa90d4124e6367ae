//! Renders one frame of `tollgate top` as text.
//!
//! Clients choose the keys, so keys are escaped before they reach the terminal.

use std::fmt;

use serde::Deserialize;
use tollgate_logs::format::{Table, printable};

use crate::command::api_bodies::ClusterResponse;

/// The most rows in the tables of limits and keys.
const MAX_ROWS: usize = 12;

/// The content of the screen at one time.
#[derive(Debug)]
pub(super) struct Frame {
    summary: Vec<String>,
    members: Table,
    limits: Table,
    keys: Table,
}

/// The response to `GET /v1/cluster/traffic`.
#[derive(Debug, Deserialize)]
pub(super) struct Traffic {
    members: Vec<MemberRates>,
    missing: Vec<MissingMember>,
    per_second: Rates,
    limits: Vec<LimitRates>,
    hottest: Vec<KeyRates>,
}

#[derive(Debug, Deserialize)]
struct MemberRates {
    id: String,
    per_second: Rates,
}

#[derive(Debug, Deserialize)]
struct MissingMember {
    id: String,
    reason: String,
}

#[derive(Debug, Deserialize)]
struct LimitRates {
    policy: String,
    name: String,
    per_second: Rates,
}

#[derive(Debug, Deserialize)]
struct KeyRates {
    policy: String,
    limit: String,
    key: String,
    checks_per_second: f64,
    refused_per_second: f64,
}

/// Checks per second.
#[derive(Clone, Copy, Debug, Deserialize)]
struct Rates {
    admitted: f64,
    refused: f64,
    by_fallback: f64,
}

impl Rates {
    fn checks(self) -> f64 {
        self.admitted + self.refused
    }
}

impl Frame {
    pub(super) fn new(cluster: &ClusterResponse, traffic: &Traffic) -> Self {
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
        summary.extend(cluster.notices());
        let missing = traffic.missing.iter();
        let missing: Vec<_> = missing
            .map(|it| format!("{} ({})", it.id, it.reason))
            .collect();
        if !missing.is_empty() {
            summary.push(format!("excluded from the totals: {}", missing.join(", ")));
        }
        Self {
            summary,
            members: members(cluster, traffic),
            limits: limits(traffic),
            keys: keys(traffic),
        }
    }
}

fn members(cluster: &ClusterResponse, traffic: &Traffic) -> Table {
    let mut table = Table::default();
    table.row([
        "node",
        "phase",
        "reachable",
        "slots",
        "checks/s",
        "refused/s",
    ]);
    for member in &cluster.members {
        let own = traffic.members.iter().find(|it| it.id == member.id);
        let rate = |of: fn(Rates) -> f64| {
            own.map_or_else(|| "-".to_owned(), |it| format_rate(of(it.per_second)))
        };
        table.row([
            member.id.clone(),
            member.phase.clone(),
            if member.reachable { "yes" } else { "no" }.to_owned(),
            member.slots.to_string(),
            rate(Rates::checks),
            rate(|it| it.refused),
        ]);
    }
    table
}

fn limits(traffic: &Traffic) -> Table {
    let mut limits: Vec<_> = traffic.limits.iter().collect();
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
            limit.name.clone(),
            policy_or_dash(&limit.policy),
            format_rate(limit.per_second.admitted),
            format_rate(limit.per_second.refused),
            format_rate(limit.per_second.by_fallback),
        ]);
    }
    table
}

fn keys(traffic: &Traffic) -> Table {
    let mut table = Table::default();
    table.row([
        "hottest key, last 10 to 20 s",
        "limit",
        "policy",
        "checks/s",
        "refused/s",
    ]);
    for key in traffic.hottest.iter().take(MAX_ROWS) {
        table.row([
            printable(&key.key),
            key.limit.clone(),
            policy_or_dash(&key.policy),
            format_rate(key.checks_per_second),
            format_rate(key.refused_per_second),
        ]);
    }
    table
}

fn policy_or_dash(policy: &str) -> String {
    if policy.is_empty() { "-" } else { policy }.to_owned()
}

fn format_rate(rate: f64) -> String {
    if rate < 10.0 {
        format!("{rate:.1}")
    } else {
        format!("{rate:.0}")
    }
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n\n{}", self.summary.join("\n"), self.members)?;
        for table in [&self.limits, &self.keys] {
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

    use super::Frame;

    #[test]
    fn a_missing_member_has_no_rates_and_keys_are_escaped() {
        let member = |id: &str| {
            json!({"id": id, "phase": "active", "reachable": true, "peer": "127.0.0.1:1", "api": "127.0.0.1:2",
                   "weight": 1, "slots": 32768, "placement": "p", "policies": "a"})
        };
        let members = [member("n1"), member("n2")];
        let cluster = json!({"self": "n1", "placement": "p", "policies": "a", "members": members});
        let rates = json!({"admitted": 100, "refused": 20, "by_fallback": 0});
        let traffic = json!({
            "members": [{"id": "n1", "per_second": rates}],
            "missing": [{"id": "n2", "reason": "unreachable"}],
            "per_second": rates,
            "limits": [{"policy": "api", "name": "per-ip", "per_second": rates}],
            "hottest": [{"policy": "api", "limit": "per-ip", "key": "ip=\u{1b}[2J",
                         "checks_per_second": 40, "refused_per_second": 10}],
        });
        let frame = Frame::new(&from_value(cluster).unwrap(), &from_value(traffic).unwrap());
        let frame = frame.to_string();
        let rows: Vec<Vec<_>> = frame
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        for row in [
            &["n1", "active", "yes", "32768", "120", "20"][..],
            &["n2", "active", "yes", "32768", "-", "-"],
            &["per-ip", "api", "100", "20", "0.0"],
            &["ip=\\u{1b}[2J", "per-ip", "api", "40", "10"],
        ] {
            assert!(rows.iter().any(|seen| seen == row), "{row:?} in\n{frame}");
        }
        assert!(frame.contains("excluded from the totals: n2 (unreachable)"));
        assert!(!frame.contains('\u{1b}'));
    }
}

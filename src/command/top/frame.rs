//! Renders one frame of `tollgate top` as text.
//!
//! Clients choose the keys, so keys are escaped before they reach the terminal.

use std::{collections::BTreeMap, fmt};

use tollgate_logs::format::Table;

use super::{Sample, TrafficResponse};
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

/// Checks per second.
#[derive(Clone, Copy, Debug, Default)]
struct Rates {
    admitted: f64,
    refused: f64,
    by_fallback: f64,
}

impl Rates {
    fn checks(self) -> f64 {
        self.admitted + self.refused
    }

    fn add(&mut self, other: Self) {
        self.admitted += other.admitted;
        self.refused += other.refused;
        self.by_fallback += other.by_fallback;
    }
}

impl Frame {
    /// Shows the traffic between two samples. Without an earlier sample, the rates are zero.
    pub(super) fn new(cluster: &ClusterResponse, before: Option<&Sample>, now: &Sample) -> Self {
        let rates = rates(before, now);
        let mut summary = vec![format!(
            "{} of {} members active, as {} sees it",
            cluster.active(),
            cluster.members.len(),
            cluster.this
        )];
        summary.extend(cluster.notices());
        if !now.unreachable.is_empty() {
            let unreachable = now.unreachable.join(", ");
            summary.push(format!(
                "unreachable over HTTP and excluded from the totals: {unreachable}"
            ));
        }
        Self {
            summary,
            members: members(cluster, &rates),
            limits: limits(&rates),
            keys: keys(now),
        }
    }
}

/// The rates between two samples, by member, policy and limit.
fn rates(before: Option<&Sample>, now: &Sample) -> BTreeMap<(String, String, String), Rates> {
    let mut rates = BTreeMap::new();
    let Some(before) = before else {
        return rates;
    };
    let seconds = now.at.saturating_duration_since(before.at).as_secs_f64();
    for (member, traffic) in &now.traffic {
        let old = before.traffic.get(member).map(|old| &old.limits);
        for limit in &traffic.limits {
            let same =
                |old: &&super::LimitTotals| old.policy == limit.policy && old.name == limit.name;
            let Some(old) = old.into_iter().flatten().find(same) else {
                continue;
            };
            // A node that has restarted counts from zero.
            let rate = |new: u64, old: u64| float(new.saturating_sub(old)) / seconds.max(0.001);
            let name = (member.clone(), limit.policy.clone(), limit.name.clone());
            rates.insert(
                name,
                Rates {
                    admitted: rate(limit.admitted, old.admitted),
                    refused: rate(limit.refused, old.refused),
                    by_fallback: rate(limit.by_fallback, old.by_fallback),
                },
            );
        }
    }
    rates
}

fn members(cluster: &ClusterResponse, rates: &BTreeMap<(String, String, String), Rates>) -> Table {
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
        let mut sum = Rates::default();
        let own = rates.iter().filter(|((node, ..), _)| *node == member.id);
        own.for_each(|(_, rates)| sum.add(*rates));
        table.row([
            member.id.clone(),
            member.phase.clone(),
            if member.reachable { "yes" } else { "no" }.to_owned(),
            member.slots.to_string(),
            format_rate(sum.checks()),
            format_rate(sum.refused),
        ]);
    }
    table
}

fn limits(rates: &BTreeMap<(String, String, String), Rates>) -> Table {
    let mut sums = BTreeMap::<(&str, &str), Rates>::new();
    for ((_, policy, limit), rates) in rates {
        sums.entry((policy, limit)).or_default().add(*rates);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|(_, one), (_, other)| other.checks().total_cmp(&one.checks()));
    let mut table = Table::default();
    table.row([
        "limit",
        "policy",
        "admitted/s",
        "refused/s",
        "by fallback/s",
    ]);
    for ((policy, limit), rates) in sums.into_iter().take(MAX_ROWS) {
        table.row([
            limit.to_owned(),
            if policy.is_empty() { "-" } else { policy }.to_owned(),
            format_rate(rates.admitted),
            format_rate(rates.refused),
            format_rate(rates.by_fallback),
        ]);
    }
    table
}

/// The keys with the highest check rates, summed over all members.
fn keys(now: &Sample) -> Table {
    let mut sums = BTreeMap::<(&str, &str), Rates>::new();
    for TrafficResponse {
        counted_ms,
        hottest,
        ..
    } in now.traffic.values()
    {
        let seconds = (float(*counted_ms) / 1000.0).max(1.0);
        for key in hottest {
            let refused = float(key.refused) / seconds;
            let rates = Rates {
                admitted: float(key.checks) / seconds - refused,
                refused,
                by_fallback: 0.0,
            };
            sums.entry((&key.key, &key.limit)).or_default().add(rates);
        }
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|(_, one), (_, other)| other.checks().total_cmp(&one.checks()));
    let mut table = Table::default();
    table.row([
        "hottest key, last 10 to 20 s",
        "limit",
        "checks/s",
        "refused/s",
    ]);
    for ((key, limit), rates) in sums.into_iter().take(MAX_ROWS) {
        table.row([
            key.escape_debug().to_string(),
            limit.to_owned(),
            format_rate(rates.checks()),
            format_rate(rates.refused),
        ]);
    }
    table
}

fn format_rate(rate: f64) -> String {
    if rate < 10.0 {
        format!("{rate:.1}")
    } else {
        format!("{rate:.0}")
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
const fn float(number: u64) -> f64 {
    number as f64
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
    use std::{collections::BTreeMap, time::Duration};

    use serde_json::json;

    use crate::command::{
        api_bodies::ClusterResponse,
        top::{Frame, Sample, TrafficResponse, now},
    };

    fn cluster() -> ClusterResponse {
        let member = |id: &str| {
            json!({"id": id, "phase": "active", "reachable": true, "peer": "127.0.0.1:1", "api": "127.0.0.1:2",
                   "weight": 1, "slots": 32768, "placement": "p", "policies": "a"})
        };
        let members = [member("n1"), member("n2"), member("n3")];
        let response = json!({"self": "n1", "placement": "p", "policies": "a", "members": members});
        serde_json::from_value(response).unwrap()
    }

    fn traffic(id: &str, admitted: u64, refused: u64) -> (String, TrafficResponse) {
        let response = json!({
            "self": id, "counted_ms": 10_000,
            "limits": [{"policy": "api", "name": "per-ip", "admitted": admitted, "refused": refused,
                        "by_fallback": 0}],
            "hottest": [{"policy": "api", "limit": "per-ip", "key": "ip=\u{1b}[2J", "checks": 200, "refused": 50}],
            "most_refused": [],
        });
        (id.to_owned(), serde_json::from_value(response).unwrap())
    }

    #[test]
    fn rates_cover_all_members_between_two_samples() {
        let first = Sample {
            at: now(),
            traffic: BTreeMap::from([traffic("n1", 1_000, 100), traffic("n2", 9_000, 900)]),
            unreachable: Vec::new(),
        };
        // n2 has restarted.
        let second = Sample {
            at: first.at + Duration::from_secs(2),
            traffic: BTreeMap::from([traffic("n1", 1_200, 140), traffic("n2", 10, 0)]),
            unreachable: vec!["n3".to_owned()],
        };
        let frame = Frame::new(&cluster(), Some(&first), &second).to_string();
        let rows: Vec<Vec<_>> = frame
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        for row in [
            &["n1", "active", "yes", "32768", "120", "20"][..],
            &["n2", "active", "yes", "32768", "0.0", "0.0"],
            &["per-ip", "api", "100", "20", "0.0"],
            &["ip=\\u{1b}[2J", "per-ip", "40", "10"],
        ] {
            assert!(rows.iter().any(|seen| seen == row), "{row:?} in\n{frame}");
        }
        assert!(frame.contains("excluded from the totals: n3"));
        assert!(!frame.contains('\u{1b}'));
    }
}

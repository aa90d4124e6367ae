//! The JSON bodies of the HTTP API that several commands share, with only the fields that they use.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tollgate_api::{ClusterWarnings, duration};
use tollgate_limit::Nanos;
use tollgate_logs::format::format_time;

use super::operator::printable;

/// The request body of `POST /v1/check`.
#[derive(Debug, Serialize)]
pub(super) struct CheckBody<'a> {
    pub(super) policy: &'a str,
    pub(super) attributes: serde_json::Map<String, serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cost: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) peek: bool,
}

impl<'a> CheckBody<'a> {
    /// A check with these attributes, at the default cost.
    pub(super) fn new<N: Into<String>, V: Into<String>>(
        policy: &'a str,
        attributes: impl IntoIterator<Item = (N, V)>,
    ) -> Self {
        let attributes = attributes.into_iter();
        Self {
            policy,
            attributes: attributes
                .map(|(name, value)| (name.into(), value.into().into()))
                .collect(),
            cost: None,
            peek: false,
        }
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        // A map with text keys and plain values always serializes.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// The response to `POST /v1/check`.
#[derive(Debug, Deserialize)]
pub(super) struct CheckResponse {
    pub(super) allowed: bool,
    #[serde(default)]
    pub(super) limits: Vec<LimitResult>,
}

/// One limit's decision.
#[derive(Debug, Deserialize)]
pub(super) struct LimitResult {
    pub(super) name: String,
    pub(super) allowed: bool,
    pub(super) degraded: bool,
}

/// The response to `GET /v1/cluster`.
#[derive(Debug, Deserialize)]
pub(super) struct ClusterResponse {
    #[serde(rename = "self")]
    pub(super) this: String,
    pub(super) placement: String,
    pub(super) policies: String,
    #[serde(default, rename = "motion")]
    pub(super) handoff: HandoffProgress,
    pub(super) persistence: Option<PersistenceStatus>,
    pub(super) members: Vec<Member>,
}

/// One line for each warning, escaped for a terminal.
pub(super) fn warning_lines(list: &ClusterWarnings) -> Vec<String> {
    let warnings = list.warnings.iter();
    warnings.map(|it| printable(&it.message)).collect()
}

/// One line for each piece of advice, escaped for a terminal.
pub(super) fn advice_lines(list: &ClusterWarnings) -> Vec<String> {
    let advice = list.advice.iter();
    advice
        .map(|finding| format!("advice: {}", printable(&finding.message)))
        .collect()
}

/// One line for each paused key, escaped for a terminal.
pub(super) fn pause_lines(list: &ClusterWarnings) -> Vec<String> {
    let pauses = list.pauses.iter();
    let lines = pauses.map(|pause| {
        let name = format!("{}/{} {}", pause.policy, pause.limit, pause.key);
        printable(&format!(
            "{} is paused until {}, in {}",
            name.trim_start_matches('/').trim_end(),
            format_time(Nanos::from_millis(pause.until_ms)),
            duration::render(Nanos::from_millis(
                pause.remaining_ms.next_multiple_of(1_000)
            ))
        ))
    });
    lines.collect()
}

/// The slots that are being handed off to and from the responding node.
#[derive(Debug, Deserialize)]
pub(super) struct HandoffProgress {
    pub(super) slots_in: u64,
    pub(super) slots_out: u64,
    pub(super) warm: bool,
}

impl Default for HandoffProgress {
    fn default() -> Self {
        Self {
            slots_in: 0,
            slots_out: 0,
            warm: true,
        }
    }
}

/// A member of the cluster.
#[derive(Debug, Deserialize)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) phase: String,
    pub(super) reachable: bool,
    pub(super) peer: SocketAddr,
    pub(super) api: SocketAddr,
    pub(super) weight: u64,
    pub(super) slots: u64,
    pub(super) placement: Option<String>,
    pub(super) policies: Option<String>,
    #[serde(default)]
    pub(super) replication_lag_ms: Option<u64>,
    #[serde(default)]
    pub(super) round_trip_ms: Option<f64>,
    pub(super) version: Option<String>,
    pub(super) zone: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PersistenceStatus {
    pub(super) last_write_age_ms: Option<u64>,
    pub(super) disk_bytes: u64,
}

impl ClusterResponse {
    /// One line for a handoff in progress, and one for incomplete replicas.
    pub(super) fn notices(&self) -> Vec<String> {
        let HandoffProgress {
            slots_in,
            slots_out,
            warm,
        } = self.handoff;
        let mut lines = Vec::new();
        if slots_in > 0 || slots_out > 0 {
            let this = &self.this;
            lines.push(format!(
                "slots are moving: {slots_in} on their way to {this}, {slots_out} away from it"
            ));
        }
        if !warm {
            let this = &self.this;
            lines.push(format!("{this} still copies the counts of its slots"));
        }
        lines
    }

    /// The number of active members.
    pub(super) fn active(&self) -> usize {
        self.members
            .iter()
            .filter(|member| member.phase == "active")
            .count()
    }

    /// Sorts the members by id, with a final number compared by value: n2 comes before n10.
    pub(super) fn sort_members(&mut self) {
        self.members.sort_by_cached_key(|Member { id, .. }| {
            let stem = id.trim_end_matches(|it: char| it.is_ascii_digit());
            (stem.to_owned(), id.len(), id.clone())
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ClusterResponse;

    fn cluster(more: serde_json::Value) -> ClusterResponse {
        let mut response = json!({"self": "n1", "placement": "p", "policies": "a", "members": []});
        let (into, more) = (response.as_object_mut(), more.as_object().cloned());
        into.unwrap().extend(more.unwrap());
        serde_json::from_value(response).unwrap()
    }

    #[test]
    fn handoffs_cause_notices() {
        let notices = |more| cluster(more).notices();
        let still = json!({"slots_in": 0, "slots_out": 0, "warm": true});
        assert_eq!(notices(json!({})), [""; 0]);
        assert_eq!(notices(json!({"motion": still})), [""; 0]);
        let moving = json!({"slots_in": 7, "slots_out": 0, "warm": false});
        assert_eq!(
            notices(json!({"motion": moving})),
            [
                "slots are moving: 7 on their way to n1, 0 away from it",
                "n1 still copies the counts of its slots"
            ]
        );
        let leaving = json!({"slots_in": 0, "slots_out": 9, "warm": true});
        assert_eq!(
            notices(json!({"motion": leaving})),
            ["slots are moving: 0 on their way to n1, 9 away from it"]
        );
    }

    #[test]
    fn members_are_sorted_by_their_numbers() {
        let members = ["h10", "h2", "h1"].map(|id| {
            json!({
                "id": id, "phase": "active", "reachable": true, "peer": "127.0.0.1:1",
                "api": "127.0.0.1:2", "weight": 1, "slots": 1,
            })
        });
        let mut cluster = cluster(json!({"members": members}));
        cluster.sort_members();
        let ids = Vec::from_iter(cluster.members.iter().map(|it| &it.id));
        assert_eq!(ids, ["h1", "h2", "h10"]);
    }
}

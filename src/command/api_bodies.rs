//! The bodies of a check, and the lines that several commands print for [`tollgate_api::body`].
//!
//! A node writes its decisions by hand, for speed, so `tollgate_api` has no types for those.

use serde::{Deserialize, Serialize};
use tollgate_api::{
    ClusterWarnings,
    body::{ClusterBody, HandoffBody},
    duration,
};
use tollgate_limit::Nanos;
use tollgate_logs::format::format_time;

use super::operator::replace_unprintable;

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
#[derive(Debug, Default, Deserialize)]
pub(super) struct CheckResponse {
    pub(super) allowed: bool,
    /// Why the check was refused, as a sentence.
    pub(super) detail: Option<String>,
    #[serde(default)]
    pub(super) limits: Vec<LimitResult>,
}

/// One limit's decision, which `GET /v1/keys` also has.
#[derive(Debug, Default, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the API has these fields")]
pub(super) struct LimitResult {
    pub(super) name: String,
    pub(super) algorithm: String,
    pub(super) limit: u64,
    pub(super) window_ms: u64,
    pub(super) used: u64,
    pub(super) remaining: u64,
    pub(super) retry_after_ms: Option<u64>,
    pub(super) reset_after_ms: u64,
    pub(super) allowed: bool,
    pub(super) decided_by: String,
    pub(super) node: String,
    pub(super) degraded: bool,
    pub(super) shadow: bool,
    #[serde(rename = "override")]
    pub(super) override_id: Option<String>,
}

/// One line for each warning, escaped for a terminal.
pub(super) fn warning_lines(list: &ClusterWarnings) -> Vec<String> {
    let warnings = list.warnings.iter();
    warnings
        .map(|it| replace_unprintable(&it.message))
        .collect()
}

/// One line for each info-level message, escaped for a terminal.
pub(super) fn advice_lines(list: &ClusterWarnings) -> Vec<String> {
    let advice = list.advice.iter();
    advice
        .map(|finding| format!("info: {}", replace_unprintable(&finding.message)))
        .collect()
}

/// One line for each paused key, escaped for a terminal.
pub(super) fn pause_lines(list: &ClusterWarnings) -> Vec<String> {
    let pauses = list.pauses.iter();
    let lines = pauses.map(|pause| {
        let name = format!("{}/{} {}", pause.policy, pause.limit, pause.key);
        replace_unprintable(&format!(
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

/// One line for a handoff in progress, and one for incomplete replicas.
pub(super) fn handoff_lines(ClusterBody { this, handoff, .. }: &ClusterBody) -> Vec<String> {
    let HandoffBody {
        slots_in,
        slots_out,
        warm,
    } = *handoff;
    let mut lines = Vec::new();
    if slots_in > 0 || slots_out > 0 {
        let direction = match (slots_in, slots_out) {
            (_, 0) => "to",
            (0, _) => "from",
            _ => "to and from",
        };
        lines.push(format!("counters are being handed off {direction} {this}"));
    }
    if !warm {
        lines.push(format!("{this} is copying the counters that it will own"));
    }
    lines
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{from_value, json};

    use super::{ClusterBody, HandoffBody, handoff_lines};

    /// A cluster of active members with `slots` each, as `n1` sees it.
    pub(in crate::command) fn cluster(ids: &[impl AsRef<str>], slots: u32) -> ClusterBody {
        let members = ids.iter().map(|id| {
            json!({"id": id.as_ref(), "boot": "b", "phase": "active", "reachable": true,
                   "peer": "127.0.0.1:1", "api": "127.0.0.1:2", "weight": 1, "slots": slots,
                   "placement": "p", "policies": "a"})
        });
        from_value(json!({
            "self": "n1", "placement": "p", "policies": "a",
            "certificate_remaining_ms": 1, "certificate_renews": true,
            "switches": {"kill": false, "shadow": false},
            "motion": {"slots_in": 0, "slots_out": 0, "warm": true},
            "minority": false, "missing": [], "warnings": [],
            "members": members.collect::<Vec<_>>(),
        }))
        .unwrap()
    }

    #[test]
    fn handoffs_cause_notices() {
        let notices = |slots_in, slots_out, warm| {
            let handoff = HandoffBody {
                slots_in,
                slots_out,
                warm,
            };
            handoff_lines(&ClusterBody {
                handoff,
                ..cluster(&["n1"], 1)
            })
        };
        assert_eq!(notices(0, 0, true), [""; 0]);
        assert_eq!(
            notices(7, 0, false),
            [
                "counters are being handed off to n1",
                "n1 is copying the counters that it will own"
            ]
        );
        assert_eq!(
            notices(0, 9, true),
            ["counters are being handed off from n1"]
        );
    }
}

//! The JSON bodies of the HTTP API that several commands share, with only the fields that they use.

use std::{cmp::Reverse, net::SocketAddr};

use serde::{Deserialize, Serialize};

const HOUR_MS: u64 = 3_600_000;
/// `status` mentions a certificate that expires within this time: 30 days.
const EXPIRY_WARNING_MS: u64 = 30 * 24 * HOUR_MS;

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
    #[serde(default)]
    pub(super) policies_error: Option<String>,
    #[serde(default)]
    pub(super) certificates_error: Option<String>,
    #[serde(default)]
    pub(super) certificate_remaining_ms: Option<u64>,
    #[serde(default)]
    certificate_renews: bool,
    // Older nodes omit the following fields.
    #[serde(default)]
    pub(super) switches: SwitchStates,
    #[serde(default, rename = "motion")]
    pub(super) handoff: HandoffProgress,
    #[serde(default)]
    pub(super) warnings: Vec<String>,
    pub(super) persistence: Option<PersistenceStatus>,
    pub(super) members: Vec<Member>,
}

/// The state of the cluster's switches.
#[derive(Debug, Default, Deserialize)]
pub(super) struct SwitchStates {
    #[serde(default)]
    pub(super) kill: bool,
    #[serde(default)]
    pub(super) shadow: bool,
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
    /// A warning if the responding node's certificate expires soon. A self-renewing one is reported only once
    /// expired.
    pub(super) fn expiry_warning(&self) -> Option<String> {
        let soon = if self.certificate_renews {
            0
        } else {
            EXPIRY_WARNING_MS
        };
        let remaining = self.certificate_remaining_ms.filter(|ms| *ms <= soon)?;
        let this = &self.this;
        Some(match remaining / HOUR_MS {
            _ if remaining == 0 => format!("the certificate of {this} has expired"),
            hours @ 0..48 => format!("the certificate of {this} expires within {} h", hours + 1),
            hours => format!("the certificate of {this} expires in {} days", hours / 24),
        })
    }

    /// One line for each switch that is on, for a handoff in progress and for incomplete replicas.
    pub(super) fn notices(&self) -> Vec<String> {
        let SwitchStates { kill, shadow } = self.switches;
        let HandoffProgress {
            slots_in,
            slots_out,
            warm,
        } = self.handoff;
        let switches = [
            (
                kill,
                "the kill switch is ON: everything is admitted, nothing is counted",
            ),
            (shadow, "the shadow switch is ON: nothing is denied"),
        ];
        let on = switches.into_iter().filter(|(on, _)| *on);
        let mut lines: Vec<_> = on.map(|(_, line)| line.to_owned()).collect();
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

    /// Names the members whose policies differ from the most common ones. The responding node wins a tie.
    pub(super) fn policy_difference(&self) -> Option<String> {
        let known = || {
            let members = self.members.iter();
            members.filter_map(|member| Some((member.id.as_str(), member.policies.as_deref()?)))
        };
        let holders = |policies: &str| known().filter(|(_, it)| *it == policies).count();
        let (reference, common) =
            known().min_by_key(|(id, policies)| (Reverse(holders(policies)), *id != self.this))?;
        let others = known().filter(|(_, policies)| *policies != common);
        let others: Vec<_> = others.map(|(id, _)| id).collect();
        let verb = match others.len() {
            0 => return None,
            1 => "does",
            _ => "do",
        };
        let more = match holders(common).saturating_sub(1) {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let others = others.join(", ");
        Some(format!(
            "the policies differ: {others} {verb} not have those of {reference}{more}"
        ))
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
    fn only_active_switches_and_handoffs_cause_notices() {
        let notices = |more| cluster(more).notices();
        let still = json!({"slots_in": 0, "slots_out": 0, "warm": true});
        assert_eq!(notices(json!({})), [""; 0]);
        let off = json!({"kill": false, "shadow": false});
        assert_eq!(notices(json!({"switches": off, "motion": still})), [""; 0]);
        let on = json!({"kill": true, "shadow": true});
        assert_eq!(
            notices(json!({"switches": on, "motion": still})),
            [
                "the kill switch is ON: everything is admitted, nothing is counted",
                "the shadow switch is ON: nothing is denied"
            ]
        );
        let moving = json!({"slots_in": 7, "slots_out": 0, "warm": false});
        assert_eq!(
            notices(json!({"switches": off, "motion": moving})),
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
    fn members_whose_policies_differ_are_named_and_unknown_ones_are_not() {
        let member = |id: &str, policies: Option<&str>| {
            json!({
                "id": id, "phase": "active", "reachable": true, "peer": "127.0.0.1:1",
                "api": "127.0.0.1:2", "weight": 1, "slots": 1, "placement": "p",
                "policies": policies,
            })
        };
        let members = [
            member("n1", Some("a")),
            member("n2", Some("b")),
            member("n3", None),
        ];
        let response = json!({"self": "n1", "placement": "p", "policies": "a", "members": members});
        let cluster: ClusterResponse = serde_json::from_value(response).unwrap();
        let expected = "the policies differ: n2 does not have those of n1";
        assert_eq!(cluster.policy_difference().unwrap(), expected);

        // Only the responding node has changed.
        let members = [("h1", "a"), ("h10", "b"), ("h2", "b"), ("h9", "b")];
        let members = members.map(|(id, policies)| member(id, Some(policies)));
        let mut cluster = self::cluster(json!({"self": "h1", "members": members}));
        cluster.sort_members();
        let expected = "the policies differ: h1 does not have those of h2 and 2 more";
        assert_eq!(cluster.policy_difference().unwrap(), expected);
        cluster.members.remove(0);
        assert_eq!(cluster.policy_difference(), None);
    }
}

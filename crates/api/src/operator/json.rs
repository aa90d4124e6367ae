//! The JSON bodies of the operator endpoints.
//!
//! The OpenAPI schemas are derived from these types, so their doc comments appear in `/openapi.json`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tollgate_cluster::snapshot::{HotKey, LimitSnapshot, MemberSnapshot, PersistenceSnapshot};
use tollgate_limit::{DecidedBy, NodeId};
use tollgate_wire::identity::Phase;
use utoipa::ToSchema;

use super::{ClusterView, ProtocolCount, Switches, TrafficView};
use crate::token::Grant;

/// The most keys in each list of a traffic response.
const MAX_KEYS: usize = 20;

/// The cluster as one node sees it. Fingerprints and incarnations are 16 hexadecimal digits.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Cluster)]
pub struct ClusterBody {
    /// The responding node.
    #[serde(rename = "self")]
    pub this: String,
    /// A fingerprint of slot ownership. It is equal on all nodes of a stable cluster.
    pub placement: String,
    /// A fingerprint of the active policies. It is equal on all nodes of one release in a stable cluster.
    pub policies: String,
    /// Why the last policy reload failed; `null` if it succeeded.
    pub policies_error: Option<String>,
    /// Why the last certificate reload failed; `null` if it succeeded.
    pub certificates_error: Option<String>,
    /// Milliseconds until the active certificate expires; 0 after expiry.
    pub certificate_remaining_ms: u64,
    /// Whether the node renews its own certificate from a cluster secret.
    pub certificate_renews: bool,
    pub switches: SwitchesBody,
    #[serde(rename = "motion")]
    pub handoff: HandoffBody,
    /// Whether the responding node has lost the majority of the last stable membership.
    #[schema(required = false)]
    pub minority: bool,
    /// The voters whose absence leaves this node or another member in a minority.
    #[schema(required = false)]
    pub missing: Vec<String>,
    /// Null unless the node saves its counters.
    pub persistence: Option<PersistenceBody>,
    /// Human-readable descriptions of problems, with their causes and remedies.
    #[schema(required = false)]
    pub warnings: Vec<String>,
    pub members: Vec<MemberBody>,
    /// The caller's token, if it is a named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<Grant>,
}

impl ClusterBody {
    pub(crate) fn new(view: &ClusterView) -> Self {
        let status = &view.status;
        let mut warnings = status.connectivity_warnings();
        if let Some(persistence) = &status.persistence {
            warnings.extend(persistence.warnings(status.is_refused, &[]));
        }
        Self {
            this: view.this.to_string(),
            placement: hex(status.placement),
            policies: hex(status.policies),
            policies_error: view.policies_error.clone(),
            certificates_error: view.certificates_error.clone(),
            certificate_remaining_ms: view.certificate_remaining.as_nanos() / 1_000_000,
            certificate_renews: view.renews_certificate,
            switches: status.switches.into(),
            handoff: HandoffBody {
                slots_in: status.replicas.incoming_slots as u64,
                slots_out: status.replicas.outgoing_slots as u64,
                warm: status.replicas.is_warm,
            },
            minority: status.minority,
            missing: status.missing.iter().map(NodeId::to_string).collect(),
            persistence: status.persistence.as_ref().map(PersistenceBody::new),
            warnings,
            members: status.members.iter().map(MemberBody::new).collect(),
            token: None,
        }
    }

    /// The number of active members.
    pub fn active(&self) -> usize {
        let members = self.members.iter();
        members
            .filter(|member| member.phase == PhaseBody::Active)
            .count()
    }
}

/// Which of the cluster's switches are on.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Switches)]
pub struct SwitchesBody {
    /// Everything is admitted and nothing counted.
    pub kill: bool,
    /// Nothing is denied.
    pub shadow: bool,
    /// Only in the response to a change, and only if it may not have reached the whole cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl From<Switches> for SwitchesBody {
    fn from(switches: Switches) -> Self {
        Self {
            kill: switches.kill,
            shadow: switches.shadow,
            warnings: Vec::new(),
        }
    }
}

/// Rebalancing progress of the responding node.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Handoff)]
pub struct HandoffBody {
    /// Incoming slots whose counts have not fully arrived, or that await an ownership confirmation.
    #[schema(value_type = u32)]
    pub slots_in: u64,
    /// Slots that the node still serves and is handing off.
    #[schema(value_type = u32)]
    pub slots_out: u64,
    /// `false` while the node is joining and still copying counts.
    pub warm: bool,
}

/// The health of a node's persistence.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Persistence)]
pub struct PersistenceBody {
    /// Time since the last successful write. It grows while nothing changes.
    pub last_write_age_ms: Option<u64>,
    /// Why changes are not being saved.
    pub error: Option<String>,
    /// Size of the state files in use.
    pub disk_bytes: u64,
    /// Whether the cluster may still lack saved counters.
    pub incomplete: bool,
}

impl PersistenceBody {
    fn new(snapshot: &PersistenceSnapshot) -> Self {
        Self {
            last_write_age_ms: snapshot
                .last_write_age
                .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            error: snapshot.error.clone(),
            disk_bytes: snapshot.bytes,
            incomplete: snapshot.incomplete,
        }
    }
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Member)]
pub struct MemberBody {
    pub id: String,
    /// The incarnation, which identifies the member's process.
    pub boot: String,
    pub phase: PhaseBody,
    /// Whether the responding node currently forwards checks to this member.
    pub reachable: bool,
    /// Its advertised QUIC address.
    #[schema(value_type = String)]
    pub peer: SocketAddr,
    /// Its advertised HTTP address.
    #[schema(value_type = String)]
    pub api: SocketAddr,
    pub weight: u8,
    /// Its share of the 65 536 slots.
    #[schema(value_type = u32)]
    pub slots: usize,
    /// The fingerprint that it last reported. `null` while that is out of date; this request refreshes it within seconds.
    #[schema(required = true)]
    pub placement: Option<String>,
    /// The fingerprint that it last reported, or `null`.
    #[schema(required = true)]
    pub policies: Option<String>,
    /// Age of the oldest change not yet replicated to this member; `null` if it holds no replica for the
    /// responding node.
    #[schema(required = true)]
    pub replication_lag_ms: Option<u64>,
    /// The member's release; `null` until it has connected to the responding node.
    pub version: Option<String>,
    /// The member's `zone` setting.
    pub zone: Option<String>,
    /// The recent minimum round-trip time; `null` for the responding node and until it is measured.
    pub round_trip_ms: Option<f64>,
    /// The member that relays traffic to this one while the direct link is broken.
    pub relayed_by: Option<String>,
    pub short_timeout: Option<ShortTimeoutBody>,
}

impl MemberBody {
    fn new(member: &MemberSnapshot) -> Self {
        let MemberSnapshot { identity, link, .. } = member;
        Self {
            id: identity.node.to_string(),
            boot: hex(identity.boot.0),
            phase: identity.phase.into(),
            reachable: member.is_reachable,
            peer: identity.peer,
            api: identity.api,
            weight: identity.weight,
            slots: member.slots,
            placement: member.placement.map(hex),
            policies: member.policies.map(hex),
            replication_lag_ms: link.follower.map(|follower| follower.lag.ceil_millis()),
            version: member.release.clone(),
            zone: member.zone.clone(),
            round_trip_ms: link
                .round_trip
                .map(|time| (time.as_secs_f64() * 1e6).round() / 1e3),
            relayed_by: link.relayed_by.as_ref().map(NodeId::to_string),
            short_timeout: link.short_timeout.map(|short| ShortTimeoutBody {
                setting: short.setting.to_owned(),
                current_ms: short.current_ms(),
                needed_ms: short.needed_ms(),
            }),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Phase)]
pub enum PhaseBody {
    Joining,
    Active,
    Leaving,
}

impl PhaseBody {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Leaving => "leaving",
        }
    }
}

impl From<Phase> for PhaseBody {
    fn from(phase: Phase) -> Self {
        match phase {
            Phase::Joining => Self::Joining,
            Phase::Active => Self::Active,
            Phase::Leaving => Self::Leaving,
        }
    }
}

/// A setting of the responding node that does not cover the round trip to a member.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = ShortTimeout)]
pub struct ShortTimeoutBody {
    /// Its name in `node.toml`.
    pub setting: String,
    pub current_ms: u64,
    /// A value that covers the round trip.
    pub needed_ms: u64,
}

/// Checks received by the responding node, including those that it forwarded.
#[derive(Serialize, ToSchema)]
#[schema(as = Traffic)]
pub(crate) struct TrafficBody<'a> {
    /// The responding node.
    #[serde(rename = "self")]
    this: &'a str,
    limits: Vec<LimitBody<'a>>,
    protocols: Vec<ProtocolCount>,
    /// The period that `hottest` and `most_refused` cover.
    counted_ms: u64,
    hottest: Vec<KeyBody<'a>>,
    most_refused: Vec<KeyBody<'a>>,
}

impl<'a> TrafficBody<'a> {
    pub(crate) fn new(view: &'a TrafficView, protocols: Vec<ProtocolCount>) -> Self {
        let keys = &view.hot.keys;
        let mut refused: Vec<_> = keys.iter().filter(|key| key.refused > 0).collect();
        refused.sort_by_key(|key| std::cmp::Reverse(key.refused));
        let mut limits: Vec<_> = view.limits.iter().map(LimitBody::from).collect();
        // Inline limits, which have no policy, come last.
        limits.sort_by_key(|limit| (limit.policy.is_empty(), limit.policy, limit.name));
        Self {
            this: view.this.as_str(),
            limits,
            protocols,
            counted_ms: view.hot.length.ceil_millis(),
            hottest: keys.iter().take(MAX_KEYS).map(KeyBody::from).collect(),
            most_refused: refused
                .into_iter()
                .take(MAX_KEYS)
                .map(KeyBody::from)
                .collect(),
        }
    }
}

/// Totals for one limit since the node started.
#[derive(Serialize, ToSchema)]
#[schema(as = LimitTraffic)]
struct LimitBody<'a> {
    /// Empty for inline limits, which share one entry.
    policy: &'a str,
    name: &'a str,
    admitted: u64,
    refused: u64,
    /// Admitted and refused checks that the fallback decided.
    by_fallback: u64,
}

impl<'a> From<&'a LimitSnapshot> for LimitBody<'a> {
    fn from(limit: &'a LimitSnapshot) -> Self {
        let decisions = limit.decisions();
        Self {
            policy: &limit.policy,
            name: &limit.limit,
            admitted: total(limit.allowed),
            refused: total(limit.refused),
            by_fallback: total(decisions.filter(|(decider, _)| *decider == DecidedBy::Fallback)),
        }
    }
}

/// Approximate counts for one key.
#[derive(Serialize, ToSchema)]
#[schema(as = KeyTraffic)]
struct KeyBody<'a> {
    policy: &'a str,
    limit: &'a str,
    /// The key attributes, as `name=value, ...`. Credentials are masked.
    key: &'a str,
    checks: u64,
    refused: u64,
}

impl<'a> From<&'a HotKey> for KeyBody<'a> {
    fn from(key: &'a HotKey) -> Self {
        Self {
            policy: &key.policy,
            limit: &key.limit,
            key: &key.name,
            checks: key.checks,
            refused: key.refused,
        }
    }
}

fn total(decisions: impl IntoIterator<Item = (DecidedBy, u64)>) -> u64 {
    let counts = decisions.into_iter().map(|(_, count)| count);
    counts.fold(0, u64::saturating_add)
}

fn hex(number: u64) -> String {
    format!("{number:016x}")
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::snapshot::{HotSnapshot, LimitSnapshot};
    use tollgate_limit::{NodeId, Tally};

    use super::{TrafficBody, TrafficView};

    #[test]
    fn limits_are_sorted_by_name_with_inline_limits_last() {
        let limit = |(policy, limit)| LimitSnapshot::new(policy, limit, &Tally::default());
        let limits = [("", "inline"), ("web", "a"), ("api", "b"), ("api", "a")];
        let view = TrafficView {
            this: NodeId::new("n1").unwrap(),
            limits: limits.map(limit).into(),
            hot: HotSnapshot::default(),
        };
        let listed = TrafficBody::new(&view, Vec::new()).limits;
        let listed: Vec<_> = listed.iter().map(|it| (it.policy, it.name)).collect();
        assert_eq!(
            listed,
            [("api", "a"), ("api", "b"), ("web", "a"), ("", "inline")]
        );
    }
}

/// The body of `GET /v1/keys`, without the counter's state.
#[derive(Debug, Deserialize, Serialize)]
pub struct CounterBody {
    pub policy: String,
    pub owner: Option<String>,
    pub standby: Option<String>,
    /// Why one more unit would be refused; `null` if it would be admitted.
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The attribute that selects the limit's tier, if the query lacks its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assumed_tier: Option<String>,
    /// The id of the block that refuses the key's checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<String>,
    /// The id of the `unlimited` override that admits the key's checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unlimited_by: Option<String>,
}

/// Which limits of a policy apply to a check.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Explanation)]
pub struct ExplanationBody {
    /// The policy's limits in order, without its exemptions.
    pub limits: Vec<LimitExplanationBody>,
    /// The check's attributes that no limit of the policy uses.
    pub unused_attributes: Vec<String>,
    /// The id of a block that refuses the check before any limit counts it; absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<String>,
    /// Absent unless a limit of the policy has `statuses`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub responses: Option<CountedResponsesBody>,
}

/// What a reader of access logs needs to report a policy's responses. It does not depend on the check.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = CountedResponses)]
pub struct CountedResponsesBody {
    /// The statuses that the policy counts for some request.
    pub statuses: Vec<u16>,
    /// Those of them that it counts for some `GET` request.
    pub get_statuses: Vec<u16>,
    /// The statuses of the policy's own refusals.
    pub refusal_statuses: Vec<u16>,
    /// The attributes that those limits and the policy's exemptions use.
    pub attributes: Vec<String>,
    /// Those of them that are part of a key.
    pub key_attributes: Vec<String>,
    /// The header in which a trusted proxy passes the client's address.
    pub client_ip_header: String,
    /// The networks in the node's `http.trusted_proxies`.
    pub trusted_proxies: Vec<String>,
    /// The shortest window of the limits with `statuses`.
    pub shortest_window_ms: u64,
}

/// Whether one limit applies to a check.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = LimitExplanation)]
pub struct LimitExplanationBody {
    pub name: String,
    pub applies: bool,
    /// Why it is skipped, for people; `null` if it applies.
    #[schema(required)]
    pub reason: Option<String>,
}

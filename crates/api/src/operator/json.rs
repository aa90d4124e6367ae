//! The JSON bodies of the operator endpoints.
//!
//! The OpenAPI schemas are derived from these types, so their doc comments appear in `/openapi.json`.

use std::net::SocketAddr;

use serde::Serialize;
use tollgate_limit::NodeId;
use tollgate_wire::identity::Phase;
use utoipa::ToSchema;

use super::{
    ClusterView, ConnectivityView, KeyTraffic, LimitTraffic, MemberView, PersistenceView,
    ProtocolCount, Switches, TrafficView,
};
use crate::token::Grant;

/// The most keys in each list of a traffic response.
const MAX_KEYS: usize = 20;

/// The cluster as one node sees it. Fingerprints and boot IDs are 16 hexadecimal digits.
#[derive(Serialize, ToSchema)]
#[schema(as = Cluster)]
pub(crate) struct ClusterBody<'a> {
    /// The responding node.
    #[serde(rename = "self")]
    this: &'a str,
    placement: String,
    policies: String,
    /// Why the last policy reload failed; `null` if it succeeded.
    policies_error: Option<&'a str>,
    /// Why the last certificate reload failed; `null` if it succeeded.
    certificates_error: Option<&'a str>,
    /// Milliseconds until the active certificate expires; 0 after expiry.
    certificate_remaining_ms: u64,
    /// Whether the node renews its own certificate from a cluster secret.
    certificate_renews: bool,
    switches: SwitchesBody,
    motion: HandoffBody,
    /// Whether the responding node has lost the majority of the last stable membership.
    #[schema(required = false)]
    minority: bool,
    /// The voters whose absence leaves this node or another member in a minority.
    #[schema(required = false)]
    missing: Vec<&'a str>,
    /// Null unless the node saves its counters.
    persistence: Option<PersistenceBody<'a>>,
    /// Human-readable descriptions of problems, with their causes and cures.
    #[schema(required = false)]
    warnings: Vec<String>,
    members: Vec<MemberBody<'a>>,
    /// The caller's token, if it is a named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<&'a Grant>,
}

impl<'a> ClusterBody<'a> {
    pub(crate) fn new(
        view: &'a ClusterView,
        connectivity: &'a ConnectivityView,
        persistence: Option<&'a PersistenceView>,
        certificate_renews: bool,
    ) -> Self {
        let members = view.members.iter();
        let members = members.map(|member| MemberBody::new(member, connectivity));
        Self {
            this: view.this.as_str(),
            placement: hex(view.placement),
            policies: hex(view.policies),
            policies_error: view.policies_error.as_deref(),
            certificates_error: view.certificates_error.as_deref(),
            certificate_remaining_ms: view.certificate_remaining.as_nanos() / 1_000_000,
            certificate_renews,
            switches: view.switches.into(),
            motion: HandoffBody {
                slots_in: view.motion.incoming,
                slots_out: view.motion.outgoing,
                warm: view.motion.is_warm,
            },
            minority: connectivity.minority,
            missing: connectivity.missing.iter().map(NodeId::as_str).collect(),
            persistence: persistence.map(PersistenceBody::new),
            warnings: [
                connectivity.warnings(),
                persistence
                    .map(|it| it.warnings(connectivity.is_refused))
                    .unwrap_or_default(),
            ]
            .concat(),
            members: members.collect(),
            token: None,
        }
    }
}

/// Which of the cluster's switches are on.
#[derive(Serialize, ToSchema)]
#[schema(as = Switches)]
pub(crate) struct SwitchesBody {
    /// Everything is admitted and nothing counted.
    kill: bool,
    /// Nothing is denied.
    shadow: bool,
    /// Only in the response to a change, and only if it may not have reached the whole cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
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
#[derive(Serialize, ToSchema)]
#[schema(as = Handoff)]
struct HandoffBody {
    /// Incoming slots whose counts have not fully arrived.
    #[schema(value_type = u32)]
    slots_in: u64,
    /// Slots that the node still serves and is handing off.
    #[schema(value_type = u32)]
    slots_out: u64,
    /// `false` while the node is joining and still copying counts.
    warm: bool,
}

/// The health of a node's persistence.
#[derive(Serialize, ToSchema)]
#[schema(as = Persistence)]
struct PersistenceBody<'a> {
    /// Time since the last successful write. It grows while nothing changes.
    #[schema(value_type = Option<u64>)]
    last_write_age_ms: Option<u128>,
    /// Why changes are not being saved.
    error: Option<&'a str>,
    /// Size of the state files in use.
    disk_bytes: u64,
    /// Whether the cluster may still lack saved counters.
    incomplete: bool,
}

impl<'a> PersistenceBody<'a> {
    fn new(view: &'a PersistenceView) -> Self {
        Self {
            last_write_age_ms: view.last_write_age.map(|age| age.as_millis()),
            error: view.error.as_deref(),
            disk_bytes: view.bytes,
            incomplete: view.incomplete,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = Member)]
struct MemberBody<'a> {
    id: &'a str,
    boot: String,
    phase: PhaseBody,
    /// Whether the responding node currently forwards checks to this member.
    reachable: bool,
    #[schema(value_type = String)]
    peer: SocketAddr,
    #[schema(value_type = String)]
    api: SocketAddr,
    weight: u8,
    /// Its share of the 65 536 slots.
    #[schema(value_type = u32)]
    slots: usize,
    #[schema(required = true)]
    placement: Option<String>,
    #[schema(required = true)]
    policies: Option<String>,
    /// Age of the oldest change not yet replicated to this member; `null` if it holds no replica for the
    /// responding node.
    #[schema(required = true)]
    replication_lag_ms: Option<u64>,
    /// The member's release; `null` until it has connected to the responding node.
    version: Option<&'a str>,
    /// The member's `zone` setting.
    zone: Option<&'a str>,
    /// The recent minimum round-trip time; `null` for the responding node and until it is measured.
    round_trip_ms: Option<f64>,
    /// The member that relays traffic to this one while the direct link is broken.
    relayed_by: Option<&'a str>,
    short_timeout: Option<ShortTimeoutBody>,
}

impl<'a> MemberBody<'a> {
    fn new(member: &'a MemberView, connectivity: &'a ConnectivityView) -> Self {
        let path = connectivity.peers.get(&member.id);
        let round_trip = path.and_then(|path| path.round_trip);
        let short_timeout = path.and_then(|path| path.short_timeout);
        Self {
            id: member.id.as_str(),
            boot: hex(member.boot),
            phase: member.phase.into(),
            reachable: member.reachable,
            peer: member.peer,
            api: member.api,
            weight: member.weight,
            slots: member.slots,
            placement: member.placement.map(hex),
            policies: member.policies.map(hex),
            replication_lag_ms: member.replication_lag_ms,
            version: connectivity.versions.get(&member.id).map(String::as_str),
            zone: connectivity.zones.get(&member.id).map(String::as_str),
            round_trip_ms: round_trip.map(|time| (time.as_secs_f64() * 1e6).round() / 1e3),
            relayed_by: path.and_then(|path| path.relayed_by.as_ref().map(NodeId::as_str)),
            short_timeout: short_timeout.map(|short| ShortTimeoutBody {
                setting: short.setting,
                current_ms: short.current_ms,
                needed_ms: short.needed_ms,
            }),
        }
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Phase)]
enum PhaseBody {
    Joining,
    Active,
    Leaving,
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
#[derive(Serialize, ToSchema)]
#[schema(as = ShortTimeout)]
struct ShortTimeoutBody {
    /// Its name in `node.toml`.
    setting: &'static str,
    current_ms: u64,
    /// A value that covers the round trip.
    needed_ms: u64,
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
        let mut refused: Vec<_> = view.keys.iter().filter(|key| key.refused > 0).collect();
        refused.sort_by_key(|key| std::cmp::Reverse(key.refused));
        let mut limits: Vec<_> = view.limits.iter().map(LimitBody::from).collect();
        // Inline limits, which have no policy, come last.
        limits.sort_by_key(|limit| (limit.policy.is_empty(), limit.policy, limit.name));
        Self {
            this: view.this.as_str(),
            limits,
            protocols,
            counted_ms: view.counted.ceil_millis(),
            hottest: view.keys.iter().take(MAX_KEYS).map(KeyBody::from).collect(),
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

impl<'a> From<&'a LimitTraffic> for LimitBody<'a> {
    fn from(limit: &'a LimitTraffic) -> Self {
        Self {
            policy: &limit.policy,
            name: &limit.limit,
            admitted: limit.admitted,
            refused: limit.refused,
            by_fallback: limit.by_fallback,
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

impl<'a> From<&'a KeyTraffic> for KeyBody<'a> {
    fn from(key: &'a KeyTraffic) -> Self {
        Self {
            policy: &key.policy,
            limit: &key.limit,
            key: &key.key,
            checks: key.checks,
            refused: key.refused,
        }
    }
}

fn hex(number: u64) -> String {
    format!("{number:016x}")
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, NodeId};

    use super::{LimitTraffic, TrafficBody, TrafficView};

    #[test]
    fn limits_are_sorted_by_name_with_inline_limits_last() {
        let limit = |(policy, limit): (&str, &str)| LimitTraffic {
            policy: policy.to_owned(),
            limit: limit.to_owned(),
            admitted: 1,
            refused: 2,
            by_fallback: 3,
        };
        let limits = [("", "inline"), ("web", "a"), ("api", "b"), ("api", "a")];
        let view = TrafficView {
            this: NodeId::new("n1").unwrap(),
            limits: limits.map(limit).into(),
            counted: Nanos::ZERO,
            keys: Vec::new(),
        };
        let listed = TrafficBody::new(&view, Vec::new()).limits;
        let listed: Vec<_> = listed.iter().map(|it| (it.policy, it.name)).collect();
        assert_eq!(
            listed,
            [("api", "a"), ("api", "b"), ("web", "a"), ("", "inline")]
        );
    }
}

/// Which limits of a policy apply to a check.
#[derive(Serialize, ToSchema)]
#[schema(as = Explanation)]
pub(crate) struct ExplanationBody<'a> {
    /// The policy's limits in order, without its exemptions.
    pub(crate) limits: Vec<LimitExplanationBody<'a>>,
    /// The check's attributes that no limit of the policy uses.
    pub(crate) unused_attributes: Vec<&'a str>,
    /// The id of a block that refuses the check before any limit counts it; absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) blocked_by: Option<String>,
    /// Absent unless a limit of the policy has `statuses`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) responses: Option<CountedResponsesBody<'a>>,
}

/// What a reader of access logs needs to report a policy's responses. It does not depend on the check.
#[derive(Serialize, ToSchema)]
#[schema(as = CountedResponses)]
pub(crate) struct CountedResponsesBody<'a> {
    /// The statuses that the policy counts for some request.
    pub(crate) statuses: Vec<u16>,
    /// Those of them that it counts for some `GET` request.
    pub(crate) get_statuses: Vec<u16>,
    /// The statuses of the policy's own refusals.
    pub(crate) refusal_statuses: Vec<u16>,
    /// The attributes that those limits and the policy's exemptions use.
    pub(crate) attributes: Vec<&'a str>,
    /// Those of them that are part of a key.
    pub(crate) key_attributes: Vec<&'a str>,
    /// The header in which a trusted proxy passes the client's address.
    pub(crate) client_ip_header: &'a str,
    /// The networks in the node's `http.trusted_proxies`.
    pub(crate) trusted_proxies: Vec<String>,
    /// The shortest window of the limits with `statuses`.
    pub(crate) shortest_window_ms: u64,
}

/// Whether one limit applies to a check.
#[derive(Serialize, ToSchema)]
#[schema(as = LimitExplanation)]
pub(crate) struct LimitExplanationBody<'a> {
    pub(crate) name: &'a str,
    pub(crate) applies: bool,
    /// Why it does not apply, for people; `null` if it applies.
    #[schema(required)]
    pub(crate) reason: Option<String>,
}

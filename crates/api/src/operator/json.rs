//! The JSON bodies of operator responses.

use std::net::SocketAddr;

use serde::Serialize;
use tollgate_limit::NodeId;

use super::{
    ClusterView, ConnectivityView, KeyTraffic, LimitTraffic, PathView, PersistenceView,
    ProtocolCount, Switches, TrafficView,
};

/// The body of `GET /v1/cluster`.
#[derive(Serialize)]
pub(crate) struct ClusterBody<'a> {
    #[serde(rename = "self")]
    this: &'a str,
    placement: String,
    policies: String,
    /// Why the newest policies are not in force; `null` if they are.
    policies_error: Option<&'a str>,
    /// Why the newest certificates are not in force; `null` if they are.
    certificates_error: Option<&'a str>,
    certificate_remaining_ms: u64,
    certificate_renews: bool,
    switches: SwitchesBody,
    motion: MotionBody,
    minority: bool,
    missing: Vec<&'a str>,
    persistence: Option<PersistenceBody<'a>>,
    warnings: Vec<String>,
    members: Vec<MemberBody<'a>>,
}

impl<'a> ClusterBody<'a> {
    pub(crate) fn new(
        view: &'a ClusterView,
        connectivity: &'a ConnectivityView,
        persistence: Option<&'a PersistenceView>,
        certificate_renews: bool,
    ) -> Self {
        let path_to = |peer| connectivity.peers.get(peer).map(PathBody::from);
        let members = view.members.iter().map(|member| MemberBody {
            id: member.id.as_str(),
            boot: hex(member.boot),
            phase: member.phase.as_str(),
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
            path: path_to(&member.id).unwrap_or_default(),
        });
        Self {
            this: view.this.as_str(),
            placement: hex(view.placement),
            policies: hex(view.policies),
            policies_error: view.policies_error.as_deref(),
            certificates_error: view.certificates_error.as_deref(),
            certificate_remaining_ms: view.certificate_remaining.as_nanos() / 1_000_000,
            certificate_renews,
            switches: view.switches.into(),
            motion: MotionBody {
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
        }
    }
}

#[derive(Serialize)]
struct PersistenceBody<'a> {
    last_write_age_ms: Option<u128>,
    error: Option<&'a str>,
    disk_bytes: u64,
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

/// How the switches stand.
#[derive(Serialize)]
pub(crate) struct SwitchesBody {
    kill: bool,
    shadow: bool,
}

impl From<Switches> for SwitchesBody {
    fn from(switches: Switches) -> Self {
        Self {
            kill: switches.kill,
            shadow: switches.shadow,
        }
    }
}

#[derive(Serialize)]
struct MotionBody {
    slots_in: u64,
    slots_out: u64,
    warm: bool,
}

#[derive(Serialize)]
struct MemberBody<'a> {
    id: &'a str,
    boot: String,
    phase: &'static str,
    reachable: bool,
    peer: SocketAddr,
    api: SocketAddr,
    weight: u8,
    slots: usize,
    placement: Option<String>,
    policies: Option<String>,
    replication_lag_ms: Option<u64>,
    version: Option<&'a str>,
    zone: Option<&'a str>,
    #[serde(flatten)]
    path: PathBody<'a>,
}

#[derive(Default, Serialize)]
struct PathBody<'a> {
    round_trip_ms: Option<f64>,
    relayed_by: Option<&'a str>,
    short_timeout: Option<ShortTimeoutBody>,
}

impl<'a> From<&'a PathView> for PathBody<'a> {
    fn from(path: &'a PathView) -> Self {
        Self {
            round_trip_ms: path
                .round_trip
                .map(|time| (time.as_secs_f64() * 1e6).round() / 1e3),
            relayed_by: path.relayed_by.as_ref().map(NodeId::as_str),
            short_timeout: path.short_timeout.map(|short| ShortTimeoutBody {
                setting: short.setting,
                current_ms: short.current_ms,
                needed_ms: short.needed_ms,
            }),
        }
    }
}

#[derive(Serialize)]
struct ShortTimeoutBody {
    setting: &'static str,
    current_ms: u64,
    needed_ms: u64,
}

fn hex(number: u64) -> String {
    format!("{number:016x}")
}

/// The body of `GET /v1/keys`, but for the state.
#[derive(Serialize)]
pub(crate) struct CounterBody<'a> {
    pub(crate) policy: &'a str,
    pub(crate) owner: Option<&'a str>,
    pub(crate) standby: Option<&'a str>,
    /// Why one unit more would be refused; `null` if it would not.
    pub(crate) reason: Option<&'a str>,
}

#[derive(Serialize)]
pub(crate) struct TrafficBody<'a> {
    #[serde(rename = "self")]
    this: &'a str,
    limits: Vec<LimitBody<'a>>,
    protocols: Vec<ProtocolCount>,
    /// How long the hottest keys were counted.
    counted_ms: u64,
    hottest: Vec<KeyBody<'a>>,
    most_refused: Vec<KeyBody<'a>>,
}

impl<'a> TrafficBody<'a> {
    pub(crate) fn new(view: &'a TrafficView, protocols: Vec<ProtocolCount>) -> Self {
        let mut refused: Vec<_> = view.keys.iter().filter(|key| key.refused > 0).collect();
        refused.sort_by_key(|key| std::cmp::Reverse(key.refused));
        let mut limits: Vec<_> = view.limits.iter().map(LimitBody::from).collect();
        // Inline limits, which are of no policy, come last.
        limits.sort_by_key(|limit| (limit.policy.is_empty(), limit.policy, limit.name));
        Self {
            this: view.this.as_str(),
            limits,
            protocols,
            counted_ms: view.counted.ceil_millis(),
            hottest: view
                .keys
                .iter()
                .take(MOST_KEYS)
                .map(KeyBody::from)
                .collect(),
            most_refused: refused
                .into_iter()
                .take(MOST_KEYS)
                .map(KeyBody::from)
                .collect(),
        }
    }
}

#[derive(Serialize)]
struct LimitBody<'a> {
    policy: &'a str,
    name: &'a str,
    admitted: u64,
    refused: u64,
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

#[derive(Serialize)]
struct KeyBody<'a> {
    policy: &'a str,
    limit: &'a str,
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

/// Keys that are told.
const MOST_KEYS: usize = 20;

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, NodeId};

    use super::{LimitTraffic, TrafficBody, TrafficView};

    #[test]
    fn limits_come_by_name_on_every_node() {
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
        let told = TrafficBody::new(&view, Vec::new()).limits;
        let told: Vec<_> = told.iter().map(|it| (it.policy, it.name)).collect();
        assert_eq!(
            told,
            [("api", "a"), ("api", "b"), ("web", "a"), ("", "inline")]
        );
    }
}

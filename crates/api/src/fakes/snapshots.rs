//! The snapshots of the fake node. Its numbers differ, so that a test sees if two are swapped.

use std::time::Duration;

use tollgate_cluster::snapshot::{
    Counter, FollowerSnapshot, HotKey, HotSnapshot, LatencyReading, LimitSnapshot, LinkSnapshot,
    MemberSnapshot, NodeSnapshot, ReplicaSnapshot, StatusSnapshot, TimeoutAdvice,
};
use tollgate_limit::{DecidedBy, Nanos, Tally};
use tollgate_store::StoreStats;
use tollgate_wire::identity::{BootId, Identity, Phase};

use super::node;

/// The status of `n1`, which is in a minority.
pub(super) fn status() -> StatusSnapshot {
    let this = MemberSnapshot {
        release: Some("0.3.0".to_owned()),
        zone: Some("eu-1a".to_owned()),
        slots: 65_536,
        placement: Some(0xabc),
        ..member("n1", Phase::Active, LinkSnapshot::default())
    };
    let troubled = MemberSnapshot {
        is_reachable: false,
        ..member("n2", Phase::Active, troubled_link())
    };
    StatusSnapshot {
        placement: 0xabc,
        policies: 0xdef,
        members: vec![
            this,
            troubled,
            member("n3", Phase::Active, distant_link(125_000)),
            member("n4", Phase::Joining, LinkSnapshot::default()),
            member("n7", Phase::Leaving, distant_link(60_000)),
        ],
        minority: true,
        missing: vec![node("n5"), node("n6")],
        problems: vec!["the secrets differ".to_owned()],
        replicas: ReplicaSnapshot {
            incoming_slots: 20,
            outgoing_slots: 21,
            is_warm: true,
            sent: 29,
            handed_over_slots: 22,
            taken_in: 23,
            reconciled: 24,
            lost: 25,
            owed_slots: 26,
        },
        ..StatusSnapshot::default()
    }
}

fn member(id: &str, phase: Phase, link: LinkSnapshot) -> MemberSnapshot {
    MemberSnapshot {
        identity: Identity {
            node: node(id),
            boot: BootId(1),
            generation: 1,
            peer: "127.0.0.1:7601".parse().unwrap(),
            api: "127.0.0.1:7600".parse().unwrap(),
            weight: 1,
            phase,
            newest_version: 1,
            oldest_version: 1,
            tail: Vec::new(),
        },
        release: None,
        zone: None,
        is_reachable: true,
        slots: 0,
        placement: None,
        policies: None,
        link,
    }
}

fn distant_link(round_trip_micros: u64) -> LinkSnapshot {
    let round_trip = Duration::from_micros(round_trip_micros);
    LinkSnapshot {
        round_trip: Some(round_trip),
        short_timeout: Some(TimeoutAdvice {
            setting: "check_deadline_ms",
            current: Duration::from_millis(50),
            needed: round_trip * 2,
        }),
        ..LinkSnapshot::default()
    }
}

fn troubled_link() -> LinkSnapshot {
    LinkSnapshot {
        relayed_by: Some(node("n3")),
        latencies: LatencyReading {
            // Two of up to 1 ms, three of up to 10 ms, and two above the last bound.
            buckets: [0, 0, 0, 0, 2, 0, 0, 3, 0, 0, 0, 0, 0, 0, 2],
            sum_nanos: 500_000_000,
        },
        timeouts: 1,
        breaker_openings: 4,
        connects: 5,
        follower: Some(FollowerSnapshot {
            lag: Nanos::from_millis(250),
            waiting_series: 31,
            slots_to_copy: 32,
        }),
        ..distant_link(70_250)
    }
}

pub(super) fn numbers() -> NodeSnapshot {
    let mut snapshot = NodeSnapshot {
        store: StoreStats {
            keys: 5,
            bytes: 640,
            max_bytes: 1 << 28,
            remote: 27,
            ..StoreStats::default()
        },
        fallback_keys: 16,
        cached_refusals: 28,
        ..NodeSnapshot::default()
    };
    let counters = &mut snapshot.counters;
    counters.decided_for_peers = Counter::new(11);
    counters.repeated = Counter::new(12);
    counters.not_owner = Counter::new(13);
    counters.too_late = Counter::new(14);
    counters.rollbacks = Counter::new(15);
    counters.stalls = Counter::new(17);
    counters.degraded_admissions = Counter::new(30);
    snapshot
}

/// A limit with 51 admissions and 52 refusals, of which the fallback decided 53.
pub(super) fn limit() -> LimitSnapshot {
    let mut limit = LimitSnapshot::new("api", "per-key", &Tally::default());
    limit.allowed[0] = (DecidedBy::Owner, 1);
    limit.allowed[3] = (DecidedBy::Fallback, 50);
    limit.refused[0] = (DecidedBy::Owner, 49);
    limit.refused[3] = (DecidedBy::Fallback, 3);
    limit
}

pub(super) fn hot_keys() -> HotSnapshot {
    HotSnapshot {
        length: Nanos::from_millis(15_000),
        keys: vec![HotKey {
            policy: "api".to_owned(),
            limit: "per-key".to_owned(),
            name: "api_key=<b>\"k".to_owned(),
            checks: 54,
            refused: 55,
        }],
    }
}

//! Converts the node's statistics to the API's metrics.

use std::collections::BTreeMap;

use tollgate_api::{
    Breaker, FollowerMetrics, LatencyHistogram, LimitMetrics, Metrics, OwnerMetrics, PeerMetrics,
    ReloadMetrics, ReplicaMetrics, StoreMetrics,
};
use tollgate_cluster::Cause;
use tollgate_limit::{KeySpace, StoreStats, Tally};
use tollgate_node::{
    FollowerReport, LATENCY_BOUNDS_MICROS, LatencyReading, MemberReport, Node, PeerReport,
    ReplicaReport,
};
use tollgate_wire::identity::Phase;

/// The node's current metrics.
pub(super) fn snapshot(node: &Node) -> Metrics {
    let report = node.report();
    let members = |phase| count(&report.members, phase);
    Metrics {
        limits: limits(node),
        store: store(report.store),
        forward_latency: forward_latency(&report.peers),
        members_joining: members(Phase::Joining),
        members_active: members(Phase::Active),
        members_leaving: members(Phase::Leaving),
        owner: OwnerMetrics {
            decided: report.decided_for_peers,
            repeated: report.repeated,
            not_owner: report.not_owner,
            too_late: report.too_late,
            given_back: report.given_back,
        },
        replicas: replicas(&report.replicas, report.store.foreign),
        known_denials: to_u64(report.known_denials),
        switches: super::switches(node),
        degraded_admissions: report.degraded_admissions,
        local_shares: report.local_shares,
        pauses: report.pauses,
        peers: report.peers.into_iter().map(peer).collect(),
        // The node does not track reloads or the log, so the caller fills these in.
        policies: ReloadMetrics::default(),
        certificates: ReloadMetrics::default(),
        certificate_remaining_seconds: 0.0,
        dropped_log_lines: 0,
        version: env!("CARGO_PKG_VERSION"),
        ..Metrics::default()
    }
}

pub(super) fn limits(node: &Node) -> Vec<LimitMetrics> {
    let policies = node.policies();
    let mut limits: Vec<_> = policies
        .iter()
        .flat_map(|(_, policy)| policy.limits())
        .map(|limit| {
            let mut metrics = LimitMetrics::new(limit.policy(), limit.name());
            metrics.add(limit.tally());
            metrics
        })
        .collect();
    let mut all_inline = LimitMetrics::inline();
    all_inline.add(node.inline_tally());
    limits.push(all_inline);
    let direct = KeySpace::ALL.iter().map(|it| node.direct_limit(*it));
    for limit in direct.chain([&node.blocked_limit()]) {
        let mut metrics = LimitMetrics::new(limit.policy(), limit.name());
        metrics.add(limit.tally());
        // These appear once they have been used.
        if metrics
            .allowed
            .iter()
            .chain(&metrics.refused)
            .any(|(_, count)| *count > 0)
        {
            limits.push(metrics);
        }
    }
    limits
}

pub(super) fn by_limit(node: &Node, count: fn(&Tally) -> u64) -> BTreeMap<(String, String), u64> {
    let limits = node.limit_activity();
    let limits = limits
        .iter()
        .map(|it| (it.limit.policy(), it.limit.name(), it.limit.tally()));
    let all = limits.chain([("", "inline", node.inline_tally())]);
    all.map(|(policy, name, tally)| ((policy.to_owned(), name.to_owned()), count(tally)))
        .collect()
}

pub(super) fn degraded_decisions(node: &Node) -> Vec<(&'static str, u64)> {
    let count = |cause: &Cause| (cause.name(), node.degraded_decisions(*cause));
    Cause::ALL.iter().map(count).collect()
}

fn store(stats: StoreStats) -> StoreMetrics {
    StoreMetrics {
        keys: stats.keys,
        bytes: stats.bytes,
        bytes_max: stats.max_bytes,
        expired: stats.expired,
        evicted_live: stats.evicted,
        evicted_at_limit: stats.evicted_at_limit,
    }
}

fn count(members: &[MemberReport], phase: Phase) -> u64 {
    members
        .iter()
        .map(|member| u64::from(member.identity.phase == phase))
        .sum()
}

fn peer(report: PeerReport) -> PeerMetrics {
    PeerMetrics {
        node: report.node,
        breaker: if report.is_usable {
            Breaker::Closed
        } else {
            Breaker::Open
        },
        forwarded: response_count(&report.latencies).saturating_add(report.timeouts),
        timeouts: report.timeouts,
        openings: report.openings,
        connects: report.connects,
        follower: report.follower.as_ref().map(follower),
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "metrics do not need nanosecond precision"
)]
fn follower(report: &FollowerReport) -> FollowerMetrics {
    FollowerMetrics {
        lag_seconds: report.lag.as_nanos() as f64 / 1e9,
        waiting_series: to_u64(report.waiting_series),
        slots_to_copy: to_u64(report.slots_to_copy),
    }
}

fn replicas(report: &ReplicaReport, foreign: u64) -> ReplicaMetrics {
    ReplicaMetrics {
        incoming_slots: to_u64(report.incoming_slots),
        outgoing_slots: to_u64(report.outgoing_slots),
        sent: report.sent,
        handed_over_slots: report.handed_over_slots,
        taken_in: report.taken_in,
        reconciled: report.reconciled,
        lost: report.lost,
        owed_slots: to_u64(report.owed_slots),
        foreign_counters: foreign,
    }
}

pub(super) fn to_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

fn response_count(latencies: &LatencyReading) -> u64 {
    latencies.buckets.iter().sum()
}

/// The forwarding latencies of all peers, as one histogram.
#[expect(
    clippy::cast_precision_loss,
    reason = "metrics do not need nanosecond precision"
)]
fn forward_latency(peers: &[PeerReport]) -> LatencyHistogram {
    let of_bucket = |at: usize| {
        peers
            .iter()
            .filter_map(|peer| peer.latencies.buckets.get(at))
            .sum()
    };
    let bounds = LATENCY_BOUNDS_MICROS.iter().enumerate();
    let sum_nanos: u64 = peers.iter().map(|peer| peer.latencies.sum_nanos).sum();
    LatencyHistogram {
        buckets: bounds
            .map(|(at, bound)| (*bound as f64 / 1e6, of_bucket(at)))
            .collect(),
        sum_seconds: sum_nanos as f64 / 1e9,
        count: peers
            .iter()
            .map(|peer| response_count(&peer.latencies))
            .sum(),
    }
}

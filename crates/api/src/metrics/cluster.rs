//! Metrics of handoff, replication, the negative cache, connectivity and persistence.

use std::{fmt, time::Duration};

use prometheus_client::{
    encoding::{DescriptorEncoder, NoLabelSet},
    metrics::MetricType,
};
use tollgate_cluster::snapshot::{
    LATENCY_BOUNDS_MICROS, LinkSnapshot, OverridesSnapshot, ReplicaSnapshot, StatusSnapshot,
};

use super::Family;
use crate::operator::{EventMetrics, Metrics, WarningKind};

/// A per-peer counter's name, help text and accessor.
type PeerCounter = (&'static str, &'static str, fn(&LinkSnapshot) -> u64);
const PEER_COUNTERS: [PeerCounter; 4] = [
    (
        "tollgate_peer_forwarded",
        "Checks and batches of credit forwarded, by `peer`",
        |link| {
            link.latencies
                .buckets
                .into_iter()
                .fold(link.timeouts, u64::saturating_add)
        },
    ),
    (
        "tollgate_peer_timeouts",
        "Forwarded checks that timed out, by `peer`",
        |link| link.timeouts,
    ),
    (
        "tollgate_peer_breaker_openings",
        "Times the circuit breaker opened, by `peer`",
        |link| link.breaker_openings,
    ),
    (
        "tollgate_peer_connects",
        "Connections opened, by `peer`; more than one per `max_connection_age` suggests an \
         unstable network",
        |link| link.connects,
    ),
];

pub(super) fn encode_warnings(
    counts: &[(&str, u64)],
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    for (name, help, is_advice) in [
        (
            "tollgate_cluster_warnings",
            "Warnings of the whole cluster, by `kind`; the previous values if a member is slow to \
             report",
            false,
        ),
        (
            "tollgate_cluster_advice",
            "Info-level messages of the whole cluster, by `kind`",
            true,
        ),
    ] {
        let mut family = Family::gauge(encoder, name, help)?;
        for (kind, count) in counts {
            if WarningKind::is_advice(kind) == is_advice {
                family.value(&[("kind", *kind)], *count)?;
            }
        }
    }
    Ok(())
}

pub(super) fn encode_events(
    events: &EventMetrics,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let help = "Events that this node has created";
    Family::counter(encoder, "tollgate_events", help)?.value(&[], events.created)?;
    let help = "Events that wait in memory, once for each destination";
    Family::gauge(encoder, "tollgate_events_pending", help)?.value(&[], events.pending)?;
    let help = "Events that wait on disk for the webhook";
    Family::gauge(encoder, "tollgate_events_spool_bytes", help)?.value(&[], events.spool_bytes)?;
    let help = "Events lost, by `reason`: `memory` (written too slowly), `file_error`, \
        `spool_error`, `file_cap`, `spool_cap` (`events.max_disk_mb`) or `too_large` (the \
        webhook's 413)";
    let mut dropped = Family::counter(encoder, "tollgate_events_dropped", help)?;
    for (reason, count) in &events.dropped {
        dropped.value(&[("reason", *reason)], *count)?;
    }
    Ok(())
}

pub(super) fn encode_replication(
    metrics: &Metrics,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    encode_transfers(&metrics.status.replicas, encoder)?;
    let name = "tollgate_store_foreign_series";
    let help = "Stored counter states written by other nodes, including replicas";
    Family::gauge(encoder, name, help)?.value(&[], metrics.node.store.remote)?;
    encode_followers(&metrics.status, encoder)?;
    let name = "tollgate_known_denials_keys";
    let help = "Keys in the negative cache";
    Family::gauge(encoder, name, help)?.value(&[], metrics.node.cached_refusals as u64)
}

fn encode_transfers(
    replicas: &ReplicaSnapshot,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let name = "tollgate_cluster_moving_slots";
    let help = "Slots being rebalanced, by `direction` (`in` or `out`); stays above 0 if nodes \
        cannot reach each other";
    let mut moving = Family::gauge(encoder, name, help)?;
    moving.value(&[("direction", "in")], replicas.incoming_slots as u64)?;
    moving.value(&[("direction", "out")], replicas.outgoing_slots as u64)?;
    for (name, help, count) in [
        (
            "tollgate_replica_sent_series",
            "Counter updates sent to standbys, future owners and owners",
            replicas.sent,
        ),
        (
            "tollgate_replica_handed_over_slots",
            "Slots whose final delta was sent to their new owner",
            replicas.handed_over_slots,
        ),
        (
            "tollgate_replica_taken_in_series",
            "Counter updates received that contained new counts",
            replicas.taken_in,
        ),
        (
            "tollgate_replica_reconciled_series",
            "Counter updates received that a standby or fallback counted",
            replicas.reconciled,
        ),
        (
            "tollgate_replica_lost_series",
            "Counter updates dropped, because memory is low or a key has too many writers",
            replicas.lost,
        ),
    ] {
        Family::counter(encoder, name, help)?.value(&[], count)?;
    }
    let name = "tollgate_replica_owed_slots";
    let help = "Slots with local counts that the owner has not acknowledged";
    Family::gauge(encoder, name, help)?.value(&[], replicas.owed_slots as u64)
}

fn encode_followers(status: &StatusSnapshot, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let followers = || {
        status
            .links()
            .filter_map(|(peer, link)| Some(([("peer", peer.as_str())], link.follower?)))
    };
    let help = "Age of the oldest change not yet replicated, by `peer`; a crash loses that \
        period's counts";
    let mut lag = Family::gauge(encoder, "tollgate_replication_lag_seconds", help)?;
    for (labels, follower) in followers() {
        lag.float(&labels, seconds(follower.lag.as_nanos()))?;
    }
    let help = "Counter updates queued for replication, by `peer`";
    let mut series = Family::gauge(encoder, "tollgate_replication_waiting_series", help)?;
    for (labels, follower) in followers() {
        series.value(&labels, follower.waiting_series as u64)?;
    }
    let help = "Slots queued for a full copy, by `peer`";
    let mut slots = Family::gauge(encoder, "tollgate_replication_waiting_slots", help)?;
    for (labels, follower) in followers() {
        slots.value(&labels, follower.slots_to_copy as u64)?;
    }
    Ok(())
}

pub(super) fn encode_peers(
    status: &StatusSnapshot,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let help = "1 if the circuit breaker is open, by `peer`";
    let mut breakers = Family::gauge(encoder, "tollgate_peer_breaker_open", help)?;
    for peer in status.peers() {
        let is_open = !peer.is_reachable;
        breakers.value(&[("peer", peer.identity.node.as_str())], is_open.into())?;
    }
    for (name, help, count_of) in PEER_COUNTERS {
        let mut counter = Family::counter(encoder, name, help)?;
        for (peer, link) in status.links() {
            counter.value(&[("peer", peer.as_str())], count_of(link))?;
        }
    }
    Ok(())
}

/// Writes the latencies of all links as one histogram.
pub(super) fn encode_forwarding(
    status: &StatusSnapshot,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let readings = || status.links().map(|(_, link)| &link.latencies);
    let bounds = LATENCY_BOUNDS_MICROS.map(|micros| seconds(micros * 1_000));
    let bounds = bounds.into_iter().chain([f64::INFINITY]);
    let counts = (0..).map(|bucket| readings().map(|reading| reading.buckets[bucket]).sum());
    let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
    let count = buckets.iter().map(|(_, count)| count).sum();
    let sum = seconds(readings().map(|reading| reading.sum_nanos).sum());
    let name = "tollgate_forward_latency_seconds";
    let help = "Histogram of the time that forwarded checks take";
    let mut encoder = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "metrics do not need nanosecond precision"
)]
fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

pub(super) fn encode_connectivity(
    status: &StatusSnapshot,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let help = "1 while this node cannot reach a majority";
    Family::gauge(encoder, "tollgate_cluster_minority", help)?
        .value(&[], status.minority.into())?;

    let help = "Shortest round trip of the last three pings, by `peer`";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_round_trip_seconds", help)?;
    for (peer, link) in status.links() {
        if let Some(round_trip) = link.round_trip {
            gauge.float(&[("peer", peer.as_str())], round_trip.as_secs_f64())?;
        }
    }

    let help = "1 if another member relays traffic around a broken link, by `peer`";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_relayed", help)?;
    for (peer, link) in status.links() {
        gauge.value(&[("peer", peer.as_str())], link.relayed_by.is_some().into())?;
    }

    let help = "Value that a `setting` needs to cover the round trip to a `peer`; present only \
        while it is too short";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_timeout_needed_seconds", help)?;
    for (peer, link) in status.links() {
        if let Some(short) = link.short_timeout {
            let labels = [("peer", peer.as_str()), ("setting", short.setting)];
            gauge.float(
                &labels,
                Duration::from_millis(short.needed_ms()).as_secs_f64(),
            )?;
        }
    }
    Ok(())
}

pub(super) fn encode_persistence(
    status: &StatusSnapshot,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let Some(snapshot) = &status.persistence else {
        return Ok(());
    };
    if let Some(age) = snapshot.last_write_age {
        let help = "Time since the last successful write; grows while nothing changes";
        Family::gauge(encoder, "tollgate_persistence_last_write_age_seconds", help)?
            .float(&[], age.as_secs_f64())?;
    }
    for (name, help, value) in [
        (
            "tollgate_persistence_failing",
            "1 while changes are not being saved",
            u64::from(snapshot.error.is_some()),
        ),
        (
            "tollgate_persistence_incomplete",
            "1 while the cluster may lack saved counters",
            snapshot.incomplete.into(),
        ),
        (
            "tollgate_persistence_damaged",
            "1 if a damaged state file was set aside at startup",
            u64::from(snapshot.damaged || status.overrides.damaged_file.is_some()),
        ),
        (
            "tollgate_persistence_disk_bytes",
            "Size of the state files in use",
            snapshot.bytes,
        ),
    ] {
        Family::gauge(encoder, name, help)?.value(&[], value)?;
    }
    let help = "Writes that failed, or stalled for 5 s";
    Family::counter(encoder, "tollgate_persistence_failures", help)?.value(&[], snapshot.failures)
}

pub(super) fn encode_overrides(
    snapshot: &OverridesSnapshot,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    for (name, help, value) in [
        (
            "tollgate_overrides_entries",
            "Overrides and blocks",
            snapshot.overrides,
        ),
        (
            "tollgate_overrides_inactive",
            "Overrides and blocks that do not fit this node's policies",
            snapshot.inactive,
        ),
        (
            "tollgate_overrides_tombstones",
            "Removed and expired overrides that the node remembers",
            snapshot.tombstones,
        ),
        (
            "tollgate_overrides_save_failing",
            "1 while overrides and switches are not being saved",
            snapshot.save_error.is_some().into(),
        ),
    ] {
        Family::gauge(encoder, name, help)?.value(&[], value as u64)?;
    }
    Ok(())
}

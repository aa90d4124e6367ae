//! Metrics of handoff, replication, the negative cache, connectivity and persistence.

use std::{fmt, time::Duration};

use prometheus_client::encoding::DescriptorEncoder;

use super::Family;
use crate::Metrics;
use crate::operator::{
    ConnectivityView, EventMetrics, FollowerMetrics, OverrideMetrics, PersistenceView, WarningKind,
};

/// A per-follower gauge's name, help text and accessor.
type FollowerGauge = (&'static str, &'static str, fn(&FollowerMetrics) -> u64);
/// The per-follower gauges with integer values.
const FOLLOWER_GAUGES: [FollowerGauge; 2] = [
    (
        "tollgate_replication_waiting_series",
        "Counter updates queued for replication, by peer",
        |follower| follower.waiting_series,
    ),
    (
        "tollgate_replication_waiting_slots",
        "Slots queued for a full copy, by peer",
        |follower| follower.slots_to_copy,
    ),
];

pub(super) fn encode_warnings(
    counts: &[(&str, u64)],
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    for (name, help, is_advice) in [
        (
            "tollgate_cluster_warnings",
            "Warnings of the whole cluster that tollgate status lists, by kind",
            false,
        ),
        (
            "tollgate_cluster_advice",
            "Advice on limits that may work all the same, by kind",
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
) -> Result<(), fmt::Error> {
    let help = "Events that this node has created";
    Family::counter(encoder, "tollgate_events", help)?.value(&[], events.created)?;
    let help = "Events that wait in memory, once for each destination";
    Family::gauge(encoder, "tollgate_events_pending", help)?.value(&[], events.pending)?;
    let help = "Events that wait on disk for the webhook";
    Family::gauge(encoder, "tollgate_events_spool_bytes", help)?.value(&[], events.spool_bytes)?;
    let help = "Events that this node has dropped, by reason";
    let mut dropped = Family::counter(encoder, "tollgate_events_dropped", help)?;
    for (reason, count) in &events.dropped {
        dropped.value(&[("reason", *reason)], *count)?;
    }
    Ok(())
}

pub(super) fn encode_replication(
    node: &Metrics,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    encode_transfers(node, encoder)?;
    encode_followers(node, encoder)?;
    let name = "tollgate_known_denials_keys";
    let help = "Keys in the negative cache";
    Family::gauge(encoder, name, help)?.value(&[], node.known_denials)
}

fn encode_transfers(node: &Metrics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let replicas = &node.replicas;
    let name = "tollgate_cluster_moving_slots";
    let help = "Slots being rebalanced to or from this node, by direction";
    let mut moving = Family::gauge(encoder, name, help)?;
    moving.value(&[("direction", "in")], replicas.incoming_slots)?;
    moving.value(&[("direction", "out")], replicas.outgoing_slots)?;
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
            "Counter updates received from nodes that counted without owning the slot",
            replicas.reconciled,
        ),
        (
            "tollgate_replica_lost_series",
            "Counter updates received that could not be stored",
            replicas.lost,
        ),
    ] {
        Family::counter(encoder, name, help)?.value(&[], count)?;
    }
    let name = "tollgate_replica_owed_slots";
    let help = "Slots with local counts that the owner has not acknowledged";
    Family::gauge(encoder, name, help)?.value(&[], replicas.owed_slots)?;
    let name = "tollgate_store_foreign_series";
    let help = "Stored counter states written by other nodes, including replicas";
    Family::gauge(encoder, name, help)?.value(&[], replicas.foreign_counters)
}

fn encode_followers(node: &Metrics, encoder: &mut DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
    let followers = || {
        let peers = node.peers.iter();
        peers.filter_map(|peer| Some((peer.node.as_str(), peer.follower.as_ref()?)))
    };
    let name = "tollgate_replication_lag_seconds";
    let help = "Age of the oldest change not yet replicated, by peer";
    let mut lag = Family::gauge(encoder, name, help)?;
    for (peer, follower) in followers() {
        lag.float(&[("peer", peer)], follower.lag_seconds)?;
    }
    for (name, help, gauge_of) in FOLLOWER_GAUGES {
        let mut gauge = Family::gauge(encoder, name, help)?;
        for (peer, follower) in followers() {
            gauge.value(&[("peer", peer)], gauge_of(follower))?;
        }
    }
    Ok(())
}

pub(super) fn encode_connectivity(
    view: &ConnectivityView,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    let help = "1 if this node has lost the majority of the last stable membership";
    Family::gauge(encoder, "tollgate_cluster_minority", help)?.value(&[], view.minority.into())?;

    let help = "Shortest round trip of the last three pings, by peer";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_round_trip_seconds", help)?;
    for (peer, path) in &view.peers {
        if let Some(round_trip) = path.round_trip {
            gauge.float(&[("peer", peer.as_str())], round_trip.as_secs_f64())?;
        }
    }

    let help = "1 if another member relays traffic around a broken link, by peer";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_relayed", help)?;
    for (peer, path) in &view.peers {
        gauge.value(&[("peer", peer.as_str())], path.relayed_by.is_some().into())?;
    }

    let help = "Value that a timeout setting needs to cover the round trip; present only while it is too short";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_timeout_needed_seconds", help)?;
    for (peer, path) in &view.peers {
        if let Some(short) = path.short_timeout {
            let labels = [("peer", peer.as_str()), ("setting", short.setting)];
            gauge.float(
                &labels,
                Duration::from_millis(short.needed_ms).as_secs_f64(),
            )?;
        }
    }
    Ok(())
}

pub(super) fn encode_persistence(
    view: &PersistenceView,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    if let Some(age) = view.last_write_age {
        let help = "Time since the last successful write; grows while nothing changes";
        Family::gauge(encoder, "tollgate_persistence_last_write_age_seconds", help)?
            .float(&[], age.as_secs_f64())?;
    }
    for (name, help, value) in [
        (
            "tollgate_persistence_failing",
            "1 while changes are not being saved",
            u64::from(view.error.is_some()),
        ),
        (
            "tollgate_persistence_incomplete",
            "1 while the cluster may lack saved counters",
            view.incomplete.into(),
        ),
        (
            "tollgate_persistence_damaged",
            "1 if a damaged state file was set aside at startup",
            view.damaged.into(),
        ),
        (
            "tollgate_persistence_disk_bytes",
            "Size of the state files in use",
            view.bytes,
        ),
    ] {
        Family::gauge(encoder, name, help)?.value(&[], value)?;
    }
    let help = "Writes that failed or stalled";
    Family::counter(encoder, "tollgate_persistence_failures", help)?.value(&[], view.failures)
}

pub(super) fn encode_overrides(
    metrics: &OverrideMetrics,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    for (name, help, value) in [
        (
            "tollgate_overrides_entries",
            "Overrides and blocks",
            metrics.overrides,
        ),
        (
            "tollgate_overrides_inactive",
            "Overrides and blocks that do not fit this node's policies",
            metrics.inactive,
        ),
        (
            "tollgate_overrides_tombstones",
            "Removed and expired overrides that the node remembers",
            metrics.tombstones,
        ),
        (
            "tollgate_overrides_save_failing",
            "1 while overrides and switches are not being saved",
            metrics.is_save_failing.into(),
        ),
    ] {
        Family::gauge(encoder, name, help)?.value(&[], value)?;
    }
    Ok(())
}

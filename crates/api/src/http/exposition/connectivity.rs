//! Metrics of round trips, relayed links and partitions.

use std::{fmt, time::Duration};

use prometheus_client::encoding::DescriptorEncoder;

use super::Family;
use crate::operator::ConnectivityView;

pub(super) fn encode(
    view: &ConnectivityView,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    let help = "1 if this node has lost the majority of the last stable membership";
    Family::gauge(encoder, "tollgate_cluster_minority", help)?.value(&[], view.minority.into())?;

    let help = "Shortest round trip of the last three pings, by peer";
    let mut gauge = Family::gauge(encoder, "tollgate_peer_round_trip_seconds", help)?;
    for (peer, path) in &view.peers {
        if let Some(round_trip) = path.round_trip {
            gauge.fraction(&[("peer", peer.as_str())], round_trip.as_secs_f64())?;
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
            gauge.fraction(
                &labels,
                Duration::from_millis(short.needed_ms).as_secs_f64(),
            )?;
        }
    }
    Ok(())
}

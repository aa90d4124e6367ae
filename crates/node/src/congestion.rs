//! Slows a node down while many of its peers are late, so that a shortage of CPU does not outlast its cause.
//!
//! A node reacts to a late peer with work: it pings, dials, repeats requests, removes the peer and rebalances. That
//! repairs a crash. But if the peers are late because they are busy, the work makes more of them late. A node's own
//! timers need not show this, so the measure of *congestion* is the number of peers that are late or recently were.
//!
//! All members react to the same change, so a larger cluster also spreads that work over more time.
//!
//! The timeouts of checks, of failover and of the majority do not depend on it.

use tollgate_limit::Nanos;

/// A peer is late once a response has been outstanding for this long.
pub(crate) const LATE_AFTER: Nanos = Nanos::from_millis(500);
/// A late peer still counts for twice its delay after it has responded, within these bounds.
const MIN_REFUTATION_LIFETIME: Nanos = Nanos::from_millis(5_000);
const MAX_REFUTATION_LIFETIME: Nanos = Nanos::from_millis(30_000);
/// Measurements are normally at most half this far apart.
const STALLED_AFTER: Nanos = Nanos::from_millis(1_000);
/// This many late peers are an ordinary fault, so a cluster of five is never congested.
const TOLERATED_PEERS: u64 = 4;
/// More late peers than this suggest overload rather than broken links.
pub(crate) const SEVERE_ABOVE: u64 = 12;
/// Each peer beyond this many adds 5 ms to the [spread](Congestion::spread).
const UNSPREAD_PEERS: usize = 7;
const MAX_SPREAD: Nanos = Nanos::from_millis(500);
/// Further peers add no delay.
const MAX_COUNTED_PEERS: u64 = 120;
const MAX_PATIENCE: Nanos = Nanos::from_millis(120_000);

/// The late peers of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Congestion {
    /// The peers that are late now or have never responded, or that recently were late.
    pub(crate) late: u64,
    /// The peers that were late, but have responded within their [`refutation_lifetime`].
    pub(crate) refuted: u64,
    /// The number of peers that were examined; `None` before the first measurement.
    pub(crate) peers: Option<usize>,
}

impl Congestion {
    /// The congestion if there are now `peers` peers. Those that have joined since the measurement count as late,
    /// because an overloaded node also measures late.
    pub(crate) fn with_peers(mut self, peers: usize) -> Self {
        self.late += peers.saturating_sub(self.peers.unwrap_or(peers)) as u64;
        self
    }

    pub(crate) const fn is_congested(self) -> bool {
        self.late > TOLERATED_PEERS
    }

    pub(crate) const fn is_severe(self) -> bool {
        self.late > SEVERE_ABOVE
    }

    /// The part of the backoff that is due to the cluster's size, and remains when no peer is late.
    pub(crate) fn spread(self) -> Nanos {
        let peers = self.peers.unwrap_or(0).saturating_sub(UNSPREAD_PEERS);
        Nanos::from_millis(5 * peers as u64).min(MAX_SPREAD)
    }

    /// The extra wait before this node gives up on a peer or a connection. Refutations weigh more, because they show
    /// that silent peers are running. The cluster's size counts too, because one busy peer must serve all who redial it.
    pub(crate) fn patience(self) -> Nanos {
        let patience = per_peer(self.late, 500).saturating_add(per_peer(self.refuted, 5_000));
        let for_size = Nanos::new(10 * self.spread().as_nanos());
        patience.saturating_add(for_size).min(MAX_PATIENCE)
    }

    /// The extra wait before a message to one peer is repeated. All late peers together get about eight a second.
    pub(crate) fn peer_backoff(self) -> Nanos {
        per_peer(self.late, 125)
            .saturating_add(self.spread())
            .saturating_add(self.spread())
    }

    /// The extra wait between the runs of a task that exists once in a node, such as probing or rebalancing.
    pub(crate) fn task_backoff(self) -> Nanos {
        per_peer(self.late, 30).saturating_add(self.spread())
    }
}

/// The latest measurement, corrected for stalls of this node.
///
/// A stalled node reads no responses, so its peers' silence is no evidence. They all count as refuted for a while.
#[derive(Debug, Default)]
pub(crate) struct CongestionGauge {
    latest: Congestion,
    measured_at: Option<Nanos>,
    stall_counts_until: Nanos,
}

impl CongestionGauge {
    pub(crate) const fn read(&self) -> Congestion {
        self.latest
    }

    pub(crate) fn set(&mut self, now: Nanos, measured: Congestion) {
        self.latest = measured;
        self.detect_stall(now, Nanos::ZERO);
        self.measured_at = Some(now);
    }

    /// The calling thread has woken up `late`. An overdue measurement shows a stall of the thread that takes it.
    pub(crate) fn detect_stall(&mut self, now: Nanos, late: Nanos) {
        let stall = late.max(now.saturating_sub(self.measured_at.unwrap_or(now)));
        if stall >= STALLED_AFTER {
            let until = now.saturating_add(refutation_lifetime(stall));
            self.stall_counts_until = self.stall_counts_until.max(until);
        }
        if now < self.stall_counts_until {
            self.latest.refuted = self.latest.peers.unwrap_or(0) as u64;
        }
    }
}

/// How long a peer counts as late after it has ended this `silence`.
pub(crate) fn refutation_lifetime(silence: Nanos) -> Nanos {
    silence
        .saturating_add(silence)
        .clamp(MIN_REFUTATION_LIFETIME, MAX_REFUTATION_LIFETIME)
}

fn per_peer(peers: u64, millis: u64) -> Nanos {
    Nanos::from_millis(peers.saturating_sub(TOLERATED_PEERS).min(MAX_COUNTED_PEERS) * millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Nanos {
        Nanos::from_millis(second * 1_000)
    }

    #[test]
    fn a_stalled_node_is_patient_for_a_while_unless_its_cluster_is_small() {
        for (peers, usual, stalled) in [(4, at(0), at(0)), (107, at(5), MAX_PATIENCE)] {
            let healthy = Congestion {
                peers: Some(peers),
                ..Congestion::default()
            };
            let mut gauge = CongestionGauge::default();
            gauge.set(at(10), healthy);
            assert_eq!(gauge.read().patience(), usual);
            gauge.detect_stall(at(14), Nanos::ZERO);
            for half_seconds in 28..=44 {
                assert_eq!(gauge.read().patience(), stalled);
                gauge.set(Nanos::from_millis(half_seconds * 500), healthy);
            }
            assert_eq!(gauge.read().patience(), usual);
        }
    }
}

//! Delivers adjustments to a peer.
//!
//! An adjustment gets a sequence number, by which the peer deduplicates it. Adjustments are sent only while the link
//! is *usable*: connected, and getting replies. Each is resent until the peer acknowledges it or it expires.
//!
//! If the peer restarts, leaves or does not own the key, the adjustment moves to the *backlog*: the node-wide queue
//! that sends it to the key's current owner. An adjustment may hold a *reservation*, which guarantees it room there.

use std::collections::BTreeSet;

use tollgate_cluster::{
    ADJUSTMENT_WINDOW, Adjustment, AdjustmentEnvelope, AdjustmentQueue, QueueFull,
};
use tollgate_limit::Nanos;
use tollgate_wire::{
    identity::BootId,
    peer::{PeerAdjustment, Request},
};
use tracing::debug;

use super::{Link, session::FrameId};
use crate::{
    adjustments::backlog::{BacklogRoom, Stop},
    clock::Clock as _,
};

/// The adjustments that one peer has not acknowledged yet.
#[derive(Debug)]
pub(super) struct Adjustments {
    /// Holds each adjustment with the stop that the peer stands for, and its reservation, if any.
    pub(super) unacked: AdjustmentQueue<(Stop, Option<BacklogRoom>)>,
    /// The latest [`ADJUSTMENT_WINDOW`] sequence numbers that the peer has rejected.
    rejected: BTreeSet<u64>,
    /// Once the peer has left the cluster, new adjustments are rejected.
    has_peer_left: bool,
}

impl Adjustments {
    pub(super) const fn new(peer_boot: BootId) -> Self {
        Self {
            unacked: AdjustmentQueue::new(peer_boot),
            rejected: BTreeSet::new(),
            has_peer_left: false,
        }
    }

    /// The peer's current boot.
    pub(super) const fn peer_boot(&self) -> BootId {
        self.unacked.target_boot()
    }
}

/// The queue is full, the adjustment has expired, or the peer has left. Holds the caller's reservation.
#[derive(Debug)]
pub(crate) struct AdjustmentRejected(pub(crate) Option<BacklogRoom>);

impl Link {
    /// Queues an adjustment and returns its sequence number. The link resends it until the peer acknowledges it or it
    /// expires. `reservation` is room in the node-wide backlog, in case the adjustment has to move there.
    ///
    /// # Errors
    /// [`AdjustmentRejected`]: nothing is sent.
    pub(crate) fn queue_adjustment(
        &self,
        now: Nanos,
        stop: Stop,
        envelope: AdjustmentEnvelope,
        reservation: Option<BacklogRoom>,
    ) -> Result<u64, AdjustmentRejected> {
        let mut state = self.state.lock();
        let adjustments = &mut state.adjustments;
        // If another boot than the peer's made the charge, this turns a rollback into a refund.
        let envelope = envelope.for_owner(now, adjustments.peer_boot());
        let (adjustment, expires) = (envelope.adjustment(), envelope.expires);
        if adjustments.has_peer_left || expires <= now {
            return Err(AdjustmentRejected(reservation));
        }
        let pushed = adjustments
            .unacked
            .push_until(expires, adjustment, (stop, reservation));
        let sequence =
            pushed.map_err(|QueueFull((_, reservation))| AdjustmentRejected(reservation))?;
        // An unusable link may still deliver frames, and lose only the replies. The peer would then apply the
        // adjustment unacknowledged, and the key's next owner would apply it again. So it waits for a usable link.
        let should_send = self.is_usable();
        if should_send {
            adjustments.unacked.mark_sent(now, sequence);
        }
        drop(state);
        if should_send {
            self.send_adjustment(sequence, &adjustment);
        }
        // The task that ticks the link resends the adjustment.
        self.activity.wake();
        Ok(sequence)
    }

    /// Whether this adjustment was acknowledged, expired or moved to the backlog.
    pub(crate) fn has_left_queue(&self, sequence: u64) -> bool {
        let state = self.state.lock();
        !state.adjustments.unacked.is_outstanding(sequence)
    }

    /// Whether an adjustment that was just sent has left the queue without being rejected.
    pub(crate) fn is_acknowledged(&self, sequence: u64) -> bool {
        self.has_left_queue(sequence) && !self.state.lock().adjustments.rejected.contains(&sequence)
    }

    fn record_rejection(&self, sequence: u64) {
        let rejected = &mut self.state.lock().adjustments.rejected;
        rejected.insert(sequence);
        if rejected.len() > ADJUSTMENT_WINDOW {
            rejected.pop_first();
        }
    }

    pub(crate) fn has_pending_adjustments(&self) -> bool {
        self.pending_adjustments() > 0
    }

    pub(crate) fn pending_adjustments(&self) -> usize {
        self.state.lock().adjustments.unacked.len()
    }

    /// Puts a queued adjustment on the wire. If the send queue is full, a later tick of the link resends it.
    pub(super) fn send_adjustment(&self, sequence: u64, adjustment: &Adjustment) {
        let queued = self.send_queue.put(|writer| {
            let request = Request::Adjust(PeerAdjustment {
                sequence,
                request: writer.peer_request(&adjustment.request)?,
                change: adjustment.change,
            });
            writer.request(FrameId::adjustment(sequence), Nanos::MAX, &request)
        });
        if queued.is_err() {
            debug!(peer = %self.peer, "delayed an adjustment: the send queue is full");
        }
    }

    pub(super) fn handle_adjustment_applied(&self, sequence: u64) {
        self.state.lock().adjustments.unacked.acknowledge(sequence);
    }

    pub(super) fn handle_adjustment_not_owner(&self, now: Nanos, sequence: u64) {
        self.record_rejection(sequence);
        let unapplied = self.state.lock().adjustments.unacked.remove(sequence);
        self.backlog.requeue_rejected(now, &self.peer, unapplied);
    }

    /// The peer was paused and never applies this sequence number. The adjustment gets a new one, or moves to the
    /// backlog if the queue has no room for that.
    pub(super) fn handle_adjustment_too_late(&self, now: Nanos, sequence: u64) {
        self.record_rejection(sequence);
        let overflow = self.state.lock().adjustments.unacked.requeue(now, sequence);
        self.backlog.requeue_rejected(now, &self.peer, overflow);
    }

    /// Records the peer's boot. If the peer has restarted, all adjustments move to the backlog.
    pub(super) fn set_peer_boot(&self, boot: BootId) {
        let unapplied = self.state.lock().adjustments.unacked.set_target_boot(boot);
        self.backlog
            .requeue_rejected(self.clock.now(), &self.peer, unapplied);
    }

    /// Moves all adjustments to the backlog, and rejects further ones.
    pub(super) fn handle_peer_left(&self) {
        let mut state = self.state.lock();
        state.adjustments.has_peer_left = true;
        let unapplied = state.adjustments.unacked.drain();
        drop(state);
        self.backlog
            .requeue_rejected(self.clock.now(), &self.peer, unapplied);
    }
}

//! Delivers *adjustments* to a peer: later changes to its counters, such as a refund or the rollback of a charge.
//!
//! An adjustment gets a sequence number, by which the peer deduplicates it. Adjustments are sent only while the link
//! is *usable*: connected, and getting replies. Each is resent until the peer acknowledges it or it expires.
//!
//! If the peer restarts, leaves or does not own the key, the adjustment moves to the *backlog*: the node-wide queue
//! that sends it to the key's current owner. An adjustment may hold a *reservation*, which guarantees it room there.

use tollgate_cluster::{Adjustment, AdjustmentEnvelope, AdjustmentQueue, QueueFull};
use tollgate_limit::Nanos;
use tollgate_wire::{
    identity::BootId,
    peer::{Amend, Request},
};
use tracing::{debug, warn};

use super::{Link, frame_id::FrameId};
use crate::{adjustment_backlog::BacklogRoom, clock::Clock as _};

const WARNING_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// The adjustments that one peer has not acknowledged yet.
#[derive(Debug)]
pub(super) struct Adjustments {
    /// Holds each adjustment with its reservation, if any.
    unacked: AdjustmentQueue<Option<BacklogRoom>>,
    /// Once the peer has left the cluster, new adjustments are rejected.
    has_peer_left: bool,
    /// Suppresses the warning about dropped rollbacks until this time.
    next_warning_at: Nanos,
}

impl Adjustments {
    pub(super) const fn new(peer_boot: BootId) -> Self {
        Self {
            unacked: AdjustmentQueue::new(peer_boot),
            has_peer_left: false,
            next_warning_at: Nanos::ZERO,
        }
    }

    /// The peer's current *boot*: one run of its process.
    pub(super) const fn peer_boot(&self) -> BootId {
        self.unacked.target_boot()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.unacked.is_empty()
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.unacked.is_outstanding(sequence)
    }

    pub(super) fn drop_expired(&mut self, now: Nanos) {
        self.unacked.expire(now);
    }

    /// Marks as sent, and returns with their sequence numbers, the adjustments that were not sent within `interval`.
    pub(super) fn poll_resends(&mut self, now: Nanos, interval: Nanos) -> Vec<(u64, Adjustment)> {
        self.unacked.due(now, interval).collect()
    }
}

/// The queue is full, the adjustment has expired, or the peer has left. Holds the caller's reservation.
#[derive(Debug)]
pub(crate) struct AdjustmentRejected(pub(crate) Option<BacklogRoom>);

/// Queues an adjustment, sends it if the link is usable, and returns its sequence number.
pub(super) fn queue(
    link: &Link,
    now: Nanos,
    envelope: AdjustmentEnvelope,
    reservation: Option<BacklogRoom>,
) -> Result<u64, AdjustmentRejected> {
    let mut state = link.state.lock();
    let adjustments = &mut state.adjustments;
    // If the charge was made by another boot (run of a process) than the peer's, this turns a rollback into a refund.
    let AdjustmentEnvelope {
        amendment: adjustment,
        expires,
        ..
    } = envelope.for_owner(now, adjustments.peer_boot());
    if adjustments.has_peer_left || expires <= now {
        return Err(AdjustmentRejected(reservation));
    }
    let sequence = match adjustments
        .unacked
        .push_until(expires, adjustment, reservation)
    {
        Ok(sequence) => sequence,
        Err(QueueFull(reservation)) => return Err(AdjustmentRejected(reservation)),
    };
    // An unusable link may still deliver frames, and lose only the replies. The peer would then apply the adjustment
    // unacknowledged, and the key's next owner would apply it again. So the adjustment waits for a usable link.
    let should_send = link.is_usable();
    if should_send {
        adjustments.unacked.mark_sent(now, sequence);
    }
    drop(state);
    if should_send {
        send(link, sequence, &adjustment);
    }
    // The task that ticks the link resends the adjustment.
    link.activity.wake();
    Ok(sequence)
}

/// Queues the rollback of a charge that the peer made at most `age` ago, or logs that it is dropped.
///
/// Most rollbacks identify their charge by a timestamp. That timestamp means something only to the boot that made the
/// charge, `charged_by`. If the peer has restarted since, [`queue`] turns the rollback into a refund, which finds the
/// charge by its age. With `None`, the rollback goes to the current boot unchanged.
pub(super) fn queue_rollback(
    link: &Link,
    now: Nanos,
    age: Nanos,
    rollback: Adjustment,
    charged_by: Option<BootId>,
) {
    // Any owner can roll back a fixed window or a concurrency permit.
    let required_boot = if rollback.suits_any_owner() {
        None
    } else {
        charged_by
    };
    let envelope = AdjustmentEnvelope {
        amendment: rollback,
        expires: now.saturating_add(rollback.life_left(age)),
        boot: required_boot,
    };
    if queue(link, now, envelope, None).is_err() {
        let mut state = link.state.lock();
        if now >= state.adjustments.next_warning_at {
            state.adjustments.next_warning_at = now.saturating_add(WARNING_INTERVAL);
            warn!(peer = %link.peer, "a charge stays: too much is outstanding");
        }
    }
}

/// Puts a queued adjustment on the wire. If the send queue is full, a later tick of the link resends it.
pub(super) fn send(link: &Link, sequence: u64, adjustment: &Adjustment) {
    let queued = link.send_queue.put(|writer| {
        let request = Request::Amend(Amend {
            sequence,
            ask: writer.peer_ask(&adjustment.ask)?,
            change: adjustment.change,
        });
        writer.request(FrameId::adjustment(sequence), Nanos::MAX, &request)
    });
    if queued.is_err() {
        debug!(peer = %link.peer, "delayed an adjustment: the send queue is full");
    }
}

pub(super) fn handle_acknowledged(link: &Link, sequence: u64) {
    link.state.lock().adjustments.unacked.acknowledge(sequence);
}

pub(super) fn handle_not_owner(link: &Link, now: Nanos, sequence: u64) {
    let unapplied = link.state.lock().adjustments.unacked.remove(sequence);
    link.backlog.requeue_rejected(now, &link.peer, unapplied);
}

/// The peer was paused and never applies this sequence number. The adjustment gets a new one, or moves to the backlog
/// if the queue has no room for that.
pub(super) fn handle_too_late(link: &Link, now: Nanos, sequence: u64) {
    let overflow = link.state.lock().adjustments.unacked.requeue(now, sequence);
    link.backlog.requeue_rejected(now, &link.peer, overflow);
}

/// Records the peer's boot. If the peer has restarted, all adjustments move to the backlog.
pub(super) fn set_peer_boot(link: &Link, boot: BootId) {
    let unapplied = link.state.lock().adjustments.unacked.set_target_boot(boot);
    link.backlog
        .requeue_rejected(link.clock.now(), &link.peer, unapplied);
}

/// Moves all adjustments to the backlog, and rejects further ones.
pub(super) fn handle_peer_left(link: &Link) {
    let mut state = link.state.lock();
    state.adjustments.has_peer_left = true;
    let unapplied = state.adjustments.unacked.drain();
    drop(state);
    link.backlog
        .requeue_rejected(link.clock.now(), &link.peer, unapplied);
}

//! The queue of counter adjustments (rollbacks, refunds, releases) that cannot be delivered yet.
//!
//! An adjustment waits here while its key's *owner* (the node that decides the key) is unknown, has too many
//! unacknowledged ones, or has rejected it. It is in one place at a time: here, queued on one *link* (a connection to a
//! peer), or applied. It is dropped when it expires.
//!
//! At most [`MAX_WAITING`] wait. An adjustment with a [`BacklogRoom`] is always accepted, and keeps that room
//! until the owner acknowledges it. A full queue logs and drops any other. If that was the release of a concurrency
//! permit, the permit stays taken until its TTL.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{Ask, Change, Charge, Nanos, NodeId};
use tollgate_wire::identity::BootId;
use tracing::warn;

/// The capacity, including reserved room and the adjustments that keep theirs while on a link.
pub(crate) const MAX_WAITING: usize = 4_096;
/// A *boot* (the id of one run of a node process) that no process has.
///
/// An adjustment goes to the boot that made its charge, or to the owner if there is no such process. So this id sends
/// it to the owner. It is for a charge that this node counted while the owner was unreachable, and has since reported.
pub(crate) const FALLBACK_BOOT: BootId = BootId(0);
/// A placeholder for the age of a charge. On delivery, the real age is computed from the adjustment's expiry.
pub(crate) const UNKNOWN_AGE: Nanos = Nanos::MAX;
/// How often undelivered adjustments are retried.
pub(crate) const RETRY_INTERVAL: Nanos = Nanos::from_millis(100);

#[derive(Debug)]
pub(crate) struct AdjustmentBacklog {
    waiting: Mutex<VecDeque<QueuedAdjustment>>,
    capacity: Arc<Semaphore>,
    arrived: Notify,
    pub(crate) late_rollbacks: RollbackObserver,
}

/// Capacity for one or more adjustments, released on drop.
#[derive(Debug)]
pub(crate) struct BacklogRoom(OwnedSemaphorePermit);

impl BacklogRoom {
    /// Splits off the capacity for one adjustment.
    pub(crate) fn split(&mut self) -> Option<Self> {
        self.0.split(1).map(Self)
    }
}

#[derive(Debug)]
pub(crate) struct QueuedAdjustment {
    /// The adjustment itself, with its expiry and the boot that made the charge.
    pub(crate) envelope: AdjustmentEnvelope,
    pub(crate) queued_at: Nanos,
    pub(crate) rejection: Option<Rejection>,
    pub(crate) room: BacklogRoom,
}

/// The peer that rejected an adjustment, and when it may be tried again.
#[derive(Debug)]
pub(crate) struct Rejection {
    pub(crate) peer: NodeId,
    pub(crate) not_before: Nanos,
}

impl Default for AdjustmentBacklog {
    fn default() -> Self {
        Self {
            waiting: Mutex::default(),
            capacity: Arc::new(Semaphore::new(MAX_WAITING)),
            arrived: Notify::new(),
            late_rollbacks: RollbackObserver::default(),
        }
    }
}

impl AdjustmentBacklog {
    /// Reserves capacity for that many adjustments, or for none of them.
    pub(crate) fn reserve(&self, count: usize) -> Option<BacklogRoom> {
        let count = u32::try_from(count).ok()?;
        let permits = Arc::clone(&self.capacity).try_acquire_many_owned(count);
        permits.ok().map(BacklogRoom)
    }

    /// Queues an adjustment that cannot be delivered now.
    pub(crate) fn put(&self, now: Nanos, room: BacklogRoom, envelope: AdjustmentEnvelope) {
        self.add([QueuedAdjustment {
            envelope,
            queued_at: now,
            rejection: None,
            room,
        }]);
    }

    /// Queues the rollback of a charge that `boot` made at most `age` ago. If the queue is full, the
    /// charge remains, which over-counts and so errs towards refusing.
    pub(crate) fn queue_rollback(
        &self,
        now: Nanos,
        age: Nanos,
        rollback: Adjustment,
        boot: BootId,
    ) {
        let Some(room) = self.reserve(1) else {
            warn!("a charge stays: {MAX_WAITING} changes wait for an owner");
            return;
        };
        let envelope = AdjustmentEnvelope {
            amendment: rollback,
            expires: now.saturating_add(rollback.life_left(age)),
            boot: Some(boot),
        };
        self.put(now, room, envelope);
    }

    /// Queues adjustments that `peer` has not applied. That peer is not tried again for [`RETRY_INTERVAL`].
    pub(crate) fn requeue_rejected(
        &self,
        now: Nanos,
        peer: &NodeId,
        rejected: impl IntoIterator<Item = (AdjustmentEnvelope, Option<BacklogRoom>)>,
    ) {
        let not_before = now.saturating_add(RETRY_INTERVAL);
        self.add(rejected.into_iter().filter_map(|(envelope, room)| {
            let Some(room) = room.or_else(|| self.reserve(1)) else {
                warn!(%peer, "a change of a counter is lost: {MAX_WAITING} wait for an owner");
                return None;
            };
            Some(QueuedAdjustment {
                envelope,
                queued_at: now,
                rejection: Some(Rejection {
                    peer: peer.clone(),
                    not_before,
                }),
                room,
            })
        }));
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Waits until an adjustment is queued. Cancel safe.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Offers each adjustment to `deliver`, outside the lock. Those it returns keep their place.
    pub(crate) fn offer_each(
        &self,
        deliver: impl FnMut(QueuedAdjustment) -> Option<QueuedAdjustment>,
    ) {
        let queued = std::mem::take(&mut *self.waiting.lock());
        let mut kept: VecDeque<_> = queued.into_iter().filter_map(deliver).collect();
        if !kept.is_empty() {
            let mut waiting = self.waiting.lock();
            kept.append(&mut waiting);
            *waiting = kept;
        }
    }

    fn add(&self, adjustments: impl IntoIterator<Item = QueuedAdjustment>) {
        self.waiting.lock().extend(adjustments);
        self.arrived.notify_one();
    }
}

/// The simulator's callback for the rollbacks of charges whose reply came too late, which no response reveals. It is
/// part of the backlog because every link has access to that.
#[derive(Default)]
pub(crate) struct RollbackObserver(OnceLock<Box<Callback>>);

type Callback = dyn Fn(&Ask) + Send + Sync;

impl RollbackObserver {
    pub(crate) fn set(&self, callback: Box<Callback>) {
        self.0.get_or_init(|| callback);
    }

    pub(crate) fn notify(&self, ask: &Ask) {
        if let Some(callback) = self.0.get() {
            callback(ask);
        }
    }
}

impl std::fmt::Debug for RollbackObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RollbackObserver").finish_non_exhaustive()
    }
}

/// The adjustment that undoes a charge. `age` is an upper bound on the time since it, or [`UNKNOWN_AGE`].
pub(crate) const fn rollback_of(charge: &Charge, age: Nanos) -> Adjustment {
    Adjustment {
        ask: Ask {
            key: charge.key,
            rule: charge.rule,
            cost: charge.cost,
        },
        change: Change::GiveBack {
            slice: charge.slice,
            age,
        },
    }
}

//! The queue of counter adjustments (rollbacks, refunds, releases) that cannot be delivered yet.
//!
//! An adjustment waits here while its key's *owner* (the node that decides the key) is unknown, has too many
//! unacknowledged ones, or has rejected it. It is in one place at a time: here, queued on one *link* (a connection to a
//! peer), or applied. It is dropped when it expires.
//!
//! At most [`MAX_WAITING`] wait. The queue always accepts an adjustment with a [`Reservation`], which it keeps until
//! the owner acknowledges it. Without one, a full queue logs and drops it; a permit then lasts until its TTL.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tollgate_cluster::{Adjustment, Returned};
use tollgate_limit::{Ask, Change, Charge, Nanos, NodeId};
use tollgate_wire::identity::BootId;
use tracing::warn;

/// The capacity, including reservations and the adjustments that hold one while on a link.
pub(crate) const MAX_WAITING: usize = 4_096;
/// The *boot* (one run of a node process) given for a charge that a node made locally, with the owner unreachable, and
/// has since reported to the owner. It matches no process, so the adjustment goes to the owner.
pub(crate) const FALLBACK_BOOT: BootId = BootId(0);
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
pub(crate) struct Reservation(OwnedSemaphorePermit);

impl Reservation {
    /// Splits off the capacity for one adjustment.
    pub(crate) fn split(&mut self) -> Option<Self> {
        self.0.split(1).map(Self)
    }
}

#[derive(Debug)]
pub(crate) struct QueuedAdjustment {
    /// The adjustment itself, with its expiry and the boot that made the charge.
    pub(crate) change: Returned,
    pub(crate) queued_at: Nanos,
    pub(crate) rejection: Option<Rejection>,
    pub(crate) reservation: Reservation,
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
    pub(crate) fn reserve(&self, count: usize) -> Option<Reservation> {
        let count = u32::try_from(count).ok()?;
        let permits = Arc::clone(&self.capacity).try_acquire_many_owned(count);
        permits.ok().map(Reservation)
    }

    /// Queues an adjustment that cannot be delivered now.
    pub(crate) fn put(&self, now: Nanos, reservation: Reservation, change: Returned) {
        self.add([QueuedAdjustment {
            change,
            queued_at: now,
            rejection: None,
            reservation,
        }]);
    }

    /// Queues the rollback of a charge that `boot` made at most `age` ago. If the queue is full, the
    /// charge remains, which over-counts and so errs towards refusing.
    pub(crate) fn give_back(&self, now: Nanos, age: Nanos, rollback: Adjustment, boot: BootId) {
        let Some(reservation) = self.reserve(1) else {
            warn!("a charge stays: {MAX_WAITING} changes wait for an owner");
            return;
        };
        let change = Returned {
            amendment: rollback,
            expires: now.saturating_add(rollback.life_left(age)),
            boot: Some(boot),
        };
        self.put(now, reservation, change);
    }

    /// Queues adjustments that `peer` has not applied. That peer is not tried again for [`RETRY_INTERVAL`].
    pub(crate) fn hand_back(
        &self,
        now: Nanos,
        peer: &NodeId,
        rejected: impl IntoIterator<Item = (Returned, Option<Reservation>)>,
    ) {
        let not_before = now.saturating_add(RETRY_INTERVAL);
        self.add(rejected.into_iter().filter_map(|(change, reservation)| {
            let Some(reservation) = reservation.or_else(|| self.reserve(1)) else {
                warn!(%peer, "a change of a counter is lost: {MAX_WAITING} wait for an owner");
                return None;
            };
            Some(QueuedAdjustment {
                change,
                queued_at: now,
                rejection: Some(Rejection {
                    peer: peer.clone(),
                    not_before,
                }),
                reservation,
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
    pub(crate) fn drain(&self, deliver: impl FnMut(QueuedAdjustment) -> Option<QueuedAdjustment>) {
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

/// A callback for the rollbacks of charges whose reply came too late, which no response reveals.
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

/// The adjustment that undoes a charge. `age` is an upper bound on the time since it, or `Nanos::MAX` if unknown.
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

//! Queues the adjustments that await another try, in a bounded *backlog*.
//!
//! Say that this node must send a refund to node B, which has the counter. B may be unknown or busy, or may reject the
//! refund. The refund then waits here, and a background task retries it through [`AdjustmentBacklog::offer_each`].
//!
//! The backlog has [`MAX_WAITING`] places, and a [`BacklogRoom`] is a reservation of such places. A caller that must
//! not lose its adjustment reserves a place in advance. The adjustment keeps its place even while it is being sent, so
//! it can always come back. An adjustment without a reservation takes a free place, or is dropped if there is none.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{Ask, Nanos, NodeId};
use tollgate_wire::identity::BootId;
use tracing::warn;

/// The number of places, whether they are occupied or only reserved.
pub(crate) const MAX_WAITING: usize = 4_096;
/// How often undelivered adjustments are retried.
pub(crate) const RETRY_INTERVAL: Nanos = Nanos::from_millis(100);

#[derive(Debug)]
pub(crate) struct AdjustmentBacklog {
    waiting: Mutex<VecDeque<QueuedAdjustment>>,
    capacity: Arc<Semaphore>,
    arrived: Notify,
    pub(crate) late_rollbacks: RollbackObserver,
}

/// One or more reserved places, which are freed on drop.
#[derive(Debug)]
pub(crate) struct BacklogRoom {
    places: OwnedSemaphorePermit,
    on_drop: Option<oneshot::Sender<()>>,
}

impl BacklogRoom {
    const fn new(places: OwnedSemaphorePermit) -> Self {
        Self {
            places,
            on_drop: None,
        }
    }

    /// Completes when the room is dropped, which is when its adjustment has been applied or has expired.
    pub(crate) fn freed(&mut self) -> impl Future<Output = ()> + use<> {
        let (sender, receiver) = oneshot::channel();
        self.on_drop = Some(sender);
        async { receiver.await.unwrap_or_default() }
    }

    /// Splits off one place. Returns `None` if no place is left.
    pub(crate) fn split(&mut self) -> Option<Self> {
        self.places.split(1).map(Self::new)
    }
}

#[derive(Debug)]
pub(crate) struct QueuedAdjustment {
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
    /// Reserves `count` places, or none if fewer are free.
    pub(crate) fn reserve(&self, count: usize) -> Option<BacklogRoom> {
        let count = u32::try_from(count).ok()?;
        let permits = Arc::clone(&self.capacity).try_acquire_many_owned(count);
        permits.ok().map(BacklogRoom::new)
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

    /// Queues a *rollback*, an adjustment that undoes a charge. The process `charged_by` made that charge at most `age`
    /// ago. If the backlog is full, the charge stays, which can only over-count.
    pub(crate) fn queue_rollback(
        &self,
        now: Nanos,
        age: Nanos,
        rollback: Adjustment,
        charged_by: BootId,
    ) {
        let Some(room) = self.reserve(1) else {
            warn!("a charge stays: {MAX_WAITING} changes wait for an owner");
            return;
        };
        let expires = now.saturating_add(rollback.life_left(age));
        let envelope = AdjustmentEnvelope::new(rollback, expires, Some(charged_by));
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

    /// Whether any place is occupied or reserved. That includes an action that waits to claim its receipt.
    pub(crate) fn is_in_use(&self) -> bool {
        self.capacity.available_permits() < MAX_WAITING
    }

    pub(crate) fn is_half_full(&self) -> bool {
        self.capacity.available_permits() <= MAX_WAITING / 2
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

/// A test hook that the queue itself does not use. It is stored here because all connections share the backlog.
///
/// If a peer answers a check after its timeout, the connection rolls back the peer's charge. No client can see that
/// rollback, so the connection tells the simulator through this callback.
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

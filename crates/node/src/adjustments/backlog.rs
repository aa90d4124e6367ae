//! Queues the adjustments that await another try, in a bounded *backlog*.
//!
//! Say that this node must send a refund to node B, which has the counter. B may be unknown or busy, or may reject the
//! refund. The refund then waits here, and a background task retries it through [`AdjustmentBacklog::offer_each`].
//!
//! The backlog has [`MAX_WAITING`] places, and a [`BacklogRoom`] is a reservation of such places. A caller that must
//! not lose its adjustment reserves a place in advance. The adjustment keeps its place even while it is being sent, so
//! it can always come back. An adjustment without a reservation takes a free place, or is dropped and [counted](Losses).

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tollgate_cluster::AdjustmentEnvelope;
use tollgate_limit::{Change, CounterRequest, Nanos, NodeId};
use tollgate_wire::identity::BootId;
use tracing::warn;

/// The number of places, whether they are occupied or only reserved.
pub(crate) const MAX_WAITING: usize = 4_096;
/// How often undelivered adjustments are retried.
pub(crate) const RETRY_INTERVAL: Nanos = Nanos::from_millis(100);
const WAITING_REFUND_INTERVAL: Nanos = Nanos::from_millis(30_000);
const LOG_INTERVAL: Nanos = Nanos::from_millis(1_000);
pub(crate) const CHARGE_MISSING: &str = "a change may miss its charge: stopped waiting for an absent member; usage records are right, \
     but reset a key that is wrongly refused";

#[derive(Debug)]
pub(crate) struct AdjustmentBacklog {
    waiting: Mutex<VecDeque<(RoutedAdjustment, BacklogRoom)>>,
    capacity: Arc<Semaphore>,
    arrived: Notify,
    pub(crate) late_rollbacks: RollbackObserver,
    pub(crate) losses: Mutex<Losses>,
}

/// The adjustments that were dropped, or may have been applied twice.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    pub(crate) count: u64,
    pub(crate) logged_at: Option<Nanos>,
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

/// Where an adjustment goes next. A *charger* is the process that made the charge to undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// A charger that used its fallback counter, because it could reach no owner.
    Fallback(BootId),
    /// A charger that admitted the check on credit, and sends such charges in batches.
    Credit(BootId),
    /// A charger that used its replica, because it could not reach the owner.
    Standby(BootId),
    /// A charger that used its main store, most probably as the owner at that time.
    Store(BootId),
    Owner,
}

impl Stop {
    /// The stop for a later try. The owner may lack the charge because the charger that the envelope
    /// names has lost the key, and has yet to pass the charge on.
    pub(crate) fn on_retry(self, envelope: &AdjustmentEnvelope) -> Self {
        match (self, envelope.boot) {
            (Self::Owner, Some(boot)) => Self::Store(boot),
            _ => self,
        }
    }
}

/// An adjustment on its way.
#[derive(Debug)]
pub(crate) struct RoutedAdjustment {
    pub(crate) envelope: AdjustmentEnvelope,
    pub(crate) stop: Stop,
    pub(crate) queued_at: Nanos,
    /// When its charger was last found to be absent, or else `queued_at`.
    pub(crate) charger_absent_at: Nanos,
    /// Whether it has waited for a charger that was a member, but neither responsive nor the owner.
    pub(crate) has_awaited_charger: bool,
    pub(crate) rejection: Option<Rejection>,
}

impl RoutedAdjustment {
    pub(crate) const fn new(now: Nanos, stop: Stop, envelope: AdjustmentEnvelope) -> Self {
        Self {
            envelope,
            stop,
            queued_at: now,
            charger_absent_at: now,
            has_awaited_charger: false,
            rejection: None,
        }
    }

    pub(crate) fn rejection_by(&self, peer: &NodeId) -> Option<&Rejection> {
        self.rejection.as_ref().filter(|it| it.peer == *peer)
    }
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
            losses: Mutex::default(),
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

    /// Queues an adjustment that cannot be delivered now. Those without `room` leave half of the places to clients.
    pub(crate) fn put(&self, room: Option<BacklogRoom>, adjustment: RoutedAdjustment) {
        match room.or_else(|| self.reserve(1).filter(|_| !self.is_half_full())) {
            Some(room) => self.add([(adjustment, room)]),
            None => self.record_loss(
                adjustment.queued_at,
                "a charge stays: too much is outstanding; a rollback or refund was dropped; if \
                 this is frequent, check the network between the nodes",
            ),
        }
    }

    /// Counts an adjustment for the metric and the warning of wrong counts. Logs at most once per [`LOG_INTERVAL`].
    pub(crate) fn record_loss(&self, now: Nanos, message: &str) {
        let mut losses = self.losses.lock();
        losses.count += 1;
        if losses
            .logged_at
            .is_none_or(|at| now.saturating_sub(at) >= LOG_INTERVAL)
        {
            losses.logged_at = Some(now);
            warn!(total = losses.count, "{message}");
        }
    }

    /// Raises the warning for a refund that may take later charges. Its retries do not count again.
    pub(crate) fn record_waiting_refund(&self, now: Nanos) {
        let logged_at = self.losses.lock().logged_at;
        if logged_at.is_none_or(|at| now.saturating_sub(at) >= WAITING_REFUND_INTERVAL) {
            self.record_loss(
                now,
                "a refund without an id exceeds its counter, and may take later charges; this is \
                 harmless if its units were really charged; otherwise look for a stalled member",
            );
        }
    }

    /// Queues adjustments that `peer` has not applied. That peer is not tried again for [`RETRY_INTERVAL`].
    pub(crate) fn requeue_rejected(
        &self,
        now: Nanos,
        peer: &NodeId,
        rejected: impl IntoIterator<Item = (AdjustmentEnvelope, (Stop, Option<BacklogRoom>))>,
    ) {
        let not_before = now.saturating_add(RETRY_INTERVAL);
        self.add(rejected.into_iter().filter_map(|(envelope, (stop, room))| {
            // Its holder repeats a renewal anyway.
            if let Change::Renew { .. } = envelope.adjustment.change {
                return None;
            }
            let Some(room) = room.or_else(|| self.reserve(1)) else {
                self.record_loss(
                    now,
                    "a change of a counter is lost: too many wait for an owner; a count may be \
                     too high, so check the network between the nodes",
                );
                return None;
            };
            let mut adjustment = RoutedAdjustment::new(now, stop.on_retry(&envelope), envelope);
            let peer = peer.clone();
            adjustment.rejection = Some(Rejection { peer, not_before });
            Some((adjustment, room))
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

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.capacity.available_permits() <= MAX_WAITING / 4
    }

    /// Waits until an adjustment is queued. Cancel safe.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Offers each adjustment to `deliver`, outside the lock. Those whose place it returns stay.
    pub(crate) fn offer_each(
        &self,
        mut deliver: impl FnMut(&mut RoutedAdjustment, BacklogRoom) -> Option<BacklogRoom>,
    ) {
        let queued = std::mem::take(&mut *self.waiting.lock());
        let offer =
            |(mut adjustment, room)| deliver(&mut adjustment, room).map(|room| (adjustment, room));
        let mut kept: VecDeque<_> = queued.into_iter().filter_map(offer).collect();
        if !kept.is_empty() {
            let mut waiting = self.waiting.lock();
            kept.append(&mut waiting);
            *waiting = kept;
        }
    }

    fn add(&self, adjustments: impl IntoIterator<Item = (RoutedAdjustment, BacklogRoom)>) {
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

type Callback = dyn Fn(&CounterRequest) + Send + Sync;

impl RollbackObserver {
    pub(crate) fn set(&self, callback: Box<Callback>) {
        self.0.get_or_init(|| callback);
    }

    pub(crate) fn notify(&self, request: &CounterRequest) {
        if let Some(callback) = self.0.get() {
            callback(request);
        }
    }
}

impl std::fmt::Debug for RollbackObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RollbackObserver").finish_non_exhaustive()
    }
}

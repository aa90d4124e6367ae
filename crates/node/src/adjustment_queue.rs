//! The queue of counter adjustments (rollbacks, refunds, releases) that cannot be delivered yet.
//!
//! An adjustment waits here while its owner is unknown, has too much outstanding, or has rejected it.
//! It is in one place at a time (here, in one link's queue, or applied) and is dropped when it expires.
//!
//! At most [`MAX_WAITING`] wait. An adjustment with a [`Reservation`] is never turned away, and keeps the
//! reservation until its owner acknowledges it. One without is logged and lost if the queue is full;
//! a permit that is not released for that reason ends with its TTL.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tollgate_cluster::{Amendment, Returned};
use tollgate_limit::{Ask, Change, Charge, Nanos, NodeId};
use tollgate_wire::identity::BootId;
use tracing::warn;

/// The most changes that wait, those included that room is reserved for and those on links that have room.
pub(crate) const MAX_WAITING: usize = 4_096;
/// No boot's: whoever owns the key has the charge from a report.
pub(crate) const OF_A_SHARE: BootId = BootId(0);
/// How often what nobody takes is offered again.
pub(crate) const RETRY: Nanos = Nanos::from_millis(100);

/// All that waits.
#[derive(Debug)]
pub(crate) struct AdjustmentQueue {
    waiting: Mutex<VecDeque<Adjustment>>,
    room: Arc<Semaphore>,
    arrived: Notify,
}

/// Room for one change or more, free again when it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation(OwnedSemaphorePermit);

impl Reservation {
    /// Takes room for one out of it.
    pub(crate) fn split(&mut self) -> Option<Self> {
        self.0.split(1).map(Self)
    }
}

/// One change that waits.
#[derive(Debug)]
pub(crate) struct Adjustment {
    pub(crate) returned: Returned,
    pub(crate) since: Nanos,
    pub(crate) refused: Option<Rejection>,
    pub(crate) room: Reservation,
}

/// The peer that rejected an adjustment, and when it may be tried again.
#[derive(Debug)]
pub(crate) struct Rejection {
    pub(crate) peer: NodeId,
    pub(crate) not_before: Nanos,
}

impl Default for AdjustmentQueue {
    fn default() -> Self {
        Self {
            waiting: Mutex::default(),
            room: Arc::new(Semaphore::new(MAX_WAITING)),
            arrived: Notify::new(),
        }
    }
}

impl AdjustmentQueue {
    /// Reserves room for so many changes; `None` if there is not as much.
    pub(crate) fn reserve(&self, changes: usize) -> Option<Reservation> {
        let changes = u32::try_from(changes).ok()?;
        let permits = Arc::clone(&self.room).try_acquire_many_owned(changes);
        permits.ok().map(Reservation)
    }

    /// A change that nobody can be given now.
    pub(crate) fn put(&self, now: Nanos, room: Reservation, returned: Returned) {
        self.add([Adjustment {
            returned,
            since: now,
            refused: None,
            room,
        }]);
    }

    /// Gives a charge that is so old at most back to whoever owns its key; `boot` has charged it. Without room it
    /// stays: the error is to refuse.
    pub(crate) fn give_back(&self, now: Nanos, age: Nanos, amendment: Amendment, boot: BootId) {
        let Some(room) = self.reserve(1) else {
            warn!("a charge stays: {MAX_WAITING} changes wait for an owner");
            return;
        };
        let returned = Returned {
            amendment,
            expires: now.saturating_add(amendment.life_left(age)),
            boot: Some(boot),
        };
        self.put(now, room, returned);
    }

    /// Changes that a peer did not take.
    pub(crate) fn hand_back(
        &self,
        now: Nanos,
        peer: &NodeId,
        returned: impl IntoIterator<Item = (Returned, Option<Reservation>)>,
    ) {
        let not_before = now.saturating_add(RETRY);
        self.add(returned.into_iter().filter_map(|(returned, room)| {
            let Some(room) = room.or_else(|| self.reserve(1)) else {
                warn!(%peer, "a change of a counter is lost: {MAX_WAITING} wait for an owner");
                return None;
            };
            Some(Adjustment {
                returned,
                since: now,
                refused: Some(Rejection {
                    peer: peer.clone(),
                    not_before,
                }),
                room,
            })
        }));
    }

    /// How many wait.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Waits until an adjustment is queued. Cancel safe.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Offers each adjustment to `deliver`, outside the lock. Those it returns keep their place.
    pub(crate) fn drain(&self, deliver: impl FnMut(Adjustment) -> Option<Adjustment>) {
        let queued = std::mem::take(&mut *self.waiting.lock());
        let mut kept: VecDeque<_> = queued.into_iter().filter_map(deliver).collect();
        if !kept.is_empty() {
            let mut waiting = self.waiting.lock();
            kept.append(&mut waiting);
            *waiting = kept;
        }
    }

    fn add(&self, adjustments: impl IntoIterator<Item = Adjustment>) {
        self.waiting.lock().extend(adjustments);
        self.arrived.notify_one();
    }
}

/// The amendment that takes a charge back which is so old at most.
pub(crate) const fn rollback_of(charge: &Charge, age: Nanos) -> Amendment {
    Amendment {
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

//! Rebalancing: executes the handoff state machine's actions and tracks the replication streams.
//!
//! Each event is handled, and its actions executed in order, under one lock. So a slot is never
//! opened here before its final delta has arrived. Nothing waits while holding that lock.

mod followers;
mod orders;
mod owing;
mod seen;
mod shared;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, futures::Notified};
use tollgate_cluster::{
    Motion, MotionAction, OwedSlots, Placement, Reports, SlotStates, TakenIn, take_in,
};
use tollgate_limit::{Nanos, NodeId, Series, SlotSet, Store};
use tollgate_wire::{
    identity::BootId,
    replica::{Order, saved::Record},
};
use tracing::debug;

pub(crate) use self::{followers::Follower, orders::Orders};
use self::{followers::Followers, seen::motion_view, shared::Shared};
use crate::{
    persistence_state::Saved,
    view::{View, ViewStamp},
};

/// How often is looked whether all is told.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// What moves slots and counts between this node and the others.
#[derive(Debug)]
pub(crate) struct Rebalancer {
    motion: Mutex<Motion>,
    /// The view that the motion goes by.
    seen: Mutex<ViewStamp>,
    /// While joining: the placement with this node in it.
    prospective: Mutex<Option<Arc<Placement>>>,
    /// The streams to those that this node follows.
    sources: Mutex<BTreeMap<NodeId, Arc<Orders>>>,
    /// The streams of those that follow this node.
    followers: Mutex<Followers>,
    /// Held while what was taken out of the store goes to the followers: nothing is given in between, or its
    /// last word would come first.
    changing: Mutex<()>,
    /// Slots in which this node counted without holding them.
    pub(crate) owed: Arc<OwedSlots>,
    /// Those in which it gave back.
    hurried: Arc<OwedSlots>,
    /// Those in which it ever did, and has not forgotten it.
    stood_in: Mutex<SlotSet>,
    /// The same of the local shares, which are reported when they have rested.
    shared: Mutex<Shared>,
    pub(crate) reports: Mutex<Reports>,
    /// What the motion knows of that.
    told_owed: Mutex<SlotSet>,
    /// Set before the node starts, if it has persistence.
    pub(crate) saved: OnceLock<Arc<Saved>>,
    turns: tokio::sync::Mutex<()>,
    moved: Notify,
    timer: Notify,
    pub(crate) counters: RebalancerCounters,
}

/// What the moving of counts counts.
#[derive(Debug, Default)]
pub(crate) struct RebalancerCounters {
    /// Series sent to followers.
    pub(crate) sent: AtomicU64,
    /// Slots handed over: the last word on them was sent.
    pub(crate) handed_over: AtomicU64,
    /// Series of others that were taken in.
    pub(crate) taken: AtomicU64,
    /// Of these, those that came in a report.
    pub(crate) reconciled: AtomicU64,
    /// Series of others that could not be kept.
    pub(crate) refused: AtomicU64,
}

impl Rebalancer {
    /// Nothing is held, nobody follows. Also where readers see how each slot is held.
    pub(crate) fn new() -> (Self, Arc<SlotStates>) {
        let motion = Motion::new();
        let reports = Reports::new();
        let states = motion.states();
        let rebalancer = Self {
            motion: Mutex::new(motion),
            seen: Mutex::default(),
            prospective: Mutex::default(),
            sources: Mutex::default(),
            followers: Mutex::default(),
            changing: Mutex::default(),
            owed: reports.marked(),
            hurried: reports.hurried(),
            stood_in: Mutex::default(),
            shared: Mutex::default(),
            reports: Mutex::new(reports),
            told_owed: Mutex::default(),
            saved: OnceLock::new(),
            turns: tokio::sync::Mutex::default(),
            moved: Notify::new(),
            timer: Notify::new(),
            counters: RebalancerCounters::default(),
        };
        (rebalancer, states)
    }

    /// Tells of the next change; of those after this call at the latest.
    pub(crate) fn moved(&self) -> Notified<'_> {
        self.moved.notified()
    }

    /// The view has changed.
    pub(crate) fn handle_view(&self, store: &Store, now: Nanos, view: &View) {
        let seen = ViewStamp::of(view);
        let view = motion_view(view, &mut self.prospective.lock());
        self.handle(store, now, |motion| {
            motion.handle_view(now, &view);
            *self.seen.lock() = seen;
        });
    }

    /// Lets the motion take an event, and does what it says.
    pub(crate) fn handle(&self, store: &Store, now: Nanos, event: impl FnOnce(&mut Motion)) {
        let mut motion = self.motion.lock();
        event(&mut motion);
        while let Some(action) = motion.poll_action() {
            self.carry_out(store, now, action);
        }
        drop(motion);
        self.moved.notify_waiters();
        self.timer.notify_one();
    }

    fn carry_out(&self, store: &Store, now: Nanos, action: MotionAction) {
        match action {
            MotionAction::Open(slots) => {
                store.open(&slots);
                // A follower may have subscribed to these slots before this node held them.
                for follower in self.followers.lock().all() {
                    follower.ready.notify_one();
                }
            }
            MotionAction::Close(slots) => store.close(&slots),
            MotionAction::Forget(slots) => {
                let forgotten = store.forget(&slots);
                if let Some(saved) = self.saved.get() {
                    saved
                        .journal
                        .push(now, &Record::Forget(Cow::Borrowed(&slots)));
                }
                self.stood_in.lock().subtract(&slots);
                debug!(slots = slots.len(), forgotten, "forgot slots of others");
            }
            MotionAction::Subscribe(source, slots) => self.order(&source, Order::Subscribe(slots)),
            MotionAction::Take(source, slots) => self.order(&source, Order::Take(slots)),
            MotionAction::Acked(source, slots) => self.order(&source, Order::Acked(slots)),
            MotionAction::Offer(member, slots) => self.order(&member, Order::Offer(slots)),
            MotionAction::Give(follower, slots) => self.give(store, now, &follower, &slots),
        }
    }

    /// Without a stream it is not sent: the motion orders again when there is one.
    fn order(&self, source: &NodeId, order: Order) {
        match self.sources.lock().get(source) {
            Some(orders) => orders.push(order),
            None => debug!(%source, "no stream to order from"),
        }
    }

    /// What is ordered from a source, if there is a stream to it.
    pub(crate) fn orders_to(&self, source: &NodeId) -> Option<Arc<Orders>> {
        self.sources.lock().get(source).cloned()
    }

    /// Whether there is one that takes more.
    pub(crate) fn can_order(&self, source: &NodeId) -> bool {
        let sources = self.sources.lock();
        sources.get(source).is_some_and(|orders| orders.has_room())
    }

    fn give(&self, store: &Store, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let known = self.followers.lock().latest(follower);
        match known {
            Some(known) => {
                let changing = self.changing.lock();
                known.source.lock().give(now, store, slots);
                drop(changing);
                known.ready.notify_one();
            }
            // It takes them again when it is back.
            None => debug!(%follower, "a follower went away before it was given slots"),
        }
    }

    /// A stream to a source is up.
    pub(crate) fn connect(
        &self,
        store: &Store,
        now: Nanos,
        source: &NodeId,
        boot: BootId,
    ) -> Arc<Orders> {
        let orders = Arc::new(Orders::default());
        let mut sources = self.sources.lock();
        let known = sources.insert(source.clone(), Arc::clone(&orders));
        drop(sources);
        self.reports.lock().handle_disconnected(source);
        self.handle(store, now, |motion| {
            if known.is_some() {
                motion.handle_disconnected(now, source);
            }
            motion.handle_connected(now, source, boot);
        });
        orders
    }

    /// That stream is gone.
    pub(crate) fn disconnect(
        &self,
        store: &Store,
        now: Nanos,
        source: &NodeId,
        orders: &Arc<Orders>,
    ) {
        let mut sources = self.sources.lock();
        let is_latest = sources
            .get(source)
            .is_some_and(|known| Arc::ptr_eq(known, orders));
        if is_latest {
            sources.remove(source);
        }
        drop(sources);
        if is_latest {
            self.reports.lock().handle_disconnected(source);
            self.handle(store, now, |motion| motion.handle_disconnected(now, source));
        }
    }

    /// A follower's stream is up; it takes the place of an older one.
    pub(crate) fn admit(
        &self,
        store: &Store,
        now: Nanos,
        follower: &NodeId,
        boot: BootId,
    ) -> Arc<Follower> {
        let mut admitted = None;
        self.handle(store, now, |motion| {
            // With the motion's lock held: what it is given next goes by this stream.
            admitted = Some(self.followers.lock().add(follower, boot));
            motion.handle_followed(now, follower, boot);
        });
        admitted.unwrap_or_default()
    }

    /// That stream is gone. Another one that lives takes its place: what was given by this one is given again.
    pub(crate) fn dismiss(
        &self,
        store: &Store,
        now: Nanos,
        follower: &NodeId,
        admitted: &Arc<Follower>,
    ) {
        self.handle(store, now, |motion| {
            if let Some(boot) = self.followers.lock().remove(follower, admitted) {
                motion.handle_followed(now, follower, boot);
            }
        });
    }

    /// Sends what is due to those who follow its slots; whether there may be more.
    pub(crate) fn send_due(
        &self,
        store: &Store,
        now: Nanos,
        most: usize,
        series: &mut Vec<Series>,
    ) -> bool {
        let changing = self.changing.lock();
        let has_more = store.take_due(now, most, series);
        self.tell_followers(now, series);
        drop(changing);
        has_more
    }

    /// Replaces the slots that a follower receives.
    pub(crate) fn subscribe(&self, follower: &Follower, slots: &SlotSet) {
        self.followers.lock().subscribe(follower, slots);
        follower.ready.notify_one();
    }

    /// Merges another node's series and passes the new ones to the followers. Returns their number.
    pub(crate) fn take_in(&self, store: &Store, now: Nanos, mut series: Vec<Series>) -> usize {
        let _changing = self.changing.lock();
        series.retain(|one| {
            let TakenIn { taken, refused, .. } = take_in(store, now, std::slice::from_ref(one));
            if refused > 0 {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
            }
            taken > 0
        });
        self.counters
            .taken
            .fetch_add(series.len() as u64, Ordering::Relaxed);
        self.tell_followers(now, &series);
        series.len()
    }

    /// Passes changed series to the journal and to the followers of their slots.
    fn tell_followers(&self, now: Nanos, series: &[Series]) {
        if series.is_empty() {
            return;
        }
        if let Some(saved) = self.saved.get() {
            saved.journal.push_changes(now, series);
        }
        let slots = series.iter().map(|series| series.key.slot());
        for follower in self.followers.lock().of_slots(slots) {
            let mut source = follower.source.lock();
            source.handle_changed(now, series);
            if source.behind() != (0, 0) {
                follower.ready.notify_one();
            }
        }
    }

    /// Sets the backoff of repeated orders, and returns when the next timed work is due.
    pub(crate) fn poll_timeout(&self, backoff: Nanos) -> Option<Nanos> {
        let mut motion = self.motion.lock();
        motion.set_backoff(backoff);
        motion.poll_timeout()
    }

    /// Lets one peer's handoff messages through per turn of the event loop, so that packets, probes and checks
    /// are served first however many peers send them.
    pub(crate) async fn turn(&self) {
        let _queue = self.turns.lock().await;
        tokio::task::yield_now().await;
    }

    /// Makes the handoff timer look at its conditions again.
    pub(crate) fn wake_timer(&self) {
        self.timer.notify_one();
    }

    /// The slots that `source` has yet to hand off to this node.
    pub(crate) fn awaited_from(&self, source: &NodeId) -> SlotSet {
        self.motion.lock().awaited_from(source)
    }

    /// The slots that this node has replicated from that process of `source`.
    pub(crate) fn copied_from(&self, source: &NodeId, boot: BootId) -> SlotSet {
        self.motion.lock().copied_from(source, boot)
    }

    pub(crate) fn holds_any(&self) -> bool {
        self.motion.lock().holds_any()
    }

    /// Waits until that may be another instant. Cancel safe.
    pub(crate) async fn timer_changed(&self) {
        self.timer.notified().await;
    }

    /// While joining: whether the counts of all slots to come are here, by just this view.
    pub(crate) fn is_warm_for(&self, view: &View) -> bool {
        let motion = self.motion.lock();
        *self.seen.lock() == ViewStamp::of(view) && motion.is_warm()
    }

    /// While leaving: whether all slots are handed over and all that was counted for others is told, by just
    /// this view.
    pub(crate) fn is_drained_for(&self, view: &View) -> bool {
        // One lock after the other, never two at once.
        let is_told = !view.has_takers() || self.is_told();
        let motion = self.motion.lock();
        is_told && *self.seen.lock() == ViewStamp::of(view) && motion.is_drained()
    }

    /// While leaving: waits until that is so, by the view that stands then.
    pub(crate) async fn drained(&self, view: impl Fn() -> Arc<View>) {
        while !self.is_drained_for(&view()) {
            // What is told of makes no move.
            drop(tokio::time::timeout(LOOK_AGAIN, self.moved()).await);
        }
    }

    /// What a follower is still to be told; `None` if that member is none.
    pub(crate) fn behind(&self, now: Nanos, follower: &NodeId) -> Option<FollowerReport> {
        let follower = self.followers.lock().latest(follower)?;
        let source = follower.source.lock();
        let (waiting_series, slots_to_copy) = source.behind();
        let since = source.waits_since().unwrap_or(now);
        Some(FollowerReport {
            lag: now.saturating_sub(since),
            waiting_series,
            slots_to_copy,
        })
    }

    /// Counts on their way.
    pub(crate) fn report(&self) -> ReplicaReport {
        let (incoming_slots, outgoing_slots) = self.moving();
        // One lock after the other, never two at once.
        let is_warm = self.motion.lock().is_warm();
        let owed_slots = self.untold().len();
        let counters = &self.counters;
        ReplicaReport {
            incoming_slots,
            outgoing_slots,
            is_warm,
            sent: counters.sent.load(Ordering::Relaxed),
            handed_over_slots: counters.handed_over.load(Ordering::Relaxed),
            taken_in: counters.taken.load(Ordering::Relaxed),
            reconciled: counters.reconciled.load(Ordering::Relaxed),
            lost: counters.refused.load(Ordering::Relaxed),
            owed_slots,
        }
    }

    /// Slots on their way to this node, and away from it.
    pub(crate) fn moving(&self) -> (usize, usize) {
        self.motion.lock().moving()
    }
}

/// Counts on their way between this node and others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// Slots that are to be its own and whose counts have not all come.
    pub incoming_slots: usize,
    /// Slots that it decides in and that another is to own.
    pub outgoing_slots: usize,
    /// While it joins: whether the counts of all slots to come are here.
    pub is_warm: bool,
    /// Series sent.
    pub sent: u64,
    /// Slots on which the last word was sent to their next owner.
    pub handed_over_slots: u64,
    /// Series taken in that were new here.
    pub taken_in: u64,
    /// Of these, those that others reported as counted without holding the slot.
    pub reconciled: u64,
    /// Series that came and could not be kept.
    pub lost: u64,
    /// Slots in which it counted what their owner has not confirmed.
    pub owed_slots: usize,
}

/// What one follower is still to be told.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowerReport {
    /// For how long the oldest change has waited.
    pub lag: Nanos,
    /// Series that wait.
    pub waiting_series: usize,
    /// Slots that are to be copied as a whole.
    pub slots_to_copy: usize,
}

//! Holds the send queues of this node's replication streams, and feeds changed counters into them.
//!
//! To *publish* a series is to queue it for the followers of its slot, and for the journal.
//!
//! This node can hand a slot off to a follower, which then starts deciding the slot's checks. No earlier change may
//! reach the follower after that. The `followers` lock ensures this. It is held from when a change is read from the
//! store, or merged into it, until the change is queued. [`Replicator::start_handoff`] takes the same lock.
//!
//! This node also follows other peers, its *sources*. It keeps one queue for each, of [`Order`]s: its subscriptions,
//! its handoff requests, and its *backfills* of what it has counted while that source was unreachable.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tollgate_cluster::{
    MergeCounts, merge_series,
    snapshot::{FollowerSnapshot, ReplicaSnapshot},
};
use tollgate_limit::{Nanos, NodeId, Series, SlotSet};
use tollgate_store::{Rounds, Store};
use tollgate_wire::{
    identity::BootId,
    replica::{Delivery, Order, saved::Record},
};
use tracing::debug;

use super::{
    OrderQueue,
    followers::{Departure, FollowerStream, Followers},
};
use crate::persistence_state::PersistenceState;

/// The queues of all replication streams, in both directions.
#[derive(Debug, Default)]
pub(crate) struct Replicator {
    followers: Mutex<Followers>,
    sources: Mutex<BTreeMap<NodeId, Arc<OrderQueue>>>,
    /// Set before the node starts, if it has persistence.
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
    /// When the store last had no change left that was due.
    caught_up_at: AtomicU64,
    /// When the held series must leave; zero if there are none.
    held_until: AtomicU64,
    totals: ReplicationTotals,
}

/// The metrics of replication, since this node started.
#[derive(Debug, Default)]
struct ReplicationTotals {
    /// Series sent to followers.
    sent: AtomicU64,
    handed_off_slots: AtomicU64,
    /// Received series that were new to this node.
    merged: AtomicU64,
    /// The part of `merged` that peers counted while this node was unreachable.
    merged_from_backfills: AtomicU64,
    /// Received series that the store could not keep.
    rejected: AtomicU64,
}

impl Replicator {
    /// Publishes up to `limit` changed counters, and appends their series to `series`. Returns whether more may wait.
    ///
    /// Every claim of a receipt is urgent, so without the exception for `is_claim` each would cost two packets.
    pub(crate) fn publish_due(
        &self,
        store: &Store,
        now: Nanos,
        limit: usize,
        is_claim: impl Fn(&Series) -> bool,
        series: &mut Vec<Series>,
    ) -> bool {
        let followers = self.followers.lock();
        // A follower that connects later starts with a full copy.
        if followers.is_empty() && self.persistence.get().is_none() {
            store.set_replicated(false);
        }
        let was_urgent = store.has_urgent();
        let has_more = store.take_due(now, limit, series);
        let changed_after = Nanos::new(self.caught_up_at.load(Ordering::Relaxed));
        if !has_more {
            self.caught_up_at.store(now.as_nanos(), Ordering::Relaxed);
        }
        let departure = match was_urgent && !series.iter().all(is_claim) {
            true => Departure::Now,
            false => Departure::Held,
        };
        if let Some(persistence) = self.persistence.get() {
            persistence.journal.push_changes(now, changed_after, series);
        }
        if followers.publish(now, series, departure) && self.held_until().is_none() {
            let until = Rounds::SHORTEST.end(now);
            self.held_until.store(until.as_nanos(), Ordering::Relaxed);
        }
        has_more
    }

    /// When [`release_overdue`](Self::release_overdue) has work.
    pub(crate) fn held_until(&self) -> Option<Nanos> {
        let until = self.held_until.load(Ordering::Relaxed);
        (until > 0).then_some(Nanos::new(until))
    }

    /// Sends the held series for which no response has come in time.
    pub(crate) fn release_overdue(&self, now: Nanos) {
        if self.held_until().is_some_and(|until| until <= now) {
            self.held_until.store(0, Ordering::Relaxed);
            self.followers.lock().all().for_each(|it| it.release());
        }
    }

    /// Lets the held series of `peer` share the packet of a response. Call it just before writing the response.
    pub(crate) fn release_to(&self, peer: &NodeId) {
        // A worker must not wait while the main thread exports a batch.
        if self.held_until().is_some()
            && let Some(followers) = self.followers.try_lock()
        {
            followers.of_peer(peer).for_each(|it| it.release());
        }
    }

    /// Merges another node's series into the store, publishes those that changed it, and returns their number.
    pub(crate) fn merge(&self, store: &Store, now: Nanos, mut series: Vec<Series>) -> usize {
        let followers = self.followers.lock();
        self.merge_and_keep_new(store, now, &mut series);
        self.publish(&followers, now, &series);
        series.len()
    }

    /// As [`merge`](Self::merge), for the counts that a peer made while this node was unreachable.
    pub(crate) fn merge_backfill(&self, store: &Store, now: Nanos, series: Vec<Series>) {
        let new = self.merge(store, now, series) as u64;
        self.totals
            .merged_from_backfills
            .fetch_add(new, Ordering::Relaxed);
    }

    /// The next message for a follower, if one is ready.
    pub(crate) fn poll_delivery(
        &self,
        store: &Store,
        now: Nanos,
        stream: &FollowerStream,
    ) -> Option<Delivery> {
        let delivery = stream.sender.lock().poll_delivery(now, store)?;
        let (total, count) = match &delivery {
            Delivery::Batch(series) => (&self.totals.sent, series.len()),
            Delivery::Final(slots) => (&self.totals.handed_off_slots, slots.len()),
            Delivery::ReplicaComplete(_) | Delivery::Backfilled(_) => return Some(delivery),
        };
        total.fetch_add(count as u64, Ordering::Relaxed);
        Some(delivery)
    }

    /// The totals of replication. The snapshot's other fields have their defaults.
    pub(super) fn snapshot(&self) -> ReplicaSnapshot {
        let totals = &self.totals;
        ReplicaSnapshot {
            sent: totals.sent.load(Ordering::Relaxed),
            handed_over_slots: totals.handed_off_slots.load(Ordering::Relaxed),
            taken_in: totals.merged.load(Ordering::Relaxed),
            reconciled: totals.merged_from_backfills.load(Ordering::Relaxed),
            lost: totals.rejected.load(Ordering::Relaxed),
            ..ReplicaSnapshot::default()
        }
    }

    /// Adds the counters of `slots` that this node saved before its restart to the store.
    ///
    /// The followers and the journal need these counters too, so they are normally published like any other change.
    pub(crate) fn restore(&self, store: &Store, now: Nanos, slots: &SlotSet) {
        let Some(persistence) = self.persistence.get() else {
            return;
        };
        // At startup, the counters on disk were read into this staging area.
        let staging = &persistence.staging;
        let followers = self.followers.lock();
        // The journal still has the saved counters, unless this process has since dropped their slots with `forget`.
        let is_in_journal = || !staging.is_forgotten_in_log(slots);
        if followers.is_empty() && is_in_journal() {
            // Neither a peer nor the journal needs them published, so move them in bulk, which is faster. Keys that the
            // store already has stay staged, and take the normal path below.
            let moved = staging.move_to(store, slots) as u64;
            self.totals.merged.fetch_add(moved, Ordering::Relaxed);
        }
        let mut series = Vec::new();
        staging.export(now, slots, &mut series);
        self.merge_and_keep_new(store, now, &mut series);
        // The store tracks changes only in *open* slots, whose checks this node decides. `publish_due` will publish
        // those. If any slot is not open, publish all the series here, since a duplicate is harmless.
        let has_closed_slots = || store.open_subset(slots).len() < slots.len();
        if !series.is_empty() && !has_closed_slots() {
            // The store never tracks these.
            series.retain(tollgate_store::is_packed_receipts);
        }
        self.publish(&followers, now, &series);
    }

    /// Merges series into the store, and removes those from the list that did not change it.
    fn merge_and_keep_new(&self, store: &Store, now: Nanos, series: &mut Vec<Series>) {
        series.retain(|one| {
            let MergeCounts { taken, refused, .. } =
                merge_series(store, now, std::slice::from_ref(one));
            if refused > 0 {
                self.totals.rejected.fetch_add(1, Ordering::Relaxed);
            }
            taken > 0
        });
        let merged = series.len() as u64;
        self.totals.merged.fetch_add(merged, Ordering::Relaxed);
    }

    fn publish(&self, followers: &Followers, now: Nanos, series: &[Series]) {
        if let Some(persistence) = self.persistence.get() {
            persistence.journal.push_changes(now, now, series);
        }
        followers.publish(now, series, Departure::Now);
    }

    /// Stops deciding `slots`, and queues their last changes, the *final delta*, for `peer`. The stream's sender does
    /// both. `release` gives up the slots' tokens. Does nothing if `peer` has disconnected.
    pub(super) fn start_handoff(
        &self,
        store: &Store,
        now: Nanos,
        peer: &NodeId,
        slots: &SlotSet,
        release: impl FnOnce() -> SlotSet,
    ) {
        let followers = self.followers.lock();
        let Some(stream) = followers.latest(peer) else {
            // The peer requests the slots again when it reconnects.
            debug!(follower = %peer, "a follower disconnected before its final delta");
            return;
        };
        stream.sender.lock().start_handoff(now, store, slots);
        stream.tokens.lock().grant(&release());
        drop(followers);
        stream.ready.notify_one();
    }

    /// Drops slots from the store and from the saved state. Returns the number of counters dropped.
    pub(super) fn forget(&self, store: &Store, now: Nanos, slots: &SlotSet) -> usize {
        let forgotten = store.forget(slots);
        if let Some(persistence) = self.persistence.get() {
            let record = Record::Forget(Cow::Borrowed(slots));
            persistence.journal.push(now, &record);
            persistence.staging.handle_forgotten(slots);
        }
        forgotten
    }

    pub(crate) fn add_follower(
        &self,
        store: &Store,
        peer: &NodeId,
        boot: BootId,
        stream: &Arc<FollowerStream>,
    ) {
        let mut followers = self.followers.lock();
        store.set_replicated(true);
        followers.insert(peer, boot, stream);
    }

    /// See [`Followers::remove`].
    pub(crate) fn remove_follower(&self, peer: &NodeId, stream: &FollowerStream) -> Option<BootId> {
        self.followers.lock().remove(peer, stream)
    }

    /// Replaces the slots that a follower receives.
    pub(crate) fn subscribe(&self, stream: &FollowerStream, slots: &SlotSet) {
        self.followers.lock().subscribe(stream, slots);
        stream.ready.notify_one();
    }

    pub(super) fn wake_followers(&self) {
        for stream in self.followers.lock().all() {
            stream.ready.notify_one();
        }
    }

    /// The latest stream of a follower.
    pub(super) fn follower(&self, peer: &NodeId) -> Option<Arc<FollowerStream>> {
        self.followers.lock().latest(peer)
    }

    /// The backlog of a peer; `None` if it does not follow this node.
    pub(crate) fn backlog(&self, now: Nanos, peer: &NodeId) -> Option<FollowerSnapshot> {
        let stream = self.follower(peer)?;
        let sender = stream.sender.lock();
        let (waiting_series, slots_to_copy) = sender.behind();
        Some(FollowerSnapshot {
            lag: now.saturating_sub(sender.oldest_queued_at().unwrap_or(now)),
            waiting_series,
            slots_to_copy,
        })
    }

    /// The slots of which `peer` is being sent every count.
    pub(super) fn replicated_to(&self, peer: &NodeId) -> SlotSet {
        self.follower(peer).map_or_else(SlotSet::new, |stream| {
            stream.sender.lock().in_sync().clone()
        })
    }

    /// Registers the stream to a source. Returns whether it replaced an older one.
    pub(crate) fn add_source(&self, source: &NodeId, orders: &Arc<OrderQueue>) -> bool {
        let mut sources = self.sources.lock();
        sources.insert(source.clone(), Arc::clone(orders)).is_some()
    }

    /// Removes the stream to a source. Returns false if a newer one has replaced it.
    pub(crate) fn remove_source(&self, source: &NodeId, orders: &Arc<OrderQueue>) -> bool {
        let mut sources = self.sources.lock();
        let is_latest = sources
            .get(source)
            .is_some_and(|it| Arc::ptr_eq(it, orders));
        is_latest && sources.remove(source).is_some()
    }

    /// Queues an order. Without a stream it is dropped: the handoff state machine repeats its orders
    /// when the source connects.
    pub(super) fn send_order(&self, source: &NodeId, order: Order) {
        match self.sources.lock().get(source) {
            Some(orders) => orders.push(order),
            None => debug!(%source, "dropped an order: no replication stream"),
        }
    }

    pub(crate) fn order_queue(&self, source: &NodeId) -> Option<Arc<OrderQueue>> {
        self.sources.lock().get(source).cloned()
    }
}

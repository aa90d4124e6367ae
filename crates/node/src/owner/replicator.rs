//! Queues each changed counter for the followers that subscribe to its slot, and for the journal on disk.
//!
//! A *follower* is a peer that replicates slots from this node. A *source* is a peer from which this node replicates
//! slots; this node's *orders* to it (subscriptions, handoff requests, reports) are queued here too. A *series* is one
//! writer's part of a counter. A *final delta* has a slot's last changes, and hands the slot to its new owner.
//! To *publish* a series is to queue it for the followers and the journal.
//!
//! Invariant: a slot's final delta is queued after all of its earlier updates. The `followers` lock is held from when a
//! change is read from the store or merged into it until it is queued, and throughout [`Replicator::start_handoff`].

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tollgate_cluster::{MergeCounts, merge_series};
use tollgate_limit::{Nanos, NodeId, Series, SlotSet, Store};
use tollgate_wire::{
    identity::BootId,
    replica::{Order, saved::Record},
};
use tracing::debug;

use super::{
    OrderQueue,
    followers::{FollowerStream, Followers},
};
use crate::persistence_state::PersistenceState;

/// The queues of all replication streams, in both directions.
#[derive(Debug, Default)]
pub(crate) struct Replicator {
    followers: Mutex<Followers>,
    sources: Mutex<BTreeMap<NodeId, Arc<OrderQueue>>>,
    /// Set before the node starts, if it has persistence.
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
    pub(crate) totals: ReplicationTotals,
}

/// The metrics of replication, since this node started.
#[derive(Debug, Default)]
pub(crate) struct ReplicationTotals {
    /// Series sent to followers.
    pub(crate) sent: AtomicU64,
    /// Slots whose final delta was sent.
    pub(crate) handed_off_slots: AtomicU64,
    /// Received series that were new to this node.
    pub(crate) merged: AtomicU64,
    /// The part of `merged` that came in reports.
    pub(crate) merged_from_reports: AtomicU64,
    /// Received series that the store could not keep.
    pub(crate) rejected: AtomicU64,
}

/// The replication backlog of one follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowerReport {
    /// How long the oldest unsent change has waited.
    pub lag: Nanos,
    /// Series that wait to be sent.
    pub waiting_series: usize,
    /// Slots that wait to be copied in full.
    pub slots_to_copy: usize,
}

impl Replicator {
    /// Publishes up to `limit` changed counters, and leaves their series in `series`. Returns whether more may be due.
    pub(crate) fn publish_due(
        &self,
        store: &Store,
        now: Nanos,
        limit: usize,
        series: &mut Vec<Series>,
    ) -> bool {
        let followers = self.followers.lock();
        let has_more = store.take_due(now, limit, series);
        self.publish(&followers, now, series);
        has_more
    }

    /// Merges another node's series into the store, publishes those that changed it, and returns their number.
    pub(crate) fn merge(&self, store: &Store, now: Nanos, mut series: Vec<Series>) -> usize {
        let followers = self.followers.lock();
        self.merge_and_keep_new(store, now, &mut series);
        self.publish(&followers, now, &series);
        series.len()
    }

    /// Adds this node's saved counters of `slots` to the store.
    pub(crate) fn restore(&self, store: &Store, now: Nanos, slots: &SlotSet) {
        let Some(persistence) = self.persistence.get() else {
            return;
        };
        // The counters that were read from disk wait here until their slots have an owner.
        let staging = &persistence.staging;
        let followers = self.followers.lock();
        // Fast path: move counters without publishing them. There is no follower to tell, and the old log on disk keeps
        // them until a snapshot replaces it. The counters that remain are merged below.
        if followers.is_empty() && !staging.is_forgotten_in_log(slots) {
            let moved = staging.move_to(store, slots) as u64;
            self.totals.merged.fetch_add(moved, Ordering::Relaxed);
        }
        let mut series = Vec::new();
        staging.export(now, slots, &mut series);
        self.merge_and_keep_new(store, now, &mut series);
        // The store itself notes the changes of the slots that this node decides, for `publish_due`.
        let has_closed_slots = || store.open_subset(slots).len() < slots.len();
        if !series.is_empty() && has_closed_slots() {
            self.publish(&followers, now, &series);
        }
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
        if series.is_empty() {
            return;
        }
        if let Some(persistence) = self.persistence.get() {
            persistence.journal.push_changes(now, series);
        }
        followers.publish(now, series);
    }

    /// Stops deciding `slots`, and queues their final delta for the new owner.
    pub(super) fn start_handoff(&self, store: &Store, now: Nanos, peer: &NodeId, slots: &SlotSet) {
        let followers = self.followers.lock();
        let Some(stream) = followers.latest(peer) else {
            // The peer requests the slots again when it reconnects.
            debug!(follower = %peer, "a follower disconnected before its final delta");
            return;
        };
        stream.sender.lock().start_handoff(now, store, slots);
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

    pub(crate) fn add_follower(&self, peer: &NodeId, boot: BootId, stream: &Arc<FollowerStream>) {
        self.followers.lock().insert(peer, boot, stream);
    }

    /// Removes a follower's stream. If an older stream takes over, returns its boot (the peer's process run).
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

    /// The backlog of a peer; `None` if it does not follow this node.
    pub(crate) fn backlog(&self, now: Nanos, peer: &NodeId) -> Option<FollowerReport> {
        let stream = self.followers.lock().latest(peer)?;
        let sender = stream.sender.lock();
        let (waiting_series, slots_to_copy) = sender.behind();
        Some(FollowerReport {
            lag: now.saturating_sub(sender.oldest_queued_at().unwrap_or(now)),
            waiting_series,
            slots_to_copy,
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

    /// Whether a stream to the source exists and has room for a report.
    pub(crate) fn can_report_to(&self, source: &NodeId) -> bool {
        let sources = self.sources.lock();
        sources.get(source).is_some_and(|orders| orders.has_room())
    }
}

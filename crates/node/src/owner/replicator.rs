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
use tokio::sync::Notify;
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_cluster::{
    MergeCounts, ReplicationSender, merge_series,
    snapshot::{FollowerSnapshot, ReplicaSnapshot},
};
use tollgate_limit::{Nanos, NodeId, SHARD_COUNT, SLOT_COUNT, Series, SlotId, SlotSet};
use tollgate_store::Store;
use tollgate_wire::{
    identity::BootId,
    replica::{
        Delivery, Order,
        saved::Record,
        tokens::{Grant, RollCallResponse},
    },
};
use tracing::debug;

use super::OrderQueue;
use crate::persistence_state::PersistenceState;

/// The most streams of one follower. Beyond it, the oldest receives no more updates.
const MAX_STREAMS: usize = 4;

/// The store groups consecutive slots into shards.
const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;

/// The queues of all replication streams, in both directions.
#[derive(Debug, Default)]
pub(crate) struct Replicator {
    followers: Mutex<Followers>,
    sources: Mutex<BTreeMap<NodeId, Arc<OrderQueue>>>,
    /// Set before the node starts, if it has persistence.
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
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
    pub(crate) fn publish_due(
        &self,
        store: &Store,
        now: Nanos,
        limit: usize,
        series: &mut Vec<Series>,
    ) -> bool {
        let followers = self.followers.lock();
        // A follower that connects later starts with a full copy.
        if followers.entries.is_empty() && self.persistence.get().is_none() {
            store.set_replicated(false);
        }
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
        if followers.entries.is_empty() && is_in_journal() {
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
        if series.is_empty() {
            return;
        }
        if let Some(persistence) = self.persistence.get() {
            persistence.journal.push_changes(now, series);
        }
        followers.publish(now, series);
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

/// The sending side of one follower's stream.
#[derive(Debug, Default)]
pub(crate) struct FollowerStream {
    pub(crate) sender: Mutex<ReplicationSender>,
    /// Wakes the task that writes the stream.
    pub(crate) ready: Notify,
    pub(crate) tokens: Mutex<TokenOutbox>,
}

/// What one follower has yet to be sent about tokens.
#[derive(Debug, Default)]
pub(crate) struct TokenOutbox {
    /// The epoch that came with its latest `Take`.
    pub(crate) epoch: Option<u64>,
    /// The response to its latest roll call.
    pub(crate) response: Option<RollCallResponse>,
    /// The tokens of the queued handoffs.
    queued: Grant,
}

impl TokenOutbox {
    fn grant(&mut self, slots: &SlotSet) {
        let Some(epoch) = self.epoch else { return };
        // The follower would reject the tokens of an earlier epoch.
        if std::mem::replace(&mut self.queued.epoch, epoch) != epoch {
            self.queued.slots = SlotSet::new();
        }
        self.queued.slots.extend(slots);
    }

    /// The tokens that go with the `Final` of `slots`.
    pub(crate) fn take_grant(&mut self, slots: &SlotSet) -> Option<Grant> {
        let slots = self.queued.slots.intersection(slots);
        self.queued.slots.subtract(&slots);
        let epoch = self.queued.epoch;
        (!slots.is_empty()).then_some(Grant { epoch, slots })
    }
}

/// The streams of all followers, in order of arrival. Each stream subscribes to some slots.
///
/// A peer can briefly have several: it opens a new one when this node's identity changes, and streams
/// need not arrive in the order in which they were opened. Handoffs use the latest arrival.
/// When that stream ends, the one before it takes over.
#[derive(Debug, Default)]
struct Followers {
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    peer: NodeId,
    /// The boot of the peer that opened the stream.
    boot: BootId,
    stream: Arc<FollowerStream>,
    /// The shards that have a subscribed slot. A change thus skips most streams without taking their locks.
    subscribed: ShardSet,
}

impl Followers {
    fn insert(&mut self, peer: &NodeId, boot: BootId, stream: &Arc<FollowerStream>) {
        let is_of_peer = |entry: &Entry| entry.peer == *peer;
        let stream_count = self.entries.iter().filter(|it| is_of_peer(it)).count();
        if (stream_count >= MAX_STREAMS || NodeMutant::LatestStreamWins.is_active())
            && let Some(oldest) = self.entries.iter().position(is_of_peer)
        {
            self.entries.remove(oldest);
        }
        self.entries.push(Entry {
            peer: peer.clone(),
            boot,
            stream: Arc::clone(stream),
            subscribed: ShardSet::default(),
        });
    }

    /// Removes a stream. If that makes an older stream of `peer` the latest, returns its boot, so that the caller can
    /// have unacknowledged handoffs repeated on it.
    fn remove(&mut self, peer: &NodeId, ended: &FollowerStream) -> Option<BootId> {
        let ended_at = self.position(ended)?;
        self.entries.remove(ended_at);
        let latest_at = self.entries.iter().rposition(|entry| entry.peer == *peer)?;
        let has_taken_over = latest_at < ended_at;
        has_taken_over.then(|| self.entries[latest_at].boot)
    }

    fn subscribe(&mut self, stream: &FollowerStream, slots: &SlotSet) {
        if let Some(at) = self.position(stream) {
            self.entries[at].subscribed = ShardSet::new(slots.shards());
        }
        stream.sender.lock().handle_subscribe(slots);
    }

    /// Queues changed series on the streams that subscribe to their slots.
    fn publish(&self, now: Nanos, series: &[Series]) {
        for stream in self.of_slots(series.iter().map(|series| series.key.slot())) {
            let mut sender = stream.sender.lock();
            sender.handle_changed(now, series);
            let (queued_series, slots_to_copy) = sender.behind();
            if queued_series > 0 || slots_to_copy > 0 {
                stream.ready.notify_one();
            }
        }
    }

    fn latest(&self, peer: &NodeId) -> Option<Arc<FollowerStream>> {
        let entry = self.entries.iter().rfind(|entry| entry.peer == *peer)?;
        Some(Arc::clone(&entry.stream))
    }

    /// All streams, including older ones, which may become the latest again.
    fn all(&self) -> impl Iterator<Item = &Arc<FollowerStream>> {
        self.entries.iter().map(|entry| &entry.stream)
    }

    /// The streams whose subscription shares a shard with these slots.
    fn of_slots(
        &self,
        slots: impl Iterator<Item = SlotId>,
    ) -> impl Iterator<Item = &Arc<FollowerStream>> {
        let shards = ShardSet::new(slots.map(|slot| slot.index() / SLOTS_PER_SHARD));
        self.entries
            .iter()
            .filter(move |entry| entry.subscribed.intersects(&shards))
            .map(|entry| &entry.stream)
    }

    fn position(&self, stream: &FollowerStream) -> Option<usize> {
        self.all().position(|it| std::ptr::eq(&**it, stream))
    }
}

/// A bitmap with one bit for each shard.
#[derive(Debug, Default)]
struct ShardSet([u64; SHARD_COUNT / 64]);

impl ShardSet {
    fn new(shards: impl Iterator<Item = usize>) -> Self {
        let mut set = Self::default();
        shards.for_each(|shard| set.0[shard / 64] |= 1 << (shard % 64));
        set
    }

    fn intersects(&self, other: &Self) -> bool {
        std::iter::zip(&self.0, &other.0).any(|(own, other)| own & other != 0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tollgate_limit::{NodeId, SlotId};
    use tollgate_wire::identity::BootId;

    use super::{FollowerStream, Followers, MAX_STREAMS};

    fn add(followers: &mut Followers, peer: &NodeId, boot: BootId) -> Arc<FollowerStream> {
        let follower = Arc::default();
        followers.insert(peer, boot, &follower);
        follower
    }

    #[test]
    fn an_open_stream_takes_over_when_the_latest_ends() {
        let peer = NodeId::new("n1").unwrap();
        let mut followers = Followers::default();
        let open = add(&mut followers, &peer, BootId(2));
        // Opened first, but arrives second.
        let ending = add(&mut followers, &peer, BootId(1));
        assert!(Arc::ptr_eq(&followers.latest(&peer).unwrap(), &ending));
        assert_eq!(followers.remove(&peer, &ending), Some(BootId(2)));
        assert!(Arc::ptr_eq(&followers.latest(&peer).unwrap(), &open));
        assert_eq!(followers.remove(&peer, &ending), None, "already removed");
        assert_eq!(followers.remove(&peer, &open), None);
        assert!(followers.latest(&peer).is_none());
        assert!(followers.all().next().is_none());
    }

    #[test]
    fn the_end_of_an_older_stream_changes_nothing() {
        let peer = NodeId::new("n1").unwrap();
        let mut followers = Followers::default();
        let old = add(&mut followers, &peer, BootId(1));
        let new = add(&mut followers, &peer, BootId(1));
        assert_eq!(followers.all().count(), 2);
        assert_eq!(followers.remove(&peer, &old), None);
        assert!(Arc::ptr_eq(&followers.latest(&peer).unwrap(), &new));
    }

    #[test]
    fn a_change_reaches_only_the_current_subscribers_of_its_shard() {
        let mut followers = Followers::default();
        let [a, b] = ["a", "b"].map(|it| add(&mut followers, &NodeId::new(it).unwrap(), BootId(1)));
        for (follower, slots) in [(&a, [64, 65]), (&a, [63, 9_000]), (&b, [9_000, 65_535])] {
            followers.subscribe(follower, &slots.into_iter().map(SlotId::new).collect());
        }
        let reached = |slots: &[u16]| -> String {
            let found = followers.of_slots(slots.iter().copied().map(SlotId::new));
            found
                .map(|it| if Arc::ptr_eq(it, &a) { 'a' } else { 'b' })
                .collect()
        };
        assert_eq!(reached(&[63]), "a");
        assert_eq!(reached(&[64]), "");
        assert_eq!(reached(&[64, 65_535]), "b");
        assert_eq!(reached(&[9_000]), "ab");
    }

    #[test]
    fn streams_of_one_peer_are_bounded() {
        let peer = NodeId::new("n1").unwrap();
        let mut followers = Followers::default();
        for boot in 0..100 {
            add(&mut followers, &peer, BootId(boot));
        }
        assert_eq!(followers.all().count(), MAX_STREAMS);
    }
}

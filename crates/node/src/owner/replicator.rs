//! Queues each changed counter for the followers that subscribe to its slot, and for the journal on disk.
//!
//! A *follower* is a peer that replicates slots from this node. A *source* is a peer from which this node replicates
//! slots; this node's *orders* to it (subscriptions, handoff requests, reports) are queued here too. A *series* is one
//! writer's part of a counter. A *final delta* has a slot's last changes, and hands the slot to its new owner.
//! A slot is *open* in the store while this node decides its checks.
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
use tokio::sync::Notify;
use tollgate_cluster::{MergeCounts, ReplicationSender as SendQueue, merge_series};
use tollgate_limit::{Nanos, NodeId, SHARD_COUNT, SLOT_COUNT, Series, SlotId, SlotSet, Store};
use tollgate_wire::{
    identity::BootId,
    replica::{Order, saved::Record},
};
use tracing::debug;

use super::OrderQueue;
use crate::persistence_state::PersistenceState;

/// The most streams of one follower. Beyond it, the oldest receives no more updates.
const MAX_STREAMS: usize = 4;

/// The queues of all replication streams, in both directions.
#[derive(Debug, Default)]
pub(crate) struct Replicator {
    followers: Mutex<Followers>,
    sources: Mutex<BTreeMap<NodeId, Arc<OrderQueue>>>,
    /// Set before the node starts, if it has persistence.
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
    pub(crate) totals: ReplicationTotals,
}

/// The metrics of replication. [`ReplicaReport`](crate::ReplicaReport) describes each field.
#[derive(Debug, Default)]
pub(crate) struct ReplicationTotals {
    pub(crate) sent: AtomicU64,
    pub(crate) handed_over_slots: AtomicU64,
    pub(crate) taken_in: AtomicU64,
    pub(crate) reconciled: AtomicU64,
    pub(crate) lost: AtomicU64,
}

/// The sending side of one follower's stream.
#[derive(Debug, Default)]
pub(crate) struct FollowerStream {
    pub(crate) queue: Mutex<SendQueue>,
    /// Wakes the task that writes the stream.
    pub(crate) ready: Notify,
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
        self.retain_new(store, now, &mut series);
        self.publish(&followers, now, &series);
        series.len()
    }

    /// Adds this node's saved counters of `slots` to the store.
    pub(crate) fn restore(&self, store: &Store, now: Nanos, slots: &SlotSet) {
        let Some(PersistenceState { staging, .. }) = self.persistence.get().map(|it| &**it) else {
            return;
        };
        let followers = self.followers.lock();
        // Fast path: move counters without publishing them. There is no follower to tell, and the old log on disk keeps
        // them until a snapshot replaces it. The counters that remain are merged below.
        if followers.0.is_empty() && !staging.is_forgotten_in_log(slots) {
            let moved = staging.move_to(store, slots) as u64;
            self.totals.taken_in.fetch_add(moved, Ordering::Relaxed);
        }
        let mut series = Vec::new();
        staging.export(now, slots, &mut series);
        self.retain_new(store, now, &mut series);
        // The store itself queues the changes of open slots.
        let has_closed_slots = || store.open_subset(slots).len() < slots.len();
        if !series.is_empty() && has_closed_slots() {
            self.publish(&followers, now, &series);
        }
    }

    /// Merges series into the store, and removes those from the list that did not change it.
    fn retain_new(&self, store: &Store, now: Nanos, series: &mut Vec<Series>) {
        series.retain(|one| {
            let MergeCounts { taken, refused, .. } =
                merge_series(store, now, std::slice::from_ref(one));
            if refused > 0 {
                self.totals.lost.fetch_add(1, Ordering::Relaxed);
            }
            taken > 0
        });
        let merged = series.len() as u64;
        self.totals.taken_in.fetch_add(merged, Ordering::Relaxed);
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

    /// Closes slots in the store and queues their final delta for the new owner.
    pub(super) fn start_handoff(&self, store: &Store, now: Nanos, peer: &NodeId, slots: &SlotSet) {
        let followers = self.followers.lock();
        let Some(follower) = followers.latest(peer) else {
            // The peer requests the slots again when it reconnects.
            debug!(follower = %peer, "a follower disconnected before its final delta");
            return;
        };
        follower.queue.lock().start_handoff(now, store, slots);
        drop(followers);
        follower.ready.notify_one();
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

    pub(crate) fn add_follower(&self, peer: &NodeId, boot: BootId, follower: &Arc<FollowerStream>) {
        self.followers.lock().insert(peer, boot, follower);
    }

    /// Removes a follower's stream. If an older stream takes over, returns its boot (the peer's process run).
    pub(crate) fn remove_follower(
        &self,
        peer: &NodeId,
        follower: &FollowerStream,
    ) -> Option<BootId> {
        self.followers.lock().remove(peer, follower)
    }

    /// Replaces the slots that a follower receives.
    pub(crate) fn subscribe(&self, follower: &FollowerStream, slots: &SlotSet) {
        self.followers.lock().subscribe(follower, slots);
        follower.ready.notify_one();
    }

    pub(super) fn wake_followers(&self) {
        for follower in self.followers.lock().all() {
            follower.ready.notify_one();
        }
    }

    /// The backlog of a peer; `None` if it does not follow this node.
    pub(crate) fn backlog(&self, now: Nanos, peer: &NodeId) -> Option<FollowerReport> {
        let follower = self.followers.lock().latest(peer)?;
        let queue = follower.queue.lock();
        let (waiting_series, slots_to_copy) = queue.behind();
        Some(FollowerReport {
            lag: now.saturating_sub(queue.oldest_queued_at().unwrap_or(now)),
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

/// The streams of all followers, in order of arrival.
///
/// A peer can briefly have several: it opens a new one when this node's identity changes, and streams
/// need not arrive in the order in which they were opened. Final deltas go to the latest arrival.
/// When that stream ends, the one before it takes over.
#[derive(Debug, Default)]
struct Followers(Vec<Stream>);

#[derive(Debug)]
struct Stream {
    peer: NodeId,
    boot: BootId,
    follower: Arc<FollowerStream>,
    /// The store's shards that have a subscribed slot. A change thus skips most followers without locking their queues.
    subscribed: ShardSet,
}

impl Followers {
    fn insert(&mut self, peer: &NodeId, boot: BootId, follower: &Arc<FollowerStream>) {
        let streams = self.0.iter().enumerate();
        let mut own = streams.filter(|(_, stream)| stream.peer == *peer);
        if let Some((oldest, _)) = own.nth_back(MAX_STREAMS - 1) {
            self.0.remove(oldest);
        }
        self.0.push(Stream {
            peer: peer.clone(),
            boot,
            follower: Arc::clone(follower),
            subscribed: ShardSet::default(),
        });
    }

    /// Removes a stream. If that makes an older one the latest, returns that one's boot.
    fn remove(&mut self, peer: &NodeId, ended: &FollowerStream) -> Option<BootId> {
        let at = self.position(ended)?;
        self.0.remove(at);
        let latest = self.0.iter().rposition(|stream| stream.peer == *peer)?;
        (latest < at).then(|| self.0[latest].boot)
    }

    fn subscribe(&mut self, follower: &FollowerStream, slots: &SlotSet) {
        if let Some(at) = self.position(follower) {
            self.0[at].subscribed = ShardSet::new(slots.shards());
        }
        follower.queue.lock().handle_subscribe(slots);
    }

    fn publish(&self, now: Nanos, series: &[Series]) {
        for follower in self.of_slots(series.iter().map(|series| series.key.slot())) {
            let mut queue = follower.queue.lock();
            queue.handle_changed(now, series);
            if queue.behind() != (0, 0) {
                follower.ready.notify_one();
            }
        }
    }

    fn latest(&self, peer: &NodeId) -> Option<Arc<FollowerStream>> {
        let stream = self.0.iter().rfind(|stream| stream.peer == *peer)?;
        Some(Arc::clone(&stream.follower))
    }

    /// All streams, including older ones, which may become the latest again.
    fn all(&self) -> impl Iterator<Item = &Arc<FollowerStream>> {
        self.0.iter().map(|stream| &stream.follower)
    }

    /// The streams whose subscription shares a shard with these slots.
    fn of_slots(
        &self,
        slots: impl Iterator<Item = SlotId>,
    ) -> impl Iterator<Item = &Arc<FollowerStream>> {
        let shards = ShardSet::new(slots.map(|slot| slot.index() / (SLOT_COUNT / SHARD_COUNT)));
        self.0
            .iter()
            .filter(move |stream| stream.subscribed.intersects(&shards))
            .map(|stream| &stream.follower)
    }

    fn position(&self, follower: &FollowerStream) -> Option<usize> {
        self.all().position(|it| std::ptr::eq(&**it, follower))
    }
}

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

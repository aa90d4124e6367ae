//! The table of streams on which this node sends its counters to *followers*, the peers that keep replicas of them.
//!
//! Each stream subscribes to some *slots* (partitions of the keys). The table passes each changed *series* (one
//! writer's part of a counter) to the streams that may want it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tollgate_cluster::ReplicationSender;
use tollgate_limit::{Nanos, NodeId, SHARD_COUNT, SLOT_COUNT, Series, SlotId, SlotSet};
use tollgate_wire::identity::BootId;

/// The most streams of one follower. Beyond it, the oldest receives no more updates.
const MAX_STREAMS: usize = 4;

/// The store groups consecutive slots into *shards*.
const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;

/// The sending side of one follower's stream.
#[derive(Debug, Default)]
pub(crate) struct FollowerStream {
    pub(crate) sender: Mutex<ReplicationSender>,
    /// Wakes the task that writes the stream.
    pub(crate) ready: Notify,
}

/// The streams of all followers, in order of arrival.
///
/// A peer can briefly have several: it opens a new one when this node's identity changes, and streams
/// need not arrive in the order in which they were opened. Handoffs use the latest arrival.
/// When that stream ends, the one before it takes over.
#[derive(Debug, Default)]
pub(super) struct Followers {
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    peer: NodeId,
    /// The run of the peer's process that opened the stream.
    boot: BootId,
    stream: Arc<FollowerStream>,
    /// The shards that have a subscribed slot. A change thus skips most streams without taking their locks.
    subscribed: ShardSet,
}

impl Followers {
    pub(super) fn insert(&mut self, peer: &NodeId, boot: BootId, stream: &Arc<FollowerStream>) {
        let is_of_peer = |entry: &Entry| entry.peer == *peer;
        let stream_count = self.entries.iter().filter(|it| is_of_peer(it)).count();
        if stream_count >= MAX_STREAMS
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
    pub(super) fn remove(&mut self, peer: &NodeId, ended: &FollowerStream) -> Option<BootId> {
        let ended_at = self.position(ended)?;
        self.entries.remove(ended_at);
        let latest_at = self.entries.iter().rposition(|entry| entry.peer == *peer)?;
        let has_taken_over = latest_at < ended_at;
        has_taken_over.then(|| self.entries[latest_at].boot)
    }

    /// Replaces a stream's subscription.
    pub(super) fn subscribe(&mut self, stream: &FollowerStream, slots: &SlotSet) {
        if let Some(at) = self.position(stream) {
            self.entries[at].subscribed = ShardSet::new(slots.shards());
        }
        stream.sender.lock().handle_subscribe(slots);
    }

    /// Queues changed series on the streams that subscribe to their slots.
    pub(super) fn publish(&self, now: Nanos, series: &[Series]) {
        for stream in self.of_slots(series.iter().map(|series| series.key.slot())) {
            let mut sender = stream.sender.lock();
            sender.handle_changed(now, series);
            let (queued_series, slots_to_copy) = sender.behind();
            if queued_series > 0 || slots_to_copy > 0 {
                stream.ready.notify_one();
            }
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn latest(&self, peer: &NodeId) -> Option<Arc<FollowerStream>> {
        let entry = self.entries.iter().rfind(|entry| entry.peer == *peer)?;
        Some(Arc::clone(&entry.stream))
    }

    /// All streams, including older ones, which may become the latest again.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<FollowerStream>> {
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

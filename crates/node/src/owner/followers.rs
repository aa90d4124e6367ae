//! The streams on which this node sends its counters to its followers.
//!
//! A few changes that are not urgent do not get a packet of their own at once. They are *held* until this node next
//! responds to the follower, which uses the same connection, and for at most 50 ms.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tollgate_cluster::{ReplicationSender, sabotage::NodeMutant};
use tollgate_limit::{Nanos, NodeId, SHARD_COUNT, SLOT_COUNT, Series, SlotId, SlotSet};
use tollgate_wire::{
    identity::BootId,
    replica::tokens::{Grant, RollCallResponse},
};

/// More series than this would need packets of their own anyway.
const MAX_HELD_SERIES: usize = 16;
/// The most streams of one follower. Beyond it, the oldest receives no more updates.
const MAX_STREAMS: usize = 4;

/// The store groups consecutive slots into shards.
const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;

/// The sending side of one follower's stream.
#[derive(Debug, Default)]
pub(crate) struct FollowerStream {
    pub(crate) sender: Mutex<ReplicationSender>,
    /// Wakes the task that writes the stream.
    pub(crate) ready: Notify,
    pub(crate) tokens: Mutex<TokenOutbox>,
    /// Whether series are queued for which that task has not been woken.
    is_held: AtomicBool,
}

impl FollowerStream {
    /// Sends the held series, if there are any.
    pub(super) fn release(&self) {
        if self.is_held.swap(false, Ordering::Relaxed) {
            self.ready.notify_one();
        }
    }
}

/// When changed series leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    Now,
    /// With the follower's next response, or when the caller releases them.
    Held,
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
    pub(super) fn grant(&mut self, slots: &SlotSet) {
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
pub(super) struct Followers {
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
    pub(super) const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn insert(&mut self, peer: &NodeId, boot: BootId, stream: &Arc<FollowerStream>) {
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
    pub(super) fn remove(&mut self, peer: &NodeId, ended: &FollowerStream) -> Option<BootId> {
        let ended_at = self.position(ended)?;
        self.entries.remove(ended_at);
        let latest_at = self.entries.iter().rposition(|entry| entry.peer == *peer)?;
        let has_taken_over = latest_at < ended_at;
        has_taken_over.then(|| self.entries[latest_at].boot)
    }

    pub(super) fn subscribe(&mut self, stream: &FollowerStream, slots: &SlotSet) {
        if let Some(at) = self.position(stream) {
            self.entries[at].subscribed = ShardSet::new(slots.shards());
        }
        stream.sender.lock().handle_subscribe(slots);
    }

    /// Queues changed series on the streams that subscribe to their slots. Returns whether it has held any.
    pub(super) fn publish(&self, now: Nanos, series: &[Series], departure: Departure) -> bool {
        let mut has_held = false;
        for stream in self.of_slots(series.iter().map(|series| series.key.slot())) {
            let mut sender = stream.sender.lock();
            sender.handle_changed(now, series);
            match sender.behind() {
                (0, 0) => {}
                (..=MAX_HELD_SERIES, 0) if departure == Departure::Held => {
                    stream.is_held.store(true, Ordering::Relaxed);
                    has_held = true;
                }
                _ => stream.ready.notify_one(),
            }
        }
        has_held
    }

    /// The streams of one peer.
    pub(super) fn of_peer(&self, peer: &NodeId) -> impl Iterator<Item = &Arc<FollowerStream>> {
        let entries = self.entries.iter().filter(move |entry| entry.peer == *peer);
        entries.map(|entry| &entry.stream)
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

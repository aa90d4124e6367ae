//! The streams of those that follow this node.
//!
//! A peer may have more than one for a moment: it opens a new one when this node's identity changes, and two
//! streams need not arrive in the order in which they were opened. The one that came last is given slots; when it
//! ends another that still lives takes its place.
//!
//! Knows nothing of what is told. Invariant: while a stream of a peer lives, one is the latest; at most
//! [`MAX_STREAMS`] of one peer are known.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tollgate_cluster::Source;
use tollgate_limit::{NodeId, SHARD_COUNT, SLOT_COUNT, SlotId, SlotSet};
use tollgate_wire::identity::BootId;

/// The most streams of one peer; the oldest is told nothing any more.
const MAX_STREAMS: usize = 4;

/// One stream of a follower.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    pub(crate) source: Mutex<Source>,
    pub(crate) ready: Notify,
}

/// The streams of all peers, oldest first.
#[derive(Debug, Default)]
pub(super) struct Followers(Vec<Stream>);

#[derive(Debug)]
struct Stream {
    peer: NodeId,
    boot: BootId,
    follower: Arc<Follower>,
    /// Stored inline, so that a change skips most followers of a large cluster without locking them.
    subscribed: ShardSet,
}

impl Followers {
    /// Registers a new stream from this boot of a peer.
    pub(super) fn add(&mut self, peer: &NodeId, boot: BootId) -> Arc<Follower> {
        let streams = self.0.iter().enumerate();
        let mut own = streams.filter(|(_, stream)| stream.peer == *peer);
        if let Some((oldest, _)) = own.nth_back(MAX_STREAMS - 1) {
            self.0.remove(oldest);
        }
        let follower = Arc::<Follower>::default();
        self.0.push(Stream {
            peer: peer.clone(),
            boot,
            follower: Arc::clone(&follower),
            subscribed: ShardSet::default(),
        });
        follower
    }

    /// Removes a stream. If that makes an older one the latest, returns that one's boot.
    pub(super) fn remove(&mut self, peer: &NodeId, ended: &Follower) -> Option<BootId> {
        let at = self.position(ended)?;
        self.0.remove(at);
        let latest = self.0.iter().rposition(|stream| stream.peer == *peer)?;
        (latest < at).then(|| self.0[latest].boot)
    }

    /// Replaces the subscription of a stream.
    pub(super) fn subscribe(&mut self, follower: &Follower, slots: &SlotSet) {
        if let Some(at) = self.position(follower) {
            self.0[at].subscribed = ShardSet::new(slots.shards());
        }
        follower.source.lock().handle_subscribe(slots);
    }

    /// The latest stream of a peer.
    pub(super) fn latest(&self, peer: &NodeId) -> Option<Arc<Follower>> {
        let stream = self.0.iter().rfind(|stream| stream.peer == *peer)?;
        Some(Arc::clone(&stream.follower))
    }

    /// All streams, including older ones, which may become the latest again.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Follower>> {
        self.0.iter().map(|stream| &stream.follower)
    }

    /// The streams whose subscription shares a shard with these slots.
    pub(super) fn of_slots(
        &self,
        slots: impl Iterator<Item = SlotId>,
    ) -> impl Iterator<Item = &Arc<Follower>> {
        let shards = ShardSet::new(slots.map(|slot| slot.index() / (SLOT_COUNT / SHARD_COUNT)));
        self.0
            .iter()
            .filter(move |stream| stream.subscribed.intersects(&shards))
            .map(|stream| &stream.follower)
    }

    fn position(&self, follower: &Follower) -> Option<usize> {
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

    use super::{Followers, MAX_STREAMS};

    #[test]
    fn a_stream_that_lives_takes_the_place_of_one_that_ended() {
        let peer = NodeId::new("n1").unwrap();
        let mut followers = Followers::default();
        let lives = followers.add(&peer, BootId(2));
        // Opened before the other, and overtaken.
        let dies = followers.add(&peer, BootId(1));
        assert!(Arc::ptr_eq(&followers.latest(&peer).unwrap(), &dies));
        assert_eq!(followers.remove(&peer, &dies), Some(BootId(2)));
        assert!(Arc::ptr_eq(&followers.latest(&peer).unwrap(), &lives));
        assert_eq!(followers.remove(&peer, &dies), None, "it is gone already");
        assert_eq!(followers.remove(&peer, &lives), None);
        assert!(followers.latest(&peer).is_none());
        assert!(followers.all().next().is_none());
    }

    #[test]
    fn one_that_was_overtaken_ends_unnoticed() {
        let peer = NodeId::new("n1").unwrap();
        let mut followers = Followers::default();
        let old = followers.add(&peer, BootId(1));
        let new = followers.add(&peer, BootId(1));
        assert_eq!(followers.all().count(), 2);
        assert_eq!(followers.remove(&peer, &old), None);
        assert!(Arc::ptr_eq(&followers.latest(&peer).unwrap(), &new));
    }

    #[test]
    fn a_change_reaches_only_the_current_subscribers_of_its_shard() {
        let mut followers = Followers::default();
        let [a, b] = ["a", "b"].map(|it| followers.add(&NodeId::new(it).unwrap(), BootId(1)));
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
            followers.add(&peer, BootId(boot));
        }
        assert_eq!(followers.all().count(), MAX_STREAMS);
    }
}

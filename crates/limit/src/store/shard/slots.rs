//! Tracks what this store may write in each of a shard's 64 *slots* (ranges of keys).
//!
//! A slot's *holder* is the store that decides its checks. The slot is *open* in that store, and *closed* in others.
//!
//! The holder counts each key in a *series*: counts with a writer id and a version. Each series costs memory. So when a
//! slot moves from A to B, B *continues* A's series: it writes the next versions under the same id. Stores keep only
//! the highest version of a series. If A were still writing too, the charges of A or of B would be lost.
//!
//! B therefore tracks whether the slot is *exclusive*, which means that all earlier holders have stopped writing:
//!
//! | Event | Effect |
//! | --- | --- |
//! | A closes a slot and hands it off to B | The slot is exclusive at B if it was at A. |
//! | B takes over because A is unreachable | The slot is not exclusive, as A may still be running. |
//! | B receives a change to another holder's series | The slot is no longer exclusive. |
//! | The cluster is [settled](ClusterState::Settled), and no such change came for 3 s | All open slots are exclusive. |
//!
//! B continues series in the slots that are open and exclusive. There is one exception: a nearly full store may also
//! continue them in an open slot that is not exclusive. That is a *forced* continuation.
//!
//! For refunds, this file also remembers the slots in which charges have changed position; see [`MovedCharges`].

use crate::{key::KeyHash, store::slot_mask::SlotMask, units::Nanos};

/// How long a shard must receive no counts from another holder before its slots become exclusive again.
const QUIET_PERIOD: Nanos = Nanos::from_millis(3_000);

/// What a node knows about the other nodes that may have decided its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterState {
    /// The members run mixed releases, and an older one keeps writing its series after a handoff. No series is
    /// continued.
    #[default]
    MixedReleases,
    /// The majority of the cluster is out of reach, and may continue any series that it knows. No series is continued.
    CutOff,
    /// Another node may be deciding this node's keys, or may have counts that have not arrived.
    Unsettled,
    /// Every node that has decided this node's keys has stopped or is a member, and no slot is moving.
    Settled,
    /// Like `Settled`, and there is no other member.
    Alone,
}

/// Whether the store will soon have to evict counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum MemoryPressure {
    Normal,
    NearlyFull,
}

/// The state of one shard's slots. The two fields that every check reads come first.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(in crate::store) struct Slots {
    open: SlotMask,
    /// The slots in which another store may now continue this store's series. Before its next write there, this store
    /// must *retire* those series: make them read-only, and take a new writer id. The shard adds a slot here when it
    /// closes the slot or becomes [`ClusterState::CutOff`], for example.
    pub(in crate::store) pending_retirement: SlotMask,
    /// Closing a slot leaves it exclusive, so that the handoff can pass the exclusivity on to the next holder.
    exclusive: SlotMask,
    pub(in crate::store) moved_charges: MovedCharges,
    /// The end of the [`QUIET_PERIOD`] after another holder's counts last arrived for an open slot.
    contested_until: Nanos,
    /// Whether a continuation was forced since [`Self::take_forced_continuation`] was last called.
    has_forced_continuation: bool,
    /// False while the cluster is [`ClusterState::MixedReleases`], or this store is [`ClusterState::CutOff`].
    is_continuation_allowed: bool,
    /// Whether a counter in an open slot may have several series. If so, adding them up could free memory.
    pub(in crate::store) may_have_multiple_series: bool,
}

impl Slots {
    pub(super) fn all_open() -> Self {
        Self {
            open: SlotMask::ALL,
            ..Self::default()
        }
    }

    // Opening and closing.

    pub(in crate::store) const fn open_slots(&self) -> SlotMask {
        self.open
    }

    #[inline]
    pub(in crate::store) fn is_open(&self, key: KeyHash) -> bool {
        self.open.contains(key)
    }

    /// Whether a key's slot is closed, with no retirement pending and no exclusivity left to pass on.
    pub(in crate::store) fn is_fully_closed(&self, key: KeyHash) -> bool {
        !self.is_open(key) && !self.pending_retirement.contains(key) && !self.is_exclusive(key)
    }

    pub(in crate::store) const fn open(&mut self, slots: SlotMask) {
        self.open.insert(slots);
        // While the slots were closed, their counters may have received series from several stores.
        self.may_have_multiple_series = true;
    }

    pub(super) const fn close(&mut self, slots: SlotMask) {
        self.open.remove(slots);
    }

    // Exclusivity.

    pub(in crate::store) fn is_exclusive(&self, key: KeyHash) -> bool {
        self.exclusive.contains(key)
    }

    /// Ends the exclusivity of the closed slots among `slots`, and returns those that had it.
    pub(in crate::store) const fn release_exclusive(&mut self, slots: SlotMask) -> SlotMask {
        let released = slots.intersection(self.exclusive).without(self.open);
        self.exclusive.remove(released);
        released
    }

    /// Makes each closed slot among `slots` exclusive if its previous holder has `released` it, and otherwise not.
    pub(in crate::store) const fn accept_exclusive(&mut self, slots: SlotMask, released: SlotMask) {
        let closed = slots.without(self.open);
        self.exclusive.remove(closed);
        if self.is_continuation_allowed {
            self.exclusive.insert(closed.intersection(released));
        }
    }

    pub(in crate::store) const fn clear_exclusive(&mut self, slots: SlotMask) {
        self.exclusive.remove(slots);
    }

    /// Records that another holder has changed its series of a key.
    pub(in crate::store) fn record_other_holder(&mut self, now: Nanos, key: KeyHash) {
        self.exclusive.remove(SlotMask::of(key));
        if self.is_open(key) {
            self.contested_until = now.saturating_add(QUIET_PERIOD);
        }
    }

    pub(super) fn set_cluster_state(&mut self, now: Nanos, state: ClusterState) {
        self.is_continuation_allowed =
            !matches!(state, ClusterState::MixedReleases | ClusterState::CutOff);
        // `Settled` and `Alone` also end the exclusivity of closed slots. No handoff is under way to pass it on.
        self.exclusive = match state {
            ClusterState::MixedReleases | ClusterState::CutOff => SlotMask::NONE,
            ClusterState::Settled if now >= self.contested_until => self.open,
            ClusterState::Alone => self.open,
            ClusterState::Unsettled | ClusterState::Settled => self.exclusive,
        };
    }

    // Continuation.

    pub(in crate::store) const fn is_continuation_allowed(&self) -> bool {
        self.is_continuation_allowed
    }

    /// The slots in which this store may continue series: normally those that are open and exclusive. A slot must also
    /// have no retirement pending.
    ///
    /// A nearly full store does not require exclusivity. Its alternative is to evict a counter, which loses the whole
    /// count. A forced continuation loses at most the last charges of an unreachable holder.
    ///
    /// Such a loss is also unlikely. In a partition, the nodes on the minority side become [`ClusterState::CutOff`].
    /// They then stop writing their old series and continue none, which leaves those series to the majority.
    pub(in crate::store) const fn continuable(&self, pressure: MemoryPressure) -> SlotMask {
        let permitted = match pressure {
            MemoryPressure::NearlyFull if self.is_continuation_allowed => SlotMask::ALL,
            MemoryPressure::NearlyFull | MemoryPressure::Normal => self.exclusive,
        };
        permitted
            .intersection(self.open)
            .without(self.pending_retirement)
    }

    /// Records that a series of `key` is being continued. That is forced if the slot is not exclusive.
    pub(in crate::store) fn record_continuation(&mut self, key: KeyHash) {
        self.has_forced_continuation |= !self.is_exclusive(key);
    }

    /// Whether a continuation was forced since the last call.
    pub(in crate::store) fn take_forced_continuation(&mut self) -> bool {
        std::mem::take(&mut self.has_forced_continuation)
    }
}

/// The slots in which charges may have changed position within their counters.
///
/// A check reports where it put its charge, such as in which time slice, and a refund subtracts from there. When a
/// series is retired or added to another series, its charges can end up in a different slice. A refund of an earlier
/// charge can then no longer rely on the reported position.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::store) struct MovedCharges {
    slots: SlotMask,
    /// The last time that charges moved in any slot.
    last_moved_at: Nanos,
}

impl MovedCharges {
    pub(in crate::store) fn record(&mut self, now: Nanos, key: KeyHash) {
        self.slots.insert(SlotMask::of(key));
        self.last_moved_at = now;
    }

    /// Whether a charge that was made to `key` at `charged_at` may have moved since.
    pub(in crate::store) fn may_include(&self, key: KeyHash, charged_at: Nanos) -> bool {
        self.slots.contains(key) && charged_at < self.last_moved_at
    }
}

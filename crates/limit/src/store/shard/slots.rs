//! Tracks what this store may write in each of a shard's 64 *slots* (ranges of keys).
//!
//! A slot is *open* while this store is its *holder*, which decides its checks. The holder counts each key in a
//! *series*: versioned counts under a writer id. Each series costs memory, so a new holder *continues* the previous
//! holder's series: it writes on under the same id. Stores keep only the highest version, so if both holders wrote the
//! series, the charges of one would be lost.
//!
//! A holder therefore continues series only in an *exclusive* slot, where all earlier holders are known to have
//! stopped writing:
//!
//! | Event | Effect |
//! | --- | --- |
//! | A closes a slot and hands it off to B | The slot is exclusive at B if it was at A. |
//! | B takes over because A is unreachable | The slot is not exclusive, as A may still be running. |
//! | B receives a change to another holder's series | The slot is no longer exclusive. |
//! | The cluster is [settled](ClusterState::Settled), and no such change came for 3 s | All open slots are exclusive. |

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
    /// The slots whose series this store must *retire* (turn into read-only copies) before its next write there.
    pub(in crate::store) pending_retirement: SlotMask,
    /// A closed slot stays exclusive until the handoff passes that on.
    exclusive: SlotMask,
    pub(in crate::store) moved_charges: MovedCharges,
    /// Until then, counts of another holder may still be arriving.
    contested_until: Nanos,
    /// Whether a lack of memory has made the shard continue a series in a slot that was not exclusive.
    has_forced_continuation: bool,
    /// False while the cluster is [`ClusterState::MixedReleases`], or this store is [`ClusterState::CutOff`].
    is_continuation_allowed: bool,
    /// Whether an open slot may have a counter with several series, so that combining them could free memory.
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

    /// The slots in which this store may continue series: normally those that are open and exclusive.
    ///
    /// A nearly full store waives exclusivity, because an eviction would lose a whole count, while a *forced*
    /// continuation loses at most an unreachable holder's last charges. The risk is small: only the majority of a
    /// cluster may continue series, and a holder retires its series when it notices that it has lost the majority.
    pub(in crate::store) const fn continuable(&self, pressure: MemoryPressure) -> SlotMask {
        let permitted = match pressure {
            MemoryPressure::NearlyFull if self.is_continuation_allowed => SlotMask::ALL,
            MemoryPressure::NearlyFull | MemoryPressure::Normal => self.exclusive,
        };
        permitted
            .intersection(self.open)
            .without(self.pending_retirement)
    }

    pub(in crate::store) fn record_continuation(&mut self, key: KeyHash) {
        self.has_forced_continuation |= !self.is_exclusive(key);
    }

    /// Whether a continuation was forced since the last call.
    pub(in crate::store) fn take_forced_continuation(&mut self) -> bool {
        std::mem::take(&mut self.has_forced_continuation)
    }
}

/// The slots in which series were retired or summed. That can move a charge to another position in its counter, such
/// as another time slice, so a refund can no longer rely on the position that the check reported.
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

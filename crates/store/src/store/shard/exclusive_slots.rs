//! Tracks, for each of a shard's 64 slots, whether this store may write another store's counts.
//!
//! A slot is *open* in its owner, and *closed* in all other stores.
//!
//! Each series costs memory. So when a slot moves from A to B, B continues A's series: it writes the next versions
//! under the same id. If A were still writing too, the charges of A or of B would be lost. B must therefore know that
//! the slot is exclusive.
//!
//! A planned handoff passes exclusivity on like a token, while the slot is closed in both stores:
//!
//! 1. A calls `close`, and then `release_exclusive`. A will *retire* its series (make them read-only, and take a new
//!    writer id) before it writes in the slot again.
//! 2. B calls `accept_exclusive`, and then `open`.
//!
//! If B takes over because A is unreachable, it gets no token. The slot becomes exclusive only once the cluster has
//! settled, as the `compaction` module decides. It stops being exclusive whenever another owner's counts arrive.
//!
//! [`Slots::continuable`] draws the conclusion. The slots also carry a note for refunds; see [`MovedCharges`].

use tollgate_limit::{KeyHash, Nanos};

use crate::store::slot_mask::SlotMask;

/// How long a shard must receive no counts from another owner before its slots become exclusive again.
const QUIET_PERIOD: Nanos = Nanos::from_millis(3_000);

/// Whether the store will soon have to evict counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum MemoryPressure {
    Normal,
    NearlyFull,
}

/// The state of one shard's slots. Every check reads `open` and `pending_retirement`, so `repr(C)` keeps them first.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(in crate::store) struct Slots {
    open: SlotMask,
    /// The slots whose series this store must retire before its next write there, because another store may now
    /// continue them. The shard and the replication code add slots, and `retirement::run_pending` removes them.
    pub(in crate::store) pending_retirement: SlotMask,
    /// The slots in which all earlier owners have stopped. A closed slot is in here only during a handoff.
    exclusive: SlotMask,
    pub(in crate::store) moved_charges: MovedCharges,
    /// The end of the [`QUIET_PERIOD`] after another owner's counts last arrived for an open slot.
    quiet_period_end: Nanos,
    /// Whether a continuation was forced since [`Self::take_forced_continuation`] was last called.
    has_forced_continuation: bool,
    /// False while the cluster runs mixed releases, or this store is cut off from the majority.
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

    pub(in crate::store) fn is_exclusive(&self, key: KeyHash) -> bool {
        self.exclusive.contains(key)
    }

    /// Step 1 of a handoff: ends the exclusivity of the closed slots among `slots`, and returns those that had it.
    pub(in crate::store) const fn release_exclusive(&mut self, slots: SlotMask) -> SlotMask {
        let released = slots.intersection(self.exclusive).without(self.open);
        self.exclusive.remove(released);
        released
    }

    /// Step 2: makes each closed slot among `slots` exclusive if its previous owner has `released` it, and else not.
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

    /// Records that another owner has changed its series of a key.
    pub(in crate::store) fn record_other_owner(&mut self, now: Nanos, key: KeyHash) {
        self.exclusive.remove(SlotMask::of(key));
        if self.is_open(key) {
            self.quiet_period_end = now.saturating_add(QUIET_PERIOD);
        }
    }

    /// Whether another owner's counts have arrived within the last [`QUIET_PERIOD`].
    pub(in crate::store) fn hears_other_owner(&self, now: Nanos) -> bool {
        now < self.quiet_period_end
    }

    /// Records that a counter of `key` has received a series from one more writer.
    pub(in crate::store) fn record_new_series(&mut self, key: KeyHash) {
        self.may_have_multiple_series |= self.is_open(key);
    }

    /// Makes all open slots exclusive, and no closed one. Call it only while no handoff is under way.
    pub(in crate::store) const fn make_open_slots_exclusive(&mut self) {
        self.exclusive = self.open;
    }

    pub(in crate::store) const fn allow_continuation(&mut self) {
        self.is_continuation_allowed = true;
    }

    pub(in crate::store) const fn forbid_continuation(&mut self) {
        self.is_continuation_allowed = false;
        self.exclusive = SlotMask::NONE;
    }

    pub(in crate::store) const fn is_continuation_allowed(&self) -> bool {
        self.is_continuation_allowed
    }

    /// The slots in which this store may continue series: those that are open and exclusive, with no retirement
    /// pending.
    ///
    /// A nearly full store does not require exclusivity, unless the cluster's state forbids all continuation. Such
    /// a *forced* continuation loses at most the last charges of an unreachable owner. The alternative is to evict a
    /// counter, which loses the whole count.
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

//! Chooses the writer ids under which one shard replicates its counts.
//!
//! Every store keeps only the highest version under each id, so two stores must never write one key under the same id
//! at the same time.
//!
//! All slots start with the same id, but a slot's id can change on its own. There are two reasons for a change. Say
//! that A has counted 50 under id 7:
//!
//! - A hands the slot off to B, which goes on writing under id 7. If A counts there again, it uses id 8.
//! - A drops its counts. Starting from zero under id 7 would overwrite the 50 in other stores, so A uses id 8.
//!
//! Only a counter that is never folded uses the slot's id as it is. Any other takes its *salt* from it, and adds the
//! time at which its series began: see [`span`](tollgate_limit::series::span).

use tollgate_limit::{
    KeyHash, Nanos,
    series::{
        FINAL_VERSION,
        span::{Author, Tick},
    },
};

use crate::store::{
    SLOTS_PER_SHARD,
    cell::{self, Role, remote::OwnedSeries, total},
    slot_mask::{SlotMask, position_in_shard},
};

/// The highest version at which another store may go on writing a series. The margin leaves that store 2^40 versions
/// for its writes. It also excludes a series at [`FINAL_VERSION`], which has been ended for good.
const MAX_CONTINUED_VERSION: u64 = FINAL_VERSION - (1 << 40);
/// Raising a version by this much overtakes every copy of a series, even one that this store has not received. An owner
/// makes far fewer writes between two updates of its replicas.
pub(in crate::store) const VERSION_STEP: u64 = 1 << 20;

#[derive(Debug)]
pub(in crate::store) struct WriterIds {
    /// A slot's id is this plus the slot's epoch. Each run of a node starts from its own 64-bit boot id, so the ids of
    /// two stores are very unlikely to meet.
    base: u64,
    /// How often each slot's id has changed. Allocated on first use.
    epochs: Option<Box<[u32; SLOTS_PER_SHARD]>>,
    /// See [`Self::shared_tick`].
    tick: Option<Tick>,
}

impl WriterIds {
    pub(super) const fn starting_at(base: u64) -> Self {
        Self {
            base,
            epochs: None,
            tick: None,
        }
    }

    pub(in crate::store) fn of_slot(&self, key: KeyHash) -> u64 {
        let epochs = self.epochs.as_ref();
        let epoch = epochs.and_then(|epochs| epochs.get(position_in_shard(key)));
        self.base.wrapping_add(epoch.copied().map_or(0, u64::from))
    }

    /// Spreads the slot's id over the high bits, by Fibonacci hashing.
    pub(super) fn salt(&self, key: KeyHash) -> u64 {
        self.of_slot(key).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// The tick of new series in exclusive slots. It normally stays the same, so that a counter that is dropped and
    /// created again replaces its copy on the replicas.
    pub(super) fn shared_tick(&mut self, now: Tick) -> Tick {
        *self.tick.get_or_insert(now)
    }

    /// Call this when the shared tick may lie in the span of a sum: one has arrived, or a slot has opened.
    pub(in crate::store) const fn leave_tick(&mut self) {
        self.tick = None;
    }

    pub(in crate::store) fn of_cell(&self, key: KeyHash, cell: &[u64]) -> u64 {
        match cell::role(cell) {
            Role::Total => self.of_total(key, cell),
            Role::Remote | Role::Tombstone => cell::writer(cell),
        }
    }

    /// The id of this store's counts in `total`, the stored counter of `key`.
    pub(in crate::store) fn of_total(&self, key: KeyHash, total: &[u64]) -> u64 {
        total::explicit_writer(total).unwrap_or_else(|| self.of_slot(key))
    }

    /// Gives `slots` new ids.
    pub(in crate::store) fn advance(&mut self, slots: SlotMask) {
        let epochs = self
            .epochs
            .get_or_insert_with(|| Box::new([0; SLOTS_PER_SHARD]));
        for (position, epoch) in epochs.iter_mut().enumerate() {
            if slots.overlaps(SlotMask::at(position)) {
                *epoch = epoch.wrapping_add(1);
            }
        }
    }

    /// Gives every slot a new id.
    pub(super) const fn advance_all(&mut self) {
        self.base = self.base.wrapping_add(1);
    }

    /// The bytes allocated on the heap.
    pub(super) fn bytes(&self) -> usize {
        self.epochs.as_deref().map_or(0, size_of_val)
    }
}

/// Whether the next owner can go on writing a series: an owner wrote it, and it has enough versions left.
pub(in crate::store) const fn is_owner_series(writer: u64, version: u64) -> bool {
    !Author::Standby.has_begun(writer) && version <= MAX_CONTINUED_VERSION
}

/// A version above that of any copy of a series whose writer has stopped. It is the sum of three numbers:
///
/// - The version that this store has, say 100.
/// - [`VERSION_STEP`]. The writer may have crashed at version 105, and a replica that has 105 would ignore 101.
/// - The milliseconds since the last charge. Another store may have taken the series over after 1 s, and then crashed
///   too. If this store comes after 5 s, its 5,000 beats that store's 1,000.
///
/// The result is capped at the highest version that exists.
pub(in crate::store) fn version_above_copies(stopped: &OwnedSeries, now: Nanos) -> u64 {
    let idle_for = now.saturating_sub(stopped.borrowed().local_updated_at(now));
    let step = VERSION_STEP.saturating_add(idle_for.ceil_millis());
    stopped.version.saturating_add(step).min(FINAL_VERSION)
}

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
//! Those are the ids of a holder. A standby that charges a key in the holder's place writes a *failover series*, under
//! an id with a tag that every store can recognise.

use crate::{
    key::KeyHash,
    series::FINAL_VERSION,
    store::{
        SLOTS_PER_SHARD,
        cell::{foreign::OwnedSeries, total},
        slot_mask::{SlotMask, position_in_shard},
    },
    units::Nanos,
};

/// The top 16 bits of a failover series' writer id. A holder's id may have these bits by chance. Its series is then
/// treated as a failover series. The next holder keeps it beside its own for a while, and no counts are lost.
const FAILOVER_TAG: u64 = 0xfa11 << 48;
const TAG_MASK: u64 = 0xffff << 48;
/// The highest version at which another store may go on writing a series. The margin leaves that store 2^40 versions
/// for its writes. It also excludes a series at [`FINAL_VERSION`], which has been ended for good.
const MAX_CONTINUED_VERSION: u64 = FINAL_VERSION - (1 << 40);
/// Raising a version by this much overtakes every copy of a series, even one that this store has not received. A holder
/// makes far fewer writes between two updates of its replicas.
pub(in crate::store) const VERSION_STEP: u64 = 1 << 20;

#[derive(Debug)]
pub(in crate::store) struct WriterIds {
    /// A slot's id is this plus the slot's epoch. Each run of a node starts from its own 64-bit boot id, so the ids of
    /// two stores are very unlikely to meet.
    base: u64,
    /// How often each slot's id has changed. Allocated on first use.
    epochs: Option<Box<[u32; SLOTS_PER_SHARD]>>,
}

impl WriterIds {
    pub(super) const fn starting_at(base: u64) -> Self {
        Self { base, epochs: None }
    }

    /// The id under which this store counts a key as its holder.
    pub(in crate::store) fn as_holder(&self, key: KeyHash) -> u64 {
        let epochs = self.epochs.as_ref();
        let epoch = epochs.and_then(|epochs| epochs.get(position_in_shard(key)));
        self.base.wrapping_add(epoch.copied().map_or(0, u64::from))
    }

    /// The id under which this store counts a key as a standby.
    pub(super) fn as_standby(&self, key: KeyHash) -> u64 {
        FAILOVER_TAG | (self.as_holder(key) & !TAG_MASK)
    }

    /// Whether `writer` is one of this store's two current ids for a key.
    pub(in crate::store) fn is_local(&self, key: KeyHash, writer: u64) -> bool {
        writer == self.as_holder(key) || writer == self.as_standby(key)
    }

    /// The id of this store's counts in `total`, the stored counter of `key`. A counter records an explicit id if this
    /// store writes it as a standby or has taken its series over. Otherwise the slot's id applies.
    pub(in crate::store) fn of_total(&self, key: KeyHash, total: &[u64]) -> u64 {
        total::explicit_writer(total).unwrap_or_else(|| self.as_holder(key))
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

/// Whether the next holder can go on writing a series: a holder wrote it, and it has enough versions left.
pub(in crate::store) const fn is_holder_series(writer: u64, version: u64) -> bool {
    writer & TAG_MASK != FAILOVER_TAG && version <= MAX_CONTINUED_VERSION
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

//! Tracks a store's *tenure* of each *slot* (range of keys): whether it is the only store that still writes there.
//!
//! A store is a slot's *holder* while it decides the slot's checks. The slot is then *open* in that store, and
//! otherwise *closed*. The holder counts each key in a *series*: versioned counts under a writer id. Each series costs
//! memory, so a new holder *continues* the previous holder's series, that is, writes on under the same id. Stores keep
//! only the highest version, so if both holders wrote the series, the charges of one would be lost.
//!
//! A holder therefore continues series only in an *exclusive* slot, which all earlier holders are known to have closed:
//!
//! | Event | Effect |
//! | --- | --- |
//! | A closes a slot and hands it off to B | The slot is exclusive at B if it was at A. |
//! | B takes over because A is unreachable | The slot is not exclusive, as A may still be running. B starts its own series. |
//! | B receives a change to another holder's series | The slot is no longer exclusive. |
//! | The cluster is [settled](ClusterState::Settled), and no such change came for 3 s | All open slots are exclusive. |
//!
//! A standby that charges a key in a closed slot is not a holder. It writes a *failover series*, which has a tagged
//! writer id, is never continued, and does not affect exclusivity.
//!
//! There is one exception: a store that is about to evict also continues series in slots that are not exclusive. That
//! can lose an unreachable holder's last charges. To limit the loss, a store that is [cut off](ClusterState::CutOff)
//! from the majority stops writing its series, and counts in new ones.

use crate::{series::FINAL_VERSION, units::Nanos};

/// How long a shard must receive no counts from another holder before its slots become exclusive again.
const QUIET_PERIOD: Nanos = Nanos::from_millis(3_000);

/// The top 16 bits of a failover series' writer id. A holder's id may have these bits by chance. Its series is then
/// treated as a failover series, which takes memory for longer but loses no counts.
const FAILOVER_TAG: u64 = 0xfa11 << 48;
const TAG_MASK: u64 = 0xffff << 48;
/// A series above this version has been finalized (set to [`FINAL_VERSION`]), or has too few versions left to be
/// continued.
const MAX_CONTINUED_VERSION: u64 = FINAL_VERSION - (1 << 40);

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

/// The state of one shard's slots. Each mask has one bit per slot.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(in crate::store) struct Tenure {
    /// The slots whose series this store must *retire* (turn into read-only copies) before its next write there.
    pub(in crate::store) closing: u64,
    /// The exclusive slots. A closed slot stays exclusive until the handoff passes that on.
    pub(super) exclusive: u64,
    /// The slots in which series were retired or summed. That can move a charge to another position in its counter, so
    /// a refund can no longer rely on the position that the check reported.
    with_moved_charges: u64,
    /// The last time that charges moved in any slot.
    charges_moved_at: Nanos,
    /// Until then, counts of another holder may still be arriving.
    contested_until: Nanos,
    /// Whether a lack of memory has made the shard continue a series in a slot that was not exclusive.
    pub(super) has_forced_continuation: bool,
    /// False while the cluster is [`ClusterState::MixedReleases`], or this store is [`ClusterState::CutOff`].
    pub(super) may_continue_series: bool,
    /// Whether an open slot may have a counter with several series, so that combining them could free memory.
    pub(super) may_compact: bool,
}

impl Tenure {
    pub(super) fn handle_cluster(&mut self, now: Nanos, state: ClusterState, open_slots: u64) {
        self.may_continue_series =
            !matches!(state, ClusterState::MixedReleases | ClusterState::CutOff);
        self.exclusive = match state {
            ClusterState::MixedReleases | ClusterState::CutOff => 0,
            ClusterState::Settled if now >= self.contested_until => open_slots,
            ClusterState::Alone => open_slots,
            ClusterState::Unsettled | ClusterState::Settled => self.exclusive,
        };
    }

    /// Records that a series of another holder has changed in a slot.
    pub(super) const fn handle_other_holder(&mut self, now: Nanos, slot_bit: u64, open_slots: u64) {
        self.exclusive &= !slot_bit;
        if open_slots & slot_bit != 0 {
            self.contested_until = now.saturating_add(QUIET_PERIOD);
        }
    }

    pub(super) const fn record_moved_charges(&mut self, now: Nanos, slot_bit: u64) {
        self.with_moved_charges |= slot_bit;
        self.charges_moved_at = now;
    }

    /// Whether a charge that was made in this slot at `charged_at` may have moved since.
    pub(in crate::store) fn may_have_moved_since(&self, slot_bit: u64, charged_at: Nanos) -> bool {
        self.with_moved_charges & slot_bit != 0 && charged_at < self.charges_moved_at
    }
}

/// The id under which a store counts in a closed slot, given its id for the open slot.
pub(in crate::store) const fn failover_writer(writer: u64) -> u64 {
    FAILOVER_TAG | (writer & !TAG_MASK)
}

/// Whether a series was written by a slot's holder, and can be continued by the next one.
pub(super) const fn is_holder_series(writer: u64, version: u64) -> bool {
    writer & TAG_MASK != FAILOVER_TAG && version <= MAX_CONTINUED_VERSION
}

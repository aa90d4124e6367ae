//! Tracks when a store must stop writing its *series* (versioned counts of one key), and when it may write another's.
//!
//! A store *holds* a *slot* (range of keys) while it decides the slot's checks. The slot is then
//! *open* in that store, and otherwise *closed*. Each series costs memory, so a new holder
//! continues the previous holder's. That is safe only while a series has one writer at a time:
//!
//! 1. A store that closes a slot *retires* its series there: it keeps them as copies, and never
//!    writes them again. What it counts in a closed slot, during failover, goes to a *failover
//!    series* with a tagged writer id. Afterwards the store seals that series with `LAST_VERSION`.
//! 2. A store continues a series only in an *exclusive* slot, which every earlier holder is known
//!    to have closed. A handoff passes exclusivity on. A takeover after a failure does not, since
//!    the old holder may still be running.
//!
//! The majority of a cluster may take a lost node for stopped. So a store that is [cut off](ClusterState::CutOff) from it
//! retires all its series, as if it had stopped, and counts in new ones.
//!
//! A received change to any series but a failover series shows that another holder exists, and ends
//! the slot's exclusivity. [`ClusterState::Settled`] makes all open slots exclusive, once none has
//! received such a change for `QUIET_PERIOD`.

use crate::{series::LAST_VERSION, units::Nanos};

/// How long a shard must receive no counts from another holder before its slots become exclusive again.
const QUIET_PERIOD: Nanos = Nanos::from_millis(3_000);

/// The top 16 bits of a failover series' writer id. A holder's id may have them by chance. That
/// loses no counts: its series is not continued, but is added to another once it is sealed or idle.
const FAILOVER_TAG: u64 = 0xfa11 << 48;
const TAG_MASK: u64 = 0xffff << 48;
/// A series above this version is final, or has too few versions left to be continued.
const MAX_CONTINUED_VERSION: u64 = LAST_VERSION - (1 << 40);

/// What a node knows about the other nodes that may have decided its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterState {
    /// A member runs a release that keeps writing its series after a handoff. No series is continued.
    #[default]
    Mixed,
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
    /// Slots that were closed, and whose series have yet to be retired. That waits for the next write or sweep, so
    /// that it does not delay the handoff.
    pub(in crate::store) closing: u64,
    pub(super) exclusive: u64,
    /// Slots in which a counter was *rebuilt* (its series were retired or summed), and the last
    /// time that happened. Refunds need this, as a rebuild can move a charge within its counter.
    rebuilt: u64,
    rebuilt_at: Nanos,
    /// Until then, counts of another holder may still be arriving.
    contested_until: Nanos,
    /// Whether a lack of memory has made the shard continue a series in a slot that was not exclusive.
    pub(super) was_forced: bool,
    /// False while the cluster is [`ClusterState::Mixed`], or this store is [`ClusterState::CutOff`].
    pub(super) is_enabled: bool,
    /// Whether an open slot may have a counter with several series.
    pub(super) may_compact: bool,
}

impl Tenure {
    pub(super) fn handle_cluster(&mut self, now: Nanos, state: ClusterState, open_slots: u64) {
        self.is_enabled = !matches!(state, ClusterState::Mixed | ClusterState::CutOff);
        self.exclusive = match state {
            ClusterState::Mixed | ClusterState::CutOff => 0,
            ClusterState::Settled if now >= self.contested_until => open_slots,
            ClusterState::Alone => open_slots,
            ClusterState::Unsettled | ClusterState::Settled => self.exclusive,
        };
    }

    /// Records that a series of another holder has changed in `slot`.
    pub(super) const fn handle_other_holder(&mut self, now: Nanos, slot: u64, open_slots: u64) {
        self.exclusive &= !slot;
        if open_slots & slot != 0 {
            self.contested_until = now.saturating_add(QUIET_PERIOD);
        }
    }

    pub(super) const fn handle_rebuilt(&mut self, now: Nanos, slot: u64) {
        self.rebuilt |= slot;
        self.rebuilt_at = now;
    }

    /// Whether a counter in `slot` may have been rebuilt after a charge at `charged_at`.
    pub(in crate::store) fn was_rebuilt_since(&self, slot: u64, charged_at: Nanos) -> bool {
        self.rebuilt & slot != 0 && charged_at < self.rebuilt_at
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

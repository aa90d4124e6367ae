//! Publishes the handoff state of every slot to checks. Reading a held slot costs one atomic load.
//!
//! Each slot has one 32-bit [`SlotWord`]. It has the [`SlotState`], the member to which checks are relayed (the
//! *recipient*), and the member from which this node has a complete replica (the *source*). Members are stored as
//! indices into a [`PeerTable`]. There is one writer, so updates need no compare-and-swap.

use std::sync::{
    PoisonError, RwLock,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use tollgate_limit::{NodeId, SLOT_COUNT, SlotId, SlotSet};
use tollgate_wire::identity::BootId;

use crate::placement::MAX_MEMBERS;

/// Whether this node holds a slot, and if not, what a check does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// This node holds the slot and decides its checks.
    Held,
    /// This node does not hold the slot. Checks go to the owner that the placement names.
    NotHeld,
    /// This node owns the slot and awaits its counters. A check waits as long as its deadline allows.
    Awaiting,
    /// The counters are late. This node decides on its replica, and marks the responses degraded.
    Overdue,
    /// Checks are relayed to this member, which holds the slot.
    HandedOff(NodeId),
}

/// The state of every slot. All threads read it, and only [`Handoff`](crate::Handoff) writes it. A slot becomes held
/// only after the counter store is ready to decide its checks.
pub struct SlotStates {
    words: Box<[AtomicU32]>,
    /// One bit for each slot, set if it is held. Unlike `words`, this is small enough to stay in the CPU's cache.
    held: Box<[AtomicU64]>,
    peers: PeerTable,
}

/// A [`SlotState`] to *publish*: to show to checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NewState {
    Held,
    NotHeld,
    Awaiting,
    Overdue,
    /// Becomes [`SlotState::HandedOff`]. It also names the process, so that relaying stops when it exits.
    RelayTo(NodeId, BootId),
}

impl SlotStates {
    /// Whether this node holds a slot. Costs one atomic load.
    #[must_use]
    pub fn holds(&self, slot: SlotId) -> bool {
        self.held_bit(slot)
            .is_some_and(|(bits, bit)| bits.load(Ordering::Acquire) & bit != 0)
    }

    /// The state of a slot.
    #[must_use]
    pub fn state(&self, slot: SlotId) -> SlotState {
        if self.holds(slot) {
            return SlotState::Held;
        }
        let word = self.word(slot);
        match word.state() {
            HELD => SlotState::Held,
            AWAITING => SlotState::Awaiting,
            OVERDUE => SlotState::Overdue,
            HANDED_OFF => {
                let recipient = self.peers.node(word.recipient());
                recipient.map_or(SlotState::NotHeld, SlotState::HandedOff)
            }
            _not_held => SlotState::NotHeld,
        }
    }

    /// Whether this node has a complete replica of a slot from that boot of its owner.
    #[must_use]
    pub fn has_complete_replica(&self, slot: SlotId, owner: BootId) -> bool {
        self.peers.boot(self.word(slot).source()) == Some(owner)
    }

    /// Publishes the state of slots. An overdue slot does not return to `Awaiting`, because the store is already
    /// deciding it.
    pub(super) fn set(&self, slots: &SlotSet, state: &NewState) {
        let (state, recipient) = match state {
            NewState::Held => (HELD, PeerIndex::NONE),
            NewState::NotHeld => (NOT_HELD, PeerIndex::NONE),
            NewState::Awaiting => (AWAITING, PeerIndex::NONE),
            NewState::Overdue => (OVERDUE, PeerIndex::NONE),
            NewState::RelayTo(node, boot) => match self.peers.insert(node, *boot) {
                // The peer table is full, so checks get `NotOwner` instead of being relayed.
                PeerIndex::NONE => (NOT_HELD, PeerIndex::NONE),
                recipient => (HANDED_OFF, recipient),
            },
        };
        // The bit is set before the word and cleared after it, so `holds` and `state` always agree.
        if state == HELD {
            self.update_held(slots, |bits, bit| bits | bit);
        }
        self.update(slots, |word| {
            if state == AWAITING && word.state() == OVERDUE {
                return word;
            }
            word.with_state(state, recipient)
        });
        if state != HELD {
            self.update_held(slots, |bits, bit| bits & !bit);
        }
    }

    /// Records that the replicas of `slots` from that process are complete.
    pub(super) fn set_replica(&self, slots: &SlotSet, node: &NodeId, boot: BootId) {
        let source = self.peers.insert(node, boot);
        self.update(slots, |word| word.with_source(source));
    }

    pub(super) fn clear_replica(&self, slots: &SlotSet) {
        self.update(slots, |word| word.with_source(PeerIndex::NONE));
    }

    /// Clears every reference to a process, and frees its index.
    pub(super) fn remove_peer(&self, node: &NodeId, boot: BootId) {
        let Some(peer) = self.peers.find(node, boot) else {
            return;
        };
        for word in &self.words {
            update_word(word, |word| word.without_peer(peer));
        }
        self.peers.remove(peer);
    }

    fn word(&self, slot: SlotId) -> SlotWord {
        let word = self.words.get(slot.index());
        SlotWord(word.map_or(NOT_HELD, |word| word.load(Ordering::Acquire)))
    }

    /// The element of `held` that has a slot's bit, and the mask of that bit.
    fn held_bit(&self, slot: SlotId) -> Option<(&AtomicU64, u64)> {
        Some((self.held.get(slot.index() / 64)?, 1 << (slot.index() % 64)))
    }

    fn update_held(&self, slots: &SlotSet, with: impl Fn(u64, u64) -> u64) {
        for (bits, bit) in slots.iter().filter_map(|slot| self.held_bit(slot)) {
            bits.store(with(bits.load(Ordering::Relaxed), bit), Ordering::Release);
        }
    }

    fn update(&self, slots: &SlotSet, with: impl Fn(SlotWord) -> SlotWord) {
        for slot in slots.iter() {
            if let Some(word) = self.words.get(slot.index()) {
                update_word(word, &with);
            }
        }
    }
}

impl std::fmt::Debug for SlotStates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let held = self
            .words
            .iter()
            .filter(|word| SlotWord(word.load(Ordering::Relaxed)).state() == HELD);
        write!(f, "SlotStates({} held)", held.count())
    }
}

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            words: (0..SLOT_COUNT).map(|_| AtomicU32::new(NOT_HELD)).collect(),
            held: (0..SLOT_COUNT / 64).map(|_| AtomicU64::new(0)).collect(),
            peers: PeerTable::default(),
        }
    }
}

/// Skips the write if nothing changes, which keeps the cache line shared with readers.
fn update_word(word: &AtomicU32, with: impl Fn(SlotWord) -> SlotWord) {
    let old = SlotWord(word.load(Ordering::Acquire));
    let new = with(old);
    if new != old {
        word.store(new.0, Ordering::Release);
    }
}

/// One slot's state in bits 0-2, its recipient in bits 3-15, and its source in bits 16-28.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SlotWord(u32);

impl SlotWord {
    const STATE_MASK: u32 = 0b111;
    const RECIPIENT_SHIFT: u32 = 3;
    const RECIPIENT_MASK: u32 = PeerIndex::MASK << Self::RECIPIENT_SHIFT;
    const SOURCE_SHIFT: u32 = 16;
    const SOURCE_MASK: u32 = PeerIndex::MASK << Self::SOURCE_SHIFT;

    const fn state(self) -> u32 {
        self.0 & Self::STATE_MASK
    }

    const fn recipient(self) -> PeerIndex {
        PeerIndex::from_bits(self.0 >> Self::RECIPIENT_SHIFT)
    }

    const fn source(self) -> PeerIndex {
        PeerIndex::from_bits(self.0 >> Self::SOURCE_SHIFT)
    }

    const fn with_state(self, state: u32, recipient: PeerIndex) -> Self {
        let rest = self.0 & !(Self::STATE_MASK | Self::RECIPIENT_MASK);
        Self(rest | state | (recipient.0 << Self::RECIPIENT_SHIFT))
    }

    const fn with_source(self, source: PeerIndex) -> Self {
        let rest = self.0 & !Self::SOURCE_MASK;
        Self(rest | (source.0 << Self::SOURCE_SHIFT))
    }

    fn without_peer(mut self, peer: PeerIndex) -> Self {
        if self.state() == HANDED_OFF && self.recipient() == peer {
            self = self.with_state(NOT_HELD, PeerIndex::NONE);
        }
        if self.source() == peer {
            self = self.with_source(PeerIndex::NONE);
        }
        self
    }
}

// The values of `SlotWord::state`, one for each `SlotState`.
const NOT_HELD: u32 = 0;
const HELD: u32 = 1;
const AWAITING: u32 = 2;
const OVERDUE: u32 = 3;
const HANDED_OFF: u32 = 4;

/// Room for all current members, and for former ones that have yet to be removed.
const MAX_PEERS: usize = 4 * MAX_MEMBERS;

/// An index into the [`PeerTable`], starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PeerIndex(u32);

impl PeerIndex {
    const NONE: Self = Self(0);
    const MASK: u32 = 0x1fff;

    const fn from_bits(bits: u32) -> Self {
        Self(bits & Self::MASK)
    }

    /// `position` is below [`MAX_PEERS`].
    fn at(position: usize) -> Self {
        u32::try_from(position.saturating_add(1)).map_or(Self::NONE, Self)
    }

    fn position(self) -> Option<usize> {
        usize::try_from(self.0.checked_sub(1)?).ok()
    }
}

/// One boot of a member.
#[derive(Debug)]
struct Peer {
    node: NodeId,
    boot: BootId,
}

/// The processes that slot words refer to. An index is reused after its process is removed. A check that races with the
/// reuse may be relayed to the wrong member, which responds `NotOwner`.
#[derive(Debug, Default)]
struct PeerTable {
    entries: RwLock<Vec<Option<Peer>>>,
}

impl PeerTable {
    /// Returns the index of a process and adds it if necessary, or `NONE` if the table is full.
    fn insert(&self, node: &NodeId, boot: BootId) -> PeerIndex {
        if let Some(known) = self.find(node, boot) {
            return known;
        }
        let mut entries = self.entries.write().unwrap_or_else(PoisonError::into_inner);
        let free = entries.iter().position(Option::is_none);
        let free = free.unwrap_or(entries.len());
        if free >= MAX_PEERS {
            return PeerIndex::NONE;
        }
        let peer = Some(Peer {
            node: node.clone(),
            boot,
        });
        match entries.get_mut(free) {
            Some(entry) => *entry = peer,
            None => entries.push(peer),
        }
        PeerIndex::at(free)
    }

    fn find(&self, node: &NodeId, boot: BootId) -> Option<PeerIndex> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let matches = |peer: &Option<Peer>| {
            peer.as_ref()
                .is_some_and(|it| it.node == *node && it.boot == boot)
        };
        entries.iter().position(matches).map(PeerIndex::at)
    }

    fn remove(&self, peer: PeerIndex) {
        let mut entries = self.entries.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = peer.position().and_then(|at| entries.get_mut(at)) {
            *entry = None;
        }
    }

    fn node(&self, peer: PeerIndex) -> Option<NodeId> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let Peer { node, .. } = entries.get(peer.position()?)?.as_ref()?;
        Some(node.clone())
    }

    fn boot(&self, peer: PeerIndex) -> Option<BootId> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let Peer { boot, .. } = entries.get(peer.position()?)?.as_ref()?;
        Some(*boot)
    }
}

const _: () = assert!(MAX_PEERS < 0x1fff, "every index must fit its field");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_slots_last_published_as_held_are_held() {
        let peer = NodeId::new("n2").unwrap();
        let states = SlotStates::default();
        let is_changed = |slot: SlotId| slot.index().is_multiple_of(3);
        for (published, seen) in [
            (NewState::NotHeld, SlotState::NotHeld),
            (NewState::Awaiting, SlotState::Awaiting),
            (NewState::Overdue, SlotState::Overdue),
            (
                NewState::RelayTo(peer.clone(), BootId(1)),
                SlotState::HandedOff(peer),
            ),
        ] {
            states.set(&SlotSet::all(), &NewState::Held);
            states.set(&SlotSet::from_fn(is_changed), &published);
            for slot in SlotSet::all().iter() {
                let expected = match is_changed(slot) {
                    true => (false, seen.clone()),
                    false => (true, SlotState::Held),
                };
                assert_eq!((states.holds(slot), states.state(slot)), expected);
            }
        }
    }
}

//! The handoff state of every *slot* (partition of the keys), which each check reads with one atomic load.
//!
//! Each slot has one 32-bit word: its [`SlotState`] in bits 0-2, the member that it was given to (the *recipient*) in
//! bits 3-15, and the member from which this node has a complete replica (the *source*) in bits 16-28. Members are
//! stored as indices into a [`PeerTable`]. There is one writer, so updates need no compare-and-swap.

use std::sync::{
    PoisonError, RwLock,
    atomic::{AtomicU32, Ordering},
};

use tollgate_limit::{NodeId, SLOT_COUNT, SlotId, SlotSet};
use tollgate_wire::identity::BootId;

use crate::placement::MAX_MEMBERS;

/// Whether this node *holds* a slot (has its live counters and decides its checks), and if not, what a check does.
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
/// only after the store has opened it.
pub struct SlotStates {
    words: Box<[AtomicU32]>,
    peers: PeerTable,
}

/// A [`SlotState`] to *publish*: to show to checks. `HandedOff` also names the process, so that its end can clear the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NewState {
    Held,
    NotHeld,
    Awaiting,
    Overdue,
    HandedOff(NodeId, BootId),
}

impl SlotStates {
    /// Whether this node holds a slot. Costs one atomic load.
    #[must_use]
    pub fn holds(&self, slot: SlotId) -> bool {
        self.word(slot) & STATE == HELD
    }

    /// The state of a slot.
    #[must_use]
    pub fn state(&self, slot: SlotId) -> SlotState {
        let word = self.word(slot);
        match word & STATE {
            HELD => SlotState::Held,
            AWAITING => SlotState::Awaiting,
            OVERDUE => SlotState::Overdue,
            HANDED_OFF => {
                let to = self
                    .peers
                    .node(PeerIndex::from_bits(word >> RECIPIENT_SHIFT));
                to.map_or(SlotState::NotHeld, SlotState::HandedOff)
            }
            _no => SlotState::NotHeld,
        }
    }

    /// Whether this node has a complete replica of a slot from that process of its owner.
    #[must_use]
    pub fn has_complete_replica(&self, slot: SlotId, owner: BootId) -> bool {
        let source = PeerIndex::from_bits(self.word(slot) >> SOURCE_SHIFT);
        self.peers.boot(source) == Some(owner)
    }

    /// Sets the state of slots. An overdue slot does not return to `Awaiting`.
    pub(super) fn set(&self, slots: &SlotSet, state: &NewState) {
        let (bits, to) = match state {
            NewState::Held => (HELD, PeerIndex::NONE),
            NewState::NotHeld => (NOT_HELD, PeerIndex::NONE),
            NewState::Awaiting => (AWAITING, PeerIndex::NONE),
            NewState::Overdue => (OVERDUE, PeerIndex::NONE),
            NewState::HandedOff(node, boot) => match self.peers.insert(node, *boot) {
                // The peer table is full, so checks get `NotOwner` instead of being relayed.
                PeerIndex::NONE => (NOT_HELD, PeerIndex::NONE),
                to => (HANDED_OFF, to),
            },
        };
        self.update(slots, |word| {
            let stays = bits == AWAITING && word & STATE == OVERDUE;
            if stays {
                return word;
            }
            word & !(STATE | PEER << RECIPIENT_SHIFT) | bits | to.bits() << RECIPIENT_SHIFT
        });
    }

    /// Records that the replicas of `slots` from that process are complete.
    pub(super) fn set_replica(&self, slots: &SlotSet, node: &NodeId, boot: BootId) {
        let source = self.peers.insert(node, boot);
        self.update(slots, |word| {
            word & !(PEER << SOURCE_SHIFT) | source.bits() << SOURCE_SHIFT
        });
    }

    pub(super) fn clear_replica(&self, slots: &SlotSet) {
        self.update(slots, |word| word & !(PEER << SOURCE_SHIFT));
    }

    /// Clears every reference to a process, and frees its index.
    pub(super) fn remove_peer(&self, node: &NodeId, boot: BootId) {
        let Some(peer) = self.peers.find(node, boot) else {
            return;
        };
        for word in &self.words {
            let clear = |mut word: u32| {
                if word & STATE == HANDED_OFF
                    && PeerIndex::from_bits(word >> RECIPIENT_SHIFT) == peer
                {
                    word &= !(STATE | PEER << RECIPIENT_SHIFT);
                }
                if PeerIndex::from_bits(word >> SOURCE_SHIFT) == peer {
                    word &= !(PEER << SOURCE_SHIFT);
                }
                word
            };
            update_word(word, clear);
        }
        self.peers.remove(peer);
    }

    #[cfg(test)]
    pub(super) fn overdue(&self) -> SlotSet {
        SlotSet::from_fn(|slot| self.state(slot) == SlotState::Overdue)
    }

    fn word(&self, slot: SlotId) -> u32 {
        let word = self.words.get(slot.index());
        word.map_or(NOT_HELD, |word| word.load(Ordering::Acquire))
    }

    fn update(&self, slots: &SlotSet, with: impl Fn(u32) -> u32) {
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
            .filter(|word| word.load(Ordering::Relaxed) & STATE == HELD);
        write!(f, "SlotStates({} held)", held.count())
    }
}

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            words: (0..SLOT_COUNT).map(|_| AtomicU32::new(NOT_HELD)).collect(),
            peers: PeerTable::default(),
        }
    }
}

/// Skips the store if nothing changes, which keeps the cache line shared with readers.
fn update_word(word: &AtomicU32, with: impl Fn(u32) -> u32) {
    let old = word.load(Ordering::Acquire);
    let new = with(old);
    if new != old {
        word.store(new, Ordering::Release);
    }
}

/// The mask of the [`SlotState`], and its values.
const STATE: u32 = 0b111;
const NOT_HELD: u32 = 0;
const HELD: u32 = 1;
const AWAITING: u32 = 2;
const OVERDUE: u32 = 3;
const HANDED_OFF: u32 = 4;

/// The mask of a peer index, and the positions of the recipient and of the replica's source.
const PEER: u32 = PeerIndex::MASK;
const RECIPIENT_SHIFT: u32 = 3;
const SOURCE_SHIFT: u32 = 16;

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

    const fn bits(self) -> u32 {
        self.0
    }

    fn at(position: usize) -> Self {
        let number = u32::try_from(position)
            .ok()
            .and_then(|at| at.checked_add(1));
        match number {
            Some(number) if number <= Self::MASK => Self(number),
            Some(_) | None => Self::NONE,
        }
    }

    fn position(self) -> Option<usize> {
        usize::try_from(self.0.checked_sub(1)?).ok()
    }
}

/// A member and its *boot*: one run of its process.
type Peer = (NodeId, BootId);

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
        let peer = Some((node.clone(), boot));
        match entries.get_mut(free) {
            Some(entry) => *entry = peer,
            None => entries.push(peer),
        }
        PeerIndex::at(free)
    }

    fn find(&self, node: &NodeId, boot: BootId) -> Option<PeerIndex> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let matches =
            |peer: &Option<Peer>| peer.as_ref().is_some_and(|p| p.0 == *node && p.1 == boot);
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
        let (node, _) = entries.get(peer.position()?)?.as_ref()?;
        Some(node.clone())
    }

    fn boot(&self, peer: PeerIndex) -> Option<BootId> {
        let entries = self.entries.read().unwrap_or_else(PoisonError::into_inner);
        let (_, boot) = entries.get(peer.position()?)?.as_ref()?;
        Some(*boot)
    }
}

const _: () = assert!(MAX_PEERS < 0x1fff, "every index must fit its field");

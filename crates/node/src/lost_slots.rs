//! Tracks the *slots* (groups of keys) that have lost every copy of their counters, so that responses say `degraded`.
//!
//! Say that A owns a slot and crashes before its standby B has copied it. The slot's counts restart from zero, and
//! clients must be told. B detects this and announces a `Loss`, which names A's *boot* (run of its process) and the
//! slots. Every member records the loss, because the slots may move. Responses for those slots are then marked as
//! degraded for the limit's window, but for at most [`MARKED_FOR`].
//!
//! If A was only partitioned, it returns with its counters, which cancels the loss. A peer that missed the return would
//! keep announcing the loss. So a node that sees A rejoin announces a *tombstone*: a loss without slots, which overrides
//! the original. A boot's *generation* rises each time it rejoins, which tells one loss of that boot from the next.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use tollgate_cluster::{MINORITY_TIMEOUT, SlotState, SlotStates};
use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::{
    identity::{Identity, Phase},
    peer::{Loss, MemberStatus},
};

use crate::view::View;

/// The longest that a loss marks its slots: five minutes. A node in a minority marks its responses equally long.
const MARKED_FOR: Nanos = MINORITY_TIMEOUT;
/// A peer may see a crash before this node does. If this node still sees the process after this long, it drops the loss.
const DETECTION_SKEW: Nanos = Nanos::from_millis(10_000);

/// The losses that this node has detected or received from its peers.
#[derive(Debug, Default)]
pub(crate) struct LostSlots {
    /// No loss applies after this instant, so a healthy node takes no lock.
    end: AtomicU64,
    entries: RwLock<Vec<Entry>>,
    /// Slots whose owner disappeared while this node had their counters. Say that C replicates a slot from A. A fails,
    /// and its successor B fails before C has copied the slot from B. The slot is not lost, because C has A's copy.
    /// A slot stays in this set while [`is_still_replica`] is true.
    surviving: Mutex<SlotSet>,
}

#[derive(Debug)]
struct Entry {
    loss: Loss,
    /// The local time at which `loss.age` was correct.
    recorded_at: Nanos,
    /// Whether the loss marks its slots. False while the lost process is still in this node's view of the membership.
    applies: bool,
}

impl Entry {
    const fn is_tombstone(&self) -> bool {
        self.loss.slots.is_empty()
    }

    fn age(&self, now: Nanos) -> Nanos {
        let since_recorded = now.saturating_sub(self.recorded_at);
        self.loss.age.saturating_add(since_recorded)
    }

    /// Checks whether the lost member is back with its counters.
    fn review(&self, now: Nanos, view: &View, has_restored: impl Fn(&Identity) -> bool) -> Review {
        let Some(member) = joined_member(view, &self.loss).filter(|_| !self.is_tombstone()) else {
            return Review::Keep;
        };
        let is_same_process = member.boot == self.loss.boot;
        let has_rejoined = member.generation > self.loss.generation;
        if is_same_process && has_rejoined {
            // The process went down and came back with its counters. Tell the peers that missed its return.
            return Review::Tombstone;
        }
        let is_obsolete = if is_same_process {
            // A peer saw the process go down, but this node still has not.
            self.age(now) >= DETECTION_SKEW
        } else {
            // The node has restarted. If it has restored its counters from disk, it tells every peer so itself.
            has_restored(member)
        };
        if is_obsolete {
            Review::Remove
        } else {
            Review::Keep
        }
    }
}

/// What becomes of an entry.
enum Review {
    Keep,
    Tombstone,
    Remove,
}

impl LostSlots {
    /// Whether a counter of this slot, with a window of this length, may lack counts.
    #[inline]
    pub(crate) fn affects(&self, now: Nanos, slot: SlotId, window: impl Fn() -> Nanos) -> bool {
        now.as_nanos() < self.end.load(Ordering::Relaxed)
            && self.entries.read().iter().any(|entry| {
                entry.applies
                    && entry.loss.slots.contains(slot)
                    && entry.age(now) < window().min(MARKED_FOR)
            })
    }

    /// The number of marked slots, and the members that were lost with them.
    pub(crate) fn summary(&self) -> (usize, Vec<NodeId>) {
        let (mut slots, mut nodes) = (SlotSet::new(), Vec::new());
        for entry in self.entries.read().iter().filter(|entry| entry.applies) {
            slots.extend(&entry.loss.slots);
            nodes.push(entry.loss.node.clone());
        }
        (slots.len(), nodes)
    }

    /// All known losses, with their current ages.
    pub(crate) fn all(&self, now: Nanos) -> Vec<Loss> {
        let entries = self.entries.read();
        let aged = entries.iter().map(|entry| {
            let mut loss = entry.loss.clone();
            loss.age = entry.age(now);
            loss
        });
        aged.collect()
    }

    /// Adds losses, keeping one entry per boot.
    ///
    /// A loss of a higher generation replaces the entry. So does a tombstone of the same or a higher generation.
    /// Any other loss adds its slots to the entry, unless the entry is a tombstone.
    pub(crate) fn merge(&self, now: Nanos, losses: Vec<Loss>, view: &View) {
        let mut entries = self.entries.write();
        for loss in losses {
            let end = now.saturating_add(MARKED_FOR.saturating_sub(loss.age));
            self.end.fetch_max(end.as_nanos(), Ordering::Relaxed);
            let new = Entry {
                loss,
                recorded_at: now,
                applies: false,
            };
            insert(&mut entries, new);
        }
        update_applies(&mut entries, view);
    }

    /// Drops expired losses, cancels those whose member is back with its counters, and returns the new tombstones.
    /// `has_restored` tells whether a restarted member has restored its counters from disk.
    pub(crate) fn update(
        &self,
        now: Nanos,
        view: &View,
        has_restored: impl Fn(&Identity) -> bool,
    ) -> Vec<Loss> {
        let mut tombstones = Vec::new();
        if self.entries.read().is_empty() {
            return tombstones;
        }
        let mut entries = self.entries.write();
        entries.retain_mut(|entry| {
            let age = entry.age(now);
            match entry.review(now, view, &has_restored) {
                Review::Keep => {}
                Review::Tombstone => {
                    (entry.loss.slots, entry.loss.age, entry.recorded_at) =
                        (SlotSet::new(), age, now);
                    tombstones.push(entry.loss.clone());
                }
                Review::Remove => return false,
            }
            age < MARKED_FOR
        });
        update_applies(&mut entries, view);
        tombstones
    }

    /// Finds the slots that were lost with each member that is in `last` but not in `view`.
    ///
    /// A slot is lost if this node should have its counters and does not. Say that A disappears. This node is the
    /// standby for A's slots 1 and 2, but has finished copying only slot 1. It then reports slot 2 as lost.
    ///
    /// `awaited_from` gives the slots that a member has yet to hand off to this node, and `copied_from` those of which
    /// this node has a complete replica from that member.
    /// Call this before the handoff state machine applies `view` to `states`.
    pub(crate) fn detect(
        &self,
        last: &View,
        view: &View,
        states: &SlotStates,
        awaited_from: impl Fn(&NodeId) -> SlotSet,
        copied_from: impl Fn(&Identity) -> SlotSet,
    ) -> Vec<Loss> {
        let mut surviving = self.surviving.lock();
        let mut losses = Vec::new();
        for member in last.members.iter().filter(|it| !is_running(view, it)) {
            // First, remember which of the member's slots have survived on this node.
            let (owned, awaited) = (owned_by(last, member), awaited_from(&member.node));
            let copied = copied_from(member);
            let has_counters =
                |slot: &SlotId| copied.contains(*slot) || has_taken_over(states, *slot);
            let at_risk = owned.iter().chain(awaited.iter());
            surviving.extend(&at_risk.filter(has_counters).collect());

            // Then, lost = the slots expected on this node - those that have survived, now or in an earlier call.
            let watched = owned
                .iter()
                .filter(|slot| must_detect_loss(last, view, *slot));
            let expected_here: SlotSet = watched.chain(awaited.iter()).collect();
            let lost = expected_here.without(&surviving);
            if !lost.is_empty() {
                losses.push(Loss::new(member, lost));
            }
        }
        *surviving = surviving
            .iter()
            .filter(|slot| is_still_replica(view, states, *slot))
            .collect();
        // A status message has limited room, so the first loss takes over the slots of any excess ones. The price is
        // that those slots are unmarked when the first loss's member returns, instead of their own.
        while losses.len() > MemberStatus::MAX_ENTRIES
            && let Some(extra) = losses.pop()
        {
            losses[0].slots.extend(&extra.slots);
        }
        losses
    }
}

/// See `merge`. In a full table, a new boot's loss replaces a tombstone or joins the last entry.
fn insert(entries: &mut Vec<Entry>, new: Entry) {
    if let Some(known) = entries.iter_mut().find(|it| it.loss.boot == new.loss.boot) {
        let (known_generation, generation) = (known.loss.generation, new.loss.generation);
        if generation > known_generation || (new.is_tombstone() && generation == known_generation) {
            *known = new;
        } else if !known.is_tombstone() {
            known.loss.slots.extend(&new.loss.slots);
        }
    } else if entries.len() < MemberStatus::MAX_ENTRIES {
        entries.push(new);
    } else if let Some(tombstone) = entries.iter_mut().find(|it| it.is_tombstone()) {
        *tombstone = new;
    } else if let Some(last) = entries.last_mut() {
        last.loss.slots.extend(&new.loss.slots);
    }
}

fn update_applies(entries: &mut [Entry], view: &View) {
    for entry in entries {
        let is_present =
            joined_member(view, &entry.loss).is_some_and(|it| it.boot == entry.loss.boot);
        entry.applies = !is_present && !entry.is_tombstone();
    }
}

/// The member with the id of a loss, unless it is joining and so has yet to contribute its counters.
fn joined_member<'a>(view: &'a View, loss: &Loss) -> Option<&'a Identity> {
    let member = view.member(&loss.node);
    member.filter(|it| it.phase != Phase::Joining)
}

/// Whether this node replicates the slot, or has become its owner and does not decide it yet.
fn is_still_replica(view: &View, states: &SlotStates, slot: SlotId) -> bool {
    view.own.is_some_and(|own| {
        let is_taking_over = view.placement.owner(slot) == Some(own) && !states.holds(slot);
        view.placement.is_replica(slot, own) || is_taking_over
    })
}

fn owned_by(view: &View, member: &Identity) -> SlotSet {
    match view.placement.index_of(&member.node) {
        Some(index) => SlotSet::from_fn(|slot| view.placement.owner(slot) == Some(index)),
        None => SlotSet::new(),
    }
}

/// Whether this node decides the slot (`Held`), or has since handed it off to another member (`HandedOff`).
fn has_taken_over(states: &SlotStates, slot: SlotId) -> bool {
    matches!(
        states.state(slot),
        SlotState::Held | SlotState::HandedOff(_)
    )
}

fn is_running(view: &View, member: &Identity) -> bool {
    view.peer(&member.node)
        .is_some_and(|it| it.boot == member.boot)
}

/// Whether this node is responsible for detecting the loss of a slot whose owner is gone: it is the
/// standby, or the standby was lost too and this node is the new owner.
fn must_detect_loss(last: &View, view: &View, slot: SlotId) -> bool {
    let standby = last.placement.standby(slot);
    if standby.is_some() && standby == last.own {
        return true;
    }
    let standby = standby.and_then(|it| last.peer(last.placement.member(it)?));
    !standby.is_some_and(|it| is_running(view, it))
        && view.own.is_some()
        && view.placement.owner(slot) == view.own
}

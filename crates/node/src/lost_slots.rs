//! A *slot* (a group of keys) can lose every copy of its counters. Its responses must then say `degraded`.
//!
//! A slot is lost when its owner disappears and the node that should have a replica has none. That
//! node announces a `Loss`: the owner's process and the slots. Every member records it, because the
//! slots may move. It marks their responses for the limit's window, at most [`MARKED_FOR`].
//!
//! The owner may return with its counters, as after a partition, which cancels the loss. Some peers
//! may miss the return and keep announcing the loss. So a node that sees the process rejoin
//! announces a *tombstone*: a loss without slots, which overrides the original.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use tollgate_cluster::{Hold, MINORITY_TIMEOUT, SlotStates};
use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::{
    identity::{Identity, Phase},
    peer::{Loss, MemberStatus},
};

use crate::view::View;

/// The longest that a loss marks its slots.
const MARKED_FOR: Nanos = MINORITY_TIMEOUT;
/// How long this node waits to see a process go down whose loss a peer has announced.
const DETECTION_SKEW: Nanos = Nanos::from_millis(10_000);

/// The losses that this node has detected or received from its peers.
#[derive(Debug, Default)]
pub(crate) struct LostSlots {
    /// No loss applies after this instant, so a healthy node takes no lock.
    end: AtomicU64,
    entries: RwLock<Vec<Entry>>,
    /// Slots whose counters this node had when their owner disappeared. If the next owner fails
    /// before it has sent its own copy, they are not lost. Kept while `is_still_replica` holds.
    inherited: Mutex<SlotSet>,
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

    /// Adds losses, keeping one entry per *boot* (run of a process). A boot's *generation* rises when it rejoins.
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

    /// Drops expired losses and returns the new tombstones. Cancels a loss if its member has the counters:
    /// - The same process has rejoined. The loss becomes a tombstone.
    /// - The same process is still a member after [`DETECTION_SKEW`].
    /// - A new process `has_restored` the counters from disk.
    pub(crate) fn review(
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
            let is_cancelled = match joined_member(view, &entry.loss) {
                Some(_) if entry.is_tombstone() => false,
                Some(member) if member.boot != entry.loss.boot => has_restored(member),
                Some(member) if member.generation > entry.loss.generation => {
                    (entry.loss.slots, entry.loss.age, entry.recorded_at) =
                        (SlotSet::new(), age, now);
                    tombstones.push(entry.loss.clone());
                    false
                }
                Some(_) => age >= DETECTION_SKEW,
                None => false,
            };
            age < MARKED_FOR && !is_cancelled
        });
        update_applies(&mut entries, view);
        tombstones
    }

    /// Finds the slots that were lost with each member that is in `last` but not in `view`.
    ///
    /// The candidates are the member's slots for which this node `should_have_replica`, and those
    /// that it `awaited_from` the member in a handoff. A candidate is lost unless this node holds
    /// it, has handed it on, has fully `copied_from` the member, or has `inherited` it earlier.
    /// Call this before the handoff state machine applies `view` to `states`.
    pub(crate) fn detect(
        &self,
        last: &View,
        view: &View,
        states: &SlotStates,
        awaited_from: impl Fn(&NodeId) -> SlotSet,
        copied_from: impl Fn(&Identity) -> SlotSet,
    ) -> Vec<Loss> {
        let mut inherited = self.inherited.lock();
        let mut losses = Vec::new();
        for member in last.members.iter().filter(|it| !is_running(view, it)) {
            // `states` may have forgotten the copy already, if the member's next boot connected.
            let copied = copied_from(member);
            let has_copy = |slot: SlotId| {
                copied.contains(slot) || matches!(states.hold(slot), Hold::Yes | Hold::Given(_))
            };
            let mut owned = match last.placement.index_of(&member.node) {
                Some(index) => SlotSet::which(|slot| last.placement.owner(slot) == Some(index)),
                None => SlotSet::new(),
            };
            let mut lost: SlotSet = owned
                .iter()
                .filter(|slot| should_have_replica(last, view, *slot))
                .collect();
            let awaited = awaited_from(&member.node);
            lost.extend(&awaited);
            owned.extend(&awaited);
            inherited.extend(&owned.iter().filter(|slot| has_copy(*slot)).collect());
            lost.subtract(&inherited);
            if !lost.is_empty() {
                losses.push(Loss::new(member, lost));
            }
        }
        *inherited = inherited
            .iter()
            .filter(|slot| is_still_replica(view, states, *slot))
            .collect();
        // A status message has limited room, so the first loss takes over the slots of any excess ones.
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
    let member = view.member_or_self(&loss.node);
    member.filter(|it| it.phase != Phase::Joining)
}

/// Whether this node replicates the slot, or has become its owner and does not decide it yet.
fn is_still_replica(view: &View, states: &SlotStates, slot: SlotId) -> bool {
    view.own.is_some_and(|own| {
        let is_taking_over = view.placement.owner(slot) == Some(own) && !states.holds(slot);
        view.placement.is_replica(slot, own) || is_taking_over
    })
}

fn is_running(view: &View, member: &Identity) -> bool {
    view.member(&member.node)
        .is_some_and(|it| it.boot == member.boot)
}

/// Whether this node is responsible for detecting the loss of a slot whose owner is gone: it is the
/// standby, or the standby was lost too and this node is the new owner.
fn should_have_replica(last: &View, view: &View, slot: SlotId) -> bool {
    let standby = last.placement.standby(slot);
    if standby.is_some() && standby == last.own {
        return true;
    }
    let standby = standby.and_then(|it| last.member(last.placement.member(it)?));
    !standby.is_some_and(|it| is_running(view, it))
        && view.own.is_some()
        && view.placement.owner(slot) == view.own
}

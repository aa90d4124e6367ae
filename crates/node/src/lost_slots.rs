//! Tracks the slots that have lost every copy of their counters, so that responses say `degraded`.
//!
//! Say that A owns a slot and crashes before its standby B has copied it. The slot's counts restart from zero, and
//! clients must be told. B detects this and announces a `Loss`, which names A's boot and the slots. Every member
//! records the loss, because the slots may move. Responses for those slots are then marked as degraded for the limit's
//! window, but for at most [`MARKED_FOR`]. A leaving node that runs out of time announces its own loss.
//!
//! If A was only partitioned, it returns with its counters, which cancels the loss. A peer that missed the return would
//! keep announcing the loss. So a node that sees A rejoin announces a *retraction*: a `Loss` without slots, which
//! overrides the original. A's generation jumps each time it rejoins, which tells one loss of A from the next. It also
//! rises by one with each change of phase, so two nodes may announce the same crash with different generations.
//!
//! The table and a status message have room for 32 losses. Further ones are combined in one *overflow* loss, which has
//! all their slots and the age of the newest. No member's return cancels it, so it may mark too much but never too
//! little.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_cluster::{MINORITY_TIMEOUT, SlotState, SlotStates};
use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    peer::{Loss, MemberStatus},
};

use crate::view::{GENERATION_STEP, View};

/// The longest that a loss marks its slots: five minutes.
const MARKED_FOR: Nanos = MINORITY_TIMEOUT;
/// A peer may see a crash before this node does. If this node still sees the process after this long, it drops the
/// loss.
const DETECTION_SKEW: Nanos = Nanos::from_millis(10_000);
/// The `boot` of the overflow loss. Real boot ids are random.
const OVERFLOW_BOOT: BootId = BootId(u64::MAX);

/// The losses that this node has detected or received from its peers.
#[derive(Debug, Default)]
pub(crate) struct LostSlots {
    /// No slot is marked after this instant, so a healthy node takes no lock.
    marked_until: AtomicU64,
    /// The slots of all losses, including retracted ones, until `history_until`.
    history: RwLock<SlotSet>,
    history_until: AtomicU64,
    /// At most one for each boot, and at most [`MemberStatus::MAX_ENTRIES`].
    entries: RwLock<Vec<Entry>>,
    detector: Mutex<LossDetector>,
}

impl LostSlots {
    /// Whether a counter of this slot, with a window of this length, may lack counts.
    #[inline]
    pub(crate) fn affects(&self, now: Nanos, slot: SlotId, window: impl Fn() -> Nanos) -> bool {
        now.as_nanos() < self.marked_until.load(Ordering::Relaxed)
            && self.entries.read().iter().any(|entry| {
                entry.status == Status::Confirmed
                    && entry.loss.slots.contains(slot)
                    && entry.age(now) < window().min(MARKED_FOR)
            })
    }

    /// Whether the slot was lost in the last five minutes, or in a partition that ended since then or still lasts.
    ///
    /// This outlasts [`affects`](Self::affects), because a member returns a moment before its counts do.
    #[inline]
    pub(crate) fn was_lost(&self, now: Nanos, slot: SlotId) -> bool {
        self.has_history(now) && self.history.read().contains(slot)
    }

    /// Keeps [`was_lost`](Self::was_lost) true for another five minutes.
    pub(crate) fn prolong(&self, now: Nanos) {
        if self.has_history(now) {
            let until = now.saturating_add(MARKED_FOR).as_nanos();
            self.history_until.fetch_max(until, Ordering::Relaxed);
        }
    }

    #[inline]
    fn has_history(&self, now: Nanos) -> bool {
        now.as_nanos() < self.history_until.load(Ordering::Relaxed)
    }

    /// The number of marked slots, and the members that were lost with them.
    pub(crate) fn summary(&self) -> (usize, Vec<NodeId>) {
        let (mut slots, mut nodes) = (SlotSet::new(), Vec::new());
        for entry in self.entries.read().iter() {
            if entry.status == Status::Confirmed {
                slots.extend(&entry.loss.slots);
                nodes.push(entry.loss.node.clone());
            }
        }
        (slots.len(), nodes)
    }

    /// All known losses and retractions, with their current ages.
    pub(crate) fn all(&self, now: Nanos) -> Vec<Loss> {
        let entries = self.entries.read();
        entries.iter().map(|entry| entry.to_loss(now)).collect()
    }

    /// Finds the slots that were lost with the members that are in `before` but not in `after`: see
    /// [`LossDetector::detect`]. Call this before the handoff state machine applies `after` to `states`.
    pub(crate) fn detect(
        &self,
        before: &View,
        after: &View,
        states: &SlotStates,
        awaited_from: impl Fn(&NodeId) -> SlotSet,
        copied_from: impl Fn(&Identity) -> SlotSet,
    ) -> Vec<Loss> {
        let change = ViewChange {
            before,
            after,
            states,
        };
        let mut losses = self
            .detector
            .lock()
            .detect(&change, awaited_from, copied_from);
        while losses.len() > MemberStatus::MAX_ENTRIES
            && let Some(excess) = losses.pop()
        {
            losses[0] = overflow(losses[0].clone(), &excess);
        }
        losses
    }

    /// Records losses and retractions that this node has detected or received.
    pub(crate) fn merge(&self, now: Nanos, losses: Vec<Loss>, view: &View) {
        let mut entries = self.entries.write();
        let mut history = self.history.write();
        if !self.has_history(now) {
            *history = SlotSet::new();
        }
        for loss in losses {
            history.extend(&loss.slots);
            let marked_until = now.saturating_add(MARKED_FOR.saturating_sub(loss.age));
            for until in [&self.marked_until, &self.history_until] {
                until.fetch_max(marked_until.as_nanos(), Ordering::Relaxed);
            }
            insert(&mut entries, now, loss);
        }
        drop(history);
        for entry in entries.iter_mut() {
            entry.update_status(view);
        }
    }

    /// Drops expired losses, cancels those whose member is back with its counters, and returns the new retractions.
    /// `has_restored` tells whether a restarted member has restored its counters from disk.
    pub(crate) fn update(
        &self,
        now: Nanos,
        view: &View,
        has_restored: impl Fn(&Identity) -> bool,
    ) -> Vec<Loss> {
        let mut retractions = Vec::new();
        if self.entries.read().is_empty() {
            return retractions;
        }
        self.entries.write().retain_mut(|entry| {
            match entry.fate(now, view, &has_restored) {
                Fate::Keep => entry.update_status(view),
                Fate::Retract => {
                    entry.retract(now);
                    retractions.push(entry.to_loss(now));
                }
                Fate::Remove => return false,
            }
            entry.age(now) < MARKED_FOR
        });
        retractions
    }
}

/// Adds a loss or a retraction, or merges it into the entry for the same boot.
fn insert(entries: &mut Vec<Entry>, now: Nanos, loss: Loss) {
    let new = Entry::new(now, loss);
    if let Some(known) = entries.iter_mut().find(|it| it.loss.boot == new.loss.boot) {
        known.merge(now, new);
    } else if entries.len() < MemberStatus::MAX_ENTRIES {
        entries.push(new);
    } else if let Some(retraction) = entries.iter_mut().find(|it| it.is_retracted()) {
        *retraction = new;
    } else if !new.is_retracted() {
        // The table is full of losses. If none is the overflow loss yet, the first one becomes it.
        let at = entries.iter().position(Entry::is_overflow).unwrap_or(0);
        entries[at] = Entry::new(now, overflow(entries[at].to_loss(now), &new.loss));
    }
}

/// Combines two losses in the overflow loss. Its `node` serves only for warnings.
fn overflow(mut loss: Loss, other: &Loss) -> Loss {
    loss.boot = OVERFLOW_BOOT;
    loss.age = loss.age.min(other.age);
    loss.slots.extend(&other.slots);
    loss
}

#[derive(Debug)]
struct Entry {
    loss: Loss,
    /// The local time at which `loss.age` was correct.
    recorded_at: Nanos,
    status: Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// The lost process is still a member in this node's view, so the slots are not marked.
    Unconfirmed,
    /// The slots are marked.
    Confirmed,
    /// The process has returned. The entry has no slots, and stays only to override late announcements of the loss.
    Retracted,
}

/// What becomes of an entry, given who is a member now.
enum Fate {
    Keep,
    Retract,
    Remove,
}

impl Entry {
    const fn new(now: Nanos, loss: Loss) -> Self {
        let status = if loss.slots.is_empty() {
            Status::Retracted
        } else {
            Status::Unconfirmed
        };
        Self {
            loss,
            recorded_at: now,
            status,
        }
    }

    fn is_retracted(&self) -> bool {
        self.status == Status::Retracted
    }

    fn is_overflow(&self) -> bool {
        self.loss.boot == OVERFLOW_BOOT
    }

    fn age(&self, now: Nanos) -> Nanos {
        let since_recorded = now.saturating_sub(self.recorded_at);
        self.loss.age.saturating_add(since_recorded)
    }

    fn to_loss(&self, now: Nanos) -> Loss {
        let mut loss = self.loss.clone();
        loss.age = self.age(now);
        loss
    }

    /// The member with the lost node's id, unless it is joining and so has yet to contribute its counters.
    fn joined_member<'a>(&self, view: &'a View) -> Option<&'a Identity> {
        let member = view.member(&self.loss.node);
        member.filter(|it| it.phase != Phase::Joining)
    }

    /// Such a member is about to stop anyway, so its loss need not wait for gossip, which can be many seconds late.
    fn was_lost_while_leaving(&self, member: &Identity) -> bool {
        member.phase == Phase::Leaving && member.generation == self.loss.generation
    }

    fn fate(&self, now: Nanos, view: &View, has_restored: impl Fn(&Identity) -> bool) -> Fate {
        if self.is_retracted() || self.is_overflow() || NodeMutant::LossNeverRetracted.is_active() {
            return Fate::Keep;
        }
        let Some(member) = self.joined_member(view) else {
            return Fate::Keep;
        };
        if member.boot != self.loss.boot {
            // The node has restarted. If it has restored its counters from disk, it tells every peer so itself.
            if has_restored(member) {
                Fate::Remove
            } else {
                Fate::Keep
            }
        } else if member.generation.saturating_sub(self.loss.generation) >= GENERATION_STEP {
            // The process went down and came back with its counters. Tell the peers that missed its return.
            Fate::Retract
        } else if member.phase == Phase::Leaving && member.generation > self.loss.generation {
            // The process has begun to hand off its counters since the report, and will be gone before the skew ends.
            Fate::Retract
        } else if self.age(now) >= DETECTION_SKEW && !self.was_lost_while_leaving(member) {
            // A peer saw the process go down, but this node still has not.
            Fate::Remove
        } else {
            Fate::Keep
        }
    }

    /// Merges news about the same boot. Losses add up. Between a loss and a retraction the higher generation wins, and
    /// within a generation the retraction.
    fn merge(&mut self, now: Nanos, mut new: Self) {
        let is_newer = new.loss.generation > self.loss.generation;
        let retracts_this = new.is_retracted() && new.loss.generation == self.loss.generation;
        if self.is_overflow() {
            *self = Self::new(now, overflow(self.to_loss(now), &new.loss));
        } else if is_newer || retracts_this {
            if !new.is_retracted() {
                new.loss.slots.extend(&self.loss.slots);
            }
            *self = new;
        } else if !self.is_retracted() {
            self.loss.slots.extend(&new.loss.slots);
        }
    }

    fn update_status(&mut self, view: &View) {
        if self.is_retracted() {
            return;
        }
        let is_present = self
            .joined_member(view)
            .is_some_and(|it| it.boot == self.loss.boot && !self.was_lost_while_leaving(it));
        self.status = if is_present {
            Status::Unconfirmed
        } else {
            Status::Confirmed
        };
    }

    fn retract(&mut self, now: Nanos) {
        self.loss.slots = SlotSet::new();
        self.loss.age = self.age(now);
        self.recorded_at = now;
        self.status = Status::Retracted;
    }
}

/// Detects which slots lost their counters when a member disappeared.
///
/// No node knows where all copies of a slot are. So each node judges only the slots whose counters it is *expected* to
/// have, and reports such a slot as lost if it does not have them. When member A disappears, this node is expected to
/// have:
///
/// - the slots that A owned and of which this node was the standby;
/// - the slots that A owned and this node now owns, if their standby has disappeared too;
/// - the slots that A was about to hand off to this node.
///
/// Say that this node is the standby for A's slots 1 and 2, but has finished copying only slot 1. It then reports slot
/// 2 as lost. Slot 1 is *rescued*: this node has its counters.
///
/// The detector remembers the rescued slots. Say that slot 1 goes to B, and B fails before this node has copied the
/// slot from B. The slot is still not lost, because this node has the copy from A.
#[derive(Debug, Default)]
struct LossDetector {
    /// The rescued slots that a further failure could affect: see [`ViewChange::is_still_at_risk`].
    rescued: SlotSet,
}

/// Two consecutive views (snapshots of the membership).
struct ViewChange<'a> {
    before: &'a View,
    after: &'a View,
    /// Which slots this node *decided*, that is, answered the checks of, just before the change.
    states: &'a SlotStates,
}

impl LossDetector {
    /// Returns the slots that were lost with each member that has disappeared.
    ///
    /// `awaited_from` gives the slots that a member has yet to hand off to this node, and `copied_from` those of which
    /// this node has a complete replica from that member.
    fn detect(
        &mut self,
        change: &ViewChange<'_>,
        awaited_from: impl Fn(&NodeId) -> SlotSet,
        copied_from: impl Fn(&Identity) -> SlotSet,
    ) -> Vec<Loss> {
        let mut losses = Vec::new();
        for member in change.before.members.iter() {
            if change.is_still_running(member) {
                continue;
            }
            // Of the slots that the member had, note those whose counters are here.
            let owned = change.slots_owned_before(member);
            let awaited = awaited_from(&member.node);
            let copied = copied_from(member);
            for slot in owned.iter().chain(awaited.iter()) {
                if copied.contains(slot) || change.has_decided_here(slot) {
                    self.rescued.insert(slot);
                }
            }

            // A slot is lost if it is expected here, and neither this change nor an earlier one has rescued it.
            let mut expected_here: SlotSet = owned
                .iter()
                .filter(|slot| change.is_responsible_for(*slot))
                .collect();
            expected_here.extend(&awaited);
            let lost = expected_here.without(&self.rescued);
            if !lost.is_empty() {
                losses.push(Loss::new(member, lost));
            }
        }
        let still_at_risk = self
            .rescued
            .iter()
            .filter(|slot| change.is_still_at_risk(*slot));
        self.rescued = still_at_risk.collect();
        losses
    }
}

impl ViewChange<'_> {
    /// Whether the same process of `member` is in the new view.
    fn is_still_running(&self, member: &Identity) -> bool {
        self.after
            .peer(&member.node)
            .is_some_and(|it| it.boot == member.boot)
    }

    fn slots_owned_before(&self, member: &Identity) -> SlotSet {
        let placement = &self.before.placement;
        match placement.index_of(&member.node) {
            Some(index) => SlotSet::from_fn(|slot| placement.owner(slot) == Some(index)),
            None => SlotSet::new(),
        }
    }

    /// Whether this node has the slot's counters because it has been deciding the slot itself.
    ///
    /// That can be so although another member owned the slot. This node may not have handed the slot to that owner yet,
    /// or may have done so a moment ago and still have the counters.
    fn has_decided_here(&self, slot: SlotId) -> bool {
        matches!(
            self.states.state(slot),
            SlotState::Held | SlotState::HandedOff(_)
        )
    }

    /// Whether this node must detect the loss of a slot whose owner has disappeared: it was the standby, or the standby
    /// has disappeared too and this node is the new owner.
    fn is_responsible_for(&self, slot: SlotId) -> bool {
        let placement = &self.before.placement;
        let standby = placement.standby(slot).and_then(|it| placement.member(it));
        if standby == Some(&self.before.identity.node) {
            return true;
        }
        let standby = standby.and_then(|node| self.before.peer(node));
        let is_standby_running = standby.is_some_and(|it| self.is_still_running(it));
        !is_standby_running && self.is_new_owner(slot)
    }

    /// Whether this node replicates the slot in the new view, or owns it there and does not decide it yet. Only then is
    /// its rescue worth remembering. Otherwise this node either decides the slot itself, or will drop its copy.
    fn is_still_at_risk(&self, slot: SlotId) -> bool {
        let is_taking_over = self.is_new_owner(slot) && !self.states.holds(slot);
        let is_replica = self
            .after
            .own
            .is_some_and(|own| self.after.placement.is_replica(slot, own));
        is_replica || is_taking_over
    }

    /// `own` is this node's index in the placement, if it has one.
    fn is_new_owner(&self, slot: SlotId) -> bool {
        self.after.own.is_some() && self.after.placement.owner(slot) == self.after.own
    }
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::Placement;

    use super::*;
    use crate::gossip::tests::identity;

    /// The member whose loss is the first that does not fit in the table.
    const EXCESS: u16 = 32;
    /// The generation of a member that has rejoined since generation 1.
    const REJOINED: u64 = 1 + GENERATION_STEP;
    const WINDOW: Nanos = Nanos::from_millis(60_000);

    fn member(number: u16, generation: u64) -> Identity {
        Identity {
            boot: BootId(u64::from(number) + 1),
            ..identity(&format!("n{number:02}"), generation)
        }
    }

    /// Each member has one slot, with its own number.
    fn slots_of(member: &NodeId) -> SlotSet {
        SlotSet::from_iter([SlotId::new(member.as_str()[1..].parse().unwrap())])
    }

    fn loss(number: u16) -> Loss {
        let member = member(number, 1);
        Loss::new(&member, slots_of(&member.node))
    }

    fn view(members: impl IntoIterator<Item = Identity>) -> View {
        View {
            placement: Placement::new(&[]).into(),
            own: None,
            identity: member(99, 1),
            members: members.into_iter().collect(),
        }
    }

    /// Whether the excess slot is marked, on this node and on a peer that gets this node's losses.
    fn is_marked(lost: &LostSlots, now: Nanos, view: &View) -> [bool; 2] {
        let (peer, announced) = (LostSlots::default(), lost.all(now));
        assert!(announced.len() <= MemberStatus::MAX_ENTRIES);
        peer.merge(now, announced, view);
        [lost, &peer].map(|table| {
            table.update(now, view, |_| true);
            table.affects(now, SlotId::new(EXCESS), || WINDOW)
        })
    }

    #[test]
    fn a_loss_that_overflows_the_table_is_marked_for_its_own_window() {
        let (lost, alone) = (LostSlots::default(), view([]));
        lost.merge(Nanos::ZERO, (0..EXCESS).map(loss).collect(), &alone);
        let at = |second: u64| Nanos::from_millis(second * 1_000);
        lost.merge(at(290), vec![loss(EXCESS)], &alone);
        assert_eq!(is_marked(&lost, at(349), &alone), [true; 2]);
        assert_eq!(is_marked(&lost, at(350), &alone), [false; 2]);
    }

    #[test]
    fn an_excess_loss_outlasts_the_return_of_the_other_members() {
        let (before, alone) = (view((0..=EXCESS).map(|it| member(it, 1))), view([]));
        let states = SlotStates::default();
        let detected =
            LostSlots::default().detect(&before, &alone, &states, slots_of, |_| SlotSet::new());
        assert!(detected.len() <= MemberStatus::MAX_ENTRIES);
        let rejoined = view((0..EXCESS).map(|it| member(it, REJOINED)));
        let restarted = view((0..EXCESS).map(|it| Identity {
            boot: BootId(1_000),
            ..member(it, 2)
        }));
        for losses in [detected, (0..=EXCESS).map(loss).collect()] {
            for returned in [&rejoined, &restarted] {
                let lost = LostSlots::default();
                lost.merge(Nanos::ZERO, losses.clone(), &alone);
                assert_eq!(is_marked(&lost, Nanos::ZERO, returned), [true; 2]);
            }
        }
    }

    #[test]
    fn a_rejoin_retracts_a_loss_and_becoming_active_does_not() {
        for (generation, is_lost) in [(2, true), (REJOINED, false)] {
            let (lost, present) = (LostSlots::default(), view([member(EXCESS, generation)]));
            lost.merge(Nanos::ZERO, vec![loss(EXCESS)], &present);
            lost.update(Nanos::ZERO, &present, |_| false);
            assert_eq!(is_marked(&lost, Nanos::ZERO, &view([])), [is_lost; 2]);
        }
    }

    #[test]
    fn a_later_departure_retracts_a_loss() {
        let mut leaving = member(EXCESS, 2);
        leaving.phase = Phase::Leaving;
        let (lost, present) = (LostSlots::default(), view([leaving]));
        lost.merge(Nanos::ZERO, vec![loss(EXCESS)], &present);
        lost.update(Nanos::ZERO, &present, |_| false);
        assert_eq!(is_marked(&lost, Nanos::ZERO, &view([])), [false; 2]);
    }

    #[test]
    fn the_loss_of_a_leaving_member_does_not_wait_for_gossip() {
        let mut leaving = member(EXCESS, 1);
        leaving.phase = Phase::Leaving;
        let (lost, present) = (LostSlots::default(), view([leaving]));
        lost.merge(Nanos::ZERO, vec![loss(EXCESS)], &present);
        for now in [Nanos::ZERO, DETECTION_SKEW] {
            assert_eq!(is_marked(&lost, now, &present), [true; 2]);
        }
    }

    #[test]
    fn losses_from_before_and_after_a_phase_change_add_up() {
        let later = || Loss::new(&member(EXCESS, 2), loss(0).slots);
        for losses in [vec![loss(EXCESS), later()], vec![later(), loss(EXCESS)]] {
            let lost = LostSlots::default();
            lost.merge(Nanos::ZERO, losses, &view([]));
            assert_eq!(lost.summary().0, 2);
        }
    }
}

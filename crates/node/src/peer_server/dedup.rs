//! Applies each check and each *adjustment* (a refund or rollback) from a peer at most once.
//!
//! Say node A sends check 7 to this node, loses the connection and sends it again. Without a record of the first, the
//! check would be charged twice. So this node keeps a [`CallerHistory`], and answers a known number with its earlier
//! result. A *caller* is whatever numbers the requests: one link (a channel to a peer, which outlives its connections)
//! of one boot (process run). Verdicts are dropped once the caller can no longer retry them. The numbers of adjustments
//! are kept, because a link may resend one minutes later.
//!
//! A request that waited through a pause of this process is *late*. Its caller may have failed over to another node,
//! so applying it here could count it twice. It is rejected, and so is every later copy of it.
//!
//! Keys are partitioned into *slots*, which a *handoff* moves between nodes. [`LocalNode`] stores both the slots that
//! this node holds and the replicas that it keeps as standby. A decision is *degraded* if counts may have been missing.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tollgate_cluster::{Acceptance, Adjustment, AdjustmentWindow, DedupRing, SlotState};
use tollgate_limit::{Change, DecidedBy, Nanos, Verdict};
use tollgate_wire::{
    identity::BootId,
    peer::{Decider, Reply},
};

use super::PeerServer;
use crate::{link::AskGroup, owner::LocalNode};

/// The most callers with a history. Beyond it one is evicted, preferably one without a stream.
const MAX_CALLERS: usize = 1_024;

/// A peer's boot and the number of its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub(super) boot: BootId,
    pub(super) link: u64,
}

/// One arrival of a check or an adjustment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) now: Nanos,
    /// The caller's number for the request, which its retries share.
    pub(super) number: u64,
    /// Whether the request is late. Its caller may have failed over to another node meanwhile.
    pub(super) is_late: bool,
}

/// Why a check was not decided. Nothing was charged.
#[derive(Clone, Copy, Debug)]
pub(super) enum Undecided {
    /// This arrival or an earlier one was late.
    TooLate,
    /// A handoff has just closed one of its slots.
    SlotClosed,
}

/// The recent requests of one caller.
#[derive(Debug)]
pub(super) struct CallerHistory {
    checks: Mutex<DedupRing>,
    adjustments: Arc<Mutex<AdjustmentWindow>>,
}

enum Decided {
    Now { is_degraded: bool },
    Earlier { is_degraded: bool },
}

impl CallerHistory {
    /// Decides a check in slots that this node holds, or repeats its earlier verdicts, into the empty `verdicts`.
    ///
    /// `group` has the check's limits that this node decides together. The [`Decider`] is the part of the reply that
    /// says which node decided, and how. The reply omits it (`None`) for an ordinary first decision by the owner.
    #[inline]
    pub(super) fn decide_as_owner<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        group: AskGroup<'_>,
        verdicts: &mut V,
    ) -> Result<Option<Decider>, Undecided> {
        let (now, asks) = (arrival.now, group.asks);
        let decided = self.decide_once(local, arrival, verdicts, |verdicts| {
            // Test this before deciding. Missing counts could arrive just after the decision, and make it look exact.
            let is_degraded = local.is_degraded(now, asks);
            let is_decided = local.try_decide(now, group, verdicts);
            is_decided.then_some(is_degraded)
        })?;
        Ok(match decided {
            Decided::Now { is_degraded } => {
                local.metrics.decided_for_peers.increment();
                local.decider_as_owner(now, is_degraded, asks, verdicts.as_ref())
            }
            Decided::Earlier { is_degraded } => {
                Some(repeated(local, DecidedBy::Owner, is_degraded))
            }
        })
    }

    /// As [`decide_as_owner`](Self::decide_as_owner), but on this node's replica.
    pub(super) fn decide_as_standby<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        group: AskGroup<'_>,
        is_degraded: bool,
        verdicts: &mut V,
    ) -> Result<Decider, Undecided> {
        let decided = self.decide_once(local, arrival, verdicts, |verdicts| {
            local.decide_on_replica(arrival.now, group.asks, group.mode, verdicts);
            Some(is_degraded)
        })?;
        Ok(match decided {
            Decided::Now { is_degraded } => local.decider(DecidedBy::Standby, is_degraded),
            Decided::Earlier {
                is_degraded: was_degraded,
            } => Decider {
                repeated: true,
                ..local.decider(DecidedBy::Standby, was_degraded || is_degraded)
            },
        })
    }

    /// Decides each request number at most once (INV-DECIDED-ONCE): one lock covers the lookup, the decision and its
    /// record. `decide` returns whether its decision is degraded, or `None` if a slot was closed.
    #[inline]
    fn decide_once<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        verdicts: &mut V,
        decide: impl FnOnce(&mut V) -> Option<bool>,
    ) -> Result<Decided, Undecided> {
        let Arrival { now, number, .. } = arrival;
        let mut checks = self.checks.lock();
        if let Some(is_degraded) = look_up(&checks, number, verdicts) {
            return Ok(Decided::Earlier { is_degraded });
        }
        // `is_too_late` also records a late arrival, so that a later copy is rejected too.
        if checks.is_too_late(now, number, arrival.is_late) {
            local.metrics.too_late.increment();
            return Err(Undecided::TooLate);
        }
        let is_degraded = decide(verdicts).ok_or(Undecided::SlotClosed)?;
        checks.record(now, number, verdicts.as_ref());
        if is_degraded {
            checks.mark_degraded(number);
        }
        Ok(Decided::Now { is_degraded })
    }

    /// Repeats the verdicts of a check that this node has decided before, in place of relaying or rejecting it.
    ///
    /// Returns the [`Decider`] for the reply, or `None` if there is no record of the check. If `by` is the standby,
    /// the reply is degraded: the node to which the check was about to be relayed is counting the same keys.
    pub(super) fn repeat(
        &self,
        local: &LocalNode,
        number: u64,
        by: DecidedBy,
        verdicts: &mut impl Extend<Verdict>,
    ) -> Option<Decider> {
        let is_degraded = look_up(&self.checks.lock(), number, verdicts)?;
        Some(repeated(local, by, is_degraded || by == DecidedBy::Standby))
    }

    /// Records a check as too late, so that it is not charged if it arrives again by another route.
    pub(super) fn reject(&self, local: &LocalNode, now: Nanos, number: u64) {
        let is_late = true;
        let _always_rejected = self.checks.lock().is_too_late(now, number, is_late);
        local.metrics.too_late.increment();
    }

    /// Applies an adjustment unless it is a duplicate. The reply `Done` tells the caller to stop resending. Any other
    /// reply promises that this node never applies this sequence number, so the caller can safely
    /// reroute the adjustment.
    pub(super) fn adjust_once(
        &self,
        server: &PeerServer,
        arrival: Arrival,
        adjustment: &Adjustment,
    ) -> Reply {
        let Arrival { now, number, .. } = arrival;
        let (local, Adjustment { ask, change }) = (&server.local, adjustment);
        let destination = Destination::of(local, adjustment);
        // Held to the end, so that a duplicate is not acknowledged before the adjustment is applied.
        let mut adjustments = self.adjustments.lock();
        let can_apply = destination != Destination::OtherNode && !arrival.is_late;
        // Both calls record a new number, and return the earlier outcome of a known one.
        let acceptance = match can_apply {
            true => adjustments.accept(number),
            false => adjustments.refuse(number),
        };
        match acceptance {
            // Only `accept` returns this.
            Acceptance::Fresh => {}
            // A number that is too old to look up may have been applied, so the caller must not reroute it.
            Acceptance::Repeated | Acceptance::TooOld => return Reply::Done,
            Acceptance::Refused if arrival.is_late => return Reply::TooLate,
            Acceptance::Refused => return server.not_owner(),
        }
        if destination == Destination::Replica {
            local.adjust_replica(now, adjustment);
        } else if !local.store.adjust_if_open(now, ask, *change) {
            // A handoff has just closed the slot, so record the number as refused after all.
            adjustments.mark_refused(number);
            return server.not_owner();
        }
        local.activity.mark_counter_changed();
        if is_rollback(adjustment) {
            // The metric of rollbacks.
            local.metrics.given_back.increment();
        }
        Reply::Done
    }
}

/// Where the charge is that an adjustment changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// The counters that this node holds.
    Store,
    /// The counts that this node made as standby. Only this node can change them, and it reports
    /// the result to the owner.
    Replica,
    OtherNode,
}

impl Destination {
    fn of(local: &LocalNode, adjustment: &Adjustment) -> Self {
        let ask = &adjustment.ask;
        // Any owner can apply a refund, which therefore "outlives the owner". Most rollbacks instead say "undo the
        // charge in time slice 12 of your clock", and are sent only to the node that made the charge. So the
        // arrival of such a rollback shows that the charge was made here.
        let is_for_charge_made_here = !adjustment.suits_any_owner();
        // `has_replica_charges`: this node has charged its replica of the slot, as standby during a failover.
        let is_for_standby_charge =
            || is_rollback(adjustment) && local.unreported.has_replica_charges(ask.key.slot());
        match local.slot_state(std::slice::from_ref(ask)) {
            // This node holds the slot.
            SlotState::Held => Self::Store,
            // This node has stopped waiting for the handoff, so it is only sure to have its own charges.
            SlotState::Overdue if is_for_charge_made_here => Self::Store,
            // Another node holds the slot (`NotHeld`), or has just been handed it by this one (`HandedOff`).
            SlotState::NotHeld | SlotState::HandedOff(_) if is_for_standby_charge() => {
                Self::Replica
            }
            // The charge is on another node. If the handoff to this node is unfinished, the charge may yet arrive.
            SlotState::Awaiting
            | SlotState::Overdue
            | SlotState::NotHeld
            | SlotState::HandedOff(_) => Self::OtherNode,
        }
    }
}

const fn is_rollback(adjustment: &Adjustment) -> bool {
    matches!(adjustment.change, Change::GiveBack { .. })
}

/// Counts a duplicate request, and attributes its earlier decision to this node.
fn repeated(local: &LocalNode, by: DecidedBy, is_degraded: bool) -> Decider {
    local.metrics.repeated.increment();
    Decider {
        repeated: true,
        ..local.decider(by, is_degraded)
    }
}

/// Appends the recorded verdicts of a check, if there are any, and returns whether they were degraded.
#[inline]
fn look_up(checks: &DedupRing, number: u64, out: &mut impl Extend<Verdict>) -> Option<bool> {
    out.extend(checks.verdicts(number)?.iter().copied());
    Some(checks.is_degraded(number))
}

/// The histories of all callers.
#[derive(Debug)]
pub(crate) struct Callers {
    retention: Nanos,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<Caller, Entry>,
    /// The number of lookups so far, as a logical clock.
    lookups: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None` once all of the caller's verdicts have expired.
    history: Option<Arc<CallerHistory>>,
    adjustments: Arc<Mutex<AdjustmentWindow>>,
    last_lookup: u64,
}

impl Entry {
    fn has_stream(&self) -> bool {
        let history = self.history.as_ref();
        history.is_some_and(|history| Arc::strong_count(history) > 1)
    }
}

impl Callers {
    /// Verdicts are kept for `retention`, which should be two check deadlines.
    pub(crate) fn new(retention: Nanos) -> Self {
        Self {
            retention,
            table: Mutex::default(),
        }
    }

    pub(super) fn history(&self, caller: Caller) -> Arc<CallerHistory> {
        let Table { entries, lookups } = &mut *self.table.lock();
        *lookups += 1;
        if entries.len() >= MAX_CALLERS && !entries.contains_key(&caller) {
            evict_one(entries);
        }
        let entry = entries.entry(caller).or_default();
        entry.last_lookup = *lookups;
        let history = entry.history.get_or_insert_with(|| {
            Arc::new(CallerHistory {
                checks: Mutex::new(DedupRing::new(self.retention)),
                adjustments: Arc::clone(&entry.adjustments),
            })
        });
        Arc::clone(history)
    }

    /// Drops the expired verdicts of callers without a stream.
    pub(crate) fn sweep(&self, now: Nanos) {
        for entry in self.table.lock().entries.values_mut() {
            if !entry.has_stream() {
                entry.history.take_if(|it| it.checks.lock().is_idle(now));
            }
        }
    }
}

fn evict_one(entries: &mut BTreeMap<Caller, Entry>) {
    let oldest = entries
        .iter()
        .min_by_key(|(_, entry)| (entry.has_stream(), entry.last_lookup));
    if let Some(caller) = oldest.map(|(caller, _)| *caller) {
        entries.remove(&caller);
    }
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::Acceptance;
    use tollgate_limit::Nanos;
    use tollgate_wire::identity::BootId;

    use super::{Caller, Callers, MAX_CALLERS};

    const RETENTION: Nanos = Nanos::from_millis(100);

    fn on_link(link: u64) -> Caller {
        Caller {
            boot: BootId(1),
            link,
        }
    }

    fn accept(callers: &Callers, caller: u64, sequence: u64) -> Acceptance {
        let history = callers.history(on_link(caller));
        let mut adjustments = history.adjustments.lock();
        adjustments.accept(sequence)
    }

    #[test]
    fn adjustments_are_remembered_after_verdicts_expire() {
        let callers = Callers::new(RETENTION);
        let test_and_record = |callers: &Callers| {
            let history = callers.history(on_link(7));
            let mut checks = history.checks.lock();
            let known = checks.is_too_late(Nanos::ZERO, 1, false);
            checks.is_too_late(Nanos::ZERO, 1, true);
            known
        };
        assert!(!test_and_record(&callers));
        assert_eq!(accept(&callers, 7, 0), Acceptance::Fresh);
        callers.sweep(Nanos::ZERO);
        assert!(test_and_record(&callers));
        callers.sweep(Nanos::from_millis(60_000));
        assert!(!test_and_record(&callers));
        assert_eq!(accept(&callers, 7, 0), Acceptance::Repeated);
    }

    #[test]
    fn callers_are_bounded_and_the_longest_idle_one_is_evicted() {
        let callers = Callers::new(RETENTION);
        let connected = callers.history(on_link(0));
        for caller in 1..=u64::try_from(MAX_CALLERS).unwrap() {
            assert_eq!(accept(&callers, caller, 0), Acceptance::Fresh);
        }
        assert_eq!(callers.table.lock().entries.len(), MAX_CALLERS);
        assert_eq!(connected.adjustments.lock().accept(0), Acceptance::Fresh);
        assert_eq!(
            accept(&callers, 0, 0),
            Acceptance::Repeated,
            "it has a stream"
        );
        assert_eq!(accept(&callers, 2, 0), Acceptance::Repeated);
        assert_eq!(
            accept(&callers, 1, 0),
            Acceptance::Fresh,
            "the longest idle"
        );
    }
}

//! The events of one key in a history, sorted, with the queries that the checks share.

pub(super) mod replication;

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{Nanos, NodeId, Rule};

use self::replication::is_unreplicated;
use super::Evidence;
use crate::history::{Adjustment, AdjustmentKind, Answer, Copied, Fault, Held, History, Response};

/// Within this time of a fault, all but one of the nodes that decide a key mark their responses degraded.
const DETECTION: Nanos = Nanos::from_millis(2_000);

/// One key of a history.
#[derive(Debug)]
pub(super) struct KeyHistory<'a> {
    pub(super) history: &'a History,
    evidence: &'a Evidence,
    pub(super) name: &'a str,
    pub(super) rule: Rule,
    /// The units that all nodes together may admit on credit.
    pub(super) tolerance: u64,
    /// Sorted by arrival.
    pub(super) answers: Vec<&'a Answer>,
    /// The answers that admitted units, sorted by [`Answer::latest`].
    pub(super) admissions: Vec<&'a Answer>,
    /// Sorted by arrival.
    pub(super) adjustments: Vec<&'a Adjustment>,
    pub(super) holds: Vec<&'a Held>,
    pub(super) copies: Vec<&'a Copied>,
    /// The checks for which [`is_unreplicated`] holds. Computed once, since every window needs them.
    pub(super) unreplicated: BTreeSet<u64>,
    /// See [`peak_arrivals`].
    pub(super) peak_arrivals: u64,
    /// The admissions by check.
    by_check: BTreeMap<u64, &'a Answer>,
    /// The answers whose charge was rolled back because another limit refused.
    rolled_back: Vec<&'a Answer>,
}

impl<'a> KeyHistory<'a> {
    pub(super) fn of(
        history: &'a History,
        name: &'a str,
        rule: Rule,
        evidence: &'a Evidence,
    ) -> Self {
        let answers = history.answers.iter().filter(|answer| answer.key == name);
        let mut answers: Vec<_> = answers.collect();
        answers.sort_by_key(|answer| answer.asked);
        let admissions = answers.iter().filter(|answer| answer.admitted() > 0);
        let mut admissions: Vec<_> = admissions.copied().collect();
        admissions.sort_by_key(|answer| answer.latest());
        let adjustments = history
            .adjustments
            .iter()
            .filter(|adjustment| adjustment.key == name);
        let mut adjustments: Vec<_> = adjustments.collect();
        adjustments.sort_by_key(|adjustment| adjustment.asked);
        let holds = history.holds.iter().filter(|held| held.key == name);
        let copies = history.copies.iter().filter(|copied| copied.key == name);
        let rolled_back = answers.iter().filter(|it| it.response == Response::Given);
        let mut key = Self {
            unreplicated: BTreeSet::new(),
            peak_arrivals: peak_arrivals(&answers),
            by_check: admissions.iter().map(|it| (it.check, *it)).collect(),
            rolled_back: rolled_back.copied().collect(),
            history,
            name,
            rule,
            evidence,
            tolerance: evidence.tolerances.get(name).copied().unwrap_or(0),
            answers,
            admissions,
            adjustments,
            holds: holds.collect(),
            copies: copies.collect(),
        };
        let charges = key.admissions.iter().chain(&key.rolled_back);
        let unreplicated = charges.filter(|it| is_unreplicated(&key, it));
        key.unreplicated = unreplicated.map(|it| it.check).collect();
        key
    }

    /// P12: each fault between two instants may lose, delay or repeat the charges of one tolerance.
    pub(super) fn credit_at_risk(&self, from: Nanos, to: Nanos) -> u64 {
        let faults = self.history.faults.iter().filter(|it| {
            it.since() <= to && from <= it.until().saturating_add(self.history.terms.recovery)
        });
        let onsets: BTreeSet<_> = faults.map(Fault::since).collect();
        onsets.iter().map(|_| self.tolerance).sum()
    }

    /// Whether any fault is in effect at an instant.
    pub(super) fn is_disturbed(&self, at: Nanos) -> bool {
        let faults = &self.history.faults;
        faults.iter().any(|fault| self.is_in_effect(fault, at))
    }

    /// Whether a fault is active at an instant, or ended so recently that replicas may still be incomplete.
    pub(super) fn is_in_effect(&self, fault: &Fault, at: Nanos) -> bool {
        let recovered = fault.until().saturating_add(self.history.terms.recovery);
        fault.since() <= at && at <= recovered
    }

    /// The standby to which a node replicated the key at an instant, if that is known.
    pub(super) fn replication_from(&self, node: &NodeId, at: Nanos) -> Option<&'a Copied> {
        let is_then = |it: &&Copied| it.from == *node && it.since <= at && at <= it.until;
        self.copies.iter().copied().rfind(is_then)
    }

    /// Whether the run had no faults, and no membership changes after its start.
    pub(super) fn is_fault_free(&self) -> bool {
        let mut changes = self.history.changes.iter();
        self.history.faults.is_empty() && !changes.any(|it| it.at > Nanos::ZERO)
    }

    /// The most units that refunds and rollbacks up to `to` may have removed from a window with these admissions.
    pub(super) fn refunded(&self, admissions: &[&Answer], from: Nanos, to: Nanos) -> u64 {
        let mut sum = 0_u64;
        let reset = self.reset_by(to);
        for adjustment in self.adjustments.iter().take_while(|it| it.asked <= to) {
            let AdjustmentKind::Refund { units, of } = adjustment.what else {
                continue;
            };
            let counts = match of {
                // A refund of a check outside the window removes nothing from it, unless the owner no longer has the
                // charge. After a reset, for example, it may remove a later charge instead.
                Some(check) => {
                    let is_after = adjustment.answered.is_none_or(|at| at > from);
                    admissions.iter().any(|answer| answer.check == check)
                        || self.by_check.get(&check).is_some_and(|it| {
                            reset.is_some_and(|reset| it.earliest() <= reset)
                                || (is_after && self.may_be_unknown(it, adjustment.answered))
                        })
                }
                None => adjustment.answered.is_none_or(|at| at > from),
            };
            if counts {
                sum = sum.saturating_add(units);
                if self.may_be_applied_twice(adjustment) {
                    sum = sum.saturating_add(units);
                }
            }
        }
        let rollbacks = self.rolled_back_without_charge(from, to);
        let rollbacks =
            rollbacks.saturating_add(reset.map_or(0, |reset| self.rolled_back_after(reset, to)));
        sum.saturating_add(rollbacks)
    }

    /// Whether an owner may have applied an adjustment and lost the acknowledgement, and the entry node then lost that
    /// owner. Only then does it send the adjustment under a new number, which defeats deduplication.
    pub(super) fn may_be_applied_twice(&self, adjustment: &Adjustment) -> bool {
        let Some(recovered) = self.recovery_from_loss(adjustment.asked) else {
            return false;
        };
        self.evidence.pending.iter().any(|pending| {
            pending.asked == adjustment.asked
                && self.lost_owner(&pending.entry, adjustment.asked, recovered)
        })
    }

    /// If faults may have lost the response to a request that was made at `asked`: when the cluster has recovered.
    pub(super) fn recovery_from_loss(&self, asked: Nanos) -> Option<Nanos> {
        let in_time = asked.saturating_add(self.history.terms.deadline);
        let faults = self.history.faults.iter().filter(|fault| {
            fault.loses_messages() && fault.since() <= in_time && asked <= fault.until()
        });
        let end = faults.map(Fault::until).max()?;
        Some(end.saturating_add(self.history.terms.recovery))
    }

    /// Whether `entry` removed a member between two instants that had owned the key since the first.
    fn lost_owner(&self, entry: &NodeId, from: Nanos, to: Nanos) -> bool {
        self.evidence.removals.iter().any(|removal| {
            let was_owner = |held: &&Held| {
                held.node == removal.member && held.since <= removal.at && from <= held.until
            };
            removal.by == *entry
                && (from..=to).contains(&removal.at)
                && self.holds.iter().any(was_owner)
        })
    }

    /// The number of boots that owned the key at some time between two instants.
    pub(super) fn owners_within(&self, from: Nanos, to: Nanos) -> usize {
        let holds = self.holds.iter();
        let holds = holds.filter(|held| held.since <= to && from <= held.until);
        let boots: BTreeSet<_> = holds.map(|held| held.boot).collect();
        boots.len()
    }

    /// The units rolled back within a window at an owner that may not have had the charge.
    fn rolled_back_without_charge(&self, from: Nanos, to: Nanos) -> u64 {
        let recovered = |it: &Answer| it.latest().saturating_add(self.history.terms.recovery);
        let rollbacks = self.rolled_back.iter().filter(|it| {
            let within = it.earliest() <= to && from <= recovered(it);
            within && self.may_be_unknown(it, None)
        });
        rollbacks.fold(0, |sum, it| sum.saturating_add(it.cost))
    }

    /// The units that were charged before a reset and may have been rolled back after it, which removes later charges.
    fn rolled_back_after(&self, reset: Nanos, to: Nanos) -> u64 {
        let rollbacks = self.rolled_back.iter();
        let recovered = |it: &&&Answer| it.latest().saturating_add(self.history.terms.recovery);
        let rollbacks = rollbacks
            .filter(|it| it.earliest() <= reset && reset <= recovered(it) && it.asked <= to);
        rollbacks.fold(0, |sum, it| sum.saturating_add(it.cost))
    }

    /// Whether the node that refunds a charge may not have it, because a crash lost it or a concurrent owner made it.
    /// The refund then removes another charge of the same size.
    fn may_be_unknown(&self, charge: &Answer, refunded_at: Option<Nanos>) -> bool {
        let lost = self.history.faults.iter().any(|fault| match fault {
            Fault::Crash { boot, at, .. } => {
                *boot == charge.boot && refunded_at.is_none_or(|refunded_at| *at <= refunded_at)
            }
            Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
        });
        lost || self.unreplicated.contains(&charge.check)
    }

    /// The instant up to which resets requested by `to` may have erased charges.
    pub(super) fn reset_by(&self, to: Nanos) -> Option<Nanos> {
        let resets = self
            .adjustments
            .iter()
            .filter(|adjustment| adjustment.what == AdjustmentKind::Reset);
        let requested = resets.filter(|adjustment| adjustment.asked <= to);
        requested
            .map(|adjustment| adjustment.answered.unwrap_or(Nanos::MAX))
            .max()
    }
}

/// The admitted units of these answers.
pub(super) fn sum<'a>(answers: impl Iterator<Item = &'a Answer>) -> u64 {
    let units = answers.map(Answer::admitted);
    units.fold(0, u64::saturating_add)
}

/// The most units that are requested in any interval of [`DETECTION`]. `answers` are sorted by arrival.
fn peak_arrivals(answers: &[&Answer]) -> u64 {
    let mut expiring = answers.iter().peekable();
    let (mut inside, mut peak) = (0_u64, 0);
    for answer in answers {
        inside = inside.saturating_add(answer.cost);
        while let Some(old) =
            expiring.next_if(|it| it.asked.saturating_add(DETECTION) < answer.asked)
        {
            inside = inside.saturating_sub(old.cost);
        }
        peak = peak.max(inside);
    }
    peak
}

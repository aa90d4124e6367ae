//! What a history says of one key, in order.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{Nanos, NodeId, Rule};

use super::allowance::{is_untold, peak_arrivals};
use crate::history::{Amend, Amended, Answer, Copied, Fault, Held, History, Said};

/// One key of a history.
#[derive(Debug)]
pub(super) struct OfKey<'a> {
    pub(super) history: &'a History,
    pub(super) name: &'a str,
    pub(super) rule: Rule,
    /// In the order in which they were asked.
    pub(super) answers: Vec<&'a Answer>,
    /// Those that admitted something, in the order of their latest instants.
    pub(super) admissions: Vec<&'a Answer>,
    /// In the order in which they were asked.
    pub(super) amends: Vec<&'a Amend>,
    pub(super) holds: Vec<&'a Held>,
    pub(super) copies: Vec<&'a Copied>,
    /// The checks for which [`is_untold`] holds. Computed once, since every window asks.
    pub(super) unreplicated: BTreeSet<u64>,
    /// See [`peak_arrivals`].
    pub(super) peak_arrivals: u64,
    /// The admissions by check.
    by_check: BTreeMap<u64, &'a Answer>,
    /// The answers whose charge was rolled back because another limit refused.
    rolled_back: Vec<&'a Answer>,
}

impl<'a> OfKey<'a> {
    pub(super) fn of(history: &'a History, name: &'a str, rule: Rule) -> Self {
        let answers = history.answers.iter().filter(|answer| answer.key == name);
        let mut answers: Vec<_> = answers.collect();
        answers.sort_by_key(|answer| answer.asked);
        let admissions = answers.iter().filter(|answer| answer.admitted() > 0);
        let mut admissions: Vec<_> = admissions.copied().collect();
        admissions.sort_by_key(|answer| answer.latest());
        let amends = history.amends.iter().filter(|amend| amend.key == name);
        let mut amends: Vec<_> = amends.collect();
        amends.sort_by_key(|amend| amend.asked);
        let holds = history.holds.iter().filter(|held| held.key == name);
        let copies = history.copies.iter().filter(|copied| copied.key == name);
        let rolled_back = answers.iter().filter(|it| it.said == Said::Given);
        let mut key = Self {
            unreplicated: BTreeSet::new(),
            peak_arrivals: peak_arrivals(&answers),
            by_check: admissions.iter().map(|it| (it.check, *it)).collect(),
            rolled_back: rolled_back.copied().collect(),
            history,
            name,
            rule,
            answers,
            admissions,
            amends,
            holds: holds.collect(),
            copies: copies.collect(),
        };
        let charges = key.admissions.iter().chain(&key.rolled_back);
        let unreplicated = charges.filter(|it| is_untold(&key, it));
        key.unreplicated = unreplicated.map(|it| it.check).collect();
        key
    }

    /// Whether a fault was in force at an instant or so shortly before that copies may miss something.
    pub(super) fn is_disturbed(&self, at: Nanos) -> bool {
        let faults = &self.history.faults;
        faults.iter().any(|fault| self.is_felt(fault, at))
    }

    /// Whether a fault is still felt at an instant.
    pub(super) fn is_felt(&self, fault: &Fault, at: Nanos) -> bool {
        let over = fault.until().saturating_add(self.history.terms.recovery);
        fault.since() <= at && at <= over
    }

    /// To whom a node copied the key at an instant, if that is known.
    pub(super) fn copied_by(&self, node: &NodeId, at: Nanos) -> Option<&'a Copied> {
        let is_then = |it: &&Copied| it.from == *node && it.since <= at && at <= it.until;
        self.copies.iter().copied().rfind(is_then)
    }

    /// Whether all of the run was without faults and changes, but for its start.
    pub(super) fn is_calm(&self) -> bool {
        let mut changes = self.history.changes.iter();
        self.history.faults.is_empty() && !changes.any(|it| it.at > Nanos::ZERO)
    }

    /// What was given back up to `to` of these admissions of a window, all after `from`.
    pub(super) fn given_back(&self, of_these: &[&Answer], from: Nanos, to: Nanos) -> u64 {
        let mut sum = 0_u64;
        let reset = self.reset_by(to);
        for amend in self.amends.iter().take_while(|it| it.asked <= to) {
            let Amended::Refund { units, of } = amend.what else {
                continue;
            };
            let counts = match of {
                // Of a check that charged nothing here nothing goes back. What a reset has forgotten may be taken
                // from what came after it.
                Some(check) => {
                    let is_after = amend.answered.is_none_or(|at| at > from);
                    of_these.iter().any(|answer| answer.check == check)
                        || self.by_check.get(&check).is_some_and(|it| {
                            reset.is_some_and(|reset| it.earliest() <= reset)
                                || (is_after && self.may_be_unknown(it, amend.answered))
                        })
                }
                None => amend.answered.is_none_or(|at| at > from),
            };
            if counts {
                sum = sum.saturating_add(units);
                if self.may_be_done_twice(amend) {
                    sum = sum.saturating_add(units);
                }
            }
        }
        let given = self.given_unheard(from, to);
        let given = given.saturating_add(reset.map_or(0, |reset| self.given_after(reset, to)));
        sum.saturating_add(given)
    }

    /// Whether a refund was done by an owner whose answer was lost, and again by the next one.
    pub(super) fn may_be_done_twice(&self, amend: &Amend) -> bool {
        let in_time = amend.asked.saturating_add(self.history.terms.deadline);
        let loses = |fault: &Fault| {
            fault.loses_messages() && fault.since() <= in_time && amend.asked <= fault.until()
        };
        let until = amend.answered.unwrap_or(Nanos::MAX);
        until > in_time
            && self.history.faults.iter().any(loses)
            && self.holders_within(amend.asked, until) > 1
    }

    /// How many held the key at some time between two instants.
    pub(super) fn holders_within(&self, from: Nanos, to: Nanos) -> usize {
        let holds = self.holds.iter();
        let holds = holds.filter(|held| held.since <= to && from <= held.until);
        let boots: BTreeSet<_> = holds.map(|held| held.boot).collect();
        boots.len()
    }

    /// What refused checks had charged and gave back within a window to who did not know of the charge.
    fn given_unheard(&self, from: Nanos, to: Nanos) -> u64 {
        let over = |it: &Answer| it.latest().saturating_add(self.history.terms.recovery);
        let given = self.rolled_back.iter().filter(|it| {
            let within = it.earliest() <= to && from <= over(it);
            within && self.may_be_unknown(it, None)
        });
        given.fold(0, |sum, it| sum.saturating_add(it.cost))
    }

    /// What refused checks may have charged before a reset and given back after it: of what came since.
    fn given_after(&self, reset: Nanos, to: Nanos) -> u64 {
        let given = self.rolled_back.iter();
        let over = |it: &&&Answer| it.latest().saturating_add(self.history.terms.recovery);
        let given =
            given.filter(|it| it.earliest() <= reset && reset <= over(it) && it.asked <= to);
        given.fold(0, |sum, it| sum.saturating_add(it.cost))
    }

    /// Whether who gives it back need not know of a charge: what a crash has lost, and what another owner admitted at the
    /// same time. Then as much of another is given back (docs/decisions/0010).
    fn may_be_unknown(&self, charge: &Answer, given_back: Option<Nanos>) -> bool {
        let lost = self.history.faults.iter().any(|fault| match fault {
            Fault::Crash { boot, at, .. } => {
                *boot == charge.boot && given_back.is_none_or(|given_back| *at <= given_back)
            }
            Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
        });
        lost || self.unreplicated.contains(&charge.check)
    }

    /// The instant up to which nothing counts at `to`, for a reset.
    pub(super) fn reset_by(&self, to: Nanos) -> Option<Nanos> {
        let resets = self
            .amends
            .iter()
            .filter(|amend| amend.what == Amended::Reset);
        let done = resets.filter(|amend| amend.asked <= to);
        done.map(|amend| amend.answered.unwrap_or(Nanos::MAX)).max()
    }
}

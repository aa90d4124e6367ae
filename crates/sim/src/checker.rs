//! Checks a history against the cluster's guarantees.
//!
//! Each guarantee has a module: [`bound`] (P1, P2, P12: over-admission), [`refusals`] (P9: a check that fits is admitted),
//! [`total`] (P6: final counts), [`owners`] (one owner at a time, and no needless failover) and [`bans`]. The deadline
//! (P3) is checked here.
//!
//! The checker reads only the history. Where the history is ambiguous, it assumes that the cluster was right, so every
//! reported violation is real.

mod allowance;
mod bans;
mod bound;
mod crash;
mod evidence;
mod key_history;
mod owners;
mod refusals;
mod total;
mod violation;

use self::key_history::KeyHistory;
pub use self::{
    bound::Over,
    evidence::{Evidence, PendingAdjustment, Removal},
    violation::Violation,
};
use crate::history::{Fault, History};

/// Returns every violation in a history.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    check_with(history, &Evidence::default())
}

#[must_use]
pub fn check_with(history: &History, evidence: &Evidence) -> Vec<Violation> {
    let mut violations = Vec::new();
    deadline(history, evidence, &mut violations);
    for (name, rule) in &history.rules {
        let key = KeyHistory::of(history, name, *rule, evidence);
        bound::check(&key, &mut violations);
        bans::check(&key, &mut violations);
        refusals::check(&key, &mut violations);
        total::check(&key, &mut violations);
        owners::check(&key, &mut violations);
    }
    violations
}

/// Returns the window that exceeds its algorithm's limit by the most, if any exceeds it.
#[must_use]
pub fn worst(history: &History) -> Option<Over> {
    worst_with(history, &Evidence::default())
}

pub(crate) fn worst_with(history: &History, evidence: &Evidence) -> Option<Over> {
    let rules = history.rules.iter();
    let worst = rules
        .filter_map(|(name, rule)| bound::worst(&KeyHistory::of(history, name, *rule, evidence)));
    worst.max_by_key(Over::units)
}

/// P3: every check is answered within its deadline, unless its entry node crashed or was paused. Only a fault can
/// extend the deadline.
fn deadline(history: &History, evidence: &Evidence, violations: &mut Vec<Violation>) {
    let terms = &history.terms;
    for answer in &history.answers {
        let due = answer.asked.saturating_add(terms.deadline);
        let has_met_fault = history.faults.iter().any(|it| it.since() <= answer.asked)
            || history
                .slowdowns
                .iter()
                .any(|it| *it.start() <= answer.asked);
        let extension = evidence
            .extensions
            .get(&(answer.entry.clone(), answer.asked));
        let extension = extension.filter(|_| has_met_fault).copied();
        let due = due
            .saturating_add(terms.slack)
            .saturating_add(extension.unwrap_or_default());
        let in_time = answer.answered.is_some_and(|at| at <= due);
        let excused = || {
            history.faults.iter().any(|fault| match fault {
                Fault::Crash { node, at, .. } => {
                    *node == answer.entry && answer.asked <= *at && *at <= due
                }
                Fault::Pause { node, since, until } => {
                    *node == answer.entry && *since <= due && answer.asked <= *until
                }
                Fault::Cut { .. } | Fault::Accused { .. } => false,
            })
        };
        if !in_time && !excused() {
            violations.push(Violation::Late {
                check: answer.check,
                key: answer.key.clone(),
                asked: answer.asked,
                answered: answer.answered,
            });
        }
    }
}

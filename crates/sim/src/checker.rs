//! Checks a history against the cluster's guarantees.
//!
//! Each promise is one module: [`bound`] (P1, P2: never more than the formula says), [`fits`] (P9: nothing
//! is refused that fits), [`total`] (P6: what is counted at the end), [`owners`] (one owner at a time, and a
//! standby only where it must), [`bans`], and the deadline (P3) here. Independent of how nodes work, and of the
//! cluster no more than the history says. Where that leaves something open, it takes the cluster's side: what
//! it reports is broken.

mod allowance;
mod bans;
mod bound;
mod crash;
mod key_history;
mod owners;
mod refusals;
mod total;
mod violation;

use self::key_history::OfKey;
pub use self::{bound::Over, violation::Violation};
use crate::history::{Fault, History};

/// All that a history breaks; nothing if it keeps every promise.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut broken = Vec::new();
    deadline(history, &mut broken);
    for (name, rule) in &history.rules {
        let key = OfKey::of(history, name, *rule);
        bound::check(&key, &mut broken);
        bans::check(&key, &mut broken);
        refusals::check(&key, &mut broken);
        total::check(&key, &mut broken);
        owners::check(&key, &mut broken);
    }
    broken
}

/// The window that held the most beyond what its algorithm allows; `None`: none did.
#[must_use]
pub fn worst(history: &History) -> Option<Over> {
    let rules = history.rules.iter();
    let worst = rules.filter_map(|(name, rule)| bound::worst(&OfKey::of(history, name, *rule)));
    worst.max_by_key(Over::units)
}

/// P3: every check is answered in time, unless the node that was asked died or did not run.
fn deadline(history: &History, broken: &mut Vec<Violation>) {
    let terms = &history.terms;
    for answer in &history.answers {
        let due = answer.asked.saturating_add(terms.deadline);
        let due = due.saturating_add(terms.slack);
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
            broken.push(Violation::Late {
                check: answer.check,
                key: answer.key.clone(),
                asked: answer.asked,
                answered: answer.answered,
            });
        }
    }
}

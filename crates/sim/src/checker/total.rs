//! P6: what is counted at the end is what was admitted, but for what a crash lost and what nobody knows.
//!
//! Looked at for keys of which nothing expires within the run.

use tollgate_limit::{Algorithm, DecidedBy, Nanos};
use tollgate_wire::identity::BootId;

use super::{crash::crash, key_history::OfKey, violation::Violation};
use crate::history::{Amended, Answer, Fault, Said};

/// The end of a key, if the history tells it.
pub(super) fn check(key: &OfKey<'_>, broken: &mut Vec<Violation>) {
    let Some(end) = key.history.ends.iter().find(|end| end.key == key.name) else {
        return;
    };
    let reset = key.amends.iter().any(|amend| amend.what == Amended::Reset);
    let admitted = key.admissions.iter().map(|it| it.admitted());
    let admitted = admitted.fold(0_u64, u64::saturating_add);
    let (surely, maybe) = back(key);
    let (lost, unknown) = (lost(key), unknown(key));
    let least = if reset {
        0
    } else {
        admitted.saturating_sub(maybe).saturating_sub(lost)
    };
    let most = admitted.saturating_sub(if reset { 0 } else { surely });
    let most = most.saturating_add(unknown);
    let most = most.saturating_add(stays_in_a_bucket(key));
    if end.counted < least {
        broken.push(Violation::Lost {
            key: key.name.to_owned(),
            counted: end.counted,
            least,
        });
    }
    if end.counted > most {
        broken.push(Violation::Invented {
            key: key.name.to_owned(),
            counted: end.counted,
            most,
        });
    }
}

/// What was surely given back of what was admitted, and what was at most.
fn back(key: &OfKey<'_>) -> (u64, u64) {
    let (mut surely, mut maybe) = (0_u64, 0_u64);
    for amend in &key.amends {
        let Amended::Refund { units, of } = amend.what else {
            continue;
        };
        let named = of.map(|check| key.admissions.iter().find(|it| it.check == check));
        if named.is_some_and(|found| found.is_none()) {
            continue;
        }
        maybe = maybe.saturating_add(units);
        if may_be_done_twice(key, amend.asked) {
            maybe = maybe.saturating_add(units);
        }
        // One that names no check takes no more than there is then; one that a crash follows may be lost. Of two
        // that hold the key each may take back what the other takes back too.
        let kept = of.is_some()
            && !may_be_lost(key, amend.asked)
            && amend
                .answered
                .is_some_and(|answered| key.holders_within(amend.asked, answered) < 2);
        if kept {
            surely = surely.saturating_add(units);
        }
    }
    let given = key.answers.iter().filter(|it| it.said == Said::Given);
    let given = given.filter(|it| may_be_done_twice(key, it.asked));
    let late = key.answers.iter().filter(|it| is_rollback_cut_off(key, it));
    for answer in given.chain(late) {
        maybe = maybe.saturating_add(answer.cost);
    }
    (surely, maybe)
}

/// What stays of a bucket's charges that were given back elsewhere: parts of a unit, each less than a thousandth; and what a
/// standby charged and gave back before any other had heard of it (docs/decisions/0008).
fn stays_in_a_bucket(key: &OfKey<'_>) -> u64 {
    let is_bucket = matches!(
        key.rule.algorithm,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
    );
    if !is_bucket {
        return 0;
    }
    let by_standby = || key.answers.iter().filter(|it| it.by == DecidedBy::Standby);
    let given = by_standby().filter(|it| it.said == Said::Given);
    let given = given.fold(1_u64, |sum, it| sum.saturating_add(it.cost));
    let refunded = key.amends.iter().filter_map(|amend| match amend.what {
        Amended::Refund { units, of } => {
            by_standby().any(|it| Some(it.check) == of).then_some(units)
        }
        Amended::Reset | Amended::Failure => None,
    });
    refunded.fold(given, u64::saturating_add)
}

/// Whether what was given back then may have been done by an owner that was lost before it could say so, and
/// again by the next.
fn may_be_done_twice(key: &OfKey<'_>, asked: Nanos) -> bool {
    let sent = asked.saturating_add(key.history.terms.deadline);
    let loses =
        |fault: &Fault| fault.loses_messages() && fault.since() <= sent && asked <= fault.until();
    key.history.faults.iter().any(loses)
}

/// Whether the rollback of a late charge may be applied twice (docs/decisions/0010). The check timed
/// out at its owner during one fault and is charged there when that ends. A second fault within one
/// deadline can lose the rollback's acknowledgement, so that the next owner repeats it.
fn is_rollback_cut_off(key: &OfKey<'_>, answer: &Answer) -> bool {
    let deadline = key.history.terms.deadline;
    let waited = answer.answered.unwrap_or_default();
    let has_timed_out = answer.said == Said::Admitted
        && matches!(answer.by, DecidedBy::Standby | DecidedBy::Fallback)
        && waited.saturating_sub(answer.asked).as_nanos() >= deadline.as_nanos() / 4;
    let faults = || key.history.faults.iter().filter(|it| it.loses_messages());
    let is_followed = |first: &Fault| {
        let soon = first.until()..=first.until().saturating_add(deadline);
        faults().any(|second| second.since() > first.since() && soon.contains(&second.since()))
    };
    has_timed_out
        && faults()
            .filter(|first| (first.since()..=first.until()).contains(&answer.asked))
            .any(is_followed)
}

/// Whether what happened at an instant may be forgotten again.
fn may_be_lost(key: &OfKey<'_>, at: Nanos) -> bool {
    let crash = |fault: &&Fault| matches!(fault, Fault::Crash { .. });
    let crashes = key.history.faults.iter().filter(crash);
    crashes.into_iter().any(|crash| crash.at_or_after(at))
}

/// What crashes may have lost.
fn lost(key: &OfKey<'_>) -> u64 {
    // Also what others had admitted without the owner and told it before.
    let owners = crash(key, &key.admissions, Nanos::MAX, u64::MAX);
    // What a node admitted in another's stead, and had not told the owner yet.
    let untold = key.admissions.iter().filter(|answer| {
        let stead = answer.degraded || answer.by == DecidedBy::Standby;
        stead
            && key.history.faults.iter().any(|fault| match fault {
                Fault::Crash { boot, .. } => *boot == answer.boot,
                Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
            })
    });
    let sum = untold.fold(owners, |sum, answer| sum.saturating_add(answer.admitted()));
    sum.saturating_add(gone_unheard(key))
}

/// What an owner had admitted that left while the others took it for dead: it tells nobody.
fn gone_unheard(key: &OfKey<'_>) -> u64 {
    let is_gone = |boot: BootId| {
        let holds = key.history.holds.iter().filter(|held| held.boot == boot);
        let last = holds.max_by_key(|held| held.until);
        last.is_some_and(|last| {
            key.history.faults.iter().any(|fault| {
                let accused = matches!(fault, Fault::Accused { node, .. } if *node == last.node);
                accused && fault.since() <= last.until && last.until <= fault.until()
            })
        })
    };
    let gone = key.admissions.iter().filter(|it| is_gone(it.boot));
    gone.fold(0, |sum, it| sum.saturating_add(it.admitted()))
}

/// When a check was on its way at the latest: a node that stands still asks others when it runs again.
fn asked_until(key: &OfKey<'_>, answer: &Answer) -> Nanos {
    let mut until = answer.asked;
    let mut pauses: Vec<_> = key.history.faults.iter().collect();
    pauses.sort_by_key(|fault| fault.since());
    for fault in pauses {
        if let Fault::Pause { node, .. } = fault
            && *node == answer.entry
            && fault.since() <= until
        {
            until = until.max(fault.until());
        }
    }
    until
}

/// What may have been counted without an answer, or twice: what was under way while messages were lost.
fn unknown(key: &OfKey<'_>) -> u64 {
    let under_way = |answer: &Answer| {
        let charges = match answer.said {
            Said::Admitted | Said::Given | Said::Refused(_) | Said::Nothing => true,
            Said::Peeked => false,
        };
        let twice = key.history.terms.deadline;
        let twice = twice.saturating_add(twice);
        let over = asked_until(key, answer).saturating_add(twice);
        let loses = |fault: &Fault| {
            fault.loses_messages() && fault.since() <= over && answer.asked <= fault.until()
        };
        charges && key.history.faults.iter().any(loses)
    };
    let costs = key.answers.iter().filter(|it| under_way(it));
    costs.fold(0, |sum, it| sum.saturating_add(it.cost))
}

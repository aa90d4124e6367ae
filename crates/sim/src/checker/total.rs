//! P6: the final count equals the admitted units, apart from losses in crashes and requests whose outcome is unknown.
//!
//! Applies to keys whose counts do not expire within the run.

use tollgate_limit::{Algorithm, DecidedBy, Nanos};
use tollgate_wire::identity::BootId;

use super::{crash::crash, key_history::KeyHistory, violation::Violation};
use crate::history::{AdjustmentKind, Answer, Fault, Response};

/// Checks a key's final count, if the history has one.
pub(super) fn check(key: &KeyHistory<'_>, violations: &mut Vec<Violation>) {
    let Some(end) = key.history.ends.iter().find(|end| end.key == key.name) else {
        return;
    };
    let reset = key
        .adjustments
        .iter()
        .any(|adjustment| adjustment.what == AdjustmentKind::Reset);
    let admitted = key.admissions.iter().map(|it| it.admitted());
    let admitted = admitted.fold(0_u64, u64::saturating_add);
    let (least_refunded, most_refunded) = refunded(key);
    let credit = key.credit_at_risk(Nanos::ZERO, Nanos::MAX);
    let [lost, unknown] = [lost(key), unknown(key)].map(|it| it.saturating_add(credit));
    let least = if reset {
        0
    } else {
        admitted.saturating_sub(most_refunded).saturating_sub(lost)
    };
    let most = admitted.saturating_sub(if reset { 0 } else { least_refunded });
    let most = most.saturating_add(unknown);
    let most = most.saturating_add(bucket_residue(key));
    if end.counted < least {
        violations.push(Violation::Lost {
            key: key.name.to_owned(),
            counted: end.counted,
            least,
        });
    }
    if end.counted > most {
        violations.push(Violation::Invented {
            key: key.name.to_owned(),
            counted: end.counted,
            most,
        });
    }
}

/// The least and the most admitted units that refunds and rollbacks may have removed.
fn refunded(key: &KeyHistory<'_>) -> (u64, u64) {
    let (mut least_refunded, mut most_refunded) = (0_u64, 0_u64);
    for adjustment in &key.adjustments {
        let AdjustmentKind::Refund { units, of } = adjustment.what else {
            continue;
        };
        let named = of.map(|check| key.admissions.iter().find(|it| it.check == check));
        if named.is_some_and(|found| found.is_none()) {
            continue;
        }
        most_refunded = most_refunded.saturating_add(units);
        if key.may_be_applied_twice(adjustment) {
            most_refunded = most_refunded.saturating_add(units);
        }
        // A refund may remove less than its units if it names no check (the counter may hold less), if a later crash
        // loses it, or if two concurrent owners remove the same units.
        // It may also overtake a charge on credit.
        let kept = named.flatten().is_some_and(|it| it.by != DecidedBy::Cached)
            && !may_be_lost(key, adjustment.asked)
            && adjustment
                .answered
                .is_some_and(|answered| key.owners_within(adjustment.asked, answered) < 2);
        if kept {
            least_refunded = least_refunded.saturating_add(units);
        }
    }
    let rollbacks = key
        .answers
        .iter()
        .filter(|it| it.response == Response::Given);
    // No client sees whether a rollback was acknowledged, so any lost message may have caused a repeat.
    let rollbacks = rollbacks.filter(|answer| key.recovery_from_loss(answer.asked).is_some());
    let late = key.history.rollbacks.iter();
    let late =
        late.filter(|late| late.key == key.name && key.recovery_from_loss(late.at).is_some());
    for units in rollbacks.map(|it| it.cost).chain(late.map(|it| it.units)) {
        most_refunded = most_refunded.saturating_add(units);
    }
    (least_refunded, most_refunded)
}

/// The units that may remain in a bucket after a refund on another node: one for rounding, plus what a standby charged
/// and refunded before it had reported the charge (see decision record 8).
fn bucket_residue(key: &KeyHistory<'_>) -> u64 {
    let is_bucket = matches!(
        key.rule.algorithm,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
    );
    if !is_bucket {
        return 0;
    }
    let by_standby = || key.answers.iter().filter(|it| it.by == DecidedBy::Standby);
    let rollbacks = by_standby().filter(|it| it.response == Response::Given);
    let rollbacks = rollbacks.fold(1_u64, |sum, it| sum.saturating_add(it.cost));
    let refunded = key
        .adjustments
        .iter()
        .filter_map(|adjustment| match adjustment.what {
            AdjustmentKind::Refund { units, of } => {
                by_standby().any(|it| Some(it.check) == of).then_some(units)
            }
            AdjustmentKind::Reset | AdjustmentKind::Failure => None,
        });
    refunded.fold(rollbacks, u64::saturating_add)
}

/// Whether a later crash may lose a change made at this instant.
fn may_be_lost(key: &KeyHistory<'_>, at: Nanos) -> bool {
    let crash = |fault: &&Fault| matches!(fault, Fault::Crash { .. });
    let crashes = key.history.faults.iter().filter(crash);
    crashes.into_iter().any(|crash| crash.at_or_after(at))
}

/// The most units that faults may have lost.
fn lost(key: &KeyHistory<'_>) -> u64 {
    // Includes failover admissions that other nodes had reported to the crashed owner.
    let owners = crash(key, &key.admissions, Nanos::MAX, u64::MAX);
    // Failover admissions that a crashed node had not yet reported to the owner.
    let unreported = key.admissions.iter().filter(|answer| {
        let is_failover = answer.degraded || answer.by == DecidedBy::Standby;
        is_failover
            && key.history.faults.iter().any(|fault| match fault {
                Fault::Crash { boot, .. } => *boot == answer.boot,
                Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
            })
    });
    let sum = unreported.fold(owners, |sum, answer| sum.saturating_add(answer.admitted()));
    sum.saturating_add(left_without_handoff(key))
}

/// The admissions of an owner that left while its peers considered it down, and so handed nothing off.
fn left_without_handoff(key: &KeyHistory<'_>) -> u64 {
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

/// The latest instant at which a check may have been forwarded. A paused entry node forwards it when it resumes.
fn latest_forward(key: &KeyHistory<'_>, answer: &Answer) -> Nanos {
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

/// A check that takes this long may have waited for a response in vain.
const SHORTEST_TIMEOUT: Nanos = Nanos::from_millis(5);

/// The cost of checks that may have lost a response or a rollback. They may have been counted twice, or without an
/// admission.
fn unknown(key: &KeyHistory<'_>) -> u64 {
    let is_in_flight = |answer: &Answer| {
        let timeout = answer.asked.saturating_add(SHORTEST_TIMEOUT);
        let charges = match answer.response {
            Response::Admitted | Response::Refused(_) => {
                answer.answered.is_none_or(|at| at >= timeout)
            }
            Response::Given | Response::Nothing => true,
            Response::Peeked => false,
        };
        let twice = key.history.terms.deadline;
        let twice = twice.saturating_add(twice);
        let over = latest_forward(key, answer).saturating_add(twice);
        let loses = |fault: &Fault| {
            fault.loses_messages() && fault.since() <= over && answer.asked <= fault.until()
        };
        charges && key.history.faults.iter().any(loses)
    };
    let costs = key.answers.iter().filter(|it| is_in_flight(it));
    costs.fold(0, |sum, it| sum.saturating_add(it.cost))
}

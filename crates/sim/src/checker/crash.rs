//! `X_crash`: what crashes may have lost.
//!
//! A standby is told all but what was admitted last. So a crash loses that, if nothing but the crashed node had trouble
//! before: from then on it may have told nobody, but its standby still knows what it had been told. If others had
//! trouble too, the copy may have been incomplete, or lost with it: all that was admitted before counts then.

use tollgate_limit::{DecidedBy, Nanos, NodeId, SEND_AFTER};
use tollgate_wire::identity::BootId;

use super::{
    allowance::{MIN_COPIED_WINDOW, PUMP, sum},
    key_history::OfKey,
};
use crate::history::{Answer, Copied, Fault};

/// The part of a limit that is copied at once.
const URGENT_PART: u64 = 32;
/// Another is asked when an owner has not answered within so long.
const FORWARD: Nanos = Nanos::from_millis(20);

/// What crashes up to `to` may have lost of these admissions.
pub(super) fn crash(key: &OfKey<'_>, known: &[&Answer], to: Nanos, most: u64) -> u64 {
    let mut lost = 0_u64;
    for fault in &key.history.faults {
        if fault.since() <= to {
            lost = lost.saturating_add(one_crash(key, known, fault, most));
        }
    }
    lost
}

/// Whether a crash up to `to` may have lost state that the key's owner had by `written`.
pub(super) fn may_lose(key: &OfKey<'_>, written: Nanos, to: Nanos) -> bool {
    let lag = SEND_AFTER
        .saturating_add(PUMP)
        .saturating_add(key.history.terms.longest_delay);
    key.history.faults.iter().any(|fault| {
        let Fault::Crash { node, boot, at } = fault else {
            return false;
        };
        let replicated = told_until(key, (node, *boot), *at);
        written <= at.saturating_add(lag)
            && *at <= to
            && replicated.is_none_or(|until| until <= written.saturating_add(lag))
    })
}

fn one_crash(key: &OfKey<'_>, known: &[&Answer], fault: &Fault, most: u64) -> u64 {
    let Fault::Crash { node, boot, at } = fault else {
        return 0;
    };
    let (boot, at) = (*boot, *at);
    let before = || known.iter().copied().filter(|it| it.earliest() <= at);
    let Some(told) = told_until(key, (node, boot), at) else {
        let held = key.holds.iter().any(|held| held.boot == boot);
        let decided = key.answers.iter().any(|answer| answer.boot == boot);
        return if held || decided || has_inherited(key, node, at) {
            most.min(sum(before()))
        } else {
            0
        };
    };
    // What others admitted without it they told it; one in trouble told nobody.
    let is_own = |it: &&Answer| {
        if it.degraded {
            told < at
        } else {
            it.boot == boot
        }
    };
    let own = || before().filter(is_own);
    if key.rule.window().span() < MIN_COPIED_WINDOW {
        return most.min(sum(own()));
    }
    let within = |span: Nanos| {
        let from = told.saturating_sub(span);
        sum(own().filter(|answer| answer.latest() >= from))
    };
    let urgent = PUMP.saturating_add(key.history.terms.longest_delay);
    let lazy = SEND_AFTER.saturating_add(urgent);
    let part = (key.rule.capacity() / URGENT_PART).max(1);
    let late = part.saturating_add(within(urgent));
    let untold = within(lazy).min(late);
    most.min(untold.saturating_add(answered_late(key, told, at)))
}

/// Up to when who crashed had told its standby all but the last; `None`: it may have had none that knew it.
fn told_until(key: &OfKey<'_>, crashed: (&NodeId, BootId), at: Nanos) -> Option<Nanos> {
    let (node, boot) = crashed;
    let copied = key.copied_by(node, at);
    if copied.is_some_and(|copied| is_whole(key, copied, at)) {
        return Some(at);
    }
    let is_it = |fault: &&Fault| matches!(fault, Fault::Crash { boot: it, .. } if *it == boot);
    let recovery = key.history.terms.recovery;
    let mut told = at;
    loop {
        // Of all that was felt since, not only then.
        let since_told =
            |began: Nanos, ended: Nanos| began <= at && told <= ended.saturating_add(recovery);
        let faults = key.history.faults.iter().filter(|it| !is_it(it));
        let felt: Vec<_> = faults
            .filter(|it| since_told(it.since(), it.until()))
            .collect();
        let mut changes = key.history.changes.iter();
        let alone = felt.iter().all(|fault| takes_part(fault, node))
            && changes.all(|it| !since_told(it.at, it.at) || it.node.as_ref() == Some(node));
        if !alone {
            return None;
        }
        match felt.iter().map(|fault| fault.since()).min() {
            Some(since) if since < told => told = since,
            Some(_) | None => return Some(told),
        }
    }
}

/// What others were asked for because an owner that crashed did not answer in time. It may have counted it before: of a charge
/// that died with it the refund takes as much of another's from the next owner (docs/decisions/0010).
fn answered_late(key: &OfKey<'_>, told: Nanos, at: Nanos) -> u64 {
    let since = told.saturating_sub(key.history.terms.deadline);
    let is_late = |it: &&&Answer| {
        matches!(it.by, DecidedBy::Standby | DecidedBy::Fallback)
            && since <= it.asked
            && it.asked <= at
            && it.latest() >= it.asked.saturating_add(FORWARD)
    };
    let late = key.answers.iter().filter(is_late);
    late.fold(0, |sum, it| sum.saturating_add(it.cost))
}

/// Whether a node was about to take the key over: who copied it to that one had died shortly before.
fn has_inherited(key: &OfKey<'_>, node: &NodeId, at: Nanos) -> bool {
    let mut faults = key.history.faults.iter();
    faults.any(|fault| match fault {
        Fault::Crash {
            node: died,
            at: then,
            ..
        } => {
            let copied = key.copied_by(died, *then);
            key.is_felt(fault, at) && copied.is_some_and(|copied| copied.to == *node)
        }
        Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
    })
}

/// Whether a copy misses only what was admitted last: it was begun long before, and neither side had trouble since.
fn is_whole(key: &OfKey<'_>, copied: &Copied, at: Nanos) -> bool {
    let recovery = key.history.terms.recovery;
    let mut others = key.history.faults.iter().filter(|fault| {
        let is_this =
            matches!(fault, Fault::Crash { node, at: it, .. } if *node == copied.from && *it == at);
        !is_this && key.is_felt(fault, at)
    });
    copied.since.saturating_add(recovery) < at
        && !others.any(|fault| concerns(fault, &copied.from, &copied.to))
}

/// Whether a fault is a node's own trouble, or that of its links.
fn takes_part(fault: &Fault, it: &NodeId) -> bool {
    match fault {
        Fault::Crash { node, .. } | Fault::Pause { node, .. } | Fault::Accused { node, .. } => {
            node == it
        }
        Fault::Cut { from, to, .. } => from == it || to == it,
    }
}

/// Whether a fault has to do with one of two nodes, or comes between them.
pub(super) fn concerns(fault: &Fault, one: &NodeId, other: &NodeId) -> bool {
    match fault {
        Fault::Crash { node, .. } | Fault::Pause { node, .. } | Fault::Accused { node, .. } => {
            node == one || node == other
        }
        Fault::Cut { from, to, .. } => (from == one && to == other) || (from == other && to == one),
    }
}

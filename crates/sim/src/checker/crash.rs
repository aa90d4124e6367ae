//! `X_crash`: the admissions that crashes may have lost.
//!
//! A standby has all but the owner's latest admissions, so a lone crash loses only those. If the owner was faulty
//! before it crashed, replication may have stopped when that fault began. If other nodes were faulty too, the replica
//! may be incomplete or gone, and all earlier admissions may be lost.

use tollgate_limit::{DecidedBy, Nanos, NodeId};
use tollgate_wire::identity::BootId;

use super::key_history::{
    KeyHistory,
    replication::{MIN_REPLICATED_WINDOW, REPLICATION_POLL, SENT_WITHIN, concerns},
    sum,
};
use crate::history::{Answer, Copied, Fault};

/// A counter is replicated at once after this fraction of its limit.
const URGENT_DIVISOR: u64 = 32;
/// A check fails over if its owner has not responded within this time.
const FORWARD_TIMEOUT: Nanos = Nanos::from_millis(20);

/// The units of these admissions that crashes up to `to` may have lost.
pub(super) fn crash(key: &KeyHistory<'_>, admissions: &[&Answer], to: Nanos, most: u64) -> u64 {
    let mut lost = 0_u64;
    for fault in &key.history.faults {
        if fault.since() <= to {
            lost = lost.saturating_add(one_crash(key, admissions, fault, most));
        }
    }
    lost
}

/// Whether a crash up to `to` may have lost state that the key's owner had by `written`.
pub(super) fn may_lose(key: &KeyHistory<'_>, written: Nanos, to: Nanos) -> bool {
    let lag = SENT_WITHIN
        .saturating_add(REPLICATION_POLL)
        .saturating_add(key.history.terms.longest_delay);
    key.history.faults.iter().any(|fault| {
        let Fault::Crash { node, boot, at } = fault else {
            return false;
        };
        let replicated = replicated_until(key, (node, *boot), *at);
        written <= at.saturating_add(lag)
            && *at <= to
            && replicated.is_none_or(|until| until <= written.saturating_add(lag))
    })
}

fn one_crash(key: &KeyHistory<'_>, admissions: &[&Answer], fault: &Fault, most: u64) -> u64 {
    let Fault::Crash { node, boot, at } = fault else {
        return 0;
    };
    let (boot, at) = (*boot, *at);
    let before = || admissions.iter().copied().filter(|it| it.earliest() <= at);
    let Some(replicated) = replicated_until(key, (node, boot), at) else {
        let held = key.holds.iter().any(|held| held.boot == boot);
        let decided = key.answers.iter().any(|answer| answer.boot == boot);
        return if held || decided || has_inherited(key, node, at) {
            most.min(sum(before()))
        } else {
            0
        };
    };
    // Degraded admissions of other nodes were reported to this owner. They are at risk only if its replication had
    // stopped.
    let is_own = |it: &&Answer| {
        if it.degraded {
            replicated < at
        } else {
            it.boot == boot
        }
    };
    let own = || before().filter(is_own);
    if key.rule.window().span() < MIN_REPLICATED_WINDOW {
        return most.min(sum(own()));
    }
    let within = |span: Nanos| {
        let from = replicated.saturating_sub(span);
        sum(own().filter(|answer| answer.latest() >= from))
    };
    let urgent = REPLICATION_POLL.saturating_add(key.history.terms.longest_delay);
    let lazy = SENT_WITHIN.saturating_add(urgent);
    let part = (key.rule.capacity() / URGENT_DIVISOR).max(1);
    let late = part.saturating_add(within(urgent));
    let unreplicated = within(lazy).min(late);
    most.min(unreplicated.saturating_add(failed_over(key, replicated, at)))
}

/// The instant at which a crashed owner's replication last worked. `None` if it may have had no complete replica.
fn replicated_until(key: &KeyHistory<'_>, crashed: (&NodeId, BootId), at: Nanos) -> Option<Nanos> {
    let (node, boot) = crashed;
    let copied = key.replication_from(node, at);
    if copied.is_some_and(|copied| is_complete(key, copied, at)) {
        return Some(at);
    }
    let is_this_crash =
        |fault: &&Fault| matches!(fault, Fault::Crash { boot: it, .. } if *it == boot);
    let recovery = key.history.terms.recovery;
    let mut replicated = at;
    loop {
        // Consider every fault in effect at any time between `replicated` and the crash.
        let is_relevant = |began: Nanos, ended: Nanos| {
            began <= at && replicated <= ended.saturating_add(recovery)
        };
        let faults = key.history.faults.iter().filter(|it| !is_this_crash(it));
        let in_effect: Vec<_> = faults
            .filter(|it| is_relevant(it.since(), it.until()))
            .collect();
        let mut changes = key.history.changes.iter();
        let alone = in_effect.iter().all(|fault| involves(fault, node))
            && changes.all(|it| !is_relevant(it.at, it.at) || it.node.as_ref() == Some(node));
        if !alone {
            return None;
        }
        match in_effect.iter().map(|fault| fault.since()).min() {
            Some(since) if since < replicated => replicated = since,
            Some(_) | None => return Some(replicated),
        }
    }
}

/// The cost of checks that failed over shortly before their owner crashed. The owner may have charged them and lost the
/// charge; its rollback then removes another charge at the next owner.
fn failed_over(key: &KeyHistory<'_>, replicated: Nanos, at: Nanos) -> u64 {
    let since = replicated.saturating_sub(key.history.terms.deadline);
    let is_late = |it: &&&Answer| {
        matches!(it.by, DecidedBy::Standby | DecidedBy::Fallback)
            && since <= it.asked
            && it.asked <= at
            && it.latest() >= it.asked.saturating_add(FORWARD_TIMEOUT)
    };
    let late = key.answers.iter().filter(is_late);
    late.fold(0, |sum, it| sum.saturating_add(it.cost))
}

/// Whether a node was about to take the key over, because it was the standby of an owner that had just crashed.
fn has_inherited(key: &KeyHistory<'_>, node: &NodeId, at: Nanos) -> bool {
    let mut faults = key.history.faults.iter();
    faults.any(|fault| match fault {
        Fault::Crash {
            node: crashed,
            at: crashed_at,
            ..
        } => {
            let copied = key.replication_from(crashed, *crashed_at);
            key.is_in_effect(fault, at) && copied.is_some_and(|copied| copied.to == *node)
        }
        Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
    })
}

/// Whether a replica lacks only the latest admissions: replication began long ago, and neither node had a recent fault.
fn is_complete(key: &KeyHistory<'_>, copied: &Copied, at: Nanos) -> bool {
    let recovery = key.history.terms.recovery;
    let mut others = key.history.faults.iter().filter(|fault| {
        let is_this =
            matches!(fault, Fault::Crash { node, at: it, .. } if *node == copied.from && *it == at);
        !is_this && key.is_in_effect(fault, at)
    });
    copied.since.saturating_add(recovery) < at
        && !others.any(|fault| concerns(fault, &copied.from, &copied.to))
}

/// Whether a fault affects this node or one of its links.
fn involves(fault: &Fault, it: &NodeId) -> bool {
    match fault {
        Fault::Crash { node, .. } | Fault::Pause { node, .. } | Fault::Accused { node, .. } => {
            node == it
        }
        Fault::Cut { from, to, .. } => from == it || to == it,
    }
}

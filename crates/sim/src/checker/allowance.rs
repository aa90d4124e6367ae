//! What the formula adds for faults: `X_crash`, `X_dual` and `X_open` of one window.
//!
//! `X_open` is what was answered degraded. `X_crash` is what [`crash`] says. `X_dual` is what was admitted by owners of
//! which the one that admitted last need not have known: those that were owners at the same time, and standbys. An owner
//! that was cut off had told nothing since. It is at most what arrives within [`DETECTION`] for each fault.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{DecidedBy, Nanos, NodeId, SEND_AFTER};

use super::{
    crash::{concerns, crash},
    key_history::OfKey,
};
use crate::history::{Answer, Fault, Held};

/// How often nodes look for what is due to be copied.
pub(super) const PUMP: Nanos = Nanos::from_millis(5);
/// Shorter windows are not copied.
pub(super) const MIN_COPIED_WINDOW: Nanos = Nanos::from_millis(2_000);
/// Within so long, and the delay of a message, who is handed a key decides for it.
const HAND_OVER: Nanos = Nanos::from_millis(20);

/// Within this time of a fault, all but one of the nodes that decide a key mark their responses degraded.
const DETECTION: Nanos = Nanos::from_millis(2_000);

/// The terms of the formula for one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Allowance {
    pub(super) crash: u64,
    pub(super) dual: u64,
    pub(super) open: u64,
}

impl Allowance {
    /// Of a window that holds these admissions, ends with `to` and may hold `most`.
    pub(super) fn of(key: &OfKey<'_>, admissions: &[&Answer], to: Nanos, most: u64) -> Self {
        let known: Vec<_> = admissions
            .iter()
            .filter(|it| !it.degraded)
            .copied()
            .collect();
        let open = admissions.iter().filter(|answer| answer.degraded);
        Self {
            crash: crash(key, &known, to, most),
            dual: dual(key, &known).min(undetected(key, to)),
            open: sum(open.copied()),
        }
    }

    pub(super) const fn sum(&self) -> u64 {
        self.crash
            .saturating_add(self.dual)
            .saturating_add(self.open)
    }
}

pub(super) fn sum<'a>(answers: impl Iterator<Item = &'a Answer>) -> u64 {
    let units = answers.map(Answer::admitted);
    units.fold(0, u64::saturating_add)
}

/// The most units that can have arrived before the faults up to `to` were detected.
fn undetected(key: &OfKey<'_>, to: Nanos) -> u64 {
    let onsets: BTreeSet<_> = key.history.faults.iter().map(Fault::since).collect();
    onsets
        .range(..=to)
        .fold(0, |sum, _| sum.saturating_add(key.peak_arrivals))
}

/// The most units that are requested in any interval of [`DETECTION`]. `answers` are sorted by arrival.
pub(super) fn peak_arrivals(answers: &[&Answer]) -> u64 {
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

/// What the last to admit need not have known of.
fn dual(key: &OfKey<'_>, known: &[&Answer]) -> u64 {
    let Some(last) = known.iter().max_by_key(|answer| answer.latest()) else {
        return 0;
    };
    // What a standby was not told when it began to decide.
    let stands_in = |it: &&&Answer| it.boot == last.boot && it.by == DecidedBy::Standby;
    let since = known.iter().filter(stands_in).map(|it| it.earliest()).min();
    let mut by_node: BTreeMap<NodeId, Nanos> = BTreeMap::new();
    let mut is_unheard = |answer: &Answer| {
        since.is_some_and(|since| {
            let until = || told_until(key, (&answer.node, &last.node), since);
            answer.latest() >= *by_node.entry(answer.node.clone()).or_insert_with(until)
        })
    };
    let others = known.iter().copied().filter(|it| it.boot != last.boot);
    if began_apart(key, last) {
        return sum(others);
    }
    sum(others.filter(|answer| key.unreplicated.contains(&answer.check) || is_unheard(answer)))
}

/// Whether another may have decided for the key without knowing of this admission.
pub(super) fn is_untold(key: &OfKey<'_>, answer: &Answer) -> bool {
    if answer.by == DecidedBy::Standby {
        return true;
    }
    // What it admitted when it held the key before counts too: that may be all that it has not told.
    let holds = |held: &&&Held| held.boot == answer.boot && answer.earliest() <= held.until;
    key.holds.iter().filter(holds).any(|own| {
        let others = key.holds.iter().filter(|held| held.boot != answer.boot);
        let since = others.filter_map(|other| apart_since(key, own, other).map(|at| (other, at)));
        since.into_iter().any(|(other, since)| {
            answer.latest() >= told_until(key, (&own.node, &other.node), since)
        })
    })
}

/// Since when two held a key without the one's last word to the other: both at once, or one after the other by
/// way of nobody, since who was to hold it in between was taken for dead, or one of the two was. Who is taken for
/// dead puts down what it holds, and the next does not wait for it.
fn apart_since(key: &OfKey<'_>, own: &Held, other: &Held) -> Option<Nanos> {
    if other.since < own.until && own.since < other.until {
        return Some(own.since.max(other.since));
    }
    let terms = &key.history.terms;
    let is_next = own.until <= other.since
        && other.since <= own.until.saturating_add(terms.recovery)
        && !key
            .holds
            .iter()
            .any(|held| held.since < other.since && own.until < held.until);
    let handed_over = own.until.saturating_add(HAND_OVER);
    let late = handed_over.saturating_add(terms.longest_delay) < other.since;
    let is_one = |node: &NodeId| *node == own.node || *node == other.node;
    let mut felt = key
        .history
        .faults
        .iter()
        .filter(|fault| key.is_felt(fault, own.until));
    let disturbed = felt.any(|fault| match fault {
        Fault::Crash { .. } => late,
        Fault::Pause { node, .. } | Fault::Accused { node, .. } => late || is_one(node),
        Fault::Cut { from, to, .. } => late || is_one(from) || is_one(to),
    });
    (is_next && disturbed).then_some(own.until)
}

/// Whether the one that decided took over while it was cut off from several.
fn began_apart(key: &OfKey<'_>, answer: &Answer) -> bool {
    // Who holds a key may have been looked at a little later.
    let latest = answer.latest().saturating_add(HAND_OVER);
    let holds = |held: &&&Held| {
        held.boot == answer.boot && held.since <= latest && answer.earliest() <= held.until
    };
    let mut own = key.holds.iter().filter(holds);
    own.any(|held| is_apart(key, &held.node, held.since))
}

/// Whether a node was cut off from several: then neither owner nor standby need be on its side, and it may have
/// begun to decide with no copy at all.
fn is_apart(key: &OfKey<'_>, node: &NodeId, at: Nanos) -> bool {
    let faults = key.history.faults.iter();
    let mut others = faults.filter_map(|fault| match fault {
        Fault::Cut { from, to, .. } if key.is_felt(fault, at) && from == node => Some(to),
        Fault::Cut { from, to, .. } if key.is_felt(fault, at) && to == node => Some(from),
        Fault::Cut { .. } | Fault::Crash { .. } | Fault::Pause { .. } | Fault::Accused { .. } => {
            None
        }
    });
    others
        .next()
        .is_some_and(|first| others.any(|other| other != first))
}

/// Up to when one node had told the other all, when at `at` both began to decide.
fn told_until(key: &OfKey<'_>, nodes: (&NodeId, &NodeId), at: Nanos) -> Nanos {
    let (one, other) = nodes;
    let is_short = key.rule.window().span() < MIN_COPIED_WINDOW;
    if is_short || [one, other].iter().any(|node| is_apart(key, node, at)) {
        return Nanos::ZERO;
    }
    // Who died shortly before may have had the only copy, and nobody has been told anew.
    let had_the_copy = |fault: &Fault| match fault {
        Fault::Crash { node, at: died, .. } => {
            let copied = key.copied_by(one, *died);
            let is_known = !key.history.copies.is_empty();
            key.is_felt(fault, at) && (!is_known || copied.is_some_and(|it| it.to == *node))
        }
        Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
    };
    if key.history.faults.iter().any(had_the_copy) {
        return Nanos::ZERO;
    }
    let mut told = at;
    loop {
        let felt = key.history.faults.iter();
        let felt = felt.filter(|fault| concerns(fault, one, other) && key.is_felt(fault, told));
        match felt.map(Fault::since).min() {
            Some(since) if since < told => told = since,
            Some(_) | None => break,
        }
    }
    let lag = SEND_AFTER.saturating_add(PUMP);
    told.saturating_sub(lag.saturating_add(key.history.terms.longest_delay))
}

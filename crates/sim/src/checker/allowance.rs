//! The over-admission that P2 allows in one window: `X_crash + X_dual + X_open`.
//!
//! `X_crash` is what crashes may have lost; see [`crash`]. `X_open` is the sum of degraded admissions. `X_dual` is what
//! concurrent owners and standbys admitted without the window's last deciding node knowing. It is capped, for each
//! fault, at the units that arrive before it is detected.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{DecidedBy, Nanos, NodeId};

use super::{
    crash::crash,
    key_history::{
        KeyHistory,
        replication::{replicated_until, took_over_in_isolation},
        sum,
    },
};
use crate::history::{Answer, Fault};

/// The terms of the P2 formula for one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Allowance {
    pub(super) crash: u64,
    pub(super) dual: u64,
    pub(super) open: u64,
}

impl Allowance {
    /// Computes the terms for a window that holds `admissions`, spans two instants and has the limit `most`.
    pub(super) fn of(
        key: &KeyHistory<'_>,
        admissions: &[&Answer],
        (from, to): (Nanos, Nanos),
        most: u64,
    ) -> Self {
        let unmarked: Vec<_> = admissions
            .iter()
            .filter(|it| !it.degraded)
            .copied()
            .collect();
        let open = admissions.iter().filter(|answer| answer.degraded);
        Self {
            crash: crash(key, &unmarked, to, most).saturating_add(key.credit_at_risk(from, to)),
            dual: dual(key, &unmarked).min(undetected(key, to)),
            open: sum(open.copied()),
        }
    }

    pub(super) const fn sum(&self) -> u64 {
        self.crash
            .saturating_add(self.dual)
            .saturating_add(self.open)
    }
}

/// The most units that can have arrived before the faults up to `to` were detected.
fn undetected(key: &KeyHistory<'_>, to: Nanos) -> u64 {
    let onsets: BTreeSet<_> = key.history.faults.iter().map(Fault::since).collect();
    onsets
        .range(..=to)
        .fold(0, |sum, _| sum.saturating_add(key.peak_arrivals))
}

/// The admissions of other nodes that the window's last deciding node may not have received.
fn dual(key: &KeyHistory<'_>, unmarked: &[&Answer]) -> u64 {
    let Some(last) = unmarked.iter().max_by_key(|answer| answer.latest()) else {
        return 0;
    };
    // A standby lacks whatever had not been replicated to it at its first decision.
    let is_failover = |it: &&&Answer| it.boot == last.boot && it.by == DecidedBy::Standby;
    let since = unmarked
        .iter()
        .filter(is_failover)
        .map(|it| it.earliest())
        .min();
    let mut by_node: BTreeMap<NodeId, Nanos> = BTreeMap::new();
    let mut is_missing_on_standby = |answer: &Answer| {
        since.is_some_and(|since| {
            let until = || replicated_until(key, (&answer.node, &last.node), since);
            answer.latest() >= *by_node.entry(answer.node.clone()).or_insert_with(until)
        })
    };
    let others = unmarked.iter().copied().filter(|it| it.boot != last.boot);
    if took_over_in_isolation(key, last) {
        return sum(others);
    }
    sum(others
        .filter(|answer| key.unreplicated.contains(&answer.check) || is_missing_on_standby(answer)))
}

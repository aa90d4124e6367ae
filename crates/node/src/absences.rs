//! Remembers the *absent* nodes: members that disappeared without leaving, and may still be running behind a partition.
//!
//! Each node that charges a counter writes its own part of the count, a *series*. Say that A disappears and B takes
//! over its counters. To save memory, B wants to *continue* A's series, instead of keeping a second one. But if A is
//! still writing that series, one node's counts overwrite the other's. So B keeps the series apart while it *awaits* A.
//!
//! B knows that the wait is over when a member appears with A's id (A is back) or with A's address (A has stopped).
//! Otherwise B eventually *presumes* that A has stopped:
//!
//! - after an hour, or earlier if B's store is short of memory;
//! - after 24 hours if A is on the majority side of a partition. That side continues the series after its own hour, so
//!   the minority must hold back for much longer.
//!
//! A presumption can be wrong, so A's entry stays. If the same process returns, B warns that counts may be lost.
//! A node sends its entries to each peer that connects, so that they outlast a rolling restart.

use std::{collections::BTreeMap, net::SocketAddr};

use parking_lot::Mutex;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    identity::BootId,
    peer::{Absence, MemberStatus},
};
use tracing::{info, warn};

use crate::view::View;

const HOUR_MS: u64 = 3_600_000;
const PRESUMED_STOPPED_AFTER: Nanos = Nanos::from_millis(HOUR_MS);
/// If a partition lasts longer, the majority and the minority both continue the same series, and counts are lost.
const MAJORITY_PRESUMED_STOPPED_AFTER: Nanos = Nanos::from_millis(24 * HOUR_MS);
/// How long an entry stays, so that its return is noticed.
const REMEMBERED_FOR: Nanos = Nanos::from_millis(7 * 24 * HOUR_MS);
/// How long the status warns of lost counts.
const LOSS_SHOWN_FOR: Nanos = Nanos::from_millis(HOUR_MS);

#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// At most [`MemberStatus::MAX_VOTERS`]. Beyond that, the oldest is dropped.
    entries: Mutex<BTreeMap<NodeId, Entry>>,
    losses: Mutex<CountLosses>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    address: Option<SocketAddr>,
    /// Identifies the absent process, as opposed to a later one with the same node id.
    boot: Option<BootId>,
    /// How long the node had been absent at `recorded_at`. That may be longer than this process has run.
    age: Nanos,
    recorded_at: Nanos,
    /// Whether the absent node is on the majority side of a partition, and this node on the minority side.
    is_in_majority: bool,
    /// Whether its series may have been continued.
    was_presumed_stopped: bool,
}

/// What wrong guesses have cost since the start.
#[derive(Debug, Default)]
struct CountLosses {
    /// Members that returned after they were presumed to have stopped.
    members: u64,
    /// Counters of which this node and another wrote the same series.
    counters: u64,
    last_at: Option<Nanos>,
}

/// Which absent nodes this node still awaits. A later variant takes precedence over an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AbsentNodes {
    /// No node is absent, or every absent node is past its timeout.
    None,
    /// Only nodes that are not known to have the majority.
    Others,
    /// At least one node on the majority side of a partition.
    Majority,
}

impl Entry {
    fn age(&self, now: Nanos) -> Nanos {
        self.age
            .saturating_add(now.saturating_sub(self.recorded_at))
    }

    fn awaited(&self, now: Nanos) -> AbsentNodes {
        let (awaited, timeout) = if self.is_in_majority {
            (AbsentNodes::Majority, MAJORITY_PRESUMED_STOPPED_AFTER)
        } else {
            (AbsentNodes::Others, PRESUMED_STOPPED_AFTER)
        };
        if self.age(now) < timeout {
            awaited
        } else {
            AbsentNodes::None
        }
    }
}

impl Absences {
    /// Records absences that this node or a peer has noticed. For each node, the most recent absence wins.
    pub(crate) fn record(&self, now: Nanos, absences: impl IntoIterator<Item = Absence>) {
        let mut entries = self.entries.lock();
        for absence in absences {
            let entry = entries.entry(absence.node).or_insert_with(|| Entry {
                age: Nanos::MAX,
                ..Entry::default()
            });
            if absence.age <= entry.age(now) {
                (entry.age, entry.recorded_at) = (absence.age, now);
                entry.boot = absence.boot.or(entry.boot);
            }
            entry.address = absence.address.or(entry.address);
            entry.is_in_majority |= absence.is_in_majority;
            if entries.len() > MemberStatus::MAX_VOTERS
                && let Some((oldest, _)) = entries.iter().max_by_key(|(_, it)| it.age(now))
            {
                let oldest = oldest.clone();
                entries.remove(&oldest);
            }
        }
    }

    /// Called once this node has been in a minority for minutes: the nodes that it awaits must be the majority.
    pub(crate) fn mark_absent_as_majority(&self, now: Nanos) {
        for entry in self.entries.lock().values_mut() {
            entry.is_in_majority |= entry.awaited(now) != AbsentNodes::None;
        }
    }

    /// Records that the store has continued the series of the absent nodes early, for lack of memory.
    pub(crate) fn set_presumed_stopped(&self) {
        for entry in self.entries.lock().values_mut() {
            entry.was_presumed_stopped = true;
        }
    }

    /// Removes the entries of nodes that have returned or been replaced, and those older than [`REMEMBERED_FOR`].
    /// Returns which nodes are still awaited.
    pub(crate) fn update(&self, now: Nanos, view: &View) -> AbsentNodes {
        let (mut entries, mut has_majority_returned) = (self.entries.lock(), false);
        entries.retain(|node, entry| {
            let mut members = view.members.iter().chain([&view.identity]);
            let member = members.find(|it| it.node == *node || Some(it.peer) == entry.address);
            let Some(member) = member else {
                if entry.awaited(now) == AbsentNodes::None && !entry.was_presumed_stopped {
                    entry.was_presumed_stopped = true;
                    info!(node_id = %node, "assuming that a lost member has stopped");
                }
                return entry.age(now) < REMEMBERED_FOR;
            };
            has_majority_returned |= entry.is_in_majority;
            if entry.was_presumed_stopped && entry.boot == Some(member.boot) {
                warn!(node_id = %node, "a member that was taken for stopped is back: some counts may be lost");
                let mut losses = self.losses.lock();
                (losses.members, losses.last_at) = (losses.members + 1, Some(now));
            }
            false
        });
        if has_majority_returned {
            // The partition has healed. The majority's other nodes will either reappear soon or have been replaced, so
            // they start again with the shorter timeout.
            for entry in entries.values_mut().filter(|it| it.is_in_majority) {
                entry.is_in_majority = false;
                (entry.age, entry.recorded_at) = (Nanos::ZERO, now);
            }
        }
        let awaited = entries.values().map(|entry| entry.awaited(now));
        awaited.max().unwrap_or(AbsentNodes::None)
    }

    pub(crate) fn all(&self, now: Nanos) -> Vec<Absence> {
        let entries = self.entries.lock();
        let absences = entries.iter().map(|(node, entry)| {
            let mut absence = Absence::new(node.clone(), entry.address, entry.age(now));
            (absence.boot, absence.is_in_majority) = (entry.boot, entry.is_in_majority);
            absence
        });
        absences.collect()
    }

    /// Records that another node has continued the series that this one was writing in `counters` counters.
    pub(crate) fn record_conflicts(&self, now: Nanos, counters: u64) {
        if counters > 0 {
            warn!(
                counters,
                "two nodes continued the same counters: some counts are lost"
            );
            let mut losses = self.losses.lock();
            (losses.counters, losses.last_at) = (losses.counters + counters, Some(now));
        }
    }

    /// The warning for the node's status, if counts may have been lost recently.
    pub(crate) fn warning(&self, now: Nanos) -> Option<String> {
        let losses = self.losses.lock();
        let age = now.saturating_sub(losses.last_at?);
        (age < LOSS_SHOWN_FOR).then(|| {
            format!(
                "{} members came back after they were taken for stopped, and {} counters had two \
                 writers, the last {} s ago, so some charges from the partition may be lost; repair \
                 partitions within an hour, and keep counter memory under 80%",
                losses.members,
                losses.counters,
                age.ceil_millis() / 1000
            )
        })
    }
}

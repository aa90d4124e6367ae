//! Decides how long compaction waits for an absent node.
//!
//! Say that A disappears and B takes over its counters. To compact them, B adds its counts to A's series and continues
//! it. If A is still running, both nodes write the series, and one overwrites the other. So B *awaits* A, until a
//! member appears with A's id (A is back) or with A's address (A has stopped).
//!
//! If neither happens, B eventually *presumes* that A has stopped:
//!
//! - after an hour, or earlier if B's store is short of memory;
//! - after 24 hours if A is on the majority side of a partition. That side starts to write the minority's series after
//!   an hour. Only one side may do so, so the minority holds back for much longer.
//!
//! A presumption can be wrong, so A's entry stays. If the same process returns, B warns that counts may be lost.
//! A node sends its entries to each peer that connects, so that they outlast a rolling restart.
//!
//! After an hour or for lack of memory, a wrong presumption can lose what the minority admitted in the seconds before
//! it noticed the partition, or what a stalled node had not replicated. After 24 hours, or if both sides are a
//! majority, a key that both sides charged can lose all that one side counted.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    peer::{Absence, MemberStatus},
};
use tracing::{info, warn};

use crate::view::View;

const HOUR_MS: u64 = 3_600_000;
const PRESUMED_STOPPED_AFTER: Nanos = Nanos::from_millis(HOUR_MS);
/// If a partition lasts longer, the majority and the minority both write the same counts, and some are lost.
const MAJORITY_PRESUMED_STOPPED_AFTER: Nanos = Nanos::from_millis(24 * HOUR_MS);
/// How long this node is in a minority before it records that the absent nodes are the majority.
///
/// Say that C is cut off from A and B. C must not take over records, because A and B will. But the quorum only counts
/// nodes that were lost in the last five minutes, so C stops acting as a minority while it is still cut off. Shortly before that,
/// C therefore marks A and B as the majority. C then holds back while they are absent, for up to 24 hours.
const LASTING_MINORITY: Nanos = Nanos::from_millis(240_000);
/// How long an entry stays, so that its return is noticed.
const REMEMBERED_FOR: Nanos = Nanos::from_millis(7 * 24 * HOUR_MS);
/// How long the status warns of lost counts.
const WARNING_SHOWN_FOR: Nanos = Nanos::from_millis(HOUR_MS);

#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// At most [`MemberStatus::MAX_VOTERS`], which fit in one status message. Beyond that, the oldest is dropped.
    entries: Mutex<BTreeMap<NodeId, Entry>>,
    wrong_presumptions: Mutex<WrongPresumptions>,
}

/// Which absent nodes this node still awaits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbsentNodes {
    /// No node is absent, or every absent node is past its timeout.
    None,
    /// Some nodes, none of which is known to be on the majority side of a partition.
    NotMajority,
    /// At least one node on the majority side of a partition.
    Majority,
}

impl Absences {
    /// Records absences that this node or a peer has noticed.
    pub(crate) fn record(&self, now: Nanos, absences: impl IntoIterator<Item = Absence>) {
        let mut entries = self.entries.lock();
        for absence in absences {
            if let Some(known) = entries.get_mut(&absence.node) {
                known.merge(now, &absence);
                continue;
            }
            let entry = Entry {
                absence,
                recorded_at: now,
                was_presumed_stopped: false,
            };
            entries.insert(entry.absence.node.clone(), entry);
            if entries.len() > MemberStatus::MAX_VOTERS {
                remove_oldest(&mut entries, now);
            }
        }
    }

    /// Records that this node is in a minority. After [`LASTING_MINORITY`], the nodes that it awaits are the majority.
    pub(crate) fn record_minority(&self, now: Nanos, since: Nanos) {
        if now.saturating_sub(since) < LASTING_MINORITY {
            return;
        }
        for entry in self.entries.lock().values_mut() {
            if entry.is_awaited(now) {
                entry.absence.is_in_majority = true;
            }
        }
    }

    /// Records that the store has presumed all absent nodes to have stopped, for lack of memory.
    pub(crate) fn set_presumed_stopped(&self) {
        for entry in self.entries.lock().values_mut() {
            entry.was_presumed_stopped = true;
        }
    }

    /// Applies the current membership and the timeouts. Returns which nodes are still awaited.
    pub(crate) fn update(&self, now: Nanos, view: &View) -> AbsentNodes {
        let mut entries = self.entries.lock();
        let mut has_partition_healed = false;
        entries.retain(|node, entry| match entry.returned_or_replaced_by(view) {
            Some(member) => {
                has_partition_healed |= entry.absence.is_in_majority;
                if entry.was_presumed_stopped && entry.absence.boot == Some(member.boot) {
                    warn!(
                        node_id = %node,
                        "a member that was taken for stopped is back: some counts may be lost; a \
                         long partition has healed, so check the keys whose counts must be exact"
                    );
                    self.wrong_presumptions.lock().record_return(now);
                }
                false
            }
            None => {
                entry.presume_stopped_if_due(now);
                entry.age(now) < REMEMBERED_FOR
            }
        });
        if has_partition_healed {
            for entry in entries.values_mut() {
                entry.end_partition(now);
            }
        }
        still_awaited(&entries, now)
    }

    /// How long this process has been absent, if it is.
    pub(crate) fn age_of(&self, now: Nanos, boot: BootId) -> Option<Nanos> {
        let entries = self.entries.lock();
        let entry = entries.values().find(|it| it.absence.boot == Some(boot))?;
        Some(entry.age(now))
    }

    /// How long the node with this id has been absent, if it is.
    pub(crate) fn age_of_node(&self, now: Nanos, node: &NodeId) -> Option<Nanos> {
        self.entries.lock().get(node).map(|entry| entry.age(now))
    }

    /// The entries to send to a peer.
    pub(crate) fn all(&self, now: Nanos) -> Vec<Absence> {
        let entries = self.entries.lock();
        let absences = entries.values().map(|entry| {
            let mut absence = entry.absence.clone();
            absence.age = entry.age(now);
            absence
        });
        absences.collect()
    }

    /// Records that the store has found `counters` counters in which this node and another wrote the same counts.
    pub(crate) fn record_conflicts(&self, now: Nanos, counters: u64) {
        if counters > 0 {
            warn!(
                counters,
                "two nodes continued the same counters: some counts are lost; both sides of a \
                 partition acted as the majority, so check the keys whose counts must be exact"
            );
            self.wrong_presumptions
                .lock()
                .record_conflicts(now, counters);
        }
    }

    /// The warning for the node's status, if counts may have been lost recently.
    pub(crate) fn warning(&self, now: Nanos) -> Option<String> {
        self.wrong_presumptions.lock().warning(now)
    }
}

pub(crate) fn gone_without_leaving(before: &View, after: &View) -> impl Iterator<Item = Absence> {
    let is_absent = |it: &&Identity| after.peer(&it.node).is_none() && it.phase != Phase::Leaving;
    before.members.iter().filter(is_absent).map(|member| {
        let age = Nanos::ZERO;
        let mut absence = Absence::new(member.node.clone(), Some(member.address()), age);
        absence.boot = Some(member.boot);
        absence
    })
}

fn still_awaited(entries: &BTreeMap<NodeId, Entry>, now: Nanos) -> AbsentNodes {
    let awaited = || entries.values().filter(|entry| entry.is_awaited(now));
    if awaited().any(|entry| entry.absence.is_in_majority) {
        AbsentNodes::Majority
    } else if awaited().next().is_some() {
        AbsentNodes::NotMajority
    } else {
        AbsentNodes::None
    }
}

fn remove_oldest(entries: &mut BTreeMap<NodeId, Entry>, now: Nanos) {
    let oldest = entries.iter().max_by_key(|(_, entry)| entry.age(now));
    if let Some(node) = oldest.map(|(node, _)| node.clone()) {
        entries.remove(&node);
    }
}

/// One absent node.
#[derive(Debug)]
struct Entry {
    /// Its `age` was correct at `recorded_at`, and may be longer than this process has run.
    absence: Absence,
    recorded_at: Nanos,
    /// Causes the warning if the node returns. It has no effect on [`Self::is_awaited`].
    was_presumed_stopped: bool,
}

impl Entry {
    /// How long the node has been absent.
    fn age(&self, now: Nanos) -> Nanos {
        let since_recorded = now.saturating_sub(self.recorded_at);
        self.absence.age.saturating_add(since_recorded)
    }

    fn is_awaited(&self, now: Nanos) -> bool {
        let timeout = if self.absence.is_in_majority {
            MAJORITY_PRESUMED_STOPPED_AFTER
        } else {
            PRESUMED_STOPPED_AFTER
        };
        self.age(now) < timeout
    }

    /// The member, possibly this node, that has the absent node's id or address.
    fn returned_or_replaced_by<'a>(&self, view: &'a View) -> Option<&'a Identity> {
        let Absence { node, address, .. } = &self.absence;
        let mut members = view.members.iter().chain([&view.identity]);
        members.find(|it| it.node == *node || Some(it.address()) == *address)
    }

    /// Adds `news` of the same node. The age and the boot are those of the more recent disappearance.
    fn merge(&mut self, now: Nanos, news: &Absence) {
        if news.age <= self.age(now) {
            self.absence.age = news.age;
            self.recorded_at = now;
            self.absence.boot = news.boot.or(self.absence.boot);
        }
        self.absence.address = news.address.or(self.absence.address);
        self.absence.is_in_majority |= news.is_in_majority;
    }

    fn presume_stopped_if_due(&mut self, now: Nanos) {
        if !self.is_awaited(now) && !self.was_presumed_stopped {
            self.was_presumed_stopped = true;
            info!(node_id = %self.absence.node, "assuming that a lost member has stopped");
        }
    }

    /// One node of the majority is back. Its other nodes will either reappear soon or have been replaced, so they start
    /// again with the shorter timeout.
    const fn end_partition(&mut self, now: Nanos) {
        if self.absence.is_in_majority {
            self.absence.is_in_majority = false;
            self.absence.age = Nanos::ZERO;
            self.recorded_at = now;
        }
    }
}

/// The evidence, since this node started, that a node was still running after it was presumed to have stopped.
#[derive(Debug, Default)]
struct WrongPresumptions {
    /// Such nodes that have come back.
    returned_members: u64,
    /// Counters in which this node and another wrote the same counts.
    conflicts: u64,
    last_at: Option<Nanos>,
}

impl WrongPresumptions {
    const fn record_return(&mut self, now: Nanos) {
        self.returned_members += 1;
        self.last_at = Some(now);
    }

    const fn record_conflicts(&mut self, now: Nanos, counters: u64) {
        self.conflicts += counters;
        self.last_at = Some(now);
    }

    fn warning(&self, now: Nanos) -> Option<String> {
        let age = now.saturating_sub(self.last_at?);
        (age < WARNING_SHOWN_FOR).then(|| {
            format!(
                "{} members came back after they were taken for stopped, and {} counters had two \
                 writers, the last {} s ago, so some charges from a stall or partition may be lost; repair \
                 partitions within an hour, and keep counter memory under 80%",
                self.returned_members,
                self.conflicts,
                age.ceil_millis() / 1000
            )
        })
    }
}

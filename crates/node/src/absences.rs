//! Remembers the nodes that may still be deciding checks out of this node's sight.
//!
//! A member that disappears without leaving has crashed or is behind a partition. Until that is clear, its *series*
//! (versioned counts of one key) must not be continued, or two nodes would write them. An absence ends when:
//!
//! - a member has the node's id: the node has returned or restarted;
//! - a member has its address, which proves that it has stopped;
//! - [`PRESUMED_STOPPED_AFTER`] has passed.
//!
//! A node tells each peer that connects, so that an absence outlasts a rollout.

use std::{collections::BTreeMap, net::SocketAddr};

use parking_lot::Mutex;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::peer::{Absence, MemberStatus};
use tracing::info;

use crate::view::View;

/// A partition that lasts longer loses counts when it heals, since both sides have continued the same series.
const PRESUMED_STOPPED_AFTER: Nanos = Nanos::from_millis(3_600_000);

/// The absent nodes, at most [`MemberStatus::MAX_VOTERS`]. Beyond that, the oldest absence is dropped.
#[derive(Debug, Default)]
pub(crate) struct Absences(Mutex<BTreeMap<NodeId, Entry>>);

#[derive(Clone, Copy, Debug)]
struct Entry {
    address: Option<SocketAddr>,
    since: Nanos,
}

impl Absences {
    /// Records absences that this node or a peer has noticed. Of two for one node, the later counts.
    pub(crate) fn record(&self, now: Nanos, absences: impl IntoIterator<Item = Absence>) {
        let mut entries = self.0.lock();
        for absence in absences {
            let (address, since) = (absence.address, now.saturating_sub(absence.age));
            let entry = entries.entry(absence.node);
            let entry = entry.or_insert(Entry { address, since });
            (entry.address, entry.since) = (address.or(entry.address), since.max(entry.since));
            if entries.len() > MemberStatus::MAX_VOTERS
                && let Some((oldest, _)) = entries.iter().min_by_key(|(_, it)| it.since)
            {
                let oldest = oldest.clone();
                entries.remove(&oldest);
            }
        }
    }

    /// Drops the absences that have ended, and returns whether any remain.
    pub(crate) fn review(&self, now: Nanos, view: &View) -> bool {
        let mut entries = self.0.lock();
        entries.retain(|node, entry| {
            let mut members = view.members.iter().chain([&view.identity]);
            if members.any(|it| it.node == *node || Some(it.peer) == entry.address) {
                return false;
            }
            let is_recent = now.saturating_sub(entry.since) < PRESUMED_STOPPED_AFTER;
            if !is_recent {
                info!(node_id = %node, "assuming that a lost member has stopped");
            }
            is_recent
        });
        !entries.is_empty()
    }

    pub(crate) fn all(&self, now: Nanos) -> Vec<Absence> {
        let entries = self.0.lock();
        let absences = entries.iter().map(|(node, entry)| {
            Absence::new(node.clone(), entry.address, now.saturating_sub(entry.since))
        });
        absences.collect()
    }
}

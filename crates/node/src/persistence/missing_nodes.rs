//! Decides how long a restarted node waits for missing members.
//!
//! A member is *missing* if it stopped along with this node, and has not yet sent its saved counters to their owners.
//! Responses for saved limits are degraded until the wait ends.
//!
//! A *survivor* is a member that kept running. A peer's *status* says how far that peer is with restoring its counters.

use std::collections::BTreeMap;

use tollgate_cluster::MINORITY_TIMEOUT;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{peer::Absence, replica::saved::Progress};
use tracing::warn;

use super::stale_disk::FormerCluster;
use crate::persistence_state::PeerRecovery;

/// The longest wait for missing members: five minutes.
pub(super) const MISSING_TIMEOUT: Nanos = MINORITY_TIMEOUT;
/// The wait for a single missing member. It is short because only its unreplicated counts are lost.
const ONE_MISSING_MEMBER_TIMEOUT: Nanos = Nanos::from_millis(15_000);

/// Whether the wait ends, after this node has `waited` this long. `former` is `None` if its log lists no members.
pub(super) fn is_wait_over(
    former: Option<&FormerCluster>,
    is_log_damaged: bool,
    waited: Nanos,
    peer_statuses: &BTreeMap<NodeId, PeerRecovery>,
) -> bool {
    let has_enough_counters = match former {
        Some(former) => can_do_without_missing(former, waited, peer_statuses),
        // Without a member list, no member is known to be missing. But a damaged log may have lost its list, so wait
        // until some peer shows that this node has found its cluster.
        None => !is_log_damaged || !peer_statuses.is_empty(),
    };
    if has_enough_counters || waited < MISSING_TIMEOUT {
        return has_enough_counters;
    }
    let missing = former.into_iter().flat_map(FormerCluster::missing);
    let nodes: Vec<_> = missing.map(|it| it.node.as_str()).collect();
    warn!(
        ?nodes,
        "no longer waiting for saved counters; start these nodes with their data directories to \
         get their counts back"
    );
    true
}

/// Whether this node may stop waiting before [`MISSING_TIMEOUT`].
///
/// At least two nodes save each counter. With two members missing, whole counters may be missing too, so the wait
/// goes on. With one member missing, only its latest changes are at stake, so the wait is usually short.
fn can_do_without_missing(
    former: &FormerCluster,
    waited: Nanos,
    peer_statuses: &BTreeMap<NodeId, PeerRecovery>,
) -> bool {
    let missing: Vec<_> = former.missing().collect();
    let only_missing = match missing.as_slice() {
        [] => return true,
        [member] => member,
        [_, _, ..] => return false,
    };
    if let Some(status) = peer_statuses.get(&only_missing.node) {
        // The member is back. Stop waiting once it has nothing more to send.
        return status.progress != Progress::Restoring;
    }
    if !former.survivors.is_empty() {
        // The cluster kept running, so it has already taken over the member's counters.
        return true;
    }
    if former.manifest.members.len() <= 2 {
        // The other node of a pair may have continued alone, and then has the only copy of its counts.
        return false;
    }
    waited >= ONE_MISSING_MEMBER_TIMEOUT
}

/// The missing members, each as an [`Absence`]: a record of a member that disappeared without leaving. This node
/// cannot tell whether such a member has stopped, or is running behind a partition.
pub(super) fn absences(former: Option<&FormerCluster>) -> Vec<Absence> {
    let missing = former.into_iter().flat_map(FormerCluster::missing);
    let absences = missing.map(|member| {
        // The saved member list has no addresses, and the absence counts from now.
        let (address, age) = (None, Nanos::ZERO);
        let mut absence = Absence::new(member.node.clone(), address, age);
        absence.boot = Some(member.boot);
        absence
    });
    absences.collect()
}

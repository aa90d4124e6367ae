//! Decides that a node id is used twice: a *duplicate* is another running process with the same id.
//!
//! A fetched member list is rejected if it would put two processes under one id and both respond. A joining node that
//! finds its own duplicate stays unready for as long as that process responds.

use std::time::Duration;

use tollgate_wire::identity::Identity;

use super::KnownMembers;
use crate::{
    gossip::list_transfer::{FetchError, MemberList},
    transport::{DialError, Transport, close::CloseCode},
};

/// How long a process that may share its id with another one has to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most duplicate ids that are probed for one member list.
const MAX_PROBES: usize = 4;

/// One node id that this node and a fetched list attribute to different processes.
struct IdConflict<'a> {
    known: &'a Identity,
    listed: &'a Identity,
}

/// Whether `other` is a duplicate of this node, `own`. Peers may also remember an earlier boot, which has stopped.
/// Such a boot is recognised by its lower generation, or by having the same address.
pub(in crate::gossip) fn is_duplicate(own: &Identity, other: &Identity) -> bool {
    other.node == own.node
        && other.boot != own.boot
        && other.address() != own.address()
        && other.generation > own.generation
}

/// Looks for a conflict in which both processes are running. A node that has restarted at a new address also causes
/// a conflict, but its old process does not respond.
pub(super) async fn find_in_list(
    transport: &Transport,
    list: &MemberList,
    known: &KnownMembers,
) -> Option<FetchError> {
    for conflict in id_conflicts(list, known) {
        let is_own = conflict.known.node == known.own.node;
        if responds(transport, conflict.listed).await
            && (is_own || responds(transport, conflict.known).await)
        {
            return Some(FetchError::DuplicateId {
                node: conflict.listed.node.clone(),
                address: conflict.listed.address(),
                is_own,
            });
        }
    }
    None
}

/// Whether a process with this member's id runs at its address. A dial to a process with this
/// node's own id fails with `SameName`, which therefore counts as a response.
async fn responds(transport: &Transport, member: &Identity) -> bool {
    let dial = transport.connect_gossip(member.address(), Some(&member.node));
    let dial = transport.activity.timeout_with_slack(PROBE_TIMEOUT, dial);
    match dial.await {
        Ok(Ok(dialled)) => {
            CloseCode::NORMAL.close(&dialled.connection);
            true
        }
        Ok(Err(error)) => error == DialError::SameName,
        Err(_elapsed) => false,
    }
}

/// The first few running members of `list` whose id this node knows with another boot and address.
fn id_conflicts<'a>(list: &'a MemberList, members: &'a KnownMembers) -> Vec<IdConflict<'a>> {
    let conflicts = list.running().filter_map(|listed| {
        let known = members.member(&listed.node)?;
        let is_other_process = known.boot != listed.boot && known.address() != listed.address();
        is_other_process.then_some(IdConflict { known, listed })
    });
    conflicts.take(MAX_PROBES).collect()
}

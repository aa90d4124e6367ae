//! Exchanges whole member lists with other nodes, because gossip only reaches nodes that are already known.
//!
//! [`MemberSync`] serves this node's list, and fetches that of a peer whose view of the cluster differs. The search for
//! the cluster fetches lists too. A fetched list is applied in one of two ways:
//!
//! - [`adopt`] is for the node's own cluster. It does not gossip the entries, because the cluster already has them.
//! - [`merge_separate_cluster`] is for nodes that started separately. It gossips them, because they are news.

use std::{collections::BTreeSet, sync::Arc};

use foca::State;
use quinn::Connection;
use tokio::sync::mpsc;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

use super::{local_member::LocalMember, swim::Spread};
use crate::{
    gossip::{
        ConnectionRef, Event, MemberListRequest,
        discovery::duplicate_id::is_duplicate,
        identity::{identity_of, shares_id_or_address},
        list_transfer::{self, FetchError, MemberList},
    },
    transport::{NodeConnection, Transport, close::CloseCode},
};

/// The most nodes with other cluster settings that are remembered. The set is cleared when it is full.
const MAX_LOGGED_MISMATCHES: usize = 64;
/// The most concurrent fetches of member lists.
const MAX_FETCHES: usize = 8;

pub(super) struct MemberSync {
    /// The hash of the cluster's settings, which all members must share.
    fingerprint: u64,
    transport: Arc<Transport>,
    events: mpsc::Sender<Event>,
    /// The peers whose member list is being fetched.
    fetching: BTreeSet<NodeId>,
    /// The nodes with other cluster settings that have been logged.
    logged_mismatches: BTreeSet<NodeId>,
}

impl MemberSync {
    pub(super) const fn new(
        fingerprint: u64,
        transport: Arc<Transport>,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            fingerprint,
            transport,
            events,
            fetching: BTreeSet::new(),
            logged_mismatches: BTreeSet::new(),
        }
    }

    pub(super) fn serve(&mut self, local: &LocalMember, request: MemberListRequest) {
        if request.fingerprint != self.fingerprint {
            self.refuse_other_settings(local, &request.source);
            return;
        }
        let own = local.swim.own_state();
        let bytes =
            list_transfer::encode_response(self.fingerprint, &own, local.swim.peer_states());
        tracing::debug!(node_id = %request.source.node, bytes = bytes.len(), "serving the member list");
        crate::task::spawn_boxed(list_transfer::write_response(request.response, bytes));
    }

    /// Closes the connection of a node with other cluster settings. Each such node is logged once.
    fn refuse_other_settings(&mut self, local: &LocalMember, source: &ConnectionRef) {
        if self.logged_mismatches.len() >= MAX_LOGGED_MISMATCHES {
            self.logged_mismatches.clear();
        }
        if self.logged_mismatches.insert(source.node.clone()) {
            tracing::warn!(
                node_id = %source.node,
                "refused a node with other cluster settings (name, slots or hash key); give all \
                 nodes the same cluster.toml and hash.key"
            );
        }
        let reason = "other cluster settings (name, slots or hash key)";
        if let Some(connection) = local.pool.find(source) {
            CloseCode::Refused.close_saying(connection, reason);
        }
    }

    /// Starts to fetch a peer's member list. The result arrives in [`finish_fetch`](Self::finish_fetch).
    pub(super) fn start_fetch(&mut self, local: &LocalMember, node: &NodeId) {
        let Some(peer) = local.peers().find(|peer| peer.node == *node) else {
            return;
        };
        if self.fetching.len() >= MAX_FETCHES || self.fetching.contains(node) {
            return;
        }
        self.fetching.insert(node.clone());
        let open = local.pool.connection(node);
        let fetch = fetch_from(peer.clone(), open, self.transport.clone(), self.fingerprint);
        let (node, events) = (node.clone(), self.events.clone());
        crate::task::spawn_boxed(async move {
            let result = fetch.await;
            Event::Fetched { node, result }.send(&events).await;
        });
    }

    pub(super) fn finish_fetch(
        &mut self,
        local: &mut LocalMember,
        now: Nanos,
        node: &NodeId,
        result: Result<MemberList, FetchError>,
    ) {
        self.fetching.remove(node);
        match result {
            Ok(list) => adopt(local, now, list),
            Err(error) => tracing::debug!(node_id = %node, %error, "cannot fetch a member list"),
        }
    }
}

/// Fetches a peer's list on the `open` connection, or on a new one.
async fn fetch_from(
    peer: Identity,
    open: Option<Connection>,
    transport: Arc<Transport>,
    fingerprint: u64,
) -> Result<MemberList, FetchError> {
    let connection = match open {
        Some(connection) => NodeConnection {
            connection,
            node: peer.node,
        },
        None => {
            transport
                .connect_gossip(peer.address(), Some(&peer.node))
                .await?
        }
    };
    list_transfer::fetch(connection, fingerprint).await
}

/// Applies a list of this node's own cluster, and announces this node to the responder.
pub(super) fn adopt(local: &mut LocalMember, now: Nanos, list: MemberList) {
    local.pool.add(now, list.from.clone());
    // Warn if a member that is not down is a *duplicate*: another process with this node's id.
    for member in list.running() {
        if is_duplicate(local.identity(), member) {
            local.log_duplicate(now, member);
        }
    }
    reconcile_own_identity(local, now, &list);

    // Skip this node's earlier identities. Keep the current one, so that SWIM learns whether peers suspect it.
    let own = local.identity().clone();
    let is_earlier_self = |it: &Identity| *it != own && shares_id_or_address(it, &own);
    let has_active_member = list.has_active_member();
    let mut entries = list.members;
    entries.retain(|entry| !is_earlier_self(identity_of(entry)));
    local.swim.apply(entries, Spread::KeepLocal);
    local.swim.announce_to(list.responder.clone());
    local.flush_swim(now);

    let join = &mut local.discovery.join;
    join.handle_member_list(now, &list.responder.node);
    if has_active_member {
        join.end_search(now);
    }
}

/// Takes a new identity if the list shows that this node needs one.
///
/// Peers prefer the highest generation for an id or address. If they remember a higher one than this node's, from an
/// earlier process, this node must outrank it to be accepted. Otherwise this node rejoins if hearing from the responder
/// shows that it was cut off, and wrongly declared its peers down.
fn reconcile_own_identity(local: &mut LocalMember, now: Nanos, list: &MemberList) {
    let own = local.identity();
    let listed = list.members.iter().map(identity_of);
    let rivals =
        listed.filter(|it| shares_id_or_address(it, own) && it.generation > own.generation);
    match rivals.map(|rival| rival.generation).max() {
        Some(highest) => local.raise_generation_above(highest),
        None => local.rejoin_if_isolated(now, &list.responder),
    }
}

/// Adds the running members of a separately started cluster, and gossips them to this one.
pub(super) fn merge_separate_cluster(local: &mut LocalMember, now: Nanos, list: MemberList) {
    // If the responder's boot is known, the responder is a member or is across a partition, which gossip heals by
    // itself.
    if local
        .swim
        .known_peers()
        .any(|it| it.boot == list.responder.boot)
    {
        return;
    }
    local.pool.add(now, list.from);
    let mut entries = list.members;
    entries.retain(|entry| {
        entry.state() != State::Down && !shares_id_or_address(identity_of(entry), local.identity())
    });
    local.swim.apply(entries, Spread::Gossip);
    local.swim.announce_to(list.responder);
}

//! Decides whether this node is in a minority, in which case it marks its responses as degraded.
//!
//! Say a partition splits five nodes into A, B, C and D, E. Each side declares the other down and decides the same
//! keys, and neither member list shows that anything is wrong. So each node also counts *voters*: the active members,
//! and those that went down recently. D reaches two of five voters, so [`Quorum`] finds it in a minority. D then
//! announces the voters that it cannot reach, A, B and C, as *missing*.
//!
//! A new node F that joins D and E has never seen A, B and C, and would count a majority. F therefore *inherits* the
//! minority from the members that announce missing voters.
//!
//! A voter that is down stops counting after a timeout, or when an operator calls [`Node::forget_member`]. [`Quorum`]
//! can drop it sooner if it is *delisted*: DNS no longer lists it, or another member has its address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use thiserror::Error;
use tollgate_cluster::Quorum;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity, Phase};
use tracing::{info, warn};

use super::Node;
use crate::{routes::Routes, view::View};

#[derive(Debug, Default)]
pub(super) struct Voters {
    quorum: Quorum,
    /// The last address of each member and each unreachable voter, to test whether it is delisted.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// The processes that were members while this node was joining. It inherits a minority only from them.
    prior_members: BTreeSet<BootId>,
    has_joined: bool,
}

/// [`Node::forget_member`] failed. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ForgetError {
    /// The node is running, or has not been declared down yet.
    #[error("the node is still a member")]
    StillMember,
    /// The id is wrong, or the cluster has a majority without that node.
    #[error("no member is waiting for this node")]
    NotMissing,
}

impl Voters {
    /// Recounts the quorum from each peer's reachability, sets the minority state and announces missing voters.
    pub(super) fn count<'a>(
        &mut self,
        node: &Node,
        now: Nanos,
        routes: &Routes,
        peers: impl Iterator<Item = (&'a Identity, bool)>,
    ) {
        let (view, statuses) = (&*routes.view, &node.server.statuses);
        // Drop the voters that an operator has told the cluster to forget, unless they are members again.
        for forgotten in statuses.take_forgotten() {
            if view.member(&forgotten).is_none() {
                self.quorum.forget(&forgotten);
            }
        }
        self.handle_member(now, &view.identity, true);
        for (member, is_reachable) in peers {
            self.handle_member(now, member, is_reachable);
        }
        if !self.has_joined {
            self.prior_members = view.members.iter().map(|it| it.boot).collect();
        }
        self.has_joined = view.phase() != Phase::Joining;
        self.recount_quorum(node, view, now);
        let unreachable: Vec<_> = self.quorum.unreachable_voters(now).cloned().collect();
        // Forget the addresses of former voters. There can be some only if there are more addresses than the peers
        // in `view.members` plus this node.
        if self.addresses.len() > view.members.len() + 1 {
            self.addresses
                .retain(|id, _| view.member(id).is_some() || unreachable.contains(id));
        }
        self.publish_minority(node, view);
        let missing = self.quorum.is_minority().then_some(unreachable);
        if statuses.set_missing_voters(missing.unwrap_or_default()) {
            routes.announce_status(&statuses.own());
        }
    }

    /// Counts the voters that this node reaches, and drops those that are delisted or have been down for too long.
    fn recount_quorum(&mut self, node: &Node, view: &View, now: Nanos) {
        let discovery = node.control.discovery();
        let is_delisted = |id: &NodeId| {
            self.addresses.get(id).is_some_and(|address| {
                discovery.delisted.contains(address) || is_reused(view, id, *address)
            })
        };
        self.quorum.update_with_dns(now, is_delisted);
        // `shrink` drops the voters that have timed out. With an expired certificate this node cannot connect, so
        // silence does not show that they are gone.
        if !node.transport.is_expired(&node.clock) {
            self.quorum.expire_down_voters(now);
        }
    }

    /// Tells the check path whether this node is in a minority, its own or an inherited one, and logs any change.
    fn publish_minority(&self, node: &Node, view: &View) {
        // A limit can be set to give each node of a minority an equal part, which needs the whole cluster's size.
        let cluster_size_if_minority = match self.quorum.is_minority() {
            true => Some(self.quorum.voters()),
            false => self
                .inherited_missing_voters(node, view)
                .map(|it| it + self.quorum.voters()),
        };
        match (
            node.local.degradation.is_minority(),
            cluster_size_if_minority.is_some(),
        ) {
            // A leaving node outlives its connections by a moment, and would log a false loss of the majority.
            _ if view.phase() == Phase::Leaving => {}
            (false, true) => warn!("lost the majority of the cluster: responses are degraded"),
            (true, false) => info!("regained the majority of the cluster"),
            (false, false) | (true, true) => {}
        }
        node.local
            .degradation
            .set_cluster_size_if_minority(cluster_size_if_minority.unwrap_or(0));
    }

    fn handle_member(&mut self, now: Nanos, member: &Identity, is_reachable: bool) {
        self.quorum
            .handle_member(now, &member.node, member.phase, is_reachable);
        if self.addresses.get(&member.node) != Some(&member.peer) {
            self.addresses.insert(member.node.clone(), member.peer);
        }
    }

    /// If this node has joined a minority, the largest number of missing voters that one of its members announces.
    fn inherited_missing_voters(&self, node: &Node, view: &View) -> Option<usize> {
        let prior_members = view
            .members
            .iter()
            .filter(|it| self.prior_members.contains(&it.boot));
        let missing_counts = prior_members.filter_map(|member| {
            node.server.statuses.read(member, |status| {
                // If this node sees one of those voters as a member, it is not cut off from them, so the report does
                // not apply to it.
                let is_cut_off_too = status.missing.iter().all(|id| view.member(id).is_none());
                if is_cut_off_too {
                    status.missing.len()
                } else {
                    0
                }
            })
        });
        missing_counts.max().filter(|count| *count > 0)
    }
}

/// Whether a node is down and a member has taken its address, which proves that it has stopped.
fn is_reused(view: &View, id: &NodeId, address: SocketAddr) -> bool {
    view.member(id).is_none() && view.members.iter().any(|it| it.peer == address)
}

impl Node {
    /// Stops counting a node that is down as a voter, on every member that this node reaches.
    ///
    /// # Errors
    /// [`ForgetError`].
    pub fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError> {
        let routes = self.routes.load();
        if routes.view.member(id).is_some() {
            return Err(ForgetError::StillMember);
        }
        if !self.missing_voters(&routes.view).contains(id) {
            return Err(ForgetError::NotMissing);
        }
        warn!(node_id = %id, "an operator made the cluster forget a member");
        let mut status = self.server.statuses.own();
        status.forgotten.push(id.clone());
        routes.announce_status(&status);
        self.server.statuses.forget(status.forgotten);
        self.local.activity.wake();
        Ok(())
    }

    /// The voters whose absence leaves this node or another member in a minority.
    pub(super) fn missing_voters(&self, view: &View) -> BTreeSet<NodeId> {
        let statuses = &self.server.statuses;
        let of_peers = view
            .members
            .iter()
            .filter_map(|it| statuses.read(it, |status| status.missing.clone()));
        let down = of_peers.flatten().filter(|id| view.member(id).is_none());
        down.chain(statuses.own().missing).collect()
    }
}

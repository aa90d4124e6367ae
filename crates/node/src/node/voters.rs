//! Decides when a voter is removed early or kept past its timeout, and when a new node inherits a minority.
//!
//! Say a partition splits five nodes into A, B, C and D, E. Each side declares the other down and decides the same
//! keys, and neither member list shows that anything is wrong. So each node also counts voters: the active members, and
//! those that went down recently. D reaches two of five voters, so [`Quorum`] finds it in a minority. D then announces
//! the voters that it cannot reach, A, B and C, as *missing*.
//!
//! A new node F that joins D and E has never seen A, B and C, and would count a majority. F therefore *inherits* the
//! minority from the members that announce missing voters.
//!
//! A voter that is down stops counting after a timeout, or when an operator calls [`Node::forget_member`]. It can stop
//! sooner if DNS no longer lists its address, or another member has taken that address. No voter times out while this
//! node's certificate is expired, so a minority with an expired certificate does not become the new cluster by waiting.
//!
//! After its timeout, a minority stops waiting for the others and acts as the cluster. They may still be running, so it
//! remains *cut off* and keeps marking its responses. A second [`Quorum`], in which a minority expires no voter, decides
//! that.
//!
//! DNS counts only if its answers have room for the whole cluster. If a server returns three random records of five, D
//! would otherwise remove A, B and C one by one, and both sides would be a majority.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use tollgate_cluster::{MINORITY_TIMEOUT, Quorum};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity, Phase};
use tracing::{info, warn};

use super::Node;
use crate::{routes::Routes, status::StatusBoard, view::View};

#[derive(Debug, Default)]
pub(super) struct Voters {
    quorum: Quorum,
    /// Differs from `quorum` only once that has expired the voters of a lost majority.
    lasting_quorum: Quorum,
    /// The last address of each member, including this node, and of each missing voter.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// The number of nodes that DNS may have to list: the most voters that were present at once, as long as the missing
    /// ones may still be running. A replacement does not add to it, because it is never present with its predecessor.
    cluster_size: usize,
    prior_members: PriorMembers,
    /// An announcement goes to every peer, so congestion delays the next one.
    next_announcement: Nanos,
}

/// A member, and whether this node currently reaches it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reachability<'a> {
    pub(super) member: &'a Identity,
    pub(super) is_reachable: bool,
}

/// This node's side of a partition, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Majority,
    /// `cluster_size` counts the voters on both sides. Some limits then admit only this node's share, 1/`cluster_size`.
    Minority {
        cluster_size: usize,
    },
    /// A minority that no longer waits for the majority.
    CutOff,
}

impl Voters {
    /// Recounts the voters, tells the check path whether this node is in a minority, and announces missing voters.
    pub(super) fn update<'a>(
        &mut self,
        node: &Node,
        now: Nanos,
        routes: &Routes,
        peers: impl Iterator<Item = Reachability<'a>>,
    ) {
        let view = &*routes.view;
        self.drop_forgotten_voters(node, view);
        self.record_member(now, &view.identity, true);
        for peer in peers {
            self.record_member(now, peer.member, peer.is_reachable);
        }
        self.prior_members.observe(view);
        self.recount(node, now, view);

        let unreachable = self.unreachable_voters(now);
        self.prune_addresses(view, &unreachable);
        publish_side(node, now, view, self.side(now, &node.statuses, view));
        // A node that has only inherited the minority has no missing voters of its own.
        let missing = match self.quorum.is_minority() || self.lasting_quorum.is_minority() {
            true => unreachable,
            false => Vec::new(),
        };
        let is_due = missing.is_empty() || now >= self.next_announcement;
        if is_due && node.statuses.set_missing_voters(missing) {
            self.next_announcement =
                now.saturating_add(node.local.activity.congestion().peer_backoff());
            routes.announce_status(&node.statuses.base_status());
        }
    }

    fn unreachable_voters(&self, now: Nanos) -> Vec<NodeId> {
        let quorums = [&self.quorum, &self.lasting_quorum].into_iter();
        let voters = quorums.flat_map(|quorum| quorum.unreachable_voters(now));
        BTreeSet::from_iter(voters).into_iter().cloned().collect()
    }

    /// Drops the voters that an operator has told the cluster to forget, unless they are members again.
    fn drop_forgotten_voters(&mut self, node: &Node, view: &View) {
        for id in node.statuses.take_forgotten() {
            if view.member(&id).is_none() {
                self.quorum.forget(&id);
                self.lasting_quorum.forget(&id);
                if let Some(persister) = &node.persister {
                    persister.forget(&id);
                }
            }
        }
    }

    fn record_member(&mut self, now: Nanos, member: &Identity, is_reachable: bool) {
        for quorum in [&mut self.quorum, &mut self.lasting_quorum] {
            quorum.handle_member(now, &member.node, member.phase, is_reachable);
        }
        let address = member.address();
        if self.addresses.get(&member.node) != Some(&address) {
            self.addresses.insert(member.node.clone(), address);
        }
    }

    /// Counts the voters that this node reaches. One that is down may be dropped once it has timed out, or has lost its
    /// address in DNS or to a member.
    fn recount(&mut self, node: &Node, now: Nanos, view: &View) {
        let discovery = node.control.discovery();
        let present = self.quorum.present_count(now);
        let missing = self.unreachable_voters(now).len();
        self.cluster_size = self.cluster_size.clamp(present, present + missing);
        let has_lost_address = |id: &NodeId| {
            self.addresses.get(id).is_some_and(|address| {
                discovery.is_delisted(address, self.cluster_size)
                    || is_address_reused(view, id, *address)
            })
        };
        self.quorum.update_with_dns(now, has_lost_address);
        self.lasting_quorum.update_with_dns(now, has_lost_address);
        // With an expired certificate this node cannot connect, so silence does not show that a voter is gone.
        if !node.transport.is_expired(&node.clock) {
            self.quorum.expire_down_voters(now);
            if !self.lasting_quorum.is_minority() {
                self.lasting_quorum.expire_down_voters(now);
            }
        }
    }

    /// Forgets the addresses of former voters.
    fn prune_addresses(&mut self, view: &View, unreachable: &[NodeId]) {
        // Usually there is none. `view.members` has only the peers, while `view.member` also finds this node.
        let peers_and_this_node = view.members.len() + 1;
        if self.addresses.len() > peers_and_this_node {
            self.addresses
                .retain(|id, _| view.member(id).is_some() || unreachable.contains(id));
        }
    }

    fn side(&self, now: Nanos, statuses: &StatusBoard, view: &View) -> Side {
        let known_voters = self.quorum.voters();
        if self.quorum.is_minority() {
            return Side::Minority {
                cluster_size: known_voters,
            };
        }
        let unseen_voters = self.prior_members.missing_voters(statuses, view);
        let is_awaited = |id| {
            let absence = statuses.absences.age_of_node(now, id);
            absence.is_some_and(|age| age < MINORITY_TIMEOUT)
        };
        if unseen_voters.iter().any(is_awaited) {
            Side::Minority {
                cluster_size: known_voters + unseen_voters.len(),
            }
        } else if self.lasting_quorum.is_minority() || !unseen_voters.is_empty() {
            Side::CutOff
        } else {
            Side::Majority
        }
    }
}

/// Whether a node is down and a member has taken its address, which proves that it has stopped.
fn is_address_reused(view: &View, id: &NodeId, address: SocketAddr) -> bool {
    view.member(id).is_none() && view.members.iter().any(|it| it.address() == address)
}

/// Tells the check path which side this node is on, and logs any change.
fn publish_side(node: &Node, now: Nanos, view: &View, side: Side) {
    let degradation = &node.local.degradation;
    let was_minority = degradation.is_minority();
    let was_cut_off = degradation.is_cut_off();
    let is_minority = matches!(side, Side::Minority { .. });
    let is_cut_off = side != Side::Majority;
    if is_minority != was_minority {
        node.local
            .token_event(|tokens, _now| tokens.ownership.tokens.handle_minority(is_minority));
    } else if was_cut_off && !is_cut_off {
        // The roll calls that gave this node its tokens did not reach the members that are back.
        node.local
            .token_event(|tokens, _now| tokens.ownership.handle_rejoin());
    }
    if is_minority && !was_minority {
        node.local.outages.record_minority(now);
    }
    // A leaving node outlives its connections by a moment, and would log a false loss of the majority.
    if is_cut_off != was_cut_off && view.phase() != Phase::Leaving {
        match is_cut_off {
            true => warn!(
                "lost the majority of the cluster: responses are degraded; repair the network, or \
                 restart or forget the nodes that `tollgate status` names"
            ),
            false => info!("regained the majority of the cluster"),
        }
    }
    degradation.set_cut_off(is_cut_off);
    degradation.set_cluster_size_if_minority(match side {
        Side::Majority | Side::CutOff => 0,
        Side::Minority { cluster_size } => cluster_size,
    });
}

/// The processes that were already members while this node was joining. It inherits a minority only from them.
#[derive(Debug, Default)]
struct PriorMembers {
    boots: BTreeSet<BootId>,
    has_joined: bool,
}

impl PriorMembers {
    /// Follows the member list up to and including the first view in which this node has joined.
    fn observe(&mut self, view: &View) {
        if !self.has_joined {
            self.boots = view.members.iter().map(|it| it.boot).collect();
        }
        self.has_joined = view.phase() != Phase::Joining;
    }

    /// The longest list of missing voters that one of these members announces.
    fn missing_voters(&self, statuses: &StatusBoard, view: &View) -> Vec<NodeId> {
        let mut longest = Vec::new();
        for member in view
            .members
            .iter()
            .filter(|it| self.boots.contains(&it.boot))
        {
            statuses.read(member, |status| {
                // If this node sees one of those voters as a member, it is not cut off from them.
                let is_cut_off_too = status.missing.iter().all(|id| view.member(id).is_none());
                if is_cut_off_too && status.missing.len() > longest.len() {
                    longest.clone_from(&status.missing);
                }
            });
        }
        longest
    }
}

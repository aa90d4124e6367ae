//! Chooses which seeds (configured contact addresses) and former members a node dials in its next discovery round.
//!
//! A node that is joining or alone must find its cluster quickly, so it dials many addresses. Any other node only looks
//! for members that it is missing, as after a partition. It dials a few of the seeds that are not members.

use std::{collections::BTreeSet, net::SocketAddr};

use rand::{RngExt as _, seq::SliceRandom as _};
use tollgate_limit::NodeId;

use super::{Joiner, KnownMembers};

/// The most addresses that a node dials in one round while it is joining or alone.
const MAX_TARGETS: usize = 64;
/// The most addresses that any other member dials in one round.
const MAX_ROUTINE_TARGETS: usize = 4;

impl Joiner {
    /// For a node that is joining or alone. First comes a process that may share this node's id, then the members from
    /// before a rejoin, then the seeds, then other known addresses. The order within each group is random.
    pub(super) fn urgent_targets(&mut self, known: &KnownMembers) -> Vec<SocketAddr> {
        let mut all = self.seed_addresses.addresses();
        all.extend(
            known
                .addresses
                .iter()
                .chain(&self.awaited)
                .chain(&self.duplicate),
        );
        all.remove(&known.members[0].peer);
        self.attempts.retain(|address| all.contains(address));
        let mut targets = Vec::from_iter(all);
        targets.shuffle(&mut self.random);
        let seeds = self.seed_addresses.addresses();
        targets.sort_by_key(|it| {
            (
                Some(*it) != self.duplicate,
                !self.awaited.contains(it),
                !seeds.contains(it),
            )
        });
        targets.truncate(MAX_TARGETS);
        targets
    }

    /// A few of the seeds that are not members, least recently dialled first.
    pub(super) fn routine_targets(
        &mut self,
        known: &KnownMembers,
        members: &BTreeSet<SocketAddr>,
    ) -> Vec<SocketAddr> {
        let non_members = &self.seed_addresses.addresses() - members;
        self.attempts
            .retain(|address| non_members.contains(address));
        // A seed that led to a member is its second address or a load balancer. Each of N members dials it with
        // probability 1/N, so that the seed gets about one dial per round whatever the cluster's size.
        let is_my_turn = self.random.random_range(0..known.members.len()) == 0;
        let is_member = |node: &NodeId| known.members.iter().any(|member| member.node == *node);
        let mut targets = Vec::from_iter(non_members);
        targets.retain(|it| is_my_turn || !self.attempts.reached(*it).is_some_and(is_member));
        targets.shuffle(&mut self.random);
        targets.sort_by_key(|it| self.attempts.last_dialled(*it));
        targets.truncate(MAX_ROUTINE_TARGETS);
        targets
    }
}

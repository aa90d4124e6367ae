//! Lets an operator make the cluster *forget* a node that is gone for good, so that the survivors regain a majority.
//!
//! A node can be forgotten if some member misses its vote, if the cluster warns that it is down, or
//! if a restore awaits its saved counters. A silent seed has no known id, so it is forgotten by its
//! host or address.

use std::{collections::BTreeSet, net::SocketAddr};

use tollgate_cluster::ForgetError;
use tollgate_limit::NodeId;
use tracing::warn;

use super::Node;
use crate::{down_members::DownMembers, owner::id_of_address, view::View};

impl Node {
    /// Stops counting a node that is down as a voter, on every member that this node reaches. If `id` is the host of a
    /// silent seed, stops waiting for that seed. An address with `_` in place of `:` names either.
    ///
    /// # Errors
    /// [`ForgetError`].
    pub fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError> {
        let is_seed = self
            .local
            .token_event(|tokens, now| tokens.forget_seed(now, id));
        if is_seed {
            warn!(seed = %id, "an operator made this node forget a seed");
        }
        // A seed's host can also be the id of a voter.
        let down = self.down_members();
        let is_named =
            |address: &SocketAddr| id_of_address(&address.to_string()).as_ref() == Some(id);
        let member = down.addresses().find(|(_, address)| is_named(address));
        self.forget_voter(member.map_or(id, |(member, _)| member))
            .or_else(|error| is_seed.ok_or(error))
    }

    fn forget_voter(&self, id: &NodeId) -> Result<(), ForgetError> {
        let routes = self.routes.load();
        if routes.view.member(id).is_some() {
            return Err(ForgetError::StillMember);
        }
        let is_down = self.down_members().ages(self.now()).any(|it| it.0 == id);
        let is_awaited = self.awaited_members().contains(id);
        if !is_down && !is_awaited && !self.missing_voters(&routes.view).contains(id) {
            return Err(ForgetError::NotMissing);
        }
        warn!(node_id = %id, "an operator made the cluster forget a member");
        let mut status = self.statuses.base_status();
        status.forgotten.push(id.clone());
        routes.announce_status(&status);
        self.statuses.forget(status.forgotten);
        self.local.activity.wake();
        Ok(())
    }

    /// The former members that are not running, and whose saved counters this node still expects.
    #[must_use]
    pub fn awaited_members(&self) -> Vec<NodeId> {
        let view = self.view();
        let awaited = self.persister.iter().flat_map(|it| it.awaited_members());
        awaited
            .filter(|id| view.member(id).is_none() && *id != view.identity.node)
            .collect()
    }

    /// The members that went down without leaving.
    #[must_use]
    pub fn down_members(&self) -> DownMembers {
        self.statuses.down_members()
    }

    /// Whether the peers remember a lost member, which may have gone down before this node started.
    #[must_use]
    pub fn has_absent_members(&self) -> bool {
        !self.statuses.absences.all(self.now()).is_empty()
    }

    /// Takes over a peer's list if it is longer, so that the list outlasts a rolling restart.
    pub fn adopt_down_members(&self, theirs: DownMembers) {
        self.statuses
            .adopt_down_members(self.now(), theirs, &self.view());
    }

    /// The voters whose absence leaves this node or another member in a minority.
    pub(super) fn missing_voters(&self, view: &View) -> BTreeSet<NodeId> {
        let statuses = &self.statuses;
        let of_peers = view
            .members
            .iter()
            .filter_map(|it| statuses.read(it, |status| status.missing.clone()));
        let down = of_peers.flatten().filter(|id| view.member(id).is_none());
        down.chain(statuses.base_status().missing).collect()
    }
}

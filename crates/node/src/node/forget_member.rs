//! Lets an operator make the cluster *forget* a node that is gone for good, so that the survivors regain a majority.
//!
//! A *voter* is a node that counts towards the majority. Only a voter that some member misses can be forgotten.

use std::collections::BTreeSet;

use thiserror::Error;
use tollgate_limit::NodeId;
use tracing::warn;

use super::Node;
use crate::view::View;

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
        let mut status = self.statuses.base_status();
        status.forgotten.push(id.clone());
        routes.announce_status(&status);
        self.statuses.voters_to_forget.push(status.forgotten);
        self.local.activity.wake();
        Ok(())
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

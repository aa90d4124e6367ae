//! Caps a cluster's members, and decides which of them a placement keeps from a longer list.
//!
//! Every node keeps the same ones, in whatever order it learned of them. `membership` applies the same cap to its list.

use tollgate_limit::NodeId;

/// The most members of a placement.
pub const MAX_MEMBERS: usize = 1_000;

/// A member and its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// Its share of slots, relative to the others', at least 1.
    pub weight: u8,
}

/// Sorts by node id, and keeps the first [`MAX_MEMBERS`]. The first of duplicate nodes counts, and a weight of 0 counts
/// as 1.
pub(super) fn normalized(members: &[(NodeId, u8)]) -> Vec<Member> {
    let mut members: Vec<Member> = members
        .iter()
        .map(|(node, weight)| Member {
            node: node.clone(),
            weight: (*weight).max(1),
        })
        .collect();
    // A stable sort, so that the first duplicate is kept.
    members.sort_by(|one, other| one.node.cmp(&other.node));
    members.dedup_by(|later, first| later.node == first.node);
    members.truncate(MAX_MEMBERS);
    members
}

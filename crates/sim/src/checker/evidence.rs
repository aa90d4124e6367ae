//! What the simulator knows about a run beyond its [`History`](crate::history::History).

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId};

/// Facts that can excuse an excess. Without them, every limit is exact and every adjustment applies once.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// The tolerance of each counter that has one, in units.
    pub tolerances: BTreeMap<String, u64>,
    pub pending: Vec<PendingAdjustment>,
    pub removals: Vec<Removal>,
    /// What an entry node added to the deadline of the checks of one instant, after it had measured a long round trip.
    pub extensions: BTreeMap<(NodeId, Nanos), Nanos>,
}

/// An adjustment that its entry node responded to before an owner had acknowledged it.
#[derive(Clone, Debug)]
pub struct PendingAdjustment {
    pub entry: NodeId,
    pub asked: Nanos,
}

/// A boot of `member` has disappeared from the view of the node `by`.
#[derive(Clone, Debug)]
pub struct Removal {
    pub by: NodeId,
    pub member: NodeId,
    pub at: Nanos,
}

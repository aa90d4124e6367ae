//! The record of a run as seen from outside: requests, responses and faults.
//!
//! The simulator and the container tests write a history, and the [checker](crate::check) reads it. All instants come
//! from one clock. Unknown facts are left out, and the checker then assumes that the cluster was right.

use std::{collections::BTreeMap, ops::RangeInclusive};

use tollgate_limit::{DecidedBy, Nanos, NodeId, Reason, Rule};
use tollgate_wire::identity::BootId;

/// How often the simulator samples [`History::holds`] and [`History::copies`].
pub const SAMPLE_INTERVAL: Nanos = Nanos::from_millis(5);

/// The record of one run.
#[derive(Clone, Debug)]
pub struct History {
    /// The rule of each counter, by name.
    pub rules: BTreeMap<String, Rule>,
    /// Every check, with one entry for each of its limits.
    pub answers: Vec<Answer>,
    /// Refunds, releases, resets and reported failures.
    pub adjustments: Vec<Adjustment>,
    /// The rollbacks of charges whose reply came too late. Other rollbacks are the answers that say [`Response::Given`].
    pub rollbacks: Vec<Rollback>,
    /// The injected faults.
    pub faults: Vec<Fault>,
    /// When a link was slowed. This is not a fault, but a standby, which waits half as long for the owner as
    /// an entry node does, may time out.
    pub slowdowns: Vec<RangeInclusive<Nanos>>,
    /// Planned joins and leaves, including the start of the cluster if the run covers it.
    pub changes: Vec<MemberChange>,
    /// The periods in which a node owned a key.
    pub holds: Vec<Held>,
    /// The periods in which an owner replicated a key to a standby. Empty if unknown.
    pub copies: Vec<Copied>,
    /// The final counts, read after the load has stopped.
    pub ends: Vec<End>,
    /// The timing assumptions of the run.
    pub terms: Terms,
}

impl History {
    /// An empty history.
    #[must_use]
    pub const fn new(terms: Terms) -> Self {
        Self {
            rules: BTreeMap::new(),
            answers: Vec::new(),
            adjustments: Vec::new(),
            rollbacks: Vec::new(),
            faults: Vec::new(),
            slowdowns: Vec::new(),
            changes: Vec::new(),
            holds: Vec::new(),
            copies: Vec::new(),
            ends: Vec::new(),
            terms,
        }
    }
}

/// The timing assumptions of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// The deadline of a check.
    pub deadline: Nanos,
    /// The tolerance for delays in the measurement itself.
    pub slack: Nanos,
    /// The longest delay of a delivered message.
    pub longest_delay: Nanos,
    /// How long replicas may stay incomplete after a fault or a membership change.
    pub recovery: Nanos,
    /// Unix time of the clock's origin: fixed windows are aligned by it.
    pub unix_origin: Nanos,
}

/// One limit's result for one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The number of the check, shared by all its limits.
    pub check: u64,
    /// The counter, as in [`History::rules`].
    pub key: String,
    /// The requested units.
    pub cost: u64,
    /// The entry node.
    pub entry: NodeId,
    /// When the client sent the request.
    pub asked: Nanos,
    /// When the client received the response, if it did.
    pub answered: Option<Nanos>,
    /// When the check was decided, if known.
    pub decided: Option<Nanos>,
    /// The result.
    pub response: Response,
    /// The role of the deciding node.
    pub by: DecidedBy,
    /// The node that decided.
    pub node: NodeId,
    /// The boot of that node.
    pub boot: BootId,
    /// Whether the response was marked degraded.
    pub degraded: bool,
}

impl Answer {
    /// The earliest instant at which it may have been decided.
    #[must_use]
    pub fn earliest(&self) -> Nanos {
        self.decided.unwrap_or(self.asked)
    }

    /// The latest instant at which it may have been decided.
    #[must_use]
    pub fn latest(&self) -> Nanos {
        self.decided.or(self.answered).unwrap_or(Nanos::MAX)
    }

    /// The units that were admitted and counted. The kill switch admits without counting.
    #[must_use]
    pub fn admitted(&self) -> u64 {
        match (self.response, self.by) {
            (Response::Admitted, DecidedBy::Switch) => 0,
            (Response::Admitted, _counted) => self.cost,
            (
                Response::Peeked | Response::Given | Response::Refused(_) | Response::Nothing,
                _any,
            ) => 0,
        }
    }
}

/// The result of one limit, as the client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The check is admitted, and this limit counts it.
    Admitted,
    /// The check was a peek, or costs nothing on this limit.
    Peeked,
    /// This limit admitted and another refused, so the charge is rolled back.
    Given,
    /// This limit refused.
    Refused(Reason),
    /// No response arrived.
    Nothing,
}

/// An adjustment of one counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adjustment {
    /// The counter.
    pub key: String,
    /// The kind of adjustment.
    pub what: AdjustmentKind,
    /// When the client sent it.
    pub asked: Nanos,
    /// When it was acknowledged. Without an acknowledgement it may be applied at any time, or never.
    pub answered: Option<Nanos>,
}

/// The kind of an adjustment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdjustmentKind {
    /// Returns units: a refund, the release of a permit, or a reported success.
    Refund {
        /// The units to return.
        units: u64,
        /// The check whose charge is refunded, if the request names one.
        of: Option<u64>,
    },
    /// Clears the counter.
    Reset,
    /// Counts one failure towards a ban.
    Failure,
}

/// A rollback that an entry node started, of a charge that its client never saw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The counter.
    pub key: String,
    /// The units to return.
    pub units: u64,
    /// When the late reply arrived.
    pub at: Nanos,
}

/// A planned join or leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberChange {
    /// The member, or `None` for all members at once.
    pub node: Option<NodeId>,
    /// When it began or ended.
    pub at: Nanos,
}

/// An injected fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node lost its memory.
    Crash {
        /// The node.
        node: NodeId,
        /// The boot that ended.
        boot: BootId,
        /// The time of the crash.
        at: Nanos,
    },
    /// Packets from one node do not reach another, or their connection broke.
    Cut {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The start of the fault.
        since: Nanos,
        /// The end of the fault.
        until: Nanos,
    },
    /// A node was paused, or so slow that it missed deadlines.
    Pause {
        /// The node.
        node: NodeId,
        /// The start of the fault.
        since: Nanos,
        /// The end of the fault.
        until: Nanos,
    },
    /// A peer declared a running node down.
    Accused {
        /// The node.
        node: NodeId,
        /// The start of the fault.
        since: Nanos,
        /// The end of the fault.
        until: Nanos,
    },
}

impl Fault {
    /// The name of its kind in summaries.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Crash { .. } => "crash",
            Self::Cut { .. } => "cut",
            Self::Pause { .. } => "pause",
            Self::Accused { .. } => "accusation",
        }
    }

    /// The start of the fault.
    #[must_use]
    pub const fn since(&self) -> Nanos {
        match self {
            Self::Crash { at, .. } => *at,
            Self::Cut { since, .. } | Self::Pause { since, .. } | Self::Accused { since, .. } => {
                *since
            }
        }
    }

    /// The end of the fault.
    #[must_use]
    pub const fn until(&self) -> Nanos {
        match self {
            Self::Crash { at, .. } => *at,
            Self::Cut { until, .. } | Self::Pause { until, .. } | Self::Accused { until, .. } => {
                *until
            }
        }
    }

    /// Whether the fault is active at this instant or later.
    #[must_use]
    pub fn at_or_after(&self, at: Nanos) -> bool {
        self.until() >= at
    }

    /// Whether the fault can lose messages in flight between nodes.
    #[must_use]
    pub const fn loses_messages(&self) -> bool {
        match self {
            Self::Crash { .. } | Self::Cut { .. } => true,
            Self::Pause { .. } | Self::Accused { .. } => false,
        }
    }
}

/// A period in which a node owned a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// The key.
    pub key: String,
    /// The node.
    pub node: NodeId,
    /// Its boot.
    pub boot: BootId,
    /// The start of the period.
    pub since: Nanos,
    /// The end of the period.
    pub until: Nanos,
}

/// A period in which an owner replicated a key to one standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copied {
    /// The key.
    pub key: String,
    /// The owner.
    pub from: NodeId,
    /// The standby, in the owner's view.
    pub to: NodeId,
    /// The start of the period.
    pub since: Nanos,
    /// The end of the period.
    pub until: Nanos,
}

/// The final count of a key whose counts neither drain nor expire within the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// The key.
    pub key: String,
    /// The units that its owner counts.
    pub counted: u64,
}

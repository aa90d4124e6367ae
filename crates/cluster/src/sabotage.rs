//! Mutants: deliberate bugs that a test can switch on, to show that the simulator catches them.
//!
//! Each has a hook in the code that it breaks. Without the `sabotage` feature the hooks are constant
//! and compile to nothing.

/// A mutant in this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Sabotage {
    /// A source forgets what it handed over without waiting for the acknowledgement.
    DeleteBeforeAck,
    /// Nothing is replicated: a standby never gets a copy.
    NoReplication,
    /// A series that comes twice counts twice.
    MergeTwice,
    /// A series that is newer by what was given back counts as before.
    MergeUndoesRefund,
    /// A standby decides on its copy though it could reach the owner.
    StandbyNeverRelays,
    /// A check that comes twice is decided twice.
    RepeatDecidedTwice,
    /// A node that was paused counts what waited.
    PausedNodeCounts,
    /// Known denials outlive a refund by seconds.
    DenialsKeptAfterRefund,
    /// A refusal for a charge that may go back is remembered as any other.
    ProvisionalIsFinal,
    /// A joining node decides in the slots to come before it has their counts.
    JoiningNodeOwns,
    /// The last word on a slot is said after checks were sent on to its new owner.
    FinalAfterRedirect,
}

impl Sabotage {
    /// All of them.
    pub const ALL: [Self; 11] = [
        Self::DeleteBeforeAck,
        Self::NoReplication,
        Self::MergeTwice,
        Self::MergeUndoesRefund,
        Self::StandbyNeverRelays,
        Self::RepeatDecidedTwice,
        Self::PausedNodeCounts,
        Self::DenialsKeptAfterRefund,
        Self::ProvisionalIsFinal,
        Self::JoiningNodeOwns,
        Self::FinalAfterRedirect,
    ];
}

/// A mutant in `tollgate-node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NodeMutant {
    /// After a long pause, a node decides as owner before it knows whether it was replaced.
    PausedOwnerDecides,
    /// The entry node does not mark the charges of a multi-owner check as provisional.
    PartialChargeIsFinal,
    /// A charge whose reply arrives after the timeout is not rolled back.
    LateChargeKept,
    /// Requests admitted by a fallback are never reported to the owner.
    FallbackNotReported,
    /// A receipt that was already redeemed is accepted again.
    ReceiptReusable,
    /// Failures counted by a local share are reported to the owner a second time.
    FailuresReportedTwice,
}

impl NodeMutant {
    /// Whether this mutant is switched on in this thread.
    #[inline]
    #[must_use]
    pub fn is_active(self) -> bool {
        switch::node_mutant() == Some(self)
    }
}

#[cfg(feature = "sabotage")]
mod switch {
    use std::cell::Cell;

    use super::{NodeMutant, Sabotage};

    thread_local! {
        static BROKEN: Cell<Option<Sabotage>> = const { Cell::new(None) };
        static NODE_MUTANT: Cell<Option<NodeMutant>> = const { Cell::new(None) };
    }

    /// Switches one mutant of the node, or none, on in this thread.
    pub fn set_node(mutant: Option<NodeMutant>) {
        NODE_MUTANT.set(mutant);
    }

    pub(super) fn node_mutant() -> Option<NodeMutant> {
        NODE_MUTANT.get()
    }

    /// Breaks one rule, or none, on this thread from here on.
    pub fn set(broken: Option<Sabotage>) {
        BROKEN.set(broken);
    }

    /// Whether this rule is broken on this thread.
    #[must_use]
    pub fn is(rule: Sabotage) -> bool {
        BROKEN.get() == Some(rule)
    }
}

#[cfg(not(feature = "sabotage"))]
mod switch {
    use super::{NodeMutant, Sabotage};

    #[inline]
    pub(super) const fn node_mutant() -> Option<NodeMutant> {
        None
    }

    /// Whether this rule is broken: it is not.
    #[must_use]
    pub const fn is(rule: Sabotage) -> bool {
        let _ = rule;
        false
    }
}

pub use self::switch::is;
#[cfg(feature = "sabotage")]
pub use self::switch::{set, set_node};

//! Mutants: deliberate bugs that a test can switch on, to show that the simulator catches them.
//!
//! Each has a hook in the code that it breaks. In a release build without the `sabotage` feature, the hooks compile to
//! nothing. Debug builds need no feature, so that the program and the tests share one build of this crate.

/// A mutant in this crate or in `tollgate-cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Sabotage {
    /// The old owner deletes handed-off counters before the new owner acknowledges them.
    DeleteBeforeAck,
    /// Owners send no replicas to their standbys.
    NoReplication,
    /// A series that is received twice is counted twice.
    MergeTwice,
    /// A merge ignores refunds, so refunded units count again.
    MergeUndoesRefund,
    /// A standby decides from its replica although it could relay to the owner.
    StandbyNeverRelays,
    /// A retried check is decided again instead of being deduplicated.
    RepeatDecidedTwice,
    /// A node counts checks that waited in its buffers during a pause.
    PausedNodeCounts,
    /// Negative cache entries survive a refund by seconds.
    DenialsKeptAfterRefund,
    /// A refusal caused by a provisional charge is cached as long as any other.
    ProvisionalIsFinal,
    /// A joining node decides its future slots before it has their counters.
    JoiningNodeOwns,
    /// The old owner sends the final delta only after it has begun relaying checks.
    FinalAfterRedirect,
    /// A late copy of a series, as from an old disk, counts beside the sum that includes it.
    PartCountsBesideSum,
    /// Two sums that share a part both count.
    OverlappingSumsCount,
    /// The next owner continues a series under another id.
    ContinuationChangesId,
    /// A bucket counts a series that arrives before its sum twice.
    BucketCountsSumTwice,
    /// A bucket's series leaves the refunds of writers that it does not list in its level, so they apply twice.
    UnlistedRefundsApplyTwice,
    /// A fold passes over the series of a member that is cut off.
    FoldIgnoresPartition,
    /// A full counter may fold its largest series, if a slow clock makes another one seem older.
    FoldSparesOnlyOldest,
    /// A fold keeps only the oldest series, and so loses all that was admitted during faults.
    FoldKeepsOnlyOldest,
    /// A node hands off only the counts that it has written itself.
    OnlyOwnCountsHandedOff,
}

/// A mutant in `tollgate-node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeMutant {
    /// After a long pause, a node decides as owner before it knows whether it was replaced.
    PausedOwnerDecides,
    /// The entry node does not mark the charges of a multi-owner check as provisional (subject to rollback).
    PartialChargeIsFinal,
    /// A charge whose reply arrives after the timeout is not rolled back.
    LateChargeKept,
    /// Requests admitted by a fallback are never backfilled to the owner.
    FallbackNotBackfilled,
    /// A receipt that was already redeemed is accepted again.
    ReceiptReusable,
    /// Failures that a node counted locally during fallback are backfilled to the owner a second time.
    FailuresBackfilledTwice,
    /// A key without a current reading is taken for unused, so that each membership change renews its credit.
    CreditWithoutReading,
    /// A node restores none of its saved counters.
    RestoreLosesCounts,
    /// The refund of a charge that has expired takes newer units.
    ExpiredRefundApplies,
    /// The slots of a member that was reported lost stay degraded after it has returned.
    LossNeverRetracted,
    /// Packet loss shrinks the congestion window to two packets.
    CongestionWindowCollapses,
    /// A node that has become active waits the whole interval for its next view.
    ViewLagsOwnChange,
    /// An owner keeps only the stream of a follower that has arrived last, which may be the older one.
    LatestStreamWins,
    /// A node whose clock is behind discards its saved counters, because it was once cut off.
    OldDepartureApplies,
    /// A refund is billed twice, and raises the warning of an abandoned one.
    RefundBilledTwice,
}

impl NodeMutant {
    /// Whether this mutant is switched on in this thread.
    #[inline]
    #[must_use]
    pub fn is_active(self) -> bool {
        switch::node_mutant() == Some(self)
    }
}

#[cfg(any(debug_assertions, feature = "sabotage"))]
mod switch {
    use std::cell::Cell;

    use super::{NodeMutant, Sabotage};

    thread_local! {
        static CLUSTER_MUTANT: Cell<Option<Sabotage>> = const { Cell::new(None) };
        static NODE_MUTANT: Cell<Option<NodeMutant>> = const { Cell::new(None) };
    }

    /// Switches one mutant of the node, or none, on in this thread.
    pub fn set_node(mutant: Option<NodeMutant>) {
        NODE_MUTANT.set(mutant);
    }

    pub(super) fn node_mutant() -> Option<NodeMutant> {
        NODE_MUTANT.get()
    }

    /// Switches one [`Sabotage`], or none, on in this thread.
    pub fn set(mutant: Option<Sabotage>) {
        CLUSTER_MUTANT.set(mutant);
    }

    /// Whether this mutant is switched on in this thread.
    #[must_use]
    pub fn is(mutant: Sabotage) -> bool {
        CLUSTER_MUTANT.get() == Some(mutant)
    }
}

#[cfg(not(any(debug_assertions, feature = "sabotage")))]
mod switch {
    use super::{NodeMutant, Sabotage};

    const DISABLED: &str = "mutants need a debug build or the feature tollgate-cluster/sabotage";

    pub fn set_node(mutant: Option<NodeMutant>) {
        assert!(mutant.is_none(), "{DISABLED}");
    }

    pub fn set(mutant: Option<Sabotage>) {
        assert!(mutant.is_none(), "{DISABLED}");
    }

    #[inline]
    pub(super) const fn node_mutant() -> Option<NodeMutant> {
        None
    }

    /// Always false without the `sabotage` feature.
    #[must_use]
    pub const fn is(mutant: Sabotage) -> bool {
        let _ = mutant;
        false
    }
}

pub use self::switch::{is, set, set_node};

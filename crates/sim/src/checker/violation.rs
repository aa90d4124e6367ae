//! The violations that the checker reports.

use thiserror::Error;
use tollgate_limit::{Nanos, NodeId};

/// A broken guarantee, with the numbers that show it. Instants are relative to the start of the run.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Violation {
    /// P1, P2: more was admitted than the formula allows.
    #[error(
        "P2: {key}: {admitted} admitted after {from:?} up to {to:?}, at most {most} \
         + crash {crash} + dual {dual} + open {open}"
    )]
    TooMany {
        /// The key.
        key: String,
        /// The window starts after this instant.
        from: Nanos,
        /// The window ends at this instant, inclusive.
        to: Nanos,
        /// The units admitted in the window, net of refunds.
        admitted: u64,
        /// The algorithm's limit for the window.
        most: u64,
        /// What crashed owners may have lost.
        crash: u64,
        /// What concurrent owners may have admitted.
        dual: u64,
        /// Degraded admissions.
        open: u64,
    },
    /// P3: a check was not answered in time.
    #[error("P3: {key}: check {check} sent at {asked:?}, answered at {answered:?}")]
    Late {
        /// The check.
        check: u64,
        /// The key.
        key: String,
        /// When the request was sent.
        asked: Nanos,
        /// When it was answered, if ever.
        answered: Option<Nanos>,
    },
    /// P9: a check that fits was refused.
    #[error(
        "P9: {key}: check {check} for {cost} refused at {at:?}, with at most {used} used of {capacity}"
    )]
    RefusedThoughItFits {
        /// The check.
        check: u64,
        /// The key.
        key: String,
        /// The check's cost.
        cost: u64,
        /// When the request was sent.
        at: Nanos,
        /// The most that may have been used.
        used: u64,
        /// The limit's capacity.
        capacity: u64,
    },
    /// P6: counts were lost.
    #[error("P6: {key}: {counted} counted at the end, expected at least {least}")]
    Lost {
        /// The key.
        key: String,
        /// The final count.
        counted: u64,
        /// The lowest correct count.
        least: u64,
    },
    /// P6, P9: units were counted twice, or without being admitted.
    #[error("P6: {key}: {counted} counted at the end, expected at most {most}")]
    Invented {
        /// The key.
        key: String,
        /// The final count.
        counted: u64,
        /// The highest correct count.
        most: u64,
    },
    /// P6: two nodes owned a key at once, without a fault.
    #[error("P6: {key}: {one} and {other} both decide at {at:?} without a fault")]
    TwoOwners {
        /// The key.
        key: String,
        /// One owner.
        one: NodeId,
        /// The other.
        other: NodeId,
        /// The start of the overlap.
        at: Nanos,
    },
    /// A banned key was not refused as banned.
    #[error("{key}: check {check} at {at:?} ignored the ban that began by {since:?}")]
    BanIgnored {
        /// The key.
        key: String,
        /// The check.
        check: u64,
        /// When it was sent.
        at: Nanos,
        /// The latest start of the ban.
        since: Nanos,
    },
    /// A key was banned before enough failures were reported.
    #[error("{key}: check {check} was refused as banned after at most {failures} failures")]
    BannedEarly {
        /// The key.
        key: String,
        /// The check.
        check: u64,
        /// The most failures that may have been counted.
        failures: u64,
    },
    /// A standby decided although it could reach the owner.
    #[error(
        "{key}: standby {standby} decided check {check} at {at:?} although it could reach owner {owner}"
    )]
    NeedlessStandby {
        /// The key.
        key: String,
        /// The check.
        check: u64,
        /// The standby that decided.
        standby: NodeId,
        /// The owner that it should have relayed the check to.
        owner: NodeId,
        /// The time of the decision.
        at: Nanos,
    },
    /// A node decided as the owner of a key that it did not own.
    #[error("{key}: {node} decided check {check} as owner at {at:?} without owning the key")]
    NoOwner {
        /// The key.
        key: String,
        /// The check.
        check: u64,
        /// The deciding node.
        node: NodeId,
        /// The time of the decision.
        at: Nanos,
    },
}

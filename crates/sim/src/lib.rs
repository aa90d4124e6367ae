//! Runs whole clusters of production nodes in virtual time, over an in-memory network.
//!
//! For tests only. The simulator gives each node a socket, a clock and a seed, and observes only its public API and its
//! packets.
//!
//! Invariant: a seed determines the packet trace (time, sender, receiver, length), also across processes. This relies
//! on one thread, tokio's paused clock, one queue of datagrams ordered by (time, sequence number), random numbers that
//! all derive from the seed, and no iteration over a randomly hashed map. Scenarios must follow these rules too.
//!
//! # Numbered guarantees
//!
//! `docs/guide/guarantees.md` numbers the guarantees, and the code and the tests refer to those numbers. [`check`]
//! verifies P1 to P4, P6, P9, P12 and P15; P11 and P16 have profiles of their own. The others are tested outside the
//! simulator, P13 and P14 in `tests/flood`.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod checker;
pub mod history;
pub mod load;
mod network;
mod process;
mod report;
pub mod rig;
pub mod seeds;
pub mod shipped;
mod simulation;

pub use self::{
    checker::{Evidence, Over, PendingAdjustment, Removal, Violation, check, check_with, worst},
    network::{
        BindError, DOUBT_SPAN, Datagram, Difference, Fate, LinkConditions, Network, Record,
        SimSocket, Trace,
    },
    process::Process,
    report::{Miscount, Report},
    simulation::{Finished, MAX_VIRTUAL_TIME, RunError, Simulation},
};

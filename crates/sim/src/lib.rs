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
//! The code and the tests refer to each guarantee by its number. `docs/guide/guarantees.md` explains them to users,
//! with their exceptions. [`check`] verifies P1 to P4, P6, P9, P12 and P15; P11 and P16 have profiles of their own. The
//! others are tested outside the simulator, P13 and P14 in `tests/flood`.
//!
//! - **P1. Counts are exact in a healthy cluster.** One node decides all checks of a key in sequence, whichever node
//!   receives them. Owners must respond in time. This also holds while nodes join and leave, unless a handoff is late.
//! - **P2. Over-admission during failures is bounded.** In any window, a key gets at most its algorithm's bound, plus
//!   what crashes lost, what two owners admitted at once, and the degraded admissions.
//! - **P3. Every check gets a response within its deadline**, even if peers are down, slow or unreachable. The entry
//!   node must be running and not overloaded. If it is throttled, its own stops add to the time. A large batch is
//!   decided in turns, each with a deadline of its own.
//! - **P4. A refused check consumes nothing.** For limits with the same owner, this is atomic. Charges on other owners
//!   are rolled back one round trip later, also if a peer refuses a limit that the check only reads. If such an owner
//!   is unreachable, the rollback waits for it or for the next owner, as a refund does.
//! - **P5. A refusal says when a retry will succeed**, or that waiting will not help. The wait is the longest of all
//!   spent limits, assuming no other traffic and no change of owner. A node that refuses by itself asks the other
//!   owners at most four times a second for one refused key. Beyond that, and for a few seconds after such an owner has
//!   crashed, the wait covers only the limits that the node knows to be spent.
//! - **P6. Planned changes lose no counts**, however many follow each other. Each handoff must finish in time, and at
//!   every moment one node must be ready and not leaving. Counter memory must be at most 95% full without the nodes
//!   that are down. DNS answers for the seeds may be cached for at most 30 s, or `dns_ttl`.
//! - **P7. A flood of keys resets no quota or ban.** While those take under 70% of the usable memory, no ban is
//!   evicted, and no quota that has used more than one unit. That holds on an owner, on a replica and in a restore. Of
//!   the other enforced limits, only the largest loses counters. No receipt works twice for lack of memory.
//! - **P8. Only authenticated nodes join.** Peer traffic and gossip use mutual TLS, and a certificate identifies a node
//!   or a client. Malformed input gets a clear error.
//! - **P9. A check that fits is admitted**, while there is no fault and no rollback in flight. With `fair_by`, it must
//!   fit its tenant's share. In a sliding window, a unit can count up to one slice too long.
//! - **P10. All nodes agree on overrides, blocks and switches** within 2 s of a change, or once a partition heals.
//!   Nothing that was removed or has expired returns, and with persistence nothing acknowledged is lost.
//! - **P11. An accepted refund, settlement or release takes effect.** While its counter is missing, it is either
//!   `pending` and delivered later, or gets 503 and can be repeated. A crash before its delivery or replication loses
//!   it.
//! - **P12. A tolerance is a bound.** Every key keeps its algorithm's bound, with the capacity raised by `tolerance ×
//!   capacity`, provided that membership changes and charges arrive within 2 s. Each fault adds at most one more
//!   tolerance, and the crash of an entry node only its credit. If a reload changes the capacity or the tolerance, the
//!   larger one sets the bound. For such a limit, this replaces P1, and weakens P5, P9 and P11.
//! - **P13. A flood cannot turn the limit off.** A client library or proxy recipe fails open only on evidence that its
//!   nodes are down. While a node responds, a check waits for its decision or is refused as `overloaded`.
//! - **P14. A stalled node neither stalls the service nor counts twice.** Clients cancel a lost check, and repeat it at
//!   a node that responds. A cancelled check is not charged or billed, although its turn in a leaky bucket passes
//!   unused. A check can count twice only if its response is lost after the node has decided.
//! - **P15. A decision that is not degraded has one owner**, which had counted every earlier admission that was not
//!   degraded. This holds however slow the nodes and the network are. The manual lists the four exceptions.
//! - **P16. A fault never invents units.** No number or order of faults makes a counter exceed what was admitted. A
//!   check whose response was lost can count twice, and a lost refund leaves its charge, but each adds only its own
//!   units. After a stop of all nodes, a disk from before a reset can show the old usage, flagged `degraded`, until the
//!   others have restored theirs.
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

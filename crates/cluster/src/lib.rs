//! The cluster's decision logic: placement, membership, failover, replication and handoff.
//!
//! `docs/guide/concepts.md` defines the terms that users meet, such as key, owner and standby. The code adds these:
//!
//! - A *member* is a node that has joined the cluster. Its *phase* is joining, active or leaving.
//! - An *incarnation*, or boot, is one run of a node's process. Its *generation* increases at each start.
//! - An *absent* member disappeared without leaving, so it may still be running behind a partition. It remains a
//!   *voter* for a while, which means that it counts towards the majority.
//! - A *slot* is a group of keys, and the *placement* assigns each slot an owner and a standby. A *view* is a node's
//!   member list and the placement computed from it.
//! - A slot's *holder* decides its checks at present, and differs from the owner during a handoff. A node *opens* a
//!   slot when it starts deciding, and *closes* it when it stops. The *successor* becomes the owner if the owner leaves.
//! - A *follower*, such as a standby or a joining node, receives the replication stream of a *source*. A changed counter
//!   is *due* if it is to be replicated by a deadline, and *urgent* if at once.
//! - A cluster is *settled* while no member is absent or restoring its counters, and no slot moves.
//!
//! Everything here is a pure state machine. Events go in through `handle_*`, and actions come out as return values or
//! through `poll_*`. The caller passes `now` from one monotonic clock. The crate has no sockets, tasks, timers, clocks
//! or randomness, and depends on neither the gossip library nor the encoding of messages.
//!
//! Named invariants: INV-SAME-PLACEMENT ([`Placement`]), INV-ONE-SELF ([`Membership`]),
//! INV-LATE-COUNTS-NOTHING ([`StallWatch`]), INV-DECIDED-ONCE ([`DedupRing`]), INV-GIVEN-BACK-ONCE
//! ([`AdjustmentWindow`]), INV-REFUSAL-KEEPS-NOTHING ([`Combiner`]), INV-DENIAL-SOUND ([`NegativeCache`]),
//! INV-SWITCHES-CONVERGE ([`SwitchBoard`]), INV-STATE-CONVERGES ([`StateMap`]),
//! INV-OWED-UNTIL-ACKNOWLEDGED ([`BackfillScheduler`]), INV-CREDIT-BOUNDED (`CreditAccounts`),
//! INV-ONE-TOKEN (`SlotTokens`).
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![warn(
    clippy::arithmetic_side_effects,
    clippy::as_conversions,
    clippy::float_arithmetic,
    clippy::indexing_slicing
)]
#![cfg_attr(
    test,
    allow(
        clippy::arithmetic_side_effects,
        clippy::indexing_slicing,
        reason = "a test may panic, and its build checks every operator"
    )
)]

mod adjustment;
mod adjustment_delivery;
mod backfill;
mod cause;
mod check;
mod circuit_breaker;
mod handoff;
mod membership;
mod ownership;
mod placement;
mod replication_stream;
mod series_transfer;
mod slot_tokens;
pub mod snapshot;
mod stall_rules;
mod stall_watch;
mod state_map;
mod switch_board;
#[cfg(test)]
mod testing;
mod timeout_slack;

pub use tollgate_store::sabotage;

pub use tollgate_wire::name::{ClusterName, Role, cluster_fingerprint};

pub use self::check::{
    combiner::ChargeSource,
    credit::{ChargeDue, CreditAccounts, CreditTerms, MAX_CREDIT_ACCOUNTS, OwnerResponse},
};
pub use self::{
    adjustment::{Adjustment, AdjustmentEnvelope},
    adjustment_delivery::{
        ADJUSTMENT_WINDOW, Acceptance, AdjustmentQueue, AdjustmentWindow, QueueFull,
    },
    backfill::{
        BACKFILL_INTERVAL, BACKFILL_SLOTS, BACKFILL_TIMEOUT, Backfill, BackfillScheduler,
        BackfillTo, MAX_BACKFILLS, MAX_WITHDRAWN, OwedSlots,
    },
    cause::Cause,
    check::{
        combiner::{Combiner, LimitVerdict},
        dedup_ring::{DedupRing, MAX_RING, MIN_RING},
        disposition::{AskedAs, Disposition, OwnerStatus},
        fallback_verdict::{Substitute, UNDECIDED_RETRY_AFTER, substitute_for},
        in_flight::{Full, InFlight, MAX_IN_FLIGHT, Pending},
        last_answers::{LastAnswers, MAX_LAST_ANSWERS},
        negative_cache::{
            CacheLookup, MAX_CACHED_REFUSALS, MAX_REFUSAL_TTL, NegativeCache,
            PROVISIONAL_REFUSAL_TTL, ProbeTicket,
        },
        peek_budget::{PeekBudget, PeekId, PeekTurn},
        plan::{Group, Indices, Place, Plan},
        provisional_charges::{PROVISIONAL_CHARGE_TTL, ProvisionalCharges},
        retry::{
            Attempts, Failure, LEAST_TIME_TO_ASK, NewestOwner, NextStep, failover_target, next_step,
        },
    },
    circuit_breaker::{Breaker, BreakerTransition, OpenReason, PING_INTERVAL, TIMEOUTS_IN_A_ROW},
    handoff::{FORGET_AFTER, Handoff, HandoffAction, HandoffView, RETRY, SlotState, SlotStates},
    membership::{
        Change, GRACE, MemberState, MemberView, Membership, RemovalReason, VETO,
        joining::{
            JOIN_TIMEOUT, JoinTimeoutOutcome, Joining, REFUSED_AGAIN_AFTER, Seeds, WARM_TIMEOUT,
        },
        quorum::{ForgetError, MINORITY_TIMEOUT, Quorum},
    },
    ownership::Ownership,
    placement::{MAX_MEMBERS, Member, MemberIndex, Placement, Zone},
    replication_stream::{MAX_QUEUED, MAX_QUEUED_BYTES, ReplicationSender},
    series_transfer::{MergeCounts, merge_series},
    slot_tokens::SlotTokens,
    stall_rules::{StallActions, StallRules},
    stall_watch::{HEARTBEAT, LongStall, REPLACED_AFTER, StallWatch},
    state_map::{Author, MAX_TOMBSTONES, StateChange, StateMap},
    switch_board::{Switch, SwitchBoard},
    timeout_slack::TimeoutSlack,
};

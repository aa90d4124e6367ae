//! The cluster's decision logic: placement, membership, failover, replication and handoff.
//!
//! Keys hash to *slots*. The *placement* gives each slot an *owner*, which decides its checks, and a *standby* replica.
//!
//! Everything here is a pure state machine. Events go in through `handle_*`, and actions come out as return values or
//! through `poll_*`. The caller passes `now` from one monotonic clock. The crate has no sockets, tasks, timers, clocks
//! or randomness, and depends on neither the gossip library nor the encoding of messages.
//!
//! Named invariants: INV-SAME-PLACEMENT ([`Placement`]), INV-ONE-SELF ([`Membership`]),
//! INV-LATE-COUNTS-NOTHING ([`PauseWatch`]), INV-DECIDED-ONCE ([`DedupRing`]), INV-GIVEN-BACK-ONCE
//! ([`AdjustmentWindow`]), INV-REFUSAL-KEEPS-NOTHING ([`Settlement`]), INV-DENIAL-SOUND ([`NegativeCache`]),
//! INV-SWITCHES-CONVERGE ([`SwitchBoard`]), INV-STATE-CONVERGES ([`StateMap`]),
//! INV-OWED-UNTIL-ACKNOWLEDGED ([`Reports`]).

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
mod check;
mod handoff;
mod health;
mod membership;
mod operator_state;
mod placement;
mod replication;
pub mod sabotage;
mod switches;
#[cfg(test)]
mod testing;

pub use tollgate_wire::name::{ClusterName, Role, cluster_fingerprint};

pub use self::{
    adjustment::{
        AMEND_WINDOW, Acceptance, Adjustment, AdjustmentQueue, AdjustmentWindow, QueueFull,
        Returned,
    },
    check::{
        combine::{Answer, GiveBackTo, Settled, Settlement, Step},
        decide_or_relay::{AskedAs, Disposition, OwnerStatus},
        dedup::{DedupRing, MAX_RING, MIN_RING},
        fallback::{
            LastAnswers, MAX_LAST_ANSWERS, Substitute, UNDECIDED_RETRY_AFTER, substitute_for,
        },
        in_flight::{Full, InFlight, MAX_IN_FLIGHT, Pending},
        negative_cache::{
            CacheLookup, KEPT_AT_MOST, MAX_DENIALS, NegativeCache, PROVISIONAL_KEPT, ProbeTicket,
        },
        plan::{Group, Indices, Place, Plan},
        provisional::{PROVISIONAL_FOR, ProvisionalCharges},
        retry_and_failover::{
            Attempts, Failure, LEAST_TIME_TO_ASK, NewestOwner, NextStep, next_step, stand_in,
        },
    },
    handoff::{FORGET_AFTER, Handoff, HandoffAction, HandoffView, Hold, RETRY, SlotStates},
    health::{
        breaker::{Breaker, Opening, PING_INTERVAL, TIMEOUTS_IN_A_ROW, Turn},
        pause::{HEARTBEAT, Pause, PauseWatch, REPLACED_AFTER},
        timeout_slack::LocalHealth,
    },
    membership::{
        Change, GRACE, Gone, MemberState, MemberView, Membership, VETO,
        joining::{JOIN_TIMEOUT, JoinNews, Joining, REFUSED_AGAIN_AFTER, Seeds, WARM_TIMEOUT},
        quorum::{MINORITY_TIMEOUT, Quorum},
    },
    operator_state::{MAX_TOMBSTONES, StateChange, StateMap},
    placement::{MAX_MEMBERS, Member, MemberIndex, Placement, Zone},
    replication::{
        owed_slots::OwedSlots,
        receiver::{TakenIn, take_in},
        reports::{
            MAX_KEPT, MAX_REPORTS, REPORT_INTERVAL, REPORT_SLOTS, REPORT_TIMEOUT, Report, ReportTo,
            Reports,
        },
        sender::{MAX_QUEUED, MAX_QUEUED_BYTES, Source},
    },
    switches::{Switch, SwitchBoard},
};

/// How long a check waited for a handoff before 0.3.0.
#[deprecated(
    since = "0.3.0",
    note = "a check waits for as long as its deadline allows"
)]
pub const HOLD: tollgate_limit::Nanos = tollgate_limit::Nanos::from_millis(5);

// Former names. An enum is re-exported, because its variants cannot be imported through a type alias.

/// The former name of [`Adjustment`].
#[deprecated(since = "0.3.0", note = "renamed to `Adjustment`")]
pub type Amendment = Adjustment;
/// The former name of [`AdjustmentQueue`].
#[deprecated(since = "0.3.0", note = "renamed to `AdjustmentQueue`")]
pub type AmendQueue<H = ()> = AdjustmentQueue<H>;
/// The former name of [`AdjustmentWindow`].
#[deprecated(since = "0.3.0", note = "renamed to `AdjustmentWindow`")]
pub type AmendWindow = AdjustmentWindow;
/// The former name of [`OwnerStatus`].
#[deprecated(since = "0.3.0", note = "renamed to `OwnerStatus`")]
pub type Behind = OwnerStatus;
/// The former name of [`DedupRing`].
#[deprecated(since = "0.3.0", note = "renamed to `DedupRing`")]
pub type DecidedRing = DedupRing;
/// The former name of [`NegativeCache`].
#[deprecated(since = "0.3.0", note = "renamed to `NegativeCache`")]
pub type Denials = NegativeCache;
/// The former name of [`Handoff`].
#[deprecated(since = "0.3.0", note = "renamed to `Handoff`")]
pub type Motion = Handoff;
/// The former name of [`HandoffView`].
#[deprecated(since = "0.3.0", note = "renamed to `HandoffView`")]
pub type MotionView = HandoffView;

#[deprecated(since = "0.3.0", note = "renamed to `CacheLookup`")]
pub use self::CacheLookup as Known;
#[deprecated(since = "0.3.0", note = "renamed to `Disposition`")]
pub use self::Disposition as Course;
#[deprecated(since = "0.3.0", note = "renamed to `HandoffAction`")]
pub use self::HandoffAction as MotionAction;

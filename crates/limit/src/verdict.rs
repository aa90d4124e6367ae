//! One limit's verdict on one check. The algorithms produce verdicts, and the other layers pass them on.
//!
//! Invariant: `remaining` is at most the capacity of the rule that decided.

use crate::units::Nanos;

/// Whether a check charges its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Decide and charge.
    Consume,
    /// Decide as if it were charged, and change nothing.
    Peek,
}

/// Why a limit refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The limit is currently exhausted.
    LimitExceeded,
    /// The cost is above the capacity: waiting does not help.
    CostExceedsLimit,
    /// The limit is 0: waiting does not help.
    LimitIsZero,
    /// Neither the key's owner nor its standby responded (see [`DecidedBy`]), and the limit's fallback is to deny.
    Undecided,
    /// The queue of a leaky bucket has no room.
    QueueFull,
    /// The remaining capacity is set aside for other callers.
    SetAside,
    /// The key is banned, blocked or paused.
    Banned,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 7] = [
        Self::LimitExceeded,
        Self::CostExceedsLimit,
        Self::LimitIsZero,
        Self::Undecided,
        Self::QueueFull,
        Self::SetAside,
        Self::Banned,
    ];

    /// Its name in responses and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::LimitExceeded => "limit_exceeded",
            Self::CostExceedsLimit => "cost_exceeds_limit",
            Self::LimitIsZero => "limit_is_zero",
            Self::Undecided => "undecided",
            Self::QueueFull => "queue_full",
            Self::SetAside => "set_aside",
            Self::Banned => "banned",
        }
    }
}

/// Admitted or refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The limit admits the check.
    Allow,
    /// The limit refuses it. Nothing is charged, unless the rule counts refusals (an overdraft).
    Refuse(Reason),
}

/// One limit's verdict on one check, with the counter's state after the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Admitted or refused.
    pub outcome: Outcome,
    /// Units that count against the limit now, rounded up; may exceed the capacity after the limit was lowered.
    pub used: u64,
    /// Units that still fit, `0 <= remaining <= capacity`.
    pub remaining: u64,
    /// Time until the same cost is admitted without other charges; zero if it fits now, `None` if it never will.
    pub retry_after: Option<Nanos>,
    /// Time until at least one more unit is free than now; zero if the counter is empty.
    pub more_after: Nanos,
    /// Time until the counter is empty.
    pub reset_after: Nanos,
    /// How long the caller should delay the request; zero except for `leaky-bucket`.
    pub delay: Nanos,
    /// The charge's position, which the store needs for a refund: a sliding
    /// window's slice, a fixed window's start, a log entry's instant, a bucket's cumulative charges or a
    /// permit's number. If nothing was charged, `u64::MAX` here means that the client will report the cost later.
    pub charged_slice: u64,
}

impl Verdict {
    /// The `charged_slice` of a verdict that has charged nothing so far, but whose cost the client will report.
    const COST_PENDING: u64 = u64::MAX;

    /// Admits a check without a counter. Other verdicts that no counter gives start from this one.
    pub const UNCOUNTED: Self = Self {
        outcome: Outcome::Allow,
        used: 0,
        remaining: 0,
        retry_after: Some(Nanos::ZERO),
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    };

    /// Whether the check is admitted.
    #[must_use]
    pub const fn is_allowed(&self) -> bool {
        matches!(self.outcome, Outcome::Allow)
    }

    /// This verdict during a ban or pause: nothing remains, and every wait lasts at least `left`.
    #[must_use]
    pub fn banned_for(self, left: Nanos) -> Self {
        // `more_after` is the wait until `remaining` grows. If units are left, that happens as the ban ends.
        let more_after = match self.remaining {
            0 => self.more_after,
            1.. => Nanos::ZERO,
        };
        Self {
            outcome: Outcome::Refuse(Reason::Banned),
            used: self.used,
            // The counter itself may demand a longer wait, for example if it is over its limit.
            retry_after: self.retry_after.map(|wait| wait.max(left)),
            more_after: more_after.max(left),
            reset_after: self.reset_after.max(left),
            ..Self::UNCOUNTED
        }
    }

    /// Records that the client will report the cost later. The verdict must have charged nothing.
    pub(crate) const fn mark_cost_pending(&mut self) {
        self.charged_slice = Self::COST_PENDING;
    }

    /// Whether the client will report the cost later. Meaningful only if the verdict has charged nothing.
    pub(crate) const fn is_cost_pending(&self) -> bool {
        self.charged_slice == Self::COST_PENDING
    }
}

/// The source of a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DecidedBy {
    /// The key's owner: the node that normally decides all its checks.
    Owner,
    /// The key's standby: the node that holds a replica and decides while the owner does not respond.
    Standby,
    /// The node that received the check, from its cache of recent refusals, or from the credit of a `tolerance`.
    Cached,
    /// The node that received the check, by the limit's fallback: count against a local share, allow or deny.
    Fallback,
    /// The kill switch, with which an operator turns off all counting.
    Switch,
}

impl DecidedBy {
    /// Its name in responses and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Owner => "owner",
            Self::Standby => "standby",
            Self::Cached => "cached",
            Self::Fallback => "fallback",
            Self::Switch => "switch",
        }
    }
}

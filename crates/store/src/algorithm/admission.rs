//! Decides whether a cost fits and computes the verdict, in the same way for every algorithm.
//!
//! A cost fits if `used + cost <= open_capacity`, which is the capacity minus the share set aside for other callers. A
//! zero cost is always admitted. So is any cost under a rule with an *overdraft*, which counts beyond its limit;
//! [`Rule::enforce_overdraft`] refuses such a check later.
//!
//! Invariants: `0 <= remaining <= capacity`; a request that fits is admitted (P9 in `crates/sim/src/lib.rs`);
//! `retry_after` is the wait for a request of the same cost.

use tollgate_limit::{Algorithm, Cost, Nanos, Outcome, Reason, Rule, Verdict};

/// A counter's usage at one instant. Each algorithm implements this.
pub(crate) trait Usage {
    /// Units used, rounded up.
    fn used(&self) -> u64;

    /// The exact time until at most `room` units are used, assuming no further charges; zero if that is already so.
    fn wait_until_within(&self, room: u64) -> Nanos;

    fn wait_until_empty(&self) -> Nanos;
}

/// The parts of a rule that decide admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    capacity: u64,
    open_capacity: u64,
    reason_when_full: Reason,
    has_overdraft: bool,
}

impl Admission {
    pub(crate) const fn of(rule: &Rule) -> Self {
        let (reason, has_overdraft) = match &rule.algorithm {
            Algorithm::LeakyBucket(_) => (Reason::QueueFull, false),
            Algorithm::FixedWindow(window) => (Reason::LimitExceeded, window.has_overdraft),
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::Concurrency(_) => (Reason::LimitExceeded, false),
        };
        let reason_when_full = match rule.set_aside {
            0 => reason,
            1.. => Reason::SetAside,
        };
        Self {
            capacity: rule.capacity(),
            open_capacity: rule.open_capacity(),
            reason_when_full,
            has_overdraft,
        }
    }

    /// Whether `cost` fits on top of `usage` and of `pending`, an earlier cost of the same check, not yet charged.
    pub(crate) fn outcome(&self, usage: &impl Usage, cost: Cost, pending: Cost) -> Outcome {
        let wanted = cost.units().saturating_add(pending.units());
        if cost == Cost::ZERO || self.has_overdraft {
            Outcome::Allow
        } else if self.capacity == 0 {
            Outcome::Refuse(Reason::LimitIsZero)
        } else if wanted > self.capacity {
            Outcome::Refuse(Reason::CostExceedsLimit)
        } else if usage.used().saturating_add(wanted) > self.open_capacity {
            Outcome::Refuse(self.reason_when_full)
        } else {
            Outcome::Allow
        }
    }

    /// The verdict for `outcome`. After a charge, `usage` must include it.
    pub(crate) fn verdict(
        &self,
        usage: &impl Usage,
        outcome: Outcome,
        cost: Cost,
        pending: Cost,
    ) -> Verdict {
        let wanted = cost.units().saturating_add(pending.units());
        let retry_after = if cost == Cost::ZERO {
            Some(Nanos::ZERO)
        } else {
            let room = self.open_capacity.checked_sub(wanted);
            room.map(|room| usage.wait_until_within(room))
        };
        let used = usage.used();
        // `more_after` is the wait until `remaining` grows by one.
        let one_less = used.min(self.open_capacity).saturating_sub(1);
        Verdict {
            outcome,
            used,
            remaining: self.open_capacity.saturating_sub(used),
            retry_after,
            more_after: usage.wait_until_within(one_less),
            reset_after: usage.wait_until_empty(),
            // The caller fills in these two where its algorithm has them.
            delay: Nanos::ZERO,
            charged_slice: 0,
        }
    }
}

//! The rate limiter as front ends see it.

use std::sync::Arc;

use tollgate_limit::{
    Action, CheckError, HashKey, Limit, LimitSpec, Nanos, Policies, Question, Receipt,
};

use crate::checker::{Acted, Checked, Checker};

/// Decides checks and adjusts charges, for any protocol. Every [`Checker`] is one.
pub trait Limiter: Send + Sync + 'static {
    /// Reads the node's monotonic clock. Read it once per batch and pass the value to the other methods.
    fn now(&self) -> Nanos;

    /// Unix time at `now`, in seconds.
    fn wall_seconds(&self, now: Nanos) -> u64;

    /// Decides a check, immediately unless it must be forwarded.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was charged.
    fn check(&self, now: Nanos, question: &Question<'_>) -> Result<Checked, CheckError>;

    /// Compiles an inline limit.
    ///
    /// # Errors
    /// [`CheckError`] if it is invalid or inline limits are disabled.
    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError>;

    /// The key that seals receipts.
    fn receipt_key(&self) -> &HashKey;

    /// Settles, refunds, reports or releases an earlier charge, within the check deadline.
    fn act(&self, now: Nanos, receipt: Receipt, action: Action) -> Acted;

    /// Refunds a check's cost without a receipt, oldest counts first. Permits and bans are unaffected.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was changed.
    fn refund(&self, now: Nanos, question: &Question<'_>) -> Result<Acted, CheckError>;

    /// The active policies.
    fn policies(&self) -> Arc<Policies>;
}

// A supertrait would say the same, but would break existing implementations of `Checker`.
impl<C: Checker> Limiter for C {
    fn now(&self) -> Nanos {
        Checker::now(self)
    }

    fn wall_seconds(&self, now: Nanos) -> u64 {
        Checker::wall_seconds(self, now)
    }

    fn check(&self, now: Nanos, question: &Question<'_>) -> Result<Checked, CheckError> {
        Checker::check(self, now, question)
    }

    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError> {
        Checker::inline_limit(self, spec)
    }

    fn receipt_key(&self) -> &HashKey {
        Checker::receipt_key(self)
    }

    fn act(&self, now: Nanos, receipt: Receipt, action: Action) -> Acted {
        Checker::act(self, now, receipt, action)
    }

    fn refund(&self, now: Nanos, question: &Question<'_>) -> Result<Acted, CheckError> {
        Checker::refund(self, now, question)
    }

    fn policies(&self) -> Arc<Policies> {
        Checker::policies(self)
    }
}

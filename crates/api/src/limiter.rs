//! The traits through which front ends call the rate limiter. The node implements them.

use std::{fmt, pin::Pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use http::StatusCode;
use tollgate_limit::{
    Action, ActionError, AmendedLimit, Attributes, CheckError, CheckOptions, Checked, Checking,
    CounterOperation, CounterState, DecidedCheck, DirectCounter, HashKey, KeyHash, Limit,
    LimitSpec, Nanos, PauseError, Policies, Question, Receipt, ReceiptTerms,
};

use crate::{
    header_families::HeaderFamilies,
    operator::{CounterError, CounterView, Switches},
    refusal::RefusalStyle,
    request_checker::RequestChecker,
    tap::Tap,
};

/// A key to pause, with what names it in reports.
#[doc(hidden)]
#[derive(Debug)]
pub struct PauseTarget {
    pub limit: Arc<Limit>,
    pub key: KeyHash,
    pub attributes: Attributes<'static>,
}

/// The pending result of an adjustment: the new state of each affected limit.
pub type Acted = Pin<Box<dyn Future<Output = Result<Vec<AmendedLimit>, ActionError>> + Send>>;

/// A [`Limiter`] that also has the HTTP settings of each policy.
pub trait Checker: Send + Sync + 'static {
    /// Reads the node's monotonic clock. Read it once per batch and pass the value to the other methods.
    fn now(&self) -> Nanos;

    /// Unix time at `now`, in whole seconds.
    fn wall_seconds(&self, now: Nanos) -> u64;

    /// Decides a check, immediately unless it must be forwarded.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was charged.
    fn check(&self, now: Nanos, question: &Question<'_>) -> Result<Checked, CheckError>;

    /// As [`check`](Self::check), with options. The default ignores them.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was charged.
    fn check_with(
        &self,
        now: Nanos,
        question: &Question<'_>,
        _options: CheckOptions,
    ) -> Result<Checked, CheckError> {
        self.check(now, question)
    }

    /// What the front ends call. The default converts the result of [`check_with`](Self::check_with).
    #[doc(hidden)]
    fn start_check(
        &self,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
    ) -> Result<Checking, CheckError> {
        self.check_with(now, question, options).map(Into::into)
    }

    /// Compiles an inline limit.
    ///
    /// # Errors
    /// [`CheckError::Spec`] if it is invalid, or [`CheckError::InlineOff`] if inline limits are disabled.
    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError>;

    /// The key that seals receipts.
    fn receipt_key(&self) -> &HashKey;

    /// Settles, refunds, reports or releases an earlier charge, within the check deadline.
    fn act(&self, now: Nanos, receipt: Receipt, action: Action) -> Acted;

    /// As [`act`](Self::act), with the receipt's TTL and tenants. The default ignores them.
    #[doc(hidden)]
    fn act_with_terms(
        &self,
        now: Nanos,
        receipt: Receipt,
        _terms: ReceiptTerms,
        action: Action,
    ) -> Acted {
        self.act(now, receipt, action)
    }

    /// Refunds a check's cost without a receipt, oldest counts first, within the check deadline.
    /// Permits and bans are unaffected.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was changed.
    fn refund(&self, now: Nanos, question: &Question<'_>) -> Result<Acted, CheckError>;

    /// The active policies.
    fn policies(&self) -> Arc<Policies>;

    /// Whether a policy file was rejected and has no last good version, so that an unknown policy may be in it.
    #[doc(hidden)]
    fn lacks_policy_files(&self) -> bool {
        false
    }

    /// Refuses a key's checks for at least `length`, and returns the time until its pause ends. The default fails.
    #[doc(hidden)]
    fn pause(
        &self,
        _target: PauseTarget,
        _length: Nanos,
    ) -> BoxFuture<'static, Result<Nanos, PauseError>> {
        Box::pin(async { Err(PauseError::OlderMember) })
    }

    /// Turns a delayed admission into a refusal if one of its keys has been paused since `decided_at`.
    #[doc(hidden)]
    fn confirm_turn<'a>(
        &'a self,
        _decided_at: Nanos,
        _decision: &'a mut DecidedCheck,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Takes back the metered usage of an admitted check whose caller has left during its delay.
    #[doc(hidden)]
    fn abandon(&self, _decision: &DecidedCheck) {}

    /// How long a request that is read now may have waited because the node was stalled.
    #[doc(hidden)]
    fn recent_stall(&self) -> Nanos {
        Nanos::ZERO
    }

    /// Rolls back the charges, permits and usage of an admission whose caller has withdrawn it. Returns at once.
    #[doc(hidden)]
    fn withdraw(&self, _decided_at: Nanos, _decision: DecidedCheck) {}

    /// The node's tap, while it is in use.
    #[doc(hidden)]
    fn tap(&self) -> Option<&Arc<Tap>> {
        None
    }

    /// The attributes that blocks use. Forward-auth derives them in addition to those of the policy.
    fn block_attributes(&self) -> Option<Arc<[String]>> {
        None
    }

    /// The status, 400 to 599, that a proxy gets when the policy refuses a request.
    fn deny_status(&self, policy: &str) -> StatusCode;

    /// The status, 400 to 599, that a proxy gets when no owner could decide and the fallback is `deny`.
    fn undecided_status(&self, _policy: &str) -> StatusCode {
        StatusCode::SERVICE_UNAVAILABLE
    }

    /// How the policy's refusals are shown to end users, if it has a message or a page.
    #[doc(hidden)]
    fn refusal_style(&self, _policy: &str) -> Option<Arc<RefusalStyle>> {
        None
    }

    /// What decides the HTTP requests that the Rust middleware describes, if this limiter can.
    #[doc(hidden)]
    fn request_checker(&self) -> Option<&dyn RequestChecker> {
        None
    }

    /// The header families of a policy's responses. The empty name selects those of inline limits.
    fn headers(&self, policy: &str) -> HeaderFamilies;
}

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

    /// As [`check`](Self::check), with options. The default ignores them.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was charged.
    fn check_with(
        &self,
        now: Nanos,
        question: &Question<'_>,
        _options: CheckOptions,
    ) -> Result<Checked, CheckError> {
        self.check(now, question)
    }

    /// What the front ends call. The default converts the result of [`check_with`](Self::check_with).
    #[doc(hidden)]
    fn start_check(
        &self,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
    ) -> Result<Checking, CheckError> {
        self.check_with(now, question, options).map(Into::into)
    }

    /// Compiles an inline limit.
    ///
    /// # Errors
    /// [`CheckError`] if it is invalid or inline limits are disabled.
    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError>;

    /// The key that seals receipts.
    fn receipt_key(&self) -> &HashKey;

    /// Settles, refunds, reports or releases an earlier charge, within the check deadline.
    fn act(&self, now: Nanos, receipt: Receipt, action: Action) -> Acted;

    /// As [`act`](Self::act), with the receipt's TTL and tenants. The default ignores them.
    #[doc(hidden)]
    fn act_with_terms(
        &self,
        now: Nanos,
        receipt: Receipt,
        _terms: ReceiptTerms,
        action: Action,
    ) -> Acted {
        self.act(now, receipt, action)
    }

    /// Refunds a check's cost without a receipt, oldest counts first. Permits and bans are unaffected.
    ///
    /// # Errors
    /// [`CheckError`] if the check is invalid. Nothing was changed.
    fn refund(&self, now: Nanos, question: &Question<'_>) -> Result<Acted, CheckError>;

    /// The active policies.
    fn policies(&self) -> Arc<Policies>;

    /// Refuses a key's checks for at least `length`, and returns the time until its pause ends. The default fails.
    #[doc(hidden)]
    fn pause(
        &self,
        _target: PauseTarget,
        _length: Nanos,
    ) -> BoxFuture<'static, Result<Nanos, PauseError>> {
        Box::pin(async { Err(PauseError::OlderMember) })
    }

    /// Rolls back the charges, permits and usage of an admission whose caller has withdrawn it. Returns at once.
    #[doc(hidden)]
    fn withdraw(&self, _decided_at: Nanos, _decision: DecidedCheck) {}

    /// The node's tap, while it is in use.
    #[doc(hidden)]
    fn tap(&self) -> Option<&Arc<Tap>> {
        None
    }

    /// What decides the HTTP requests that the Rust middleware describes, if this limiter can.
    #[doc(hidden)]
    fn request_checker(&self) -> Option<&dyn RequestChecker> {
        None
    }
}

// A supertrait would be simpler, but would break existing implementations of `Checker`.
impl<C: Checker> Limiter for C {
    fn pause(
        &self,
        target: PauseTarget,
        length: Nanos,
    ) -> BoxFuture<'static, Result<Nanos, PauseError>> {
        Checker::pause(self, target, length)
    }

    fn now(&self) -> Nanos {
        Checker::now(self)
    }

    fn wall_seconds(&self, now: Nanos) -> u64 {
        Checker::wall_seconds(self, now)
    }

    fn check(&self, now: Nanos, question: &Question<'_>) -> Result<Checked, CheckError> {
        Checker::check(self, now, question)
    }

    fn check_with(
        &self,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
    ) -> Result<Checked, CheckError> {
        Checker::check_with(self, now, question, options)
    }

    fn start_check(
        &self,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
    ) -> Result<Checking, CheckError> {
        Checker::start_check(self, now, question, options)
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

    fn act_with_terms(
        &self,
        now: Nanos,
        receipt: Receipt,
        terms: ReceiptTerms,
        action: Action,
    ) -> Acted {
        Checker::act_with_terms(self, now, receipt, terms, action)
    }

    fn refund(&self, now: Nanos, question: &Question<'_>) -> Result<Acted, CheckError> {
        Checker::refund(self, now, question)
    }

    fn policies(&self) -> Arc<Policies> {
        Checker::policies(self)
    }

    fn withdraw(&self, decided_at: Nanos, decision: DecidedCheck) {
        Checker::withdraw(self, decided_at, decision);
    }

    fn tap(&self) -> Option<&Arc<Tap>> {
        Checker::tap(self)
    }

    fn request_checker(&self) -> Option<&dyn RequestChecker> {
        Checker::request_checker(self)
    }
}

/// Runs operations on [`DirectCounter`]s through the same pipeline as a [`Limiter`].
pub trait DirectLimiter: Send + Sync + 'static {
    /// Applies independent operations, those of one counter in order, and returns a state for each.
    ///
    /// Each operation ends within the check deadline, and the whole call within `timeout`.
    fn count(&self, operations: &[CounterOperation<'_>], timeout: Option<Duration>) -> Counting;

    /// Reads a counter at its owner.
    fn read_counter(
        &self,
        counter: &DirectCounter<'_>,
    ) -> BoxFuture<'static, Result<CounterView, CounterError>>;

    /// Resets a counter at its owner.
    fn reset_counter(
        &self,
        counter: &DirectCounter<'_>,
    ) -> BoxFuture<'static, Result<(), CounterError>>;

    /// The cluster's switches. [`count`](Self::count) obeys `kill`; the front end must apply `shadow`.
    fn switches(&self) -> Switches;

    /// Whether callers may choose a counter's numbers. The front end must enforce this.
    fn allows_inline_limits(&self) -> bool;

    /// The node's tap, while it is in use.
    #[doc(hidden)]
    fn tap(&self) -> Option<&Arc<Tap>> {
        None
    }

    /// Records that the Redis port has rejected a command that stores or reads data.
    #[doc(hidden)]
    fn count_rejected_command(&self, _name: &'static str) {}

    /// The node's monotonic time.
    #[doc(hidden)]
    fn monotonic_time(&self) -> Nanos {
        Nanos::ZERO
    }

    /// Records that the caller of an admitted request has withdrawn it.
    #[doc(hidden)]
    fn count_withdrawal(&self) {}
}

/// The result of [`DirectLimiter::count`].
pub enum Counting {
    /// No operation had to wait.
    Now(Vec<CounterState>),
    /// At least one did.
    Later(BoxFuture<'static, Vec<CounterState>>),
}

impl Counting {
    /// The states, in the order of the operations.
    pub async fn states(self) -> Vec<CounterState> {
        match self {
            Self::Now(states) => states,
            Self::Later(states) => states.await,
        }
    }
}

impl fmt::Debug for Counting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Now(states) => f.debug_tuple("Now").field(states).finish(),
            Self::Later(_) => f.write_str("Later"),
        }
    }
}

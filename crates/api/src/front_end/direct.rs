//! The rate limiter for protocols that name their own counters.

use std::{fmt, time::Duration};

use futures_util::future::BoxFuture;
use tollgate_limit::{CounterOperation, CounterState, DirectCounter};

use crate::operator::{CounterError, CounterView, Switches};

/// Runs operations on [`DirectCounter`]s through the same pipeline as a [`Limiter`](super::Limiter).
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

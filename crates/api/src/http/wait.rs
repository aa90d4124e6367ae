//! Holds the responses of checks that ask to wait.
//!
//! A waiting check is retried while it is refused, and never admitted before its turn. If its key is paused during its
//! delay, it waits again.
//!
//! Invariants: at most [`MAX_WAITERS`] responses are held at once, and none beyond its longest wait or shutdown.

mod lines;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod turn_tests;

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    pin::pin,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{sleep, timeout},
};
use tollgate_limit::{
    Action, Algorithm, Cost, Decision, KeyHash, Nanos, NowOrLater, Outcome, Reason, Receipt,
    RefusalCause, Turn,
};

use self::lines::{Head, Lines};
use super::{response::problem::Problem, withdrawal::OnClose};
use crate::limiter::Limiter;

/// How often a refused acquire is retried. A release can free a permit at any time.
const PERMIT_RETRY: Nanos = Nanos::from_millis(50);
/// How long a permit's release may trail the next request of the same end user.
const RELEASE_LAG: Nanos = Nanos::from_millis(10);
/// After a vain wait for a release, no check waits for this long, so that a flood delays few batches.
const RELEASE_BACKOFF: Nanos = Nanos::from_millis(100);
/// How often the check of a paused key is retried. A reset can lift the pause at any time.
const PAUSED_RETRY: Nanos = Nanos::from_millis(1_000);
/// The most that is added to a pause. Without jitter, the waiters on the key's owner would always retry first.
const MAX_JITTER: Nanos = Nanos::from_millis(25);
/// The most responses that are held at once. Further checks are answered without waiting.
const MAX_WAITERS: usize = 10_000;

/// The responses that are being delayed.
#[derive(Debug)]
pub(super) struct Waiters {
    permits: Semaphore,
    ended: Notify,
    lines: Lines,
    /// The end of [`RELEASE_BACKOFF`].
    next_release_wait: Mutex<Nanos>,
}

/// A check with `max_wait_ms`.
pub(super) struct WaitingCheck<'a> {
    /// The request's body.
    pub(super) request: &'a [u8],

    pub(super) max_wait: Nanos,
    pub(super) on_close: OnClose<'a>,
}

impl Default for Waiters {
    fn default() -> Self {
        Self::at_most(MAX_WAITERS)
    }
}

impl Waiters {
    const fn at_most(waiters: usize) -> Self {
        Self {
            permits: Semaphore::const_new(waiters),
            ended: Notify::const_new(),
            lines: Lines::new(),
            next_release_wait: Mutex::new(Nanos::ZERO),
        }
    }

    /// Releases all delayed responses, and delays no more.
    pub(super) fn end(&self) {
        self.permits.close();
        self.ended.notify_waiters();
    }

    /// Returns whether to repeat a refused check once. Middleware releases a permit in the background, so an end user
    /// who sends one request at a time can overtake their own release.
    pub(super) async fn awaits_release(&self, now: Nanos, decision: &Decision) -> bool {
        let waits = lacks_only_permits(decision) && *self.next_release_wait.lock() <= now;
        if waits {
            sleep(RELEASE_LAG.into()).await;
        }
        waits
    }

    /// Takes the decision of such a repeat.
    pub(super) fn end_release_wait(&self, now: Nanos, decision: &Decision) {
        if lacks_only_permits(decision) {
            *self.next_release_wait.lock() = now.saturating_add(RELEASE_BACKOFF);
        }
    }

    /// Repeats a check until it is admitted and its delay has passed, or returns a refusal that has charged nothing.
    /// `attempt` submits the check. The wait ends early if the caller withdraws the check.
    pub(super) async fn until_turn<L: Limiter>(
        &self,
        limiter: &L,
        check: WaitingCheck<'_>,
        attempt: impl Fn(Turn) -> Result<NowOrLater<Decision>, Problem>,
    ) -> Result<Decision, Problem> {
        let ended = pin!(self.ended.notified());
        let mut ended = check.on_close.or_closed(ended);
        let permit = self.permits.try_acquire();
        let max_wait = permit.as_ref().map_or(Nanos::ZERO, |_| check.max_wait);
        let deadline = limiter.now().saturating_add(max_wait);
        let until = |at: Nanos| at.saturating_sub(limiter.now());
        let mut head: Option<Head<'_>> = None;
        let request = BuildHasherDefault::<DefaultHasher>::default().hash_one(check.request);
        if let Some(key) = self.lines.key_of(request) {
            head = tokio::select! {
                biased;
                () = &mut ended => None,
                head = timeout(max_wait.into(), self.lines.join(key, request)) => head.ok(),
            };
        }
        loop {
            let left = match self.permits.is_closed() {
                true => Nanos::ZERO,
                false => until(deadline),
            };
            let turn = Turn {
                max_delay: left,
                yields: head.is_none(),
            };
            let mut decision = attempt(turn)?.resolve().await;
            if decision.is_allowed() {
                head = None;
                let wait = decision.delay();
                if wait == Nanos::ZERO {
                    return Ok(decision);
                }
                let decided_at = limiter.now();
                let waiting = WaitingCaller::new(limiter, &decision);
                delay(&mut decision, wait, &mut ended, || limiter.now()).await;
                waiting.finish();
                if check.on_close.is_closed() {
                    return Ok(decision);
                }
                if decision.delay() > Nanos::ZERO {
                    withdraw(limiter, &mut decision).await;
                    return Ok(decision);
                }
                limiter.confirm_turn(decided_at, &mut decision).await;
                if decision.is_allowed() {
                    return Ok(decision);
                }
            }
            let Some((key, pause)) = next_attempt(&decision, until(deadline)) else {
                return Ok(decision);
            };
            let retry_at = limiter.now().saturating_add(pause);
            let waiting = async {
                head.take_if(|head| head.key() != key);
                if head.is_none() {
                    head = Some(self.lines.join(key, request).await);
                }
                sleep(until(retry_at).into()).await;
            };
            tokio::select! {
                biased;
                () = &mut ended => return Ok(decision),
                _ = timeout(until(deadline).into(), waiting) => {}
            }
        }
    }
}

fn lacks_only_permits(decision: &Decision) -> bool {
    let mut refusing = decision.limits.iter().filter(|check| check.refuses());
    !decision.is_allowed()
        && refusing.all(|check| {
            check.limit.is_concurrency()
                && check.verdict.outcome == Outcome::Refuse(Reason::LimitExceeded)
        })
}

/// Abandons a decision if it is dropped early, as happens when the caller disconnects.
struct WaitingCaller<'a, L: Limiter> {
    limiter: &'a L,
    decision: Option<Decision>,
}

impl<'a, L: Limiter> WaitingCaller<'a, L> {
    fn new(limiter: &'a L, decision: &Decision) -> Self {
        Self {
            limiter,
            decision: Some(decision.clone()),
        }
    }

    fn finish(mut self) {
        self.decision = None;
    }
}

impl<L: Limiter> Drop for WaitingCaller<'_, L> {
    fn drop(&mut self) {
        if let Some(decision) = &self.decision {
            self.limiter.abandon(decision);
        }
    }
}

/// Sleeps for `wait`, or until `ended`, and subtracts the time slept from the decision's times.
async fn delay(
    decision: &mut Decision,
    wait: Nanos,
    ended: impl Future<Output = ()>,
    now: impl Fn() -> Nanos,
) {
    let since = now();
    let waited = tokio::select! {
        () = sleep(wait.into()) => wait,
        () = ended => now().saturating_sub(since).min(wait),
    };
    for limit in &mut decision.limits {
        let verdict = &mut limit.verdict;
        for time in [
            &mut verdict.delay,
            &mut verdict.more_after,
            &mut verdict.reset_after,
        ] {
            *time = time.saturating_sub(waited);
        }
    }
}

/// The key that a refused check waits for, and the pause before its next attempt. `None` if it cannot proceed
/// within `left`.
fn next_attempt(decision: &Decision, left: Nanos) -> Option<(KeyHash, Nanos)> {
    let mut longest: Option<(KeyHash, Nanos)> = None;
    for limit in decision.limits.iter().filter(|limit| limit.refuses()) {
        let verdict = &limit.verdict;
        let retry_after = verdict.retry_after?;
        let (pause, earliest_turn) = match limit.rule.algorithm {
            Algorithm::Concurrency(_) => (retry_after.min(PERMIT_RETRY), Nanos::ZERO),
            // The whole queue is served first.
            Algorithm::LeakyBucket(_) => (retry_after, verdict.reset_after),
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::TokenBucket(_) => (retry_after, retry_after),
        };
        if earliest_turn >= left || verdict.outcome == Outcome::Refuse(Reason::Undecided) {
            return None;
        }
        let pause = match limit.refusal_cause() {
            Some(RefusalCause::Paused) => pause.min(PAUSED_RETRY),
            Some(RefusalCause::FairShare) | None => pause,
        };
        if longest.is_none_or(|(_, known)| pause > known) {
            longest = Some((limit.refusal_key(), pause));
        }
    }
    let (key, pause) = longest?;
    let range = (pause.as_nanos() / 4).clamp(1, MAX_JITTER.as_nanos());
    let random = (decision.id.boot ^ decision.id.number).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    Some((key, pause.saturating_add(Nanos::new(random % range))))
}

/// Turns an admitted check into a refusal, because the node stops before its turn. Returns its charges and permits.
async fn withdraw<L: Limiter>(limiter: &L, decision: &mut Decision) {
    let now = limiter.now();
    let receipt = Receipt::of(decision, limiter.wall_seconds(now));

    for action in [Action::Release, Action::Refund] {
        // A check without permits has nothing to release. A refund that fails only over-counts.
        drop(limiter.act(now, receipt.clone(), action).await);
    }
    for limit in &mut decision.limits {
        limit.charged = Cost::ZERO;
        let delay = std::mem::replace(&mut limit.verdict.delay, Nanos::ZERO);
        if delay > Nanos::ZERO {
            limit.verdict.outcome = Outcome::Refuse(Reason::QueueFull);
            limit.verdict.retry_after = Some(delay);
        }
    }
}

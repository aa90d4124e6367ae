//! The calls that wait for as long as their node is alive. The tower layer sends its checks this way.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tollgate_wire::client::WITHDRAWABLE_ID;

use super::{Reply, finish_call};
use crate::{
    calls::{Call, Calls, Taken},
    error::CheckError,
    liveness::{Health, Liveness, MAX_PATIENCE, patience},
};

/// Set in the ids of patient calls, which have their own sequence. Alone, it is the id of every probe.
pub(super) const PATIENT_ID: u64 = WITHDRAWABLE_ID;
/// The longest wait for a node that is alive.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(8);
/// A node that answers probes but no call for this long is down.
pub(super) const MAX_UNANSWERED: Duration = Duration::from_secs(5);

/// The longest wait of a call with this timeout.
pub(super) fn max_wait(timeout: Duration) -> Duration {
    MAX_WAIT.max(timeout * 2)
}

#[derive(Debug)]
pub(super) struct PatientCalls {
    calls: Calls<Reply>,
    max: usize,
    /// Set while calls wait or the node is silent.
    liveness: Option<Liveness>,
    /// Whether the node has timed out and not responded since.
    is_silent: bool,
    /// How long calls have waited without a response to any of them, counted in ticks.
    unanswered: Duration,
}

impl PatientCalls {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            calls: Calls::new(max),
            max,
            liveness: None,
            is_silent: false,
            unanswered: Duration::ZERO,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.calls.len()
    }

    pub(super) const fn is_silent(&self) -> bool {
        self.is_silent
    }

    /// Whether the node is down although it responds to probes.
    pub(super) fn answers_only_probes(&self) -> bool {
        self.unanswered >= MAX_UNANSWERED + self.timeout()
    }

    /// Whether the calls would be better off at another node: this one is silent, or answers none of them.
    pub(super) fn are_lost(&self) -> bool {
        let silence = self
            .liveness
            .as_ref()
            .map_or(Duration::ZERO, Liveness::silence);
        let timeout = self.timeout();
        let max_silence = patience(timeout, self.len())
            .min(MAX_PATIENCE / 2)
            .max(timeout);
        self.len() > 0 && (silence >= max_silence || self.unanswered >= MAX_PATIENCE.max(timeout))
    }

    fn timeout(&self) -> Duration {
        self.liveness
            .as_ref()
            .map_or(Duration::ZERO, Liveness::timeout)
    }

    /// Gives the next node a fresh start.
    pub(super) const fn handle_disconnect(&mut self) {
        self.unanswered = Duration::ZERO;
    }

    pub(super) fn next_id(&self) -> Option<u64> {
        Some(self.calls.next_id()? | PATIENT_ID)
    }

    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.liveness.as_ref().map(Liveness::next_tick)
    }

    /// Adds a call, and returns whether the next tick has changed. The shortest timeout applies to all calls.
    pub(super) fn push(&mut self, sent: Instant, timeout: Duration, reply: Reply) -> bool {
        let due = sent + max_wait(timeout);
        self.calls.push(Call { sent, due, reply });
        let current = self.liveness.as_ref().map(Liveness::timeout);
        let is_shortest = current.is_none_or(|current| timeout < current);
        if is_shortest {
            self.liveness = Some(Liveness::new(sent, timeout));
        }
        is_shortest
    }

    /// Records a response to any call. Returns `None` if the id is that of an ordinary call.
    pub(super) fn handle_response(&mut self, id: u64) -> Option<Taken<Reply>> {
        self.is_silent = false;
        if id != PATIENT_ID {
            self.unanswered = Duration::ZERO;
        }
        if let Some(liveness) = &mut self.liveness {
            liveness.handle_response();
        }
        Some(match id.checked_sub(PATIENT_ID)? {
            0 => Taken::Late,
            number => self.calls.take(number),
        })
    }

    /// Fails the calls that have waited too long, and returns the node's health if a tick is due.
    pub(super) fn handle_tick(&mut self, now: Instant) -> Option<Health> {
        let liveness = self.liveness.as_mut()?;
        let health = liveness.handle_tick(now, self.calls.len())?;
        let tick = liveness.tick_length();
        if self.len() > 0 && !self.answers_only_probes() {
            self.unanswered += tick;
            if self.answers_only_probes() {
                self.fail_all(self.unanswered);
            }
        }
        while let Some(call) = self.calls.pop_due(now) {
            // As with a full queue, the cause is overload and not an outage.
            finish_call(
                call.reply,
                Err(CheckError::TooManyInFlight { max: self.max }),
            );
        }
        if health == Health::Alive && self.calls.len() == 0 {
            self.liveness = None;
        }
        Some(health)
    }

    /// Fails all calls, and marks the node as silent until it responds.
    pub(super) fn time_out(&mut self, deadline: Duration) {
        self.is_silent = true;
        self.fail_all(deadline);
    }

    fn fail_all(&mut self, deadline: Duration) {
        while let Some(call) = self.calls.pop() {
            finish_call(call.reply, Err(CheckError::DeadlineExceeded { deadline }));
        }
    }

    pub(super) fn has_call_from(&self, time: Instant) -> bool {
        self.calls.oldest().is_some_and(|call| call.sent <= time)
    }

    /// Fails the calls that were sent until `time`, because their connection has ended.
    pub(super) fn lose_calls_from(&mut self, time: Instant, cause: &Arc<str>) {
        while self.has_call_from(time)
            && let Some(call) = self.calls.pop()
        {
            let cause = Arc::clone(cause);
            finish_call(call.reply, Err(CheckError::ConnectionLost { cause }));
        }
    }
}

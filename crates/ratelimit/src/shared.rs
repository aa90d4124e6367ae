//! The state that callers share with the connection task: the send buffer and the calls in flight.
//!
//! A caller encodes its frame into the buffer under a short lock, and the task takes the whole buffer.
//! Nothing is queued while the client is disconnected. Every queued call ends with a response, a timeout or
//! the loss of the connection.

use std::{mem, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use tollgate_wire::{
    client::{
        Check, Fault, FaultKind, LONG_TIMEOUT_ID, Request, Response, WITHDRAWAL_VERSION,
        put_request,
    },
    frame,
    version::CLIENT,
};

use self::patient::{PATIENT_ID, PatientCalls};
use crate::{
    calls::{Call, Calls, Taken},
    clock,
    config::DEFAULT_DEADLINE,
    error::CheckError,
    liveness::{Health, MAX_PATIENCE},
};

mod patient;
#[cfg(test)]
mod tests;

/// New calls fail while the send buffer holds this many bytes.
const MAX_UNSENT: usize = 1 << 20;
/// The connection is closed after this many consecutive, non-overlapping timeouts without any response.
const MAX_SILENCES: u32 = 3;
/// See [`Shared::max_silence`].
const DEFAULT_MAX_SILENCE: Duration = Duration::from_millis(100);
/// How long patient calls wait for a silent node while the client dials another.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(750);

type Reply = oneshot::Sender<Result<Response, CheckError>>;
pub(crate) type Receiver = oneshot::Receiver<Result<Response, CheckError>>;

#[derive(Debug)]
pub(crate) struct Shared {
    deadline: Duration,
    /// [`LONG_TIMEOUT_ID`] if the deadline is long enough for that, or else zero.
    id_flag: u64,
    max_in_flight: usize,
    has_other_servers: bool,
    state: Mutex<State>,
    /// Wakes the writer.
    unsent: Notify,
    /// Wakes the timer.
    due: Notify,
    connection_changed: Notify,
    /// Makes the connection task dial another node.
    failover: Notify,
}

#[derive(Debug)]
struct State {
    /// Why there is no connection; `None` while there is one.
    down: Option<Arc<str>>,
    /// The protocol version of the connection.
    version: u8,
    unsent: Vec<u8>,
    calls: Calls<Reply>,
    patient: PatientCalls,
    /// Set from the loss of a working connection until the next dial ends.
    redial: Option<Redial>,
    /// Calls that were sent until then may be repeats, which are not withdrawn again.
    repeats_until: Option<Instant>,
    timer: Timer,
    silence: Silence,
}

/// A dial that patient calls wait for, because one lost connection does not show that the nodes are down.
#[derive(Debug)]
#[cfg_attr(
    not(feature = "tower"),
    expect(dead_code, reason = "only the layer waits")
)]
struct Redial {
    since: Instant,
    /// The calls that were lost or have begun to wait.
    waiting: usize,
}

/// The state of the timer that all calls share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timer {
    /// Sleeping until a deadline.
    Set,
    /// Sleeping until a call is queued.
    Idle,
}

/// Counts the timeouts since the node's last response.
#[derive(Clone, Copy, Debug)]
struct Silence {
    count: u32,
    /// When the last timeout was counted.
    counted: Option<Instant>,
}

/// The timer's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// Sleep until this deadline.
    At(Instant),
    /// Nothing is in flight.
    Idle,
    /// The node is unresponsive, so the connection must be closed.
    Silent,
}

/// The node responded with an id that was never issued, which makes the connection unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnknownId;

impl Shared {
    pub(crate) fn new(deadline: Duration, max_in_flight: usize) -> Self {
        let state = State {
            down: Some("not yet connected".into()),
            version: CLIENT.oldest(),
            unsent: Vec::new(),
            calls: Calls::new(max_in_flight),
            patient: PatientCalls::new(max_in_flight),
            redial: None,
            repeats_until: None,
            timer: Timer::Set,
            silence: Silence::none(),
        };
        let is_long = deadline >= DEFAULT_DEADLINE;
        Self {
            deadline,
            id_flag: if is_long { LONG_TIMEOUT_ID } else { 0 },
            max_in_flight,
            has_other_servers: false,
            state: Mutex::new(state),
            unsent: Notify::new(),
            due: Notify::new(),
            connection_changed: Notify::new(),
            failover: Notify::new(),
        }
    }

    /// With several servers, the client leaves an unresponsive node for another.
    pub(crate) const fn with_servers(mut self, count: usize) -> Self {
        self.has_other_servers = count > 1;
        self
    }

    pub(crate) const fn deadline(&self) -> Duration {
        self.deadline
    }

    /// How long a node may be silent while patient calls wait: the deadline, unless that is the default. The default
    /// allows for a node that waits for a peer, and such a node still responds to probes.
    pub(crate) fn max_silence(&self) -> Duration {
        match self.deadline == DEFAULT_DEADLINE {
            true => DEFAULT_MAX_SILENCE,
            false => self.deadline,
        }
    }

    /// Queues a request, if there is room and a connection that supports it.
    pub(crate) fn send(&self, request: &Request<'_, &Check<'_>>) -> Result<Receiver, CheckError> {
        self.send_with(request, None)
    }

    /// As [`Self::send`]. With `max_silence`, the call is patient: it times out only if the node responds to nothing
    /// for that long.
    pub(crate) fn send_with(
        &self,
        request: &Request<'_, &Check<'_>>,
        max_silence: Option<Duration>,
    ) -> Result<Receiver, CheckError> {
        let (reply, receiver) = oneshot::channel();
        let max = self.max_in_flight;
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(cause) = &state.down {
            let cause = Arc::clone(cause);
            return Err(CheckError::Disconnected { cause });
        }
        if request.version() > state.version {
            // The node would respond with this fault.
            return Err(CheckError::Fault(Fault {
                kind: FaultKind::UnsupportedVersion,
                field: None,
                message: "the node is older than 0.10.0; upgrade it".to_owned(),
            }));
        }
        let room = state.unsent.len() < MAX_UNSENT;
        // One call at a time still goes to a node that answers only probes, to find out when it is back.
        let trial = max_silence.filter(|_| state.patient.answers_only_probes());
        let id = match max_silence {
            None => state.calls.next_id().map(|id| id | self.id_flag),
            Some(deadline)
                if state.patient.is_silent() || trial.is_some() && state.patient.len() > 0 =>
            {
                return Err(CheckError::DeadlineExceeded { deadline });
            }
            Some(_) => state.patient.next_id(),
        };
        let id = id
            .filter(|_| room)
            .ok_or(CheckError::TooManyInFlight { max })?;
        let first = state.unsent.is_empty();
        frame::put_versioned(&mut state.unsent, request.version(), id, |body| {
            put_request(body, request)
        })
        .map_err(CheckError::Unsendable)?;
        // Read under the lock, so that deadlines are in the order of ids.
        let sent = clock::now();
        let wakes_timer = if let Some(timeout) = max_silence {
            state.patient.push(sent, timeout, reply)
        } else {
            let due = sent.checked_add(self.deadline).unwrap_or(sent);
            state.calls.push(Call { sent, due, reply });
            mem::replace(&mut state.timer, Timer::Set) == Timer::Idle
        };
        drop(guard);
        if first {
            self.unsent.notify_one();
        }
        if wakes_timer {
            self.due.notify_one();
        }
        trial.map_or(Ok(receiver), |deadline| {
            Err(CheckError::DeadlineExceeded { deadline })
        })
    }

    /// Waits until the send buffer has data, then swaps it with the emptied `spare`.
    pub(crate) async fn take_unsent(&self, spare: &mut Vec<u8>) {
        spare.clear();
        loop {
            mem::swap(&mut self.state.lock().unsent, spare);
            if !spare.is_empty() {
                return;
            }
            self.unsent.notified().await;
        }
    }

    /// Delivers a response to its call.
    pub(crate) fn complete(
        &self,
        id: u64,
        reply: Result<Response, Fault>,
    ) -> Result<(), UnknownId> {
        let mut state = self.state.lock();
        state.silence = Silence::none();
        let patient = state.patient.handle_response(id);
        let taken = patient.unwrap_or_else(|| state.calls.take(id ^ self.id_flag));
        drop(state);
        let result = reply.map_err(CheckError::Fault);
        let unread = match taken {
            Taken::Call(call) => call.send(result).err(),
            Taken::Late => Some(result),
            Taken::Unknown => return Err(UnknownId),
        };
        if let Some(Ok(response)) = unread {
            self.discard(&response);
        }
        Ok(())
    }

    /// Releases the permits in a response whose caller timed out or was cancelled.
    fn discard(&self, response: &Response) {
        if let Some(id) = response.permit_id() {
            // If this fails, the permits expire at their TTL.
            drop(self.send(&Request::Release(id)));
        }
    }

    /// Fails the calls whose deadline has passed.
    pub(crate) fn expire(&self, now: Instant) -> Expiry {
        let deadline = self.deadline;
        let mut state = self.state.lock();
        while let Some(call) = state.calls.pop_due(now) {
            state.silence.count(call.sent, now);
            finish_call(call.reply, Err(CheckError::DeadlineExceeded { deadline }));
        }
        if state.silence.count >= MAX_SILENCES {
            return Expiry::Silent;
        }
        let health = state.patient.handle_tick(now);
        let has_repeat = state
            .repeats_until
            .is_some_and(|time| state.patient.has_call_from(time));
        if self.has_other_servers && state.patient.answers_only_probes() {
            return Expiry::Silent;
        }
        let can_fail_over = self.has_other_servers && state.version >= WITHDRAWAL_VERSION;
        if can_fail_over && !has_repeat && state.patient.are_lost() {
            self.failover.notify_waiters();
        }
        match health {
            None | Some(Health::Alive) => {}
            Some(Health::Suspect) => self.probe(&mut state.unsent),
            // The calls wait for the dial, because another node can probably decide them.
            Some(Health::Down(silence)) if can_fail_over && silence < FAILOVER_TIMEOUT => {
                self.probe(&mut state.unsent);
            }
            Some(Health::Down(silence)) if silence >= self.max_silence() * MAX_SILENCES => {
                return Expiry::Silent;
            }
            Some(Health::Down(silence)) => state.patient.time_out(silence),
        }
        let due = state.calls.next_due();
        if due.is_none() {
            state.timer = Timer::Idle;
        }
        let next = due.into_iter().chain(state.patient.next_tick()).min();
        next.map_or(Expiry::Idle, Expiry::At)
    }

    /// Queues a request that a node of any release rejects at once, without asking a peer.
    fn probe(&self, unsent: &mut Vec<u8>) {
        let check = Check::policy("").peek();
        let request = Request::Check(&check);
        let put = |body: &mut Vec<u8>| put_request(body, &request);
        if unsent.len() < MAX_UNSENT
            && frame::put_versioned(unsent, request.version(), PATIENT_ID, put).is_ok()
        {
            self.unsent.notify_one();
        }
    }

    /// Whether a patient call that was sent until `time` still waits.
    pub(crate) fn has_patient_call_from(&self, time: Instant) -> bool {
        self.state.lock().patient.has_call_from(time)
    }

    /// Fails the patient calls of a connection that was replaced at `time`.
    pub(crate) fn lose_patient_calls_from(&self, time: Instant) {
        let cause = "the connection was replaced".into();
        self.state.lock().patient.lose_calls_from(time, &cause);
    }

    /// Waits until a new call needs the timer.
    pub(crate) async fn called(&self) {
        self.due.notified().await;
    }

    /// Marks the client as connected.
    pub(crate) fn up(&self, version: u8) {
        let mut state = self.state.lock();
        state.down = None;
        state.redial = None;
        state.patient.handle_response(PATIENT_ID);
        state.version = version;
        state.silence = Silence::none();
        drop(state);
        self.connection_changed.notify_waiters();
    }

    /// Waits until patient calls are lost on a node that the client may leave.
    pub(crate) async fn failover_needed(&self) {
        self.failover.notified().await;
    }

    /// Marks the client as disconnected, and fails all calls in flight.
    pub(crate) fn down(&self, cause: &Arc<str>) {
        self.disconnect(cause, false);
    }

    /// As [`Self::down`]. If `expects_node`, patient calls may wait for the next dial.
    pub(crate) fn disconnect(&self, cause: &Arc<str>, expects_node: bool) {
        let mut state = self.state.lock();
        let since = clock::now();
        let waiting = state.patient.len();
        state.redial = expects_node.then_some(Redial { since, waiting });
        state.repeats_until = expects_node.then(|| since + MAX_PATIENCE);
        state.patient.handle_disconnect();
        state.patient.lose_calls_from(since, cause);
        state.down = Some(Arc::clone(cause));
        state.unsent.clear();
        while let Some(call) = state.calls.pop() {
            let cause = Arc::clone(cause);
            finish_call(call.reply, Err(CheckError::ConnectionLost { cause }));
        }
        drop(state);
        self.connection_changed.notify_waiters();
    }

    /// Why there is no connection; `None` while there is one.
    pub(crate) fn cause(&self) -> Option<Arc<str>> {
        self.state.lock().down.clone()
    }

    /// Waits for the dial that follows a lost connection, for as long as a silent node would be given.
    #[cfg(feature = "tower")]
    pub(crate) async fn redialled(&self, timeout: Duration) {
        let mut is_new = true;
        loop {
            let connection_changed = self.connection_changed.notified();
            let end = self.state.lock().redial.as_mut().map(|redial| {
                redial.waiting += usize::from(mem::take(&mut is_new));
                redial.since + crate::liveness::patience(timeout, redial.waiting)
            });
            let Some(end) = end.filter(|end| *end > clock::now()) else {
                return;
            };
            drop(tokio::time::timeout_at(end, connection_changed).await);
        }
    }

    /// Ends a repeated call when its first attempt, which began at `start`, would have ended.
    #[cfg(feature = "tower")]
    pub(crate) async fn within_max_wait(
        &self,
        start: Instant,
        timeout: Duration,
        call: impl Future<Output = Result<Response, CheckError>>,
    ) -> Result<Response, CheckError> {
        let max = self.max_in_flight;
        let result = tokio::time::timeout_at(start + patient::max_wait(timeout), call).await;
        result.unwrap_or(Err(CheckError::TooManyInFlight { max }))
    }

    /// Waits until there is a connection.
    pub(crate) async fn connected(&self) {
        loop {
            let connection_changed = self.connection_changed.notified();
            tokio::pin!(connection_changed);
            connection_changed.as_mut().enable();
            if self.cause().is_none() {
                return;
            }
            connection_changed.await;
        }
    }
}

impl Silence {
    const fn none() -> Self {
        Self {
            count: 0,
            counted: None,
        }
    }

    /// Counts a timeout, unless the call overlapped the last one that was counted.
    fn count(&mut self, sent: Instant, now: Instant) {
        if self.counted.is_none_or(|counted| counted <= sent) {
            self.count = self.count.saturating_add(1);
            self.counted = Some(now);
        }
    }
}

/// Completes a call, whose caller may have stopped waiting.
fn finish_call(reply: Reply, end: Result<Response, CheckError>) {
    drop(reply.send(end));
}

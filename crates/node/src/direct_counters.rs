//! Runs a batch of operations for Envoy's protocol or Redis's `CL.THROTTLE`, which name counters instead of policies.
//!
//! A charge or read runs as a check of one limit, through the [`EntryNode`]. A refund goes through the [`Adjuster`]. Each
//! yields the counter's state, which is `degraded` if it may be wrong, for example because the cluster is partitioned.
//!
//! Operations on different keys run concurrently, but those on one key must take effect in order. Refunds and charges
//! take different paths to a counter. In the batch "charge 5, refund 5", the refund could therefore overtake the charge
//! and find nothing to undo. A [`KeyQueue`] for each key prevents that:
//!
//! - A refund waits for all earlier operations.
//! - Every operation waits for an earlier one that it could overtake: see [`Started`].
//!
//! During a failure, a refund is first taken from what this node's fallback has counted. The rest is queued until the
//! key has a reachable owner or its window ends, and the response may show the state before it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join, join_all};
use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Change, Cost, CounterOperation, CounterRequest, CounterState, Decision, HashKey, KeyHash,
    KeySpace, Limit, LimitCheck, Nanos, NowOrLater, SpecError, Verdict,
};

use crate::{
    adjustments::{Adjuster, backlog::Stop},
    check::{DirectCheck, EntryNode, empty_verdict},
    clock::Clock as _,
    config::NodeConfig,
};

/// The counters that an Envoy or Redis client names directly, without a policy.
#[derive(Debug)]
pub struct DirectCounters {
    entry_node: Arc<EntryNode>,
    adjuster: Arc<Adjuster>,
    hash_key: HashKey,
    /// The limit under which each protocol's counters are reported, in the order of [`KeySpace::ALL`].
    limits: Vec<Arc<Limit>>,
}

impl DirectCounters {
    pub(crate) fn new(
        config: &NodeConfig,
        entry_node: &Arc<EntryNode>,
        adjuster: &Arc<Adjuster>,
    ) -> Result<Self, SpecError> {
        let limit = |space: &KeySpace| space.limit(&config.hash_key).map(Arc::new);
        Ok(Self {
            entry_node: Arc::clone(entry_node),
            adjuster: Arc::clone(adjuster),
            hash_key: config.hash_key,
            limits: KeySpace::ALL.iter().map(limit).collect::<Result<_, _>>()?,
        })
    }

    /// The limit under which metrics report the operations of one protocol.
    #[must_use]
    pub fn limit(&self, space: KeySpace) -> &Arc<Limit> {
        &self.limits[space as usize]
    }

    /// Applies independent operations. Those on one counter run in order. Each ends within the check deadline, and all
    /// within `timeout`.
    #[must_use]
    pub fn count(
        self: &Arc<Self>,
        operations: &[CounterOperation<'_>],
        timeout: Option<Duration>,
    ) -> NowOrLater<Vec<CounterState>> {
        let now = self.now();
        let deadline = timeout.map_or(Nanos::MAX, |timeout| now.saturating_add(timeout.into()));
        let mut finished = Vec::with_capacity(operations.len());
        // Only keys with a running operation have a queue, so a batch that never waits allocates none.
        let mut queues = BTreeMap::<KeyHash, KeyQueue>::new();
        for (index, operation) in operations.iter().enumerate() {
            let operation = self.prepare(index, operation);
            let key = operation.check.limit.key;
            let mut queue = queues.remove(&key).unwrap_or_default();
            if queue.waiting.is_empty() && queue.can_start(&operation) {
                queue.track(self.start(now, deadline, operation), &mut finished);
            } else {
                queue.waiting.push_back(operation);
            }
            if !queue.running.is_empty() {
                queues.insert(key, queue);
            }
        }
        if queues.is_empty() {
            return NowOrLater::Now(finished.into_iter().map(|it| it.state).collect());
        }
        let this = Arc::clone(self);
        NowOrLater::Later(Box::pin(async move {
            // Most keys have nothing left to start, and need no future of their own.
            let (mut running, mut draining) = (Vec::with_capacity(queues.len()), Vec::new());
            for queue in queues.into_values() {
                match queue.waiting.is_empty() {
                    true => running.extend(queue.running),
                    false => draining.push(queue.drain(&this, deadline)),
                }
            }
            let (ran, drained) = join(join_all(running), join_all(draining)).await;
            finished.extend(ran.into_iter().chain(drained.into_iter().flatten()));
            finished.sort_unstable_by_key(|it| it.index);
            finished.into_iter().map(|it| it.state).collect()
        }))
    }

    fn prepare(&self, index: usize, operation: &CounterOperation<'_>) -> Operation {
        let counter = &operation.counter;
        let selection = CounterRequest {
            key: counter.key(&self.hash_key),
            rule: counter.rule(),
            cost: operation.cost,
        };
        let limit_check = LimitCheck::new(
            self.limit(counter.space()),
            selection,
            &self.adjuster.local.node,
        );
        let age = Nanos::ZERO;
        let rollback = operation
            .charged_window
            .map(|slice| Change::Rollback { slice, age });
        Operation {
            index,
            check: self.entry_node.prepare_direct(counter, limit_check),
            refund: operation
                .is_refund
                .then_some(rollback.unwrap_or(Change::Refund)),
        }
    }

    fn start(self: &Arc<Self>, now: Nanos, batch_deadline: Nanos, operation: Operation) -> Started {
        let (index, check) = (operation.index, operation.check);
        let deadline = batch_deadline.min(self.entry_node.deadline(now));
        let Some(change) = operation.refund else {
            return self.start_check(now, deadline, index, check);
        };
        let this = Arc::clone(self);
        Started::Exclusive(Box::pin(async move {
            let state = this.refund(deadline, check, change).await;
            Finished { index, state }
        }))
    }

    fn start_check(
        self: &Arc<Self>,
        now: Nanos,
        deadline: Nanos,
        index: usize,
        check: DirectCheck,
    ) -> Started {
        let request = check.limit.request();
        let is_remote = self.adjuster.local.is_decided_elsewhere(request);
        if is_remote {
            self.forget_inexact_refusal(&request);
        }
        let decision = match self.entry_node.check_direct(now, deadline, check) {
            NowOrLater::Now(decision) => {
                let state = self.state_of(now, &request, &decision);
                return Started::Finished(Finished { index, state });
            }
            NowOrLater::Later(decision) => decision,
        };
        let this = Arc::clone(self);
        let finished = Box::pin(async move {
            let decision = decision.await;
            // An earlier operation's refusal may have been cached while this one was in flight. This one may have
            // changed the count since, so later operations must not repeat that refusal.
            this.forget_inexact_refusal(&request);
            let state = this.state_of(this.now(), &request, &decision);
            Finished { index, state }
        });
        match is_remote {
            true => Started::Ordered(finished),
            false => Started::Exclusive(finished),
        }
    }

    /// Makes the key's next check go to the owner, unless a cached refusal tells exactly how many units remain.
    ///
    /// These protocols must report that number. A refused cost of 1 shows that none remain, whereas a refused cost of 5
    /// leaves anything from 0 to 4.
    fn forget_inexact_refusal(&self, request: &CounterRequest) {
        self.entry_node.readings().forget_inexact_refusal(request);
    }

    async fn refund(&self, deadline: Nanos, check: DirectCheck, change: Change) -> CounterState {
        let request = check.limit.request();
        let has_effect = request.cost > Cost::ZERO;
        let mut confirmed = None;
        if has_effect {
            confirmed = self.deliver_refund(deadline, request, change).await;
            self.entry_node.readings().forget_refusal(request.key);
        }
        let mut state = match confirmed {
            Some(verdict) => self.accept_confirmed_state(&request, &verdict),
            None => {
                let mut state = self.read(deadline, check).await;
                // The reading may not include the refund.
                state.degraded |= has_effect;
                state
            }
        };
        // A refund is never refused, even if the counter remains over its limit.
        state.is_over = false;
        state.retry_after = None;
        state
    }

    /// Returns the counter's new state if the key's owner confirms the refund.
    async fn deliver_refund(
        &self,
        deadline: Nanos,
        request: CounterRequest,
        change: Change,
    ) -> Option<Verdict> {
        let now = self.now();
        let refund = Adjustment { request, change };
        self.entry_node.readings().handle_adjustment(now, &refund);
        // A late refund must not reduce the next window's count.
        let window_left = request.rule.window_left(self.unix_time(now));
        let expires = now.saturating_add(window_left.unwrap_or_else(|| refund.lifetime()));
        let envelope = AdjustmentEnvelope::for_any_owner(refund, expires);
        let (adjuster, stop) = (&self.adjuster, Stop::Fallback(self.adjuster.local.boot));
        let room = adjuster.backlog.reserve(1);
        if now >= deadline {
            let routes = adjuster.routes.load();
            adjuster.router.submit(now, &routes, stop, envelope, room);
            return None;
        }
        let reading = adjuster.deliver_and_read(deadline, stop, envelope, room, request.rule);
        Some(reading.await.ok()?.verdict)
    }

    /// Turns the owner's verdict into the counter's state, and remembers its count for a later fallback.
    fn accept_confirmed_state(&self, request: &CounterRequest, verdict: &Verdict) -> CounterState {
        let now = self.now();
        // If the owner fails later, the fallback counter starts from this count.
        self.entry_node
            .readings()
            .handle_reading(now, request, verdict);
        let mut state = CounterState::new(request, verdict, self.unix_time(now));
        let local = &self.adjuster.local;
        let cause = match local.slot_states.holds(request.key.slot()) {
            true => local.cause_as_owner(now, &[*request]),
            false => local.degradation.cause_as_peer(now, request),
        };
        state.degraded = cause.is_some();
        state
    }

    async fn read(&self, deadline: Nanos, mut check: DirectCheck) -> CounterState {
        let request = check.limit.request();
        check.limit.cost = Cost::ZERO;
        let read = self.entry_node.check_direct(self.now(), deadline, check);
        let decision = read.resolve().await;
        self.state_of(self.now(), &request, &decision)
    }

    /// The counter's state according to a check's decision. A decision that lists no limit reads as an unused counter.
    fn state_of(&self, now: Nanos, request: &CounterRequest, decision: &Decision) -> CounterState {
        let Some(limit) = decision.limits.first() else {
            return CounterState::new(request, &empty_verdict(&request.rule), self.unix_time(now));
        };
        let mut state = CounterState::new(request, &limit.verdict, self.unix_time(now));
        state.decided_by = limit.decider.reported();
        state.degraded = limit.degraded;
        state
    }

    fn now(&self) -> Nanos {
        self.adjuster.local.clock.now()
    }

    fn unix_time(&self, now: Nanos) -> Nanos {
        self.adjuster.local.clock.unix_origin().saturating_add(now)
    }
}

/// An operation that has not started.
struct Operation {
    /// Its position in the batch.
    index: usize,
    check: DirectCheck,
    refund: Option<Change>,
}

/// The result of the operation at `index` in the batch.
struct Finished {
    index: usize,
    state: CounterState,
}

enum Started {
    Finished(Finished),
    /// A check on its way to a remote owner. Later checks of its key follow on the same stream, and cannot overtake it.
    Ordered(BoxFuture<'static, Finished>),
    /// A refund, or a check that waits on this node. A later operation on its key could overtake it, so the caller must
    /// not start one until this has finished.
    Exclusive(BoxFuture<'static, Finished>),
}

/// The unfinished operations on one key.
#[derive(Default)]
struct KeyQueue {
    /// The operations that have started. Checks on their way to a remote owner keep their order, so several can run at
    /// once. Any other operation is [`Started::Exclusive`]: nothing starts after it until it has finished.
    running: SmallVec<BoxFuture<'static, Finished>, 1>,
    is_last_exclusive: bool,
    waiting: VecDeque<Operation>,
}

impl KeyQueue {
    fn can_start(&self, operation: &Operation) -> bool {
        let must_wait = self.is_last_exclusive || operation.refund.is_some();
        self.running.is_empty() || !must_wait
    }

    /// Adds an operation to the running ones, or to `finished` if it already has its result.
    fn track(&mut self, started: Started, finished: &mut Vec<Finished>) {
        match started {
            Started::Finished(result) => finished.push(result),
            Started::Ordered(running) => {
                self.running.push(running);
                self.is_last_exclusive = false;
            }
            Started::Exclusive(running) => {
                self.running.push(running);
                self.is_last_exclusive = true;
            }
        }
    }

    /// Starts the waiting operations in order, and returns the results of all.
    async fn drain(mut self, counters: &Arc<DirectCounters>, deadline: Nanos) -> Vec<Finished> {
        let mut finished = Vec::new();
        while let Some(operation) = self.waiting.pop_front() {
            if !self.can_start(&operation) {
                finished.extend(join_all(std::mem::take(&mut self.running)).await);
            }
            let started = counters.start(counters.now(), deadline, operation);
            self.track(started, &mut finished);
        }
        finished.extend(join_all(self.running).await);
        finished
    }
}

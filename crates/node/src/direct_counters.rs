//! Runs operations on counters that Envoy's protocol or Redis's `CL.THROTTLE` addresses directly, without a policy.
//!
//! A charge or read runs as a check of one limit, through the [`Checker`]. A refund takes another path, through the
//! [`Adjuster`]. In the batch "charge 5, refund 5", the refund could therefore overtake the charge and find nothing to
//! undo. A queue for each key keeps the batch in order:
//!
//! - A refund waits for all earlier operations, and all later operations wait for the refund.
//! - A check on this node may have to wait for its counter to arrive from the key's previous owner. All later
//!   operations then wait for that check.
//! - Checks that are forwarded to a remote owner share one ordered stream, and so need not wait.
//!
//! A node caches an owner's refusals, and normally repeats them without asking. But these protocols must report the
//! remaining units. A refused cost of 1 shows that none remain, whereas a refused cost of 5 leaves anything from 0
//! to 4. Such an *inexact* refusal is removed from the cache, so that the check goes to the owner.
//!
//! A state is *degraded* if it may be wrong, for example because counts were lost or the cluster is partitioned.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    AppliedLimit, Ask, Change, Cost, CounterOperation, CounterState, Decision, HashKey, KeyHash,
    KeySpace, Limit, Nanos, SpecError, Verdict,
};

use crate::{
    adjustments::Adjuster,
    check::{Checked, Checker, DirectCheck, empty_verdict},
    clock::Clock as _,
    config::NodeConfig,
    routes::Target,
};

/// The result of [`Node::count`](crate::Node::count): one state per operation, in order.
pub enum Counting {
    /// No operation had to wait.
    Now(Vec<CounterState>),
    /// At least one operation has to wait.
    Later(BoxFuture<'static, Vec<CounterState>>),
}

impl fmt::Debug for Counting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Now(states) => f.debug_tuple("Now").field(states).finish(),
            Self::Later(_) => f.write_str("Later"),
        }
    }
}

#[derive(Debug)]
pub(crate) struct DirectCounters {
    checker: Arc<Checker>,
    adjuster: Arc<Adjuster>,
    hash_key: HashKey,
    longest_wait: Nanos,
    /// In the order of [`KeySpace::ALL`].
    limits: Vec<Arc<Limit>>,
}

/// An operation that has not started.
struct Operation {
    /// Its position in the batch.
    index: usize,
    check: DirectCheck,
    is_refund: bool,
}

/// The unfinished operations on one key.
#[derive(Default)]
struct KeyQueue {
    running: Vec<BoxFuture<'static, (usize, CounterState)>>,
    /// Whether a check started now could overtake a running operation.
    is_blocked: bool,
    waiting: VecDeque<Operation>,
}

impl KeyQueue {
    fn can_start(&self, operation: &Operation) -> bool {
        self.running.is_empty() || !(self.is_blocked || operation.is_refund)
    }
}

impl DirectCounters {
    pub(crate) fn new(
        config: &NodeConfig,
        checker: &Arc<Checker>,
        adjuster: &Arc<Adjuster>,
    ) -> Result<Self, SpecError> {
        let limit = |space: &KeySpace| space.limit(&config.hash_key).map(Arc::new);
        Ok(Self {
            checker: Arc::clone(checker),
            adjuster: Arc::clone(adjuster),
            hash_key: config.hash_key,
            longest_wait: config.timeouts.longest_wait(),
            limits: KeySpace::ALL.iter().map(limit).collect::<Result<_, _>>()?,
        })
    }

    pub(crate) fn limit(&self, space: KeySpace) -> &Arc<Limit> {
        &self.limits[space as usize]
    }

    /// Runs a batch; different keys run concurrently. `timeout` bounds the batch, and `longest_wait` each operation.
    pub(crate) fn count(
        self: &Arc<Self>,
        operations: &[CounterOperation<'_>],
        timeout: Option<Duration>,
    ) -> Counting {
        let now = self.now();
        let deadline = timeout.map_or(Nanos::MAX, |timeout| now.saturating_add(timeout.into()));
        let mut states = Vec::with_capacity(operations.len());
        let mut queues = BTreeMap::<KeyHash, KeyQueue>::new();
        for (index, operation) in operations.iter().enumerate() {
            let operation = self.prepare(index, operation);
            let key = operation.check.applied.key;
            let mut queue = queues.remove(&key).unwrap_or_default();
            if queue.waiting.is_empty() && queue.can_start(&operation) {
                states.extend(self.start(now, deadline, operation, &mut queue));
            } else {
                queue.waiting.push_back(operation);
            }
            if !queue.running.is_empty() {
                queues.insert(key, queue);
            }
        }
        if queues.is_empty() {
            return Counting::Now(states.into_iter().map(|(_, state)| state).collect());
        }
        let this = Arc::clone(self);
        Counting::Later(Box::pin(async move {
            let queues = queues.into_values();
            let finished = join_all(queues.map(|queue| this.finish(deadline, queue))).await;
            states.extend(finished.into_iter().flatten());
            states.sort_unstable_by_key(|(index, _)| *index);
            states.into_iter().map(|(_, state)| state).collect()
        }))
    }

    fn prepare(&self, index: usize, operation: &CounterOperation<'_>) -> Operation {
        let counter = &operation.counter;
        let applied = AppliedLimit {
            limit: Arc::clone(self.limit(counter.space())),
            key: counter.key(&self.hash_key),
            rule: counter.rule(),
            cost: operation.cost,
        };
        Operation {
            index,
            check: self.checker.prepare_direct(counter, applied),
            is_refund: operation.is_refund,
        }
    }

    /// Returns the operation's result, or adds it to the queue's running operations.
    fn start(
        self: &Arc<Self>,
        now: Nanos,
        deadline: Nanos,
        operation: Operation,
        queue: &mut KeyQueue,
    ) -> Option<(usize, CounterState)> {
        let Operation { index, check, .. } = operation;
        let deadline = deadline.min(now.saturating_add(self.longest_wait));
        if operation.is_refund {
            let this = Arc::clone(self);
            let refund = async move { (index, this.refund(deadline, check).await) };
            queue.running.push(Box::pin(refund));
            queue.is_blocked = true;
            return None;
        }
        // An `Ask` is what an owner needs to decide: the key, the rule and the cost.
        let ask = check.applied.ask();
        let is_remote = self.adjuster.local.is_decided_elsewhere(ask);
        if is_remote {
            self.checker.pipeline.cache.denials.forget_inexact(&ask);
        }
        let decision = match self.checker.check_direct(now, deadline, check) {
            Checked::Now(decision) => return Some((index, self.state_of(now, &ask, &decision))),
            Checked::Later(decision) => decision,
        };
        let this = Arc::clone(self);
        queue.running.push(Box::pin(async move {
            let decision = decision.await;
            // An earlier operation's refusal may have been cached while this one was in flight. This one may have
            // changed the count since, so later operations must not repeat that refusal.
            this.checker.pipeline.cache.denials.forget_inexact(&ask);
            (index, this.state_of(this.now(), &ask, &decision))
        }));
        // This may clear the flag, which is safe: a blocked queue starts an operation only when nothing is running.
        queue.is_blocked = !is_remote;
        None
    }

    /// Starts the waiting operations of one key in order, and returns all results with their positions in the batch.
    async fn finish(
        self: &Arc<Self>,
        deadline: Nanos,
        mut queue: KeyQueue,
    ) -> Vec<(usize, CounterState)> {
        let mut states = Vec::new();
        while let Some(operation) = queue.waiting.pop_front() {
            if !queue.can_start(&operation) {
                states.extend(join_all(std::mem::take(&mut queue.running)).await);
            }
            states.extend(self.start(self.now(), deadline, operation, &mut queue));
        }
        states.extend(join_all(queue.running).await);
        states
    }

    /// Refunds, and returns the counter's state.
    ///
    /// The owner confirms a refund with the new state. Without that confirmation, a separate read supplies the state,
    /// which is marked degraded because it may not include the refund.
    async fn refund(&self, deadline: Nanos, mut check: DirectCheck) -> CounterState {
        let ask = check.applied.ask();
        // The kill switch disables all counting.
        let has_effect = ask.cost > Cost::ZERO && !self.checker.switches.is_killed();
        let mut confirmed = None;
        if has_effect {
            confirmed = self.send_refund(deadline, ask).await;
            self.checker.pipeline.cache.forget(ask.key);
        }
        let now = self.now();
        let mut state = if let Some(verdict) = confirmed {
            // If the owner fails later, the local fallback counter starts from this count.
            let fallback = &self.checker.pipeline.shares;
            fallback.handle_answer(now, ask.key, &ask.rule, verdict.used);
            let mut state = CounterState::new(&ask, &verdict, self.unix(now));
            state.degraded = self.adjuster.local.degradation.applies(now, &ask);
            state
        } else {
            check.applied.cost = Cost::ZERO;
            let read = self.checker.check_direct(now, deadline, check);
            let decision = read.decision().await;
            let mut state = self.state_of(self.now(), &ask, &decision);
            state.degraded |= has_effect;
            state
        };
        // A refund is never refused, even if the counter remains over its limit.
        (state.is_over, state.retry_after) = (false, None);
        state
    }

    /// Sends a refund to the key's owner. Returns the counter's new state if the owner confirms it.
    ///
    /// While the owner is unreachable, this node may have charged a *fallback counter* of its own instead. That counter
    /// then takes the refund. Any other refund that cannot be delivered now goes to the *backlog*, a bounded queue
    /// from which the node delivers it later. If the backlog is full, the refund is dropped.
    async fn send_refund(&self, deadline: Nanos, ask: Ask) -> Option<Verdict> {
        let (local, backlog) = (&self.adjuster.local, &self.adjuster.backlog);
        let (now, slot) = (self.now(), ask.key.slot());
        let refund = Adjustment {
            ask,
            change: Change::Refund,
        };
        let is_reachable = match local.target(&self.adjuster.routes.load(), slot) {
            Target::Local => true,
            Target::Peer(link) => link.is_usable(),
            Target::Unavailable => false,
        };
        let fallback = &self.checker.pipeline.shares;
        // `adjust` applies the refund, or returns false if no fallback counter has the charge.
        if !is_reachable && fallback.adjust(now, &refund) {
            // Mark the slot (the key's partition), so that the changed counter is later reported to the owner.
            local.unreported.record_fallback_charge(slot);
            return None;
        }
        // A late refund must not reduce the next window's count.
        let life = ask.rule.window_left(self.unix(now));
        let pending_refund = AdjustmentEnvelope {
            amendment: refund,
            expires: now.saturating_add(life.unwrap_or_else(|| refund.lifetime())),
            // The refund names no particular charge, so any owner can apply it.
            boot: None,
        };
        let backlog_room = backlog.reserve(1);
        if now >= deadline {
            if let Some(room) = backlog_room {
                backlog.put(now, room, pending_refund);
            }
            return None;
        }
        // `apply` delivers the refund, and then reads the counter that `ask` names.
        let adjuster = &self.adjuster;
        let counter_after =
            adjuster.deliver_and_read(now, deadline, ask, Some(pending_refund), backlog_room);
        counter_after.await.ok().map(|counter| counter.verdict)
    }

    /// The counter's state according to a check's decision. A decision that lists no limit reads as an unused counter.
    fn state_of(&self, now: Nanos, ask: &Ask, decision: &Decision) -> CounterState {
        let Some(limit) = decision.limits.first() else {
            return CounterState::new(ask, &empty_verdict(&ask.rule), self.unix(now));
        };
        let mut state = CounterState::new(ask, &limit.verdict, self.unix(now));
        (state.decided_by, state.degraded) = (limit.decided_by, limit.degraded);
        state
    }

    fn now(&self) -> Nanos {
        self.adjuster.local.clock.now()
    }

    fn unix(&self, now: Nanos) -> Nanos {
        self.adjuster.local.clock.unix_origin().saturating_add(now)
    }
}

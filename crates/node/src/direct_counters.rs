//! Runs a batch of operations for Envoy's protocol or Redis's `CL.THROTTLE`, which name counters instead of policies.
//!
//! Operations on different keys run concurrently, but those on one key must take effect in order. Refunds and charges
//! take different paths to a counter. In the batch "charge 5, refund 5", the refund could therefore overtake the charge
//! and find nothing to undo. A [`KeyQueue`] for each key prevents that:
//!
//! - A refund waits for all earlier operations.
//! - Every operation waits for an earlier one that it could overtake: see [`Started`].

mod operation;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use tollgate_limit::{
    AppliedLimit, CounterOperation, CounterState, HashKey, KeyHash, KeySpace, Limit, Nanos,
    SpecError,
};

use self::operation::{Finished, Operation, OperationRunner, Started};
use crate::{adjustments::Adjuster, check::Checker, config::NodeConfig};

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
    runner: Arc<OperationRunner>,
    hash_key: HashKey,
    /// The limit under which each protocol's counters are reported, in the order of [`KeySpace::ALL`].
    limits: Vec<Arc<Limit>>,
}

impl DirectCounters {
    pub(crate) fn new(
        config: &NodeConfig,
        checker: &Arc<Checker>,
        adjuster: &Arc<Adjuster>,
    ) -> Result<Self, SpecError> {
        let limit = |space: &KeySpace| space.limit(&config.hash_key).map(Arc::new);
        let runner = OperationRunner {
            checker: Arc::clone(checker),
            adjuster: Arc::clone(adjuster),
            longest_wait: config.timeouts.longest_wait(),
        };
        Ok(Self {
            runner: Arc::new(runner),
            hash_key: config.hash_key,
            limits: KeySpace::ALL.iter().map(limit).collect::<Result<_, _>>()?,
        })
    }

    pub(crate) fn limit(&self, space: KeySpace) -> &Arc<Limit> {
        &self.limits[space as usize]
    }

    /// Runs a batch, within `timeout` if there is one.
    pub(crate) fn count(
        &self,
        operations: &[CounterOperation<'_>],
        timeout: Option<Duration>,
    ) -> Counting {
        let now = self.runner.now();
        let deadline = timeout.map_or(Nanos::MAX, |timeout| now.saturating_add(timeout.into()));
        let mut finished = Vec::with_capacity(operations.len());
        // Only keys with a running operation have a queue, so a batch that never waits allocates none.
        let mut queues = BTreeMap::<KeyHash, KeyQueue>::new();
        for (index, operation) in operations.iter().enumerate() {
            let operation = self.prepare(index, operation);
            let key = operation.check.applied.key;
            let mut queue = queues.remove(&key).unwrap_or_default();
            if queue.waiting.is_empty() && queue.can_start(&operation) {
                queue.track(self.runner.start(now, deadline, operation), &mut finished);
            } else {
                queue.waiting.push_back(operation);
            }
            if !queue.running.is_empty() {
                queues.insert(key, queue);
            }
        }
        if queues.is_empty() {
            return Counting::Now(finished.into_iter().map(|it| it.state).collect());
        }
        let runner = Arc::clone(&self.runner);
        Counting::Later(Box::pin(async move {
            let draining = queues
                .into_values()
                .map(|queue| queue.drain(&runner, deadline));
            finished.extend(join_all(draining).await.into_iter().flatten());
            finished.sort_unstable_by_key(|it| it.index);
            finished.into_iter().map(|it| it.state).collect()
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
            check: self.runner.checker.prepare_direct(counter, applied),
            is_refund: operation.is_refund,
        }
    }
}

/// The unfinished operations on one key.
#[derive(Default)]
struct KeyQueue {
    /// The operations that have started. Checks on their way to a remote owner keep their order, so several can run at
    /// once. Any other operation is [`Started::Exclusive`]: nothing starts after it until it has finished.
    running: Vec<BoxFuture<'static, Finished>>,
    is_last_exclusive: bool,
    waiting: VecDeque<Operation>,
}

impl KeyQueue {
    fn can_start(&self, operation: &Operation) -> bool {
        let must_wait = self.is_last_exclusive || operation.is_refund;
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
    async fn drain(mut self, runner: &Arc<OperationRunner>, deadline: Nanos) -> Vec<Finished> {
        let mut finished = Vec::new();
        while let Some(operation) = self.waiting.pop_front() {
            if !self.can_start(&operation) {
                finished.extend(join_all(std::mem::take(&mut self.running)).await);
            }
            self.track(
                runner.start(runner.now(), deadline, operation),
                &mut finished,
            );
        }
        finished.extend(join_all(self.running).await);
        finished
    }
}

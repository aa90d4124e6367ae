//! Sends checks to several nodes, and fails over as the client packages do.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde::Deserialize;
use tokio::time::{sleep, timeout};
use tollgate_limit::Nanos;
use tollgate_node::{Clock as _, TokioClock};

use crate::{
    command::{api_bodies::LimitResult, operator::describe_error},
    http_client::{Call, Pool},
};

/// The packages' default timeout.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The packages wait this long for a node that is slow but alive.
const LAST_TIMEOUT: Duration = Duration::from_millis(5_500);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Nodes {
    nodes: Vec<Arc<Node>>,
    token: Option<String>,
    clock: TokioClock,
}

#[derive(Debug)]
struct Node {
    pool: Pool,
    is_down: AtomicBool,
}

/// A decision, with the fields that a verdict needs.
#[derive(Debug, Deserialize)]
pub(super) struct Response {
    pub(super) allowed: bool,
    pub(super) reason: Option<String>,
    pub(super) limits: Vec<LimitResult>,
}

/// The result of a check, after any repeats.
#[derive(Debug)]
pub(super) struct Outcome {
    /// The start of the last attempt.
    pub(super) sent_at: Nanos,
    /// The attempts that got no response.
    pub(super) lost_attempts: u64,
    pub(super) response: Result<Response, String>,
}

pub(super) enum AttemptError {
    /// The node is down or silent, and another may decide.
    Lost(String),
    /// Every node would reject the request.
    Rejected(String),
}

impl Nodes {
    pub(super) fn new(pools: Vec<Pool>, token: Option<String>, clock: TokioClock) -> Self {
        let node = |pool| {
            Arc::new(Node {
                pool,
                is_down: AtomicBool::new(false),
            })
        };
        let nodes = pools.into_iter().map(node).collect();
        Self {
            nodes,
            token,
            clock,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// How many nodes are marked down.
    pub(super) fn down(&self) -> usize {
        self.nodes.iter().filter(|node| node.is_down()).count()
    }

    /// Sends a check as a service does that lists the node `first` first. If no node responds in
    /// time, the first gets a longer attempt, which also serves the single URL of a balancer.
    pub(super) async fn check(&self, first: usize, body: Vec<u8>) -> Outcome {
        let mut order = Vec::from_iter(0..self.len());
        order.rotate_left(first % self.len());
        order.sort_by_cached_key(|index| self.nodes[*index].is_down());
        let attempts = order.iter().map(|index| (*index, TIMEOUT));
        let mut outcome = Outcome {
            sent_at: Nanos::ZERO,
            lost_attempts: 0,
            response: Err(String::new()),
        };
        for (index, patience) in attempts.chain([(order[0], LAST_TIMEOUT)]) {
            outcome.sent_at = self.clock.now();
            match self.attempt(index, body.clone(), patience).await {
                Ok(response) => {
                    return Outcome {
                        response: Ok(response),
                        ..outcome
                    };
                }
                Err(AttemptError::Rejected(error)) => {
                    return Outcome {
                        response: Err(error),
                        ..outcome
                    };
                }
                Err(AttemptError::Lost(error)) => outcome.response = Err(error),
            }
            outcome.lost_attempts += 1;
            if !self.nodes[index].is_down.swap(true, Ordering::Relaxed) {
                tokio::spawn(Arc::clone(&self.nodes[index]).probe_until_ready());
            }
        }
        outcome
    }

    /// Sends a check to one node.
    pub(super) async fn attempt(
        &self,
        index: usize,
        body: Vec<u8>,
        patience: Duration,
    ) -> Result<Response, AttemptError> {
        let pool = &self.nodes[index].pool;
        let call = Call::post("/v1/check", body).with_token(self.token.as_deref());
        let response = timeout(patience, pool.call(call))
            .await
            .map_err(|_elapsed| {
                AttemptError::Lost(format!(
                    "{}: no response in {} ms",
                    pool.url(),
                    patience.as_millis()
                ))
            })?;
        let response = response.map_err(|error| AttemptError::Lost(error.to_string()))?;
        serde_json::from_slice(&response.body).map_err(|_no_decision| {
            let error = format!("{}: {}", pool.url(), describe_error(&response));
            match response.status.as_u16() {
                408 | 499.. => AttemptError::Lost(error),
                _ => AttemptError::Rejected(error),
            }
        })
    }
}

impl Node {
    fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    async fn probe_until_ready(self: Arc<Self>) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let probe = timeout(TIMEOUT, self.pool.call(Call::read("/readyz"))).await;
            if matches!(probe, Ok(Ok(response)) if response.status.is_success()) {
                return self.is_down.store(false, Ordering::Relaxed);
            }
        }
    }
}

//! The node's directly addressed counters, as the Envoy and Redis front ends see them.

use std::{pin::Pin, sync::Arc, time::Duration};

use tollgate_api::{
    CounterError, CounterView, Switches,
    front_end::{Counting, DirectLimiter},
};
use tollgate_limit::{CounterOperation, DirectCounter};
use tollgate_node::InlineLimits;

use super::{Edge, read_counter, switches};

impl DirectLimiter for Edge {
    fn count(&self, operations: &[CounterOperation<'_>], timeout: Option<Duration>) -> Counting {
        match self.node.count(operations, timeout) {
            tollgate_node::Counting::Now(states) => Counting::Now(states),
            tollgate_node::Counting::Later(states) => Counting::Later(states),
        }
    }

    fn read_counter(
        &self,
        counter: &DirectCounter<'_>,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>> {
        let (key, rule) = (counter.key(self.hash_key()), counter.rule());
        let limit = Arc::clone(self.node.direct_limit(counter.space()));
        let node = Arc::clone(&self.node);
        Box::pin(async move { read_counter(&node, limit, key, rule).await })
    }

    fn reset_counter(
        &self,
        counter: &DirectCounter<'_>,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>> {
        let (key, rule) = (counter.key(self.hash_key()), counter.rule());
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let reset = node.reset(key, rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
    }

    fn switches(&self) -> Switches {
        switches(&self.node)
    }

    fn allows_inline_limits(&self) -> bool {
        matches!(self.node.config().inline_limits, InlineLimits::Allow)
    }
}

//! Delivers an adjustment, and reads the counter's new state.
//!
//! Say that a client asks node A for a refund, and that node B owns the key. A sends B the adjustment, reads the
//! counter from B, and responds to the client. A may also be the owner itself.
//!
//! The [`AdjustmentRouter`] sends the adjustment, or queues it in the backlog, which [`Adjuster::run`] retries.

mod actions;
pub(crate) mod backlog;
mod bans;
mod claims;
mod corrections;
mod counter_update;
mod missing_counters;
mod pause;
mod renewal;
pub(crate) mod router;
pub(crate) mod waiting;

use std::sync::{Arc, Weak};

use thiserror::Error;
use tollgate_cluster::{AdjustmentEnvelope, SlotState};
use tollgate_limit::{Algorithm, Cost, CounterRequest, Nanos, NodeId, Rule, Verdict};

pub(crate) use self::bans::{ban_if_exhausted, count_refusals};
pub use self::{actions::Actions, corrections::CorrectionObserver};
use self::{
    backlog::{AdjustmentBacklog, BacklogRoom, RETRY_INTERVAL, Stop},
    router::{AdjustmentRouter, Delivery},
};
use crate::{
    check::empty_verdict,
    clock::Clock as _,
    link::Response,
    owner::LocalNode,
    routes::{RouteTable, Routes, Target},
};

/// How often the idle task checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// The state of one counter.
#[derive(Clone, Debug, PartialEq)]
pub struct CounterReading {
    /// The verdict that a check with a cost of one would get.
    pub verdict: Verdict,
    /// The node that provided the reading: the key's owner.
    pub owner: NodeId,
    /// The node that keeps the key's replica; `None` if there is no second active member.
    pub standby: Option<NodeId>,
}

/// The counter's owner did not respond, or a reset came while saved counters were being restored.
/// A read or a reset can safely be repeated.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the counter's owner did not answer in time")]
pub struct CounterUnreachable;

#[derive(Debug)]
pub(crate) struct Adjuster {
    pub(crate) backlog: Arc<AdjustmentBacklog>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) router: Arc<AdjustmentRouter>,
}

impl Adjuster {
    /// Submits an adjustment, and reads the key's counter if its owner has applied it.
    ///
    /// The read uses `rule_to_read`, because a caller may adjust a limit's count of refusals and then read the limit
    /// itself. After an error the adjustment may still be applied later, so the caller must not send a refund again.
    pub(crate) async fn deliver_and_read(
        &self,
        deadline: Nanos,
        stop: Stop,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
        rule_to_read: Rule,
    ) -> Result<CounterReading, CounterUnreachable> {
        let counter = CounterRequest {
            rule: rule_to_read,
            ..envelope.adjustment().request
        };
        let routes = self.routes_after_handoff(deadline, counter).await;
        let now = self.local.clock.now();
        match self.router.submit(now, &routes, stop, envelope, room) {
            Delivery::Done => self.read_counter(&routes, deadline, counter).await,
            Delivery::Sent { link, sequence } => {
                // The peer answers a stream's requests in order, so it normally acknowledges the adjustment before it
                // answers the read. Otherwise the reading is out of date: the peer has rejected the adjustment, or the
                // stream was reopened and the read overtook it.
                let reading = self.read_counter(&routes, deadline, counter).await?;
                let is_current = link.is_acknowledged(sequence);
                is_current.then_some(reading).ok_or(CounterUnreachable)
            }
            Delivery::Pending => Err(CounterUnreachable),
        }
    }

    /// Returns the current routes. If this node has just become the owner, it first waits for the handoff.
    async fn routes_after_handoff(&self, deadline: Nanos, counter: CounterRequest) -> Arc<Routes> {
        if self.local.slot_state(&[counter]) == SlotState::Awaiting {
            self.local.await_handoff(&[counter], deadline).await;
        }
        self.routes.load_full()
    }

    /// Reads the counter of a key and rule at its owner.
    pub(crate) async fn read_counter(
        &self,
        routes: &Routes,
        deadline: Nanos,
        CounterRequest { key, mut rule, .. }: CounterRequest,
    ) -> Result<CounterReading, CounterUnreachable> {
        // A reading shows whether one more unit fits the limit. So drop any *overdraft*, an allowance beyond the limit.
        if let Algorithm::FixedWindow(window) = &mut rule.algorithm {
            window.has_overdraft = false;
        }
        let now = self.local.clock.now();
        let request = CounterRequest {
            key,
            rule,
            cost: Cost::ONE,
        };
        let (read_at, counter) = match self.local.target(routes, key.slot()) {
            Target::Local => (&self.local.node, self.local.store.read(now, key, &rule)),
            Target::Unavailable => return Err(CounterUnreachable),
            Target::Peer(link) => {
                let sent = link
                    .read(now, deadline, &request)
                    .ok_or(CounterUnreachable)?;
                match sent.response.await {
                    Ok(Response::Counter(counter)) => (link.peer(), counter),
                    Ok(Response::Verdicts(..) | Response::Failed(_)) | Err(_) => {
                        return Err(CounterUnreachable);
                    }
                }
            }
        };
        let placement = &routes.view.placement;
        let standby = placement.standby(key.slot());
        Ok(CounterReading {
            verdict: counter.unwrap_or_else(|| empty_verdict(&rule)),
            owner: read_at.clone(),
            standby: standby.and_then(|it| placement.member(it)).cloned(),
        })
    }

    /// Retries the backlog when it grows, when the routes change and periodically, until the adjuster is dropped.
    pub(crate) async fn run(adjuster: Weak<Self>) {
        while let Some(adjuster) = adjuster.upgrade() {
            let (backlog, routes) = (Arc::clone(&adjuster.backlog), Arc::clone(&adjuster.routes));
            let routes_changed = routes.changed();
            let now = adjuster.local.clock.now();
            backlog.offer_each(|queued, room| {
                adjuster.router.retry(now, &routes.load(), queued, room)
            });
            // Do not keep the adjuster alive while waiting.
            drop(adjuster);
            let wait = match backlog.waiting() {
                0 => IDLE_WAIT,
                _ => RETRY_INTERVAL,
            };
            tokio::select! {
                biased;
                () = backlog.arrived() => {}
                () = routes_changed => {}
                () = tokio::time::sleep(wait.into()) => {}
            }
        }
    }
}

//! Forwards a *group* (the limits of a check that one node decides together) to a peer, and reads the response.
//!
//! The peer is the owner of the group's keys, or their standby. An *attempt* is one numbered request on the [`Link`] to
//! that peer. [`Forward::send`] sends the first attempt without awaiting anything, so checks of one key keep their
//! order. [`Forward::complete`] then waits, and hands a failure to [`Retry`].

use std::sync::Arc;

use tollgate_cluster::{ChargeSource, Failure, Indices, LimitVerdict};
use tollgate_limit::{Call, DecidedBy, Decider, Nanos, NodeId, Tenants};
use tollgate_wire::peer::Route;

use super::{
    CheckContext,
    deadline::{LOCAL_DECISION_RESERVE, attempt_timeout},
    retry_loop::Retry,
    running_check::{CheckParams, CounterRequests, Finality, GroupOutcome, RunningCheck},
};
use crate::link::{Attempt, Link, RequestGroup, RequestId, Response, SentRequest};

/// The failure for any peer that cannot be asked now. As with an open circuit breaker, the next step is the standby.
pub(super) const PEER_UNAVAILABLE: Failure = Failure::BreakerOpen;

/// A group and its current destination: `link` leads to the peer, and `route` addresses it as owner or as standby.
pub(super) struct Forward {
    /// The indices of its limits in the check.
    pub(super) limits: Indices,
    pub(super) params: CheckParams,
    pub(super) link: Arc<Link>,
    pub(super) route: Route,
    pub(super) requests: CounterRequests,
    pub(super) tenants: Tenants,
    pub(super) finality: Finality,
}

impl Forward {
    pub(super) fn new(
        check: &RunningCheck,
        limits: &[usize],
        link: &Arc<Link>,
        route: Route,
    ) -> Self {
        Self {
            limits: Indices::from(limits),
            params: check.params_for(limits),
            link: Arc::clone(link),
            route,
            requests: check.requests(limits),
            tenants: check.tenants(limits),
            finality: Finality::Final,
        }
    }

    pub(super) fn group(&self) -> RequestGroup<'_> {
        self.params
            .group(&self.requests, &self.tenants, self.finality)
    }

    /// Addresses further attempts to the standby. They carry the id of the `unanswered` request to the owner, or an id
    /// of zeros if there is none.
    pub(super) fn redirect_to_standby(
        &mut self,
        standby: &Arc<Link>,
        unanswered: Option<RequestId>,
    ) {
        let RequestId { link, number } = unanswered.unwrap_or_default();
        self.link = Arc::clone(standby);
        self.route = Route::Standby { link, number };
    }

    /// The id by which peers recognise copies of an attempt.
    ///
    /// An attempt to the standby reuses the id of the unanswered request to the owner, if there was one. Any other
    /// attempt has an id of its own.
    pub(super) fn dedup_id(&self, attempt: u64) -> RequestId {
        match self.route {
            Route::Standby { link, number } if number != 0 => RequestId { link, number },
            Route::Standby { .. } | Route::Owner | Route::Relayed { .. } => {
                self.link.request_id(attempt)
            }
        }
    }

    /// Sends one attempt. `retry_of` is the number of an earlier attempt that it repeats.
    ///
    /// Returns `None` if the link rejects it or the deadline has passed. An attempt sent that late would time out at
    /// once, and make a healthy peer look unresponsive.
    pub(super) fn send(
        &self,
        context: &CheckContext,
        now: Nanos,
        retry_of: Option<u64>,
    ) -> Option<SentRequest> {
        if now >= self.params.deadline {
            return None;
        }
        let check_deadline = self.params.deadline;
        let deadline = now
            .saturating_add(attempt_timeout(context, self, now))
            .min(check_deadline);
        // The link extends the wait if the owner says that it is working on the check. That must leave time to decide
        // on this node.
        let last_moment = check_deadline.saturating_sub(LOCAL_DECISION_RESERVE.into());
        let attempt = Attempt {
            deadline,
            extended_deadline: (self.route == Route::Owner).then(|| last_moment.max(deadline)),
            route: self.route,
            retry_of,
            trace: self.params.trace,
        };
        self.link.send(now, self.group(), attempt)
    }

    /// Waits for the response to the first attempt, and retries until a node has decided or nothing is left to try.
    pub(super) async fn complete(
        &mut self,
        context: &CheckContext,
        sent: &mut SentRequest,
    ) -> GroupOutcome {
        let failure = match self.receive(context, sent).await {
            Ok(outcome) => return outcome,
            Err(failure) => failure,
        };
        Retry::run(context, self, sent.number, failure).await
    }

    /// Awaits the response to one attempt.
    pub(super) async fn receive(
        &self,
        context: &CheckContext,
        sent: &mut SentRequest,
    ) -> Result<GroupOutcome, Failure> {
        let (now, decider, verdicts) = match (&mut sent.response).await {
            Ok(Response::Verdicts(now, decider, verdicts))
                if verdicts.len() == self.requests.len() =>
            {
                (now, decider, verdicts)
            }
            // The response does not match the request, so the peer is faulty. As after a timeout, it may have charged
            // the check.
            Ok(Response::Verdicts(..) | Response::Counter(_)) => return Err(Failure::Timeout),
            Ok(Response::Failed(failure)) => return Err(failure),
            Err(_no_longer_a_member) => return Err(PEER_UNAVAILABLE),
        };
        // A response that names no node was decided by the peer itself, as owner and with complete counts.
        let named = decider.and_then(|it| Some((NodeId::new(&it.node)?, it)));
        let (node, named) = match &named {
            Some((node, attribution)) => (node, Some(attribution)),
            None => (self.link.peer(), None),
        };
        let attribute = |verdict| LimitVerdict {
            verdict,
            decider: match named.is_some_and(|it| it.by == DecidedBy::Standby) {
                true => Decider::Standby,
                false => Decider::Owner,
            },
            node: node.clone(),
            boot: named.map_or(sent.boot, |it| it.boot).0,
            degraded: named.is_some_and(|it| it.degraded),
        };
        if self.params.call != Call::Claim {
            context
                .readings
                .handle_response(now, &self.params, self.group(), &verdicts, named);
        }
        Ok(GroupOutcome::Decided {
            source: ChargeSource::Peer,
            verdicts: verdicts.into_iter().map(attribute).collect(),
        })
    }
}

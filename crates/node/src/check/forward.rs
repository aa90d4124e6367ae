//! Forwards a *group* (the limits of a check that one node decides together) to a peer, and reads the response.
//!
//! The peer is the owner of the group's keys, or their standby. An *attempt* is one numbered request on the [`Link`] to
//! that peer. [`Forwarder::send`] sends the first attempt without awaiting anything, so checks of one key keep their
//! order. [`Forwarder::complete`] then waits, and hands a failure to [`Retry`].

use std::{borrow::Cow, sync::Arc};

use tollgate_cluster::{ChargeSource, Failure, LimitVerdict, OwnerResponse};
use tollgate_limit::{Call, DecidedBy, Decider, Nanos, NodeId, Tenants, Verdict};
use tollgate_wire::{
    identity::BootId,
    peer::{Attribution, Route},
};

use super::{
    credit::Credit,
    deadline::{LOCAL_DECISION_RESERVE, attempt_timeout},
    known_usage::without_estimate,
    probe_waiters::SharedNegativeCache,
    retry_loop::Retry,
    running_check::{CheckParams, CounterRequests, Finality, GroupOutcome},
};
use crate::{
    config::Timeouts,
    fallback_counters::FallbackCounters,
    gossip::Control,
    link::{Link, PeerCheck, RequestGroup, RequestId, Response, SentRequest},
    owner::LocalNode,
    routes::RouteTable,
};

/// The failure for any peer that cannot be asked now. As with an open circuit breaker, the next step is the standby.
pub(super) const PEER_UNAVAILABLE: Failure = Failure::BreakerOpen;

#[derive(Debug)]
pub(crate) struct Forwarder {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) control: Control,
    pub(crate) timeouts: Timeouts,
    pub(crate) credit: Arc<Credit>,
    /// The owners' recent refusals, which this node repeats without asking.
    pub(crate) cache: Arc<SharedNegativeCache>,
    /// The counters on which this node decides when neither owner nor standby responds.
    pub(crate) fallback_counters: Arc<FallbackCounters>,
}

/// A group and its current destination: `link` leads to the peer, and `route` addresses it as owner or as standby.
pub(super) struct Forward {
    pub(super) params: CheckParams,
    pub(super) link: Arc<Link>,
    pub(super) route: Route,
    pub(super) requests: CounterRequests,
    pub(super) tenants: Tenants,
    pub(super) finality: Finality,
}

impl Forward {
    pub(super) fn group(&self) -> RequestGroup<'_> {
        self.params
            .group(&self.requests, &self.tenants, self.finality)
    }

    /// The requests under the keys by which their refusals are cached. One tenant's refusal says nothing about another.
    fn requests_by_tenant(&self) -> CounterRequests {
        let mut requests = self.requests.clone();
        for (request, tenant) in requests.iter_mut().zip(&self.tenants) {
            request.key = tenant.map_or(request.key, |tenant| tenant.part_of(request.key));
        }
        requests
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
}

impl Forwarder {
    /// Sends one attempt. `retry_of` is the number of an earlier attempt that it repeats.
    ///
    /// Returns `None` if the link rejects it or the deadline has passed. An attempt sent that late would time out at
    /// once, and make a healthy peer look unresponsive.
    pub(super) fn send(
        &self,
        now: Nanos,
        forward: &Forward,
        retry_of: Option<u64>,
    ) -> Option<SentRequest> {
        if now >= forward.params.deadline {
            return None;
        }
        let check_deadline = forward.params.deadline;
        let deadline = now
            .saturating_add(attempt_timeout(self, forward, now))
            .min(check_deadline);
        // The link extends the wait if the owner says that it is working on the check. That must leave time to decide
        // on this node.
        let last_moment = check_deadline.saturating_sub(LOCAL_DECISION_RESERVE.into());
        let check = PeerCheck {
            group: forward.group(),
            deadline,
            extended_deadline: (forward.route == Route::Owner).then(|| last_moment.max(deadline)),
            route: forward.route,
            retry_of,
            trace: forward.params.trace,
        };
        forward.link.send(now, check)
    }

    /// Waits for the response to the first attempt, and retries until a node has decided or nothing is left to try.
    pub(super) async fn complete(
        &self,
        forward: &mut Forward,
        sent: &mut SentRequest,
    ) -> GroupOutcome {
        let failure = match self.receive(forward, sent).await {
            Ok(outcome) => return outcome,
            Err(failure) => failure,
        };
        Retry::run(self, forward, sent.number, failure).await
    }

    /// Awaits the response to one attempt.
    pub(super) async fn receive(
        &self,
        forward: &Forward,
        sent: &mut SentRequest,
    ) -> Result<GroupOutcome, Failure> {
        let (now, decider, verdicts) = match (&mut sent.response).await {
            Ok(Response::Verdicts(now, decider, verdicts))
                if verdicts.len() == forward.requests.len() =>
            {
                (now, decider, verdicts)
            }
            // The response does not match the request, so the peer is faulty. As after a timeout, it may have charged
            // the check.
            Ok(Response::Verdicts(..) | Response::Counter(_)) => return Err(Failure::Timeout),
            Ok(Response::Failed(failure)) => return Err(failure),
            Err(_no_longer_a_member) => return Err(PEER_UNAVAILABLE),
        };
        let attribution = Responder::of(decider.as_ref(), forward.link.peer(), sent.boot);
        if forward.params.call != Call::Claim {
            self.remember(now, forward, &attribution, &verdicts);
        }
        Ok(GroupOutcome::Decided {
            source: ChargeSource::Peer,
            verdicts: verdicts
                .iter()
                .map(|it| attribution.attach_to(*it))
                .collect(),
        })
    }

    /// Caches an owner's refusals, unless the owner may have been missing counts. Also records each limit's usage, from
    /// which this node starts counting if it later has to decide without the owner.
    fn remember(&self, now: Nanos, forward: &Forward, by: &Responder<'_>, verdicts: &[Verdict]) {
        let (sent_at, requests) = (forward.params.now, forward.requests.as_slice());
        let is_exact = by.role == Decider::Owner && !by.is_degraded;
        if is_exact {
            let by_tenant = (!forward.tenants.is_empty()).then(|| forward.requests_by_tenant());
            let requests = by_tenant.as_deref().unwrap_or(requests);
            let refusals = &self.cache.refusals;
            refusals.handle_answers(sent_at, now, (requests, verdicts), by.is_provisional);
        }
        for (request, verdict) in requests.iter().zip(verdicts) {
            // `KnownUsage` records the degraded verdicts.
            if !by.is_degraded {
                let verdict = without_estimate(&forward.params, request.cost, *verdict);
                let answers = &self.fallback_counters.last_answers;
                answers.record_verdict(now, request, &verdict);
            }
            let response = OwnerResponse {
                sent_at,
                received_at: now,
                verdict: is_exact.then_some(*verdict),
            };
            self.credit
                .handle_forwarded(request, &response, by.is_provisional);
        }
    }
}

/// Which node decided a group, and how far its verdicts can be trusted.
struct Responder<'a> {
    node: Cow<'a, NodeId>,
    boot: BootId,
    role: Decider,
    /// Whether the node may have been missing counts.
    is_degraded: bool,
    /// Whether a refusal rests on a charge that may still be rolled back.
    is_provisional: bool,
}

impl<'a> Responder<'a> {
    /// A response that names no `decider` was decided by the peer itself, as owner and with complete counts.
    fn of(decider: Option<&Attribution>, peer: &'a NodeId, peer_boot: BootId) -> Self {
        if let Some(decider) = decider
            && let Some(node) = NodeId::new(&decider.node)
        {
            return Self {
                node: Cow::Owned(node),
                boot: decider.boot,
                role: match decider.by == DecidedBy::Standby {
                    true => Decider::Standby,
                    false => Decider::Owner,
                },
                is_degraded: decider.degraded,
                is_provisional: decider.provisional,
            };
        }
        Self {
            node: Cow::Borrowed(peer),
            boot: peer_boot,
            role: Decider::Owner,
            is_degraded: false,
            is_provisional: false,
        }
    }

    fn attach_to(&self, verdict: Verdict) -> LimitVerdict {
        LimitVerdict {
            verdict,
            decider: self.role,
            node: NodeId::clone(&self.node),
            boot: self.boot.0,
            degraded: self.is_degraded,
        }
    }
}

//! Starts a check on its entry node.
//!
//! The [`EntryNode`] gives the check an id and a deadline, has the [`pipeline`] decide it, and records the result for the
//! hot-key snapshot and for tracing. Say that a client's check falls under two limits, one per user and one per address:
//!
//! 1. `select` turns the client's [`CheckRequest`] into two [`LimitCheck`]s, each with a key, a rule and a cost.
//! 2. `start` passes them to the pipeline, which has each decided by the node that owns its key.
//! 3. The two verdicts make up one [`Decision`]. The caller gets it as [`NowOrLater`]: at once, or as a future.
//!
//! There are four other ways in. `charge_response` counts a reported response, and `peek` serves look-ups.
//! `check_direct` serves Envoy and Redis clients, which name one counter and so need no
//! selection. `claim` runs this node's own checks, which keep a client from getting the same refund twice.

mod deadline;
mod dispatcher;
mod fallback;
mod finish;
mod forward;
mod longest_wait;
mod own_counters;
mod owner_readings;
mod pipeline;
mod refusals;
mod responses;
mod retry_loop;
mod running_check;
mod selection;
#[cfg(test)]
mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use tollgate_cluster::SwitchBoard;
use tollgate_limit::{
    Call, CallerTimeout, CheckError, CheckId, CheckRequest, Cost, Counted, Decision, DelayCap,
    DirectCounter, Enforcement, KeyHash, LimitCheck, Mode, Nanos, NowOrLater, Policies,
};
use tollgate_telemetry::{Sample, Traffic};

pub(crate) use self::own_counters::empty_verdict;
use self::{
    owner_readings::{Credit, OwnerReadings},
    running_check::CheckParams,
};
use crate::{
    adjustments::router::AdjustmentRouter,
    clock::Clock as _,
    config::Timeouts,
    fallback_counters::FallbackCounters,
    gossip::Control,
    operator_state::OperatorState,
    owner::LocalNode,
    routes::RouteTable,
    spans::{OpenSpan, Spans},
};

#[derive(Debug)]
pub(crate) struct EntryNode {
    pub(crate) context: Arc<CheckContext>,
    pub(crate) policies: ArcSwap<Policies>,
    /// The operator's cluster-wide settings. The *kill switch* admits every check without counting it.
    pub(crate) switches: Arc<SwitchBoard>,
    /// The operator's run-time overrides of limits.
    state: Arc<OperatorState>,
    pub(crate) traffic: Arc<Traffic>,
    spans: Arc<Spans>,
    /// The time from the start of a check to its deadline, unless distance or throttling extends it.
    longest_wait: Nanos,
    next_number: AtomicU64,
}

/// All that the stages of a check work with. A check that must wait keeps it alive.
#[derive(Debug)]
pub(crate) struct CheckContext {
    local: Arc<LocalNode>,
    routes: Arc<RouteTable>,
    control: Control,
    timeouts: Timeouts,
    readings: Arc<OwnerReadings>,
    fallback_counters: Arc<FallbackCounters>,
    /// Takes the rollbacks of refused checks.
    router: Arc<AdjustmentRouter>,
    traffic: Arc<Traffic>,
}

impl CheckContext {
    pub(crate) fn new(
        router: Arc<AdjustmentRouter>,
        routes: Arc<RouteTable>,
        timeouts: Timeouts,
        traffic: Arc<Traffic>,
    ) -> Self {
        Self {
            local: Arc::clone(&router.local),
            routes,
            control: router.control.clone(),
            timeouts,
            readings: Arc::new(OwnerReadings::new(Arc::clone(
                &router.local.degradation.lost,
            ))),
            fallback_counters: Arc::clone(&router.fallback_counters),
            router,
            traffic,
        }
    }

    pub(crate) const fn credit(self: &Arc<Self>) -> Credit<'_> {
        Credit(self)
    }

    /// Forgets what this node has counted or heard of a key that was reset.
    pub(crate) fn handle_reset(&self, key: KeyHash) {
        self.readings.forget_usage(key);
        self.fallback_counters.reset(key);
    }
}

/// A check of one [`DirectCounter`] that no longer borrows the counter's name.
pub(crate) struct DirectCheck {
    pub(crate) limit: LimitCheck,
    id: CheckId,
    sample: Option<Box<Sample>>,
}

/// What waits for a check's decision besides the caller. Most checks have neither.
struct Observers {
    /// Set if the check was drawn for the hot-key snapshot.
    sample: Option<Box<Sample>>,
    /// Set if the check is part of a sampled trace.
    span: Option<OpenSpan>,
}

impl EntryNode {
    pub(crate) fn new(
        context: CheckContext,
        policies: Arc<Policies>,
        state: Arc<OperatorState>,
        spans: Arc<Spans>,
    ) -> Self {
        Self {
            longest_wait: context.timeouts.longest_wait(),
            traffic: Arc::clone(&context.traffic),
            context: Arc::new(context),
            policies: ArcSwap::new(policies),
            switches: Arc::clone(&state.switches),
            state,
            spans,
            next_number: AtomicU64::new(1),
        }
    }

    pub(crate) fn readings(&self) -> &OwnerReadings {
        &self.context.readings
    }

    pub(crate) const fn credit(&self) -> Credit<'_> {
        self.context.credit()
    }

    /// The deadline of a check or an adjustment that starts now.
    #[inline]
    pub(crate) fn deadline(&self, now: Nanos) -> Nanos {
        self.deadline_for(now, CallerTimeout::Patient)
    }

    #[inline]
    pub(crate) fn deadline_for(&self, now: Nanos, timeout: CallerTimeout) -> Nanos {
        let activity = &self.context.local.activity;
        let extension = match timeout {
            CallerTimeout::Patient => activity.deadline_extension(now),
            CallerTimeout::Short => activity.distance.short_extension(),
        };
        self.usual_deadline(now).saturating_add(extension)
    }

    /// A deadline that leaves just enough time to ask an owner that is not throttled.
    pub(crate) fn least_deadline(&self, now: Nanos) -> Nanos {
        let extension = self.context.local.activity.distance.least_extension();
        self.usual_deadline(now).saturating_add(extension)
    }

    #[inline]
    const fn usual_deadline(&self, now: Nanos) -> Nanos {
        now.saturating_add(self.longest_wait)
    }

    /// Decides a client's check of the limits that [`select`](Self::select) found. `start_bans` may change the decision
    /// before it is recorded.
    #[inline]
    pub(crate) fn start(
        self: &Arc<Self>,
        now: Nanos,
        request: &CheckRequest<'_>,
        mut selected: Vec<LimitCheck>,

        start_bans: impl FnOnce(NowOrLater<Decision>) -> NowOrLater<Decision>,
    ) -> NowOrLater<Decision> {
        let span = request.trace.and_then(|trace| self.spans.begin(trace, now));
        let deadline = self.deadline_for(now, request.caller_timeout);
        let params = CheckParams {
            extendable_deadline: (request.caller_timeout == CallerTimeout::Patient)
                .then(|| self.usual_deadline(now)),
            trace: span.map(|span| span.context),
            may_use_credit: request.call != Call::Reserve && request.turn.is_none(),
            ..self.new_params(now, deadline, request.mode, request.call)
        };
        let draw = self.traffic.hot.draw(params.id.number, &selected);
        let attributes = request.subject.attributes();
        let is_shared = |limit_check: &LimitCheck| limit_check.limit.fair_share().is_some();
        if request.receipt_ttl.is_some() || selected.iter().any(is_shared) {
            self.set_terms(attributes, request.receipt_ttl, &mut selected);
            if draw.is_some() || request.call == Call::Reserve {
                self.traffic.tenant_names.record(now, attributes, &selected);
            }
        }
        // A locked-out person tries too rarely to be sampled.
        let bans_for_failures = |check: &LimitCheck| {
            check.rule.ban.is_some() && check.limit.counted() == Counted::Failures
        };
        let for_bans = (draw.is_none() && selected.iter().any(bans_for_failures))
            .then(|| Sample::only_for_bans(attributes, &selected));
        let mut charges_zero = false;
        if params.mode == Mode::Consume {
            for check in &mut selected {
                check.role = selection::role_of(check, params.call, attributes);
                // A limit can take its cost from an attribute, so this is possible whatever the check's own cost.
                charges_zero |= check.cost == Cost::ZERO;
            }
        }
        // The client accepts a delay of at most `max_delay`, so shorten the queue of each leaky bucket for this check.
        let delay_cap = (charges_zero || request.turn.is_some())
            .then(|| DelayCap::shorten(&mut selected, request.turn));
        let behind = request
            .waiter
            .and_then(|waiter| LimitCheck::take_places(waiter, &mut selected));
        let checked = start_bans(match behind {
            Some(limit) if !self.switches.is_killed() => NowOrLater::Now(
                pipeline::refuse_behind_waiters(&self.context, params, selected, limit),
            ),
            Some(_) | None => self.run(params, selected),
        });
        let sample = match &draw {
            Some(draw) => self.traffic.hot.sample(now, draw, request, &checked),
            None => for_bans,
        };
        let checked = self.observe(checked, Observers { sample, span });
        let checked = self.record_refusals(now, request, checked);
        let Some(delay_cap) = delay_cap else {
            return checked;
        };
        checked.when_ready(move |decision| {
            // The decision shows the configured queue.
            delay_cap.restore(decision);
            // The client can still report the actual cost of a limit that was charged zero.
            if charges_zero {
                decision.mark_costs_pending();
            }
        })
    }

    /// Decides a *claim*, which marks a receipt (a client's token for a refund or release) as used.
    ///
    /// A claim is a check against a limit of one, with the receipt as its key, so only the first claim is admitted.
    pub(crate) fn claim(
        self: &Arc<Self>,
        now: Nanos,
        deadline: Nanos,
        request: &CheckRequest<'_>,
    ) -> Result<NowOrLater<Decision>, CheckError> {
        let mut selected = self.select(now, request)?;
        let params = self.new_params(now, deadline, request.mode, request.call);
        // Under either switch, a second use of a receipt would otherwise be admitted.
        for claim in &mut selected {
            claim.rule.enforcement = Enforcement::Enforced;
        }
        Ok(pipeline::run(&self.context, params, selected))
    }

    /// Decides one limit for an operator, without charging it.
    pub(crate) fn peek(&self, check: LimitCheck) -> NowOrLater<Decision> {
        let now = self.context.local.clock.now();
        let params = self.new_params(now, self.deadline(now), Mode::Peek, Call::Check);
        pipeline::run(&self.context, params, vec![check])
    }

    /// Assigns the id and hot-key sample of a check on a counter that Envoy or `CL.THROTTLE` addresses directly.
    pub(crate) fn prepare_direct(
        &self,
        counter: &DirectCounter<'_>,
        limit_check: LimitCheck,
    ) -> DirectCheck {
        let id = self.next_id();
        let sample = self
            .traffic
            .hot
            .sample_direct(id.number, counter, &limit_check);
        DirectCheck {
            limit: limit_check,
            id,
            sample,
        }
    }

    /// Runs a prepared check. A cost of zero only reads the counter.
    pub(crate) fn check_direct(
        self: &Arc<Self>,
        now: Nanos,
        deadline: Nanos,
        check: DirectCheck,
    ) -> NowOrLater<Decision> {
        let params = CheckParams {
            id: check.id,
            now,
            deadline,
            extendable_deadline: None,
            mode: match check.limit.cost {
                Cost::ZERO => Mode::Peek,
                _ => Mode::Consume,
            },
            call: Call::Check,
            may_await_handoff: true,
            // A batch of direct operations must apply in order.
            is_ordered: true,
            may_use_credit: false,
            trace: None,
        };
        let observers = Observers {
            sample: check.sample,
            span: None,
        };
        self.observe(self.run(params, vec![check.limit]), observers)
    }

    /// Decides the limits of a check. While the operator's kill switch is on, it admits them uncounted.
    #[inline]
    fn run(&self, params: CheckParams, selected: Vec<LimitCheck>) -> NowOrLater<Decision> {
        match self.switches.is_killed() {
            true => NowOrLater::Now(pipeline::bypass(&self.context, params, selected)),
            false => pipeline::run(&self.context, params, selected),
        }
    }

    #[inline]
    fn observe(
        self: &Arc<Self>,
        checked: NowOrLater<Decision>,
        observers: Observers,
    ) -> NowOrLater<Decision> {
        if observers.sample.is_none() && observers.span.is_none() {
            return checked;
        }
        let entry_node = Arc::clone(self);
        checked.when_ready(move |decision| entry_node.notify(observers, decision))
    }

    #[inline]
    fn new_params(&self, now: Nanos, deadline: Nanos, mode: Mode, call: Call) -> CheckParams {
        CheckParams {
            id: self.next_id(),
            now,
            deadline,
            extendable_deadline: None,
            mode,
            call,
            may_await_handoff: true,
            is_ordered: false,
            may_use_credit: false,
            trace: None,
        }
    }

    fn next_id(&self) -> CheckId {
        CheckId {
            boot: self.context.local.boot.0,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
        }
    }

    fn notify(&self, observers: Observers, decision: &Decision) {
        if let Some(sample) = observers.sample.filter(|_| !decision.will_be_retried()) {
            let (clock, traffic) = (&self.context.local.clock, &self.traffic);
            let now = clock.now();
            sample.list_bans(clock.unix_millis(now), decision, &traffic.history);
            traffic
                .hot
                .record(now, *sample, decision, &traffic.closed_keys);
        }
        if let Some(span) = observers.span {
            self.spans.answered(span, decision);
        }
    }
}

//! Starts a check (one rate-limit request) on its *entry node*, the node that received it from the client.
//!
//! The [`Checker`] gives the check an id and a deadline, has the [`Pipeline`] decide it, and records
//! the result for the hot-key report and for tracing. It has three kinds of caller:
//!
//! | Caller | Methods |
//! | --- | --- |
//! | A client that names a policy or brings its own limit | `select` finds the limits, and `start` decides them |
//! | Envoy or a Redis client, which names one counter directly | `prepare_direct`, then `check_direct` |
//! | This node, so that a client can use a *receipt* (its token for a refund or release) only once | `claim` |
//!
//! Say that a client's check falls under two limits, one per user and one per address:
//!
//! 1. The client sends a [`Question`]. `select` turns it into two [`AppliedLimit`] limits, each with a key, rule and cost.
//! 2. `start` adds a [`Request`], which holds what both limits share: the id, the deadline and the mode.
//! 3. The pipeline sends each limit, as an [`Ask`], to the node that owns its key, and gets an [`LimitVerdict`] for each.
//! 4. The two answers make up one [`Decision`]. The caller gets it as [`Checked`]: at once, or as a future.
//!
//! The types from [`Request`] to the end of the file are the pipeline's working state, which the submodules share.
//!
//! Operators can intervene. An *override* can fix a limit's verdict, a *block* refuses the checks that match it, and
//! the *kill switch* makes all three kinds of check admit without counting.

mod forward;
mod local;
mod negative_cache;
mod pipeline;
mod reservation;
mod selection;
#[cfg(test)]
mod tests;
mod uncounted;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use smallvec::SmallVec;
use tollgate_cluster::{ChargeSite, Combiner, LimitVerdict, SwitchBoard, sabotage::NodeMutant};
use tollgate_limit::{
    AppliedLimit, AppliedLimits, Ask, CheckError, CheckId, CheckOptions, Cost, Decision, DelayCap,
    DirectCounter, Mode, Nanos, Policies, Question, TraceContext,
};
use tollgate_wire::identity::BootId;

pub use self::pipeline::Checked;
pub(crate) use self::{
    forward::Forwarder, local::empty_verdict, pipeline::Pipeline, selection::Intent,
};
use crate::{
    clock::{Clock as _, TokioClock},
    link::AskGroup,
    operator_state::OperatorState,
    telemetry::{
        hot_keys::Sample,
        spans::{OpenSpan, Spans},
        traffic::Traffic,
    },
};

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) pipeline: Arc<Pipeline>,
    pub(crate) policies: ArcSwap<Policies>,
    pub(crate) switches: Arc<SwitchBoard>,
    state: Arc<OperatorState>,
    traffic: Arc<Traffic>,
    spans: Arc<Spans>,
    clock: TokioClock,
    boot: BootId,
    /// The time from the start of a check to its deadline.
    longest_wait: Nanos,
    next_number: AtomicU64,
}

/// A check of one [`DirectCounter`] that no longer borrows the counter's name.
pub(crate) struct DirectCheck {
    pub(crate) applied: AppliedLimit,
    id: CheckId,
    sample: Option<Box<Sample>>,
}

/// What waits for a check's decision besides the caller. Most checks have neither.
#[derive(Default)]
struct Observers {
    /// Set if the check was drawn for the hot-key report.
    sample: Option<Box<Sample>>,
    /// Set if the check is part of a sampled trace.
    span: Option<OpenSpan>,
}

impl Checker {
    pub(crate) fn new(
        pipeline: Pipeline,
        policies: Arc<Policies>,
        state: Arc<OperatorState>,
        spans: Arc<Spans>,
    ) -> Self {
        let forwarder = &pipeline.forwarder;
        Self {
            clock: forwarder.local.clock.clone(),
            boot: forwarder.local.boot,
            longest_wait: forwarder.timeouts.longest_wait(),
            traffic: Arc::clone(&pipeline.traffic),
            pipeline: Arc::new(pipeline),
            policies: ArcSwap::new(policies),
            switches: Arc::clone(&state.switches),
            state,
            spans,
            next_number: AtomicU64::new(1),
        }
    }

    /// Decides a client's check of the limits that [`select`](Self::select) found.
    ///
    /// A check whose own cost is zero is a *peek*: it only reads the counters. The exception is a *reservation*, a
    /// check whose costs are estimates that the client corrects later. Each limit also has a cost, which may come from
    /// an attribute such as `tokens`. So any check that charges, reservation or not, can cost one of its limits zero.
    ///
    /// The limits may be moved out of `applied`, so the caller must not read it afterwards.
    #[inline]
    pub(crate) fn start(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
        applied: &mut AppliedLimits,
        options: CheckOptions,
    ) -> Checked {
        let span = question
            .trace
            .and_then(|trace| self.spans.begin(trace, now));
        let request = Request {
            trace: span.map(|span| span.context),
            ..self.new_request(now, mode_of(question, options), Purpose::Client)
        };
        let sample = (self.traffic.hot).sample(request.id.number, question, applied);
        let observers = Observers { sample, span };
        let has_zero_cost_limit =
            request.mode == Mode::Consume && applied.iter().any(|it| it.cost == Cost::ZERO);
        if !has_zero_cost_limit && options.max_delay.is_none() {
            return self.run(request, applied, observers);
        }
        // The rest handles two rare and independent cases: a limit that costs zero, and `max_delay`.
        //
        // Even a full counter admits a cost of zero. A reservation will cost more later, so each limit with an
        // estimate of zero must first show that it has room for one unit.
        let limits_needing_room = match options.is_reservation && has_zero_cost_limit {
            true => reservation::zero_estimates(question, applied),
            false => AppliedLimits::new(),
        };
        // A leaky bucket delays checks, and the client accepts at most `max_delay`. The cap shortens the bucket's
        // queue for this one check. `restore` makes the decision show the configured queue again.
        let cap = DelayCap::apply(applied, options);
        let checked = self.run_if_room(limits_needing_room, request, applied, observers);
        checked.amended(move |decision| {
            cap.restore(decision);
            // Mark the limits that were charged zero, so that the client can still report their actual cost later.
            if has_zero_cost_limit {
                decision.mark_costs_pending();
            }
        })
    }

    /// Decides a *claim*, which marks a receipt as used.
    ///
    /// A claim is a check against a limit of one, with the receipt as its key, so only the first claim is admitted.
    pub(crate) fn claim(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<Checked, CheckError> {
        let mut applied = AppliedLimits::new();
        self.select(now, question, Intent::Check, &mut applied)?;
        let request = self.new_request(now, Mode::Consume, Purpose::Claim);
        Ok(self.run(request, &mut applied, Observers::default()))
    }

    /// Assigns the id and hot-key sample of a check on a counter that Envoy or `CL.THROTTLE` addresses directly.
    pub(crate) fn prepare_direct(
        &self,
        counter: &DirectCounter<'_>,
        applied: AppliedLimit,
    ) -> DirectCheck {
        let id = self.next_id();
        let sample = self.traffic.hot.sample_direct(id.number, counter, &applied);
        DirectCheck {
            applied,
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
    ) -> Checked {
        let request = Request {
            id: check.id,
            now,
            deadline,
            mode: match check.applied.cost {
                Cost::ZERO => Mode::Peek,
                _ => Mode::Consume,
            },
            purpose: Purpose::Client,
            is_handoff_overdue: false,
            // A batch of direct operations must apply in order.
            is_ordered: true,
            trace: None,
        };
        let mut applied = AppliedLimits::new();
        applied.push(check.applied);
        let observers = Observers {
            sample: check.sample,
            span: None,
        };
        self.run(request, &mut applied, observers)
    }

    #[inline]
    fn new_request(&self, now: Nanos, mode: Mode, purpose: Purpose) -> Request {
        Request {
            id: self.next_id(),
            now,
            deadline: now.saturating_add(self.longest_wait),
            mode,
            purpose,
            is_handoff_overdue: false,
            is_ordered: false,
            trace: None,
        }
    }

    fn next_id(&self) -> CheckId {
        CheckId {
            boot: self.boot.0,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Decides the limits of any kind of check.
    #[inline]
    fn run(
        self: &Arc<Self>,
        request: Request,
        applied: &mut AppliedLimits,
        observers: Observers,
    ) -> Checked {
        // `select` puts the limits whose verdict an override has fixed at the end.
        if applied.last().is_some_and(uncounted::is_uncounted) {
            return self.run_with_uncounted(request, applied, observers);
        }
        if self.switches.is_killed() {
            return Checked::Now(self.pipeline.bypass(request, std::mem::take(applied)));
        }
        let checked = self.pipeline.run(request, applied);
        if observers.sample.is_none() && observers.span.is_none() {
            return checked;
        }
        let checker = Arc::clone(self);
        checked.amended(move |decision| checker.notify(observers, decision))
    }

    fn notify(&self, observers: Observers, decision: &Decision) {
        if let Some(sample) = observers.sample {
            self.traffic.hot.record(self.clock.now(), *sample, decision);
        }
        if let Some(span) = observers.span {
            self.spans.answered(span, decision);
        }
    }
}

/// Whether a check charges or only *peeks*. A cost of zero is a peek, unless it is a reservation's estimate.
pub(crate) fn mode_of(question: &Question<'_>, options: CheckOptions) -> Mode {
    match question.cost == Cost::ZERO && !options.is_reservation {
        true => Mode::Peek,
        false => question.mode,
    }
}

/// Limits in the form that an owner decides: key, rule and cost.
type Asks = SmallVec<[Ask; 2]>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    /// A client's check that a block refuses, whatever its limits decide.
    Blocked,
    /// Marks a receipt as used. A claim never fails over, as a slow owner and its standby would each accept one use.
    /// A claim is never cached or sampled, as each key occurs once.
    Claim,
}

/// The parameters that all limits of a check share.
#[derive(Clone, Copy, Debug)]
struct Request {
    id: CheckId,
    /// When the check arrived, or resumed after waiting.
    now: Nanos,
    deadline: Nanos,
    mode: Mode,
    purpose: Purpose,
    /// Whether the check has waited as long as it may for a handoff, the transfer of its counters to a new owner.
    is_handoff_overdue: bool,
    /// Whether later checks of the key must not overtake this one.
    ///
    /// The entry node caches an owner's refusals. When one expires, a single check asks the owner again, and the
    /// key's other checks normally wait for the response. A later check could overtake a waiting one, so an ordered
    /// check skips that wait.
    is_ordered: bool,
    /// The parent of the spans that peers record.
    trace: Option<TraceContext>,
}

impl Request {
    /// Limits to decide in one step. If the group `is_partial`, a denial elsewhere may roll its
    /// charge back, so the charge is provisional.
    fn group<'a>(&self, asks: &'a [Ask], is_partial: bool) -> AskGroup<'a> {
        AskGroup {
            asks,
            mode: self.mode,
            is_provisional: is_partial
                && self.mode == Mode::Consume
                // The simulator injects this bug to test its checker.
                && !NodeMutant::PartialChargeIsFinal.is_active(),
        }
    }
}

/// A check in progress. The pipeline refers to a limit by its index in `applied`.
#[derive(Clone)]
struct Check {
    request: Request,
    applied: AppliedLimits,
    /// Collects the verdict of each limit as it arrives.
    settlement: Combiner,
}

impl Check {
    #[inline]
    fn new(request: Request, applied: AppliedLimits) -> Self {
        Self {
            request,
            settlement: Combiner::new(&applied),
            applied,
        }
    }

    fn asks(&self, limits: &[usize]) -> Asks {
        let mut asks = Asks::new();
        for limit in limits {
            asks.push(self.applied[*limit].ask());
        }
        asks
    }
}

/// What came back for one group of limits that were sent together. Its answers go into the [`Combiner`].
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the hot path, which must not allocate"
)]
enum Outcome {
    /// One answer per limit. `step` says where the charge was made, such as on a peer, so that it can be rolled back.
    Decided {
        step: ChargeSite,
        answers: SmallVec<[LimitVerdict; 2]>,
    },
    /// No node decided, so each limit's fallback decides on the entry node.
    Undecided,
    /// The limits were retried separately: one outcome per limit.
    Split(Vec<Self>),
}

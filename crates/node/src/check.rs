//! Starts a check (one rate-limit request) on its *entry node*, the node that received it from the client.
//!
//! The [`Checker`] selects the limits that apply, sets the deadline, runs the [`Pipeline`], and records hot keys and
//! trace spans. A check of cost zero charges nothing and tests whether one unit fits. The operator's kill switch admits
//! every check without counting; the shadow switch counts but never refuses. `overrides` has the path of a check
//! while the cluster has overrides or blocks.

mod forward;
mod local;
mod negative_cache;
mod overrides;
mod pipeline;
#[cfg(test)]
mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use smallvec::SmallVec;
use tollgate_cluster::{Answer, Settlement, Step, SwitchBoard, sabotage::NodeMutant};
use tollgate_limit::{
    Application, Applied, AppliedLimits, Ask, Call, CheckError, CheckId, CheckOptions, Cost,
    Decision, DelayCap, DirectCounter, Enforcement, Mode, Nanos, Policies, Question, SpecError,
    Subject, TraceContext,
};
use tollgate_wire::identity::BootId;

pub use self::pipeline::Checked;
pub(crate) use self::{forward::Forwarder, local::empty_verdict, pipeline::Pipeline};
use crate::{
    clock::{Clock as _, TokioClock},
    link::Group,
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
    longest_wait: Nanos,
    next_number: AtomicU64,
}

/// A check of one [`DirectCounter`] that no longer borrows the counter's name.
pub(crate) struct DirectCheck {
    pub(crate) applied: Applied,
    id: CheckId,
    sample: Option<Sample>,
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

    pub(crate) fn check(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
        purpose: Purpose,
    ) -> Result<Checked, CheckError> {
        let options = CheckOptions::default();
        let applied = self.select(now, question, options)?;
        let (request, sample, span) = self.prepare(now, question, &applied, options, purpose);
        Ok(self.run(request, applied, sample, span))
    }

    /// The limits that apply to a check. A cost of zero is a peek at one unit, except in a
    /// *reservation*: a check whose costs are estimates, to be corrected through its receipt.
    #[inline]
    pub(crate) fn select(
        &self,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
    ) -> Result<AppliedLimits, CheckError> {
        let is_reservation = options.is_reservation && question.mode == Mode::Consume;
        let cost = match is_reservation {
            true => question.cost,
            false => question.cost.max(Cost::ONE),
        };
        let Some(index) = self.state.overrides() else {
            return self.switched(self.enforced(question, cost, is_reservation)?);
        };
        let applied =
            self.overridden(
                &index,
                now,
                (question, cost),
                true,
                |policy, it| match is_reservation {
                    true => policy.select_for_reservation(it, cost),
                    false => policy.select(it, cost, question.call),
                },
            );
        self.switched(applied?)
    }

    /// Starts a client's check of the limits that [`select`](Self::select) returned.
    #[inline]
    pub(crate) fn start(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
        mut applied: AppliedLimits,
        options: CheckOptions,
    ) -> Checked {
        let (request, sample, span) =
            self.prepare(now, question, &applied, options, Purpose::Client);
        // A limit that is charged nothing now stays in the receipt, so its cost can follow later.
        let awaits_costs =
            request.mode == Mode::Consume && applied.iter().any(|it| it.cost == Cost::ZERO);
        if !awaits_costs && options.max_delay.is_none() {
            return self.run(request, applied, sample, span);
        }
        let probes = match options.is_reservation && awaits_costs {
            true => zero_estimates(question, &applied),
            false => AppliedLimits::new(),
        };
        let cap = DelayCap::apply(&mut applied, options);
        let checked = match probes.is_empty() {
            true => self.run(request, applied, sample, span),
            false => self.run_if_room(probes, request, applied, sample, span),
        };
        checked.amended(move |decision| {
            cap.restore(decision);
            if awaits_costs {
                decision.await_costs();
            }
        })
    }

    /// Runs a reservation only if one unit fits each of `probes`, its limits with an estimate of
    /// zero. An owner admits any cost of zero, so it would otherwise pass an exhausted limit.
    fn run_if_room(
        self: &Arc<Self>,
        probes: AppliedLimits,
        request: Request,
        applied: AppliedLimits,
        sample: Option<Sample>,
        span: Option<OpenSpan>,
    ) -> Checked {
        let checker = Arc::clone(self);
        let peek = Request {
            mode: Mode::Peek,
            ..request
        };
        let peeked = self.run(peek, probes, None, None);
        Checked::Later(Box::pin(async move {
            let peeked = peeked.decision().await;
            if !peeked.is_allowed() {
                checker.pipeline.tally(&request, &peeked.limits);
                return checker.observe(peeked, sample, span);
            }
            let now = checker.clock.now();
            let checked = checker.run(Request { now, ..request }, applied, sample, span);
            checked.decision().await
        }))
    }

    #[inline]
    fn prepare(
        &self,
        now: Nanos,
        question: &Question<'_>,
        applied: &AppliedLimits,
        options: CheckOptions,
        purpose: Purpose,
    ) -> (Request, Option<Sample>, Option<OpenSpan>) {
        let span = question
            .trace
            .and_then(|trace| self.spans.begin(trace, now));
        let request = Request {
            id: self.next_id(),
            now,
            deadline: now.saturating_add(self.longest_wait),
            mode: mode_of(question, options),
            purpose,
            is_handoff_overdue: false,
            is_ordered: false,
            trace: span.map(|span| span.context),
        };
        let sample = match purpose {
            Purpose::Client | Purpose::Blocked => {
                self.traffic
                    .hot
                    .sample(request.id.number, question, applied)
            }
            Purpose::Claim => None,
        };
        (request, sample, span)
    }

    /// Assigns the id and hot-key sample of a check on a counter that Envoy or `CL.THROTTLE` addresses directly.
    pub(crate) fn prepare_direct(
        &self,
        counter: &DirectCounter<'_>,
        applied: Applied,
    ) -> DirectCheck {
        let id = self.next_id();
        let sample = self.traffic.hot.sample_direct(id.number, counter, &applied);
        DirectCheck {
            applied,
            id,
            sample,
        }
    }

    /// Runs a prepared check. Unlike in [`Self::check`], cost zero reads the counter without testing if a unit fits.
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
            is_ordered: true,
            trace: None,
        };
        let mut applied = AppliedLimits::new();
        applied.push(check.applied);
        self.run(request, applied, check.sample, None)
    }

    fn next_id(&self) -> CheckId {
        CheckId {
            boot: self.boot.0,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
        }
    }

    #[inline]
    fn run(
        self: &Arc<Self>,
        request: Request,
        applied: AppliedLimits,
        sample: Option<Sample>,
        span: Option<OpenSpan>,
    ) -> Checked {
        if applied.last().is_some_and(overrides::is_uncounted) {
            return self.run_with_uncounted(request, applied, sample, span);
        }
        if self.switches.is_killed() {
            return Checked::Now(self.pipeline.bypass(request, applied));
        }
        match self.pipeline.run(request, applied) {
            checked if sample.is_none() && span.is_none() => checked,
            Checked::Now(decision) => Checked::Now(self.observe(decision, sample, span)),
            Checked::Later(decision) => {
                let checker = Arc::clone(self);
                let observed = async move { checker.observe(decision.await, sample, span) };
                Checked::Later(Box::pin(observed))
            }
        }
    }

    fn observe(
        &self,
        decision: Decision,
        sample: Option<Sample>,
        span: Option<OpenSpan>,
    ) -> Decision {
        if let Some(sample) = sample {
            self.traffic.hot.record(self.clock.now(), sample, &decision);
        }
        if let Some(span) = span {
            self.spans.answered(span, &decision);
        }
        decision
    }

    /// The limits that apply to a check of that cost. The shadow switch makes all of them count without refusing.
    fn applied(&self, question: &Question<'_>, cost: Cost) -> Result<AppliedLimits, CheckError> {
        self.switched(self.enforced(question, cost, false)?)
    }

    /// Applies the shadow switch, and rejects rules that some member could not decide.
    #[inline]
    fn switched(&self, mut applied: AppliedLimits) -> Result<AppliedLimits, CheckError> {
        if let Some(applied) = applied.iter().find(|it| it.rule.has_period_start())
            && self.pipeline.forwarder.routes.load().view.cluster_version() < PERIOD_START_VERSION
        {
            return Err(CheckError::Spec(SpecError {
                field: "starts".to_owned(),
                wrong: format!(
                    "limit `{}` has `starts`, which a member older than 0.3.0 cannot decide",
                    applied.limit.name()
                ),
                right: "a cluster whose nodes are all upgraded".to_owned(),
            }));
        }
        if self.switches.is_shadow() {
            for applied in &mut applied {
                applied.rule.enforcement = Enforcement::Shadow;
            }
        }
        Ok(applied)
    }

    /// The limits that apply to a check of that cost, ignoring overrides and the shadow switch.
    fn enforced(
        &self,
        question: &Question<'_>,
        cost: Cost,
        is_reservation: bool,
    ) -> Result<AppliedLimits, CheckError> {
        match &question.subject {
            Subject::Policy { name, attributes } => {
                let policies = self.policies.load();
                let unknown = || CheckError::UnknownPolicy {
                    name: (*name).to_owned(),
                };
                let policy = policies.policy(name).ok_or_else(unknown)?;
                match is_reservation {
                    true => policy.select_for_reservation(attributes, cost),
                    false => policy.select(attributes, cost, question.call),
                }
            }
            Subject::Inline { limit, key } => {
                // A plain check takes no permits, so it would have no limit left to decide.
                if question.call == Call::Check && limit.is_concurrency() {
                    return Err(CheckError::OnlyConcurrency);
                }
                let applied = limit.apply(key, cost)?;
                let applied = applied.map(|Application { key, rule, cost }| Applied {
                    limit: Arc::clone(limit),
                    key,
                    rule,
                    cost,
                });
                Ok(applied.into_iter().collect())
            }
        }
    }
}

/// The peer protocol version that carries the start of a calendar period.
const PERIOD_START_VERSION: u8 = 3;

/// Whether a check charges. A cost of zero makes it a peek, except in a reservation.
pub(crate) fn mode_of(question: &Question<'_>, options: CheckOptions) -> Mode {
    match question.cost == Cost::ZERO && !options.is_reservation {
        true => Mode::Peek,
        false => question.mode,
    }
}

/// The limits for which a reservation has an estimate of zero, each with a cost of one. A sum's absent terms are zero.
/// A limit whose only cost attribute is absent is left out: released versions never refuse such a reservation.
fn zero_estimates(question: &Question<'_>, applied: &[Applied]) -> AppliedLimits {
    let (Subject::Policy { attributes, .. }
    | Subject::Inline {
        key: attributes, ..
    }) = &question.subject;
    let zero = applied.iter().filter(|it| {
        let is_sum = it.limit.cost_attributes().count() > 1;
        it.cost == Cost::ZERO && (is_sum || it.limit.has_estimate(attributes))
    });
    zero.map(|it| Applied {
        cost: Cost::ONE,
        ..it.clone()
    })
    .collect()
}

/// Limits in the form that an owner decides: key, rule and cost.
type Asks = SmallVec<[Ask; 2]>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    /// A client's check that a block refuses, whatever its limits decide.
    Blocked,
    /// Marks a receipt (the token for a refund or release) as used. A claim never fails over, as a slow owner and its
    /// standby would each accept one use. It is never cached or sampled, as each key occurs once.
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
    /// Whether later checks must not overtake this one. When a cached denial expires, one check
    /// asks the owner again and the key's others may wait for it. An ordered check never does.
    is_ordered: bool,
    /// The parent of the spans that peers record.
    trace: Option<TraceContext>,
}

impl Request {
    /// Limits to decide in one step. If the group `is_partial`, a denial elsewhere may roll its
    /// charge back, so the charge is provisional.
    fn group<'a>(&self, asks: &'a [Ask], is_partial: bool) -> Group<'a> {
        Group {
            asks,
            mode: self.mode,
            is_provisional: is_partial
                && self.mode == Mode::Consume
                && !NodeMutant::PartialChargeIsFinal.is_active(),
        }
    }
}

/// A check in progress. `settlement` collects the verdicts. The stages refer to a limit by its index in `applied`.
#[derive(Clone)]
struct Check {
    request: Request,
    applied: AppliedLimits,
    settlement: Settlement,
}

impl Check {
    #[inline]
    fn new(request: Request, applied: AppliedLimits) -> Self {
        Self {
            request,
            settlement: Settlement::new(&applied),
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

/// The result for one group of limits.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the hot path, which must not allocate"
)]
enum Outcome {
    /// One answer per limit. `step` says which counters were charged, for a rollback.
    Decided {
        step: Step,
        answers: SmallVec<[Answer; 2]>,
    },
    /// No node decided, so each limit's fallback decides on the entry node.
    Undecided,
    /// The limits were retried separately: one outcome per limit.
    Split(Vec<Self>),
}

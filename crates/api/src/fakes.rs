//! A checker and an operator for tests: real policies and keys, counters in a map, canned verdicts.

mod operator;
pub(crate) mod overrides;
mod snapshots;
mod traffic;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use futures_util::future::BoxFuture;
use http::StatusCode;
use tokio::sync::Semaphore;
use tollgate_limit::{
    Action, ActionError, AdjustedCounter, AlgorithmSpec, Amount, Call, CallerProblem, ChargedAt,
    CheckError, CheckId, CheckRequest, Cost, CostSpec, CounterRequest, DecidedBy, Decider,
    Decision, HashKey, KeyHash, Limit, LimitCheck, LimitSpec, MAX_LIMITS_PER_POLICY, Mode, Nanos,
    NodeId, NowOrLater, Outcome, PauseError, Policies, Reason, Receipt, Subject, TierTable,
    Verdict,
};

pub(crate) use self::operator::FakeOperator;
use crate::{
    PauseTarget, Tap,
    header_families::HeaderFamilies,
    limiter::{Acted, Limiter},
};

/// Unix time at the origin of the fake clock, half a second past a whole one.
const ORIGIN_MILLIS: u64 = 1_700_000_000_500;

pub(crate) fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(crate) fn spec(name: &str, limit: u64, window_ms: u64, key: &[&str]) -> LimitSpec {
    LimitSpec {
        key: key.iter().map(|&name| name.to_owned()).collect(),
        required: name == "required",
        ..LimitSpec::new(
            name,
            Amount::Fixed(limit),
            AlgorithmSpec::SlidingWindow {
                window: Nanos::from_millis(window_ms),
                slices: 10,
            },
        )
    }
}

/// A limit with this algorithm, keyed by `ip`.
pub(crate) fn spec_of(name: &str, limit: u64, algorithm: AlgorithmSpec) -> LimitSpec {
    LimitSpec {
        key: vec!["ip".to_owned()],
        ..LimitSpec::new(name, Amount::Fixed(limit), algorithm)
    }
}

/// The verdict of an unused limit of 100 on a check of one unit.
pub(crate) const ALLOWED: Verdict = Verdict {
    outcome: Outcome::Allow,
    used: 1,
    remaining: 99,
    retry_after: Some(Nanos::ZERO),
    more_after: Nanos::from_millis(6001),
    reset_after: Nanos::from_millis(60_000),
    delay: Nanos::ZERO,
    charged_slice: 0,
};

/// The verdict of an exhausted limit of 100.
pub(crate) const REFUSED: Verdict = Verdict {
    outcome: Outcome::Refuse(Reason::LimitExceeded),
    used: 100,
    remaining: 0,
    retry_after: Some(Nanos::from_millis(1234)),
    more_after: Nanos::from_millis(1000),
    reset_after: Nanos::from_millis(41_234),
    delay: Nanos::ZERO,
    charged_slice: 0,
};

pub(crate) struct FakeLimiter {
    hash_key: HashKey,
    policies: Arc<Policies>,
    used: Mutex<HashMap<KeyHash, u64>>,
    stubs: Mutex<HashMap<String, (Verdict, DecidedBy)>>,
    families: HeaderFamilies,
    number: AtomicU64,
    waiters: crate::Waiters,
    /// The number of clock readings.
    pub(crate) clock_readings: AtomicU64,
    /// How long each check takes by the clock, in nanoseconds.
    pub(crate) work: AtomicU64,
    /// Each check of the policy `later` waits for one permit, like a forwarded check for its peer.
    pub(crate) gate: Arc<Semaphore>,
    /// The number of checks started, across all policies.
    pub(crate) started: AtomicU64,
    /// The actions applied to receipts.
    pub(crate) actions: Mutex<Vec<(Receipt, Action)>>,
    /// Refunds without a receipt: the limit's name and the cost.
    pub(crate) refunds: Mutex<Vec<(String, u64)>>,
    /// The number of admissions that were withdrawn.
    pub(crate) withdrawn: AtomicU64,
    pub(crate) stall_ms: AtomicU64,
    /// If set, every action fails with this error.
    pub(crate) action_error: Mutex<Option<ActionError>>,
}

impl FakeLimiter {
    pub(crate) fn new() -> Self {
        let hash_key = HashKey::new([7; 16]);
        let mut policies = Policies::new();
        for (policy, spec) in [
            ("default", spec("per-ip", 100, 60_000, &["ip"])),
            ("api", spec("per-key", 100, 60_000, &["api_key"])),
            ("both", spec("burst", 10, 500, &["ip"])),
            ("both", spec("daily", 100, 86_400_000, &["ip"])),
            ("later", spec("far", 100, 60_000, &["ip"])),
            ("strict", spec("required", 100, 60_000, &["user"])),
        ] {
            policies
                .add(policy, Limit::new(policy, spec, &hash_key).unwrap())
                .unwrap();
        }
        let permits = AlgorithmSpec::Concurrency {
            ttl: Some(Nanos::from_millis(30_000)),
        };
        let trial = LimitSpec {
            shadow: true,
            ..spec("trial", 100, 60_000, &["ip"])
        };
        let tokens = LimitSpec {
            cost: CostSpec::Terms("tokens".to_owned()),
            ..spec("tokens", 1000, 60_000, &["ip"])
        };
        let tiered = LimitSpec {
            limit: Amount::Tiered(TierTable {
                attribute: "plan".to_owned(),
                values: vec![("pro".to_owned(), tollgate_limit::TierNumber::Unlimited)],
                default: tollgate_limit::TierNumber::Units(100),
            }),
            ..spec("plan", 100, 60_000, &["ip"])
        };
        for (policy, spec) in [
            ("tiered", tiered),
            ("jobs", spec_of("running", 2, permits.clone())),
            ("jobs", spec("starts", 100, 60_000, &["ip"])),
            ("permits", spec_of("running", 2, permits)),
            ("trial", trial.clone()),
            ("mixed", trial),
            ("mixed", spec("per-ip", 100, 60_000, &["ip"])),
            ("llm", tokens),
            ("llm", spec("requests", 100, 60_000, &["ip"])),
        ] {
            let limit = Limit::new(policy, spec, &hash_key).unwrap();
            policies.add(policy, limit).unwrap();
        }
        for number in 0..MAX_LIMITS_PER_POLICY {
            let spec = spec(&format!("limit-{number}"), 100, 60_000, &["ip"]);
            let limit = Limit::new("wide", spec, &hash_key).unwrap();
            policies.add("wide", limit).unwrap();
        }
        Self {
            hash_key,
            policies: Arc::new(policies),
            used: Mutex::default(),
            stubs: Mutex::default(),
            families: HeaderFamilies::default(),
            waiters: crate::Waiters::default(),
            number: AtomicU64::new(0),
            clock_readings: AtomicU64::new(0),
            work: AtomicU64::new(0),
            gate: Arc::new(Semaphore::new(0)),
            started: AtomicU64::new(0),
            actions: Mutex::default(),
            refunds: Mutex::default(),
            withdrawn: AtomicU64::new(0),
            stall_ms: AtomicU64::new(0),
            action_error: Mutex::default(),
        }
    }

    pub(crate) fn and(mut self, policy: &str, spec: LimitSpec) -> Self {
        let limit = Limit::new(policy, spec, &self.hash_key).unwrap();
        let policies = Arc::get_mut(&mut self.policies).unwrap();
        policies.add(policy, limit).unwrap();
        self
    }

    pub(crate) fn with_families(families: HeaderFamilies) -> Self {
        Self {
            families,
            ..Self::new()
        }
    }

    /// Makes the limit return this verdict from now on.
    pub(crate) fn stub(&self, limit: &str, verdict: Verdict, decided_by: DecidedBy) {
        self.stubs
            .lock()
            .unwrap()
            .insert(limit.to_owned(), (verdict, decided_by));
    }

    /// The sum of all counters.
    pub(crate) fn used(&self) -> u64 {
        self.used.lock().unwrap().values().sum()
    }

    /// Charges one unit to a limit and returns its decision.
    pub(crate) fn decided(&self, policy: &str, limit: &str) -> LimitCheck {
        let policy = self.policies.policy(policy).unwrap();
        let limit = policy.limit(limit).unwrap();
        let selection = CounterRequest {
            key: KeyHash::from_halves(0, 0),
            rule: *limit.representative_rule().unwrap(),
            cost: Cost::ONE,
        };
        self.decide(
            &LimitCheck::new(limit, selection, &node("n2")),
            Mode::Consume,
        )
    }

    fn selected(&self, request: &CheckRequest<'_>) -> Result<Vec<LimitCheck>, CheckError> {
        match &request.subject {
            Subject::Policy { name, attributes } => {
                let policy = self.policies.policy(name);
                let unknown = || CheckError::UnknownPolicy {
                    name: (*name).to_owned(),
                };
                let policy = policy.ok_or_else(unknown)?;
                let mut selected = Vec::new();
                let push = |limit: &_, it| selected.push(LimitCheck::new(limit, it, &node("n2")));
                policy.select_each(attributes, request.cost, request.call, push)?;
                Ok(selected)
            }
            Subject::Inline { limit, key } => {
                if request.call != Call::Acquire && limit.is_concurrency() {
                    return Err(CheckError::OnlyConcurrency);
                }
                let selection = limit.apply(key, request.cost)?.unwrap();
                Ok(vec![LimitCheck::new(limit, selection, &node("n2"))])
            }
        }
    }

    fn decide(&self, selected: &LimitCheck, mode: Mode) -> LimitCheck {
        let stubs = self
            .stubs
            .lock()
            .unwrap()
            .get(selected.limit.name())
            .copied();
        let (verdict, decided_by) = stubs.unwrap_or_else(|| {
            let mut used = self.used.lock().unwrap();
            let used = used.entry(selected.key).or_default();
            (
                count(used, selected.rule.capacity(), selected.cost, mode),
                DecidedBy::Owner,
            )
        });
        let is_charged = verdict.is_allowed() && mode == Mode::Consume;
        LimitCheck {
            charged: if is_charged {
                selected.cost
            } else {
                Cost::ZERO
            },
            verdict,
            decider: match decided_by {
                DecidedBy::Owner => Decider::Owner,
                DecidedBy::Standby => Decider::Standby,
                DecidedBy::Cached => Decider::Remembered,
                DecidedBy::Fallback => Decider::Fallback,
                DecidedBy::Switch => Decider::KillSwitch,
            },
            boot: 1,
            degraded: decided_by == DecidedBy::Fallback,
            ..selected.clone()
        }
    }
}

fn count(used: &mut u64, capacity: u64, cost: Cost, mode: Mode) -> Verdict {
    let fits = *used + cost.units() <= capacity;
    if fits && mode == Mode::Consume {
        *used += cost.units();
    }
    let outcome = match (fits, capacity, cost.units() > capacity) {
        (true, _, _) => Outcome::Allow,
        (false, 0, _) => Outcome::Refuse(Reason::LimitIsZero),
        (false, _, true) => Outcome::Refuse(Reason::CostExceedsLimit),
        (false, _, false) => Outcome::Refuse(Reason::LimitExceeded),
    };
    let retry_after = match outcome {
        Outcome::Allow => Some(Nanos::ZERO),
        Outcome::Refuse(Reason::LimitExceeded) => Some(Nanos::from_millis(1234)),
        Outcome::Refuse(_) => None,
    };
    let remaining = capacity.saturating_sub(*used);
    Verdict {
        outcome,
        used: *used,
        remaining,
        retry_after,
        ..ALLOWED
    }
}

impl Limiter for FakeLimiter {
    fn renew(
        &self,
        _now: Nanos,
        receipt: Receipt,
    ) -> BoxFuture<'static, Result<bool, ActionError>> {
        let is_leased = receipt
            .items
            .iter()
            .any(|item| item.charge.rule.lease.is_some());
        Box::pin(std::future::ready(Ok(is_leased)))
    }

    fn waiters(&self) -> &crate::Waiters {
        &self.waiters
    }

    fn now(&self) -> Nanos {
        self.clock_readings.fetch_add(1, Ordering::Relaxed);
        let worked = self.work.load(Ordering::Relaxed) * self.started.load(Ordering::Relaxed);
        Nanos::from_millis(10_000).saturating_add(Nanos::new(worked))
    }

    fn wall_seconds(&self, now: Nanos) -> u64 {
        (ORIGIN_MILLIS * 1_000_000 + now.as_nanos()) / 1_000_000_000
    }

    fn check(
        &self,
        _now: Nanos,
        request: &CheckRequest<'_>,
    ) -> Result<NowOrLater<Decision>, CheckError> {
        let mut selected = self.selected(request)?;
        for check in selected.iter_mut().filter(|_| request.renews) {
            check.rule.lease = check.limit.lease();
        }
        self.started.fetch_add(1, Ordering::Relaxed);
        let limits = selected.iter().map(|one| self.decide(one, request.mode));
        let decision = Decision::new(
            CheckId {
                boot: 0xb007,
                number: self.number.fetch_add(1, Ordering::Relaxed),
            },
            limits.collect(),
        );
        if !matches!(request.subject, Subject::Policy { name: "later", .. }) {
            return Ok(NowOrLater::Now(decision));
        }
        let gate = Arc::clone(&self.gate);
        Ok(NowOrLater::Later(Box::pin(async move {
            gate.acquire().await.unwrap().forget();
            decision
        })))
    }

    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError> {
        if spec.name == "off" {
            return Err(CheckError::InlineOff);
        }
        Ok(Arc::new(Limit::inline(spec, &self.hash_key)?))
    }

    fn receipt_key(&self) -> &HashKey {
        &self.hash_key
    }

    fn act(&self, _now: Nanos, receipt: Receipt, action: Action) -> Acted {
        let action_error = *self.action_error.lock().unwrap();
        // An adjustment of a fallback counter is reported as pending.
        let adjusted = receipt.items.iter().map(|item| {
            let is_at_owner = item.at == ChargedAt::Owner;
            AdjustedCounter {
                limit: item.limit.as_str().into(),
                rule: item.charge.rule,
                now: is_at_owner.then_some(ALLOWED),
                node: is_at_owner.then(|| node("n2")),
            }
        });
        let result = action_error.map_or_else(|| Ok(adjusted.collect()), Err);
        if result.is_ok() {
            self.actions.lock().unwrap().push((receipt, action));
        }
        Box::pin(async move { result })
    }

    fn refund(&self, _now: Nanos, request: &CheckRequest<'_>) -> Result<Acted, CheckError> {
        let selected = self.selected(request)?;
        let mut refunds = self.refunds.lock().unwrap();
        let adjusted = selected.iter().map(|one| {
            refunds.push((one.limit.name().to_owned(), one.cost.units()));
            AdjustedCounter {
                limit: one.limit.name().into(),
                rule: one.rule,
                now: Some(ALLOWED),
                node: Some(node("n2")),
            }
        });
        let adjusted: Vec<_> = adjusted.collect();
        Ok(Box::pin(async move { Ok(adjusted) }))
    }

    fn recent_stall(&self) -> Nanos {
        Nanos::from_millis(self.stall_ms.load(Ordering::Relaxed))
    }

    fn withdraw(&self, _decided_at: Nanos, _decision: Decision) {
        self.withdrawn.fetch_add(1, Ordering::Relaxed);
    }

    fn policies(&self) -> Arc<Policies> {
        Arc::clone(&self.policies)
    }

    fn deny_status(&self, policy: &str) -> StatusCode {
        if policy == "teapot" {
            StatusCode::IM_A_TEAPOT
        } else {
            StatusCode::TOO_MANY_REQUESTS
        }
    }

    fn refusal_style(&self, policy: &str) -> Option<Arc<crate::RefusalStyle>> {
        (policy == "site").then(|| {
            Arc::new(crate::RefusalStyle {
                message: Some("Upgrade".to_owned()),
                has_page: true,
            })
        })
    }

    fn headers(&self, _policy: &str) -> HeaderFamilies {
        self.families
    }

    fn lacks_policy_files(&self) -> bool {
        false
    }

    fn pause(
        &self,
        _target: PauseTarget,
        _length: Nanos,
    ) -> BoxFuture<'static, Result<Nanos, PauseError>> {
        Box::pin(async { Err(PauseError::Unreachable) })
    }

    fn confirm_turn<'a>(
        &'a self,
        _decided_at: Nanos,
        _decision: &'a mut Decision,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn abandon(&self, _decision: &Decision) {}

    fn tap(&self) -> Option<&Arc<Tap>> {
        None
    }

    fn note_problem(&self, _: CallerProblem, _: Option<std::net::IpAddr>, _: &str) {}

    fn block_attributes(&self) -> Option<Arc<[String]>> {
        None
    }

    fn undecided_status(&self, _policy: &str) -> StatusCode {
        StatusCode::SERVICE_UNAVAILABLE
    }

    fn count_unchecked(&self, _requests: u32, _policies: &[String]) {}

    fn count_undelivered(&self, _adjustments: u32) {}
}

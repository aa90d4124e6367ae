//! Admits the remote limits that have a `tolerance` on credit, and charges their owners in batches.
//!
//! [`CreditAccounts`](tollgate_cluster::CreditAccounts) holds the rule. A batch is an ordinary adjustment, followed on the same stream by a peek whose
//! verdict renews the credit. Unlike a read of the counter, a peek says whether the owner is degraded.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::time::sleep_until;
use tollgate_cluster::{
    ADJUSTMENT_WINDOW, Adjustment, AdjustmentEnvelope, ChargeDue, ChargeSource, CreditTerms,
    LimitVerdict, MAX_CREDIT_ACCOUNTS, OwnerResponse,
};
use tollgate_limit::{
    Algorithm, Change, Cost, CounterRequest, DecidedBy, Decider, KeyHash, LimitCheck, Mode, Nanos,
    TokenBucket, Verdict,
};
use tollgate_wire::peer::Route;

use crate::{
    adjustments::backlog::{BacklogRoom, RoutedAdjustment, Stop},
    check::{
        CheckContext, dispatcher::CheckPlan, own_counters::exact_verdict,
        running_check::RunningCheck,
    },
    clock::Clock as _,
    fallback_counters::FALLBACK_BOOT,
    link::{AdjustmentRejected, Attempt, Link, RequestGroup, Response, SentRequest},
    routes::{Routes, Target},
};

/// The longest that an account collects units before it sends them.
const BATCH_DELAY: Nanos = Nanos::from_millis(100);
/// Batches that are due within this time are sent together, so that they share packets.
const COALESCING: Nanos = Nanos::from_millis(10);
/// No check waits for a reading, so it may take much longer than a check's deadline.
const READING_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// The credit of one entry node.
#[derive(Clone, Copy)]
pub(crate) struct Credit<'a>(pub(in crate::check) &'a Arc<CheckContext>);

/// When the accounts send what they owe.
#[derive(Debug, Default)]
pub(super) struct Batches {
    schedule: Mutex<Schedule>,
    is_stopping: AtomicBool,
}

#[derive(Debug, Default)]
struct Schedule {
    /// Each key with the time of its next batch, in that order. It has at most one entry for each account.
    due: VecDeque<(Nanos, KeyHash)>,
    has_task: bool,
}

/// A peek that follows the adjustment `sequence` on `link`.
struct PendingReading {
    link: Arc<Link>,
    sequence: u64,
    request: SentRequest,
}

impl Credit<'_> {
    /// The pipeline's stage. Removes the limits that it admits from `plan`.
    #[inline]
    pub(in crate::check) fn decide(
        self,
        routes: &Routes,
        check: &mut RunningCheck,
        plan: &mut CheckPlan<'_>,
    ) {
        if check.limits.iter().all(|it| it.limit.tolerance().is_none()) {
            return;
        }
        let is_eligible = check.params.may_use_credit
            && check.params.mode == Mode::Consume
            && routes.view.own.is_some()
            && !self.0.readings.batches.is_stopping.load(Ordering::Relaxed)
            && !check.limits.iter().any(|it| it.limit.is_concurrency());
        plan.retain_remote(|owner, limit| {
            let (now, limit_check) = (check.params.now, &check.limits[limit]);
            let owner = owner.filter(|_| is_eligible);
            let Some(verdict) = owner.and_then(|it| self.hold(now, routes, it, limit_check)) else {
                // The owner should know of this node's earlier admissions before it decides.
                self.charge(limit_check.key);
                return true;
            };
            check
                .combiner
                .record_group(ChargeSource::Credit, &[limit], [verdict]);
            false
        });
    }

    fn hold(
        self,
        now: Nanos,
        routes: &Routes,
        owner: &Link,
        limit_check: &LimitCheck,
    ) -> Option<LimitVerdict> {
        let terms = CreditTerms {
            tolerance: limit_check.limit.tolerance()?,
            members: routes.view.placement.members().len(),
            members_since: routes.placement_since,
        };
        let request = limit_check.request();
        if !owner.is_usable()
            || self.is_congested(Some(owner))
            || self.0.local.degradation.cause(now, &request).is_some()
        {
            return None;
        }
        let mut verdict = self.0.readings.credit.hold(now, &request, &terms)?;
        estimate_times(
            &mut verdict,
            &request,
            self.0.local.clock.unix_origin().saturating_add(now),
        );
        Some(LimitVerdict {
            // No process can locate this charge, so a refund must subtract its cost at the owner.
            boot: FALLBACK_BOOT.0,
            ..exact_verdict(&self.0.local, verdict, Decider::Credit)
        })
    }

    /// Batches leave half of each queue to refunds and rollbacks.
    fn is_congested(self, owner: Option<&Link>) -> bool {
        self.0.local.backlog.is_half_full()
            || owner.is_some_and(|it| it.pending_adjustments() >= ADJUSTMENT_WINDOW / 2)
    }

    /// Owes the cost of a check that all its limits have admitted.
    pub(in crate::check) fn commit(self, now: Nanos, key: KeyHash, cost: Cost) {
        match self.0.readings.credit.commit(key, cost) {
            Some(ChargeDue::Now) => self.charge(key),
            Some(ChargeDue::Later) => self.schedule(now, key),
            None => {}
        }
    }

    /// Gives back the cost of a check that another limit has refused.
    pub(in crate::check) fn release(self, key: KeyHash, cost: Cost) {
        self.0.readings.credit.release(key, cost);
    }

    /// Sends what a key owes, and returns whether the owner may still lack some of its charges.
    pub(crate) fn flush(self, key: KeyHash) -> bool {
        let is_undelivered = self.0.readings.credit.has_undelivered(key);
        if is_undelivered {
            self.charge(key);
        }
        is_undelivered
    }

    pub(crate) fn is_full(self) -> bool {
        self.0.readings.credit.count() >= MAX_CREDIT_ACCOUNTS
    }

    fn schedule(self, now: Nanos, key: KeyHash) {
        let mut schedule = self.0.readings.batches.schedule.lock();
        schedule
            .due
            .push_back((now.saturating_add(BATCH_DELAY), key));
        if !std::mem::replace(&mut schedule.has_task, true) {
            let charging = run_schedule(Arc::downgrade(self.0));
            tokio::spawn(
                self.0
                    .local
                    .activity
                    .tasks
                    .watch_for_panic("credit", charging),
            );
        }
    }

    fn charge_due(self, until: Nanos) {
        let mut schedule = self.0.readings.batches.schedule.lock();
        let count = schedule
            .due
            .iter()
            .take_while(|(at, _)| *at <= until)
            .count();
        let keys: Vec<_> = schedule.due.drain(..count).collect();
        drop(schedule);
        for (_, key) in keys {
            self.0.readings.credit.set_scheduled(key, false);
            self.charge(key);
        }
    }

    /// Sends what is owed, and gives no further credit.
    pub(crate) fn stop(self) {
        self.0
            .readings
            .batches
            .is_stopping
            .store(true, Ordering::Relaxed);
        self.charge_due(Nanos::MAX);
    }

    pub(crate) fn has_scheduled_charges(self) -> bool {
        self.0.readings.batches.schedule.lock().has_task
    }

    /// Sends what a key owes, if anything. A request that the caller sends to the owner next arrives after it.
    fn charge(self, key: KeyHash) {
        if !self.0.readings.credit.owes(key) {
            return;
        }
        let (sent_at, routes) = (self.0.local.clock.now(), self.0.routes.load());
        let owner = match self.0.local.target(&routes, key.slot()) {
            Target::Peer(link) => Some(link),
            Target::Local | Target::Unavailable => None,
        };
        let has_room = !self.is_congested(owner.map(Arc::as_ref));
        let Some(mut room) = has_room.then(|| self.0.local.backlog.reserve(1)).flatten() else {
            if self.0.readings.credit.set_scheduled(key, true) {
                self.schedule(sent_at, key);
            }
            return;
        };
        let Some(charge) = self.0.readings.credit.poll_charge(key) else {
            return;
        };
        let delivered = room.freed();
        let sent = self.send(sent_at, owner, charge, room);
        let visible_after = self.0.local.clock.now();
        let reading = sent.and_then(|it| PendingReading::request(sent_at, it, &charge));
        // A weak reference, because the delivery can outlast the node.
        let context = Arc::downgrade(self.0);
        tokio::spawn(async move {
            let response = match reading {
                Some(reading) => reading.receive(sent_at).await,
                None => None,
            };
            delivered.await;
            if let Some(context) = context.upgrade() {
                Credit(&context).handle_delivered(&charge, visible_after, response);
            }
        });
    }

    /// Queues a charge on the link to its owner and returns its sequence number, or else puts it into the backlog.
    fn send(
        self,
        now: Nanos,
        owner: Option<&Arc<Link>>,
        request: CounterRequest,
        room: BacklogRoom,
    ) -> Option<(&Arc<Link>, u64)> {
        let change = Change::Charge;
        let charge = Adjustment { request, change };
        let expires = now.saturating_add(charge.lifetime());
        let envelope = AdjustmentEnvelope::for_any_owner(charge, expires);
        let room = match owner {
            Some(link) => match link.queue_adjustment(now, Stop::Owner, envelope, Some(room)) {
                Ok(sequence) => return Some((link, sequence)),
                Err(AdjustmentRejected(room)) => room?,
            },
            None => room,
        };
        self.0.local.backlog.put(
            Some(room),
            RoutedAdjustment::new(now, Stop::Owner, envelope),
        );
        None
    }

    fn handle_delivered(
        self,
        charge: &CounterRequest,
        visible_after: Nanos,
        response: Option<(OwnerResponse, bool)>,
    ) {
        let Some((response, is_provisional)) = response else {
            let now = self.0.local.clock.now();
            let unread = OwnerResponse {
                sent_at: now,
                received_at: now,
                verdict: None,
            };
            return self.0.readings.credit.handle_charged(charge, now, &unread);
        };
        self.0
            .readings
            .credit
            .handle_charged(charge, visible_after, &response);
        self.0
            .readings
            .cache_excess(&one_unit_of(charge), &response, is_provisional);
        if let Some(verdict) = response.verdict {
            self.0
                .readings
                .usage
                .record_verdict(response.received_at, charge, &verdict);
        }
    }

    /// Runs an adjustment, after the charges that it must not overtake. `verdict_of` gives the counter's new state.
    pub(crate) async fn around_adjustment<T>(
        self,
        request: CounterRequest,
        adjustment: impl Future<Output = T>,
        verdict_of: fn(&T) -> Option<Verdict>,
    ) -> T {
        self.charge(request.key);
        let sent_at = self.0.local.clock.now();
        let result = adjustment.await;
        let response = OwnerResponse {
            sent_at,
            received_at: self.0.local.clock.now(),
            verdict: verdict_of(&result),
        };
        if self.0.readings.credit.handle_adjusted(&request, &response) {
            self.0.readings.forget_refusal(request.key);
        }
        result
    }
}

/// Sends batches when they are due, until none is left.
async fn run_schedule(context: Weak<CheckContext>) {
    while let Some(context) = context.upgrade() {
        let clock = &context.local.clock;
        Credit(&context).charge_due(clock.now().saturating_add(COALESCING));
        let next = {
            let mut schedule = context.readings.batches.schedule.lock();
            schedule.has_task = !schedule.due.is_empty();
            schedule.due.front().map(|(at, _)| clock.instant(*at))
        };
        drop(context);
        let Some(next) = next else { return };
        sleep_until(next).await;
    }
}

impl PendingReading {
    fn request(
        now: Nanos,
        (link, sequence): (&Arc<Link>, u64),
        charge: &CounterRequest,
    ) -> Option<Self> {
        let peek = RequestGroup {
            requests: &[one_unit_of(charge)],
            tenants: &[],
            mode: Mode::Peek,
            is_provisional: false,
        };
        let attempt = Attempt::new(Route::Owner, now.saturating_add(READING_TIMEOUT));
        Some(Self {
            request: link.send(now, peek, attempt)?,
            link: Arc::clone(link),
            sequence,
        })
    }

    /// The response, and whether a provisional charge may have caused a refusal. `None` if it may lack any counts.
    async fn receive(self, sent_at: Nanos) -> Option<(OwnerResponse, bool)> {
        let Ok(Response::Verdicts(received_at, decider, verdicts)) = self.request.response.await
        else {
            return None;
        };
        let is_exact = decider
            .as_ref()
            .is_none_or(|it| it.by == DecidedBy::Owner && !it.degraded);
        let verdict = verdicts.first().copied();
        let response = OwnerResponse {
            sent_at,
            received_at,
            verdict,
        };
        let is_provisional = decider.is_some_and(|it| it.provisional);
        (is_exact && self.link.is_acknowledged(self.sequence)).then_some((response, is_provisional))
    }
}

const fn one_unit_of(charge: &CounterRequest) -> CounterRequest {
    CounterRequest {
        cost: Cost::ONE,
        ..*charge
    }
}

/// Extends the times of a reading by the charge that is being admitted at Unix time `unix`.
fn estimate_times(verdict: &mut Verdict, request: &CounterRequest, unix: Nanos) {
    if let Algorithm::FixedWindow(window) = request.rule.algorithm {
        let (start, end) = window.window_at(unix);
        verdict.charged_slice = start.as_nanos();
        verdict.reset_after = end.saturating_sub(unix);
        verdict.more_after = verdict.reset_after;
    } else if let Algorithm::TokenBucket(bucket) = request.rule.algorithm {
        let time_for =
            |burst| Algorithm::TokenBucket(TokenBucket { burst, ..bucket }).refill_time();
        (verdict.more_after, verdict.reset_after) = (time_for(1), time_for(verdict.used));
    } else if let Algorithm::SlidingWindow(window) = request.rule.algorithm {
        let has_older_charges = verdict.reset_after > Nanos::ZERO;
        // The classic estimate keeps a charge for up to two windows.
        let span = window.window.span();
        verdict.reset_after = if window.is_classic() {
            span.saturating_add(span)
        } else {
            span
        };
        let per_unit = Nanos::new(verdict.reset_after.as_nanos() / verdict.used.max(1));
        verdict.more_after = match has_older_charges {
            true => verdict.more_after.max(per_unit),
            false => verdict.reset_after,
        };
    }
    if verdict.remaining < request.cost.units() {
        verdict.retry_after = Some(verdict.more_after);
    }
}

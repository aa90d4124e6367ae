//! What an entry node has learnt about keys from their owners.
//!
//! | It keeps | In order to | Which is |
//! | --- | --- | --- |
//! | Refusals | Repeat them without asking | Certain |
//! | [Usage](known_usage) | Hold a key to it while its owner is missing | A lower bound |
//! | [Credit] | Admit within a `tolerance` without asking | An upper bound |
//! | Peeks | Ask for the waits of a refused check only now and then | |
//!
//! Every response and every adjustment passes through here, so that the four stay consistent.

mod credit;
pub(super) mod known_usage;
mod probe;

use std::sync::Arc;

use tokio::sync::Notify;
use tollgate_cluster::{
    Adjustment, CacheLookup, CreditAccounts, LastAnswers, NegativeCache, OwnerResponse, PeekBudget,
    PeekId, PeekTurn,
};
use tollgate_limit::{Change, Charge, Cost, CounterRequest, DecidedBy, KeyHash, Nanos, Verdict};
use tollgate_wire::peer::Attribution;

pub(crate) use self::credit::Credit;
pub(super) use self::probe::Probe;
use self::{credit::Batches, known_usage::without_estimate};
use super::running_check::{CheckParams, CounterRequests};
use crate::{link::RequestGroup, lost_slots::LostSlots};

/// Waiting checks are spread over this many lists by key, so a wake-up can be for another key.
const WAIT_LISTS: usize = 64;

#[derive(Debug)]
pub(crate) struct OwnerReadings {
    refusals: NegativeCache,
    usage: LastAnswers,
    credit: CreditAccounts,
    peeks: PeekBudget,
    batches: Batches,
    /// The checks that wait for a probe or a peek.
    waiters: [Notify; WAIT_LISTS],
    lost: Arc<LostSlots>,
}

impl OwnerReadings {
    pub(super) fn new(lost: Arc<LostSlots>) -> Self {
        Self {
            refusals: NegativeCache::new(),
            usage: LastAnswers::new(),
            credit: CreditAccounts::default(),
            peeks: PeekBudget::default(),
            batches: Batches::default(),
            waiters: std::array::from_fn(|_| Notify::new()),
            lost,
        }
    }

    /// Takes in a peer's verdicts. `by` is `None` if the peer decided as owner, with complete counts.
    pub(super) fn handle_response(
        &self,
        now: Nanos,
        params: &CheckParams,
        group: RequestGroup<'_>,
        verdicts: &[Verdict],
        by: Option<&Attribution>,
    ) {
        let is_degraded = by.is_some_and(|it| it.degraded);
        let is_exact = !is_degraded && by.is_none_or(|it| it.by != DecidedBy::Standby);
        let is_provisional = by.is_some_and(|it| it.provisional);
        if is_exact {
            let by_tenant = (!group.tenants.is_empty()).then(|| requests_by_tenant(group));
            let answers = (by_tenant.as_deref().unwrap_or(group.requests), verdicts);
            self.refusals
                .handle_answers(params.now, now, answers, is_provisional);
        }
        for (request, verdict) in group.requests.iter().zip(verdicts) {
            // `known_usage` records the degraded verdicts.
            if !is_degraded {
                let verdict = without_estimate(params, request.cost, *verdict);
                self.usage.record_verdict(now, request, &verdict);
            }
            let response = OwnerResponse {
                sent_at: params.now,
                received_at: now,
                verdict: is_exact.then_some(*verdict),
            };
            if self.credit.handle_forwarded(request, &response) {
                self.cache_excess(request, &response, is_provisional);
            }
        }
    }

    /// Takes in an adjustment. Call it before the adjustment is sent.
    pub(crate) fn handle_adjustment(
        &self,
        now: Nanos,
        Adjustment { request, change }: &Adjustment,
    ) {
        self.forget_refusal(request.key);
        match change {
            Change::Rollback { .. } | Change::Refund | Change::RefundOf { .. } => {
                self.usage.refund(now, request.key, request.cost);
            }
            Change::Charge => self.usage.charge(now, request.key, request.cost),
            Change::Reset => self.usage.forget(request.key),
            Change::Renew { .. } | Change::Failure => {}
        }
    }

    /// Takes in the rollback of a peer's charge, which the remembered usage includes if `is_remembered`.
    pub(super) fn handle_rollback(&self, now: Nanos, charge: &Charge, is_remembered: bool) {
        self.forget_refusal(charge.key);
        if is_remembered {
            self.usage.refund(now, charge.key, charge.cost);
        }
    }

    /// Takes in a counter's state as its owner has given it after an adjustment.
    pub(crate) fn handle_reading(&self, now: Nanos, request: &CounterRequest, verdict: &Verdict) {
        match self.lost.was_lost(now, request.key.slot()) {
            true => self
                .usage
                .record_partial_verdict(now, request, verdict, Cost::ZERO),
            false => self.usage.record_verdict(now, request, verdict),
        }
    }

    /// Takes in a ban that has just begun. A cached refusal would state too short a wait.
    pub(crate) fn handle_ban(&self, now: Nanos, request: &CounterRequest, banned: &Verdict) {
        self.forget_refusal(request.key);
        self.handle_reading(now, request, banned);
    }

    /// Drops a key's cached refusal, which may no longer be true.
    pub(crate) fn forget_refusal(&self, key: KeyHash) {
        self.refusals.forget(key);
        self.waiters(key).notify_waiters();
    }

    /// Like [`forget_refusal`](Self::forget_refusal), unless the refusal tells exactly how many units remain.
    pub(crate) fn forget_inexact_refusal(&self, request: &CounterRequest) {
        self.refusals.forget_inexact(request);
    }

    pub(super) fn forget_usage(&self, key: KeyHash) {
        self.usage.forget(key);
    }

    pub(crate) fn sweep(&self, now: Nanos) {
        self.usage.sweep(now);
        self.refusals.sweep(now);
        self.peeks.sweep(now);
        self.credit.sweep(now);
    }

    /// What is left of the usage in the owner's last answer, and the time of that answer.
    pub(crate) fn last_usage(&self, now: Nanos, key: KeyHash) -> Option<(u64, Nanos)> {
        self.usage.used(now, key).zip(self.usage.answered_at(key))
    }

    #[cfg(test)]
    pub(crate) fn remembered_keys(&self) -> usize {
        self.usage.len()
    }

    pub(crate) fn cached_refusals(&self) -> usize {
        self.refusals.len()
    }

    pub(super) fn refusal(&self, now: Nanos, request: &CounterRequest) -> Option<Verdict> {
        self.refusals.refusal(now, request)
    }

    /// Like [`refusal`](Self::refusal). If that has expired, a check that `may_wait` probes, or waits for the probe.
    #[inline]
    pub(super) fn look_up_refusal(
        &self,
        now: Nanos,
        deadline: Nanos,
        request: &CounterRequest,
        may_wait: bool,
    ) -> CacheLookup {
        match self.refusals.lookup_or_probe(now, deadline, request) {
            // Decline, so that the key's next check becomes the probe.
            CacheLookup::Probe(ticket) if !may_wait => {
                self.refusals.cancel_probe(ticket);
                CacheLookup::Nothing
            }
            CacheLookup::Wait(_) if !may_wait => CacheLookup::Nothing,
            found @ (CacheLookup::Denied(_)
            | CacheLookup::Probe(_)
            | CacheLookup::Wait(_)
            | CacheLookup::Nothing) => found,
        }
    }

    pub(super) fn begin_peek(
        &self,
        now: Nanos,
        deadline: Nanos,
        id: PeekId,
        wait: Nanos,
    ) -> PeekTurn {
        self.peeks.begin(now, deadline, id, wait)
    }

    /// Caches the refusal of a key that is beyond its capacity. The entry's lifetime counts from the response, as the
    /// suspension of credit does. Otherwise the checks of one round trip between the two would wait for the owner.
    fn cache_excess(
        &self,
        request: &CounterRequest,
        response: &OwnerResponse,
        is_provisional: bool,
    ) {
        if let Some(verdict) = response
            .verdict
            .filter(|it| it.used > request.rule.capacity())
        {
            let at = response.received_at;
            self.refusals
                .handle_answers(at, at, (&[*request], &[verdict]), is_provisional);
        }
    }

    fn waiters(&self, key: KeyHash) -> &Notify {
        &self.waiters[usize::try_from(key.low() % (WAIT_LISTS as u64)).unwrap_or(0)]
    }
}

/// The requests under the keys by which their refusals are cached. One tenant's refusal says nothing about another.
fn requests_by_tenant(group: RequestGroup<'_>) -> CounterRequests {
    let mut requests = CounterRequests::from(group.requests);
    for (request, tenant) in requests.iter_mut().zip(group.tenants) {
        request.key = tenant.map_or(request.key, |tenant| tenant.part_of(request.key));
    }
    requests
}

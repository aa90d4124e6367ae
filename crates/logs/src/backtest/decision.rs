//! Decides one logged request in a store, and then reports its response as middleware would.

use tollgate_limit::{
    Change, Counted, CounterRequest, Ending, Limit, Mode, Nanos, Tenant, Tenants, UseCorrection,
    Verdict,
};
use tollgate_store::{Slots, Store};

/// One limit's part of a logged request.
#[derive(Clone, Copy)]
pub(super) struct LoggedCheck<'a> {
    pub(super) limit: &'a Limit,
    /// The index of the limit in its policy.
    pub(super) number: usize,
    pub(super) request: CounterRequest,
    pub(super) tenant: Option<Tenant>,
    /// How the response is reported to this limit. A status in its `statuses` is a failure, and one in its
    /// `refund_statuses` is a success, because that returns the charge.
    pub(super) ending: Option<Ending>,
    /// Set if the response counts only once for its value.
    pub(super) marker: Option<CounterRequest>,
}

/// Returns a verdict for each check.
pub(super) fn decide(store: &Store, now: Nanos, checks: &[LoggedCheck<'_>]) -> Vec<Verdict> {
    let refuses = |check: &LoggedCheck<'_>, verdict: &Verdict| {
        !verdict.is_allowed() && check.request.rule.is_enforced()
    };
    let of_responses = || {
        checks
            .iter()
            .enumerate()
            .filter(|(_, check)| check.limit.counts_responses())
    };
    let peeks = Vec::from_iter(
        of_responses()
            .map(|(index, check)| (index, check, store.decide(now, &check.request, Mode::Peek))),
    );
    // A node asks no other limit after such a refusal.
    let mode = match peeks
        .iter()
        .any(|(_, check, verdict)| refuses(check, verdict))
    {
        true => Mode::Peek,
        false => Mode::Consume,
    };
    let of_requests = || {
        checks
            .iter()
            .filter(|check| !check.limit.counts_responses())
    };
    let requests = Vec::from_iter(of_requests().map(|check| check.request));
    let mut tenants = Tenants::new();
    if checks.iter().any(|check| check.tenant.is_some()) {
        tenants.extend(of_requests().map(|check| check.tenant));
    }
    let mut verdicts = Vec::with_capacity(checks.len());
    store.decide_group(now, &requests, &tenants, mode, Slots::Any, &mut verdicts);
    for (index, _, verdict) in peeks {
        verdicts.insert(index, verdict);
    }
    let decided = || {
        checks
            .iter()
            .zip(&verdicts)
            .filter(|_| mode == Mode::Consume)
    };
    let is_admitted = !decided().any(|(check, verdict)| refuses(check, verdict));
    for (check, verdict) in decided() {
        if let Some(refusal) = check.limit.refusal_to_count(check.request.key, verdict) {
            store.adjust(now, &refusal, Change::Failure);
        }
        if is_admitted && verdict.is_allowed() {
            report(store, now, check, verdict);
        }
    }
    verdicts
}

fn report(store: &Store, now: Nanos, check: &LoggedCheck<'_>, verdict: &Verdict) {
    let (request, change) = match (check.ending, check.limit.counted()) {
        (Some(Ending::Failure), Counted::Failures) => (Some(check.request), Change::Failure),
        (Some(Ending::Success), _) => {
            let key = check.request.key;
            if let Some(tenant) = check.tenant {
                let units = -i64::try_from(check.request.cost.units()).unwrap_or(i64::MAX);
                store.correct_use(now, &UseCorrection { key, tenant, units });
            }
            let (slice, age) = (verdict.charged_slice, Nanos::ZERO);
            (Some(check.request), Change::Rollback { slice, age })
        }
        (Some(Ending::Failure), Counted::Requests) => {
            let is_repeat = |marker| !store.decide(now, &marker, Mode::Consume).is_allowed();
            if check.marker.is_some_and(is_repeat) {
                return;
            }
            let charged = store.decide(now, &check.request, Mode::Consume);
            (check.request.ban_after_report(&charged), Change::Failure)
        }
        (None, _) => return,
    };
    if let Some(request) = request {
        store.adjust(now, &request, change);
    }
}

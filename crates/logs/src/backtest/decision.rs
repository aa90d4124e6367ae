//! Decides one logged request in a store, and then reports its response as middleware would.

use std::iter;

use tollgate_limit::{
    Algorithm, Change, Cost, Counted, CounterRequest, Ending, KeyHash, Limit, Mode, Nanos, Rule,
    SlidingLog, Tenant, Tenants, UseCorrection, Verdict, Window,
};
use tollgate_store::{Slots, Store};

/// Stands for a refusal by a limit that is decided elsewhere. No request fits it, so it never has a counter.
const BLOCK: CounterRequest = CounterRequest {
    key: KeyHash::from_halves(0, 0),
    rule: Rule::new(Algorithm::SlidingLog(SlidingLog {
        limit: 0,
        window: Window::SHORTEST,
    })),
    cost: Cost::ONE,
};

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

/// The kind of limit that refuses a request. Of several, the greatest counts.
///
/// The limits of a request affect each other's counters only through this value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refuser {
    #[default]
    Nothing,
    RequestLimit,
    /// A limit with `statuses`. A node asks no other limit after such a refusal.
    ResponseLimit,
}

impl LoggedCheck<'_> {
    pub(super) fn refuser(&self, verdict: &Verdict) -> Refuser {
        if verdict.is_allowed() || !self.request.rule.is_enforced() {
            Refuser::Nothing
        } else if self.limit.counts_responses() {
            Refuser::ResponseLimit
        } else {
            Refuser::RequestLimit
        }
    }

    /// The keys that the check may write.
    pub(super) fn keys(&self) -> impl Iterator<Item = KeyHash> {
        iter::once(self.request.key).chain(self.marker.map(|marker| marker.key))
    }
}

/// Returns a verdict for each check. `others` is the result of the request's limits that are not in `checks`.
pub(super) fn decide(
    store: &Store,
    now: Nanos,
    checks: &[LoggedCheck<'_>],
    others: Refuser,
) -> Vec<Verdict> {
    let refuses =
        |check: &LoggedCheck<'_>, verdict: &Verdict| check.refuser(verdict) != Refuser::Nothing;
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
    let mode = match others == Refuser::ResponseLimit
        || peeks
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
    let mut requests = Vec::from_iter(of_requests().map(|check| check.request));
    let mut tenants = Tenants::new();
    if checks.iter().any(|check| check.tenant.is_some()) {
        tenants.extend(of_requests().map(|check| check.tenant));
    }
    let request_count = requests.len();
    if others == Refuser::RequestLimit {
        requests.push(BLOCK);
        if !tenants.is_empty() {
            tenants.push(None);
        }
    }
    let mut verdicts = Vec::with_capacity(checks.len() + 1);
    store.decide_group(now, &requests, &tenants, mode, Slots::Any, &mut verdicts);
    verdicts.truncate(request_count);
    for (index, _, verdict) in peeks {
        verdicts.insert(index, verdict);
    }
    let decided = || {
        checks
            .iter()
            .zip(&verdicts)
            .filter(|_| mode == Mode::Consume)
    };
    let is_admitted =
        others == Refuser::Nothing && !decided().any(|(check, verdict)| refuses(check, verdict));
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

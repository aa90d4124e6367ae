//! Warns of limits whose callers do not do their part: see [`Duty`].
//!
//! Each member reports what its own callers have missed and fulfilled. One fulfilment on any member ends a warning.
//!
//! - A receipt does not name its policy, so a report or settlement counts for every limit with the same name and
//!   window.
//! - Reports do not cover a proxy's checks, which have no receipt. Only a refund by attributes ends that warning.
//! - Reservations do not count for `cost_missing`. For `header.content-length`, neither do `GET`, `HEAD` and `OPTIONS`.
//! - A leaving member tells the others which duties it has seen fulfilled, and they remember that for another week. A
//!   crash or a restart of the whole cluster loses that knowledge.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tollgate_api::{ClusterWarning, WarningKind};
use tollgate_config::Settings;
use tollgate_limit::{
    Action, CheckRequest, Counted, DecidedBy, Duty, Ending, Limit, Policies, Receipt, Rule, Subject,
};
use tollgate_node::Node;
use tollgate_wire::peer::health::{HealthSnapshot, MissedDuty};

use super::{Survey, health_snapshot::MAX_ENTRIES, named_warning};

/// The checks that must miss a duty, on all members together.
const MIN_MISSES: u64 = 5;
/// Why a limit on the size of uploads gets no cost, and what to do.
pub(super) const BODY_SIZE_REMEDY: &str = "a proxy's check has no body, so its Content-Length is absent or 0: \
    take the current recipe and write cost = \"header.x-forwarded-content-length\", or use middleware, as Traefik requires";
const NO_RESPONSES: &str = "counts responses, but no caller has reported one with its `statuses`, so it refuses no one; \
    use middleware, or run `tollgate follow` on the proxy's log, and test it with a failing request";
const NO_FAILURES: &str = "counts failures, but its callers report only successes; many forms respond to a wrong password \
    with 200 or a redirect, so try one, and compare its status with `failure_statuses`";
const NO_CHECKS: &str = "waits for failures, but its policy gets no checks; see that the limiter names this policy, and \
    that no earlier route takes its requests";

const NO_REFUNDS: &str = "has `refund_statuses`, but a caller cannot refund, so its failed requests stay charged; \
    a proxy never sees the response, so use middleware, or call /v1/refund";

/// Records a report, a refund or a settlement.
pub(crate) fn record_action(node: &Node, receipt: &Receipt, action: &Action) {
    for item in &receipt.items {
        let duty = match action {
            Action::Report(_) if item.counted == Counted::Failures => Duty::Report,
            Action::Refund => Duty::Report,
            Action::Settle(costs) if !costs.attributes.is_empty() => Duty::SendCost,
            Action::Report(_) | Action::Settle(_) | Action::Release => continue,
        };
        // A receipt does not name its policy.
        for limit in limits(&node.policies()) {
            if limit.name() == item.limit
                && (duty != Duty::Report || expects_refunds(limit))
                && limit.representative_rule().map(Rule::window) == Some(item.charge.rule.window())
            {
                limit.duty(duty).record_met();
                match action {
                    Action::Report(Ending::Success) => {
                        limit.duty(Duty::ReportFailure).record_miss();
                    }
                    Action::Report(Ending::Failure) => limit.duty(Duty::ReportFailure).record_met(),
                    Action::Refund | Action::Settle(_) | Action::Release => {}
                }
            }
        }
    }
}

/// Records a refund without a receipt, with which an application behind a proxy can take back a success.
pub(crate) fn record_refund(node: &Node, request: &CheckRequest<'_>) {
    if let Subject::Policy { name, attributes } = &request.subject
        && let Some(policy) = node.policies().policy(name)
    {
        for limit in policy.limits() {
            if expects_refunds(limit) && limit.matches(attributes) {
                limit.duty(Duty::Report).record_met();
                limit.duty(Duty::Refund).record_met();
            }
        }
    }
}

pub(crate) fn add_to_snapshot(
    policies: &Policies,
    settings: &Settings,
    snapshot: &mut HealthSnapshot,
) {
    let admitted: u64 = limits(policies)
        .map(|limit| limit.tally().allowed(DecidedBy::Owner))
        .sum();
    for limit in limits(policies) {
        if takes_reports(limit) && limit.match_snapshot().unmatched != Some(0) {
            limit.duty(Duty::CheckPolicy).record_met();
        }
        for duty in Duty::ALL {
            let record = limit.duty(duty);
            let checks = weighted_misses(limit, duty, admitted);
            if record.is_met() {
                snapshot.met_duties.push(id(limit, duty));
            } else if checks > 0
                && snapshot.missed_duties.len() < MAX_ENTRIES
                && let Some((kind, message)) = describe(limit, duty, settings)
            {
                snapshot.missed_duties.push(MissedDuty {
                    id: id(limit, duty),
                    checks,
                    policy: limit.policy().to_owned(),
                    warning: (kind.name().to_owned(), message),
                });
            }
        }
    }
}

/// Failures are rare, so their duties need 100 checks instead of [`MIN_MISSES`]. The reporting member scales the
/// count, because duties with different thresholds share this kind of advice.
fn weighted_misses(limit: &Limit, duty: Duty, admitted_by_all_limits: u64) -> u64 {
    let misses = u64::from(limit.duty(duty).misses());
    let scaled = |checks: u64| checks / (u64::from(Duty::MAX_MISSES) / MIN_MISSES);
    match duty {
        Duty::CheckPolicy if !takes_reports(limit) => 0,
        // Two ticks are at least ten minutes apart.
        Duty::CheckPolicy => scaled(admitted_by_all_limits) + misses.saturating_sub(1) * MIN_MISSES,
        Duty::ReportResponse | Duty::ReportFailure => scaled(misses),
        Duty::Acquire
        | Duty::Report
        | Duty::Refund
        | Duty::SendCost
        | Duty::Wait
        | Duty::SendTier
        | Duty::UseStatuses => misses,
    }
}

fn takes_reports(limit: &Limit) -> bool {
    limit.counts_responses() || limit.counted() == Counted::Failures
}

fn expects_refunds(limit: &Limit) -> bool {
    limit.refunds_responses() || limit.counted() == Counted::Failures
}

/// Whether a limit has a duty that this node has not seen fulfilled.
pub(crate) fn has_unmet(policies: &Policies) -> bool {
    limits(policies).any(|limit| {
        let is_unmet = |duty| !limit.duty(duty).is_met();
        (limit.is_concurrency() && is_unmet(Duty::Acquire))
            || takes_reports(limit)
            || limit.refunds_responses()
            || (limit.cost_attributes().next().is_some() && is_unmet(Duty::SendCost))
            || (limit.selecting_attribute().is_some() && is_unmet(Duty::SendTier))
    })
}

/// Takes over what a leaving member has seen fulfilled.
pub(crate) fn adopt(policies: &Policies, leaver: &HealthSnapshot) {
    for limit in limits(policies) {
        for duty in Duty::ALL {
            if leaver.met_duties.contains(&id(limit, duty)) {
                limit.duty(duty).record_met();
            }
        }
    }
}

pub(super) fn unmet(survey: &Survey) -> Vec<ClusterWarning> {
    let snapshots = || survey.snapshots.iter().map(|(_, snapshot)| snapshot);
    let has_all_snapshots = !survey.is_busy && survey.silent.is_empty();
    let mut met = BTreeSet::<u64>::new();
    let mut checks = BTreeMap::<u64, u64>::new();
    for snapshot in snapshots() {
        met.extend(&snapshot.met_duties);
    }
    let mut warned = BTreeSet::new();
    let mut warnings = Vec::new();
    for missed in snapshots().flat_map(|snapshot| &snapshot.missed_duties) {
        let (name, message) = &missed.warning;
        let total = checks.entry(missed.id).or_default();
        *total = total.saturating_add(missed.checks);
        let needed = match WarningKind::from_name(name) {
            Some(WarningKind::DelaysIgnored | WarningKind::SettingsIgnored) => 1,
            // The member whose report is missing may be the one through which the duty is fulfilled.
            _ if !has_all_snapshots || met.contains(&missed.id) => continue,
            // Many checks have no tier, such as anonymous ones.
            Some(WarningKind::TierMissing) => Duty::MAX_MISSES.into(),
            Some(_) | None => MIN_MISSES,
        };
        if *total >= needed && warned.insert(message) {
            warnings.push(ClusterWarning {
                policy: Some(missed.policy.clone()),
                ..named_warning(name, message, &[])
            });
        }
    }
    warnings
}

/// `None` if missing the duty does no harm.
fn describe(limit: &Limit, duty: Duty, settings: &Settings) -> Option<(WarningKind, String)> {
    let (kind, problem) = match duty {
        Duty::UseStatuses => {
            let message = overridden_status(limit.policy(), settings)?;
            return Some((WarningKind::SettingsIgnored, message));
        }
        Duty::Acquire => (
            WarningKind::PermitsNotTaken,
            "limits concurrency, but no caller takes its permits, so the checks that match it pass; proxies \
             cannot take any, so use current middleware, call `permit` or /v1/acquire, or narrow the \
             limit's `match` to the requests that do"
                .to_owned(),
        ),
        Duty::Report | Duty::Refund if limit.refunds_responses() => {
            (WarningKind::FailuresNotReported, NO_REFUNDS.to_owned())
        }
        Duty::Report | Duty::Refund => (
            WarningKind::FailuresNotReported,
            "counts failures, but no caller reports how its requests end, so successes count too; a proxy cannot \
             report, so check these requests in the application, with the middleware's `failure_statuses` or \
             with /v1/report, or count `statuses` and run `tollgate follow`"
                .to_owned(),
        ),
        Duty::ReportResponse => (WarningKind::FailuresNotReported, NO_RESPONSES.to_owned()),
        Duty::ReportFailure => (WarningKind::FailuresNotReported, NO_FAILURES.to_owned()),
        Duty::CheckPolicy => (WarningKind::FailuresNotReported, NO_CHECKS.to_owned()),
        Duty::SendCost => {
            let names = Vec::from_iter(limit.cost_attributes()).join("+");
            let remedy = match limit.charges_body_size() {
                true => BODY_SIZE_REMEDY,
                false => "send the cost, settle it later, or change the limit's `cost`",
            };
            let text = format!("charges nothing for `{names}`, which is 0 or absent in every check; {remedy}");
            (WarningKind::CostMissing, text)
        }
        Duty::Wait => (
            WarningKind::DelaysIgnored,
            "paces requests, but a proxy ignores its delays, so a whole queue passes at once; \
             use middleware, or a `token-bucket` with the burst that the service can take"
                .to_owned(),
        ),
        Duty::SendTier => {
            let text = format!(
                "gives every check its default, because none has `{}`; send that attribute, or change the \
                 limit (a proxy sends only the request's headers, cookies and query)",
                limit.selecting_attribute().unwrap_or_default()
            );
            (WarningKind::TierMissing, text)
        }
    };
    Some((
        kind,
        format!("limit {}/{} {problem}", limit.policy(), limit.name()),
    ))
}

fn overridden_status(policy: &str, settings: &Settings) -> Option<String> {
    let own = settings.of(policy);
    let name = match (own.deny_status.as_u16(), own.undecided_status.as_u16()) {
        (429, 429) => return None,
        (429, _) => "undecided_status",
        _ => "deny_status",
    };
    Some(format!(
        "policy {policy} sets {name}, but a proxy's URL overrides it; with nginx, set the status in the recipe's \
         `return 429` instead, or use middleware"
    ))
}

/// Equal on all members.
fn id(limit: &Limit, duty: Duty) -> u64 {
    limit.counters_id().wrapping_add(duty as u64)
}

fn limits(policies: &Policies) -> impl Iterator<Item = &Arc<Limit>> {
    policies.iter().flat_map(|(_, policy)| policy.limits())
}

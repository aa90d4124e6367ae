//! The operator endpoints that only read: the cluster's traffic, warnings, events and tap, one customer's usage, and
//! the loaded policies.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Query, State},
    response::Response,
};
use http::Uri;
use tollgate_limit::Policy;
use tollgate_wire::peer::TrafficSnapshot;

use super::{keys::AttributeQuery, overrides::json_response};
use crate::{
    duration,
    fault::Fault,
    http::{
        Shared,
        auth::Caller,
        response::{problem::Problem, to_json},
        scope::Scope,
    },
    limiter::Limiter,
    operator::{
        ClusterWarning, Operator, WarningKind,
        cluster_traffic::ClusterTrafficBody,
        policies::PoliciesBody,
        tenants::TenantsBody,
        usage::{Customer, MAX_COUNTERS, UsageBody, candidate_attributes, read_usage},
    },
    tap::TapQuery,
};

const DEFAULT_PERIOD_MS: u32 = 300_000;
/// Every member keeps a tap's query, and compares it with each check.
const MAX_TAP_QUERY_BYTES: usize = 4096;

/// `GET /v1/cluster/traffic?period=`.
pub(super) async fn cluster_traffic<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let scope = caller.scope();
    let body = async {
        let step_ms = period_ms(&uri)? / TrafficSnapshot::STEPS;
        let operator = &shared.operator;
        let now_ms = operator.unix_ms();
        let lag_ms = u32::try_from(now_ms % u64::from(step_ms)).unwrap_or(0);
        let mut gathered = operator.cluster_traffic(step_ms, lag_ms).await;
        for snapshot in gathered.iter_mut().filter_map(|(_, it)| it.as_mut().ok()) {
            restrict(snapshot, scope);
        }
        Ok(to_json(&ClusterTrafficBody::new(
            &gathered,
            now_ms,
            step_ms.into(),
        )))
    };
    json_response(body.await)
}

/// Removes the limits and keys of other policies. The totals stay, because members do not keep them by policy.
fn restrict(snapshot: &mut TrafficSnapshot, scope: Scope<'_>) {
    snapshot.limits.retain(|it| scope.contains(&it.policy));
    snapshot.keys.retain(|it| scope.contains(&it.policy));
    if let Some(shadow) = &mut snapshot.shadow {
        for part in shadow.enforced.iter_mut().chain([&mut shadow.would_refuse]) {
            restrict(part, scope);
        }
    }
    let period = &mut snapshot.period;
    period.refused.retain(|it| scope.contains(&it.key.policy));
    period.remote.retain(|it| scope.contains(&it.policy));
    period.skipped.retain(|it| scope.contains(&it.policy));
}

/// `GET /v1/cluster/warnings`.
pub(super) async fn cluster_warnings<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let mut found = shared.operator.cluster_warnings().await;
    let scope = caller.scope();
    for member in &mut found.members {
        member.policies.retain(|name, _| scope.contains(name));
    }
    found
        .warnings
        .retain(|it| it.policy.as_deref().is_none_or(|name| scope.contains(name)));
    found
        .unmatched
        .retain(|limit| scope.contains(&limit.policy));
    found.advice.retain(|finding| {
        finding
            .policy
            .as_deref()
            .map_or_else(|| scope.is_all(), |name| scope.contains(name))
    });
    found.bans.retain(|ban| scope.contains(&ban.policy));
    found.shadow_bans.retain(|ban| scope.contains(&ban.policy));
    found.pauses.retain(|pause| scope.contains(&pause.policy));
    if !scope.is_all() {
        redact(&mut found.warnings, scope);
    }
    found.scope = scope.0.cloned();
    json_response(Ok(to_json(&found)))
}

/// Hides the texts that could quote any policy, and merges the warnings that then read the same.
fn redact(warnings: &mut Vec<ClusterWarning>, scope: Scope<'_>) {
    let is_of_own_file = |warning: &ClusterWarning| {
        let policies = &warning.file_policies;
        !policies.is_empty() && policies.iter().all(|policy| scope.contains(policy))
    };
    warnings.sort_by_key(|warning| {
        (
            WarningKind::from_name(&warning.kind),
            !is_of_own_file(warning),
        )
    });
    for warning in &mut *warnings {
        let kind = warning.kind.as_str();
        let is_public = WarningKind::from_name(kind).is_some_and(WarningKind::is_public);
        if warning.policy.is_none() && !is_public && !is_of_own_file(warning) {
            warning.message = format!(
                "the cluster reports `{kind}`; a token without `policies` can see the details"
            );
        }
    }
    // The list is ordered by kind.
    warnings.dedup_by(|next, kept| {
        let is_repeated = next.message == kept.message;
        if is_repeated {
            kept.members.append(&mut next.members);
            kept.members.sort_unstable();
            kept.members.dedup();
        }
        is_repeated
    });
}

/// `GET /v1/cluster/tenants`.
pub(super) async fn cluster_tenants<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let snapshots = shared.operator.cluster_tenants().await;
    let body = TenantsBody::new(snapshots, |policy| caller.scope().contains(policy));
    json_response(Ok(to_json(&body)))
}

/// `GET /v1/cluster/events`.
pub(super) async fn cluster_events<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let policies = caller.scope().0.cloned();
    let events = shared.operator.cluster_events(policies).await;
    json_response(Ok(to_json(&events)))
}

/// `GET /v1/cluster/tap?session=&policy=&attr.<name>=&user_agent=&path=`.
pub(super) async fn cluster_tap<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let body = async {
        let query = tap_query(&uri, caller.scope())?;
        Ok(to_json(&shared.operator.cluster_tap(query).await))
    };
    json_response(body.await)
}

fn tap_query(uri: &Uri, scope: Scope<'_>) -> Result<TapQuery, Problem> {
    const EXPECTED: &str =
        "`session`, and optionally `policy`, `attr.<name>`, `user_agent` and `path`";
    if uri.query().map_or(0, str::len) > MAX_TAP_QUERY_BYTES {
        return Err(Fault::new("query", "too long", "at most 4,096 bytes").into());
    }
    let parsed = Query::<Vec<(String, String)>>::try_from_uri(uri);
    let Query(pairs) = parsed.map_err(|error| Fault::new("query", error.to_string(), EXPECTED))?;
    let mut query = TapQuery {
        scope: scope.0.cloned(),
        ..TapQuery::default()
    };
    for (name, value) in pairs {
        match (name.as_str(), name.strip_prefix("attr.")) {
            (_, Some(attribute)) => query.filters.push((attribute.to_owned(), value)),
            ("policy", _) => {
                scope.require(&value)?;
                query.filters.push((name, value));
            }
            ("session", _) => query.session = value,
            ("user_agent", _) => query.user_agent = Some(value),
            ("path", _) => query.path = Some(value),
            _ => {
                return Err(
                    Fault::new(format!("{name:.64}"), "unknown parameter", EXPECTED).into(),
                );
            }
        }
    }
    if query.session.is_empty() {
        return Err(Fault::new(
            "session",
            "missing",
            "a random text, the same in every poll",
        )
        .into());
    }
    Ok(query)
}

/// `GET /v1/usage?policy=&value=&since=&attr.<name>=`.
pub(super) async fn usage<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    const PARAMETERS: &str = "`policy`, `value`, `since` and `attr.<name>`, each at most once";
    let scope = caller.scope();
    let body = async {
        let query = AttributeQuery::parse(&uri, ["policy", "value", "since"], PARAMETERS)?;
        let (operator, loaded) = (&*shared.operator, shared.limiter.policies());
        let mut policies: Vec<_> = loaded
            .iter()
            .filter(|(name, _)| scope.contains(name))
            .collect();
        policies.sort_unstable_by_key(|(name, _)| *name);
        let [policy, value, since] = &query.named;
        let period = since.as_deref().map(duration::parse).transpose();
        let period =
            period.map_err(|it| Fault::new("since", it.to_string(), "a duration, such as `2d`"))?;
        if let Some(wanted) = policy {
            scope.require(wanted)?;
            Problem::unless_decidable(wanted, &*shared.limiter)?;
            scope.require_loaded(wanted, &loaded)?;
            policies.retain(|(name, _)| *name == wanted.as_str());
            if policies.is_empty() {
                return Err(Problem::unknown_policy(wanted, &loaded));
            }
        }
        let mut customers = customers(operator, &policies, &query.attributes, value.as_deref())?;
        if !scope.is_all() {
            for customer in &mut customers {
                customer.restrict_masks(&policies);
            }
        }
        let usage = read_usage(&customers, &policies).await.ok_or_else(|| {
            let problem = format!("more than {MAX_COUNTERS} limits apply");
            Fault::new("policy", problem, "the name of one policy")
        })?;
        let mut body = UsageBody::new(&usage, &customers, operator);
        body.lacks_policy_files = shared.limiter.lacks_policy_files();
        let filters = policies.iter().flat_map(|(name, policy)| {
            let customers = customers.iter();
            customers.filter_map(|customer| customer.history_filter(name, policy))
        });
        let filters = filters.collect();
        body.add_refusals(operator, &loaded, filters, period).await;
        if !scope.is_all() {
            body.redact_shared_blocks();
        }
        Ok(to_json(&body))
    };
    json_response(body.await)
}

/// The customer with these attributes or, if there is a bare value, one for each attribute that it may belong to.
fn customers<'a>(
    operator: &'a dyn Operator,
    policies: &[(&str, &'a Policy)],
    attributes: &'a [(String, String)],
    value: Option<&'a str>,
) -> Result<Vec<Customer<'a>>, Fault> {
    const EXPECTED: &str = "the value of an attribute, such as `42`";
    let given = || Customer::new(operator, attributes).map_err(|it| Fault::attribute("attr", &it));
    match value {
        None if attributes.is_empty() => {
            let expected = "at least one attribute, such as `attr.user=42`, or a `value`";
            Err(Fault::new("attr", "missing", expected))
        }
        None => Ok(vec![given()?]),
        Some("") => Err(Fault::new("value", "empty", EXPECTED)),
        Some(value) => {
            let names = candidate_attributes(policies, value).into_iter();
            let names = names.filter(|name| attributes.iter().all(|(it, _)| it != name));
            let guess = |name| {
                let customer = given()?.guessing(name, value);
                customer.map_err(|error| Fault::new("value", error.to_string(), EXPECTED))
            };
            names.map(guess).collect()
        }
    }
}

/// `GET /v1/policies`.
pub(super) async fn policies<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let loaded = shared.limiter.policies();
    let visible = loaded
        .iter()
        .filter(|(name, _)| caller.scope().contains(name));
    // A generated client cannot send a parameter without a value.
    let has_networks = matches!(uri.query(), Some("networks" | "networks=true"));
    let proxies = has_networks.then_some(&*shared.config.trusted_proxies);
    let mut body = PoliciesBody::new(visible, proxies);
    body.lacks_policy_files = shared.limiter.lacks_policy_files();
    let body = to_json(&body);
    std::future::ready(json_response(Ok(body))).await
}

fn period_ms(uri: &Uri) -> Result<u32, Fault> {
    const EXPECTED: &str = "only `period`, with a duration from 1m to 1h";
    let parsed = Query::<Vec<(String, String)>>::try_from_uri(uri);
    let Query(pairs) = parsed.map_err(|it| Fault::new("query", it.to_string(), EXPECTED))?;
    match pairs.as_slice() {
        [] => Ok(DEFAULT_PERIOD_MS),
        [(name, value)] if name == "period" => {
            let millis = duration::parse(value).ok().map(|it| it.ceil_millis());
            let millis = millis.and_then(|it| u32::try_from(it).ok());
            let millis = millis.filter(|it| (60_000..=3_600_000).contains(it));
            millis.ok_or_else(|| Fault::new("period", "invalid", EXPECTED))
        }
        _ => Err(Fault::new(
            "query",
            "unknown or duplicate parameter",
            EXPECTED,
        )),
    }
}

//! The operator endpoints that only read: the cluster's traffic and warnings, one customer's usage, and the loaded policies.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Query, State},
    response::Response,
};
use http::{Request, StatusCode, Uri};
use tollgate_limit::Policy;
use tollgate_wire::peer::TrafficReport;

use super::{keys::AttributeQuery, overrides::json_response};
use crate::{
    duration,
    fault::Fault,
    http::{
        Shared,
        auth::authorize,
        response::{problem::Problem, to_json},
    },
    limiter::Checker,
    operator::{
        Inspector, Operator,
        cluster_traffic::ClusterTrafficBody,
        policies::PoliciesBody,
        usage::{Customer, MAX_COUNTERS, UsageBody, candidate_attributes, read_usage},
    },
};

const DEFAULT_PERIOD_MS: u32 = 300_000;

/// `GET /v1/cluster/traffic?period=`.
pub(super) async fn cluster_traffic<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let uri = authorize(&shared, &request).map(|()| request.uri().clone());
    let body = async {
        let step_ms = period_ms(&uri?)? / TrafficReport::STEPS;
        let inspector = inspector(&shared)?;
        let now_ms = inspector.unix_ms();
        let lag_ms = u32::try_from(now_ms % u64::from(step_ms)).unwrap_or(0);
        let gathered = inspector.cluster_traffic(step_ms, lag_ms).await;
        Ok(to_json(&ClusterTrafficBody::new(
            &gathered,
            now_ms,
            step_ms.into(),
        )))
    };
    json_response(body.await)
}

/// `GET /v1/cluster/warnings`.
pub(super) async fn cluster_warnings<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let authorized = authorize(&shared, &request);
    let body = async {
        authorized?;
        Ok(to_json(&inspector(&shared)?.cluster_warnings().await))
    };
    json_response(body.await)
}

/// `GET /v1/usage?policy=&value=&attr.<name>=`.
pub(super) async fn usage<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    const PARAMETERS: &str = "`policy`, `value` and `attr.<name>`, each at most once";
    let uri = authorize(&shared, &request).map(|()| request.uri().clone());
    let body = async {
        let query = AttributeQuery::parse(&uri?, ["policy", "value"], PARAMETERS)?;
        let (inspector, loaded) = (inspector(&shared)?, shared.checker.policies());
        let store = shared.operator.overrides().ok_or_else(unsupported)?;
        let mut policies: Vec<_> = loaded.iter().collect();
        policies.sort_unstable_by_key(|(name, _)| *name);
        let [policy, value] = &query.named;
        if let Some(wanted) = policy {
            policies.retain(|(name, _)| *name == wanted.as_str());
            if policies.is_empty() {
                return Err(Problem::unknown_policy(wanted, &loaded));
            }
        }
        let customers = customers(inspector, &policies, &query.attributes, value.as_deref())?;
        let usage = read_usage(&customers, &policies).await.ok_or_else(|| {
            let problem = format!("more than {MAX_COUNTERS} limits apply");
            Fault::new("policy", problem, "the name of one policy")
        })?;
        Ok(to_json(&UsageBody::new(&usage, &customers, store)))
    };
    json_response(body.await)
}

/// The customer with these attributes or, if there is a bare value, one for each attribute that it may belong to.
fn customers<'a>(
    inspector: &'a dyn Inspector,
    policies: &[(&str, &'a Policy)],
    attributes: &'a [(String, String)],
    value: Option<&'a str>,
) -> Result<Vec<Customer<'a>>, Fault> {
    const EXPECTED: &str = "the value of an attribute, such as `42`";
    let given = || Customer::new(inspector, attributes).map_err(|it| Fault::attribute("attr", &it));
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
pub(super) async fn policies<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let body = authorize(&shared, &request);
    let body = body.map(|()| to_json(&PoliciesBody::new(&shared.checker.policies())));
    std::future::ready(json_response(body)).await
}

fn inspector<C, O: Operator>(shared: &Shared<C, O>) -> Result<&dyn Inspector, Problem> {
    shared.operator.inspector().ok_or_else(unsupported)
}

fn unsupported() -> Problem {
    Problem::new(
        StatusCode::NOT_FOUND,
        "this server cannot inspect a cluster",
    )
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

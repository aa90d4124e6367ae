//! Overrides and blocks: `POST /v1/overrides`, `GET /v1/overrides` and `DELETE /v1/overrides/{id}`.
//!
//! To a scoped token, the overrides of other policies do not exist. `body` parses the requests.

mod body;
mod change_warnings;
pub(super) mod removal;

use std::sync::Arc;

use axum::{
    Extension,
    body::Body,
    extract::{Query, State},
    response::Response,
};
use http::{Request, StatusCode, Uri};
use tollgate_limit::{
    DEFAULT_POLICY, Outcome, Override, OverrideChange, OverrideError, OverrideId, OverrideSpec,
    Policies, Reason, SpecError, TierNumber,
};

use super::admin::no_content;
use crate::{
    fault::Fault,
    http::{
        Shared,
        audit::{self, Action, Change},
        auth::Caller,
        endpoint::Endpoint,
        request::{self, IncomingBody},
        response::{
            JSON, WARNING,
            problem::{Problem, boxed},
            respond, to_json,
        },
        scope::Scope,
    },
    limiter::Limiter,
    operator::{
        Operator,
        overrides::{OverrideBody, OverridesBody},
        usage::Customer,
    },
};

/// The most overrides in one request or response, and the default size of a page.
const MAX_PAGE: usize = 1_000;
/// The overrides that are searched between two yields, because checks share the thread.
const SEARCH_STEP: usize = 128;
const EXAMPLE: &str = "a JSON object such as {\"limit\": \"per-user\", \"attributes\": {\"user\": \"a\"}, \"value\": 500}";
const ID: &str = "an override's id, which has 16 hexadecimal digits";

/// `POST /v1/overrides`, with one override or a batch.
pub(super) async fn set<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    request: Request<Body>,
) -> Response {
    let setting = async {
        let operator = &*shared.operator;
        let incoming = IncomingBody::new(request);
        let bytes = request::json_body(shared.body_limits(), incoming, EXAMPLE).await?;
        let json = serde_json::from_slice(&bytes);
        let json = json.map_err(|error| request::not_json(&bytes, &error, EXAMPLE))?;
        body::reject_repeated(&bytes)?;
        let (specs, is_batch) = body::parse(json)?;
        let policies = shared.limiter.policies();
        for spec in &specs {
            require_scope(caller.scope(), spec, &policies)?;
        }
        let changes = change(operator, &caller, &specs).await;
        let changes = changes.map_err(|error| problem(error, is_batch))?;
        let reach = operator.reach_warning();
        let mut overrides = bodies(changes.iter().map(|it| &it.entry).collect(), operator).await;
        for ((body, spec), change) in overrides.iter_mut().zip(&specs).zip(&changes) {
            tokio::task::consume_budget().await;
            body.warnings.extend(spec.credential_warnings(&policies));
            body.warnings.extend(change_warnings::replaced(change));
            body.warnings.extend(reach.map(str::to_owned));
            body.warnings
                .extend(operator.change_warnings(&change.entry));
            let proxies = &shared.config.trusted_proxies;
            body.warnings
                .extend(change_warnings::trusted_proxy(&change.entry, proxies));
            // Finding a ban takes a request to the key's owner, which a batch cannot afford.
            if !is_batch {
                body.warnings
                    .extend(ban_warning(operator, &policies, spec).await);
            }
        }
        Ok(match overrides.as_slice() {
            [only] if !is_batch => to_json(only),
            _ => to_json(&OverridesBody {
                overrides,
                next: None,
            }),
        })
    };
    json_response(setting.await)
}

fn require_scope(scope: Scope<'_>, spec: &OverrideSpec, loaded: &Policies) -> Result<(), Problem> {
    match policy_of(spec) {
        Some(policy) => scope.require_loaded(policy, loaded),
        None => scope.require_all("block in all policies; name a policy"),
    }
}

/// `None` for a block in all policies.
fn policy_of(spec: &OverrideSpec) -> Option<&str> {
    let default = spec.limit.as_ref().map(|_| DEFAULT_POLICY);
    spec.policy.as_deref().or(default)
}

/// Sets overrides, and records that.
async fn change(
    operator: &dyn Operator,
    caller: &Caller,
    specs: &[OverrideSpec],
) -> Result<Vec<OverrideChange>, OverrideError> {
    let result = operator.set_overrides(specs.to_vec()).await;
    for it in result.as_deref().unwrap_or_default() {
        tokio::task::consume_budget().await;
        audit::record(
            operator,
            caller,
            &Change::override_set(it.replaced.as_deref(), &it.entry),
        );
    }
    // Unsaved overrides apply from memory, but the node returns neither their ids nor their masked keys.
    if matches!(result, Err(OverrideError::NotSaved(_))) {
        for spec in specs {
            let value = audit::value_text(spec.limit.as_deref(), spec.value);
            let mut change = Change::new(Action::SetOverride, audit::UNKNOWN, value);
            (change.policy, change.limit) =
                (policy_of(spec).map(str::to_owned), spec.limit.clone());
            audit::record(operator, caller, &change);
        }
    }
    result
}

/// Describes overrides. It yields now and then, because checks share the thread.
async fn bodies(overrides: Vec<&Arc<Override>>, operator: &dyn Operator) -> Vec<OverrideBody> {
    let mut bodies = Vec::new();
    for entry in overrides {
        tokio::task::consume_budget().await;
        bodies.push(OverrideBody::new(entry, operator));
    }
    bodies
}

/// Warns if an override gives a new number to a banned key, because the ban stays.
async fn ban_warning(
    operator: &dyn Operator,
    policies: &Policies,
    spec: &OverrideSpec,
) -> Option<String> {
    let policy = policies.policy(spec.policy.as_deref().unwrap_or(DEFAULT_POLICY))?;
    let limit = policy.limit(spec.limit.as_ref()?)?;
    if spec.value == TierNumber::Unlimited || limit.representative_rule()?.ban.is_none() {
        return None;
    }
    let customer = Customer::new(operator, spec.attributes.as_deref().unwrap_or_default()).ok()?;
    let counter = customer.counter(limit).await.ok()?;
    let verdict = operator.read_identified(counter).await.ok()?.state.verdict;
    (verdict.outcome == Outcome::Refuse(Reason::Banned)).then(|| {
        format!(
            "this key is banned, and a new limit does not lift the ban; a reset does: \
             `tollgate keys reset --limit {}/{}` with the same attributes",
            limit.policy(),
            limit.name()
        )
    })
}

/// `GET /v1/overrides?after=&page_size=`.
pub(super) async fn list<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let listing = async {
        let (operator, (after, size)) = (&*shared.operator, page_query(&uri)?);
        let found = search(operator, after, size + 1, |it| {
            caller.scope().contains_override(it)
        })
        .await;
        let found = found.map_err(|error| problem(error, false))?;
        let page = found.iter().take(size);
        let last = found.get(size - 1).filter(|_| found.len() > size);
        Ok(to_json(&OverridesBody {
            overrides: bodies(page.collect(), operator).await,
            next: last.map(|it| it.id.to_string()),
        }))
    };
    json_response(listing.await)
}

/// `DELETE /v1/overrides/{id}`.
pub(super) async fn remove<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let removing = async {
        let operator = &*shared.operator;
        let id = uri.path().strip_prefix(Endpoint::Override.path());
        let id = id
            .and_then(OverrideId::parse)
            .ok_or_else(|| Fault::new("id", "invalid", ID))?;
        let entry = find(operator, caller.scope(), id).map_err(|it| problem(it, false))?;
        remove_entry(operator, &caller, &entry).await?;
        let mut response = no_content(Ok(()));
        let warning = operator.reach_warning().and_then(|it| it.parse().ok());
        response
            .headers_mut()
            .extend(warning.map(|it| (WARNING, it)));
        Ok(response)
    };
    removing.await.unwrap_or_else(|it| no_content(Err(it)))
}

/// Removes an override, and records that.
async fn remove_entry(
    operator: &dyn Operator,
    caller: &Caller,
    entry: &Override,
) -> Result<(), Problem> {
    let result = operator.remove_override(entry.id).await;
    if matches!(result, Ok(()) | Err(OverrideError::NotSaved(_))) {
        audit::record(operator, caller, &Change::override_removed(entry));
    }
    result.map_err(|it| problem(it, false))
}

fn find(
    operator: &dyn Operator,
    scope: Scope<'_>,
    id: OverrideId,
) -> Result<Arc<Override>, OverrideError> {
    let previous = OverrideId::new(id.number().saturating_sub(1));
    let next = operator.overrides(Some(previous), 1)?.pop();
    next.filter(|it| it.id == id && scope.contains_override(it))
        .ok_or(OverrideError::UnknownId)
}

/// The first `count` selected overrides after an id.
async fn search(
    operator: &dyn Operator,
    mut after: Option<OverrideId>,
    count: usize,
    is_selected: impl Fn(&Override) -> bool,
) -> Result<Vec<Arc<Override>>, OverrideError> {
    let mut found = Vec::new();
    while found.len() < count {
        let page = operator.overrides(after, SEARCH_STEP)?;
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        found.extend(page.into_iter().filter(|it| is_selected(it)));
        tokio::task::yield_now().await;
    }
    found.truncate(count);
    Ok(found)
}

pub(super) fn json_response(result: Result<Vec<u8>, Problem>) -> Response {
    match result {
        Ok(json) => respond(StatusCode::OK, JSON, json),
        Err(problem) => boxed(problem.into_response()),
    }
}

fn page_query(uri: &Uri) -> Result<(Option<OverrideId>, usize), Fault> {
    const PARAMETERS: &str = "`after` and `page_size`, each at most once";
    let parsed = Query::<Vec<(String, String)>>::try_from_uri(uri);
    let Query(pairs) = parsed.map_err(|it| Fault::new("query", it.to_string(), PARAMETERS))?;
    let (mut after, mut size) = (None, None);
    for (name, value) in pairs {
        match name.as_str() {
            "after" if after.is_none() => {
                let id = OverrideId::parse(&value);
                after = Some(id.ok_or_else(|| Fault::new(name, "invalid", ID))?);
            }
            "page_size" if size.is_none() => {
                let number = value.parse().ok().filter(|it| (1..=MAX_PAGE).contains(it));
                let expected = format!("a whole number from 1 to {MAX_PAGE}");
                size = Some(number.ok_or_else(|| Fault::new(name, "invalid", expected))?);
            }
            _ => {
                let name = format!("{name:.64}");
                return Err(Fault::new(name, "unknown or repeated", PARAMETERS));
            }
        }
    }
    Ok((after, size.unwrap_or(MAX_PAGE)))
}

fn problem(error: OverrideError, is_batch: bool) -> Problem {
    let (status, index, error) = match error {
        OverrideError::Invalid { index, error } => (StatusCode::BAD_REQUEST, index, error),
        OverrideError::UnknownTarget { index, error } => (StatusCode::NOT_FOUND, index, error),
        OverrideError::WouldShorten { index } => {
            let field = "for".to_owned();
            let right =
                "its removal first, or --replace (in the API, \"replace\": true)".to_owned();
            (
                StatusCode::CONFLICT,
                index,
                SpecError {
                    field,
                    wrong: error.to_string(),
                    right,
                },
            )
        }
        OverrideError::UnknownId => return Problem::new(StatusCode::NOT_FOUND, error.to_string()),
        OverrideError::Full => {
            return Problem::new(StatusCode::CONFLICT, error.to_string());
        }
        OverrideError::CatchingUp | OverrideError::NotSaved(_) => {
            return Problem::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string());
        }
    };
    let fault = Fault::new(error.field, error.wrong, error.right);
    match is_batch {
        true => Problem::of(status, body::in_batch(index, fault)),
        false => Problem::of(status, fault),
    }
}

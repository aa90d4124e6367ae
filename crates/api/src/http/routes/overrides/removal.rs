//! `POST /v1/overrides/remove`: removes overrides or blocks by id or by key, and responds with what it removed.

use std::sync::Arc;

use axum::{Extension, body::Body, extract::State, response::Response};
use http::{Request, StatusCode};
use tollgate_limit::{Override, OverrideError, OverrideId, Policies};

use super::{bodies, body, find, json_response, problem, remove_entry, search};
use crate::{
    http::{
        Shared,
        auth::Caller,
        request::{self, IncomingBody},
        response::{problem::Problem, to_json},
        scope::Scope,
    },
    limiter::Limiter,
    operator::{Operator, overrides::OverridesBody, usage::Customer},
};

pub(super) const EXAMPLE: &str =
    "a JSON object such as {\"block\": true, \"attributes\": {\"user\": \"a\"}}";

/// Selects the overrides to remove. An absent field selects any.
pub(super) struct Selector {
    pub(super) id: Option<OverrideId>,
    pub(super) is_block: Option<bool>,
    pub(super) policy: Option<String>,
    pub(super) limit: Option<String>,
    /// Empty for the override of all keys. Ignored if there is an `id`.
    pub(super) attributes: Vec<(String, String)>,
}

pub(in crate::http::routes) async fn remove<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    request: Request<Body>,
) -> Response {
    let removing = async {
        let (operator, scope) = (&*shared.operator, caller.scope());
        let incoming = IncomingBody::new(request);
        let bytes = request::json_body(shared.body_limits(), incoming, EXAMPLE).await?;
        let json = serde_json::from_slice(&bytes);
        let json = json.map_err(|error| request::not_json(&bytes, &error, EXAMPLE))?;
        body::reject_repeated(&bytes)?;
        let selector = body::parse_selector(json)?;
        if let Some(policy) = &selector.policy {
            scope.require(policy)?;
        }
        let found = selector
            .search(operator, scope)
            .await
            .map_err(|it| problem(it, false))?;
        let policies = shared.limiter.policies();
        let still_blocked =
            |pairs: &[(String, String)]| remaining_block(operator, &policies, scope, pairs);
        let Some(first) = found.first() else {
            if selector.id.is_some() {
                return Err(problem(OverrideError::UnknownId, false));
            }
            let hint = still_blocked(&selector.attributes);
            let hint = hint.unwrap_or_else(|| "`tollgate overrides list` shows all".to_owned());
            let detail = format!("nothing to remove has exactly these attributes; {hint}");
            return Err(Problem::new(StatusCode::NOT_FOUND, detail));
        };
        if found.iter().any(|it| target(it) != target(first)) {
            let mut targets: Vec<_> = found.iter().map(|it| target(it)).collect();
            targets.sort();
            targets.dedup();
            let detail = format!(
                "this key has several overrides ({}); name one limit with `--limit`, or use `unblock`",
                targets.join(", ")
            );
            return Err(Problem::new(StatusCode::CONFLICT, detail));
        }
        for entry in &found {
            remove_entry(operator, &caller, entry).await?;
        }
        let mut overrides = bodies(found.iter().collect(), operator).await;
        for (body, entry) in overrides.iter_mut().zip(&found) {
            let pairs = entry.attributes.iter();
            let pairs: Vec<_> = pairs
                .map(|it| (it.name.clone(), it.value.clone()))
                .collect();
            body.warnings = Vec::from_iter(operator.reach_warning().map(str::to_owned));
            body.warnings
                .extend(still_blocked(&pairs).filter(|_| entry.is_block()));
        }
        Ok(to_json(&OverridesBody {
            overrides,
            next: None,
        }))
    };
    json_response(removing.await)
}

impl Selector {
    async fn search(
        &self,
        operator: &dyn Operator,
        scope: Scope<'_>,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        if let Some(id) = self.id {
            let found = find(operator, scope, id)?;
            return Ok(Vec::from_iter(self.has_target_of(&found).then_some(found)));
        }
        let is_selected = |it: &Override| {
            scope.contains_override(it)
                && self.has_target_of(it)
                && operator.override_has_attributes(it, &self.attributes)
        };
        search(operator, None, usize::MAX, is_selected).await
    }

    fn has_target_of(&self, entry: &Override) -> bool {
        self.is_block.is_none_or(|it| it == entry.is_block())
            && (self.policy.is_none() || self.policy == entry.policy)
            && (self.limit.is_none() || self.limit == entry.limit)
    }
}

/// `POLICY/LIMIT`, or `a block`.
fn target(entry: &Override) -> String {
    match entry.policy.as_ref().zip(entry.limit.as_ref()) {
        Some((policy, limit)) => format!("{policy}/{limit}"),
        None => "a block".to_owned(),
    }
}

/// Names a block that refuses these attributes, such as one of a larger network.
fn remaining_block(
    operator: &dyn Operator,
    policies: &Policies,
    scope: Scope<'_>,
    pairs: &[(String, String)],
) -> Option<String> {
    let customer = Customer::new(operator, pairs).ok()?;
    let mut all = policies.iter().filter(|(name, _)| scope.contains(name));
    let block =
        all.find_map(|(name, policy)| operator.block_for(name, &customer.as_one_caller(policy)))?;
    if !scope.contains_override(&block) {
        return Some("a block in all policies still refuses this caller".to_owned());
    }
    let attributes = block.attributes.iter();
    let attributes: Vec<_> = attributes
        .map(|it| format!("{}={}", it.name, it.value))
        .collect();
    Some(format!(
        "block {} ({}) still refuses this caller",
        block.id,
        attributes.join(", ")
    ))
}

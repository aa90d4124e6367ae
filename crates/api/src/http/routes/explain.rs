//! `POST /v1/explain`: which limits of a policy apply to a check, and why the others do not.
//!
//! It is as open as a check, because it reveals no counter and none of the values that limits match.

use std::{collections::BTreeSet, sync::Arc};

use axum::{Extension, body::Body, extract::State, response::Response};
use http::{Request, StatusCode};
use ipnet::IpNet;
use tollgate_limit::{Attributes, Call, Limit, Policy};

use super::check::EXAMPLE;
use crate::{
    explain::why_unapplied,
    fault::Fault,
    http::{
        Shared,
        auth::Caller,
        request::{IncomingBody, check::CheckBody, json_body, not_json},
        response::{
            JSON,
            problem::{Problem, boxed},
            respond, to_json,
        },
    },
    limiter::Limiter,
    operator::{
        Operator,
        json::{CountedResponsesBody, ExplanationBody, LimitExplanationBody},
    },
};

pub(super) async fn explain<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    request: Request<Body>,
) -> Response {
    let body = json_body(shared.body_limits(), IncomingBody::new(request), EXAMPLE).await;
    body.and_then(|body| {
        respond_to(
            &*shared.limiter,
            &*shared.operator,
            &shared.config.trusted_proxies,
            &caller,
            &body,
        )
    })
    .unwrap_or_else(|problem| boxed(problem.into_response()))
}

fn respond_to(
    limiter: &impl Limiter,
    operator: &impl Operator,
    trusted_proxies: &[IpNet],
    caller: &Caller,
    body: &[u8],
) -> Result<Response, Problem> {
    let check = CheckBody::read(body).map_err(|error| not_json(body, &error, EXAMPLE))??;
    let attributes = check.attributes().ok_or_else(|| {
        let expected = "`policy` and `attributes`";
        Fault::new("limit", "an inline limit always applies", expected)
    })?;
    let policies = limiter.policies();
    caller.scope().require_loaded(check.policy(), &policies)?;
    let policy = policies
        .policy(check.policy())
        .ok_or_else(|| Problem::unknown_policy(check.policy(), &policies))?;
    let limits = policy.limits().iter();
    let names = attributes.iter().map(|(name, _)| name);
    let block = operator.block_for(check.policy(), attributes);
    let body = ExplanationBody {
        responses: counted_responses(limiter, check.policy(), policy, trusted_proxies),
        blocked_by: block.map(|it| it.id.to_string()),
        limits: limits
            // An exemption that applies is named in the reasons of the other limits.
            .filter(|limit| !limit.exempts())
            .map(|limit| explain_limit(policy, limit, attributes))
            .collect(),
        unused_attributes: names
            .filter(|name| !policy.attributes().iter().any(|used| used == name))
            .map(str::to_owned)
            .collect(),
    };
    Ok(respond(StatusCode::OK, JSON, to_json(&body)))
}

fn counted_responses(
    limiter: &impl Limiter,
    name: &str,
    policy: &Policy,
    trusted_proxies: &[IpNet],
) -> Option<CountedResponsesBody> {
    fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
        Vec::from_iter(BTreeSet::from_iter(items))
    }
    let limits = || {
        policy
            .limits()
            .iter()
            .filter(|limit| limit.counts_responses() || limit.exempts())
    };
    let statuses = |known: &Attributes<'_>| {
        distinct(limits().flat_map(|limit| limit.possible_statuses(known)))
    };
    let mut get = Attributes::new();
    get.insert_proxied("method", "GET");
    // The recipes can refuse with 429 and 503, whatever the policy says.
    let refusals = [
        limiter.deny_status(name),
        limiter.undecided_status(name),
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
    ];
    let header = policy.attribute_rules().client_ip_header.as_deref();
    limits()
        .filter(|limit| limit.counts_responses())
        .filter_map(|limit| Some(limit.representative_rule()?.window().span()))
        .min()
        .map(|shortest_window| CountedResponsesBody {
            statuses: statuses(&Attributes::new()),
            get_statuses: statuses(&get),
            refusal_statuses: distinct(refusals.map(|status| status.as_u16())),
            attributes: distinct(
                limits()
                    .flat_map(|limit| limit.attributes())
                    .map(str::to_owned),
            ),
            key_attributes: distinct(
                limits()
                    .flat_map(|limit| limit.key_parts())
                    .flatten()
                    .cloned(),
            ),
            client_ip_header: header.unwrap_or("x-forwarded-for").to_owned(),
            trusted_proxies: trusted_proxies.iter().map(IpNet::to_string).collect(),
            shortest_window_ms: shortest_window.as_nanos() / 1_000_000,
        })
}

fn explain_limit(
    policy: &Policy,
    limit: &Limit,
    attributes: &Attributes<'_>,
) -> LimitExplanationBody {
    let reason = why_unapplied(policy, limit, attributes, Call::Check);
    LimitExplanationBody {
        name: limit.name().to_owned(),
        applies: reason.is_none(),
        reason,
    }
}

//! The same call over the client protocol, which the Rust middleware uses.

use std::{collections::BTreeMap, sync::Arc};

use http::header;
use tollgate_limit::{CheckError, Cost, Counted, Decision, Limit, Nanos, Policy, Reading, Waiter};
use tollgate_wire::client::{
    Declarations, Fault, FaultKind, HttpRequest, HttpResponse, PartialRequest, Subject, Wait,
};

use super::{DescribedRequest, Fields, Incomplete, Text, respond, start::StartedRequest};
use crate::{
    http::{endpoint::MAX_UNCHECKED, withdrawal::OnClose},
    limiter::Limiter,
    refusal::Complaint,
};

/// A request, its response's status, the fields that it holds, its middleware's declarations, and its wait.
type Call<'a> = (
    &'a HttpRequest<'a>,
    Option<u16>,
    PartialRequest<'a>,
    Declarations<'a>,
    Option<&'a dyn Waiter>,
);

/// Derives the request's attributes and starts its check. `inline` is the subject's limit, if it has one.
/// With a status, the call is the report of a response. After a fault, no check was attempted.
pub(crate) fn start_request(
    limiter: &impl Limiter,
    now: Nanos,
    subject: &Subject<'_>,
    inline: Option<Arc<Limit>>,
    cost: Cost,
    (http, status, partial, declared, waiter): Call<'_>,
) -> Result<StartedRequest, Fault> {
    let mut request = describe(subject, cost, http, status, partial).map_err(bad_request)?;
    request.charged = declared.charged;
    request.renews = declared.renews;
    if http.peer == HttpRequest::NO_PEER {
        replace_peer(limiter, subject, &mut request);
    }
    let reading = Some(Reading::parse(http.reading));
    let started = request.start(limiter, now, inline, reading, (None, waiter));
    let started = started.map_err(|Incomplete(list)| PartialRequest::incomplete(list))?;
    match &started.checked {
        Err(CheckError::UnknownPolicy { name }) if limiter.lacks_policy_files() => {
            return Err(Fault {
                kind: FaultKind::Unavailable,
                field: Some("policy".to_owned()),
                message: format!(
                    "`{name:.64}` is not loaded, and may be in a file that this node rejected"
                ),
            });
        }
        // After a fault, the client reports its count again.
        Err(error) if error.faulty_attribute().is_none() => {}
        // A waiter has many attempts, and its first call has reported the counts.
        _ if matches!(declared.wait, Wait::For(_)) => {}
        Ok(_) | Err(_) => {
            if http.unchecked > 0 {
                let policy = match subject {
                    Subject::Policy { name, .. } => String::from(&**name),
                    Subject::Inline { .. } => String::new(),
                };
                limiter.count_unchecked(http.unchecked.min(MAX_UNCHECKED), &[policy]);
            }
            if let Some(count) = http.undelivered() {
                limiter.count_undelivered(count.min(MAX_UNCHECKED));
            }
        }
    }
    Ok(started)
}

/// Keeps the requests without a peer from sharing one address. A forwarded address counts, as behind a private proxy
/// that is not listed. Without one, limits by address skip the request.
#[cold]
fn replace_peer<'a>(
    limiter: &impl Limiter,
    subject: &'a Subject<'_>,
    request: &mut DescribedRequest<'a>,
) {
    let policies = limiter.policies();
    let policy = policies.policy(request.policy());
    let rules = policy
        .unwrap_or_else(|| Policy::of_inline_limits())
        .attribute_rules();
    let has_no_proxy = (request.fields.trusted_proxies.as_ref()).is_some_and(Vec::is_empty);
    if !has_no_proxy && !request.lines(rules.hops_header()).is_empty() {
        request.fields.peer = Text("127.0.0.1".into());
        // The listed networks still tell which hops are proxies.
        request.fields.trusted_proxies = None;
    } else if let Subject::Inline { limit, key } = subject {
        if key.is_empty() || key.iter().any(|(_, value)| value.is_empty()) {
            request.charged = &limit.name;
        }
    } else {
        request.given.push(("ip".into(), "".into()));
    }
}

/// The response for a decision, or else for the complaint about an invalid request.
pub(crate) fn render_response(
    limiter: &impl Limiter,
    outcome: Result<&Decision, &Complaint>,
    policy: &str,
    accepts_html: bool,
) -> HttpResponse {
    let now = limiter.now();
    let response = respond(
        limiter,
        outcome,
        policy,
        &|| accepts_html,
        now,
        OnClose::default(),
    );
    let (head, body) = response.into_parts();
    let mut headers = String::new();
    for (name, value) in &head.headers {
        if name != header::CONTENT_TYPE {
            headers.extend([
                name.as_str(),
                "\n",
                value.to_str().unwrap_or_default(),
                "\n",
            ]);
        }
    }
    let mut limits = outcome.iter().flat_map(|decision| &decision.limits);
    HttpResponse {
        status: head.status.as_u16(),
        headers,
        refusal: match head.status.is_success() {
            true => String::new(),
            false => String::from_utf8_lossy(&body.into_bytes()).into_owned(),
        },
        counts_failures: limits.any(|check| check.limit.counted() != Counted::Requests),
    }
}

fn bad_request(invalid: crate::fault::Fault) -> Fault {
    Fault {
        kind: FaultKind::BadRequest,
        message: format!("{}; expected: {}", invalid.problem, invalid.expected),
        field: Some(invalid.field),
    }
}

fn describe<'a>(
    subject: &'a Subject<'_>,
    cost: Cost,
    http: &HttpRequest<'a>,
    status: Option<u16>,
    partial: PartialRequest<'a>,
) -> Result<DescribedRequest<'a>, crate::fault::Fault> {
    let text = |text: &'a str| Text(text.into());
    let list = |list: &'a str| list.split_terminator('\n').map(text).collect();
    let (policy, given) = match subject {
        Subject::Policy { name, attributes } => (name.as_ref(), attributes),
        Subject::Inline { key, .. } => ("", key),
    };
    let fields = Fields {
        policy: Some(text(policy)),
        limit: None,
        cost: None,
        peer: text(http.peer),
        method: text(http.method),
        target: text(http.target),
        headers: list(http.headers),
        trusted_proxies: partial.states_proxies.then(|| list(http.trusted_proxies)),
        list: Some(text(partial.fields)),
        attributes: BTreeMap::new(),
        status,
    };
    let request = DescribedRequest::validate(fields)?;
    let given = given
        .iter()
        .map(|(name, value)| (name.into(), value.into()));
    Ok(DescribedRequest {
        cost,
        given: given.collect(),
        ..request
    })
}

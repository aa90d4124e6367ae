//! `ANY /v1/forward-auth/{policy}` and any path below it: decides a client's request on behalf of a
//! reverse proxy.
//!
//! Invariant: nothing in the client's request can cause an error response. Only the URL and the token in the
//! proxy's configuration can.

use std::{borrow::Cow, net::IpAddr};

use axum::extract::Query;
use bytes::Bytes;
use http::{
    HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header, request::Parts,
};
use hyper::body::Body;
use ipnet::IpNet;
use tollgate_limit::{
    Attributes, Call, CheckError, CheckRequest, Cost, DEFAULT_POLICY, Decision, Duty,
    MAX_ATTRIBUTES, Mode, Nanos, NowOrLater, Policy, RECIPE_POLICY, RequestSource, Subject,
    client_address, header_text,
};

use crate::{
    fault::Fault,
    http::{
        HttpConfig,
        auth::{PROXY_TOKEN, authorize_proxy},
        endpoint::Endpoint,
        request::{self, trace_of},
        response::{
            ResponseBody, TEXT,
            decision::{RefusalForm, default_notice, respond_to_proxy},
            notice::show_notice,
            problem::Problem,
        },
        withdrawal::OnClose,
    },
    limiter::{Limiter, submit},
    refusal::{Grounds, Notice, RefusalStyle, accepts_html, complaint},
    tap::Source,
    token::TokenSet,
};

/// With the value `always`, an admitted request's response has a body too. Go's HTTP client pools a connection before
/// it delivers a response without a body, so the next request on it can cancel a check that was already charged.
static BODY: HeaderName = HeaderName::from_static("tollgate-body");

/// The response header that says why a check was rejected.
static REJECTED: HeaderName = HeaderName::from_static("tollgate-rejected");
/// The request header with the status that such a response is to have.
static REJECTED_STATUS: HeaderName = HeaderName::from_static("tollgate-rejected-status");

/// The request headers that can hold the client's path and query, in order of precedence.
const TARGET_HEADERS: [&str; 3] = ["x-forwarded-uri", "x-original-uri", "x-original-url"];

/// Handles a proxy's request, which must present one of `tokens` if they are given. Its body is read and dropped
/// after the decision.
pub(crate) async fn handle<L: Limiter, B: Body<Data = Bytes>>(
    limiter: &L,
    config: &HttpConfig,
    tokens: Option<&TokenSet>,
    peer: Option<IpAddr>,
    request: Request<B>,
    on_close: OnClose<'_>,
) -> Response<ResponseBody> {
    let (head, body) = request.into_parts();
    let result = match AuthUrl::of(&head.uri) {
        Ok(mut url) => {
            url.policy = policy_meant_by(limiter, url.policy);
            let proxied = ProxiedRequest {
                head: &head,
                client_target: url.client_target,
                peer,
                trusted: &config.trusted_proxies,
            };
            match tokens.map(|it| authorize_proxy(it, &head.headers, url.policy)) {
                Some(Err(problem)) => Ok(reject("token", problem, &head)),
                Some(Ok(())) | None => decide(limiter, &url, &proxied, on_close).await,
            }
        }
        Err(fault) => Ok(reject("url", Problem::of_url(fault), &head)),
    };
    let mut response = result.unwrap_or_else(Problem::into_response);
    if !response.status().is_success() {
        // A site may add a cache lifetime to every response for a script, and a browser would then keep the refusal.
        response
            .headers_mut()
            .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    request::discard(body, config.body_timeout).await;
    if head.method == Method::HEAD {
        return response.map(|_| ResponseBody::default());
    }
    response
}

/// Either name of the recipes stands for the other if that is the node's only policy. A recipe and a policy file thus need
/// not change together.
fn policy_meant_by<'u>(limiter: &impl Limiter, name: &'u str) -> &'u str {
    let other = match name {
        DEFAULT_POLICY => RECIPE_POLICY,
        RECIPE_POLICY => DEFAULT_POLICY,
        _ => return name,
    };
    let is_only_policy = limiter.policies().iter().map(|(name, _)| name).eq([other]);
    match is_only_policy && !limiter.lacks_policy_files() {
        true => other,
        false => name,
    }
}

/// The response to a check whose token, policy or URL is wrong. A policy can refuse with any status, so the response
/// also has a header, and the status that the proxy has asked for.
#[cold]
fn reject(cause: &'static str, problem: Problem, head: &Parts) -> Response<ResponseBody> {
    let mut response = problem.into_response();
    let cause = HeaderValue::from_static(cause);
    response.headers_mut().insert(&REJECTED, cause);
    // The last line is the nearest proxy's. An end user may have sent it, so it cannot ask for an admission.
    let wanted = head
        .headers
        .get_all(&REJECTED_STATUS)
        .into_iter()
        .next_back();
    if let Some(status) = wanted.and_then(|it| StatusCode::from_bytes(it.as_bytes()).ok())
        && (300..600).contains(&status.as_u16())
    {
        *response.status_mut() = status;
    }
    response
}

async fn decide<L: Limiter>(
    limiter: &L,
    url: &AuthUrl<'_>,
    proxied: &ProxiedRequest<'_>,
    on_close: OnClose<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    on_close.require_caller()?;
    let statuses = RefusalForm {
        decided: url
            .deny_status
            .unwrap_or_else(|| limiter.deny_status(url.policy)),
        undecided: url
            .undecided_status
            .unwrap_or_else(|| limiter.undecided_status(url.policy)),
        notice: None,
        refusal_message: None,
    };
    let families = limiter.headers(url.policy);
    let notice_for = |grounds: Grounds<'_>, decision: Option<&Decision>| {
        let style = RefusalStyle::of_refusal(limiter.refusal_style(url.policy), grounds, decision)?;
        Some(style.notice(
            grounds,
            proxied.lines("accept").any(|line| accepts_html(&line)),
        ))
    };
    let started_at = limiter.now();
    let (decision, now) = match start_check(limiter, started_at, url, proxied) {
        Ok(NowOrLater::Now(decision)) => (decision, started_at),
        Ok(NowOrLater::Later(decision)) => (decision.await, limiter.now()),
        Err(error) => {
            let Some(complaint) = complaint(&error) else {
                let is_unknown = matches!(error, CheckError::UnknownPolicy { .. });
                let problem = Problem::of_check(error, limiter);
                return match is_unknown {
                    true => Ok(reject("policy", problem, proxied.head)),
                    false => Err(problem),
                };
            };
            // nginx's `auth_request` refuses only with 401 and 403, and takes any other status for a failed check.
            let is_status_fixed =
                url.deny_status.is_some() || matches!(statuses.decided.as_u16(), 401 | 403);
            let mut response = Response::new(ResponseBody::default());
            *response.status_mut() = match is_status_fixed {
                true => statuses.decided,
                false => complaint.status,
            };
            let notice = notice_for(Grounds::Invalid(&complaint.text), None);
            let notice = notice.unwrap_or_else(|| Notice::of_invalid(&complaint.text));
            show_notice(&mut response, notice, &proxied.head.method);
            return Ok(response);
        }
    };
    decision.record_no_follow_up();
    if url.deny_status.and(url.undecided_status).is_some()
        && let Some(check) = decision.limits.first()
    {
        check.limit.duty(Duty::UseStatuses).record_miss();
    }
    let mut response = respond_to_proxy(&decision, families, limiter, now, statuses);
    if let Some(grounds) = Grounds::of(&decision)
        && let Some(notice) =
            notice_for(grounds, Some(&decision)).or_else(|| default_notice(&decision))
    {
        show_notice(&mut response, notice, &proxied.head.method);
    }
    let headers = &proxied.head.headers;
    if decision.is_allowed() && headers.get(&BODY).is_some_and(|it| it == "always") {
        // Not the decision: it has a receipt, and most proxies pass this header on from the end user.
        *response.body_mut() = ResponseBody::new(Bytes::from_static(b"admitted\n"));
        response.headers_mut().insert(header::CONTENT_TYPE, TEXT);
    }
    on_close.keep(started_at, decision);
    Ok(response)
}

fn start_check<L: Limiter>(
    limiter: &L,
    now: Nanos,
    url: &AuthUrl<'_>,
    proxied: &ProxiedRequest<'_>,
) -> Result<NowOrLater<Decision>, CheckError> {
    let policies = limiter.policies();
    let policy = policies.policy(url.policy);
    let wanted = policy.map(|it| wanted_attributes(limiter, it));
    let wanted = wanted.unwrap_or_default();
    let subject = Subject::Policy {
        name: url.policy,
        attributes: policy
            .map(|it| proxied.attributes(it, &wanted))
            .unwrap_or_default(),
    };
    let mut request = CheckRequest::new(subject, Call::Check, Cost::ONE, Mode::Consume);
    request.trace = trace_of(&proxied.head.headers);
    let has_header = |name: &str| proxied.head.headers.contains_key(name);
    submit(limiter, now, &request, || proxied.source(&has_header))
}

/// The attributes of a policy, and those that only a block uses.
pub(super) fn wanted_attributes<'p, L: Limiter>(
    limiter: &L,
    policy: &'p Policy,
) -> Cow<'p, [String]> {
    let mut wanted = Cow::Borrowed(policy.attributes());
    for name in limiter.block_attributes().as_deref().unwrap_or_default() {
        // Every request gets `ip`, so the most common block needs no copy.
        if name != "ip" && !policy.attributes().contains(name) {
            wanted.to_mut().push(name.clone());
        }
    }
    wanted
}

/// The attribute names of a request's first headers and query parameters.
pub(super) fn attribute_names<'h>(
    headers: impl Iterator<Item = &'h str>,
    target: &str,
) -> Vec<String> {
    let headers = headers.map(|it| format!("header.{}", it.to_ascii_lowercase()));
    let query = target.split_once('?').map_or("", |(_, query)| query);
    let parameters = query.split('&').filter_map(|it| it.split_once('='));
    let parameters = parameters.map(|(name, _)| format!("query.{name}"));
    headers.chain(parameters).take(MAX_ATTRIBUTES).collect()
}

const PARAMETERS: &str = "`deny_status` and `undecided_status`, each at most once";
const STATUS: &str = "a status from 400 to 599";

/// The parts of a forward-auth URL.
#[derive(Debug, Default)]
struct AuthUrl<'u> {
    policy: &'u str,
    /// The client's path and query, if the proxy appended them.
    client_target: Option<&'u str>,
    /// Overrides the policy's status for refusals.
    deny_status: Option<StatusCode>,
    /// Overrides the policy's status for undecided checks.
    undecided_status: Option<StatusCode>,
}

impl<'u> AuthUrl<'u> {
    /// Parses the URL of a request to [`Endpoint::ForwardAuth`].
    ///
    /// # Errors
    /// An option is invalid. With a path below the policy, the query is the client's and has no options.
    fn of(uri: &'u Uri) -> Result<Self, Fault> {
        let path_and_query = uri.path_and_query().map_or("", |it| it.as_str());
        let rest = path_and_query
            .strip_prefix(Endpoint::ForwardAuth.path())
            .unwrap_or(path_and_query);
        let (policy, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let mut url = Self {
            policy,
            ..Self::default()
        };
        if rest.starts_with('/') {
            url.client_target = Some(rest);
        } else if !rest.is_empty() {
            url.read_options(uri)?;
        }
        Ok(url)
    }

    fn read_options(&mut self, uri: &Uri) -> Result<(), Fault> {
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|error| Fault::new("query", error.to_string(), PARAMETERS))?;
        for (name, value) in pairs {
            let option = match name.as_str() {
                "deny_status" if self.deny_status.is_none() => &mut self.deny_status,
                "undecided_status" if self.undecided_status.is_none() => &mut self.undecided_status,
                _ => {
                    let short: String = name.chars().take(64).collect();
                    return Err(Fault::new(
                        short,
                        "unknown or repeated parameter",
                        PARAMETERS,
                    ));
                }
            };
            let number = value.parse().ok().filter(|it| (400..=599).contains(it));
            let status = number.and_then(|number| StatusCode::from_u16(number).ok());
            *option = Some(status.ok_or_else(|| Fault::new(name, "invalid status", STATUS))?);
        }
        Ok(())
    }
}

/// Recovers the client's request from the proxy's.
///
/// The caller's forwarding headers always count, because it could pass any address to a check. The policy chooses
/// which headers become attributes, so a client cannot displace one by sending others.
#[derive(Debug)]
struct ProxiedRequest<'r> {
    /// The head of the proxy's request.
    head: &'r Parts,
    /// The client's path and query, if the proxy appended them to the URL.
    client_target: Option<&'r str>,
    /// The proxy's address.
    peer: Option<IpAddr>,
    /// The networks of the proxies before it.
    trusted: &'r [IpNet],
}

impl<'r> ProxiedRequest<'r> {
    fn attributes(&self, policy: &Policy, wanted: &'r [String]) -> Attributes<'r> {
        policy.offer_names(|| {
            let headers = self.head.headers.keys().map(|it| it.as_str());
            attribute_names(headers, &self.target().unwrap_or_default()).into_iter()
        });
        let rules = policy.attribute_rules();
        // Only Envoy appends the target to the URL, and by default it joins lines. Its recipe does not, and says so by
        // also setting the header.
        let source = match self.client_target.is_some() && self.forwarded(&TARGET_HEADERS).is_none()
        {
            true => RequestSource::JoiningProxy,
            false => RequestSource::Proxy,
        };
        let mut attributes = rules.extract_from(source, wanted, |field| {
            let single = match field {
                "ip" => self.ip(policy).map(Cow::Owned),
                "method" => self
                    .forwarded(&["x-forwarded-method", "x-original-method"])
                    .or_else(|| Some(self.head.method.as_str().into())),
                "path" => self.target(),
                "host" => self
                    .forwarded(&["x-forwarded-host"])
                    .or_else(|| Some(self.head.uri.authority()?.as_str().into()))
                    .or_else(|| self.lines("host").next_back()),
                _ => None,
            };
            let header = field.strip_prefix("header.").map(|name| self.lines(name));
            single.into_iter().chain(header.into_iter().flatten())
        });
        if let Some(line) = self.lines(rules.hops_header()).next() {
            attributes.note_hops(&line);
        }
        attributes
    }

    fn source<'s>(&'s self, has_header: &'s dyn Fn(&str) -> bool) -> Source<'s> {
        let headers = &self.head.headers;
        Source {
            has_header,
            call: Endpoint::ForwardAuth.label(),
            user_agent: Some(
                headers
                    .get(header::USER_AGENT)
                    .map_or(b"", HeaderValue::as_bytes),
            ),
            untrusted_proxy: None,
        }
    }

    fn target(&self) -> Option<Cow<'r, str>> {
        self.forwarded(&TARGET_HEADERS)
            .or_else(|| self.client_target.map(Cow::Borrowed))
    }

    fn ip(&self, policy: &Policy) -> Option<String> {
        let header = policy.attribute_rules().hops_header();
        let client = client_address(header, self.lines(header), |hop| self.is_trusted(hop));
        client.or_else(|| Some(self.peer?.to_canonical().to_string()))
    }

    /// The first of these headers that the proxy set. Its last line is the nearest proxy's.
    fn forwarded(&self, names: &[&str]) -> Option<Cow<'r, str>> {
        let mut values = names.iter().filter_map(|name| self.lines(name).next_back());
        values.find(|value| !value.is_empty())
    }

    fn is_trusted(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.trusted
            .iter()
            .any(|network| network.contains(&address))
    }

    fn lines(&self, name: &str) -> impl DoubleEndedIterator<Item = Cow<'r, str>> + use<'r> {
        let is_token = name.eq_ignore_ascii_case(PROXY_TOKEN);
        self.head
            .headers
            .get_all(name)
            .into_iter()
            .filter(move |_| !is_token)
            .map(|line| header_text(line.as_bytes()))
    }
}

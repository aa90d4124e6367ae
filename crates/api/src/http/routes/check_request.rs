//! `POST /v1/check-request`: decides a request that an application's middleware describes. With `status`, it reports
//! that request's response instead.
//!
//! Unlike forward-auth, the call carries the peer and the trusted proxies. The attributes therefore
//! do not depend on which node the middleware reaches, or from which address.
//!
//! Invariant: no value that an end user chooses can cause an error response.

pub(in crate::http) mod client_protocol;
mod fields;
mod start;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    ops::Deref,
    sync::Arc,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use hyper::body::Body;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{json, value::RawValue};
use smallvec::SmallVec;
use tollgate_limit::{
    AttributeRules, Attributes, CheckError, Cost, Decision, Limit, MAX_ATTRIBUTES, Nanos,
    NowOrLater, Policy, Reading, RequestSource, client_address, header_text, is_private,
    parse_address,
};
use tollgate_wire::client::FIELDS_HEADER;

use self::start::{Incomplete, StartedRequest, Terms};
use crate::{
    fault::Fault,
    http::{
        Shared,
        auth::{Caller, PROXY_TOKEN},
        endpoint::Endpoint,
        request::{
            IncomingBody, attributes::canonical, check::blame_algorithm, field, inline,
            json::Value, json_body, not_parsed,
        },
        response::{
            ResponseBody,
            decision::respond_to_middleware,
            problem::{PROBLEM_JSON, Problem},
        },
        wait::{MAX_WAITING_BODY, Next, Patience},
        withdrawal::OnClose,
    },
    limiter::Limiter,
    refusal::{Complaint, Grounds, Notice, RefusalStyle, accepts_html, complaint},
    tap::Source,
};

/// The response header that lists the parts of a request that its check reads.
pub(crate) static FIELDS: HeaderName = HeaderName::from_static(FIELDS_HEADER);
/// The response header that lists the reports for which limits wait. In a call, it announces support for refunds.
pub(crate) static REPORT: HeaderName = HeaderName::from_static("tollgate-report");
const EXAMPLE: &str =
    "a JSON object such as {\"peer\": \"203.0.113.7\", \"method\": \"GET\", \"target\": \"/\"}";
/// The request header in which middleware says how its framework reads requests.
static READING: HeaderName = HeaderName::from_static("tollgate-reading");
/// The request header with the limits that another limiter has applied to the same request.
static CHARGED: HeaderName = HeaderName::from_static("tollgate-charged");
/// The response header that invites middleware to wait.
static WAIT: HeaderName = HeaderName::from_static("tollgate-wait");
const MAX_TRUSTED_PROXIES: usize = 256;
const NETWORKS: &str = "up to 256 addresses or networks, such as \"10.0.0.0/8\"";

/// What middleware says about itself in the headers of its call.
#[derive(Debug)]
pub(crate) struct Middleware {
    /// How its framework reads requests.
    reading: Option<Reading>,
    reads_refunds: bool,
    charged: Option<HeaderValue>,
}

impl Middleware {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let reading = headers.get(&READING);
        Self {
            reading: reading.map(|value| Reading::parse(&header_text(value.as_bytes()))),
            reads_refunds: headers.get(&REPORT).is_some_and(|value| value == "refund"),
            charged: headers.get(&CHARGED).cloned(),
        }
    }
}

pub(in crate::http) async fn decide<L: Limiter, O, B: Body<Data = Bytes>>(
    shared: &Shared<L, O>,
    caller: Caller,
    middleware: Middleware,
    incoming: IncomingBody<B>,
    on_close: OnClose<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let limiter = &*shared.limiter;
    let (trace, support) = (incoming.trace, incoming.support);
    let (body, patience) = read_call(shared, incoming).await?;
    let charged = middleware.charged.as_ref().and_then(|it| it.to_str().ok());
    let request = DescribedRequest {
        charged: charged.unwrap_or_default(),
        renews: support.lease,
        ..DescribedRequest::parse(&body)?
    };
    let name = request.policy();
    caller.scope().require(name)?;
    let mut wait = limiter.waiters().begin(limiter.now(), patience);
    let inline = request.inline_limit(limiter)?;
    let is_browser = || request.accepts_html();
    let mut has_waited = false;
    let (decision, now, wanted_reports, fields) = loop {
        on_close.require_caller()?;
        let mut now = wait.now();
        let terms: Terms<'_> = (trace, Some(&wait));
        let started = request.start(limiter, now, inline.clone(), middleware.reading, terms);
        let StartedRequest {
            checked,
            wanted_reports,
            fields,
        } = match started {
            Ok(started) => started,
            Err(Incomplete(list)) => return Ok(ask_for_fields(list)),
        };
        let decision = match checked {
            Ok(NowOrLater::Now(decision)) => decision,
            Ok(NowOrLater::Later(decision)) => {
                let decision = decision.await;
                now = limiter.now();
                decision
            }
            Err(error) => {
                let complaint = complaint_about(limiter, error, inline.is_some())?;
                let refusal = respond(limiter, Err(&complaint), name, &is_browser, now, on_close);
                return Ok(with_fields(refusal, fields));
            }
        };
        if !has_waited && !decision.will_be_retried() {
            break (decision, now, wanted_reports, fields);
        }
        has_waited = true;
        // Boxed, so that the future of every other check stays small.
        match Box::pin(wait.next(limiter, decision, on_close)).await {
            Next::Respond(decision) => break (decision, now, wanted_reports, fields),
            Next::Invite(longest) => return Ok(invite(longest)),
            Next::Retry => {}
        }
    };
    let mut response = respond(limiter, Ok(&decision), name, &is_browser, now, on_close);
    if let Some(wanted) = wanted_reports.into_header(&decision, middleware.reads_refunds) {
        response.headers_mut().insert(&REPORT, wanted);
    }
    if request.fields.status.is_none() {
        on_close.keep(wait.now(), decision);
    }
    Ok(with_fields(response, fields))
}

/// Returns the body of a call, and how long its check can wait.
async fn read_call<L: Limiter, O, B: Body<Data = Bytes>>(
    shared: &Shared<L, O>,
    incoming: IncomingBody<B>,
) -> Result<(Bytes, Patience), Problem> {
    let support = incoming.support;
    let invited_for = incoming.wait?.longest(shared.config.max_wait);
    let mut body = json_body(shared.body_limits(), incoming, EXAMPLE).await?;
    let patience = match invited_for {
        _ if body.len() > MAX_WAITING_BODY => Patience::Short,
        Some(longest) => {
            // Waiters hold none of the buffers that bodies are read into.
            body = Bytes::copy_from_slice(&body);
            Patience::Invited(longest)
        }
        None if support.wait => Patience::Invitable,
        None => Patience::Short,
    };
    Ok((body, patience))
}

/// The complaint for the end user, or else the problem for the middleware.
fn complaint_about(
    limiter: &impl Limiter,
    error: CheckError,
    is_inline: bool,
) -> Result<Complaint, Problem> {
    match complaint(&error) {
        Some(complaint) => Ok(complaint),
        None if is_inline => Err(Problem::of_check(blame_algorithm(error), limiter)),
        None => Err(Problem::of_check(error, limiter)),
    }
}

fn ask_for_fields(list: String) -> Response<ResponseBody> {
    let detail = "nothing was charged; repeat the check with the fields in `Tollgate-Fields`";
    let problem = Problem::new(StatusCode::PRECONDITION_REQUIRED, detail);
    with_fields(problem.into_response(), list.try_into().ok())
}

fn invite(longest: Nanos) -> Response<ResponseBody> {
    let detail =
        "nothing was charged; repeat the check alone, with `Tollgate-Wait` as `max_wait_ms`";
    let mut response = Problem::new(StatusCode::PRECONDITION_REQUIRED, detail).into_response();
    response
        .headers_mut()
        .insert(&WAIT, longest.ceil_millis().into());
    response
}

fn with_fields(
    mut response: Response<ResponseBody>,
    list: Option<HeaderValue>,
) -> Response<ResponseBody> {
    if let Some(list) = list {
        response.headers_mut().insert(&FIELDS, list);
    }
    response
}

/// The response for a decision, or else for the complaint about an invalid request.
#[inline]
fn respond<L: Limiter>(
    limiter: &L,
    outcome: Result<&Decision, &Complaint>,
    policy: &str,
    is_browser: &dyn Fn() -> bool,
    now: Nanos,
    on_close: OnClose<'_>,
) -> Response<ResponseBody> {
    let grounds = outcome.map_or_else(|it| Some(Grounds::Invalid(&it.text)), Grounds::of);
    let notice = grounds.and_then(|grounds| {
        let style = RefusalStyle::of_refusal(limiter.refusal_style(policy), grounds, outcome.ok());
        Some(style?.notice(grounds, is_browser()))
    });
    match outcome {
        Ok(decision) => {
            respond_to_middleware(decision, policy, limiter, now, on_close, notice.as_ref())
        }
        Err(complaint) => refuse(complaint, notice),
    }
}

/// Refuses a request for an attribute that the end user omitted or malformed. The body is a decision's, because an error
/// would blame the application.
fn refuse(complaint: &Complaint, notice: Option<Notice>) -> Response<ResponseBody> {
    let notice = notice.unwrap_or_else(|| Notice::of_invalid(&complaint.text));
    let mut body = json!({
        "allowed": false,
        "reason": notice.error,
        "error": notice.error,
        "message": notice.message,
        "limits": [],
    });
    if let Some(page) = notice.page {
        body["page"] = page.into();
    }
    let mut response = Response::new(ResponseBody::new(body.to_string().into()));
    *response.status_mut() = complaint.status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, PROBLEM_JSON);
    response
}

/// A JSON string, which is borrowed from the body unless it has escapes.
#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// The body as it is written.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, bound = "Value<'a>: Deserialize<'de>")]
struct Fields<'a> {
    policy: Option<Text<'a>>,
    #[serde(borrow)]
    limit: Option<&'a RawValue>,
    cost: Option<Value<'a>>,
    peer: Text<'a>,
    method: Text<'a>,
    target: Text<'a>,
    /// Names and values in turn.
    #[serde(default)]
    headers: Vec<Text<'a>>,
    /// An empty list says that there is no proxy.
    trusted_proxies: Option<Vec<Text<'a>>>,
    #[serde(default)]
    attributes: BTreeMap<Text<'a>, Value<'a>>,
    status: Option<u16>,
    /// The parts of the request that the description holds; see [`fields`].
    #[serde(rename = "fields")]
    list: Option<Text<'a>>,
}

/// A validated description of the end user's request.
#[derive(Debug)]
struct DescribedRequest<'a> {
    fields: Fields<'a>,
    cost: Cost,
    trusted: Vec<IpNet>,
    /// The application's own attributes, which replace derived ones.
    given: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// The names of the limits that another limiter has applied to this request, separated by spaces.
    charged: &'a str,
    /// Whether the middleware renews its permits.
    renews: bool,
}

impl<'a> DescribedRequest<'a> {
    fn parse(body: &'a [u8]) -> Result<Self, Problem> {
        // Validating UTF-8 once is faster than validating each string.
        let parsed = match std::str::from_utf8(body) {
            Ok(text) => serde_json::from_str(text),
            Err(_) => serde_json::from_slice(body),
        };
        let fields: Fields<'a> = parsed.map_err(|error| not_parsed(body, &error, EXAMPLE))?;
        Ok(Self::validate(fields)?)
    }

    #[inline]
    fn validate(mut fields: Fields<'a>) -> Result<Self, Fault> {
        for (field, value) in [("peer", &fields.peer), ("method", &fields.method)] {
            if value.is_empty() {
                return Err(Fault::new(field, "empty", "a non-empty string"));
            }
        }
        if !fields.headers.len().is_multiple_of(2) {
            let expected = "names and values in turn";
            return Err(Fault::new("headers", "a name has no value", expected));
        }
        let trusted = fields.trusted_proxies.as_deref().unwrap_or_default();
        if trusted.len() > MAX_TRUSTED_PROXIES {
            return Err(Fault::new("trusted_proxies", "too many networks", NETWORKS));
        }
        if fields.attributes.len() > MAX_ATTRIBUTES {
            return Err(Fault::new(
                "attributes",
                "too many",
                "at most 64 attributes",
            ));
        }
        if fields.policy.is_some() && fields.limit.is_some() {
            let problem = "cannot be combined with `limit`";
            return Err(Fault::new("policy", problem, "either `policy` or `limit`"));
        }
        if fields
            .status
            .is_some_and(|status| !(100..600).contains(&status) || fields.limit.is_some())
        {
            return Err(Fault::new(
                "status",
                "cannot be reported",
                "a status from 100 to 599, and no inline `limit`",
            ));
        }
        let cost = fields.cost.as_ref().map_or(Ok(Cost::ONE), field::cost)?;
        let trusted = trusted.iter().map(|it| network(it));
        let trusted = trusted.collect::<Result<_, _>>()?;
        let mut given = Vec::new();
        for (Text(name), value) in std::mem::take(&mut fields.attributes) {
            let value = canonical(value).map_err(|(problem, expected)| {
                Fault::new(format!("attributes.{name:.64}"), problem, expected)
            })?;
            given.push((name, value));
        }
        Ok(Self {
            fields,
            cost,
            trusted,
            given,
            charged: "",
            renews: false,
        })
    }

    /// The policy that selects the response's statuses and headers; empty for an inline limit.
    fn policy(&self) -> &str {
        match (&self.fields.policy, self.fields.limit) {
            (Some(name), _) => name,
            (None, Some(_)) => "",
            (None, None) => "default",
        }
    }

    fn inline_limit(&self, limiter: &impl Limiter) -> Result<Option<Arc<Limit>>, Problem> {
        let Some(limit) = self.fields.limit else {
            return Ok(None);
        };
        let key = self.inline_key();
        let spec = inline::parse(limit, key.iter().map(|(name, _)| name.to_owned()).collect())?;
        let compiled = limiter.inline_limit(spec);
        // An end user may choose the attributes, and an error in `limit` would admit the request.
        if let Err(CheckError::Spec(error)) = &compiled
            && error.field == "key"
        {
            return Err(Fault::new("attributes", &error.wrong, error.right.clone()).into());
        }
        Ok(Some(compiled?))
    }

    fn accepts_html(&self) -> bool {
        self.lines("accept").iter().any(|line| accepts_html(line))
    }

    fn source<'s>(&'s self, has_header: &'s dyn Fn(&str) -> bool) -> Source<'s> {
        let (pairs, _) = self.fields.headers.as_chunks();
        let header = |wanted| {
            pairs
                .iter()
                .find(|[name, _]| name.eq_ignore_ascii_case(wanted))
        };
        let proxy = header("x-forwarded-for").and_then(|_| parse_address(&self.fields.peer));
        Source {
            has_header,
            call: Endpoint::CheckRequest.label(),
            user_agent: Some(header("user-agent").map_or(b"", |[_, value]| value.as_bytes())),
            untrusted_proxy: proxy.filter(|peer| !self.is_proxy(*peer)),
        }
    }

    /// Whether a peer may name the end user's address.
    fn is_proxy(&self, peer: IpAddr) -> bool {
        match self.fields.trusted_proxies {
            Some(_) => self.trusted.iter().any(|it| it.contains(&peer)),
            None => is_private(peer),
        }
    }

    /// The peer, if its forwarding header gives the address only because it is private and there is no list.
    fn unlisted_proxy(&self, rules: &AttributeRules) -> Option<IpAddr> {
        if self.fields.trusted_proxies.is_some() || self.lines(rules.hops_header()).is_empty() {
            return None;
        }
        let is_replaced = self.given.iter().any(|(name, _)| name == "ip");
        parse_address(&self.fields.peer).filter(|peer| is_private(*peer) && !is_replaced)
    }

    /// The key of an inline limit: the application's attributes. If it gave none, or one is empty as for an anonymous
    /// visitor, the key also has the client's address.
    fn inline_key(&self) -> Attributes<'_> {
        let mut key = Attributes::new();
        for (name, value) in self.given.iter().filter(|(_, value)| !value.is_empty()) {
            key.insert_proxied(name.as_ref(), value.as_ref());
        }
        if self.given.is_empty() || self.given.iter().any(|(_, value)| value.is_empty()) {
            key.insert_proxied("ip", self.ip(&AttributeRules::default()));
        }
        key
    }

    fn attributes<'r>(
        &'r self,
        policy: &Policy,
        reading: Option<Reading>,
        wanted: &'r [String],
    ) -> Attributes<'r> {
        policy.offer_names(|| {
            let headers = self.fields.headers.iter().step_by(2).map(|it| &**it);
            let given = self.given.iter().map(|(name, _)| name.to_string());
            given.chain(super::forward_auth::attribute_names(
                headers,
                &self.fields.target,
            ))
        });
        let rules = policy.attribute_rules();
        let source = RequestSource::Server(reading);
        let mut attributes = rules.extract_from(source, wanted, |field| {
            let header = field.strip_prefix("header.");
            let is_field = |name: &str| {
                name == field || (header.is_some() && name.eq_ignore_ascii_case(field))
            };
            let given = self.given.iter().find(|(name, _)| is_field(name));
            let (single, header) = match (given, field) {
                (Some((_, value)), _) => (Some(Cow::Borrowed(value.as_ref())), None),
                (None, "ip") => (Some(self.ip(rules)), None),
                (None, "method") => (Some(Cow::Borrowed(&*self.fields.method)), None),
                (None, "path") => (Some(decode(&self.fields.target)), None),
                (None, "host") => (None, Some("host")),
                (None, _) => (None, header),
            };
            header.map_or_else(|| single.into_iter().collect(), |name| self.lines(name))
        });
        if let Some(line) = self.lines(rules.hops_header()).first() {
            attributes.note_hops(line);
        }
        attributes
    }

    /// A peer that is not an address, such as a test client's name, counts as written.
    fn ip(&self, rules: &AttributeRules) -> Cow<'_, str> {
        let written = &*self.fields.peer;
        let Some(peer) = parse_address(written) else {
            return written.into();
        };
        let is_trusted = |address: IpAddr| self.trusted.iter().any(|it| it.contains(&address));
        let header = rules.hops_header();
        // Without a list, no hop is trusted, so the last one counts. A private one may be the end user's own.
        let forwarded = self.is_proxy(peer).then(|| self.lines(header));
        match forwarded.and_then(|lines| client_address(header, lines, is_trusted)) {
            Some(client) => client.into(),
            // A bare IPv4 address has only one spelling.
            None if written.parse::<Ipv4Addr>().is_ok() => written.into(),
            None => peer.to_string().into(),
        }
    }

    fn lines(&self, header: &str) -> SmallVec<Cow<'_, str>, 1> {
        let (pairs, _) = self.fields.headers.as_chunks();
        pairs
            .iter()
            .filter(|[name, _]| {
                name.eq_ignore_ascii_case(header) && !name.eq_ignore_ascii_case(PROXY_TOKEN)
            })
            .map(|[_, value]| decode(value))
            .collect()
    }
}

fn network(text: &str) -> Result<IpNet, Fault> {
    let network = text.parse().ok();
    let network = network.or_else(|| parse_address(text).map(IpNet::from));
    network.ok_or_else(|| {
        let problem = format!("`{text:.64}` is not a network");
        Fault::new("trusted_proxies", problem, NETWORKS)
    })
}

/// Reads characters up to U+00FF as bytes, and decodes those as forward-auth decodes a header. A string with a
/// higher character has been decoded already.
fn decode(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return Cow::Borrowed(text);
    }
    let bytes: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
    bytes.map_or(Cow::Borrowed(text), |bytes| {
        Cow::Owned(header_text(&bytes).into_owned())
    })
}

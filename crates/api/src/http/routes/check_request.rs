//! `POST /v1/check-request`: decides a request that an application's middleware describes. With `status`, it reports
//! that request's response instead.
//!
//! Unlike forward-auth, the call carries the peer and the trusted proxies. The attributes therefore
//! do not depend on which node the middleware reaches, or from which address.
//!
//! Invariant: no value that the end user chooses can cause an error response.

mod client_protocol;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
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
    AttributeRules, Attributes, CallKind, CheckError, CheckOptions, Checking, Cost, Counted,
    DecidedCheck, Limit, MAX_ATTRIBUTES, Mode, Nanos, Policy, Question, Reading, Subject,
    TraceContext, client_address, header_text, parse_address,
};

use crate::{
    endpoint::Endpoint,
    fault::Fault,
    http::{
        Shared,
        auth::{Caller, PROXY_TOKEN},
        request::{
            IncomingBody, attributes::canonical, check::blame_algorithm, field, inline,
            json::Value, json_body, not_json,
        },
        response::{
            ResponseBody, WARNING,
            decision::respond_to_middleware,
            problem::{PROBLEM_JSON, Problem},
        },
        withdrawal::OnClose,
    },
    limiter::Checker,
    refunds::RefundSupport,
    refusal::{Grounds, Notice, RefusalStyle, accepts_html},
    request_checker::{REPORT, StartedRequest},
    tap::Source,
};

const EXAMPLE: &str =
    "a JSON object such as {\"peer\": \"203.0.113.7\", \"method\": \"GET\", \"target\": \"/\"}";
/// The request header in which middleware says how its framework reads requests.
static READING: HeaderName = HeaderName::from_static("tollgate-reading");
const MAX_TRUSTED_PROXIES: usize = 256;
const NETWORKS: &str = "up to 256 addresses or networks, such as \"10.0.0.0/8\"";

/// What middleware says about itself in the headers of its call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Middleware {
    /// How its framework reads requests.
    reading: Option<Reading>,
    reads_refunds: bool,
}

impl Middleware {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let reading = headers.get(&READING);
        Self {
            reading: reading.map(|value| Reading::parse(&header_text(value.as_bytes()))),
            reads_refunds: headers.get(&REPORT).is_some_and(|value| value == "refund"),
        }
    }
}

pub(in crate::http) async fn decide<C: Checker, O, B: Body<Data = Bytes>>(
    shared: &Shared<C, O>,
    caller: Caller,
    middleware: Middleware,
    incoming: IncomingBody<B>,
    on_close: OnClose<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let checker = &*shared.checker;
    let trace = incoming.trace;
    let body = json_body(shared.body_limits(), incoming, EXAMPLE).await?;
    let request = DescribedRequest::parse(&body)?;
    let name = request.policy();
    caller.scope().require(name)?;
    on_close.require_caller()?;
    let mut now = checker.now();
    let started_at = now;
    let started = if let Some(limit) = request.fields.limit {
        let key = request.inline_key();
        let spec = inline::parse(limit, key.iter().map(|(name, _)| name.to_owned()).collect())?;
        let checked = request.start_inline(checker, now, checker.inline_limit(spec)?, trace);
        checked.map_err(blame_algorithm).into()
    } else {
        request.start(checker, now, middleware.reading, trace)
    };
    let is_browser = || request.accepts_html();
    let decision = match started.checked {
        Ok(Checking::Now(decision)) => decision,
        Ok(Checking::Later(decision)) => {
            let decision = decision.await;
            now = checker.now();
            decision
        }
        Err(error) => {
            return match error.faulty_attribute() {
                Some(attribute) => Ok(respond(
                    checker,
                    Err(attribute),
                    name,
                    &is_browser,
                    now,
                    on_close,
                )),
                None => Err(Problem::of_check(error, checker)),
            };
        }
    };
    let mut response = respond(checker, Ok(&decision), name, &is_browser, now, on_close);
    let support = RefundSupport {
        reads_entries: middleware.reads_refunds,
    };
    if let Some(wanted) = support.add_entries(&decision, started.wanted_reports) {
        response.headers_mut().insert(&REPORT, wanted);
    }
    if let Some(warning) = started.warning {
        response.headers_mut().insert(WARNING, warning);
    }
    if request.fields.status.is_none() {
        on_close.keep(started_at, decision);
    }
    Ok(response)
}

/// The response for a decision, or else for the name of an invalid attribute.
#[inline]
fn respond<C: Checker>(
    checker: &C,
    outcome: Result<&DecidedCheck, &str>,
    policy: &str,
    is_browser: &dyn Fn() -> bool,
    now: Nanos,
    on_close: OnClose<'_>,
) -> Response<ResponseBody> {
    let grounds = outcome.map_or_else(|attribute| Some(Grounds::Invalid(attribute)), Grounds::of);
    let notice = grounds.and_then(|grounds| {
        let style = RefusalStyle::of_refusal(checker.refusal_style(policy), grounds, outcome.ok());
        Some(style?.notice(grounds, is_browser()))
    });
    match outcome {
        Ok(decision) => {
            respond_to_middleware(decision, policy, checker, now, on_close, notice.as_ref())
        }
        Err(attribute) => refuse(attribute, checker.deny_status(policy), notice),
    }
}

/// Lists the statuses that limits count for this request, and `outcome` if one counts failures; or else `none`.
fn wanted_reports(policy: &Policy, attributes: &Attributes<'_>) -> Option<HeaderValue> {
    let is_exempt = policy.exemption(attributes).is_some();
    let mut wanted = BTreeSet::new();
    for limit in policy.limits().iter().filter(|_| !is_exempt) {
        wanted.extend(
            limit
                .statuses_for(attributes)
                .map(|status| status.to_string()),
        );
        if limit.counted() == Counted::Failures && limit.matches(attributes) {
            wanted.insert("outcome".to_owned());
        }
    }
    match wanted.is_empty() {
        true => Some(HeaderValue::from_static("none")),
        false => Vec::from_iter(wanted).join(", ").try_into().ok(),
    }
}

/// Warns if a limit counts by the path as sent, although the framework's router treats several spellings alike.
fn unfolded_key_warning(
    policy: &Policy,
    reading: Reading,
    attributes: &Attributes<'_>,
) -> Option<HeaderValue> {
    let settings = reading.settings_for_path_keys(policy.attribute_rules())?;
    let mut by_path = policy
        .limits()
        .iter()
        .filter(|it| it.key_parts().flatten().any(|name| name == "path"));
    let limit = by_path.find(|it| it.matches(attributes))?;
    let text = format!(
        "limit `{}/{}` counts by `path`, so each spelling that your router accepts gets its own counter; \
         set {settings} in [attributes]",
        limit.policy(),
        limit.name(),
    );
    text.try_into().ok()
}

/// Refuses a request for an attribute that the end user omitted or malformed. An error would blame the application.
fn refuse(attribute: &str, status: StatusCode, notice: Option<Notice>) -> Response<ResponseBody> {
    let notice = notice.unwrap_or_else(|| Notice::of_invalid(attribute));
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
    *response.status_mut() = status;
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
    #[serde(default)]
    trusted_proxies: Vec<Text<'a>>,
    #[serde(default)]
    attributes: BTreeMap<Text<'a>, Value<'a>>,
    status: Option<u16>,
}

/// A validated description of the end user's request.
#[derive(Debug)]
struct DescribedRequest<'a> {
    fields: Fields<'a>,
    cost: Cost,
    trusted: Vec<IpNet>,
    /// The application's own attributes, which replace derived ones.
    given: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> DescribedRequest<'a> {
    fn parse(body: &'a [u8]) -> Result<Self, Problem> {
        // Validating UTF-8 once is faster than validating each string.
        let parsed = match std::str::from_utf8(body) {
            Ok(text) => serde_json::from_str(text),
            Err(_) => serde_json::from_slice(body),
        };
        let fields: Fields<'a> = parsed.map_err(|error| {
            if !error.is_data() {
                return not_json(body, &error, EXAMPLE);
            }
            let problem: String = error.to_string().chars().take(256).collect();
            Fault::new("body", problem, EXAMPLE).into()
        })?;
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
        if fields.trusted_proxies.len() > MAX_TRUSTED_PROXIES {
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
        let trusted = fields.trusted_proxies.iter().map(|it| network(it));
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

    /// Starts the check of a policy.
    #[inline]
    fn start(
        &self,
        checker: &impl Checker,
        now: Nanos,
        reading: Option<Reading>,
        trace: Option<TraceContext>,
    ) -> StartedRequest {
        let name = self.policy();
        let policies = checker.policies();
        let policy = policies.policy(name);
        let wanted = policy.map(|it| super::forward_auth::wanted_attributes(checker, it));
        let wanted = wanted.unwrap_or_default();
        let attributes = policy.map(|it| self.attributes(it, reading, &wanted));
        let attributes = attributes.unwrap_or_default();
        let warning = policy
            .zip(reading)
            .and_then(|(policy, reading)| unfolded_key_warning(policy, reading, &attributes));
        let wanted_reports = policy
            .filter(|policy| policy.takes_reports())
            .and_then(|policy| wanted_reports(policy, &attributes));
        let question = self.question(Subject::Policy { name, attributes }, trace);
        StartedRequest {
            checked: self.submit(checker, now, &question),
            warning,
            wanted_reports,
        }
    }

    fn start_inline(
        &self,
        checker: &impl Checker,
        now: Nanos,
        limit: Arc<Limit>,
        trace: Option<TraceContext>,
    ) -> Result<Checking, CheckError> {
        let blocked = checker.block_attributes();
        let mut key = self.inline_key();
        // The limit reads only its own key, and blocks need the rest of the request.
        if let Some(wanted) = blocked.as_deref().filter(|names| !names.is_empty()) {
            for (name, value) in self
                .attributes(Policy::of_inline_limits(), None, wanted)
                .into_pairs()
            {
                if key.value(&name).is_none() {
                    key.insert_proxied(name, value);
                }
            }
        }
        self.submit(
            checker,
            now,
            &self.question(Subject::Inline { limit, key }, trace),
        )
    }

    /// A cost of 0 peeks at a cost of 1, as in a check.
    fn question<'q>(&self, subject: Subject<'q>, trace: Option<TraceContext>) -> Question<'q> {
        let (cost, mode) = match self.cost {
            Cost::ZERO => (Cost::ONE, Mode::Peek),
            cost => (cost, Mode::Consume),
        };
        Question {
            subject,
            cost,
            mode,
            call: CallKind::Check,
            trace,
        }
    }

    #[inline]
    fn submit(
        &self,
        checker: &impl Checker,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<Checking, CheckError> {
        let mut options = CheckOptions::default();
        options.response_status = self.fields.status;
        let checking = checker.check(now, question, options);
        match checker.tap().filter(|_| self.fields.status.is_none()) {
            None => checking,
            Some(tap) => tap.observe_request(
                self.source(),
                &|name| !self.lines(name).is_empty(),
                question,
                &checker.policies(),
                checking,
            ),
        }
    }

    fn accepts_html(&self) -> bool {
        self.lines("accept").iter().any(|line| accepts_html(line))
    }

    fn source(&self) -> Source<'_> {
        let (pairs, _) = self.fields.headers.as_chunks();
        let header = |wanted| {
            pairs
                .iter()
                .find(|[name, _]| name.eq_ignore_ascii_case(wanted))
        };
        let is_untrusted = |peer: &IpAddr| !self.trusted.iter().any(|it| it.contains(peer));
        let proxy = header("x-forwarded-for").and_then(|_| parse_address(&self.fields.peer));
        Source {
            call: Endpoint::CheckRequest.label(),
            user_agent: Some(header("user-agent").map_or(b"", |[_, value]| value.as_bytes())),
            untrusted_proxy: proxy.filter(is_untrusted),
        }
    }

    /// The key of an inline limit: the application's attributes, or the client's address if it gave none.
    fn inline_key(&self) -> Attributes<'_> {
        let mut key = Attributes::new();
        for (name, value) in self.given.iter().filter(|(_, value)| !value.is_empty()) {
            key.insert_proxied(name.as_ref(), value.as_ref());
        }
        if key.iter().next().is_none() {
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
        rules.extract_all(reading, wanted, |field| {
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
        })
    }

    /// A peer that is not an address, such as a test client's name, counts as written.
    fn ip(&self, rules: &AttributeRules) -> Cow<'_, str> {
        let written = &*self.fields.peer;
        let Some(peer) = parse_address(written) else {
            return written.into();
        };
        let is_trusted = |address: IpAddr| self.trusted.iter().any(|it| it.contains(&address));
        let header = rules.client_ip_header.as_deref();
        let header = header.unwrap_or("x-forwarded-for");
        let forwarded = is_trusted(peer).then(|| self.lines(header));
        match forwarded.and_then(|lines| client_address(header, lines, is_trusted)) {
            Some(client) => client.into(),
            // A bare IPv4 address has only one spelling.
            None if written.parse::<Ipv4Addr>().is_ok() => written.into(),
            None => peer.to_string().into(),
        }
    }

    fn lines(&self, header: &str) -> SmallVec<[Cow<'_, str>; 1]> {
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

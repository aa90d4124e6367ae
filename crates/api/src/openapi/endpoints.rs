//! All calls, as the document tells them: paths, methods, who may, what goes in and what comes out.

use utoipa::{ToSchema, openapi::HttpMethod};

use super::{envoy::EnvoyRequest, requests, responses};
use crate::operator::json::{ClusterBody, SwitchesBody, TrafficBody};

/// A call.
pub(super) struct Call {
    pub(super) methods: &'static [Verb],
    pub(super) path: &'static str,
    pub(super) does: &'static str,
    pub(super) needs_token: bool,
    pub(super) parameters: &'static [Parameter],
    /// The name of the body's schema.
    pub(super) body: Option<String>,
    pub(super) answers: Answers,
    /// What goes wrong, by status.
    pub(super) problems: &'static [u16],
}

/// A method, and its name.
pub(super) type Verb = (HttpMethod, &'static str);
const GET: &[Verb] = &[(HttpMethod::Get, "get")];
const POST: &[Verb] = &[(HttpMethod::Post, "post")];
const PUT: &[Verb] = &[(HttpMethod::Put, "put")];
const DELETE: &[Verb] = &[(HttpMethod::Delete, "delete")];
/// All that the document has a word for.
const ANY: &[Verb] = &[
    (HttpMethod::Get, "get"),
    (HttpMethod::Post, "post"),
    (HttpMethod::Put, "put"),
    (HttpMethod::Delete, "delete"),
    (HttpMethod::Options, "options"),
    (HttpMethod::Head, "head"),
    (HttpMethod::Patch, "patch"),
    (HttpMethod::Trace, "trace"),
];

/// The media type of plain text.
pub(super) const PLAIN: &str = "text/plain";
const HTML: &str = "text/html";

/// What a call is answered with when nothing is wrong with it.
pub(super) enum Answers {
    /// A decision.
    Decision,
    /// A decision for a proxy.
    Proxy,
    /// A response of Envoy's rate limit service.
    Envoy,
    /// JSON of the schema of this name.
    Json(String),
    /// Text of one of these media types.
    Text(&'static [&'static str]),
    /// Any JSON object.
    Object,
    /// No body.
    Nothing,
}

/// A parameter of a call.
#[derive(Clone, Copy)]
pub(super) enum Parameter {
    /// Of a check: whether the answer is held back.
    Wait,
    /// The header that asks for a response without a body.
    Prefer,
    /// The policy in the path.
    PolicyInPath,
    /// The status of a refusal.
    DenyStatus,
    /// The status of a check that no node could decide.
    UndecidedStatus,
    /// The policy, the limit and the attributes of a counter.
    Policy,
    Limit,
    Attributes,
    /// The Envoy domain of a counter.
    Domain,
    /// The id of a node, in the path.
    NodeInPath,
}

/// The media type of metrics.
const OPEN_METRICS: &str = "application/openmetrics-text";
/// What is wrong with a check, by status.
const CHECKING: [u16; 6] = [400, 403, 404, 408, 413, 415];
/// The same, where the token is needed.
const RESERVING: [u16; 7] = [400, 401, 403, 404, 408, 413, 415];

/// All calls.
pub(super) fn all() -> Vec<Call> {
    [
        deciding(),
        acting(),
        counters(),
        switches(),
        members(),
        watching(),
        envoy(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn deciding() -> Vec<Call> {
    let reserve = "Charges an estimated cost, to be settled later.";
    let acquire = "Decides a check and acquires concurrency permits.";
    let proxy = "Decides a request on behalf of a reverse proxy. If a path follows the policy, that path \
                 and the query belong to the proxied request and the status parameters are ignored.";
    vec![
        Call {
            needs_token: false,
            parameters: &[Parameter::Wait, Parameter::Prefer],
            ..decision("/v1/check", &CHECKING, "Decides one check.")
        },
        Call {
            needs_token: false,
            problems: &[400, 408, 413, 415],
            ..post::<requests::Checks>(
                "/v1/checks",
                Answers::Json(name::<responses::Decisions>()),
                "Decides up to 1000 independent checks.",
            )
        },
        Call {
            methods: ANY,
            parameters: &[
                Parameter::PolicyInPath,
                Parameter::DenyStatus,
                Parameter::UndecidedStatus,
            ],
            ..get("/v1/forward-auth/{policy}", Answers::Proxy, proxy)
        },
        decision("/v1/reserve", &RESERVING, reserve),
        decision("/v1/acquire", &RESERVING, acquire),
    ]
}

/// What is done with what a check charged.
fn acting() -> Vec<Call> {
    let settle = "Replaces a reservation's estimate with the actual cost.";
    let refund = "Refunds a check by its id, or refunds a cost to the matching limits.";
    let report = "Reports success or failure to limits that count failures.";
    let release = "Releases concurrency permits. Idempotent.";
    let amended = || Answers::Json(name::<responses::Amended>());
    let mut calls = vec![
        post::<requests::Settle>("/v1/settle", amended(), settle),
        post::<requests::Refund>("/v1/refund", amended(), refund),
        post::<requests::Report>("/v1/report", amended(), report),
        post::<requests::Release>("/v1/release", amended(), release),
    ];
    for call in &mut calls {
        call.problems = &[400, 401, 403, 404, 408, 409, 413, 415, 503];
    }
    calls
}

fn counters() -> Vec<Call> {
    let mut calls = vec![
        get(
            "/v1/keys",
            Answers::Json(name::<responses::Counter>()),
            "Returns the state of one counter.",
        ),
        Call {
            methods: DELETE,
            ..get(
                "/v1/keys",
                Answers::Nothing,
                "Resets one counter and lifts its ban.",
            )
        },
    ];
    for call in &mut calls {
        call.needs_token = true;
        call.parameters = &[
            Parameter::Policy,
            Parameter::Limit,
            Parameter::Attributes,
            Parameter::Domain,
        ];
        call.problems = &[400, 401, 404, 503];
    }
    calls
}

fn switches() -> Vec<Call> {
    let switch = |path, does| Call {
        methods: PUT,
        problems: &[400, 401, 408, 413, 415],
        ..post::<requests::Switch>(path, Answers::Json(name::<SwitchesBody>()), does)
    };
    let kill = "Sets the kill switch: all nodes admit every check without counting it.";
    let shadow = "Sets the shadow switch: all nodes count checks but refuse none.";
    vec![
        switch("/v1/switches/kill", kill),
        switch("/v1/switches/shadow", shadow),
    ]
}

fn members() -> Vec<Call> {
    let forget = "Stops counting a node that is gone for good as a voter, on every member.";
    vec![Call {
        methods: DELETE,
        needs_token: true,
        parameters: &[Parameter::NodeInPath],
        problems: &[401, 404, 409],
        ..get("/v1/members/{id}", Answers::Nothing, forget)
    }]
}

fn watching() -> Vec<Call> {
    let metrics = "Returns metrics as OpenMetrics, or as Prometheus text if `Accept` prefers it.";
    vec![
        Call {
            needs_token: true,
            problems: &[401],
            ..get(
                "/v1/cluster",
                Answers::Json(name::<ClusterBody<'_>>()),
                "Returns cluster membership and placement.",
            )
        },
        Call {
            needs_token: true,
            problems: &[401],
            ..get(
                "/v1/traffic",
                Answers::Json(name::<TrafficBody<'_>>()),
                "Returns this node's traffic by limit, and its busiest keys.",
            )
        },
        get("/livez", Answers::Text(&[PLAIN]), "Liveness probe."),
        Call {
            problems: &[503],
            ..get(
                "/readyz",
                Answers::Text(&[PLAIN]),
                "Readiness probe: 503 while the node is joining or leaving.",
            )
        },
        get("/metrics", Answers::Text(&[OPEN_METRICS, PLAIN]), metrics),
        get("/openapi.json", Answers::Object, "This document."),
        get("/", Answers::Text(&[HTML]), "The live status page."),
    ]
}

/// The HTTP endpoints of envoyproxy/ratelimit.
fn envoy() -> Vec<Call> {
    let json = "Envoy's `ShouldRateLimit` as proto3 JSON.";
    let health = "Readiness probe of envoyproxy/ratelimit: `OK`, or status 500.";
    vec![
        Call {
            needs_token: false,
            problems: &CHECKING,
            ..post::<EnvoyRequest>("/json", Answers::Envoy, json)
        },
        Call {
            problems: &[500],
            ..get("/healthcheck", Answers::Text(&[PLAIN]), health)
        },
    ]
}

fn post<B: ToSchema>(path: &'static str, answers: Answers, does: &'static str) -> Call {
    Call {
        methods: POST,
        path,
        does,
        needs_token: true,
        parameters: &[],
        body: Some(name::<B>()),
        answers,
        problems: &RESERVING,
    }
}

/// A call that takes and answers what a check does.
fn decision(path: &'static str, problems: &'static [u16], does: &'static str) -> Call {
    Call {
        parameters: &[Parameter::Wait],
        problems,
        ..post::<requests::Check>(path, Answers::Decision, does)
    }
}

fn get(path: &'static str, answers: Answers, does: &'static str) -> Call {
    Call {
        methods: GET,
        path,
        does,
        needs_token: false,
        parameters: &[],
        body: None,
        answers,
        problems: &[],
    }
}

fn name<T: ToSchema>() -> String {
    T::name().into_owned()
}

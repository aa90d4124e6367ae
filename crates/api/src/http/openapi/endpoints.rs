//! The table of endpoints: paths, methods, parameters, bodies and error statuses.

use utoipa::{ToSchema, openapi::HttpMethod};

use super::{
    envoy::EnvoyRequest,
    overrides::{OverridesSet, RemoveOverrides, SetOverrides},
    requests, responses,
};
use crate::operator::json::{ClusterBody, ExplanationBody, SwitchesBody, TrafficBody};
use crate::operator::{
    ClusterEvents, cluster_traffic::ClusterTrafficBody, overrides::OverridesBody,
    policies::PoliciesBody, tenants::TenantsBody, usage::UsageBody, warnings::ClusterWarnings,
};
use crate::tap::TappedChecks;

pub(super) struct Endpoint {
    pub(super) methods: &'static [NamedMethod],
    pub(super) path: &'static str,
    pub(super) summary: &'static str,
    pub(super) parameters: &'static [Parameter],
    /// The name of the body's schema.
    pub(super) body: Option<String>,
    pub(super) response: ResponseKind,
    /// The statuses of its error responses, apart from those that the access table implies.
    pub(super) error_statuses: &'static [u16],
}

/// An HTTP method and its lowercase name.
pub(super) type NamedMethod = (HttpMethod, &'static str);
const GET: &[NamedMethod] = &[(HttpMethod::Get, "get")];
const POST: &[NamedMethod] = &[(HttpMethod::Post, "post")];
const PUT: &[NamedMethod] = &[(HttpMethod::Put, "put")];
const DELETE: &[NamedMethod] = &[(HttpMethod::Delete, "delete")];
/// Every method that OpenAPI can describe.
const ANY: &[NamedMethod] = &[
    (HttpMethod::Get, "get"),
    (HttpMethod::Post, "post"),
    (HttpMethod::Put, "put"),
    (HttpMethod::Delete, "delete"),
    (HttpMethod::Options, "options"),
    (HttpMethod::Head, "head"),
    (HttpMethod::Patch, "patch"),
    (HttpMethod::Trace, "trace"),
];

pub(super) const PLAIN: &str = "text/plain";
const HTML: &str = "text/html";

/// The kind of response to a valid request.
pub(super) enum ResponseKind {
    /// A decision.
    Decision,
    /// A decision for a proxy.
    Proxy,
    /// A decision for middleware.
    Middleware,
    /// A response of Envoy's rate limit service.
    Envoy,
    /// JSON that follows the named schema.
    Json(String),
    /// Text of one of these media types.
    Text(&'static [&'static str]),
    /// Any JSON object.
    Object,
    /// No body.
    NoContent,
}

/// A query, path or header parameter.
#[derive(Clone, Copy)]
pub(super) enum Parameter {
    /// Whether to delay the response by the decision's delay.
    Wait,
    /// How long to wait for the caller's turn.
    MaxWait,
    /// The header that asks for a response without a body.
    Prefer,
    /// The header that reports unchecked requests.
    Unchecked,
    /// The header that reports undelivered refunds and settlements.
    Undelivered,
    /// The header that lets the caller cancel a check.
    Withdraw,
    /// The header with the longest stall after which the caller still wants a decision.
    MaxStall,
    /// The header that describes the framework of middleware.
    Reading,
    /// The header with which middleware offers to refund responses.
    Report,
    /// The header with the limits that another limiter has applied.
    Charged,
    /// The header with which a caller declares that it renews permits, or can wait.
    Supports,
    /// The header with the status that a proxy wants for a rejected check.
    RejectedStatus,
    /// Whether to list networks with the policies.
    Networks,
    /// The header that asks forward-auth for a body in every response.
    Body,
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
    /// The definition of a counter's inline limit.
    Inline,
    /// The policy and the attributes of a customer.
    OnlyPolicy,
    BareValue,
    CustomerAttributes,
    /// A tap's session, and the checks that it selects.
    TapSession,
    TapAttributes,
    TapUserAgent,
    TapPath,
    /// The length of a traffic history.
    Period,
    /// The Envoy domain of a counter.
    Domain,
    /// The id of a node, in the path.
    NodeInPath,
    /// The id of an override, in the path.
    OverrideInPath,
    /// The start and size of a page of overrides.
    After,
    PageSize,
}

/// The media type of metrics.
const OPEN_METRICS: &str = "application/openmetrics-text";
/// The error statuses of a check.
const CHECK_ERRORS: [u16; 6] = [400, 403, 404, 408, 413, 415];

pub(super) fn all() -> Vec<Endpoint> {
    [
        decisions(),
        adjustments(),
        counters(),
        inspection(),
        overrides(),
        switches(),
        members(),
        monitoring(),
        envoy(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn decisions() -> Vec<Endpoint> {
    let reserve = "Charges an estimated cost, to be settled later.";
    let acquire = "Decides a check and acquires concurrency permits.";
    let proxy = "Decides a request on behalf of a reverse proxy. If a path follows the policy, that path \
                 and the query belong to the proxied request and the status parameters are ignored.";
    vec![
        Endpoint {
            parameters: &[Parameter::Wait, Parameter::MaxWait, Parameter::Prefer],
            ..decision("/v1/check", "Decides one check.")
        },
        Endpoint {
            error_statuses: &[400, 403, 408, 413, 415],
            ..post::<requests::Checks>(
                "/v1/checks",
                ResponseKind::Json(name::<responses::Decisions>()),
                "Decides up to 1000 independent checks.",
            )
        },
        Endpoint {
            error_statuses: &CHECK_ERRORS,
            ..post::<requests::Check>(
                "/v1/explain",
                ResponseKind::Json(name::<ExplanationBody>()),
                "Reports which limits of a policy apply to a check, without deciding it.",
            )
        },
        Endpoint {
            methods: ANY,
            parameters: &[
                Parameter::PolicyInPath,
                Parameter::DenyStatus,
                Parameter::UndecidedStatus,
                Parameter::Body,
                Parameter::RejectedStatus,
            ],
            ..get("/v1/forward-auth/{policy}", ResponseKind::Proxy, proxy)
        },
        Endpoint {
            parameters: &[
                Parameter::Reading,
                Parameter::Report,
                Parameter::Charged,
                Parameter::Supports,
                Parameter::MaxWait,
            ],
            error_statuses: &[],
            ..post::<requests::CheckRequest>(
                "/v1/check-request",
                ResponseKind::Middleware,
                "Decides a request that an application's middleware describes.",
            )
        },
        decision("/v1/reserve", reserve),
        Endpoint {
            parameters: &[Parameter::Wait, Parameter::MaxWait, Parameter::Supports],
            ..decision("/v1/acquire", acquire)
        },
    ]
}

fn adjustments() -> Vec<Endpoint> {
    let settle = "Replaces a reservation's estimate with the actual cost.";
    let refund = "Refunds a check by its decision ID, or refunds a cost to the matching limits.";
    let report = "Reports success or failure to limits that count failures.";
    let release = "Releases concurrency permits. Idempotent.";
    let adjusted = || ResponseKind::Json(name::<responses::Amended>());
    let mut endpoints = vec![
        post::<requests::Settle>("/v1/settle", adjusted(), settle),
        post::<requests::Refund>("/v1/refund", adjusted(), refund),
        post::<requests::Report>("/v1/report", adjusted(), report),
        post::<requests::Release>("/v1/release", adjusted(), release),
        post::<requests::Renew>(
            "/v1/renew",
            ResponseKind::Json(name::<responses::Renewed>()),
            "Renews leased concurrency permits.",
        ),
        post::<requests::Pause>(
            "/v1/pause",
            ResponseKind::Json(name::<responses::Paused>()),
            "Refuses the keys of a check on every node, for a time.",
        ),
    ];
    for endpoint in &mut endpoints {
        endpoint.error_statuses = &[400, 403, 404, 408, 409, 413, 415, 503];
    }
    endpoints
}

fn counters() -> Vec<Endpoint> {
    let mut endpoints = vec![
        get(
            "/v1/keys",
            ResponseKind::Json(name::<responses::Counter>()),
            "Returns the state of one counter.",
        ),
        Endpoint {
            methods: DELETE,
            ..get(
                "/v1/keys",
                ResponseKind::NoContent,
                "Resets one counter and lifts its ban or pause.",
            )
        },
    ];
    for endpoint in &mut endpoints {
        endpoint.parameters = &[
            Parameter::Policy,
            Parameter::Limit,
            Parameter::Attributes,
            Parameter::Inline,
            Parameter::Domain,
        ];
        endpoint.error_statuses = &[400, 403, 404, 503];
    }
    endpoints
}

fn inspection() -> Vec<Endpoint> {
    let traffic = "Returns the traffic of all members, with its history and the busiest keys.";
    let warnings = "Returns the problems of all members, each with its cause and remedy.";
    let events = "Returns the recent thresholds, bans and changes of all members.";
    let usage = "Returns every counter, override and block that applies to some attributes.";
    let policies = "Returns the limits that this node has loaded.";
    let json = |path, schema, summary| get(path, ResponseKind::Json(schema), summary);
    vec![
        Endpoint {
            parameters: &[Parameter::Period],
            error_statuses: &[400],
            ..json("/v1/cluster/traffic", name::<ClusterTrafficBody>(), traffic)
        },
        Endpoint {
            parameters: &[
                Parameter::OnlyPolicy,
                Parameter::BareValue,
                Parameter::CustomerAttributes,
            ],
            error_statuses: &[400, 404, 503],
            ..json("/v1/usage", name::<UsageBody>(), usage)
        },
        json("/v1/cluster/warnings", name::<ClusterWarnings>(), warnings),
        json("/v1/cluster/events", name::<ClusterEvents>(), events),
        json(
            "/v1/cluster/tenants",
            name::<TenantsBody>(),
            "Returns each tenant's use and refusals of the limits with `fair_by`.",
        ),
        Endpoint {
            parameters: &[
                Parameter::TapSession,
                Parameter::OnlyPolicy,
                Parameter::TapAttributes,
                Parameter::TapUserAgent,
                Parameter::TapPath,
            ],
            error_statuses: &[400],
            ..json(
                "/v1/cluster/tap",
                name::<TappedChecks>(),
                "Returns a sample of the checks that all members have received since the previous poll.",
            )
        },
        Endpoint {
            parameters: &[Parameter::Networks],
            ..json("/v1/policies", name::<PoliciesBody>(), policies)
        },
    ]
}

fn overrides() -> Vec<Endpoint> {
    const PATH: &str = "/v1/overrides";
    let set = "Gives a limit another number or blocks some attributes, on all nodes.";
    let list = "Returns one page of the overrides and blocks, in the order of their ids.";
    let remove = "Removes an override or a block, on all nodes.";
    vec![
        Endpoint {
            error_statuses: &[400, 404, 408, 409, 413, 415, 503],
            ..post::<SetOverrides>(PATH, ResponseKind::Json(name::<OverridesSet>()), set)
        },
        Endpoint {
            parameters: &[Parameter::After, Parameter::PageSize],
            error_statuses: &[400, 503],
            ..get(PATH, ResponseKind::Json(name::<OverridesBody>()), list)
        },
        Endpoint {
            error_statuses: &[400, 404, 408, 409, 413, 415, 503],
            ..post::<RemoveOverrides>(
                "/v1/overrides/remove",
                ResponseKind::Json(name::<OverridesBody>()),
                "Removes overrides or blocks by id or by key, and returns them with warnings.",
            )
        },
        Endpoint {
            methods: DELETE,
            parameters: &[Parameter::OverrideInPath],
            error_statuses: &[400, 404, 503],
            ..get("/v1/overrides/{id}", ResponseKind::NoContent, remove)
        },
    ]
}

fn switches() -> Vec<Endpoint> {
    let switch = |path, summary| Endpoint {
        methods: PUT,
        error_statuses: &[400, 408, 413, 415],
        ..post::<requests::Switch>(path, ResponseKind::Json(name::<SwitchesBody>()), summary)
    };
    let kill = "Sets the bypass: all nodes admit every check without counting it.";
    let shadow = "Sets the shadow switch: all nodes count checks but refuse none.";
    vec![
        switch("/v1/switches/kill", kill),
        switch("/v1/switches/shadow", shadow),
    ]
}

fn members() -> Vec<Endpoint> {
    let forget = "Stops counting a node that is gone for good as a voter, on every member.";
    vec![Endpoint {
        methods: DELETE,
        parameters: &[Parameter::NodeInPath],
        error_statuses: &[404, 409],
        ..get("/v1/members/{id}", ResponseKind::NoContent, forget)
    }]
}

fn monitoring() -> Vec<Endpoint> {
    let metrics =
        "Returns metrics as OpenMetrics 1.0, or as Prometheus text 0.0.4 if `Accept` prefers it.";
    vec![
        get(
            "/v1/cluster",
            ResponseKind::Json(name::<ClusterBody>()),
            "Returns cluster membership and placement.",
        ),
        get(
            "/v1/traffic",
            ResponseKind::Json(name::<TrafficBody<'_>>()),
            "Returns this node's traffic by limit, and its busiest keys.",
        ),
        get(
            "/livez",
            ResponseKind::Text(&[PLAIN]),
            "Liveness probe: `ok` while the process runs.",
        ),
        Endpoint {
            error_statuses: &[503],
            ..get(
                "/readyz",
                ResponseKind::Text(&[PLAIN]),
                "Readiness probe: 503 while the node is joining or leaving.",
            )
        },
        get(
            "/metrics",
            ResponseKind::Text(&[OPEN_METRICS, PLAIN]),
            metrics,
        ),
        get("/openapi.json", ResponseKind::Object, "This document."),
        get("/", ResponseKind::Text(&[HTML]), "The live status page."),
    ]
}

/// The HTTP endpoints of envoyproxy/ratelimit.
fn envoy() -> Vec<Endpoint> {
    let json = "Envoy's `ShouldRateLimit` as proto3 JSON. If the gRPC listener has a token, it requires that \
                token or the operator token.";
    let health = "Readiness probe of envoyproxy/ratelimit: `OK`, or status 500.";
    vec![
        post::<EnvoyRequest>("/json", ResponseKind::Envoy, json),
        Endpoint {
            error_statuses: &[500],
            ..get("/healthcheck", ResponseKind::Text(&[PLAIN]), health)
        },
    ]
}

fn post<B: ToSchema>(
    path: &'static str,
    response: ResponseKind,
    summary: &'static str,
) -> Endpoint {
    Endpoint {
        methods: POST,
        path,
        summary,
        parameters: &[],
        body: Some(name::<B>()),
        response,
        error_statuses: &CHECK_ERRORS,
    }
}

/// An endpoint that takes a check and returns a decision.
fn decision(path: &'static str, summary: &'static str) -> Endpoint {
    Endpoint {
        parameters: &[Parameter::Wait, Parameter::MaxWait],
        ..post::<requests::Check>(path, ResponseKind::Decision, summary)
    }
}

fn get(path: &'static str, response: ResponseKind, summary: &'static str) -> Endpoint {
    Endpoint {
        methods: GET,
        path,
        summary,
        parameters: &[],
        body: None,
        response,
        error_statuses: &[],
    }
}

fn name<T: ToSchema>() -> String {
    T::name().into_owned()
}

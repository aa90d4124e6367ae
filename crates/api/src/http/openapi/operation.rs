//! Describes what one route takes and returns, and converts that to an OpenAPI operation.

use utoipa::{
    ToSchema,
    openapi::{
        Content, ObjectBuilder, Ref, RefOr, Required, Response, ResponseBuilder, Type,
        extensions::ExtensionsBuilder,
        path::{self, OperationBuilder},
        request_body::RequestBodyBuilder,
        schema::{AnyOfBuilder, Schema},
        security::SecurityRequirement,
    },
};

use super::{
    PROXY_TOKEN, Route, TOKEN,
    envoy::EnvoyResponse,
    headers,
    parameters::{self, Parameter},
    requests, responses, schemas_of,
};
use crate::http::endpoint::{Access, Endpoint};

pub(crate) const PLAIN: &str = "text/plain";
const JSON: &str = "application/json";
const PROBLEM: &str = "application/problem+json";

/// What the table of endpoints states about a route. [`build`] adds all that follows from its endpoint.
pub(crate) struct Operation {
    summary: &'static str,
    description: Option<&'static str>,
    parameters: Vec<Parameter>,
    /// The name of the request body's schema.
    body: Option<String>,
    pub(super) response: ResponseKind,
    error_statuses: &'static [u16],
    /// The schemas of both bodies, and those that they refer to.
    pub(super) schemas: Vec<(String, RefOr<Schema>)>,
}

/// The kind of response to a valid request.
pub(crate) enum ResponseKind {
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

impl Operation {
    pub(crate) const CHECK_ERRORS: &[u16] = &[400, 403, 404, 408, 413, 415];

    pub(crate) const fn new(response: ResponseKind, summary: &'static str) -> Self {
        Self {
            summary,
            description: None,
            parameters: Vec::new(),
            body: None,
            response,
            error_statuses: &[],
            schemas: Vec::new(),
        }
    }

    /// Responds with an `R`.
    pub(crate) fn json<R: ToSchema>(summary: &'static str) -> Self {
        Self {
            schemas: schemas_of::<R>(),
            ..Self::new(ResponseKind::Json(R::name().into_owned()), summary)
        }
    }

    pub(crate) const fn text(summary: &'static str) -> Self {
        Self::new(ResponseKind::Text(&[PLAIN]), summary)
    }

    pub(crate) const fn no_content(summary: &'static str) -> Self {
        Self::new(ResponseKind::NoContent, summary)
    }

    /// Takes a check, and responds with a decision.
    pub(crate) fn decision(summary: &'static str) -> Self {
        Self::new(ResponseKind::Decision, summary)
            .body::<requests::Check>()
            .errors(Self::CHECK_ERRORS)
    }

    /// Takes a `B` that changes counters, and responds with an `R`.
    pub(crate) fn adjustment<B: ToSchema, R: ToSchema>(summary: &'static str) -> Self {
        Self::json::<R>(summary)
            .body::<B>()
            .errors(&[400, 403, 404, 408, 409, 413, 415, 503])
    }

    /// Sets the Markdown that follows the summary.
    pub(crate) const fn description(mut self, description: &'static str) -> Self {
        self.description = Some(description);
        self
    }

    pub(crate) fn parameters(mut self, parameters: impl IntoIterator<Item = Parameter>) -> Self {
        self.parameters.extend(parameters);
        self
    }

    pub(crate) fn body<B: ToSchema>(mut self) -> Self {
        self.body = Some(B::name().into_owned());
        self.schemas.extend(schemas_of::<B>());
        self
    }

    /// Sets the statuses of errors, apart from those that the endpoint's access implies.
    pub(crate) const fn errors(mut self, statuses: &'static [u16]) -> Self {
        self.error_statuses = statuses;
        self
    }
}

/// The OpenAPI operation for one method of a route.
pub(super) fn build(route: &Route, method: &str) -> path::Operation {
    let (endpoint, stated) = (route.endpoint, &route.operation);
    let mut operation = OperationBuilder::new()
        .summary(Some(stated.summary))
        .description(stated.description)
        .operation_id(Some(operation_id(route.path, method)));
    for parameter in &stated.parameters {
        operation = operation.parameter(parameter.build());
    }
    if endpoint.takes_unchecked_count() {
        operation = operation.parameter(parameters::UNCHECKED.build());
        operation = operation.parameter(parameters::UNDELIVERED.build());
    }
    if endpoint.is_check() {
        operation = operation.parameter(parameters::WITHDRAW.build());
        if endpoint != Endpoint::ForwardAuth {
            operation = operation.parameter(parameters::MAX_STALL.build());
        }
    }
    if let Some(body) = &stated.body {
        // A second media type for `/v1/checks` would change its signature in generated clients.
        let body = RequestBodyBuilder::new()
            .content(JSON, Content::new(Some(Ref::from_schema_name(body))))
            .required(Some(Required::True));
        operation = operation.request_body(Some(body.build()));
    }
    let access = endpoint.access(method == "get");
    if let Some(role) = access.role() {
        let is_proxy = matches!(stated.response, ResponseKind::Proxy);
        let scheme = if is_proxy { PROXY_TOKEN } else { TOKEN };
        let extensions = ExtensionsBuilder::new()
            .add("x-tollgate-role", role.name())
            .add("x-tollgate-scoped", matches!(access, Access::Scoped(_)));
        // The token is optional: checks may need none, and `tollgate dev` never does.
        operation = operation
            .security(SecurityRequirement::new(scheme, [""; 0]))
            .security(SecurityRequirement::default())
            .extensions(Some(extensions.build()));
        // For proxies and middleware, `4XX` covers these.
        if !is_proxy && !matches!(stated.response, ResponseKind::Middleware) {
            for status in [401, 403] {
                operation = operation.response(status.to_string(), problem(status, route));
            }
        }
    }
    if stated.body.is_some() {
        // Any body can find the request budget exhausted.
        operation = operation.response("503", problem(503, route));
    }
    for (status, response) in responses_of(&stated.response) {
        operation = operation.response(status, response);
    }
    for status in stated.error_statuses {
        operation = operation.response(status.to_string(), problem(*status, route));
    }
    let mut operation = operation.build();
    for (status, response) in &mut operation.responses.responses {
        if let RefOr::T(response) = response {
            response.headers.extend(headers::of(route, status));
        }
    }
    operation
}

/// Joins the method and path in camel case, such as `postV1Check`.
fn operation_id(path: &str, method: &str) -> String {
    let mut id = method.to_owned();
    for word in path.split(|letter: char| !letter.is_ascii_alphanumeric()) {
        let mut letters = word.chars();
        id.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        id.push_str(letters.as_str());
    }
    id
}

fn responses_of(response: &ResponseKind) -> Vec<(&'static str, Response)> {
    let admitted = "Admitted.";
    let refused = "Refused.";
    let undecided = "No node could decide the check in time, and the limit's fallback is `deny`. \
                     Or the node has no memory for a large body now, or could not load the policy, \
                     and responds with a plain problem.";
    let not_passed = "Refused (`deny_status`), invalid (400, 411) or undecided (`undecided_status`). Or the proxy is misconfigured: \
                      400 for an invalid parameter, 401 for its token, 404 for an unknown policy, and 503 for one that is not loaded.";
    let not_passed = || described(not_passed).content("text/html", text());
    match response {
        ResponseKind::Decision => vec![
            (
                "200",
                decision::<responses::Decision>(described(admitted), JSON),
            ),
            (
                "429",
                decision::<responses::Decision>(described(refused), PROBLEM),
            ),
            (
                "503",
                described(undecided)
                    .content(PROBLEM, decision_or_problem())
                    .build(),
            ),
        ],
        ResponseKind::Proxy => vec![
            ("200", described(admitted).build()),
            (
                "3XX",
                decision::<responses::ProxyRefusal>(
                    described("Only if `Tollgate-Rejected-Status` asks for it."),
                    PROBLEM,
                ),
            ),
            (
                "4XX",
                decision::<responses::ProxyRefusal>(not_passed(), PROBLEM),
            ),
            (
                "5XX",
                decision::<responses::ProxyRefusal>(not_passed(), PROBLEM),
            ),
        ],
        ResponseKind::Middleware => middleware_responses(),
        ResponseKind::Envoy => {
            let content = Content::new(Some(Ref::from_schema_name(EnvoyResponse::name())));
            let response = |description| {
                described(description)
                    .content(JSON, content.clone())
                    .build()
            };
            vec![("200", response(admitted)), ("429", response(refused))]
        }
        ResponseKind::Json(schema) => {
            let content = Content::new(Some(Ref::from_schema_name(schema)));
            vec![("200", success().content(JSON, content).build())]
        }
        ResponseKind::Text(media) => {
            let response = media.iter().fold(success(), |response, media| {
                response.content(*media, text())
            });
            vec![("200", response.build())]
        }
        ResponseKind::Object => {
            let any = Content::new(Some(ObjectBuilder::new()));
            vec![("200", success().content(JSON, any).build())]
        }
        ResponseKind::NoContent => vec![("204", success().build())],
    }
}

fn middleware_responses() -> Vec<(&'static str, Response)> {
    let admitted = decision::<responses::Decision>(described("Admitted."), JSON);
    let other = described(
        "Refused (`deny_status`), invalid (400, 411), undecided (`undecided_status`), 428 if `fields` lacks something, or an error.",
    );
    let other = decision::<responses::MiddlewareRefusal>(other, PROBLEM);
    vec![("200", admitted), ("4XX", other.clone()), ("5XX", other)]
}

fn success() -> ResponseBuilder {
    described("Success.")
}

fn text() -> Content {
    Content::new(Some(ObjectBuilder::new().schema_type(Type::String)))
}

fn decision<T: ToSchema>(response: ResponseBuilder, media: &str) -> Response {
    let content = Content::new(Some(Ref::from_schema_name(T::name())));
    response.content(media, content).build()
}

fn decision_or_problem() -> Content {
    let schemas = AnyOfBuilder::new()
        .item(Ref::from_schema_name(responses::Decision::name()))
        .item(Ref::from_schema_name(responses::Problem::name()));
    Content::new(Some(Schema::AnyOf(schemas.build())))
}

fn described(description: &str) -> ResponseBuilder {
    ResponseBuilder::new().description(description)
}

fn problem(status: u16, route: &Route) -> Response {
    let is_envoy = matches!(route.operation.response, ResponseKind::Envoy);
    let is_member = route.endpoint == Endpoint::Members;
    let description = match status {
        404 if is_member => "No member is waiting for this node.",
        409 if is_member => "The node is still a member.",
        409 if route.path == "/v1/overrides" => {
            "The key has an override that lasts longer, or the cluster has the maximum number of overrides."
        }
        409 if route.path == "/v1/overrides/remove" => "The key matches several overrides.",
        409 if route.path == "/v1/pause" => "No node sends this for a pause.",
        400 => "The body, a parameter or a field is invalid. Nothing was changed.",
        401 => "The bearer token is missing or invalid, or does not open this endpoint.",
        403 if is_envoy => {
            "Limit overrides are disabled, the caller may not check or refund, or a browser used a foreign `Host`."
        }
        404 if is_envoy => "`envoy.config` is not set.",
        403 => {
            "The token lacks the role or the policy, inline limits are disabled, or a browser used a foreign `Host`."
        }
        404 => "No such policy, limit, override or decision ID.",
        408 => {
            "Timed out reading the request body, or the node stalled for longer than `Tollgate-Max-Stall-Ms`."
        }
        409 => "The decision ID was already settled, refunded or reported.",
        413 => "The body exceeds 1 MiB.",
        415 => "`Content-Type` is not `application/json`.",
        _ => "Temporarily unavailable. Retry later.",
    };
    let response = described(description);
    match route.operation.response {
        ResponseKind::Text(_) => response.content(PLAIN, text()).build(),
        ResponseKind::Decision
        | ResponseKind::Proxy
        | ResponseKind::Middleware
        | ResponseKind::Envoy
        | ResponseKind::Json(_)
        | ResponseKind::Object
        | ResponseKind::NoContent => {
            let content = Content::new(Some(Ref::from_schema_name(responses::Problem::name())));
            response.content(PROBLEM, content).build()
        }
    }
}

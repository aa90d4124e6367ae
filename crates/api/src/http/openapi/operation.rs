//! Converts an entry of the endpoint table to an OpenAPI operation.

use utoipa::{
    PartialSchema as _, ToSchema,
    openapi::{
        Content, ObjectBuilder, Ref, RefOr, Required, Response, ResponseBuilder, Type,
        extensions::ExtensionsBuilder,
        path::{self, Operation, OperationBuilder, ParameterBuilder, ParameterIn, ParameterStyle},
        request_body::RequestBodyBuilder,
        schema::{AnyOfBuilder, Schema},
        security::SecurityRequirement,
    },
};

use super::{
    PROXY_TOKEN, TOKEN, descriptions,
    endpoints::{Endpoint, PLAIN, Parameter, ResponseKind},
    envoy::EnvoyResponse,
    headers,
    requests::Attribute,
    responses,
};
use crate::http::endpoint::{self, Access, MAX_UNCHECKED};

const JSON: &str = "application/json";
const PROBLEM: &str = "application/problem+json";

/// The operation for one method of an endpoint.
pub(super) fn operation(endpoint: &Endpoint, method: &str) -> Operation {
    let mut operation = OperationBuilder::new()
        .summary(Some(endpoint.summary))
        .description(descriptions::of(method, endpoint.path))
        .operation_id(Some(operation_id(endpoint, method)));
    for parameter in endpoint.parameters {
        operation = operation.parameter(describe_parameter(*parameter));
    }
    let route = endpoint::Endpoint::of(endpoint.path);
    if route.takes_unchecked_count() {
        operation = operation.parameter(describe_parameter(Parameter::Unchecked));
        operation = operation.parameter(describe_parameter(Parameter::Undelivered));
    }
    if route.is_check() {
        operation = operation.parameter(describe_parameter(Parameter::Withdraw));
        if route != endpoint::Endpoint::ForwardAuth {
            operation = operation.parameter(describe_parameter(Parameter::MaxStall));
        }
    }
    if let Some(body) = &endpoint.body {
        // A second media type for `/v1/checks` would change its signature in generated clients.
        let body = RequestBodyBuilder::new()
            .content(JSON, Content::new(Some(Ref::from_schema_name(body))))
            .required(Some(Required::True));
        operation = operation.request_body(Some(body.build()));
    }
    let access = route.access(method == "get");
    if let Some(role) = access.role() {
        let is_proxy = matches!(endpoint.response, ResponseKind::Proxy);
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
        if !is_proxy && !matches!(endpoint.response, ResponseKind::Middleware) {
            for status in [401, 403] {
                operation = operation.response(status.to_string(), problem(status, endpoint));
            }
        }
    }
    if endpoint.body.is_some() {
        // Any body can find the request budget exhausted.
        operation = operation.response("503", problem(503, endpoint));
    }
    for (status, response) in responses_of(&endpoint.response) {
        operation = operation.response(status, response);
    }
    for status in endpoint.error_statuses {
        operation = operation.response(status.to_string(), problem(*status, endpoint));
    }
    let mut operation = operation.build();
    for (status, response) in &mut operation.responses.responses {
        if let RefOr::T(response) = response {
            response.headers.extend(headers::of(endpoint, status));
        }
    }
    operation
}

/// Joins the method and path in camel case, such as `postV1Check`.
fn operation_id(endpoint: &Endpoint, method: &str) -> String {
    let mut id = method.to_owned();
    for word in endpoint
        .path
        .split(|letter: char| !letter.is_ascii_alphanumeric())
    {
        let mut letters = word.chars();
        id.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        id.push_str(letters.as_str());
    }
    id
}

fn describe_parameter(parameter: Parameter) -> path::Parameter {
    let typed = |kind| ObjectBuilder::new().schema_type(kind);
    let query = |name, schema: ObjectBuilder| {
        let parameter = ParameterBuilder::new().parameter_in(ParameterIn::Query);
        parameter.name(name).schema(Some(schema))
    };
    let text = |name| query(name, typed(Type::String));
    let in_path = |name| {
        text(name)
            .parameter_in(ParameterIn::Path)
            .required(Required::True)
    };
    let status = |name| {
        query(
            name,
            typed(Type::Integer).minimum(Some(400)).maximum(Some(599)),
        )
    };
    let count_header = |name| {
        let count = typed(Type::Integer).minimum(Some(0));
        query(name, count.maximum(Some(MAX_UNCHECKED))).parameter_in(ParameterIn::Header)
    };
    let built = match parameter {
        Parameter::Wait => query("wait", typed(Type::Boolean)),
        Parameter::MaxWait => {
            let millis = typed(Type::Integer).minimum(Some(0));
            query("max_wait_ms", millis.maximum(Some(3_600_000)))
        }
        Parameter::Prefer => text("Prefer").parameter_in(ParameterIn::Header),
        Parameter::Unchecked => count_header("Tollgate-Unchecked"),
        Parameter::Undelivered => count_header("Tollgate-Undelivered"),
        Parameter::Withdraw => text("Tollgate-Withdraw").parameter_in(ParameterIn::Header),
        Parameter::MaxStall => {
            let millis = typed(Type::Integer).minimum(Some(0));
            query("Tollgate-Max-Stall-Ms", millis).parameter_in(ParameterIn::Header)
        }
        Parameter::Reading => text("Tollgate-Reading").parameter_in(ParameterIn::Header),
        Parameter::Report => text("Tollgate-Report").parameter_in(ParameterIn::Header),
        Parameter::Charged => text("Tollgate-Charged").parameter_in(ParameterIn::Header),
        Parameter::Supports => text("Tollgate-Supports").parameter_in(ParameterIn::Header),
        Parameter::RejectedStatus => {
            let status = typed(Type::Integer).minimum(Some(300)).maximum(Some(599));
            query("Tollgate-Rejected-Status", status).parameter_in(ParameterIn::Header)
        }
        Parameter::Networks => query("networks", typed(Type::Boolean)),
        // Declaring this body would change the result type of the operation in generated clients.
        Parameter::Body => text("Tollgate-Body").parameter_in(ParameterIn::Header),
        Parameter::PolicyInPath => in_path("policy"),
        Parameter::NodeInPath | Parameter::OverrideInPath => in_path("id"),
        Parameter::After => text("after"),
        Parameter::PageSize => query("page_size", typed(Type::Integer)),
        Parameter::DenyStatus => status("deny_status"),
        Parameter::UndecidedStatus => status("undecided_status"),
        Parameter::Policy | Parameter::OnlyPolicy => text("policy"),
        Parameter::BareValue => text("value"),
        Parameter::Limit => text("limit"),
        Parameter::Inline => text("inline"),
        Parameter::Period => text("period"),
        Parameter::Domain => text("domain"),
        Parameter::TapSession => text("session").required(Required::True),
        Parameter::TapUserAgent => text("user_agent"),
        Parameter::TapPath => text("path"),
        Parameter::Attributes | Parameter::CustomerAttributes | Parameter::TapAttributes => {
            let schema = ObjectBuilder::new().additional_properties(Some(Attribute::schema()));
            let attributes = query("attributes", schema).style(Some(ParameterStyle::Form));
            attributes.explode(Some(true))
        }
    };
    built.description(Some(description_of(parameter))).build()
}

const fn description_of(parameter: Parameter) -> &'static str {
    match parameter {
        Parameter::Wait => {
            "Stands for a `max_wait_ms` of the node's `http.max_wait_ms`, by default 5 seconds."
        }
        Parameter::MaxWait => {
            "Wait this long at most for a turn. 200 then means that the caller may proceed now."
        }
        Parameter::Prefer => {
            "`return=minimal` omits the body of a decision, and so its `id`, unless it has a `delay_ms` above zero."
        }
        Parameter::Unchecked => UNCHECKED,
        Parameter::Undelivered => UNDELIVERED,
        Parameter::Withdraw => {
            "With `on-close` or `if-direct`, closing the connection before the response cancels the check."
        }
        Parameter::MaxStall => MAX_STALL,
        Parameter::Reading => READING,
        Parameter::Report => REPORT,
        Parameter::Charged => {
            "The names of the limits to skip, separated by spaces, because another limiter has applied them to the request."
        }
        Parameter::Supports => {
            "Words separated by commas: `lease` if the caller renews its permits, and `wait` if it follows `Tollgate-Wait`."
        }
        Parameter::RejectedStatus => "The status for a response that has `Tollgate-Rejected`.",
        Parameter::Networks => "Adds the trusted proxies and the exempt networks.",
        Parameter::Body => {
            "With `always`, a response with status 200 has a line of text as its body."
        }
        Parameter::PolicyInPath => "The policy.",
        Parameter::NodeInPath => NODE,
        Parameter::OverrideInPath => "The override's id.",
        Parameter::After => "The `next` of the previous page.",
        Parameter::PageSize => "From 1 to 1000, the default.",
        Parameter::DenyStatus => {
            "The status of a refusal. Overrides the policy's setting, which defaults to 429."
        }
        Parameter::UndecidedStatus => {
            "The status when no node can decide and the fallback is `deny`. Overrides the policy's \
             setting, which defaults to 429."
        }
        Parameter::Policy => "The policy; `default` if omitted.",
        Parameter::OnlyPolicy => "The policy; all if omitted.",
        Parameter::BareValue => "A value to try as each attribute that a limit counts by.",
        Parameter::Limit => "The limit. Required unless `inline` or `domain` is given.",
        Parameter::Inline => {
            "The `limit` object of a check as JSON, instead of `policy` and `limit`."
        }
        Parameter::Period => "The length of the history, from `1m` to `1h`; `5m` if omitted.",
        Parameter::TapSession => {
            "A random text. Polls with the same parameters continue one session."
        }
        Parameter::TapAttributes => {
            "`attr.<name>=<value>` for each attribute that a check must have."
        }
        Parameter::TapUserAgent => "The `User-Agent` that a check's request must have.",
        Parameter::TapPath => {
            "With `user_agent`, the `path` of checks that come without their request's headers."
        }
        Parameter::Domain => "An Envoy domain, instead of `policy` and `limit`.",
        Parameter::Attributes => {
            "`attr.<name>=<value>` for each key attribute of the limit; a credential may be masked. With \
             `domain`, `entry.<key>=<value>` for each descriptor entry, in order."
        }
        Parameter::CustomerAttributes => {
            "`attr.<name>=<value>` for each known attribute; a credential may be masked."
        }
    }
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

fn problem(status: u16, endpoint: &Endpoint) -> Response {
    let is_envoy = matches!(endpoint.response, ResponseKind::Envoy);
    let is_member = matches!(endpoint.parameters, [Parameter::NodeInPath]);
    let description = match status {
        404 if is_member => "No member is waiting for this node.",
        409 if is_member => "The node is still a member.",
        409 if endpoint.path == "/v1/overrides" => {
            "The key has an override that lasts longer, or the cluster has the maximum number of overrides."
        }
        409 if endpoint.path == "/v1/overrides/remove" => "The key matches several overrides.",
        409 if endpoint.path == "/v1/pause" => {
            "Only from a node of 0.10.0: a member would ignore the pause."
        }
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
    match endpoint.response {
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

const UNCHECKED: &str = "How many requests the caller has admitted without a check since its last report, so that the \
    cluster can warn of them. It charges no limit, and counts even if the call fails, provided that the caller has the \
    call's role. The node ignores other values than 1 to 1,000,000,000.";

const UNDELIVERED: &str = "How many refunds and settlements the caller has given up on since its last report, so that \
    `tollgate usage` can warn that a bill may be too high. Count a call whose last try got no response, 503, 401 or \
    403. Do not count a release, a 409 or a 404. The rules of `Tollgate-Unchecked` apply.";

const MAX_STALL: &str = "With `Tollgate-Withdraw`: a little less than the caller's timeout, such as four fifths. After \
    a longer stall, an admission could cross the caller's close, so the node counts nothing and responds with 408. It \
    cannot tell when a request arrived, so it does this for 150 ms after it resumes. Send the check again without this \
    header, and restart its timeout. A node that withholds its `Tollgate-Withdraw` ignores this header.";

const READING: &str = "How the application's framework routes, as in `head=get, query=last`. `case=ignore` disregards \
    the case of ASCII letters, `trailing-slash=ignore` routes `/a/` like `/a`, `encoded-slash=decode` takes `%2F` for a \
    separator, and `head=get` runs `GET` handlers for `HEAD`. `query` and `cookie`, as `first` or `last`, say which of \
    repeated values it reads, even an empty one. Unknown entries are ignored, and the policy's settings win. With this \
    header, route parameters come from the path with its dot segments unresolved, and a key on `path` ignores whether \
    slashes were encoded, and the case and the trailing slash if the router does.";

const REPORT: &str = "With `refund`, an admission's `Tollgate-Report` also has an entry for each limit with \
    `refund_statuses`: the word `refund`, the limit's name and its list, as in `404, refund quota 5xx 422`. After a \
    listed response, send the decision's `id` and those names to `/v1/refund`. A limit that matches only through the \
    path's trailing slash lists redirects, such as `307/reset`: a status, and the path in its `Location`.";

const NODE: &str = "The id of a node in `missing` or in a `member_down` warning. It can also be the address in such a \
    warning, with `_` in place of each `:` and without brackets, or the host of an unreachable seed.";

//! The headers of responses. The rules that all operations share are in [`super::descriptions`].

use utoipa::openapi::{Header, ObjectBuilder, RefOr, Type};

use super::{Route, operation::ResponseKind};
use crate::http::endpoint::Endpoint;

/// The headers that a response of `route` can have. `status` is a code, or a class such as `4XX`.
pub(super) fn of(route: &Route, status: &str) -> Vec<(String, RefOr<Header>)> {
    let (endpoint, response) = (route.endpoint, &route.operation.response);
    let is_proxy = matches!(response, ResponseKind::Proxy);
    let is_middleware = matches!(response, ResponseKind::Middleware);
    let is_decision = is_proxy
        || is_middleware
        || (matches!(response, ResponseKind::Decision) && matches!(status, "200" | "429" | "503"));
    let is_unauthorized = matches!(status, "401" | "4XX");
    let is_problem = !matches!(response, ResponseKind::Text(_));
    let groups: [(bool, &[ResponseHeader]); 9] = [
        (is_decision, &RATE_LIMITS),
        (
            is_decision || (is_problem && status == "503"),
            &[RETRY_AFTER],
        ),
        (endpoint.is_check() && !is_proxy, &[WITHDRAW]),
        (is_proxy && status != "200", &PROXY_REFUSAL),
        (is_middleware, &MIDDLEWARE),
        (is_unauthorized, &[CHALLENGE]),
        (is_unauthorized && !is_proxy, &[TOKEN_FILE]),
        (endpoint == Endpoint::Readyz, &[BACKLOG]),
        (
            endpoint == Endpoint::Override && status == "204",
            &[CHANGE_WARNING],
        ),
    ];
    let groups = groups.into_iter().filter(|(applies, _)| *applies);
    groups
        .flat_map(|(_, group)| group.iter().map(ResponseHeader::describe))
        .collect()
}

struct ResponseHeader {
    name: &'static str,
    is_integer: bool,
    description: &'static str,
}

impl ResponseHeader {
    fn describe(&self) -> (String, RefOr<Header>) {
        let kind = if self.is_integer {
            Type::Integer
        } else {
            Type::String
        };
        let mut header = Header::new(ObjectBuilder::new().schema_type(kind));
        header.description = Some(self.description.to_owned());
        (self.name.to_owned(), header.into())
    }
}

const fn integer(name: &'static str, description: &'static str) -> ResponseHeader {
    ResponseHeader {
        name,
        is_integer: true,
        description,
    }
}

const fn text(name: &'static str, description: &'static str) -> ResponseHeader {
    ResponseHeader {
        name,
        is_integer: false,
        description,
    }
}

const RATE_LIMITS: [ResponseHeader; 9] = [
    integer(
        "X-RateLimit-Limit",
        "The capacity of the most restrictive limit.",
    ),
    integer("X-RateLimit-Remaining", "Units still available."),
    integer(
        "X-RateLimit-Reset",
        "Unix time at which its counter is empty.",
    ),
    integer("RateLimit-Limit", "For `draft-6`: as `X-RateLimit-Limit`."),
    integer(
        "RateLimit-Remaining",
        "For `draft-6`: as `X-RateLimit-Remaining`.",
    ),
    integer(
        "RateLimit-Reset",
        "For `draft-6`: seconds until the counter is empty, or `Retry-After` if that is sent.",
    ),
    text(
        "RateLimit-Policy",
        "Quotas and windows, in the policy's revision of the IETF draft.",
    ),
    text(
        "RateLimit",
        "Remaining quota, in the policy's revision of the IETF draft.",
    ),
    text(
        "Tollgate-Degraded",
        "`fallback`, if counts may be missing. A proxy's refusal never has it.",
    ),
];

const RETRY_AFTER: ResponseHeader = integer(
    "Retry-After",
    "Seconds until a retry can succeed, at least 1.",
);

const WITHDRAW: ResponseHeader = text(
    "Tollgate-Withdraw",
    "`on-close`, if the request had this header and the node will see its caller close.",
);

const PROXY_REFUSAL: [ResponseHeader; 4] = [
    text(
        "Tollgate-Rejected",
        "`token`, `policy` or `url`, if that is wrong. The response is then no refusal, and no end user can cause it.",
    ),
    text(
        "Tollgate-Page",
        "In a response to `HEAD`, the refusal page, because nginx reads only headers. Under 4 KiB.",
    ),
    text(
        "Tollgate-Problem",
        "In a response to `HEAD`, the refusal's JSON, if there is no page. Under 4 KiB.",
    ),
    text("Cache-Control", "`no-store`, in a refusal."),
];

const MIDDLEWARE: [ResponseHeader; 4] = [
    integer(
        "Tollgate-Wait",
        "With 428, if the caller supports `wait`: the request must wait for a limit's `max_wait`. Nothing was charged. \
         Repeat the check outside any batch, with this number as `max_wait_ms`, and close the call if the end user leaves.",
    ),
    text(
        "Tollgate-Fields",
        "What the policy reads, if the call had no `fields` or another list. Repeat it as `fields`.",
    ),
    text(
        "Tollgate-Report",
        "What to report of the response, as in `401, 404, outcome`: the statuses that count for this request, and \
         `outcome` if a limit waits for `/v1/report`. It is `none` if no limit waits, and absent if the policy counts \
         neither. Do not pass it on.",
    ),
    text(
        "Tollgate-Warning",
        "A mistake in the policy. Log each text once, and do not pass it on.",
    ),
];

const CHALLENGE: ResponseHeader =
    text("WWW-Authenticate", "A `Bearer` challenge, with status 401.");

const TOKEN_FILE: ResponseHeader = text(
    "Tollgate-Token-File",
    "With status 401, for a caller on the node's host: where the node keeps the token that it generated.",
);

const BACKLOG: ResponseHeader = integer(
    "Tollgate-Backlog",
    "The checks that were already in progress at an earlier probe, at least 50 ms ago, and are still unanswered.",
);

const CHANGE_WARNING: ResponseHeader = text(
    "Tollgate-Warning",
    "Present if the change reached only a minority, or no other member confirmed it.",
);

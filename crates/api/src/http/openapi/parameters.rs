//! The query, path and header parameters of the operations.

use utoipa::{
    PartialSchema as _,
    openapi::{
        ObjectBuilder, Required, Type,
        path::{self, ParameterBuilder, ParameterIn, ParameterStyle},
    },
};

use super::requests::Attribute;
use crate::http::endpoint::MAX_UNCHECKED;

#[derive(Clone)]
pub(crate) struct Parameter {
    name: &'static str,
    place: ParameterIn,
    kind: Kind,
    is_required: bool,
    description: &'static str,
}

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Text,
    Boolean,
    Integer,
    Unsigned,
    /// An integer within these inclusive bounds.
    Range(u32, u32),
    /// One query parameter for each attribute.
    Attributes,
}

impl Parameter {
    pub(crate) const fn required(mut self) -> Self {
        self.is_required = true;
        self
    }

    pub(super) fn build(&self) -> path::Parameter {
        let mut parameter = ParameterBuilder::new()
            .name(self.name)
            .parameter_in(self.place.clone())
            .description(Some(self.description));
        if self.is_required {
            parameter = parameter.required(Required::True);
        }
        let typed = |kind| ObjectBuilder::new().schema_type(kind);
        let schema = match self.kind {
            Kind::Text => typed(Type::String),
            Kind::Boolean => typed(Type::Boolean),
            Kind::Integer => typed(Type::Integer),
            Kind::Unsigned => typed(Type::Integer).minimum(Some(0)),
            Kind::Range(min, max) => typed(Type::Integer).minimum(Some(min)).maximum(Some(max)),
            Kind::Attributes => {
                parameter = parameter
                    .style(Some(ParameterStyle::Form))
                    .explode(Some(true));
                ObjectBuilder::new().additional_properties(Some(Attribute::schema()))
            }
        };
        parameter.schema(Some(schema)).build()
    }
}

pub(crate) const fn query(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter {
        name,
        place: ParameterIn::Query,
        kind,
        is_required: false,
        description,
    }
}

pub(crate) const fn header(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter {
        place: ParameterIn::Header,
        ..query(name, kind, description)
    }
}

pub(crate) const fn in_path(name: &'static str, description: &'static str) -> Parameter {
    Parameter {
        place: ParameterIn::Path,
        ..query(name, Kind::Text, description).required()
    }
}

pub(crate) const WAIT: Parameter = query(
    "wait",
    Kind::Boolean,
    "Stands for a `max_wait_ms` of the node's `http.max_wait_ms`, by default 5 seconds.",
);
pub(crate) const MAX_WAIT: Parameter = query(
    "max_wait_ms",
    Kind::Range(0, 3_600_000),
    "Wait this long at most for a turn. 200 then means that the caller may proceed now.",
);
pub(crate) const PREFER: Parameter = header(
    "Prefer",
    Kind::Text,
    "`return=minimal` omits the body of a decision, and so its `id`, unless it has a `delay_ms` above zero.",
);
pub(crate) const UNCHECKED: Parameter = header(
    "Tollgate-Unchecked",
    Kind::Range(0, MAX_UNCHECKED),
    "How many requests the caller has admitted without a check since its last report, so that the \
     cluster can warn of them. It charges no limit, and counts even if the call fails, provided that the caller has the \
     call's role. The node ignores other values than 1 to 1,000,000,000.",
);
pub(crate) const UNDELIVERED: Parameter = header(
    "Tollgate-Undelivered",
    Kind::Range(0, MAX_UNCHECKED),
    "How many refunds and settlements the caller has given up on since its last report, so that \
     `tollgate usage` can warn that a bill may be too high. Count a call whose last try got no response, 503, 401 or \
     403. Do not count a release, a 409 or a 404. The rules of `Tollgate-Unchecked` apply.",
);
pub(crate) const WITHDRAW: Parameter = header(
    "Tollgate-Withdraw",
    Kind::Text,
    "With `on-close` or `if-direct`, closing the connection before the response cancels the check.",
);
pub(crate) const MAX_STALL: Parameter = header(
    "Tollgate-Max-Stall-Ms",
    Kind::Unsigned,
    "With `Tollgate-Withdraw`: a little less than the caller's timeout, such as four fifths. After \
     a longer stall, an admission could cross the caller's close, so the node counts nothing and responds with 408. It \
     cannot tell when a request arrived, so it does this for 150 ms after it resumes. Send the check again without this \
     header, and restart its timeout. A node that withholds its `Tollgate-Withdraw` ignores this header.",
);
pub(crate) const READING: Parameter = header(
    "Tollgate-Reading",
    Kind::Text,
    "How the application's framework routes, as in `head=get, query=last`. `case=ignore` disregards \
     the case of ASCII letters, `trailing-slash=ignore` routes `/a/` like `/a`, `encoded-slash=decode` takes `%2F` for a \
     separator, and `head=get` runs `GET` handlers for `HEAD`. `query` and `cookie`, as `first` or `last`, say which of \
     repeated values it reads, even an empty one. Unknown entries are ignored, and the policy's settings win. With this \
     header, route parameters come from the path with its dot segments unresolved, and a key on `path` ignores whether \
     slashes were encoded, and the case and the trailing slash if the router does.",
);
pub(crate) const REPORT: Parameter = header(
    "Tollgate-Report",
    Kind::Text,
    "With `refund`, an admission's `Tollgate-Report` also has an entry for each limit with \
     `refund_statuses`: the word `refund`, the limit's name and its list, as in `404, refund quota 5xx 422`. After a \
     listed response, send the decision's `id` and those names to `/v1/refund`. A limit that matches only through the \
     path's trailing slash lists redirects, such as `307/reset`: a status, and the path in its `Location`.",
);
pub(crate) const CHARGED: Parameter = header(
    "Tollgate-Charged",
    Kind::Text,
    "The names of the limits to skip, separated by spaces, because another limiter has applied them to the request.",
);
pub(crate) const SUPPORTS: Parameter = header(
    "Tollgate-Supports",
    Kind::Text,
    "Words separated by commas: `lease` if the caller renews its permits, and `wait` if it follows `Tollgate-Wait`.",
);
pub(crate) const POLICY_IN_PATH: Parameter = in_path("policy", "The policy.");
pub(crate) const DENY_STATUS: Parameter = query(
    "deny_status",
    Kind::Range(400, 599),
    "The status of a refusal. Overrides the policy's setting, which defaults to 429.",
);
pub(crate) const UNDECIDED_STATUS: Parameter = query(
    "undecided_status",
    Kind::Range(400, 599),
    "The status when no node can decide and the fallback is `deny`. Overrides the policy's \
     setting, which defaults to 429.",
);
/// Declaring that body would change the result type of the operation in generated clients.
pub(crate) const BODY: Parameter = header(
    "Tollgate-Body",
    Kind::Text,
    "With `always`, a response with status 200 has a line of text as its body.",
);
pub(crate) const REJECTED_STATUS: Parameter = header(
    "Tollgate-Rejected-Status",
    Kind::Range(300, 599),
    "The status for a response that has `Tollgate-Rejected`.",
);
pub(crate) const NETWORKS: Parameter = query(
    "networks",
    Kind::Boolean,
    "Adds the trusted proxies and the exempt networks.",
);
pub(crate) const NODE_IN_PATH: Parameter = in_path(
    "id",
    "The id of a node in `missing` or in a `member_down` warning. It can also be the address in such a \
     warning, with `_` in place of each `:` and without brackets, or the host of an unreachable seed.",
);
pub(crate) const OVERRIDE_IN_PATH: Parameter = in_path("id", "The override's id.");
pub(crate) const AFTER: Parameter = query("after", Kind::Text, "The `next` of the previous page.");
pub(crate) const PAGE_SIZE: Parameter =
    query("page_size", Kind::Integer, "From 1 to 1000, the default.");
pub(crate) const ONLY_POLICY: Parameter =
    query("policy", Kind::Text, "The policy; all if omitted.");
pub(crate) const BARE_VALUE: Parameter = query(
    "value",
    Kind::Text,
    "A value to try as each attribute that a limit counts by.",
);
pub(crate) const CUSTOMER_ATTRIBUTES: Parameter = query(
    "attributes",
    Kind::Attributes,
    "`attr.<name>=<value>` for each known attribute; a credential may be masked.",
);
pub(crate) const SINCE: Parameter = query(
    "since",
    Kind::Text,
    "How far back to list refusals, such as `2d`; the whole history if omitted.",
);
pub(crate) const ERASED_ATTRIBUTE: Parameter = query(
    "attributes",
    Kind::Attributes,
    "One `attr.<name>=<value>`; a credential may be masked.",
);
pub(crate) const MEMBER: Parameter = query("member", Kind::Text, "The member's id.").required();
pub(crate) const POLL: Parameter =
    query("poll", Kind::Text, "The report and its next page.").required();
pub(crate) const PERIOD: Parameter = query(
    "period",
    Kind::Text,
    "The length of the history, from `1m` to `1h`; `5m` if omitted.",
);
pub(crate) const TAP_SESSION: Parameter = query(
    "session",
    Kind::Text,
    "A random text. Polls with the same parameters continue one session.",
)
.required();
pub(crate) const TAP_ATTRIBUTES: Parameter = query(
    "attributes",
    Kind::Attributes,
    "`attr.<name>=<value>` for each attribute that a check must have.",
);
pub(crate) const TAP_USER_AGENT: Parameter = query(
    "user_agent",
    Kind::Text,
    "The `User-Agent` that a check's request must have.",
);
pub(crate) const TAP_PATH: Parameter = query(
    "path",
    Kind::Text,
    "With `user_agent`, the `path` of checks that come without their request's headers.",
);
/// The parameters that identify a counter.
pub(crate) const COUNTER: [Parameter; 5] = [
    query("policy", Kind::Text, "The policy; `default` if omitted."),
    query(
        "limit",
        Kind::Text,
        "The limit. Required unless `inline` or `domain` is given.",
    ),
    query(
        "attributes",
        Kind::Attributes,
        "`attr.<name>=<value>` for each key attribute of the limit; a credential may be masked. With \
         `domain`, `entry.<key>=<value>` for each descriptor entry, in order.",
    ),
    query(
        "inline",
        Kind::Text,
        "The `limit` object of a check as JSON, instead of `policy` and `limit`.",
    ),
    query(
        "domain",
        Kind::Text,
        "An Envoy domain, instead of `policy` and `limit`.",
    ),
];

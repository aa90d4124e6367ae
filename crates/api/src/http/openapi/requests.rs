//! The schemas of request bodies.
//!
//! Requests are parsed by hand, so these types only describe them. Tests compare the two field by field.

use std::collections::BTreeMap;

use serde_json::json;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{ObjectBuilder, OneOfBuilder, Ref, RefOr, Schema, Type, schema::SchemaType},
};

/// A check against a policy (`policy`, `attributes`) or an inline limit (`limit`, `key`).
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"policy": "api", "attributes": {"ip": "203.0.113.7", "api_key": "k1"}, "cost": 3}))]
pub(crate) struct Check {
    /// The name of a configured policy; `default` if omitted. Not allowed with `limit`.
    #[schema(required = false)]
    policy: String,
    /// Up to 64 attributes of the request, whose names are unique and have 1 to 128 bytes without control characters.
    /// Not allowed with `limit`.
    #[schema(required = false)]
    attributes: BTreeMap<String, Attribute>,
    /// An inline limit. Requires `key`.
    #[schema(required = false)]
    limit: Limit,
    /// The counter's key: 1 to 16 non-empty attributes, in any order. Requires `limit`.
    #[schema(required = false)]
    key: BTreeMap<String, Attribute>,
    /// Units to charge. Except in a reservation, 0 peeks at a cost of 1.
    #[schema(required = false, default = 1, maximum = 9007199254740992u64)]
    cost: u64,
    /// Return the decision without charging.
    #[schema(required = false, default = false)]
    peek: bool,
    /// Keeps the response's `id` valid for at least this long, so that a long reservation can be settled.
    #[schema(required = false, minimum = 1, maximum = 3600000)]
    ttl_ms: u64,
}

/// The check whose keys to pause, and for how long.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"policy": "api", "attributes": {"ip": "203.0.113.7"}, "for_ms": 10000}))]
pub(crate) struct Pause {
    /// More than an hour counts as an hour. A pause that ends later stays as it is.
    for_ms: u64,
    /// The name of a configured policy; `default` if omitted. Not allowed with an inline limit.
    #[schema(required = false)]
    policy: String,
    /// As in a check.
    #[schema(required = false)]
    attributes: BTreeMap<String, Attribute>,
    #[schema(required = false)]
    limit: PausedLimit,
    /// The key of an inline limit.
    #[schema(required = false)]
    key: BTreeMap<String, Attribute>,
    /// Ignored.
    #[schema(required = false, maximum = 9007199254740992u64)]
    cost: u64,
}

/// The name of the policy's only limit to pause, or an inline limit.
#[derive(ToSchema)]
#[serde(untagged)]
enum PausedLimit {
    Name(String),
    Inline(Limit),
}

/// A batch of independent checks.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Checks {
    /// Checks of the same key are decided in this order.
    #[schema(max_items = 1000)]
    checks: Vec<Check>,
}

/// A request that an application received. In `target` and `headers`, each character up to U+00FF stands for one byte.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CheckRequest {
    /// The name of a configured policy; `default` if omitted.
    #[schema(required = false)]
    policy: String,
    /// Replaces `policy`. Its key is `attributes`, with the client's address if there are none or one is empty.
    #[schema(required = false)]
    limit: Limit,
    /// The units to charge; 1 if omitted. 0 decides without charging.
    #[schema(required = false, maximum = 9007199254740992u64)]
    cost: u64,
    /// The address of the connection's other end. Text that is not an address counts as written.
    peer: String,
    /// The request's method.
    method: String,
    /// The request's raw path and query.
    target: String,
    /// Header names and values in turn, in the order received.
    #[schema(required = false)]
    headers: Vec<String>,
    /// The addresses or networks of proxies that may pass on the client's address. An empty list says that there is none.
    #[schema(required = false, max_items = 256)]
    trusted_proxies: Vec<String>,
    /// Up to 64 strings, numbers or booleans of any length, which replace derived attributes.
    #[schema(required = false)]
    attributes: BTreeMap<String, serde_json::Value>,
    /// Makes the call the report of the request's response. It charges only the limits that list this in `statuses`.
    #[schema(required = false, minimum = 100, maximum = 599)]
    status: u16,
    /// The last `Tollgate-Fields` of a response, or at first an empty string. The description holds only those fields,
    /// and the caller releases the response's `permit_id`. If the list is too short, the response is 428.
    #[schema(required = false)]
    fields: String,
}

/// A limit defined in the request instead of the policy file. Its counter is identified by `name`, `algorithm`, the
/// period (`window`, `ttl`, or `calendar` and `time_zone`), `slices` and the key, so changing another field keeps the
/// counts. It cannot have tiers or `starts`.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "login", "limit": 5, "window": "1m"}))]
pub(crate) struct Limit {
    #[schema(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    name: String,
    /// Units per window. 0 refuses every check.
    #[schema(maximum = 9007199254740992u64)]
    limit: u64,
    #[schema(required = false)]
    algorithm: Algorithm,
    /// The period of `limit`. Required except for `concurrency` and calendar windows.
    #[schema(required = false)]
    window: Duration,
    /// For `fixed-window` without `window`: the calendar period.
    #[schema(required = false)]
    calendar: Calendar,
    /// For `calendar`: an IANA time zone; UTC if omitted.
    #[schema(required = false, example = "Europe/Berlin")]
    time_zone: String,
    /// For `sliding-window`: subdivisions of the window; 10 if omitted.
    #[schema(required = false, minimum = 1, maximum = 60)]
    slices: u8,
    /// Has no effect: a `sliding-window` with `slices` of 2 or more never exceeds `limit`.
    #[schema(required = false)]
    hard: bool,
    /// For `token-bucket`: the bucket size; `limit` if omitted.
    #[schema(required = false, minimum = 1, maximum = 9007199254740992u64)]
    burst: u64,
    /// For `leaky-bucket`: the queue length; `limit` - 1 if omitted.
    #[schema(required = false, maximum = 9007199254740992u64)]
    queue: u64,
    /// For `concurrency`: the longest that a permit lasts. Without it, a permit that is not renewed lasts ten minutes.
    #[schema(required = false)]
    ttl: Duration,
    /// Evaluate, count and report the limit, but never refuse.
    #[schema(required = false, default = false)]
    shadow: bool,
    /// How to decide when neither the counter's owner nor its standby is reachable.
    #[schema(required = false)]
    fallback: Fallback,
    /// For the `local` fallback: the whole limit (`full`, if omitted) or an equal part per node (`fair`).
    #[schema(required = false)]
    share: Share,
}

/// How a limit counts.
#[derive(ToSchema)]
#[schema(rename_all = "kebab-case", default = "sliding-window")]
pub(super) enum Algorithm {
    SlidingWindow,
    SlidingLog,
    FixedWindow,
    TokenBucket,
    LeakyBucket,
    Concurrency,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum Calendar {
    Hour,
    Day,
    Week,
    Month,
    Year,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase", default = "local")]
enum Fallback {
    Local,
    Allow,
    Deny,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum Share {
    Full,
    Fair,
}

/// Identifies an admitted check or reservation.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RefundById {
    /// The `id` from the check's response.
    id: String,
    /// For a cancelled request: let a leaky bucket's turn pass unused, and omit that limit from the response. A plain
    /// refund shortens the queue, so that the next check can get the same turn as one that is still waiting.
    #[schema(required = false, default = false)]
    withdraw: bool,
    /// Refund only the limits of these names. The others stay charged and billed, and the ID is used. A name that the
    /// check did not charge is ignored.
    #[schema(required = false, min_items = 1, max_items = 64)]
    limits: Vec<String>,
}

/// The actual cost of a reservation: `cost`, `attributes` or both.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Settle {
    /// The `id` from the check's response.
    id: String,
    /// For limits that charge the request's `cost`. May exceed the estimate.
    #[schema(required = false, maximum = 9007199254740992u64)]
    cost: u64,
    /// For limits that charge an attribute: the actual cost, by attribute name.
    #[schema(required = false, example = json!({"tokens": 350}))]
    attributes: BTreeMap<String, Attribute>,
}

/// The outcome of the operation that a check admitted.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Report {
    /// The `id` from the check's response.
    id: String,
    outcome: Ending,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum Ending {
    Success,
    Failure,
}

/// Releases concurrency permits.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Release {
    /// The `permit_id` returned by `POST /v1/acquire`.
    permit_id: String,
}

/// Renews leased permits.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Renew {
    /// The `permit_id` of each open permit that came with `renew_ms`, and is at least that old.
    #[schema(min_items = 1, max_items = 1000)]
    permit_ids: Vec<String>,
}

/// The new state of a switch.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"on": true}))]
pub(crate) struct Switch {
    on: bool,
}

/// An attribute's value: a string, a number or a boolean.
pub(super) struct Attribute;

impl PartialSchema for Attribute {
    fn schema() -> RefOr<Schema> {
        let kinds = [Type::String, Type::Number, Type::Boolean];
        ObjectBuilder::new()
            .schema_type(SchemaType::from_iter(kinds))
            .description(Some(
                "Text of at most 1024 bytes without control characters, a number or a boolean. Empty text \
                 is an absent attribute. Numbers and booleans become text, so `42`, `42.0` and `4.2e1` are the same. \
                 Send integers from 2^64, and numbers with a fraction or exponent from 2^53, as text.",
            ))
            .max_length(Some(1024))
            .into()
    }
}

impl ToSchema for Attribute {}

/// A duration in the syntax of [`crate::duration`].
pub(crate) struct Duration;

impl PartialSchema for Duration {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some(
                "Whole numbers with the units w, d, h, m, s and ms, largest unit first; \"1ms\" to \"3660d\".",
            ))
            .pattern(Some("^([0-9]+(w|d|h|ms|m|s))+$"))
            .examples([json!("1m"), json!("1h30m")])
            .into()
    }
}

impl ToSchema for Duration {}

/// A refund by decision ID, or of the cost of the given check.
pub(crate) struct Refund;

impl PartialSchema for Refund {
    fn schema() -> RefOr<Schema> {
        OneOfBuilder::new()
            .item(Ref::from_schema_name(RefundById::name()))
            .item(Ref::from_schema_name(Check::name()))
            .into()
    }
}

impl ToSchema for Refund {}

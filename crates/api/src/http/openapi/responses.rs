//! The schemas of decisions, adjustments and errors.
//!
//! These types only describe the responses, most of which are written by hand. Tests compare the
//! two field by field.

use utoipa::{
    PartialSchema, ToSchema,
    openapi::{Ref, RefOr, Schema, schema::AnyOfBuilder},
};

use super::requests::Algorithm;

/// The result of a check. A refusal is also a problem details object (RFC 9457).
#[derive(ToSchema)]
pub(crate) struct Decision {
    /// The decision ID, to pass to refund, settle or report. It has at most 32 KiB of `A-Z a-z 0-9 _ -`.
    id: String,
    /// Whether the request may pass.
    allowed: bool,
    /// The result of each evaluated limit, in policy order. Empty if no limit applies, which admits the check. If the
    /// responding node can refuse the check by itself, it omits the limits of other owners.
    limits: Vec<LimitState>,
    /// The capacity of the most restrictive enforced limit: the refusing one with the longest wait, where `null` is the
    /// longest, or else the one with the least `remaining`. This and the next four are absent if there is none.
    #[schema(required = false)]
    limit: u64,
    /// Units still available.
    #[schema(required = false)]
    remaining: u64,
    /// Milliseconds until the same cost is admitted; `null` if waiting does not help.
    #[schema(required = false)]
    retry_after_ms: Option<u64>,
    /// Milliseconds until the counter is empty.
    #[schema(required = false)]
    reset_after_ms: u64,
    /// Milliseconds by which the caller should delay the request: the longest delay of any `leaky-bucket`, or 0.
    #[schema(required = false)]
    delay_ms: u64,
    /// Returned by `POST /v1/acquire` if it took a permit. Pass it to `POST /v1/release`.
    #[schema(required = false)]
    permit_id: String,
    /// Present if the permit is a lease: how often to pass `permit_id` to `POST /v1/renew`.
    #[schema(required = false)]
    renew_ms: u64,
    /// Why the check was refused.
    #[schema(required = false)]
    reason: Reason,
    /// Narrows the reason: `fair_share` for `set_aside`, or `paused` for `banned`. Later releases may add others.
    /// Metrics and the QUIC protocol report only the reason.
    #[schema(required = false)]
    cause: String,
    /// The limits that refuse.
    #[schema(required = false)]
    denied_by: Vec<String>,
    #[schema(required = false)]
    error: RefusalError,
    /// A sentence for the end user. It repeats a wait of two hours or more in a larger unit.
    #[schema(required = false)]
    message: String,
    /// From `POST /v1/check-request`, the HTML for a browser, if the policy sets `refusal_page`.
    #[schema(required = false)]
    page: String,
    /// From `POST /v1/acquire`, the `refusal_message` of the limit or its policy, if it has one.
    #[schema(required = false)]
    refusal_message: String,
    /// It ends in `#quota-exceeded`, or for the reason `banned` in `#abnormal-usage-detected`.
    #[schema(required = false, rename = "type", format = "uri-reference")]
    kind: String,
    #[schema(required = false)]
    title: String,
    #[schema(required = false, minimum = 400, maximum = 599)]
    status: u16,
    #[schema(required = false)]
    detail: String,
    /// The same as `denied_by`.
    #[schema(required = false, rename = "violated-policies")]
    violated_policies: Vec<String>,
}

/// Why a check is refused. `retry_after_ms` is `null` for `cost_exceeds_limit`, `limit_is_zero` and a permanent block.
/// It is 1000 for `undecided`: the fallback is `deny`, and neither owner nor standby responded or the node is in a minority.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum Reason {
    LimitExceeded,
    CostExceedsLimit,
    LimitIsZero,
    Undecided,
    QueueFull,
    SetAside,
    Banned,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum RefusalError {
    RateLimitExceeded,
    TemporarilyUndecided,
    Banned,
}

/// The result of one limit.
#[derive(ToSchema)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a field of the response"
)]
pub(crate) struct LimitState {
    name: String,
    algorithm: Algorithm,
    /// Capacity: the largest cost that the limit can admit at once. That is `burst` for a token bucket and `queue` + 1
    /// for a leaky bucket, so `limit` / `window_ms` is not a bucket's rate.
    limit: u64,
    /// The window or `ttl`. Calendar windows report 1 hour, or 1, 7, 31 or 366 days.
    window_ms: u64,
    /// Units used, rounded up, or permits held; above `limit` after it was lowered or overdrawn. It may briefly include
    /// a charge that is being rolled back.
    used: u64,
    /// Units available, without those set aside for other requests.
    remaining: u64,
    /// Milliseconds until the same cost fits if no other traffic arrives, rounded up; `null` if it never will.
    #[schema(required = true)]
    retry_after_ms: Option<u64>,
    /// Milliseconds until the counter is empty.
    reset_after_ms: u64,
    allowed: bool,
    decided_by: DecidedBy,
    /// The node that decided.
    node: String,
    /// Whether counts may be missing. This does not cover the last counts lost in a crash.
    degraded: bool,
    /// Whether the limit is in shadow mode: evaluated but not enforced.
    shadow: bool,
    /// Present, and true, if the key would be banned but for shadow mode.
    #[schema(required = false)]
    would_ban: bool,
    /// The id of the override or block that applied, if any. A number shows as `limit`. `unlimited` keeps the policy's
    /// `limit`, and sets `shadow`. A block has the name `blocked` and a `limit` of 0.
    #[schema(required = false, rename = "override")]
    override_id: String,
}

/// Normally the key's `owner`. If that did not respond, the `standby` from its replica, or else the limit's `fallback`.
/// `cached`: the responding node repeated a refusal of the last second, refused by remembered usage, or admitted on
/// credit. `switch`: the bypass, a block or an `unlimited` override applied.
#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
pub(crate) enum DecidedBy {
    Owner,
    Standby,
    Cached,
    Fallback,
    Switch,
}

/// The state of one counter, as a peek for one unit sees it.
#[derive(ToSchema)]
pub(crate) struct Counter {
    policy: String,
    #[schema(required = true)]
    owner: Option<String>,
    /// The failover node for the key; `null` in a single-node cluster. It holds a replica if the window is 2 s or more.
    #[schema(required = true)]
    standby: Option<String>,
    /// Why one unit more would be refused; `null` if it would not.
    #[schema(required = true)]
    reason: Option<Reason>,
    /// `paused` if the reason `banned` stands for a pause.
    #[schema(nullable = false)]
    cause: Option<String>,
    /// The attribute that selects the limit's tier, if the query lacks its value. The default tier was assumed.
    #[schema(nullable = false)]
    assumed_tier: Option<String>,
    /// The id of the block that refuses the key's checks, whatever the counter holds.
    #[schema(nullable = false)]
    blocked_by: Option<String>,
    /// The id of the `unlimited` override that admits the key's checks, whatever the counter holds.
    #[schema(nullable = false)]
    unlimited_by: Option<String>,
    #[serde(flatten)]
    state: LimitState,
}

/// The limits whose keys are paused.
#[derive(ToSchema)]
pub(crate) struct Paused {
    limits: Vec<PauseState>,
}

#[derive(ToSchema)]
struct PauseState {
    name: String,
    /// The time until the pause ends.
    paused_for_ms: u64,
}

/// One decision or error per check, in request order.
#[derive(ToSchema)]
pub(crate) struct Decisions {
    #[schema(max_items = 1000)]
    results: Vec<Outcome>,
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(crate) enum Outcome {
    Decided(Box<Decision>),
    Faulty(Faulty),
}

/// An invalid check. Nothing was charged for it.
#[derive(ToSchema)]
#[schema(as = FaultyCheck)]
pub(crate) struct Faulty {
    error: Problem,
}

/// An error, as problem details (RFC 9457).
#[derive(ToSchema)]
pub(super) struct Problem {
    #[schema(rename = "type", format = "uri-reference")]
    kind: String,
    title: String,
    #[schema(minimum = 400, maximum = 599)]
    status: u16,
    detail: String,
    /// The invalid field.
    #[schema(required = false)]
    field: String,
    /// A description of the valid values. This and `detail` are written for people, so do not parse them.
    #[schema(required = false)]
    expected: String,
}

/// The result of a renewal.
#[derive(ToSchema)]
pub(crate) struct Renewed {
    /// How many IDs were valid leases within their `ttl`.
    renewed: u64,
}

/// The state of each affected limit after the adjustment.
#[derive(ToSchema)]
#[schema(as = Amended)]
pub(crate) struct Adjusted {
    /// The `id` from the request.
    #[schema(required = false)]
    id: String,
    /// The `permit_id` from a release request.
    #[schema(required = false)]
    permit_id: String,
    limits: Vec<AdjustedLimit>,
}

#[derive(ToSchema)]
#[schema(as = AmendedLimit)]
pub(crate) struct AdjustedLimit {
    name: String,
    algorithm: Algorithm,
    limit: u64,
    #[schema(required = true)]
    used: Option<u64>,
    #[schema(required = true)]
    remaining: Option<u64>,
    #[schema(required = true)]
    reset_after_ms: Option<u64>,
    #[schema(required = true)]
    node: Option<String>,
    /// The counter's owner did not respond in time. The adjustment is delivered later, and the counts and `node` are `null`.
    #[schema(required = false)]
    pending: bool,
}

/// What a proxy's refused end user gets.
#[derive(ToSchema)]
pub(super) struct ShortRefusal {
    /// Always `false`.
    allowed: bool,
    /// As in a decision, or `invalid_request`.
    error: String,
    message: String,
}

/// A refusal, or an error in the proxy's configuration.
pub(super) struct ProxyRefusal;

impl PartialSchema for ProxyRefusal {
    fn schema() -> RefOr<Schema> {
        AnyOfBuilder::new()
            .item(Ref::from_schema_name(Problem::name()))
            .item(Ref::from_schema_name(ShortRefusal::name()))
            .into()
    }
}

impl ToSchema for ProxyRefusal {}

/// The refusal of a request that lacks a required attribute or a valid cost.
#[derive(ToSchema)]
pub(super) struct InvalidRequest {
    /// Always `false`.
    allowed: bool,
    /// Always `invalid_request`.
    reason: String,
    /// Always `invalid_request`.
    error: String,
    /// A sentence that names the attribute.
    message: String,
    /// From `POST /v1/check-request`, the HTML for a browser, if the policy sets `refusal_page`.
    #[schema(required = false)]
    page: String,
    /// Always empty.
    limits: Vec<LimitState>,
}

/// A refusal, or an error in the middleware's call.
pub(super) struct MiddlewareRefusal;

impl PartialSchema for MiddlewareRefusal {
    fn schema() -> RefOr<Schema> {
        AnyOfBuilder::new()
            .item(Ref::from_schema_name(Decision::name()))
            .item(Ref::from_schema_name(InvalidRequest::name()))
            .item(Ref::from_schema_name(Problem::name()))
            .into()
    }
}

impl ToSchema for MiddlewareRefusal {}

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
pub(super) struct Decision {
    /// The receipt to pass to refund, settle or report.
    id: String,
    /// Whether the request may pass.
    allowed: bool,
    /// The result of each evaluated limit. Empty if no limit applies, which admits the check.
    limits: Vec<LimitState>,
    /// The capacity of the most restrictive limit.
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
    /// Milliseconds by which the caller should delay the request, for `leaky-bucket` limits.
    #[schema(required = false)]
    delay_ms: u64,
    /// Returned by `POST /v1/acquire` if it took a permit. Pass it to `POST /v1/release`.
    #[schema(required = false)]
    permit_id: String,
    /// Why the check was refused.
    #[schema(required = false)]
    reason: Reason,
    /// Narrows the reason: `fair_share` for `set_aside`, or `paused` for `banned`. Later releases may add others.
    #[schema(required = false)]
    cause: String,
    /// The limits that refuse.
    #[schema(required = false)]
    denied_by: Vec<String>,
    #[schema(required = false)]
    error: RefusalError,
    /// A human-readable explanation of the refusal.
    #[schema(required = false)]
    message: String,
    /// From `POST /v1/check-request`, the HTML for a browser, if the policy sets `refusal_page`.
    #[schema(required = false)]
    page: String,
    /// From `POST /v1/acquire`, the `refusal_message` of the limit or its policy, if it has one.
    #[schema(required = false)]
    refusal_message: String,
    #[schema(required = false, rename = "type", format = "uri-reference")]
    kind: String,
    #[schema(required = false)]
    title: String,
    #[schema(required = false, minimum = 400, maximum = 599)]
    status: u16,
    #[schema(required = false)]
    detail: String,
    #[schema(required = false, rename = "violated-policies")]
    violated_policies: Vec<String>,
}

/// Why a check is refused.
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
    /// Capacity: the largest cost that the limit can admit at once.
    limit: u64,
    window_ms: u64,
    /// Units used; above `limit` after it was lowered or overdrawn.
    used: u64,
    remaining: u64,
    /// `null` if waiting does not help.
    #[schema(required = true)]
    retry_after_ms: Option<u64>,
    reset_after_ms: u64,
    allowed: bool,
    decided_by: DecidedBy,
    /// The node that decided.
    node: String,
    /// Whether counts may be missing.
    degraded: bool,
    /// Whether the limit is in shadow mode: evaluated but not enforced.
    shadow: bool,
    /// Present, and true, if the key would be banned but for shadow mode.
    #[schema(required = false)]
    would_ban: bool,
    /// The id of the override or block that applied, if any.
    #[schema(required = false, rename = "override")]
    override_id: String,
}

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
pub(super) struct Counter {
    policy: String,
    #[schema(required = true)]
    owner: Option<String>,
    /// The failover node for the key; `null` in a single-node cluster.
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
pub(super) struct Decisions {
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
    /// A description of the valid values.
    #[schema(required = false)]
    expected: String,
}

/// The state of each affected limit after the adjustment.
#[derive(ToSchema)]
pub(super) struct Amended {
    /// The `id` from the request.
    #[schema(required = false)]
    id: String,
    /// The `permit_id` from a release request.
    #[schema(required = false)]
    permit_id: String,
    limits: Vec<AmendedLimit>,
}

#[derive(ToSchema)]
pub(crate) struct AmendedLimit {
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
    /// The counter's owner did not respond in time. The adjustment is delivered asynchronously.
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

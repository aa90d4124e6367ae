//! The schemas of `POST /json`, in the canonical spelling of proto3 JSON.

use utoipa::ToSchema;

/// Envoy's `RateLimitRequest`. Snake case names, quoted integers and numeric enums are also accepted.
#[derive(ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EnvoyRequest {
    domain: String,
    /// 1 to 1000 descriptors.
    descriptors: Vec<EnvoyDescriptor>,
    /// The default cost; 0 means 1.
    #[schema(required = false, maximum = 4294967295u64)]
    hits_addend: u64,
}

/// Selects one rule and counter.
#[derive(ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EnvoyDescriptor {
    /// At most 64.
    #[schema(required = false)]
    entries: Vec<EnvoyEntry>,
    /// Overrides the configured limit.
    #[schema(required = false)]
    limit: EnvoyLimit,
    /// The cost; 0 only reads the counter.
    #[schema(required = false)]
    hits_addend: u64,
    /// Refunds the cost. Requires operator access or `open_refunds`.
    #[schema(required = false)]
    is_negative_hits: bool,
}

/// A descriptor entry or a header.
#[derive(ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EnvoyEntry {
    #[schema(required = false)]
    key: String,
    #[schema(required = false)]
    value: String,
}

/// A number of hits per fixed window.
#[derive(ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EnvoyLimit {
    #[schema(required = false, maximum = 4294967295u64)]
    requests_per_unit: u64,
    unit: EnvoyUnit,
    /// The configured name, in responses only.
    #[schema(required = false)]
    name: String,
}

/// Envoy's `RateLimitResponse`. Zero and empty fields are omitted.
#[derive(ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct EnvoyResponse {
    overall_code: EnvoyCode,
    /// One per descriptor, in request order.
    statuses: Vec<EnvoyStatus>,
    #[schema(required = false)]
    response_headers_to_add: Vec<EnvoyEntry>,
    /// Present if `envoy.metadata` is set.
    #[schema(required = false, value_type = Object)]
    dynamic_metadata: (),
}

/// The result for one descriptor.
#[derive(ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EnvoyStatus {
    code: EnvoyCode,
    #[schema(required = false)]
    current_limit: EnvoyLimit,
    #[schema(required = false, maximum = 4294967295u64)]
    limit_remaining: u64,
    /// Whole seconds, such as `42s`.
    #[schema(required = false)]
    duration_until_reset: String,
}

/// A verdict.
#[derive(ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum EnvoyCode {
    Ok,
    OverLimit,
}

/// The length of a window.
#[derive(ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum EnvoyUnit {
    Second,
    Minute,
    Hour,
    Day,
    Week,
    Month,
    Year,
}

//! The bodies of answers, as the document tells them.
//!
//! Answers to checks are written by hand, so these types stand for what is written; tests hold them to it,
//! member by member.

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
    /// The limits that refuse.
    #[schema(required = false)]
    denied_by: Vec<String>,
    #[schema(required = false)]
    error: RefusalError,
    /// A human-readable explanation of the refusal.
    #[schema(required = false)]
    message: String,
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
    reason = "each is a member of the answer"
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
    #[serde(flatten)]
    state: LimitState,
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
    Decided(Decision),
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

/// The cluster as one node sees it. Fingerprints and boot IDs are 16 hexadecimal digits.
#[derive(ToSchema)]
pub(super) struct Cluster {
    /// The responding node.
    #[schema(rename = "self")]
    this: String,
    placement: String,
    policies: String,
    /// Why the last policy reload failed; `null` if it succeeded.
    #[schema(required = false)]
    policies_error: Option<String>,
    /// Why the last certificate reload failed; `null` if it succeeded.
    #[schema(required = false)]
    certificates_error: Option<String>,
    /// Milliseconds until the active certificate expires; 0 after expiry.
    certificate_remaining_ms: u64,
    /// Whether the node renews its own certificate from a cluster secret.
    certificate_renews: bool,
    switches: Switches,
    motion: Motion,
    /// Whether the responding node has lost the majority of the last stable membership.
    #[schema(required = false)]
    minority: bool,
    /// The voters whose absence leaves this node or another member in a minority.
    #[schema(required = false)]
    missing: Vec<String>,
    /// Null unless the node saves its counters.
    persistence: Option<Persistence>,
    /// Human-readable descriptions of problems, with their causes and cures.
    #[schema(required = false)]
    warnings: Vec<String>,
    members: Vec<Member>,
}

/// The health of a node's persistence.
#[derive(ToSchema)]
pub(crate) struct Persistence {
    /// Time since the last successful write. It grows while nothing changes.
    last_write_age_ms: Option<u64>,
    /// Why changes are not being saved.
    error: Option<String>,
    /// Size of the state files in use.
    disk_bytes: u64,
    /// Whether the cluster may still lack saved counters.
    incomplete: bool,
}

/// Which of the cluster's switches are on.
#[derive(ToSchema)]
pub(super) struct Switches {
    /// Everything is admitted and nothing counted.
    kill: bool,
    /// Nothing is denied.
    shadow: bool,
}

/// Rebalancing progress of the responding node.
#[derive(ToSchema)]
pub(crate) struct Motion {
    /// Incoming slots whose counts have not fully arrived.
    slots_in: u32,
    /// Slots that the node still serves and is handing off.
    slots_out: u32,
    /// `false` while the node is joining and still copying counts.
    warm: bool,
}

#[derive(ToSchema)]
pub(crate) struct Member {
    id: String,
    boot: String,
    phase: Phase,
    /// Whether the responding node currently forwards checks to this member.
    reachable: bool,
    peer: String,
    api: String,
    weight: u8,
    /// Its share of the 65 536 slots.
    slots: u32,
    #[schema(required = true)]
    placement: Option<String>,
    #[schema(required = true)]
    policies: Option<String>,
    /// Age of the oldest change not yet replicated to this member; `null` if it holds no replica for the
    /// responding node.
    #[schema(required = true)]
    replication_lag_ms: Option<u64>,
    /// The member's release; `null` until it has connected to the responding node.
    version: Option<String>,
    /// The member's `zone` setting.
    zone: Option<String>,
    /// The recent minimum round-trip time; `null` for the responding node and until it is measured.
    round_trip_ms: Option<f64>,
    /// The member that relays traffic to this one while the direct link is broken.
    relayed_by: Option<String>,
    short_timeout: Option<ShortTimeout>,
}

/// A setting of the responding node that does not cover the round trip to a member.
#[derive(ToSchema)]
pub(crate) struct ShortTimeout {
    /// Its name in `node.toml`.
    setting: String,
    current_ms: u64,
    /// A value that covers the round trip.
    needed_ms: u64,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum Phase {
    Joining,
    Active,
    Leaving,
}

/// Checks received by the responding node, including those that it forwarded.
#[derive(ToSchema)]
pub(super) struct Traffic {
    /// The responding node.
    #[schema(rename = "self")]
    this: String,
    limits: Vec<LimitTraffic>,
    protocols: Vec<ProtocolTraffic>,
    /// The period that `hottest` and `most_refused` cover.
    counted_ms: u64,
    hottest: Vec<KeyTraffic>,
    most_refused: Vec<KeyTraffic>,
}

/// Totals for one protocol since the node started.
#[derive(ToSchema)]
pub(crate) struct ProtocolTraffic {
    /// `http`, `http3`, `grpc` or `redis`.
    protocol: String,
    calls: u64,
    /// Calls that failed. A rate limit refusal is not an error.
    errors: u64,
}

/// Totals for one limit since the node started.
#[derive(ToSchema)]
pub(crate) struct LimitTraffic {
    /// Empty for inline limits, which share one entry.
    policy: String,
    name: String,
    admitted: u64,
    refused: u64,
    /// Admitted and refused checks that the fallback decided.
    by_fallback: u64,
}

/// Approximate counts for one key.
#[derive(ToSchema)]
pub(crate) struct KeyTraffic {
    policy: String,
    limit: String,
    /// The key attributes, as `name=value, ...`. Credentials are masked.
    key: String,
    checks: u64,
    refused: u64,
}

/// A refusal, or an error in the proxy's configuration.
pub(super) struct ProxyRefusal;

impl PartialSchema for ProxyRefusal {
    fn schema() -> RefOr<Schema> {
        AnyOfBuilder::new()
            .item(Ref::from_schema_name(Decision::name()))
            .item(Ref::from_schema_name(Problem::name()))
            .into()
    }
}

impl ToSchema for ProxyRefusal {}

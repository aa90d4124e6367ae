//! Rate limit policies, rules and units, and the types of a check.
//!
//! `docs/guide/concepts.md` defines terms such as key and owner, and `docs/internals/architecture.md` slot and series.
//!
//! The crate is pure: callers pass in the time as [`Nanos`] of one monotonic clock. It depends on no clock, I/O, async
//! runtime or serde, and contains no wire formats or cluster code.
//!
//! A [`Policy`] selects the limits that apply to a check and hashes their keys, the store on the node that owns
//! each key returns a [`Verdict`], and a [`Decision`] combines the verdicts.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![warn(
    clippy::arithmetic_side_effects,
    clippy::as_conversions,
    clippy::float_arithmetic,
    clippy::indexing_slicing
)]
#![cfg_attr(
    test,
    allow(
        clippy::arithmetic_side_effects,
        clippy::as_conversions,
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::float_arithmetic,
        clippy::indexing_slicing,
        reason = "a test may panic, and test builds check for overflow"
    )
)]

mod calendar;
mod call;
mod caller_problem;
mod check_request;
mod counter_request;
mod decision;
mod deferred;
mod delay_cap;
mod direct_counter;
mod fingerprint;
mod header_rules;
mod ids;
mod key;
mod lease;
mod policy;
mod receipt;
mod request;
mod rule;
pub mod series;
mod slot_set;
mod space_saving;

mod tenant;
pub mod text;
mod units;
mod verdict;
mod waiter;

pub use self::{
    calendar::{CalendarUnit, PeriodStart, TimeZone, epoch_window_at, window_at},
    call::Call,
    caller_problem::CallerProblem,
    check_request::{CallerTimeout, CheckRequest, Subject, TraceContext, Turn},
    counter_request::{Change, CounterRequest, MAX_PAUSE, PauseError},
    decision::Decision,
    deferred::NowOrLater,
    delay_cap::DelayCap,
    direct_counter::{CounterOperation, CounterState, DirectCounter, KeySpace},
    fingerprint::Fingerprint,
    header_rules::{MAX_HEADER_INTEGER, header_window},
    ids::{CheckId, NodeId},
    key::{HashKey, KeyHash, KeyHasher, SHARD_COUNT, SLOT_COUNT, SlotId},
    key::{LimitId, LimitWorth},
    lease::{DEFAULT_PERMIT_TTL, LEASE, Lease, RENEWAL_INTERVAL},
    policy::{
        AlgorithmFields, Decider, FairShare, HASHED_SETTING, KeyAttributes, KeyValue, LimitCheck,
        LimitRole, MeteredCheck, NetworkList, Overridden, PRIVATE_NETWORKS, RefusalCause,
        SHORT_WAIT, Usage,
        duties::{Duty, DutyRecord},
        is_private, overlap,
        share::Share,
    },
    policy::{
        ChargedAt, CheckError, DEFAULT_POLICY, DEFAULT_SLICES, Limit, LimitDescription,
        MAX_LIMITS_PER_POLICY, MatchSnapshot, MiscasedTier, Mismatch, MismatchCause, Pattern,
        Policies, Policy, PolicyError, RECIPE_POLICY, RecentAddresses, SkipCause, Tally,
        loses_route_parameter, moved_templates,
        overrides::{
            MAX_OVERRIDES, Override, OverrideAttribute, OverrideChange, OverrideError, OverrideId,
            OverrideIndex, OverrideSpec,
        },
        parse_network, route_parameters,
        spec::{
            AlgorithmSpec, Amount, AmountSource, BanSpec, ConditionSpec, CostSource, CostSpec,
            Counted, Fallback, LimitSpec, Minority, SetAsideSpec, SpecError, StartSpec, StatusSpec,
            TierNumber, TierTable,
        },
        template_supplies,
    },
    receipt::{
        Action, ActionError, ActualCosts, AdjustedCounter, Charge, Ending, Receipt, ReceiptItem,
        ReceiptItems,
    },
    receipt::{MAX_RECEIPT_TTL, ReceiptTerms, UsageItem},
    request::{
        AMBIGUOUS_PATH, AttributeError, AttributeRules, Attributes, DEFAULT_IPV6_PREFIX,
        MAX_ATTRIBUTES, MAX_NAME_LENGTH, MAX_VALUE_LENGTH, PackedAttributes, Reading, Repeated,
        RequestSource, client_address, header_text, is_credential, is_mask, is_masked_query,
        parse_address,
    },
    rule::{
        Algorithm, AlgorithmKind, Alignment, Ban, Concurrency, Enforcement, FixedWindow,
        LeakyBucket, MAX_ESCALATION, MAX_LOG_LIMIT, MAX_SLICES, Rule, SlidingLog, SlidingWindow,
        TokenBucket, bucket_ceiling,
    },
    series::{Body, CounterKind, MergeOutcome, Series, SeriesWords, WriterId},
    slot_set::SlotSet,
    space_saving::{SpaceSaving, Tracked},
    tenant::{SharedBucket, Tenant, TenantShare, Tenants, UseCorrection},
    units::{Cost, MAX_UNITS, Nanos, OutOfRange, Window},
    verdict::{DecidedBy, Mode, Outcome, Reason, Verdict},
    waiter::{Place, Waiter},
};

//! The JSON bodies that the operator endpoints write and the commands read.
//!
//! The commands also read nodes of the previous release, so a new field must be an `Option` or
//! have `#[serde(default)]`.

pub use crate::operator::{
    cluster_traffic::{
        ClusterTrafficBody, EnforcedBody, HistoryBody, KeyTrafficBody, LimitTrafficBody,
        LocalChecksBody, MemberTrafficBody, MissingMemberBody, RatesBody, RefusedKeyBody,
        SkippedChecksBody, TotalsBody, WouldRefuseBody,
    },
    json::{
        ClusterBody, CountedResponsesBody, CounterBody, ExplanationBody, HandoffBody,
        LimitExplanationBody, MemberBody, PersistenceBody, PhaseBody, ShortTimeoutBody,
        SwitchesBody,
    },
    overrides::{OverrideBody, OverridesBody, Unlimited, ValueBody},
    policies::{LoadedLimitBody, LoadedTierBody, PoliciesBody, RuleBody},
    refusals::{ErasedBody, GapBody, RefusalHistoryBody, RefusalSpanBody, RefusalsBody},
    usage::{
        CounterUsageBody, LimitUsageBody, SkippedLimitBody, TenantUsageBody, TierUsageBody,
        TierViewBody, UsageBody,
    },
};

//! The body of `GET /v1/cluster/warnings`, and the kinds of warnings.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The problems of the whole cluster, as far as the caller may see them.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = ClusterWarningsBody)]
pub struct ClusterWarnings {
    /// Most urgent first.
    pub warnings: Vec<ClusterWarning>,
    /// Findings on limits that may work all the same. All but `degraded`, `large_cluster`, `quota_memory`,
    /// `not_durable` and `counts_discarded` name a policy. They are not warnings.
    pub advice: Vec<ClusterWarning>,
    /// The members that have reported.
    pub members: Vec<MemberPolicies>,
    /// The limits that match no check on any member.
    pub unmatched: Vec<UnmatchedChecks>,
    /// The paused keys, of which each member lists at most 100. They are not warnings.
    pub pauses: Vec<PausedKey>,
    /// Up to 200 banned keys, starting with the one that was seen last. They are not warnings.
    pub bans: Vec<BannedKey>,
    /// Up to 200 keys that a limit in shadow mode would have banned.
    pub shadow_bans: Vec<BannedKey>,
    /// The `policies` of the caller's token, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<BTreeSet<String>>,
}

/// One problem.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct ClusterWarning {
    /// A stable name, such as `limit_skipped`. Later releases may add others.
    // Not a `WarningKind`, because a member of a later release may report a kind that this one lacks.
    pub kind: String,
    /// The cause and the remedy.
    pub message: String,
    /// The members that have the problem; empty if it concerns the whole cluster.
    pub members: Vec<String>,
    /// The policy, if the problem concerns only one.
    pub policy: Option<String>,
    /// The policies of the file that it concerns. A token that has all of them may read the message.
    #[serde(skip)]
    pub file_policies: Vec<String>,
}

/// A limit, and the checks of its policy, none of which it has matched.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct UnmatchedChecks {
    pub policy: String,
    pub name: String,
    pub checks: u64,
}

/// A key that a caller has paused.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct PausedKey {
    /// Empty for an inline limit.
    pub policy: String,
    pub limit: String,
    /// For display: long values are shortened, and credentials masked. Empty for a limit without `key`.
    pub key: String,
    /// The end of the pause, in Unix milliseconds.
    pub until_ms: u64,
    pub remaining_ms: u64,
}

/// A key that a limit has banned.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct BannedKey {
    pub policy: String,
    pub limit: String,
    /// For display: long values are shortened, and credentials masked. Empty for a limit without `key`.
    pub key: String,
    /// The attributes with which to reset the key. Empty if they are too long to list.
    pub attributes: BTreeMap<String, String>,
    /// The end of the ban, in Unix milliseconds.
    pub until_ms: u64,
    pub remaining_ms: u64,
}

/// The policies that one member runs.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct MemberPolicies {
    pub id: String,
    /// The fingerprint of each policy's limits and response settings, by name.
    pub policies: BTreeMap<String, String>,
}

macro_rules! warning_kinds {
    ($($variant:ident = $name:literal, public: $is_public:literal;)*) => {
        /// The kinds of warnings, most urgent first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum WarningKind { $($variant),* }

        impl WarningKind {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in JSON and metric labels, which must not change.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            pub fn from_name(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|kind| kind.name() == name)
            }

            /// Whether the text cannot quote a policy, so that a token with `policies` may read it.
            pub(crate) const fn is_public(self) -> bool {
                match self { $(Self::$variant => $is_public),* }
            }
        }
    };
}

warning_kinds! {
    SwitchOn = "switch_on", public: true;
    MemberDown = "member_down", public: true;
    TooFewMembers = "too_few_members", public: true;
    MemberUnreachable = "member_unreachable", public: true;
    UncheckedRequests = "unchecked_requests", public: false;
    Debt = "debt", public: false;
    LimitSkipped = "limit_skipped", public: false;
    LimitUnmatched = "limit_unmatched", public: false;
    DelaysIgnored = "delays_ignored", public: false;
    RedisCommands = "redis_commands", public: true;
    TierCase = "tier_case", public: false;
    ProbableProxy = "probable_proxy", public: false;
    InvalidIp = "invalid_ip", public: false;
    Evictions = "evictions", public: false;
    Node = "node", public: false;
    CpuLimit = "cpu_limit", public: true;
    Fallback = "fallback", public: true;
    LostAdjustments = "lost_adjustments", public: true;
    Overrides = "overrides", public: false;
    Persistence = "persistence", public: false;
    Events = "events", public: false;
    PoliciesRejected = "policies_rejected", public: false;
    PoliciesDiffer = "policies_differ", public: true;
    Certificates = "certificates", public: false;
    Clock = "clock", public: true;
    FairShare = "fair_share", public: false;
    NoCredit = "no_credit", public: false;
    OlderRelease = "older_release", public: true;
    MemberCap = "member_cap", public: true;
    Degraded = "degraded", public: true;
    LargeCluster = "large_cluster", public: true;
    QuotaMemory = "quota_memory", public: true;
    NotDurable = "not_durable", public: true;
    CountsDiscarded = "counts_discarded", public: false;
    TierUnlisted = "tier_unlisted", public: false;
    PermitsNotTaken = "permits_not_taken", public: false;
    FailuresNotReported = "failures_not_reported", public: false;
    CostMissing = "cost_missing", public: false;
    TierMissing = "tier_missing", public: false;
    SettingsIgnored = "settings_ignored", public: false;
}

impl WarningKind {
    /// Whether a limit with this kind of finding may work all the same, for example because the call that it lacks is rare.
    pub fn is_advice(name: &str) -> bool {
        matches!(
            Self::from_name(name),
            Some(
                Self::Degraded
                    | Self::LargeCluster
                    | Self::QuotaMemory
                    | Self::NotDurable
                    | Self::CountsDiscarded
                    | Self::TierUnlisted
                    | Self::PermitsNotTaken
                    | Self::FailuresNotReported
                    | Self::CostMissing
                    | Self::TierMissing
                    | Self::SettingsIgnored
            )
        )
    }
}

//! A problem that a member finds, and the kinds of such problems.

/// In the text of a member's own finding, stands for all members that have it.
pub const MEMBERS: &str = "{members}";

/// A problem, or a piece of advice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub kind: WarningKind,
    /// The cause and the fix. Equal texts of several members become one warning.
    pub text: String,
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
            pub const fn is_public(self) -> bool {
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
    Saturated = "saturated", public: true;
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
    /// A finding of this kind.
    pub const fn finding(self, text: String) -> Finding {
        Finding { kind: self, text }
    }

    /// Whether a limit with this kind of finding may work all the same, for example because the call that it lacks is rare.
    pub fn is_advice(name: &str) -> bool {
        matches!(
            Self::from_name(name),
            Some(
                Self::Degraded
                    | Self::Saturated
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

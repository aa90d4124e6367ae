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
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal, public: $is_public:literal;)*) => {
        /// The kinds of warnings, most urgent first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum WarningKind { $($(#[doc = $doc])+ $variant),* }

        impl WarningKind {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in JSON and metric labels, which must not change.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// The meaning and the remedy, for `docs/reference/warnings.md`: the variant's doc comment.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),+).trim_ascii_start()),* }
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
    /// The bypass (`kill`) or the shadow switch is on, so nothing is refused. Turn it off with
    /// `tollgate switch`.
    SwitchOn = "switch_on", public: true;
    /// A member went down without leaving. Restart or replace it, or run `tollgate members forget
    /// ID`. Clears after an hour.
    MemberDown = "member_down", public: true;
    /// Fewer than `min_members` members have been active for a minute. Start the missing nodes.
    TooFewMembers = "too_few_members", public: true;
    /// A member did not report within 2 s. Check its process, and UDP between the nodes.
    MemberUnreachable = "member_unreachable", public: true;
    /// A member keeps rejecting a caller's token, certificate or policy, so that caller's requests
    /// may go unchecked. The message names both. Clears 30 s after the last rejection.
    RejectedChecks = "rejected_checks", public: false;
    /// Applications admitted requests without a check in the last ten minutes. Their logs say why
    /// they got no decision.
    UncheckedRequests = "unchecked_requests", public: false;
    /// Settlements have left a limit with `fair_by` refusing all tenants for longer than its
    /// window. `tollgate keys reset` clears the debt.
    Debt = "debt", public: false;
    /// In the last hour, at least 100 checks skipped a limit and none used it. Send the key or cost
    /// attribute that it lacks. If only some checks skip a limit, there is no warning.
    LimitSkipped = "limit_skipped", public: false;
    /// A limit matched none of at least 100 checks, and none had an attribute of its `match`. Send
    /// it, or correct its name.
    LimitUnmatched = "limit_unmatched", public: false;
    /// A proxy did not wait for a leaky bucket's delay. Use middleware, or a `token-bucket` with a
    /// burst that the service can take.
    DelaysIgnored = "delays_ignored", public: false;
    /// The Redis port rejected data commands, such as `INCR`, so their client may admit everything.
    /// That library needs a real Redis.
    RedisCommands = "redis_commands", public: true;
    /// A check got the default tier, although its value differs from a listed one only by case.
    /// Correct either.
    TierCase = "tier_case", public: false;
    /// Nearly all checks of a policy have one private `ip`, or most come from a few addresses that
    /// forward for many others. If those are your load balancer's, add them to the trusted proxies.
    ProbableProxy = "probable_proxy", public: false;
    /// A check had an `ip` that is not an address, such as `/127.0.0.1`. Correct the caller.
    InvalidIp = "invalid_ip", public: false;
    /// In the last hour, a member evicted live counters, whose keys started again from zero. Raise
    /// `max_memory_mb`, or add nodes.
    Evictions = "evictions", public: false;
    /// A member has a problem with its network, seeds, secret, deadlines or memory, such as a lost
    /// majority or a duplicate ID. The message gives the remedy.
    Node = "node", public: false;
    /// A CPU limit throttled a member in three of the last ten seconds, so checks are slow. Raise
    /// or remove it.
    CpuLimit = "cpu_limit", public: true;
    /// A fallback decided checks in the last 10 s. Check the members' CPU and network, or raise
    /// `check_deadline_ms`.
    Fallback = "fallback", public: true;
    /// In the last ten minutes, a member dropped a refund or settlement, or may have counted a
    /// request twice. Its log says which, and what to do.
    LostAdjustments = "lost_adjustments", public: true;
    /// Overrides are damaged or unsaved, so check the disk; or they do not fit the policies, which
    /// `tollgate overrides list` explains.
    Overrides = "overrides", public: false;
    /// Counters are unsaved, damaged or still missing after a restart. Check the disk and
    /// `persistence.max_disk_mb`, or start the missing nodes.
    Persistence = "persistence", public: false;
    /// Events were dropped in the last hour, their file or webhook fails or nears its cap, or
    /// `notify_at` has no destination. Fix that destination.
    Events = "events", public: false;
    /// A member rejected its policy file, and runs the last good one. Fix the file.
    PoliciesRejected = "policies_rejected", public: false;
    /// Members run different policies. Give every node the same files.
    PoliciesDiffer = "policies_differ", public: true;
    /// A member rejected its certificate files, or one that it does not renew expires within 30
    /// days. Issue a new one.
    Certificates = "certificates", public: false;
    /// Two members' clocks differ by more than 5 s. Synchronise the clocks.
    Clock = "clock", public: true;
    /// A limit with `fair_by` is first come, first served, because no check names a tenant or there
    /// are too many tenants. Check that attribute.
    FairShare = "fair_share", public: false;
    /// A limit is too small for its `tolerance` to give each member credit, or a member has no free
    /// credit account. Raise or remove the tolerance.
    NoCredit = "no_credit", public: false;
    /// The cluster has 1,000 members, and ignores further nodes. Run a shared cluster of a few
    /// nodes.
    MemberCap = "member_cap", public: true;
    /// A member flagged responses `degraded` in the last minute, as a deploy can briefly do. A
    /// cause that needs you also has a warning.
    Degraded = "degraded", public: true;
    /// A member with one worker was over 90% busy for ten seconds. Raise `workers` in `node.toml`, or add nodes.
    Saturated = "saturated", public: true;
    /// The cluster has over 120 members. A shared cluster of a few nodes costs less.
    LargeCluster = "large_cluster", public: true;
    /// Quotas and bans would need 70% of a member's usable memory with one member gone. Raise
    /// `max_memory_mb`, or add nodes.
    QuotaMemory = "quota_memory", public: true;
    /// A stop of all nodes would lose quotas or overrides. Give each node
    /// persistence and a lasting data directory.
    NotDurable = "not_durable", public: true;
    /// In the last hour, a reload discarded bans, or the counts of a window of an hour or more.
    /// Undoing the change restores them.
    CountsDiscarded = "counts_discarded", public: false;
    /// A metered limit gave a check the default tier. List the value, if it is a plan.
    TierUnlisted = "tier_unlisted", public: false;
    /// Checks match a `concurrency` limit, but no caller acquires it, and a proxy cannot. Use
    /// middleware or `/v1/acquire`.
    PermitsNotTaken = "permits_not_taken", public: false;
    /// A limit counts failures or has `statuses` or `refund_statuses`, but no caller reports such
    /// outcomes. Use middleware with the role `service`, or `tollgate follow`, and compare a
    /// failure's status with the policy.
    FailuresNotReported = "failures_not_reported", public: false;
    /// The cost attributes of a limit's checks add up to 0. Send or settle the cost.
    CostMissing = "cost_missing", public: false;
    /// None of 100 checks had the attribute that selects a limit's tier, number or cost. Send it
    /// from the application.
    TierMissing = "tier_missing", public: false;
    /// A caller, such as nginx through its URL, overrides the response settings of a policy.
    /// Configure both alike.
    SettingsIgnored = "settings_ignored", public: false;
    /// Middleware without trusted proxies takes `ip` from any private peer's forwarding header. List
    /// your proxies, or pass an empty list if there is none.
    ProxiesNotListed = "proxies_not_listed", public: false;
    /// Requests are refused as invalid, because a key has two values. Set `repeated` if your clients
    /// send such requests.
    RepeatedValues = "repeated_values", public: false;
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
                    | Self::ProxiesNotListed
                    | Self::RepeatedValues
            )
        )
    }
}

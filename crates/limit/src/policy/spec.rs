//! A limit as it is written, before validation.
//!
//! The TOML, JSON and binary parsers each build a [`LimitSpec`]. Compiling reports an invalid field as a [`SpecError`].

use std::{collections::BTreeMap, fmt, sync::Arc};

use thiserror::Error;

use super::{networks::NetworkList, share::Share};
use crate::{calendar::CalendarUnit, request::AttributeRules, units::Nanos};

/// An unvalidated limit. [`Limit::new`](crate::Limit::new) validates it.
#[derive(Clone, Debug, PartialEq)]
pub struct LimitSpec {
    /// `[A-Za-z0-9._-]{1,64}`, unique in its policy.
    pub name: String,
    /// Attributes and their patterns. Every attribute must match one of its patterns.
    pub matches: Vec<(String, Vec<String>)>,
    /// Attributes that the limit counts by, in order.
    pub key: Vec<String>,
    /// The length of the prefix that IPv6 addresses of the key attribute `ip` are grouped by, 1 to 128.
    pub ipv6_prefix: u8,
    /// How many units the limit admits.
    pub limit: LimitNumber,
    /// The algorithm and its other parameters.
    pub algorithm: AlgorithmSpec,
    /// What a check costs on this limit.
    pub cost: CostSource,
    /// What the limit counts.
    pub count: Counted,
    /// The ban for too many reported failures. Requires [`Counted::Failures`] or [`LimitOptions::ban_after`].
    pub ban: Option<BanSpec>,
    /// A share of the capacity that is reserved for certain checks.
    pub set_aside: Option<SetAsideSpec>,
    /// Whether the limit is evaluated and counted but not enforced.
    pub shadow: bool,
    /// What to do when neither the key's owner nor its standby responds.
    pub fallback: Fallback,
    /// Whether a missing key attribute is an error. Otherwise the check skips the limit.
    pub required: bool,
}

/// Further settings of a configured limit, for [`Limit::with_options`](crate::Limit::with_options).
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent settings"
)]
pub struct LimitOptions {
    /// Exceptions, each in the form of [`LimitSpec::matches`]. The limit does not apply if one matches.
    pub except: Vec<Vec<(String, Vec<String>)>>,
    /// Attributes that must all be absent for the limit to apply.
    pub absent: Vec<String>,
    /// How the limit's policy derives and compares attributes. All limits of a policy should share these rules.
    pub rules: Arc<AttributeRules>,
    /// Whether a node on the minority side of a partition applies the fallback instead of deciding.
    pub falls_back_in_minority: bool,
    /// Whether a minority keeps deciding although the fallback is [`Fallback::Deny`]. The fingerprint omits this.
    pub decides_in_minority: bool,
    /// Takes the limit from an attribute. [`LimitNumber::One`] is then the default.
    pub limit_from: Option<NumberSource>,
    /// Takes a token bucket's burst from an attribute. The spec's burst is then the default.
    pub burst_from: Option<NumberSource>,
    /// Selects a token bucket's burst by an attribute. The spec's burst is then the default.
    pub burst_tiers: Option<BurstTiers>,
    /// Where calendar periods start, as [`PeriodStart::parse`](crate::PeriodStart::parse) reads it.
    pub starts: Option<String>,
    /// The attribute that holds the start of calendar periods. `starts` is then the default.
    pub starts_from: Option<String>,
    /// The number of refusals, 1 to 10,000, after which [`LimitSpec::ban`] applies.
    pub ban_after: Option<u64>,
    /// The time within which those refusals must occur. `None` is the limit's window.
    pub ban_within: Option<Nanos>,
    /// The length of the prefix that groups IPv4 addresses in the key, 1 to 32. `None` is 32.
    pub ipv4_prefix: Option<u8>,
    /// The share of the capacity that entry nodes may admit on credit.
    pub tolerance: Option<Share>,
    /// The shares of the capacity at which a key causes an event, sorted and distinct.
    pub notify_at: Vec<Share>,
    /// Whether events report each key's usage.
    pub is_metered: bool,
    /// Whether events report each tenant's usage instead. It implies `is_metered`.
    pub meters_tenants: bool,
    /// The attributes that identify a tenant, if tenants share the limit fairly.
    pub fair_by: Option<Vec<String>>,
    /// The tenants' weights. Only [`LimitNumber::By`] is valid.
    pub fair_weight: Option<LimitNumber>,
    /// Replaces [`LimitSpec::matches`] with several tables, of which one must match.
    pub match_any: Vec<Vec<(String, Vec<String>)>>,
    /// For each name in [`LimitSpec::key`], the attributes that can supply its value, including itself. The first that
    /// is present counts. Empty if no name has an alternative.
    pub key_alternatives: Vec<Vec<String>>,
    /// Selects a fixed cost by an attribute. Only [`LimitNumber::By`] is valid, and [`LimitSpec::cost`] is its default.
    pub cost_tiers: Option<LimitNumber>,
    /// The responses that the limit counts in place of requests.
    pub statuses: Option<Vec<StatusSpec>>,
    /// The responses that cost nothing under the limit, each a status such as `422` or a class such as `5xx`.
    pub refund_statuses: Option<Vec<String>>,
    /// Replaces the policy's message in the limit's refusals. It must be valid as a policy's.
    pub refusal_message: Option<String>,
    /// The networks of the conditions that name files, by table and attribute. Those conditions
    /// have no values of their own, and their tables are sorted by attribute.
    pub network_lists: BTreeMap<(TableId, String), Vec<Arc<NetworkList>>>,
}

impl LimitOptions {
    /// The files of networks that a condition names.
    pub(super) fn lists_of(&self, table: TableId, attribute: &str) -> &[Arc<NetworkList>] {
        let lists = self.network_lists.get(&(table, attribute.to_owned()));
        lists.map_or(&[], Vec::as_slice)
    }
}

/// One of a limit's tables of conditions. The order is that in which the fingerprint hashes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableId {
    /// [`LimitSpec::matches`].
    Match,
    /// An index into [`LimitOptions::except`].
    Except(usize),
    /// An index into [`LimitOptions::match_any`].
    MatchAny(usize),
    /// A table of an entry of [`LimitOptions::statuses`].
    Status {
        entry: usize,
        is_exception: bool,
        index: usize,
    },
}

// Nodes compare their policies by a hash of this output. The options that 0.2.0 lacks appear only
// if set, so that a file without them hashes as it does on that release.
impl fmt::Debug for LimitOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn set<T: fmt::Debug>(out: &mut fmt::DebugStruct<'_, '_>, name: &str, value: Option<T>) {
            if let Some(value) = value {
                out.field(name, &value);
            }
        }
        let out = &mut f.debug_struct("LimitOptions");
        out.field("except", &self.except);
        out.field("absent", &self.absent);
        out.field("rules", &self.rules);
        out.field("falls_back_in_minority", &self.falls_back_in_minority);
        set(out, "limit_from", self.limit_from.as_ref());
        set(out, "burst_from", self.burst_from.as_ref());
        set(out, "burst_tiers", self.burst_tiers.as_ref());
        set(out, "starts", self.starts.as_ref());
        set(out, "starts_from", self.starts_from.as_ref());
        set(out, "ban_after", self.ban_after);
        set(out, "ban_within", self.ban_within);
        set(out, "ipv4_prefix", self.ipv4_prefix);
        set(out, "tolerance", self.tolerance);
        set(
            out,
            "notify_at",
            Some(&self.notify_at).filter(|it| !it.is_empty()),
        );
        set(out, "meter", self.is_metered.then_some(true));
        set(out, "meter_tenants", self.meters_tenants.then_some(true));
        set(out, "fair_by", self.fair_by.as_ref());
        set(out, "fair_weight", self.fair_weight.as_ref());
        if !self.match_any.is_empty() {
            out.field("match_any", &self.match_any);
        }
        if !self.key_alternatives.is_empty() {
            out.field("key_alternatives", &self.key_alternatives);
        }
        set(out, "cost_tiers", self.cost_tiers.as_ref());
        set(out, "statuses", self.statuses.as_ref());
        set(out, "refund_statuses", self.refund_statuses.as_ref());
        set(out, "refusal_message", self.refusal_message.as_ref());
        out.finish()
    }
}

/// One entry of `statuses`, before validation. Its tables have the form of [`LimitSpec::matches`].
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StatusSpec {
    pub status: u64,
    /// The response counts only if its request matches one of these tables, unless there are none.
    pub matches: Vec<Vec<(String, Vec<String>)>>,
    pub except: Vec<Vec<(String, Vec<String>)>>,
    /// An attribute, each of whose values counts once in a window.
    pub distinct: Option<String>,
}

// As for `LimitOptions`: an entry without `distinct` must hash as it does on release 0.8.0.
impl fmt::Debug for StatusSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let out = &mut f.debug_struct("StatusSpec");
        out.field("status", &self.status);
        out.field("matches", &self.matches);
        out.field("except", &self.except);
        if let Some(distinct) = &self.distinct {
            out.field("distinct", distinct);
        }
        out.finish()
    }
}

/// A number that each check states: `{ from = "quota", max = 100000 }`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NumberSource {
    /// The attribute that holds it.
    pub attribute: String,
    /// A larger number counts as this one.
    pub max: u64,
}

impl NumberSource {
    /// The number in `attribute`, up to `max`.
    #[must_use]
    pub const fn new(attribute: String, max: u64) -> Self {
        Self { attribute, max }
    }
}

/// A burst for each value of an attribute: `{ by = "plan", values = { pro = 500 } }`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BurstTiers {
    /// The attribute.
    pub attribute: String,
    /// Each value once. No burst may be unlimited.
    pub values: Vec<(String, TierNumber)>,
}

impl BurstTiers {
    /// The bursts that `attribute` selects.
    #[must_use]
    pub const fn new(attribute: String, values: Vec<(String, TierNumber)>) -> Self {
        Self { attribute, values }
    }
}

/// How much a limit admits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitNumber {
    /// The same number for all checks.
    One(u64),
    /// By the value of an attribute: `{ by = "plan", values = { free = 60 }, default = 60 }`.
    By {
        /// The attribute.
        attribute: String,
        /// Each value once.
        values: Vec<(String, TierNumber)>,
        /// For any other value, and where the attribute is absent.
        default: TierNumber,
    },
    /// `unlimited = true`: a matching check is exempt from the whole policy.
    Unlimited,
}

/// How much one tier admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TierNumber {
    /// This many units.
    Units(u64),
    /// The limit does not apply to this tier.
    Unlimited,
}

/// An algorithm and its parameters other than the limit, before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlgorithmSpec {
    /// A counter for each slice of the window.
    SlidingWindow {
        /// The window.
        window: Nanos,
        /// From 1 to 60; [`DEFAULT_SLICES`](crate::DEFAULT_SLICES) by default.
        slices: u64,
        /// Changes no count. It is part of a policy's fingerprint, and rejects settings that could exceed the limit.
        hard: bool,
    },
    /// An entry for each admitted check.
    SlidingLog {
        /// The window.
        window: Nanos,
    },
    /// A counter that restarts at each multiple of the window since the epoch.
    FixedWindow {
        /// The window.
        window: Nanos,
    },
    /// A counter that restarts with each calendar period.
    CalendarWindow {
        /// The calendar period.
        unit: CalendarUnit,
        /// The name of a time zone such as `Europe/Berlin`; `None` is UTC.
        time_zone: Option<String>,
    },
    /// Tokens that refill at limit / window.
    TokenBucket {
        /// The window.
        window: Nanos,
        /// The capacity; `None` means the limit.
        burst: Option<u64>,
    },
    /// A queue that drains at limit / window.
    LeakyBucket {
        /// The window.
        window: Nanos,
        /// The units that may wait; `None` means the limit minus one.
        queue: Option<u64>,
    },
    /// A bound on the permits held at once.
    Concurrency {
        /// The time after which an unreleased permit expires.
        ttl: Nanos,
    },
}

/// Where the cost of a check on a limit comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CostSource {
    /// The cost of the request.
    #[default]
    Request,
    /// The value of this attribute, a whole number. If it is absent, the limit does not apply.
    ///
    /// The text may also be a whole number, or a sum of attributes and numbers such as `read+written`.
    Attribute(String),
}

/// What a limit counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Counted {
    /// Every admitted check.
    #[default]
    Requests,
    /// Admitted checks that were not reported as a success.
    Failures,
}

/// A ban as written, before validation: `ban = { for = "1h", escalate = 2.0, max = "24h" }`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BanSpec {
    /// The length of the first ban: `for`.
    pub length: Nanos,
    /// The factor by which each further ban grows, from 1 (the default) to 1000: `escalate`.
    pub escalate: f64,
    /// The longest ban: `max`. `None` is 24 hours, or `for` if that is longer.
    pub longest: Option<Nanos>,
}

/// A reserved share, before validation: `set_aside = { by = "priority", values = ["critical"], share = 0.2 }`.
#[derive(Clone, Debug, PartialEq)]
pub struct SetAsideSpec {
    /// The attribute that selects the privileged checks: `by`.
    pub attribute: String,
    /// The values that may use the share: `values`.
    pub values: Vec<String>,
    /// The reserved share, above 0 and at most 1: `share`.
    pub share: f64,
}

/// A limit's behaviour when neither owner nor standby responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Fallback {
    /// Decide on this node alone, with the full limit.
    #[default]
    LocalFull,
    /// Decide on this node alone, with the limit divided by the active members.
    LocalFair,
    /// Admit.
    Allow,
    /// Refuse with the reason `undecided`.
    Deny,
}

/// An invalid field of a spec, and how to correct it. Nothing was changed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{field}: {wrong}; {right}")]
pub struct SpecError {
    /// The field's name in a policy file.
    pub field: String,
    /// What is wrong with it.
    pub wrong: String,
    /// What is expected instead.
    pub right: String,
}

impl SpecError {
    pub(super) fn new(
        field: &str,
        problem: impl Into<String>,
        expected: impl Into<String>,
    ) -> Self {
        Self {
            field: field.to_owned(),
            wrong: problem.into(),
            right: expected.into(),
        }
    }

    pub(super) fn in_attribute(name: &str, problem: impl Into<String>, expected: &str) -> Self {
        Self::new(&format!("attributes.{name}"), problem, expected)
    }
}

//! A limit as it is written, before validation.
//!
//! The TOML, JSON and binary parsers each build a [`LimitSpec`]. Compiling reports an invalid field as a [`SpecError`].

use std::sync::Arc;

use thiserror::Error;

use crate::{calendar::CalendarUnit, request::AttributeRules, units::Nanos};

/// The default number of slices in a sliding window.
pub const DEFAULT_SLICES: u64 = 10;
/// The default length of the prefix that groups IPv6 addresses.
pub const DEFAULT_IPV6_PREFIX: u8 = 64;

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
    /// The ban for too many reported failures. Requires [`Counted::Failures`].
    pub ban: Option<BanSpec>,
    /// A share of the capacity that is reserved for certain checks.
    pub set_aside: Option<SetAsideSpec>,
    /// Whether the limit is evaluated and counted but not enforced.
    pub shadow: bool,
    /// What to do when neither the key's owner (the node that decides it) nor its standby (the replica) responds.
    pub fallback: Fallback,
    /// Whether a missing key attribute is an error. Otherwise the check skips the limit.
    pub required: bool,
}

impl LimitSpec {
    /// A limit with defaults for all other settings.
    #[must_use]
    pub fn new(name: &str, limit: LimitNumber, algorithm: AlgorithmSpec) -> Self {
        Self {
            name: name.to_owned(),
            matches: Vec::new(),
            key: Vec::new(),
            ipv6_prefix: DEFAULT_IPV6_PREFIX,
            limit,
            algorithm,
            cost: CostSource::Request,
            count: Counted::Requests,
            ban: None,
            set_aside: None,
            shadow: false,
            fallback: Fallback::LocalFull,
            required: false,
        }
    }
}

/// Further settings of a configured limit, for [`Limit::with_options`](crate::Limit::with_options).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimitOptions {
    /// Exceptions, each in the form of [`LimitSpec::matches`]. The limit does not apply if one matches.
    pub except: Vec<Vec<(String, Vec<String>)>>,
    /// Attributes that must all be absent for the limit to apply.
    pub absent: Vec<String>,
    /// How the limit's policy derives and compares attributes. All limits of a policy should share these rules.
    pub rules: Arc<AttributeRules>,
    /// Whether a node on the minority side of a partition applies the fallback instead of deciding.
    pub falls_back_in_minority: bool,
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
        /// From 1 to 60; [`DEFAULT_SLICES`] by default.
        slices: u64,
        /// Whether the oldest slice counts in full.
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

//! A limit as it is written, before validation.
//!
//! The TOML, JSON and binary parsers each build a [`LimitSpec`]. Compiling reports an invalid field as a [`SpecError`].

use std::sync::Arc;

use thiserror::Error;

use super::{networks::NetworkList, share::Share};
use crate::{
    calendar::CalendarUnit,
    lease::Lease,
    request::{AttributeRules, DEFAULT_IPV6_PREFIX},
    units::Nanos,
};

/// An unvalidated limit. [`Limit::new`](crate::Limit::new) validates it.
#[derive(Clone, Debug, PartialEq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent settings"
)]
pub struct LimitSpec {
    /// `[A-Za-z0-9._-]{1,64}`, unique in its policy.
    pub name: String,
    /// Tables of conditions. If there are any, all conditions of one table must hold.
    pub matches: Vec<Vec<ConditionSpec>>,
    /// The limit does not apply if all conditions of one of these tables hold.
    pub except: Vec<Vec<ConditionSpec>>,
    /// Attributes that must all be absent for the limit to apply.
    pub absent: Vec<String>,
    /// How the limit's policy derives and compares attributes. All its limits share these rules.
    pub attribute_rules: Arc<AttributeRules>,
    /// Attributes that the limit counts by, in order.
    pub key: Vec<String>,
    /// For each name in `key`, the attributes that can supply its value, including itself. The
    /// first that is present counts. Empty if no name has an alternative.
    pub key_alternatives: Vec<Vec<String>>,
    /// The length of the prefix that groups IPv4 addresses in the key, 1 to 32. `None` is 32.
    pub ipv4_prefix: Option<u8>,
    /// The length of the prefix that groups IPv6 addresses in the key, 1 to 128.
    pub ipv6_prefix: u8,
    /// Whether a missing key attribute is an error. Otherwise the check skips the limit.
    pub required: bool,
    /// How many units the limit admits.
    pub limit: Amount,
    /// The algorithm and its other parameters.
    pub algorithm: AlgorithmSpec,
    /// Where calendar periods start.
    pub starts: StartSpec,
    /// What a check costs on this limit.
    pub cost: CostSpec,
    /// What the limit counts.
    pub count: Counted,
    /// The responses that the limit counts in place of requests.
    pub statuses: Option<Vec<StatusSpec>>,
    /// The responses that cost nothing, each a status such as `422` or a class such as `5xx`.
    pub refund_statuses: Option<Vec<String>>,
    /// The ban for too many failures or refusals.
    pub ban: Option<BanSpec>,
    /// A share of the capacity that is reserved for certain checks.
    pub set_aside: Option<SetAsideSpec>,
    /// The attributes that identify a tenant, if tenants share the limit fairly.
    pub fair_by: Option<Vec<String>>,
    /// The tenants' weights. Only [`Amount::Tiered`] is valid.
    pub fair_weight: Option<Amount>,
    /// Whether the limit is evaluated and counted but not enforced.
    pub shadow: bool,
    /// What to do when neither the key's owner nor its standby responds.
    pub fallback: Fallback,
    /// `None` applies the fallback in a minority only if that is [`Fallback::Deny`].
    pub minority: Option<Minority>,
    /// The share of the capacity that entry nodes may admit on credit.
    pub tolerance: Option<Share>,
    /// The shares of the capacity at which a key causes an event, sorted and distinct.
    pub notify_at: Vec<Share>,
    /// Whether events report each key's usage.
    pub is_metered: bool,
    /// Whether events report each tenant's usage instead. It implies `is_metered`.
    pub meters_tenants: bool,
    /// How long middleware holds a request that the limit would refuse. `None` is the algorithm's default.
    pub max_wait: Option<Nanos>,
    /// Replaces the policy's message in the limit's refusals. It must be valid as a policy's.
    pub refusal_message: Option<String>,
}

impl LimitSpec {
    /// A limit with defaults for all other settings.
    #[must_use]
    pub fn new(name: &str, limit: Amount, algorithm: AlgorithmSpec) -> Self {
        Self {
            name: name.to_owned(),
            matches: Vec::new(),
            except: Vec::new(),
            absent: Vec::new(),
            attribute_rules: Arc::default(),
            key: Vec::new(),
            key_alternatives: Vec::new(),
            ipv4_prefix: None,
            ipv6_prefix: DEFAULT_IPV6_PREFIX,
            required: false,
            limit,
            algorithm,
            starts: StartSpec::default(),
            cost: CostSpec::Request,
            count: Counted::Requests,
            statuses: None,
            refund_statuses: None,
            ban: None,
            set_aside: None,
            fair_by: None,
            fair_weight: None,
            shadow: false,
            fallback: Fallback::LocalFull,
            minority: None,
            tolerance: None,
            notify_at: Vec::new(),
            is_metered: false,
            meters_tenants: false,
            max_wait: None,
            refusal_message: None,
        }
    }

    /// Whether a node on the minority side of a partition applies the fallback.
    pub(super) fn falls_back_in_minority(&self) -> bool {
        match self.minority {
            Some(minority) => minority == Minority::Fallback,
            None => self.fallback == Fallback::Deny,
        }
    }

    /// The conditions of `match`, if it is a single table.
    pub(super) fn sole_match(&self) -> &[ConditionSpec] {
        match self.matches.as_slice() {
            [table] => table,
            _ => &[],
        }
    }

    /// The tables of `match`, if it has several.
    pub(super) fn match_alternatives(&self) -> &[Vec<ConditionSpec>] {
        match self.matches.as_slice() {
            [_] => &[],
            tables => tables,
        }
    }
}

/// An attribute, and the values that it may have: `path = ["/login", "/api/*"]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionSpec {
    pub attribute: String,
    /// Exact values, patterns or networks. Empty if the condition names files.
    pub values: Vec<String>,
    /// The networks of each file that the condition names.
    pub network_lists: Vec<Arc<NetworkList>>,
}

impl ConditionSpec {
    /// A condition that names no file.
    #[must_use]
    pub fn new(attribute: &str, values: impl IntoIterator<Item: Into<String>>) -> Self {
        Self {
            attribute: attribute.to_owned(),
            values: values.into_iter().map(Into::into).collect(),
            network_lists: Vec::new(),
        }
    }
}

/// One entry of `statuses`. Its tables are like those of [`LimitSpec`], and select the requests
/// whose responses count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusSpec {
    pub status: u64,
    pub matches: Vec<Vec<ConditionSpec>>,
    pub except: Vec<Vec<ConditionSpec>>,
    /// An attribute, each of whose values counts once in a window.
    pub distinct: Option<String>,
}

/// A limit, burst or weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Amount {
    /// The same number for all checks.
    Fixed(u64),
    /// `{ by = "plan", values = { pro = 600 }, default = 60 }`.
    Tiered(TierTable),
    /// `{ from = "quota", default = 60, max = 1000 }`.
    FromAttribute(AmountSource),
    /// `unlimited = true`: a matching check is exempt from the whole policy. Only for a limit.
    Unlimited,
}

impl Amount {
    /// The number for a check that selects or states no other; `None` if that is unlimited.
    pub(super) const fn default_units(&self) -> Option<u64> {
        match self {
            Self::Fixed(units) => Some(*units),
            Self::Tiered(tiers) => tiers.default.units(),
            Self::FromAttribute(source) => Some(source.default),
            Self::Unlimited => None,
        }
    }

    pub(super) const fn tiers(&self) -> Option<&TierTable> {
        match self {
            Self::Tiered(tiers) => Some(tiers),
            Self::Fixed(_) | Self::FromAttribute(_) | Self::Unlimited => None,
        }
    }

    pub(super) const fn source(&self) -> Option<&AmountSource> {
        match self {
            Self::FromAttribute(source) => Some(source),
            Self::Fixed(_) | Self::Tiered(_) | Self::Unlimited => None,
        }
    }
}

/// A number for each value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierTable {
    pub attribute: String,
    /// Each value once.
    pub values: Vec<(String, TierNumber)>,
    /// For any other value, and where the attribute is absent.
    pub default: TierNumber,
}

/// A number that each check states in an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AmountSource {
    pub attribute: String,
    /// For a check without the attribute.
    pub default: u64,
    /// A larger number counts as this one.
    pub max: u64,
}

/// How much one tier admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TierNumber {
    /// This many units.
    Units(u64),
    /// The limit does not apply to this tier.
    Unlimited,
}

impl TierNumber {
    pub(super) const fn units(self) -> Option<u64> {
        match self {
            Self::Units(units) => Some(units),
            Self::Unlimited => None,
        }
    }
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
        burst: Option<Amount>,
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
        /// The longest that a permit lasts. With `None`, a [`Lease`] has no bound.
        ttl: Option<Nanos>,
    },
}

impl AlgorithmSpec {
    /// The lease that renewing callers get for its permits, if it has any.
    pub(super) fn lease(&self) -> Option<Lease> {
        if let Self::Concurrency { ttl } = self {
            Lease::for_ttl(*ttl)
        } else {
            None
        }
    }

    /// The burst of a token bucket that sets one.
    pub(super) const fn burst(&self) -> Option<&Amount> {
        if let Self::TokenBucket { burst, .. } = self {
            burst.as_ref()
        } else {
            None
        }
    }
}

/// Where calendar periods start: `starts = { from = "subscribed_at", default = 15 }`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartSpec {
    /// The attribute in which a check may state the start.
    pub attribute: Option<String>,
    /// As [`PeriodStart::parse`](crate::PeriodStart::parse) reads it. `None` is the calendar's own.
    pub default: Option<String>,
}

/// What a check costs on a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CostSpec {
    /// The cost of the request.
    Request,
    /// A whole number, an attribute, or a sum of these such as `read+written`.
    Terms(String),
    /// `{ by = "method", values = { POST = 5 }, default = 1 }`.
    Tiered(TierTable),
}

impl CostSpec {
    /// The form that receipts record, in which tiers are their default.
    pub(super) fn source(&self) -> CostSource {
        match self {
            Self::Request => CostSource::Request,
            Self::Terms(text) => CostSource::Attribute(text.clone()),
            Self::Tiered(tiers) => {
                CostSource::Attribute(tiers.default.units().unwrap_or(0).to_string())
            }
        }
    }

    pub(super) const fn tiers(&self) -> Option<&TierTable> {
        match self {
            Self::Tiered(tiers) => Some(tiers),
            Self::Request | Self::Terms(_) => None,
        }
    }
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
    /// The number of refusals, 1 to 10,000, that start the ban. `None` leaves that to failures.
    pub after: Option<u64>,
    /// The time within which those refusals must occur. `None` is the limit's window.
    pub within: Option<Nanos>,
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

/// What a node on the minority side of a partition does with a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Minority {
    /// Keep deciding.
    Decide,
    /// Apply the limit's [`Fallback`].
    Fallback,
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
    pub(crate) fn new(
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

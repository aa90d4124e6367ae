//! Selects a limit's rule (its algorithm and numbers) by the value of an attribute.
//!
//! Say a limit allows 60 a minute for `plan = free` and 600 for `plan = pro`. Each of these is a *tier*. A tier may
//! also be unlimited. A check whose value is missing or not listed gets the default tier.
//!
//! - An IP address selects the tier with the longest network prefix that contains it.
//! - Any other value selects the tier with an equal value.
//! - A path is *ambiguous* if servers read it in two ways, as they read `/a%2Fb` as either one segment or `/a/b`. Such
//!   a path selects a tier by either reading. But if that tier is unlimited, the check gets the default tier instead.
//!
//! The tier does not select the counter. A user who moves from `pro` to `free` keeps the same counter, and only the
//! rule changes. For token and leaky buckets, this requires all tiers to agree on a [ceiling](common_ceiling).
//!
//! A limit may also reserve a share of its capacity for listed callers. Each tier therefore has [two rules](TierRules):
//! one for those callers, and one for all others.

use std::collections::{BTreeMap, HashMap};

use ipnet::IpNet;

use crate::{
    policy::{
        attribute_reader::{AttributeReader, ValueKind},
        parse_network,
    },
    request::{Attributes, parse_address},
    rule::Rule,
    units::MAX_UNITS,
};

/// All tiers of a limit.
#[derive(Debug)]
pub(super) enum Tiers {
    /// One tier for all checks.
    One(TierRules),
    /// Tiers selected by an attribute.
    ByAttribute {
        listed: TierMap<Tier>,
        default: Tier,
        /// The listed tier with the highest rate, not counting unlimited tiers.
        largest: Option<Box<TierRules>>,
    },
    /// No rules: a matching check is exempt from the whole policy.
    Exempt,
}

impl Tiers {
    /// Builds tiers selected by an attribute, and gives all their rules one [ceiling](common_ceiling).
    pub(super) fn by_attribute(
        reader: AttributeReader,
        mut listed: Vec<(String, Tier)>,
        mut default: Tier,
    ) -> Self {
        let tiers = listed.iter().map(|(_, tier)| tier).chain([&default]);
        let ceiling = common_ceiling(tiers.filter_map(Tier::rules).map(|rules| &rules.full));
        default.set_ceiling(ceiling);
        for (_, tier) in &mut listed {
            tier.set_ceiling(ceiling);
        }
        let limited = listed.iter().filter_map(|(_, tier)| tier.rules());
        let largest = limited
            .max_by_key(|rules| {
                (
                    rules.full.algorithm.units_per_window(),
                    rules.full.capacity(),
                )
            })
            .map(|rules| Box::new(*rules));
        Self::ByAttribute {
            listed: TierMap::new(reader, listed),
            default,
            largest,
        }
    }

    /// The rules of the check's tier; `None` if that tier is unlimited.
    pub(super) fn select(&self, attributes: &Attributes<'_>) -> Option<&TierRules> {
        match self {
            Self::One(rules) => Some(rules),
            Self::ByAttribute {
                listed, default, ..
            } => match listed.find(attributes) {
                Some(Tier::Limited(rules)) => Some(rules),
                // With an ambiguous path, a client could claim an unlimited tier and be served a limited resource.
                Some(Tier::Unlimited) if !listed.reader.is_ambiguous_path(attributes) => None,
                Some(Tier::Unlimited) | None => default.rules(),
            },
            Self::Exempt => None,
        }
    }

    /// The attribute that selects the tier.
    pub(super) fn attribute(&self) -> Option<&str> {
        match self {
            Self::ByAttribute { listed, .. } => Some(listed.attribute()),
            Self::One(_) | Self::Exempt => None,
        }
    }

    /// The rules that describe the limit outside a check: those of the default tier, or else of the largest tier.
    pub(super) fn representative(&self) -> Option<&TierRules> {
        match self {
            Self::One(rules) => Some(rules),
            Self::ByAttribute {
                default, largest, ..
            } => default.rules().or(largest.as_deref()),
            Self::Exempt => None,
        }
    }
}

/// The *ceiling* of all these rules, which is the level at which a bucket's usage is capped when its limit is lowered.
///
/// A bucket remembers the ceiling of its last charge, and takes a lower one to mean that the limit was lowered. If
/// `free` had a ceiling of 60 and `pro` one of 600, a single check as `free` would cut a usage of 600 down to 60. So
/// all tiers get the largest capacity as their ceiling, or [one unit more](ceiling_for_several_rates).
fn common_ceiling<'a>(rules: impl Iterator<Item = &'a Rule> + Clone) -> u64 {
    let largest = rules.clone().map(Rule::capacity).max().unwrap_or(0);
    // The extra unit only serves to put capacities below the ceiling. Those of the smaller tiers are below it anyway.
    let largest_rules = rules.filter(|rule| rule.capacity() == largest);
    let rates = largest_rules.map(|rule| rule.algorithm.units_per_window());
    let has_one_rate = rates.clone().min() == rates.max();
    if has_one_rate {
        largest
    } else {
        ceiling_for_several_rates(largest)
    }
}

/// The ceiling for tiers that have the same, largest `capacity` but different rates. It is one more than that capacity.
///
/// When a check's rate differs from that of the last charge, a bucket must work out why:
///
/// - If the last charge's capacity equals the ceiling, the bucket assumes that an operator edited the limit. It drains
///   the existing usage at the new rate.
/// - If that capacity is below the ceiling, the bucket assumes that the caller switched tiers. It drains the existing
///   usage at the slower rate, so that switching gains nothing.
///
/// Say `free` and `pro` both have a burst of 100. With a ceiling of 100, a switch between them would pass for an edit.
/// With a ceiling of 101, it is recognised as a switch.
pub(super) fn ceiling_for_several_rates(capacity: u64) -> u64 {
    capacity.saturating_add(1).min(MAX_UNITS)
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Tier {
    Limited(TierRules),
    Unlimited,
}

impl Tier {
    const fn rules(&self) -> Option<&TierRules> {
        match self {
            Self::Limited(rules) => Some(rules),
            Self::Unlimited => None,
        }
    }

    const fn set_ceiling(&mut self, ceiling: u64) {
        if let Self::Limited(rules) = self {
            rules.full.ceiling = ceiling;
            rules.restricted.ceiling = ceiling;
        }
    }
}

/// The two rules of one tier. The two are equal unless the limit has a [`ReservedShare`].
#[derive(Clone, Copy, Debug)]
pub(super) struct TierRules {
    /// For the listed callers, who may use the whole capacity.
    pub(super) full: Rule,
    /// For all other callers. Its `set_aside` field holds the reserved units, which these callers must leave free.
    pub(super) restricted: Rule,
}

impl TierRules {
    pub(super) fn new(full: Rule, reserved: Option<ReservedShare>) -> Self {
        let set_aside = reserved.map_or(0, |share| share.units_of(full.capacity()));
        Self {
            full,
            restricted: Rule { set_aside, ..full },
        }
    }

    /// Whether the limit is in shadow mode, in which it counts checks but refuses none.
    pub(super) fn is_shadow(&self) -> bool {
        !self.full.is_enforced()
    }
}

/// The share of a limit's capacity that its `set_aside` setting reserves for listed callers.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReservedShare {
    pub(super) millionths: u64,
}

impl ReservedShare {
    pub(super) const MILLION: u64 = 1_000_000;

    /// The reserved part of `capacity`, rounded up to whole units.
    fn units_of(self, capacity: u64) -> u64 {
        let product = u128::from(capacity).saturating_mul(self.millionths.into());
        let units = u64::try_from(product.div_ceil(Self::MILLION.into())).unwrap_or(u64::MAX);
        units.min(capacity)
    }
}

/// Maps the listed values of one attribute to a `T` each, such as a tier's rules or its burst.
#[derive(Debug)]
pub(super) struct TierMap<T> {
    reader: AttributeReader,
    by_value: HashMap<String, T>,
    /// The values that are networks, longest prefix first.
    by_network: Vec<NetworksOfLength<T>>,
}

#[derive(Debug)]
struct NetworksOfLength<T> {
    prefix_length: u8,
    tiers: HashMap<IpNet, T>,
}

impl<T: Copy> TierMap<T> {
    pub(super) fn new(reader: AttributeReader, listed: Vec<(String, T)>) -> Self {
        let mut by_value = HashMap::new();
        let mut by_length: BTreeMap<u8, HashMap<IpNet, T>> = BTreeMap::new();
        for (value, tier) in listed {
            if reader.kind == ValueKind::Address
                && let Some(network) = parse_network(&value)
            {
                by_length
                    .entry(network.prefix_len())
                    .or_default()
                    .insert(network, tier);
            }
            // The tier `Example.org` of a host matches both that spelling and the normalised `example.org`. If another
            // tier is written `example.org`, that tier keeps its own spelling.
            let spellings = reader.spellings(&value);
            by_value.insert(spellings.written, tier);
            by_value.entry(spellings.normalized).or_insert(tier);
        }
        let longest_first = by_length.into_iter().rev();
        let by_network = longest_first.map(|(prefix_length, tiers)| NetworksOfLength {
            prefix_length,
            tiers,
        });
        Self {
            reader,
            by_value,
            by_network: by_network.collect(),
        }
    }

    pub(super) fn attribute(&self) -> &str {
        &self.reader.name
    }

    /// The entry for the check's value; `None` if that value is missing or not listed.
    #[inline]
    pub(super) fn find(&self, attributes: &Attributes<'_>) -> Option<&T> {
        let value = self.reader.canonical_value(attributes)?;
        if !self.by_network.is_empty()
            && let Some(address) = parse_address(value.trim())
        {
            return self.by_network.iter().find_map(|networks| {
                let network = IpNet::new(address, networks.prefix_length).ok()?.trunc();
                networks.tiers.get(&network)
            });
        }
        self.by_value.get(&*value).or_else(|| {
            // An ambiguous path may be listed under its other reading.
            let alternative = self.reader.alternative_path(attributes)?;
            self.by_value.get(&*alternative)
        })
    }
}

//! Tiers: selects a limit's rule by the value of an attribute, such as 60 for `plan = free` and 600 for `plan = pro`.
//!
//! An address selects the tier of the longest network prefix that contains it, and any other value the tier with an
//! equal value. A missing or unlisted value gets the default tier.
//!
//! The tier is not part of the key. Checks of different tiers may share a counter, and each is decided by its own rule.

use std::collections::{BTreeMap, HashMap};

use ipnet::IpNet;

use crate::{
    policy::{
        attribute_comparison::{AttributeReader, ValueKind},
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
        /// The limited tier that admits most, among the listed ones.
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

    /// The rules for a check; `None` if its tier is unlimited.
    pub(super) fn rules(&self, attributes: &Attributes<'_>) -> Option<&TierRules> {
        match self {
            Self::One(rules) => Some(rules),
            Self::ByAttribute {
                listed, default, ..
            } => match listed.find(attributes) {
                Some(Tier::Limited(rules)) => Some(rules),
                // Servers disagree about a path such as `/a%2F..%2Fb`, so it never selects an unlimited tier.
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

/// The [`Rule::ceiling`], or most that a bucket may hold, for rules that can charge the same bucket. It is their
/// largest capacity, so that a small tier does not cut off the usage of a large one.
fn common_ceiling<'a>(rules: impl Iterator<Item = &'a Rule> + Clone) -> u64 {
    let largest = rules.clone().map(Rule::capacity).max().unwrap_or(0);
    let largest_rules = rules.filter(|rule| rule.capacity() == largest);
    let rates = largest_rules.map(|rule| rule.algorithm.units_per_window());
    let has_one_rate = rates.clone().min() == rates.max();
    if has_one_rate {
        largest
    } else {
        ceiling_for_several_rates(largest)
    }
}

/// The [`Rule::ceiling`] of a bucket whose tiers have this capacity at different rates. The extra unit lets the bucket
/// tell a switch of tiers from an edited limit.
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
            rules.without_reserve.ceiling = ceiling;
        }
    }
}

/// The rules of one tier. They differ only if the limit has a [`ReservedShare`].
#[derive(Clone, Copy, Debug)]
pub(super) struct TierRules {
    /// For the checks that may use the whole capacity.
    pub(super) full: Rule,
    /// For the checks that may not use the reserved share.
    pub(super) without_reserve: Rule,
}

impl TierRules {
    pub(super) fn new(full: Rule, reserved: Option<ReservedShare>) -> Self {
        let set_aside = reserved.map_or(0, |share| share.units_of(full.capacity()));
        Self {
            full,
            without_reserve: Rule { set_aside, ..full },
        }
    }
}

/// The share of a limit's capacity that its `set_aside` setting reserves for listed callers.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReservedShare {
    pub(super) millionths: u64,
}

impl ReservedShare {
    pub(super) const MILLION: u64 = 1_000_000;

    /// Rounds up to whole units.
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
            // The tier `Example.org` of a host matches both that spelling and `example.org`.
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

    /// `None` if the check's value is missing or not listed. A path that servers read in two ways matches by either.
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
            let alternative = self.reader.alternative_path(attributes)?;
            self.by_value.get(&*alternative)
        })
    }
}

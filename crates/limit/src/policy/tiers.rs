//! Tiers: selects a limit's rule by the value of an attribute, such as 60 for `plan = free` and 600 for `plan = pro`.
//!
//! An address selects the tier of the longest network prefix that contains it, and any other value the tier with an
//! equal value, as [`Field`] compares them. A missing or unlisted value gets the default tier.
//!
//! The tier is not part of the key. Checks of different tiers may share a counter, and each is decided by its own rule.

use std::collections::{BTreeMap, HashMap};

use ipnet::IpNet;

use crate::{
    policy::{
        attribute_comparison::{Field, Syntax},
        parse_network,
    },
    request::{Attributes, parse_address},
    rule::Rule,
    units::MAX_UNITS,
};

/// The rules of one tier. They differ only if `set_aside` reserves a share of the capacity for privileged checks.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierRules {
    /// For the checks that may use the reserved share, and for all checks if there is none.
    pub(super) privileged: Rule,
    /// For all other checks.
    pub(super) others: Rule,
}

impl TierRules {
    /// The rules if `share` millionths of the capacity are set aside, rounded up to whole units.
    pub(super) fn new(rule: Rule, share: Option<u64>) -> Self {
        let capacity = rule.capacity();
        let product = u128::from(capacity).saturating_mul(share.unwrap_or(0).into());
        let units = u64::try_from(product.div_ceil(MILLION.into())).unwrap_or(u64::MAX);
        Self {
            privileged: rule,
            others: Rule {
                set_aside: units.min(capacity),
                ..rule
            },
        }
    }
}

/// The [`Rule::ceiling`] of a bucket whose tiers have this capacity at different rates. The extra unit lets the bucket
/// tell a switch of tiers from an edited limit.
pub(super) fn ceiling_of_shared(capacity: u64) -> u64 {
    capacity.saturating_add(1).min(MAX_UNITS)
}

/// Shares are stored in millionths.
pub(super) const MILLION: u64 = 1_000_000;

#[derive(Debug)]
pub(super) enum Tiers {
    /// One tier for all checks.
    One(TierRules),
    /// Tiers selected by an attribute.
    By {
        field: Field,
        /// `None` is unlimited.
        values: HashMap<String, Option<TierRules>>,
        /// The values that are networks, longest prefix first.
        networks: Vec<NetworkTiers>,
        default: Option<TierRules>,
    },
    /// No rules: a matching check is exempt from the whole policy.
    Exempt,
}

/// The tiers of all networks with one prefix length.
#[derive(Debug)]
pub(super) struct NetworkTiers {
    length: u8,
    tiers: HashMap<IpNet, Option<TierRules>>,
}

impl Tiers {
    /// Builds tiers selected by `field`. Tiers may share a bucket, so all rules get the largest capacity as their
    /// [`Rule::ceiling`]. A small tier then does not cut off the usage of a large one.
    pub(super) fn by(
        field: Field,
        values: Vec<(String, Option<TierRules>)>,
        default: Option<TierRules>,
    ) -> Self {
        let all = values.iter().map(|(_, rules)| rules).chain([&default]);
        let all = all.flatten().map(|rules| rules.privileged.algorithm);
        let largest = all.clone().map(|it| it.capacity()).max().unwrap_or(0);
        let with_largest = all.filter(|it| it.capacity() == largest);
        let rates = with_largest.map(|it| it.units_per_window());
        let ceiling = match rates.clone().min() == rates.max() {
            true => largest,
            false => ceiling_of_shared(largest),
        };
        let with_ceiling = |rules: TierRules| TierRules {
            privileged: Rule {
                ceiling,
                ..rules.privileged
            },
            others: Rule {
                ceiling,
                ..rules.others
            },
        };
        let default = default.map(with_ceiling);
        let mut by_value = HashMap::new();
        let mut by_length: BTreeMap<u8, HashMap<_, _>> = BTreeMap::new();
        for (value, rules) in values {
            let rules = rules.map(with_ceiling);
            if let Some(network) = parse_network(&value).filter(|_| field.syntax == Syntax::Address)
            {
                by_length
                    .entry(network.prefix_len())
                    .or_default()
                    .insert(network, rules);
            }
            // The tier `Example.org` of a host matches both that spelling and `example.org`.
            let [written, canonical] = field.spellings(&value);
            by_value.insert(written, rules);
            by_value.entry(canonical).or_insert(rules);
        }
        let networks = by_length.into_iter().rev();
        Self::By {
            field,
            values: by_value,
            networks: networks
                .map(|(length, tiers)| NetworkTiers { length, tiers })
                .collect(),
            default,
        }
    }

    /// The rules for a check; `None` if its tier is unlimited.
    pub(super) fn rules(&self, attributes: &Attributes<'_>) -> Option<&TierRules> {
        match self {
            Self::One(rules) => Some(rules),
            Self::By {
                field,
                values,
                networks,
                default,
            } => {
                let Some(value) = field.read(attributes) else {
                    return default.as_ref();
                };
                let address = networks.first().and_then(|_| parse_address(value.trim()));
                let tier = match address {
                    Some(address) => networks
                        .iter()
                        .find_map(|it| it.tiers.get(&IpNet::new(address, it.length).ok()?.trunc())),
                    None => values
                        .get(&*value)
                        .or_else(|| values.get(&*field.alternative(attributes)?)),
                };
                // Servers disagree about a path such as `/a%2F..%2Fb`. It selects a tier by either reading (its
                // `alternative` is `/b`), but never an unlimited one.
                let tier = tier.filter(|rules| {
                    let is_limited = rules.is_some();
                    is_limited || !field.is_ambiguous(attributes)
                });
                tier.unwrap_or(default).as_ref()
            }
            Self::Exempt => None,
        }
    }

    pub(super) fn attribute(&self) -> Option<&str> {
        match self {
            Self::By { field, .. } => Some(&field.name),
            Self::One(_) | Self::Exempt => None,
        }
    }

    /// The rules that describe the limit outside a check: those of the default tier, or else of any tier.
    pub(super) fn representative(&self) -> Option<&TierRules> {
        match self {
            Self::One(rules) => Some(rules),
            Self::By {
                values, default, ..
            } => default
                .as_ref()
                .or_else(|| values.values().flatten().next()),
            Self::Exempt => None,
        }
    }
}

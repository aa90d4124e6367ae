//! Tiers: which rule holds for a check, by the value of an attribute.
//!
//! Knows nothing of keys: checks of different tiers may share a counter, each judged by its own numbers.

use std::collections::{BTreeMap, HashMap};

use ipnet::IpNet;

use crate::{
    policy::{
        field::{Field, Syntax},
        parse_network,
    },
    request::{Attributes, parse_address},
    rule::Rule,
};

/// The rules of one tier.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// For those that a share is set aside for, and for all where none is.
    pub(super) named: Rule,
    /// For the others.
    pub(super) others: Rule,
}

/// The rules of a limit.
#[derive(Debug)]
pub(super) enum Tiers {
    /// The same for all.
    One(Rules),
    /// By an attribute.
    By {
        field: Field,
        /// `None` is unlimited.
        values: HashMap<String, Option<Rules>>,
        /// The values that are networks, longest prefix first.
        networks: Vec<NetworkTiers>,
        default: Option<Rules>,
    },
    /// None: what matches is exempt from the whole policy.
    Exempt,
}

/// The tiers of all networks with one prefix length.
#[derive(Debug)]
pub(super) struct NetworkTiers {
    length: u8,
    tiers: HashMap<IpNet, Option<Rules>>,
}

impl Tiers {
    /// The rules by an attribute.
    pub(super) fn by(
        field: Field,
        values: Vec<(String, Option<Rules>)>,
        default: Option<Rules>,
    ) -> Self {
        let all = values.iter().map(|(_, rules)| rules).chain([&default]);
        let capacities = all.flatten().map(|rules| rules.named.capacity());
        let ceiling = capacities.max().unwrap_or(0);
        let below = |rules: Rules| Rules {
            named: Rule {
                ceiling,
                ..rules.named
            },
            others: Rule {
                ceiling,
                ..rules.others
            },
        };
        let default = default.map(below);
        let mut by_value = HashMap::new();
        let mut by_length: BTreeMap<u8, HashMap<_, _>> = BTreeMap::new();
        for (value, rules) in values {
            let rules = rules.map(below);
            if let Some(network) = parse_network(&value).filter(|_| field.syntax == Syntax::Address)
            {
                by_length
                    .entry(network.prefix_len())
                    .or_default()
                    .insert(network, rules);
            }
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

    /// The rules of a check; `None` where the limit does not apply.
    pub(super) fn rules(&self, attributes: &Attributes<'_>) -> Option<&Rules> {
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
                let tier = tier.filter(|tier| tier.is_some() || !field.is_ambiguous(attributes));
                tier.unwrap_or(default).as_ref()
            }
            Self::Exempt => None,
        }
    }

    /// The attribute that tells the tier.
    pub(super) fn attribute(&self) -> Option<&str> {
        match self {
            Self::By { field, .. } => Some(&field.name),
            Self::One(_) | Self::Exempt => None,
        }
    }

    /// The rules of the default tier, or of any: what the limit is told by where there is no check.
    pub(super) fn usual(&self) -> Option<&Rules> {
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

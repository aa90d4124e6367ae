//! Describes a limit to operators: its settings in words, and which counter a masked key stands for.
//!
//! A counter's key is a hash of the credential itself, so a mask in an operator's query does not lead to the counter.
//! The alias is computed like the key, with each credential replaced by its mask, so both the original check and the
//! query yield it. The node that reported the mask remembers the pair of alias and key.

use std::{collections::BTreeMap, sync::Arc};

use ipnet::IpNet;

use super::{Limit, settings::settings_of};
use crate::{
    key::{HashKey, KeyHash},
    policy::{
        NetworkList, parse_network,
        route::ROUTE,
        share::Share,
        spec::{Amount, ConditionSpec, LimitSpec, TierNumber, TierTable},
    },
    request::{AMBIGUOUS_PATH, Attributes, WHOLE_QUERY, credential_masks::Mask},
};

/// The most values that a condition lists.
const MAX_LISTED: usize = 8;

/// The conditions and tiers of a configured limit. Credentials are masked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitDescription {
    /// Its `match`, `except` and `absent` settings, such as `method = GET, HEAD`.
    pub conditions: Vec<String>,
    /// Its tiers: each listed attribute value with its number, such as `pro` and 600.
    pub tiers: Vec<(String, TierNumber)>,
    /// Such as `20% set aside for priority = critical`.
    pub set_aside: Option<String>,
    /// Such as `by method: POST 5; otherwise 1`, if an attribute selects the cost.
    pub costs: Option<String>,
    /// Such as `401, or 200 if path = /login`, if it counts responses.
    pub statuses: Option<String>,
    /// Whether `match` is a list of tables.
    pub matches_any: bool,
    /// The networks that it matches, if it is an exemption: those in the policy, and those of each
    /// file. Each list is sorted and disjoint.
    pub exempt_networks: Vec<Arc<[IpNet]>>,
    /// Its other settings that differ from their defaults, apart from the key, the algorithm and its window.
    pub settings: BTreeMap<String, String>,
}

fn describe_statuses(
    spec: &LimitSpec,
    all_of: &impl Fn(&[ConditionSpec]) -> String,
) -> Option<String> {
    let entries = spec.statuses.as_ref()?.iter().map(|status| {
        let mut text = status.status.to_string();
        if let Some(attribute) = &status.distinct {
            text.extend([" once for each ", attribute]);
        }
        for (word, tables) in [(" if ", &status.matches), (" unless ", &status.except)] {
            for (index, table) in tables.iter().enumerate() {
                text.extend([if index == 0 { word } else { " or " }, &all_of(table)]);
            }
        }
        text
    });
    Some(Vec::from_iter(entries).join(", or "))
}

fn exempt_networks(spec: &LimitSpec) -> Vec<Arc<[IpNet]>> {
    if spec.limit != Amount::Unlimited {
        return Vec::new();
    }
    let conditions = spec.matches.iter().flatten();
    let addresses =
        conditions.filter(|condition| spec.attribute_rules.is_address(&condition.attribute));
    let values = addresses.clone().flat_map(|condition| &condition.values);
    let written = values.filter_map(|value| parse_network(value)).collect();
    let lists = addresses.flat_map(|condition| &condition.network_lists);
    let mut networks = vec![IpNet::aggregate(&written).into()];
    networks.extend(lists.map(|list| list.aggregated()));
    networks
}

impl LimitDescription {
    pub(super) fn new(spec: &LimitSpec, hash_key: &HashKey) -> Self {
        let shown =
            |name: &str, value: &str| match spec.attribute_rules.is_masked(name) && value != "*" {
                true => Mask::of(value, hash_key).short().to_string(),
                false => value.to_owned(),
            };
        let describe = |name: &str, values: &[String], networks: &[IpNet]| {
            let listed = values
                .iter()
                .cloned()
                .chain(networks.iter().map(IpNet::to_string));
            let listed = Vec::from_iter(listed.take(MAX_LISTED).map(|value| shown(name, &value)));
            let count = values.len().saturating_add(networks.len());
            match count.saturating_sub(MAX_LISTED) {
                0 => format!("{name} = {}", listed.join(", ")),
                more => format!("{name} = {} and {more} more", listed.join(", ")),
            }
        };
        let condition = |condition: &ConditionSpec| {
            let networks = NetworkList::union(&condition.network_lists);
            describe(&condition.attribute, &condition.values, &networks)
        };
        let all_of =
            |table: &[ConditionSpec]| Vec::from_iter(table.iter().map(condition)).join(" and ");
        let exceptions = spec
            .except
            .iter()
            .map(|table| format!("except {}", all_of(table)));
        let alternatives = spec.match_alternatives();
        let matches_any = !alternatives.is_empty();
        let any = Vec::from_iter(alternatives.iter().map(|table| all_of(table))).join(", or ");
        let absent = spec.absent.iter().map(|name| format!("no {name}"));
        let matches = spec
            .sole_match()
            .iter()
            .map(condition)
            .chain(matches_any.then_some(any));
        let tiers = spec.limit.tiers().into_iter().flat_map(|table| {
            table
                .values
                .iter()
                .map(|(value, number)| (shown(&table.attribute, value), *number))
        });
        Self {
            set_aside: spec.set_aside.as_ref().and_then(|set_aside| {
                let callers = describe(&set_aside.attribute, &set_aside.values, &[]);
                Some(format!(
                    "{} set aside for {callers}",
                    Share::new(set_aside.share)?
                ))
            }),
            costs: describe_costs(spec, &shown),
            statuses: describe_statuses(spec, &all_of),
            matches_any,
            settings: settings_of(spec),
            exempt_networks: exempt_networks(spec),
            conditions: matches.chain(exceptions).chain(absent).collect(),
            tiers: tiers.collect(),
        }
    }
}

fn describe_costs(spec: &LimitSpec, shown: &dyn Fn(&str, &str) -> String) -> Option<String> {
    let TierTable {
        attribute,
        values,
        default,
    } = spec.cost.tiers()?;
    let default = default.units()?;
    let mut listed = String::new();
    for (value, cost) in values.iter().take(MAX_LISTED) {
        if let TierNumber::Units(cost) = cost {
            listed.push_str(&format!("{} {cost}; ", shown(attribute, value)));
        }
    }
    let more = if values.len() > MAX_LISTED {
        "…; "
    } else {
        ""
    };
    Some(format!("by {attribute}: {listed}{more}otherwise {default}"))
}

impl Limit {
    /// What a check that the limit applies to loses because its path is ambiguous, as the rest of a sentence.
    #[must_use]
    pub fn effect_of_ambiguity(&self, attributes: &Attributes<'_>) -> Option<&'static str> {
        if self.matcher.may_be_excepted(attributes) {
            return Some("`except` does not exclude it");
        }
        attributes.value(AMBIGUOUS_PATH)?;
        let mut selectors = self.rules.attributes().chain(self.cost_tier_attribute());
        selectors
            .any(|name| name == "path" || name == ROUTE)
            .then_some("it may not get the tier, cost or reserved share that is listed for it")
    }

    /// Its conditions and tiers. Empty unless the limit is from the policy file.
    #[must_use]
    pub fn description(&self) -> &LimitDescription {
        &self.description
    }

    /// The attribute that selects its tier, such as `plan`. For a limit without tiers, this is the first attribute from
    /// which a check supplies a setting, such as `quota` in `limit = { from = "quota" }`.
    #[must_use]
    pub fn tier_attribute(&self) -> Option<&str> {
        let mut settings = self.rules.per_check.iter().flat_map(|it| it.attributes());
        self.rules.tiers.attribute().or_else(|| settings.next())
    }

    /// The attributes that decide how much a key may use. One can appear twice.
    pub fn size_attributes(&self, is_overridden: bool) -> impl Iterator<Item = &str> {
        let of_tiers = self.rules.tiers.attribute().filter(|_| !is_overridden);
        let per_check = self.rules.per_check.iter();
        let per_check = per_check.flat_map(move |it| it.size_attributes(is_overridden));
        of_tiers.into_iter().chain(per_check)
    }

    /// Whether reports mask this attribute's values.
    #[must_use]
    pub fn masks(&self, attribute: &str) -> bool {
        self.attribute_rules().is_masked(attribute)
    }

    /// A value as reports show it: a credential is masked, also in `url.query`, and a URL's query with one is cut off.
    #[must_use]
    pub fn display_value(&self, attribute: &str, value: &str) -> String {
        if self.masks(attribute) && Mask::parse(value).is_none() {
            self.mask(&self.counted_value(attribute, value))
        } else if attribute == WHOLE_QUERY && !self.is_query_masked(value) {
            self.key_builder.masker().mask_query(value.to_owned())
        } else {
            self.recorded_value(attribute, value.to_owned())
        }
    }

    /// A value from [`display_key`](Self::display_key) as events record it: a URL's query with a credential is cut off.
    #[must_use]
    pub fn recorded_value(&self, attribute: &str, value: String) -> String {
        let is_masked = || attribute == WHOLE_QUERY && self.is_query_masked(&value);
        match value.split_once('?') {
            Some((path, _)) if self.attribute_rules().has_masked_query(&value) && !is_masked() => {
                format!("{path}?…")
            }
            Some(_) | None => value,
        }
    }

    /// Whether a query has only a mask from its first credential on.
    fn is_query_masked(&self, query: &str) -> bool {
        let parts = self.attribute_rules().split_at_credential(query);
        parts.is_some_and(|(_, secret)| Mask::parse(secret).is_some())
    }

    /// The first key attribute that an operator gave as a mask. See [`Attributes::accept_masks`].
    #[must_use]
    pub fn masked_attribute(&self, attributes: &Attributes<'_>) -> Option<&str> {
        let is_given = |name: &&String| attributes.value(name).is_some();
        let given = self
            .key_parts()
            .filter_map(|part| part.iter().find(is_given));
        given.map(String::as_str).find(|name| {
            (self.masks(name) && attributes.is_mask(name)) || attributes.is_masked_query(name)
        })
    }

    /// The alias of the counter for these attributes; `None` if its key has no credential.
    #[must_use]
    pub fn alias_of(&self, attributes: &Attributes<'_>) -> Option<KeyHash> {
        self.key_builder.masker().alias(attributes)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        AlgorithmSpec, Amount, Attributes, ConditionSpec, HashKey, Limit, LimitSpec, Nanos,
        TierNumber, TierTable, policy::tests::attributes,
    };

    const SECRET: &str = "sk_live_0123456789abcdef";

    fn limit() -> Limit {
        let number = Amount::Tiered(TierTable {
            attribute: "api_key".to_owned(),
            values: vec![(SECRET.to_owned(), TierNumber::Unlimited)],
            default: TierNumber::Units(5),
        });
        let window = Nanos::from_millis(1_000);
        let spec = LimitSpec {
            key: vec!["api_key".to_owned(), "route".to_owned()],
            matches: vec![vec![ConditionSpec::new("api_key", [SECRET; 9])]],
            ..LimitSpec::new("a", number, AlgorithmSpec::FixedWindow { window })
        };
        Limit::new("p", spec, &HashKey::new([1; 16])).unwrap()
    }

    fn check<'a>(api_key: &'a str, route: &'a str) -> Attributes<'a> {
        attributes(&[("api_key", api_key), ("route", route)])
    }

    #[test]
    fn a_mask_has_the_alias_of_its_credential_only_in_an_operators_query() {
        let limit = limit();
        let alias = limit.alias_of(&check(SECRET, "/a")).unwrap();
        let mask = limit.mask(SECRET);
        let mut query = check(&mask, "/a");
        assert_ne!(limit.alias_of(&query), Some(alias));
        assert_eq!(limit.masked_attribute(&query), None);
        query.accept_masks();
        assert_eq!(limit.alias_of(&query), Some(alias));
        assert_eq!(limit.masked_attribute(&query), Some("api_key"));
        assert_ne!(limit.alias_of(&check(SECRET, "/b")), Some(alias));
    }

    #[test]
    fn a_description_holds_no_credential() {
        let limit = limit();
        let (description, mask) = (limit.description(), limit.mask(SECRET));
        assert!(description.conditions[0].ends_with(&format!("{mask} and 1 more")));
        assert_eq!(description.tiers, [(mask, TierNumber::Unlimited)]);
        assert!(!format!("{description:?}").contains(SECRET));
    }
}

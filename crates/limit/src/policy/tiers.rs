//! Selects a limit's rule (its algorithm and numbers) by the value of an attribute.
//!
//! Say a limit has two tiers: 60 a minute for `plan = free` and 600 for `plan = pro`. A tier may also be unlimited. A
//! check whose value is missing or not listed gets the default tier.
//!
//! - An IP address selects the tier with the longest network prefix that contains it.
//! - Without a `route` attribute, the path selects the most specific of the listed route templates. If the path is
//!   ambiguous, the check gets the smallest of the default tier and those that it might select.
//! - Any other value selects the tier with an equal value.
//! - A path is *ambiguous* if servers disagree about it: `/a%2Fb` is one segment to some, and `/a/b` to others. Either
//!   reading can select a tier. If that tier is unlimited, the check gets the default tier instead.
//! - Another spelling, such as `/Export/`, selects a tier only if that is smaller than the check's own.
//!
//! An unlisted value gets the default tier instead of a refusal, so that a new plan works before the policy names it.
//!
//! The tier does not select the counter. A user who moves from `pro` to `free` keeps the same counter and its usage.

use std::collections::{BTreeMap, HashMap, HashSet};

use ipnet::IpNet;
use smallvec::SmallVec;

use crate::{
    policy::{
        attribute_reader::{AttributeReader, ValueKind},
        parse_network,
        route::{Case, ROUTE, Routes},
        set_aside::SetAsideShare,
        spec::{AlgorithmSpec, Amount, AmountSource, LimitSpec, SpecError, TierNumber, TierTable},
        validation::{
            compile_algorithm, compile_ban, validate_attribute_name, validate_shared_settings,
        },
    },
    request::{
        AttributeRules, Attributes, ascii_lowercase, parse_address, path::toggle_trailing_slash,
    },
    rule::{Ban, Enforcement, Rule, bucket_ceiling},
};

/// The maximum number of values in `limit.values` or `burst.values`.
const MAX_VALUES: usize = 1024;

#[derive(Debug)]
pub(super) enum Tiers {
    /// One tier for all checks.
    One(TierRules),
    ByAttribute {
        listed: Box<TierMap<Tier>>,
        default: Tier,
        /// The listed tier with the highest rate, not counting unlimited tiers.
        largest: Option<Box<TierRules>>,
        smallest_capacity: Option<u64>,
    },
    /// The whole limit is `unlimited`, so it has no rules.
    Exempt,
}

impl Tiers {
    /// Builds the tiers that `attribute` selects.
    fn by_attribute(
        attribute: &str,
        attribute_rules: &AttributeRules,
        mut listed: Vec<(String, Tier)>,
        mut default: Tier,
    ) -> Self {
        let tiers = listed.iter().map(|(_, tier)| tier).chain([&default]);
        // A bucket forgets usage when its rule's `ceiling` falls. So all tiers get the same ceiling.
        let ceiling =
            bucket_ceiling::for_rules(tiers.filter_map(Tier::rules).map(|rules| &rules.full));
        default.set_ceiling(ceiling);
        for (_, tier) in &mut listed {
            tier.set_ceiling(ceiling);
        }
        let limited = listed.iter().filter_map(|(_, tier)| tier.rules());
        let capacities = limited
            .clone()
            .chain(default.rules())
            .map(|it| it.full.capacity());
        let smallest_capacity = capacities.filter(|it| *it > 0).min();
        let size = |rule: &Rule| (rule.algorithm.units_per_window(), rule.capacity());
        let largest = limited.max_by_key(|rules| size(&rules.full));
        let largest = largest.copied().map(Box::new);
        Self::ByAttribute {
            listed: Box::new(TierMap::new(attribute, attribute_rules, listed)),
            default,
            largest,
            smallest_capacity,
        }
    }

    /// The least capacity of the tiers that admit anything.
    pub(super) fn smallest_capacity(&self) -> Option<u64> {
        match self {
            Self::One(rules) => Some(rules.full.capacity()).filter(|it| *it > 0),
            Self::ByAttribute {
                smallest_capacity, ..
            } => *smallest_capacity,
            Self::Exempt => None,
        }
    }

    /// The rules of the check's tier; `None` if that tier or the whole limit is unlimited.
    pub(super) fn select(&self, attributes: &Attributes<'_>) -> Option<&TierRules> {
        self.select_or_else(attributes, |_| {})
    }

    /// As [`select`](Self::select), and calls `on_unlisted` if the check's value is missing or not listed.
    #[inline]
    pub(super) fn select_or_else(
        &self,
        attributes: &Attributes<'_>,
        on_unlisted: impl FnOnce(&TierMap<Tier>),
    ) -> Option<&TierRules> {
        match self {
            Self::One(rules) => Some(rules),
            Self::ByAttribute {
                listed, default, ..
            } if listed.routes_for(attributes).is_some() => {
                let candidates = listed.candidates(attributes, default).into_iter();
                let limited = candidates.filter_map(Tier::rules);
                limited.min_by_key(|rules| rules.full.algorithm.units_per_window())
            }
            Self::ByAttribute {
                listed, default, ..
            } => {
                let own = match listed.find(attributes) {
                    Some(Tier::Limited(rules)) => Some(rules),
                    // With an ambiguous path, a client could claim an unlimited tier and be served a limited resource.
                    Some(Tier::Unlimited) if !listed.has_one_entry_for(attributes) => {
                        default.rules()
                    }
                    Some(Tier::Unlimited) => None,
                    None => {
                        on_unlisted(listed);
                        default.rules()
                    }
                };
                let respelled = listed.respelled(attributes, default).into_iter();
                let unverified = attributes
                    .is_unverified(listed.attribute())
                    .then_some(default);
                let others = respelled.chain(unverified).filter_map(Tier::rules);
                let limited = own.into_iter().chain(others);
                limited.min_by_key(|rules| rules.full.algorithm.units_per_window())
            }
            Self::Exempt => None,
        }
    }

    /// The attribute that selects the tier.
    pub(super) fn attribute(&self) -> Option<&str> {
        self.listed().map(TierMap::attribute)
    }

    pub(super) fn listed(&self) -> Option<&TierMap<Tier>> {
        match self {
            Self::ByAttribute { listed, .. } => Some(listed),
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

pub(super) fn compile_tiers(spec: &LimitSpec) -> Result<Tiers, SpecError> {
    let compiler = TierCompiler {
        algorithm: &spec.algorithm,
        ban: spec.ban.as_ref().map(compile_ban).transpose()?,
        set_aside: spec
            .set_aside
            .as_ref()
            .map(SetAsideShare::compile)
            .transpose()?,
        enforcement: if spec.shadow {
            Enforcement::Shadow
        } else {
            Enforcement::Enforced
        },
    };
    validate_shared_settings(spec)?;
    match &spec.limit {
        Amount::Fixed(limit) | Amount::FromAttribute(AmountSource { default: limit, .. }) => {
            Ok(Tiers::One(compiler.rules(*limit, "limit")?))
        }
        Amount::Unlimited => {
            // Validate the other parameters anyway: they apply again once `unlimited` is removed.
            compiler.rules(1, "limit")?;
            Ok(Tiers::Exempt)
        }
        Amount::Tiered(table) => {
            let tiers =
                compile_listed("limit", table, |field, number| compiler.tier(number, field))?;
            Ok(Tiers::by_attribute(
                &table.attribute,
                &spec.attribute_rules,
                tiers,
                compiler.tier(table.default, "limit.default")?,
            ))
        }
    }
}

/// Whether a setting of the limit has `by = "route"` and lists a template.
pub(super) fn lists_templates(spec: &LimitSpec) -> bool {
    let is_template = |by: &str, value: &str| by == ROUTE && value.starts_with('/');
    let has_template = |table: &TierTable| {
        let mut values = table.values.iter();
        values.any(|(value, _)| is_template(&table.attribute, value))
    };
    let amounts = [
        Some(&spec.limit),
        spec.algorithm.burst(),
        spec.fair_weight.as_ref(),
    ];
    let tables = amounts.into_iter().flatten().filter_map(Amount::tiers);
    tables.chain(spec.cost.tiers()).any(has_template)
        || spec.set_aside.iter().any(|share| {
            let mut values = share.values.iter();
            values.any(|value| is_template(&share.attribute, value))
        })
}

/// Validates a setting's table of tiers. `compile` converts each number, and gets the name of its field for errors.
pub(super) fn compile_listed<T>(
    setting: &str,
    table: &TierTable,
    mut compile: impl FnMut(&str, TierNumber) -> Result<T, SpecError>,
) -> Result<Vec<(String, T)>, SpecError> {
    validate_tiers(setting, &table.attribute, &table.values)?;
    let mut listed = Vec::with_capacity(table.values.len());
    for (value, number) in &table.values {
        let field = format!("{setting}.values.{value}");
        listed.push((value.clone(), compile(&field, *number)?));
    }
    Ok(listed)
}

fn validate_tiers(
    field: &str,
    attribute: &str,
    values: &[(String, TierNumber)],
) -> Result<(), SpecError> {
    validate_attribute_name(&format!("{field}.by"), attribute)?;
    let field = format!("{field}.values");
    if values.len() > MAX_VALUES {
        return Err(SpecError::new(&field, "too many values", "at most 1024"));
    }
    let mut known = HashSet::new();
    match values.iter().find(|(value, _)| !known.insert(value)) {
        Some((duplicate, _)) => Err(SpecError::new(
            &field,
            format!("{duplicate:?} appears twice"),
            "each value once",
        )),
        None => Ok(()),
    }
}

/// Builds a tier's rules from the settings that all tiers of a limit share.
struct TierCompiler<'a> {
    algorithm: &'a AlgorithmSpec,
    ban: Option<Ban>,
    /// The share of the capacity that only listed callers may use.
    set_aside: Option<SetAsideShare>,
    enforcement: Enforcement,
}

impl TierCompiler<'_> {
    fn tier(&self, number: TierNumber, field: &str) -> Result<Tier, SpecError> {
        match number {
            TierNumber::Units(limit) => self.rules(limit, field).map(Tier::Limited),
            TierNumber::Unlimited => Ok(Tier::Unlimited),
        }
    }

    fn rules(&self, limit: u64, field: &str) -> Result<TierRules, SpecError> {
        let algorithm = compile_algorithm(self.algorithm, limit, field)?;
        let rule = Rule {
            enforcement: self.enforcement,
            ban: self.ban,
            ..Rule::new(algorithm)
        };
        Ok(TierRules::new(rule, self.set_aside))
    }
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
            rules.full.algorithm = rules.full.algorithm.with_ceiling(ceiling);
            rules.restricted.algorithm = rules.restricted.algorithm.with_ceiling(ceiling);
        }
    }
}

/// The rule of one tier, in two versions. A limit may *set aside* a share of its capacity for listed callers, such as
/// 20% for `role = admin`. If it sets nothing aside, the two versions are equal.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierRules {
    /// For the listed callers, who may use the whole capacity.
    pub(super) full: Rule,
    /// For all other callers. These must leave the share unused.
    pub(super) restricted: Rule,
}

impl TierRules {
    pub(super) fn new(full: Rule, share: Option<SetAsideShare>) -> Self {
        let restricted = share.map_or(full, |share| share.withhold_from(full));
        Self { full, restricted }
    }

    /// Whether the limit is in shadow mode, in which it counts checks but refuses none.
    pub(super) fn is_shadow(&self) -> bool {
        !self.full.is_enforced()
    }
}

/// Maps the listed values of one attribute to a `T` each, such as a tier's rules or its burst.
#[derive(Debug)]
pub(super) struct TierMap<T> {
    reader: AttributeReader,
    by_value: HashMap<String, T>,
    /// For `path`: the values in lower case, for routers that ignore case.
    by_lowercase: HashMap<String, T>,
    /// The values that are plain text, sorted without regard to case.
    texts: Vec<String>,
    /// The values that are networks, longest prefix first.
    by_network: Vec<NetworksOfLength<T>>,
    /// For `route`: the values that are templates, most specific first.
    routes: Option<Box<Routes>>,
}

#[derive(Debug)]
struct NetworksOfLength<T> {
    prefix_length: u8,
    tiers: HashMap<IpNet, T>,
}

impl<T: Copy> TierMap<T> {
    pub(super) fn new(attribute: &str, rules: &AttributeRules, listed: Vec<(String, T)>) -> Self {
        let reader = AttributeReader::new(attribute, rules);
        let (mut by_value, mut by_lowercase) = (HashMap::new(), HashMap::new());
        let mut by_length: BTreeMap<u8, HashMap<IpNet, T>> = BTreeMap::new();
        let texts = listed.iter().filter(|_| reader.kind == ValueKind::Text);
        let mut texts = Vec::from_iter(texts.map(|(value, _)| value.clone()));
        texts.sort_by_cached_key(|value| value.to_ascii_lowercase());
        for (value, tier) in listed {
            if reader.kind == ValueKind::Address
                && let Some(network) = parse_network(&value)
            {
                let of_length = by_length.entry(network.prefix_len()).or_default();
                of_length.insert(network, tier);
            }
            // A host that is listed as `Example.org` also matches the normalised `example.org`. If both are listed,
            // the exact spelling wins.
            let spellings = reader.spellings(&value);
            if reader.kind == ValueKind::Path {
                by_lowercase.insert(spellings.normalized.to_ascii_lowercase(), tier);
            }
            by_value.insert(spellings.written, tier);
            by_value.entry(spellings.normalized).or_insert(tier);
        }
        let longest_first = by_length.into_iter().rev();
        let by_network = longest_first.map(|(prefix_length, tiers)| NetworksOfLength {
            prefix_length,
            tiers,
        });
        let routes = Routes::new(attribute, &texts, rules);
        Self {
            routes: routes.map(Routes::most_specific_first).map(Box::new),
            reader,
            by_value,
            by_lowercase,
            texts,
            by_network: by_network.collect(),
        }
    }

    pub(super) fn attribute(&self) -> &str {
        &self.reader.name
    }

    /// The entry for the check's value; `None` if that value is missing or not listed.
    #[inline]
    pub(super) fn find(&self, attributes: &Attributes<'_>) -> Option<&T> {
        let Some(value) = self.reader.canonical_value(attributes) else {
            return self.entry_of_template(self.routes.as_ref()?.matching(attributes).next()?);
        };
        if !self.by_network.is_empty()
            && let Some(address) = parse_address(value.trim())
        {
            return self.by_network.iter().find_map(|networks| {
                let network = IpNet::new(address, networks.prefix_length).ok()?.trunc();
                networks.tiers.get(&network)
            });
        }
        self.by_value.get(&*value).or_else(|| {
            let mut readings = std::iter::once(value).chain(self.reader.other_readings(attributes));
            readings.find_map(|reading| self.entry_of_reading(&reading, attributes))
        })
    }

    #[inline]
    fn entry_of_reading(&self, reading: &str, attributes: &Attributes<'_>) -> Option<&T> {
        if self.reader.router_ignores_case(attributes) {
            return self.by_lowercase.get(&*ascii_lowercase(reading));
        }
        self.by_value.get(reading)
    }

    fn entry_of_template(&self, template: &str) -> Option<&T> {
        self.by_value.get(&*self.reader.canonicalize(template))
    }

    /// The templates, if the check's path selects the entry because the check has no `route`.
    #[inline]
    fn routes_for(&self, attributes: &Attributes<'_>) -> Option<&Routes> {
        let routes = self.routes.as_deref();
        routes.filter(|_| attributes.value(ROUTE).is_none())
    }

    /// The check's entry, or else `default`. If servers disagree about the path that selects the entry, this returns
    /// `default` and every entry that might apply, so that the caller can take the strictest.
    pub(super) fn candidates<'a>(
        &'a self,
        attributes: &Attributes<'_>,
        default: &'a T,
    ) -> SmallVec<&'a T, 1> {
        let mut entries: SmallVec<&T, 1> =
            SmallVec::from([self.find(attributes).unwrap_or(default)]);
        // `/login;.css` matches `/{name}.css`, but a servlet container serves `/login`.
        let has_parameters = || {
            attributes
                .value("path")
                .is_some_and(|path| path.contains(';'))
        };
        if let Some(routes) = self.routes_for(attributes)
            && (routes.path.is_ambiguous_path(attributes) || has_parameters())
        {
            entries.push(default);
            for template in routes.matching(attributes) {
                entries.extend(self.entry_of_template(template));
            }
        } else if self.reader.is_ambiguous_path(attributes) {
            entries.push(default);
            for reading in self.reader.other_readings(attributes) {
                entries.extend(self.entry_of_reading(&reading, attributes));
            }
        }
        entries.extend(self.respelled(attributes, default));
        entries
    }

    /// The entries that some server would select by another spelling. They count only where they are stricter.
    #[inline]
    fn respelled<'a>(&'a self, attributes: &Attributes<'_>, default: &'a T) -> SmallVec<&'a T, 1> {
        if !attributes.are_proxied() {
            return SmallVec::new();
        }
        if let Some(routes) = self.routes_for(attributes) {
            let template = routes.first_of_any_spelling(attributes);
            return SmallVec::from_iter(template.and_then(|it| self.entry_of_template(it)));
        }
        let entry = |value: &str| match Case::of_any_router(&self.reader, attributes) {
            Case::Ignored => self.by_lowercase.get(&*ascii_lowercase(value)),
            Case::Sensitive => self.by_value.get(value),
        };
        let repeats = attributes.repeats_of(self.attribute());
        let repeats = repeats.map(|it| entry(&self.reader.canonicalize(it)).unwrap_or(default));
        let mut entries = SmallVec::from_iter(repeats);
        let value = self.reader.canonical_value(attributes);
        if value.is_some_and(|it| !self.by_value.contains_key(&*it)) {
            let spellings = self.reader.every_spelling(attributes);
            entries.extend(spellings.filter_map(|it| entry(&it)));
        }
        entries
    }

    /// Whether a check's path can select the entry.
    pub(super) fn compares_paths(&self) -> bool {
        self.routes.is_some() || self.reader.kind == ValueKind::Path
    }

    /// Whether the check's path selects another entry once its trailing slash is added or removed.
    pub(super) fn depends_on_slash(&self, attributes: &Attributes<'_>) -> bool {
        let routes = self.routes_for(attributes);
        let reader = routes.map_or(&self.reader, |routes| &routes.path);
        if Case::of_any_router(reader, attributes) == Case::Sensitive {
            return false;
        }
        let entry = |path: &str| match routes {
            Some(routes) => self.entry_of_template(routes.first_for(path, Case::Ignored)?),
            None => self.by_lowercase.get(&*ascii_lowercase(path)),
        };
        reader.canonical_value(attributes).is_some_and(|path| {
            entry(&toggle_trailing_slash(&path))
                .is_some_and(|other| entry(&path).is_none_or(|own| !std::ptr::eq(own, other)))
        })
    }

    /// The check's entry, or else `default`. If route templates select it, an ambiguous path gets the lowest candidate.
    #[inline]
    pub(super) fn find_lowest(&self, attributes: &Attributes<'_>, default: T) -> T
    where
        T: Ord,
    {
        let entry = match self.routes_for(attributes) {
            Some(_) => self.candidates(attributes, &default).into_iter().min(),
            None => self.find(attributes),
        };
        entry.copied().unwrap_or(default)
    }

    /// The check's value, and a listed one that equals it without regard to ASCII case.
    pub(super) fn find_in_other_case<'a>(
        &'a self,
        attributes: &'a Attributes<'_>,
    ) -> Option<(&'a str, &'a str)> {
        let sent = attributes.value(self.attribute())?;
        let folded = |text: &'a str| text.bytes().map(|byte| byte.to_ascii_lowercase());
        let index = self
            .texts
            .binary_search_by(|listed| folded(listed).cmp(folded(sent)));
        Some((sent, self.texts.get(index.ok()?)?))
    }

    /// Whether the entry that [`find`](Self::find) returned applies however a server reads the check's value.
    fn has_one_entry_for(&self, attributes: &Attributes<'_>) -> bool {
        let is_listed_as_sent = || {
            let value = self.reader.canonical_value(attributes);
            value.is_some_and(|it| self.by_value.contains_key(&*it))
        };
        self.reader.kind == ValueKind::Address
            || (!self.reader.is_ambiguous_path(attributes) && is_listed_as_sent())
    }
}

//! Lists a limit's settings as text, so that two versions of it can be compared field by field.
//!
//! The text is the same under every hash key, because a command compares a file with a cluster whose key it lacks.

use std::{
    collections::BTreeMap,
    fmt::{Debug, Display},
    net::IpAddr,
};

use super::{
    Limit,
    fingerprint::{Networks, ban_lengths},
};
use crate::{
    key::{HashKey, KeyHasher},
    policy::spec::{
        AlgorithmSpec, Amount, ConditionSpec, CostSpec, Counted, Fallback, LimitSpec, Minority,
        TierNumber, TierTable,
    },
    request::{AttributeRules, DEFAULT_IPV6_PREFIX, Repeated, is_listed},
};

/// Starts a value that is only a hash, because the setting is long or may hold a credential.
pub const HASHED_SETTING: char = '#';

/// The settings that differ from their defaults, by name. The key, the algorithm and its window are left out.
pub(super) fn settings_of(spec: &LimitSpec) -> BTreeMap<String, String> {
    let mut settings = Settings::default();
    settings.add_numbers(spec);
    settings.add_conditions(spec);
    settings.add_effects(spec);
    let key = spec
        .key
        .iter()
        .chain(spec.key_alternatives.iter().flatten());
    for name in key {
        settings.add_key_attribute(name, spec);
    }
    settings.0
}

#[derive(Default)]
struct Settings(BTreeMap<String, String>);

impl Settings {
    fn add_numbers(&mut self, spec: &LimitSpec) {
        let rules = &spec.attribute_rules;
        self.amount("limit", Some(&spec.limit), rules);
        match &spec.algorithm {
            AlgorithmSpec::SlidingWindow { hard, .. } => self.flag("hard", *hard),
            AlgorithmSpec::TokenBucket { burst, .. } => self.amount("burst", burst.as_ref(), rules),
            AlgorithmSpec::LeakyBucket { queue, .. } => self.text("queue", *queue),
            AlgorithmSpec::SlidingLog { .. }
            | AlgorithmSpec::FixedWindow { .. }
            | AlgorithmSpec::CalendarWindow { .. }
            | AlgorithmSpec::Concurrency { .. } => {}
        }
        match &spec.cost {
            CostSpec::Request => {}
            CostSpec::Terms(terms) => self.text("cost", Some(terms)),
            CostSpec::Tiered(table) => self.tiers("cost", table, rules),
        }
        self.amount("fair_weight", spec.fair_weight.as_ref(), rules);
        self.text("fair_by", spec.fair_by.as_ref().map(|it| it.join(", ")));
        self.text("starts", spec.starts.default.as_ref());
        self.text("starts.from", spec.starts.attribute.as_ref());
        self.text("tolerance", spec.tolerance);
        self.hash("set_aside", spec.set_aside.as_ref());
    }

    fn add_conditions(&mut self, spec: &LimitSpec) {
        let omitted = Networks::Omitted;
        let matches = (
            omitted.table(spec.sole_match()),
            omitted.tables(spec.match_alternatives()),
            hash_of_lists(&spec.matches),
        );
        self.hash("match", (!spec.matches.is_empty()).then_some(matches));
        let except = (omitted.tables(&spec.except), hash_of_lists(&spec.except));
        self.hash("except", (!spec.except.is_empty()).then_some(except));
        let statuses = spec.statuses.as_ref().map(|entries| {
            let tables = entries
                .iter()
                .flat_map(|entry| entry.matches.iter().chain(&entry.except));
            (omitted.statuses(entries), hash_of_lists(tables))
        });
        self.hash("statuses", statuses);
        self.text(
            "absent",
            (!spec.absent.is_empty()).then(|| spec.absent.join(", ")),
        );
        self.flag("required", spec.required);
        self.hash(
            "attributes",
            Some(&spec.attribute_rules).filter(|it| ***it != AttributeRules::default()),
        );
    }

    fn add_effects(&mut self, spec: &LimitSpec) {
        self.text(
            "count",
            (spec.count == Counted::Failures).then_some("failures"),
        );
        self.hash(
            "ban",
            spec.ban
                .map(|ban| (ban_lengths(ban), ban.after, ban.within)),
        );
        self.flag("shadow", spec.shadow);
        match spec.fallback {
            Fallback::LocalFull => {}
            Fallback::LocalFair => self.text("share", Some("fair")),
            Fallback::Allow => self.text("fallback", Some("allow")),
            Fallback::Deny => self.text("fallback", Some("deny")),
        }
        let minority = spec.minority.map(|minority| match minority {
            Minority::Decide => "decide",
            Minority::Fallback => "fallback",
        });
        self.text("minority", minority);
        let shares = Vec::from_iter(spec.notify_at.iter().map(ToString::to_string));
        self.text("notify_at", (!shares.is_empty()).then(|| shares.join(", ")));
        self.flag("meter", spec.is_metered || spec.meters_tenants);
        self.flag("meter_tenants", spec.meters_tenants);
        self.text(
            "refund_statuses",
            spec.refund_statuses.as_ref().map(|it| it.join(", ")),
        );
        for (name, text) in spec.appended_settings() {
            self.hash(name, Some(format_args!("{text}")));
        }
    }

    /// Adds what decides which values of the attribute share a counter, as `SETTING of ATTRIBUTE`.
    fn add_key_attribute(&mut self, name: &str, spec: &LimitSpec) {
        let rules = &spec.attribute_rules;
        let of = |setting: &str| format!("{setting} of {name}");
        self.flag(&of("ignore_case"), is_listed(&rules.ignore_case, name));
        self.flag(&of("trim"), is_listed(&rules.trim, name));
        if rules.is_address(name) {
            self.text(
                &of("ipv4_prefix"),
                spec.ipv4_prefix.filter(|bits| *bits != 32),
            );
            self.text(
                &of("ipv6_prefix"),
                Some(spec.ipv6_prefix).filter(|bits| *bits != DEFAULT_IPV6_PREFIX),
            );
            self.text(&of("client_ip_header"), rules.client_ip_header.as_ref());
        }
        let family = name.split('.').next().unwrap_or_default();
        if matches!(family, "path" | "route") {
            self.flag(&of("raw_path"), rules.raw_path);
            self.flag(&of("ignore_trailing_slash"), rules.ignore_trailing_slash);
            self.flag(&of("ignore_path_parameters"), rules.ignore_path_parameters);
        }
        if matches!(family, "path" | "route" | "host" | "method")
            || name.eq_ignore_ascii_case("header.authorization")
        {
            self.flag(&of("normalize_checks"), rules.normalize_checks);
        }
        if matches!(family, "header" | "query" | "cookie") && rules.repeated != Repeated::First {
            self.text(
                &of("repeated"),
                Some(format!("{:?}", rules.repeated).to_lowercase()),
            );
        }
    }

    fn amount(&mut self, field: &str, amount: Option<&Amount>, rules: &AttributeRules) {
        match amount {
            None => {}
            Some(Amount::Fixed(units)) => self.text(field, Some(units)),
            Some(Amount::Tiered(table)) => self.tiers(field, table, rules),
            Some(Amount::FromAttribute(source)) => {
                self.text(field, Some(source.default));
                self.text(&format!("{field}.from"), Some(&source.attribute));
                self.text(&format!("{field}.max"), Some(source.max));
            }
            Some(Amount::Unlimited) => self.flag("unlimited", true),
        }
    }

    fn tiers(&mut self, field: &str, table: &TierTable, rules: &AttributeRules) {
        let (attribute, values) = (&table.attribute, &table.values);
        self.text(field, Some(tier_text(table.default)));
        if rules.is_masked(attribute) {
            return self.hash(&format!("{field} for {attribute}"), Some(values));
        }
        for (value, number) in values {
            self.text(
                &format!("{field} for {attribute}={value}"),
                Some(tier_text(*number)),
            );
        }
    }

    fn flag(&mut self, field: &str, is_on: bool) {
        self.text(field, is_on.then_some(true));
    }

    fn text(&mut self, field: &str, value: Option<impl Display>) {
        self.0
            .extend(value.map(|value| (field.to_owned(), value.to_string())));
    }

    /// Hashes the `Debug` text, which the fingerprint keeps the same in all releases.
    fn hash(&mut self, field: &str, value: Option<impl Debug>) {
        let hash = value.map(|value| {
            let mut hasher = hasher();
            hasher.part(format!("{value:?}").as_bytes());
            format!("{HASHED_SETTING}{:016x}", hasher.finish().high())
        });
        self.text(field, hash);
    }
}

fn tier_text(number: TierNumber) -> String {
    match number {
        TierNumber::Units(units) => units.to_string(),
        TierNumber::Unlimited => "unlimited".to_owned(),
    }
}

fn hasher() -> KeyHasher {
    KeyHasher::new(&HashKey::new(*b"a single setting"))
}

fn hash_of_lists<'a>(tables: impl IntoIterator<Item = &'a Vec<ConditionSpec>>) -> u64 {
    let mut hasher = hasher();
    let conditions = tables.into_iter().flatten();
    let lists = conditions.map(|condition| &condition.network_lists);
    for lists in lists.filter(|lists| !lists.is_empty()) {
        for network in lists.iter().flat_map(|list| list.networks()) {
            match network.addr() {
                IpAddr::V4(address) => hasher.part(&address.octets()),
                IpAddr::V6(address) => hasher.part(&address.octets()),
            }
            hasher.part(&[network.prefix_len()]);
        }
        hasher.part(&[]);
    }
    hasher.finish().high()
}

impl Limit {
    /// The name under which a key attribute's values are counted. Alternatives with the same one share their counters.
    #[must_use]
    pub fn counted_name<'a>(&'a self, attribute: &'a str) -> &'a str {
        self.key_builder.counted_name(attribute)
    }
}

//! Lists a limit's settings as text, so that two versions of it can be compared field by field.
//!
//! The text is the same under every hash key, because a command compares a file with a cluster whose key it lacks.

use std::{
    collections::BTreeMap,
    fmt::{Debug, Display},
    net::IpAddr,
};

use super::Limit;
use crate::{
    key::{HashKey, KeyHasher},
    policy::spec::{
        AlgorithmSpec, CostSource, Counted, Fallback, LimitNumber, LimitOptions, LimitSpec,
        TableId, TierNumber,
    },
    request::{AttributeRules, DEFAULT_IPV6_PREFIX, Repeated, is_listed},
};

/// Starts a value that is only a hash, because the setting is long or may hold a credential.
pub const HASHED_SETTING: char = '#';

/// The settings that differ from their defaults, by name. The key, the algorithm and its window are left out.
pub(super) fn settings_of(spec: &LimitSpec, options: &LimitOptions) -> BTreeMap<String, String> {
    let mut settings = Settings::default();
    settings.add_numbers(spec, options);
    settings.add_conditions(spec, options);
    settings.add_effects(spec, options);
    let key = spec
        .key
        .iter()
        .chain(options.key_alternatives.iter().flatten());
    for name in key {
        settings.add_key_attribute(name, spec, options);
    }
    settings.0
}

#[derive(Default)]
struct Settings(BTreeMap<String, String>);

impl Settings {
    fn add_numbers(&mut self, spec: &LimitSpec, options: &LimitOptions) {
        let rules = &options.rules;
        self.number("limit", &spec.limit, rules);
        match spec.algorithm {
            AlgorithmSpec::SlidingWindow { hard, .. } => self.flag("hard", hard),
            AlgorithmSpec::TokenBucket { burst, .. } => self.text("burst", burst),
            AlgorithmSpec::LeakyBucket { queue, .. } => self.text("queue", queue),
            AlgorithmSpec::SlidingLog { .. }
            | AlgorithmSpec::FixedWindow { .. }
            | AlgorithmSpec::CalendarWindow { .. }
            | AlgorithmSpec::Concurrency { .. } => {}
        }
        for (field, source) in [
            ("limit", &options.limit_from),
            ("burst", &options.burst_from),
        ] {
            self.text(
                &format!("{field}.from"),
                source.as_ref().map(|it| &it.attribute),
            );
            self.text(&format!("{field}.max"), source.as_ref().map(|it| it.max));
        }
        if let Some(tiers) = &options.burst_tiers {
            self.tiers("burst", &tiers.attribute, &tiers.values, rules);
        }
        if let Some(tiers) = &options.cost_tiers {
            self.number("cost", tiers, rules);
        } else if let CostSource::Attribute(terms) = &spec.cost {
            self.text("cost", Some(terms));
        }
        if let Some(weights) = &options.fair_weight {
            self.number("fair_weight", weights, rules);
        }
        self.text("fair_by", options.fair_by.as_ref().map(|it| it.join(", ")));
        self.text("starts", options.starts.as_ref());
        self.text("starts.from", options.starts_from.as_ref());
        self.text("tolerance", options.tolerance);
        self.hash("set_aside", spec.set_aside.as_ref());
    }

    fn add_conditions(&mut self, spec: &LimitSpec, options: &LimitOptions) {
        let lists = |is_wanted: fn(TableId) -> bool| hash_of_lists(options, is_wanted);
        let has_match = !spec.matches.is_empty() || !options.match_any.is_empty();
        let matched = lists(|table| matches!(table, TableId::Match | TableId::MatchAny(_)));
        self.hash(
            "match",
            has_match.then_some((&spec.matches, &options.match_any, matched)),
        );
        let excepted = lists(|table| matches!(table, TableId::Except(_)));
        self.hash(
            "except",
            (!options.except.is_empty()).then_some((&options.except, excepted)),
        );
        let counted = lists(|table| matches!(table, TableId::Status { .. }));
        self.hash(
            "statuses",
            options.statuses.as_ref().map(|it| (it, counted)),
        );
        self.text(
            "absent",
            (!options.absent.is_empty()).then(|| options.absent.join(", ")),
        );
        self.flag("required", spec.required);
        self.hash(
            "attributes",
            Some(&options.rules).filter(|it| ***it != AttributeRules::default()),
        );
    }

    fn add_effects(&mut self, spec: &LimitSpec, options: &LimitOptions) {
        self.text(
            "count",
            (spec.count == Counted::Failures).then_some("failures"),
        );
        self.hash(
            "ban",
            spec.ban
                .map(|ban| (ban, options.ban_after, options.ban_within)),
        );
        self.flag("shadow", spec.shadow);
        match spec.fallback {
            Fallback::LocalFull => {}
            Fallback::LocalFair => self.text("share", Some("fair")),
            Fallback::Allow => self.text("fallback", Some("allow")),
            Fallback::Deny => self.text("fallback", Some("deny")),
        }
        self.text(
            "minority",
            options.falls_back_in_minority.then_some("fallback"),
        );
        self.text("minority", options.decides_in_minority.then_some("decide"));
        let shares = Vec::from_iter(options.notify_at.iter().map(ToString::to_string));
        self.text("notify_at", (!shares.is_empty()).then(|| shares.join(", ")));
        self.flag("meter", options.is_metered || options.meters_tenants);
        self.flag("meter_tenants", options.meters_tenants);
        self.text(
            "refund_statuses",
            options.refund_statuses.as_ref().map(|it| it.join(", ")),
        );
        self.hash("refusal_message", options.refusal_message.as_ref());
    }

    /// Adds what decides which values of the attribute share a counter, as `SETTING of ATTRIBUTE`.
    fn add_key_attribute(&mut self, name: &str, spec: &LimitSpec, options: &LimitOptions) {
        let rules = &options.rules;
        let of = |setting: &str| format!("{setting} of {name}");
        self.flag(&of("ignore_case"), is_listed(&rules.ignore_case, name));
        self.flag(&of("trim"), is_listed(&rules.trim, name));
        if rules.is_address(name) {
            self.text(
                &of("ipv4_prefix"),
                options.ipv4_prefix.filter(|bits| *bits != 32),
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

    fn number(&mut self, field: &str, number: &LimitNumber, rules: &AttributeRules) {
        match number {
            LimitNumber::One(units) => self.text(field, Some(units)),
            LimitNumber::Unlimited => self.flag("unlimited", true),
            LimitNumber::By {
                attribute,
                values,
                default,
            } => {
                self.text(field, Some(tier_text(*default)));
                self.tiers(field, attribute, values, rules);
            }
        }
    }

    fn tiers(
        &mut self,
        field: &str,
        attribute: &str,
        values: &[(String, TierNumber)],
        rules: &AttributeRules,
    ) {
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

fn hash_of_lists(options: &LimitOptions, is_wanted: fn(TableId) -> bool) -> u64 {
    let mut hasher = hasher();
    let tables = options
        .network_lists
        .iter()
        .filter(|((table, _), _)| is_wanted(*table));
    for (_, lists) in tables {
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

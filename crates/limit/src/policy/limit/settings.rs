//! Lists a limit's settings in one canonical form, which `policies diff` compares and the limit's fingerprint hashes.
//!
//! The text is the same under every hash key, because a command compares a file with a cluster whose key it lacks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use super::{Limit, identity::LimitIdentity};
use crate::{
    Fingerprint, HashKey, Nanos,
    policy::{
        route::ROUTE,
        spec::{
            AlgorithmSpec, Amount, BanSpec, ConditionSpec, CostSpec, Counted, Fallback, LimitSpec,
            SetAsideSpec, StatusSpec, TierNumber, TierTable,
        },
    },
    request::{AttributeRules, DEFAULT_IPV6_PREFIX, Repeated, is_listed},
};

/// Starts a value that is only a hash, because the setting is long or may hold a credential.
pub const HASHED_SETTING: char = '#';

/// The settings that differ from their defaults, by name. The key, the algorithm and its window are left out.
pub(super) fn settings_of(spec: &LimitSpec) -> BTreeMap<String, String> {
    // A new field stops this from compiling. Add it to one of the lists below, and then name it here.
    #[rustfmt::skip]
    let LimitSpec {
        key, key_alternatives, name: _, matches: _, except: _, absent: _, attribute_rules: _, ipv4_prefix: _,
        ipv6_prefix: _, required: _, limit: _, algorithm: _, starts: _, cost: _, count: _, statuses: _,
        refund_statuses: _, ban: _, set_aside: _, fair_by: _, fair_weight: _, shadow: _, fallback: _, minority: _,
        tolerance: _, notify_at: _, is_metered: _, meters_tenants: _, max_wait: _, refusal_message: _,
    } = spec;
    let mut settings = Settings::default();
    settings.add_numbers(spec);
    settings.add_conditions(spec);
    settings.add_effects(spec);
    for name in key.iter().chain(key_alternatives.iter().flatten()) {
        settings.add_key_attribute(name, spec);
    }
    settings.0
}

/// Hashes [`settings_of`] a limit, and what those leave out.
pub(super) fn fingerprint_of(
    identity: &LimitIdentity<'_>,
    spec: &LimitSpec,
    settings: &BTreeMap<String, String>,
) -> u64 {
    Fingerprint::new()
        .number(identity.hash(&HashKey::new([0; 16])).finish().high())
        .texts(&spec.key)
        .each(&spec.key_alternatives, Fingerprint::texts)
        .each(settings, |all, (name, value)| all.bytes(name).bytes(value))
        .finish()
}

#[derive(Default)]
struct Settings(BTreeMap<String, String>);

impl Settings {
    fn add_numbers(&mut self, spec: &LimitSpec) {
        let rules = &spec.attribute_rules;
        self.amount("limit", Some(&spec.limit), rules);
        match &spec.algorithm {
            AlgorithmSpec::TokenBucket { burst, .. } => self.amount("burst", burst.as_ref(), rules),
            AlgorithmSpec::LeakyBucket { queue, .. } => self.text("queue", *queue),
            AlgorithmSpec::Concurrency { ttl } => self.flag("endless leases", ttl.is_none()),
            AlgorithmSpec::SlidingWindow { .. }
            | AlgorithmSpec::SlidingLog { .. }
            | AlgorithmSpec::FixedWindow { .. }
            | AlgorithmSpec::CalendarWindow { .. } => {}
        }
        match &spec.cost {
            CostSpec::Request => {}
            CostSpec::Terms(terms) => self.text("cost", Some(terms)),
            CostSpec::Tiered(table) => self.tiers("cost", table, rules),
        }
        self.amount("fair_weight", spec.fair_weight.as_ref(), rules);
        self.text("fair_by", spec.fair_by.as_ref().map(|it| it.join(", ")));
        if spec
            .fair_by
            .iter()
            .flatten()
            .any(|name| rules.is_address(name))
        {
            self.prefixes(spec, |setting| format!("fair_by.{setting}"));
        }
        self.text("starts", spec.starts.default.as_ref());
        self.text("starts.from", spec.starts.attribute.as_ref());
        self.text("tolerance", spec.tolerance);
        self.hash("set_aside", spec.set_aside.as_ref(), add_set_aside);
    }

    fn add_conditions(&mut self, spec: &LimitSpec) {
        for (field, tables) in [("match", &spec.matches), ("except", &spec.except)] {
            let tables = (!tables.is_empty()).then_some(tables.as_slice());
            self.hash(field, tables, add_tables);
        }
        self.hash("statuses", spec.statuses.as_ref(), |all, entries| {
            all.each(entries, add_status)
        });
        self.text(
            "absent",
            (!spec.absent.is_empty()).then(|| spec.absent.join(", ")),
        );
        self.flag("required", spec.required);
        let rules = Some(&*spec.attribute_rules).filter(|it| **it != AttributeRules::default());
        self.hash("attributes", rules, add_rules);
    }

    fn add_effects(&mut self, spec: &LimitSpec) {
        self.text(
            "count",
            (spec.count == Counted::Failures).then_some("failures"),
        );
        self.hash("ban", spec.ban, add_ban);
        self.flag("shadow", spec.shadow);
        let max_wait = spec
            .max_wait
            .map(|wait| format!("{}ms", wait.ceil_millis()));
        self.text("max_wait", max_wait);
        match spec.fallback {
            Fallback::LocalFull => {}
            Fallback::LocalFair => self.text("share", Some("fair")),
            Fallback::Allow => self.text("fallback", Some("allow")),
            Fallback::Deny => self.text("fallback", Some("deny")),
        }
        match (
            spec.fallback == Fallback::Deny,
            spec.falls_back_in_minority(),
        ) {
            (true, false) => self.text("minority", Some("decide")),
            (false, true) => self.text("minority", Some("fallback")),
            (true, true) | (false, false) => {}
        }
        let shares = Vec::from_iter(spec.notify_at.iter().map(ToString::to_string));
        self.text("notify_at", (!shares.is_empty()).then(|| shares.join(", ")));
        self.flag("meter", spec.is_metered || spec.meters_tenants);
        self.flag("meter_tenants", spec.meters_tenants);
        self.text(
            "refund_statuses",
            spec.refund_statuses.as_ref().map(|it| it.join(", ")),
        );
        self.hash(
            "refusal_message",
            spec.refusal_message.as_ref(),
            Fingerprint::bytes,
        );
    }

    /// Adds what decides which values of the attribute share a counter, as `SETTING of ATTRIBUTE`.
    fn add_key_attribute(&mut self, name: &str, spec: &LimitSpec) {
        let rules = &spec.attribute_rules;
        let of = |setting: &str| format!("{setting} of {name}");
        // A route's parameter is cut out of the folded path.
        let folds_path = name.starts_with("route.") && is_listed(&rules.ignore_case, "path");
        self.flag(
            &of("ignore_case"),
            folds_path || is_listed(&rules.ignore_case, name),
        );
        self.flag(&of("trim"), is_listed(&rules.trim, name));
        if rules.is_address(name) {
            self.prefixes(spec, of);
            self.text(&of("client_ip_header"), rules.client_ip_header.as_ref());
        }
        let family = name.split('.').next().unwrap_or_default();
        if matches!(family, "path" | "route") {
            self.flag(&of("exact_paths"), rules.exact_paths);
            self.flag(&of("raw_path"), rules.raw_path);
            self.flag(&of("ignore_trailing_slash"), rules.ignore_trailing_slash);
            self.flag(&of("ignore_path_parameters"), rules.ignore_path_parameters);
        }
        if matches!(family, "path" | "route" | "host" | "method")
            || name.eq_ignore_ascii_case("header.authorization")
        {
            self.flag(&of("normalize_checks"), rules.normalize_checks);
        }
        if matches!(family, "header" | "query" | "cookie") {
            self.text(&of("repeated"), rules.repeated.map(repeated_text));
        }
    }

    fn prefixes(&mut self, spec: &LimitSpec, field: impl Fn(&str) -> String) {
        self.text(
            &field("ipv4_prefix"),
            spec.ipv4_prefix.filter(|bits| *bits != 32),
        );
        let ipv6_prefix = Some(spec.ipv6_prefix).filter(|bits| *bits != DEFAULT_IPV6_PREFIX);
        self.text(&field("ipv6_prefix"), ipv6_prefix);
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
            return self.hash(
                &format!("{field} for {attribute}"),
                Some(values),
                |all, tiers| {
                    all.each(tiers, |all, (value, number)| {
                        all.bytes(value).bytes(tier_text(*number))
                    })
                },
            );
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

    fn hash<T>(
        &mut self,
        field: &str,
        value: Option<T>,
        add: impl FnOnce(Fingerprint, T) -> Fingerprint,
    ) {
        let hash = value.map(|value| add(Fingerprint::new(), value).finish());
        self.text(
            field,
            hash.map(|hash| format!("{HASHED_SETTING}{hash:016x}")),
        );
    }
}

fn tier_text(number: TierNumber) -> String {
    match number {
        TierNumber::Units(units) => units.to_string(),
        TierNumber::Unlimited => "unlimited".to_owned(),
    }
}

const fn repeated_text(repeated: Repeated) -> &'static str {
    match repeated {
        Repeated::First => "first",
        Repeated::Last => "last",
        Repeated::Join => "join",
    }
}

fn add_tables(all: Fingerprint, tables: &[Vec<ConditionSpec>]) -> Fingerprint {
    all.each(tables, |all, table| all.each(table, add_condition))
}

fn add_condition(all: Fingerprint, condition: &ConditionSpec) -> Fingerprint {
    let ConditionSpec {
        attribute,
        values,
        network_lists,
    } = condition;
    let lists = BTreeSet::from_iter(network_lists.iter().map(|list| list.fingerprint));
    let all = all.bytes(attribute).each(lists, Fingerprint::number);
    // The first template that matches supplies the key. Other values have no order.
    match attribute == ROUTE {
        true => all.texts(values),
        false => all.texts(BTreeSet::from_iter(values)),
    }
}

fn add_status(all: Fingerprint, entry: &StatusSpec) -> Fingerprint {
    let StatusSpec {
        status,
        matches,
        except,
        distinct,
    } = entry;
    let all = all.number(*status).texts(distinct);
    add_tables(add_tables(all, matches), except)
}

fn add_ban(all: Fingerprint, ban: BanSpec) -> Fingerprint {
    let BanSpec {
        length,
        escalate,
        longest,
        after,
        within,
    } = ban;
    let add_span = |all: Fingerprint, span: Nanos| all.number(span.as_nanos());
    add_span(all, length)
        .number(escalate.to_bits())
        .each(longest, add_span)
        .each(after, Fingerprint::number)
        .each(within, add_span)
}

fn add_set_aside(all: Fingerprint, set_aside: &SetAsideSpec) -> Fingerprint {
    let SetAsideSpec {
        attribute,
        values,
        share,
    } = set_aside;
    let all = all.bytes(attribute).number(share.to_bits());
    all.texts(BTreeSet::from_iter(values))
}

fn add_rules(all: Fingerprint, rules: &AttributeRules) -> Fingerprint {
    let AttributeRules {
        raw_path,
        exact_paths,
        ignore_trailing_slash,
        ignore_path_parameters,
        normalize_checks,
        ignore_case,
        trim,
        repeated,
        client_ip_header,
        mask,
        unmask,
    } = rules;
    let flags = [
        raw_path,
        exact_paths,
        ignore_trailing_slash,
        ignore_path_parameters,
        normalize_checks,
    ];
    all.each(flags.map(|flag| *flag), Fingerprint::number)
        .each(
            [ignore_case, trim, mask, unmask].map(BTreeSet::from_iter),
            Fingerprint::texts,
        )
        .texts(repeated.map(repeated_text))
        .texts(client_ip_header)
}

impl Limit {
    /// The name under which a key attribute's values are counted. Alternatives with the same one share their counters.
    #[must_use]
    pub fn counted_name<'a>(&'a self, attribute: &'a str) -> &'a str {
        self.key_builder.counted_name(attribute)
    }
}

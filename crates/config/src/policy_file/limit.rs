//! Converts one `[[limit]]` table to a compiled limit. `algorithm` handles the fields of the algorithms.

use std::{ops::Range, sync::Arc};

use tollgate_limit::{
    AttributeRules, BanSpec, BurstTiers, CostSource, Counted, DEFAULT_IPV6_PREFIX, Fallback,
    HashKey, Limit, LimitNumber, LimitOptions, LimitSpec, MAX_LIMITS_PER_POLICY, NumberSource,
    Policies, PolicyError, SetAsideSpec, Share, TableId,
};
use toml::Spanned;

use super::{
    algorithm,
    raw_amount::{RawNumber, RawSource},
    raw_limit::{Conditions, Places, RawBan, RawLimit, RawSetAside, RawStatus},
    settings::message_of,
};
use crate::{
    error::ConfigError,
    raw::{Factor, Whole},
    source::Source,
};

/// The attribute whose values are grouped by network.
const ADDRESS: &str = "ip";
const TIERS_BY_ROUTE: &str = "one limit can give each of 1,024 routes its own number: list them in \
    match.route, the most specific first, and in limit = { by = \"route\", values = { ... }, \
    default = 60 }, and add \"route\" to key";

/// Compiles one limit and adds it to `policies`. `earlier` holds the previous limits of its policy.
pub(super) fn add_limit(
    source: &Source,
    raw: &Spanned<RawLimit>,
    rules: &Arc<AttributeRules>,
    hash_key: &HashKey,
    policies: &mut Policies,
    earlier: &[&RawLimit],
) -> Result<(), ConfigError> {
    let places = Places::of(raw.get_ref(), raw.span());
    let raw = raw.get_ref();
    check_policy_name(source, raw.policy(), places.place("policy"))?;
    let spec = spec_of(source, &places, raw)?;
    let mut options = LimitOptions::default();
    options.except = raw.except.0.iter().map(Conditions::to_spec).collect();
    options.absent = raw
        .absent
        .iter()
        .flat_map(|it| it.get_ref().0.clone())
        .collect();
    options.falls_back_in_minority = falls_back_in_minority(source, raw.minority.as_ref())?;
    options.decides_in_minority = raw.minority.is_some() && !options.falls_back_in_minority;
    options.rules = Arc::clone(rules);
    options.ipv4_prefix = prefix_of(source, raw, ("ipv4_prefix", 32), raw.ipv4_prefix.as_ref())?;
    if let Some(ban) = raw.ban.as_ref().map(Spanned::get_ref) {
        options.ban_after = ban.after.as_ref().map(|it| it.get_ref().0);
        options.ban_within = ban.within.as_ref().map(|it| it.get_ref().0);
    }
    add_variables(raw, &mut options);
    add_network_lists(raw, &mut options);
    add_shares(source, raw, &mut options)?;
    options.is_metered = raw.meter.as_ref().is_some_and(|it| *it.get_ref());
    options.meters_tenants = raw
        .meter_tenants
        .as_ref()
        .is_some_and(|flag| *flag.get_ref());
    options.fair_by = raw.fair_by.clone().map(Spanned::into_inner);
    options.fair_weight = raw
        .fair_weight
        .as_ref()
        .map(|weight| weight.get_ref().to_spec());
    options.refund_statuses = raw.refund_statuses.as_ref().map(|listed| {
        let texts = listed.get_ref().0.iter();
        texts.map(|text| text.to_ascii_lowercase()).collect()
    });
    options.refusal_message = message_of(source, raw.refusal_message.clone())?;
    let limit = Limit::with_options(raw.policy(), spec, options, hash_key)
        .map_err(|error| source.spec_mistake(places.place(&error.field), error))?;
    policies.add(raw.policy(), limit).map_err(|error| {
        let first = earlier.iter().find(|other| other.name == raw.name);
        let right = match (error, first) {
            (PolicyError::NameTwice, Some(first)) => {
                format!(
                    "the first is in line {}",
                    source.line_of(&first.name.span())
                )
            }
            (PolicyError::NameTwice, None) => String::new(),
            (PolicyError::TooManyLimits, _) => TIERS_BY_ROUTE.to_owned(),
        };
        source.mistake(places.place("name"), "name", error.to_string(), right)
    })
}

/// Gives the alternatives in each key of a policy the same attribute settings.
pub(super) fn share_settings(parts: &[&Vec<String>], rules: &mut AttributeRules) {
    // A key has at most eight lists, and a larger policy is rejected later.
    let parts = parts.iter().take(MAX_LIMITS_PER_POLICY * 8);
    // Lists that share an attribute pass a setting on to each other.
    while parts
        .clone()
        .filter(|part| rules.share_settings(part))
        .count()
        > 0
    {}
}

/// Adds the settings that depend on a check's attributes, other than the tiers of `limit`.
fn add_variables(raw: &RawLimit, options: &mut LimitOptions) {
    if raw.matches.0.len() > 1 {
        options.match_any = raw.matches.0.iter().map(Conditions::to_spec).collect();
    }
    if raw.key_parts().any(|part| part.len() > 1) {
        options.key_alternatives = raw.key_parts().cloned().collect();
    }
    let statuses = raw.statuses.as_ref().map(Spanned::get_ref);
    options.statuses = statuses.map(|entries| entries.iter().map(RawStatus::to_spec).collect());
    options.cost_tiers = raw.cost_tiers().map(RawNumber::to_spec);
    let source_of =
        |it: &RawSource| NumberSource::new(it.from.get_ref().clone(), *it.max.get_ref());
    if let Some(RawNumber::From(from)) = raw.limit.as_ref().map(Spanned::get_ref) {
        options.limit_from = Some(source_of(from));
    }
    match raw.burst.as_ref().map(Spanned::get_ref) {
        Some(RawNumber::From(from)) => options.burst_from = Some(source_of(from)),
        Some(RawNumber::By(tiers)) => {
            options.burst_tiers =
                Some(BurstTiers::new(tiers.by.get_ref().clone(), tiers.numbers()));
        }
        Some(RawNumber::One(_)) | None => {}
    }
    if let Some(starts) = raw.starts.as_ref().map(Spanned::get_ref) {
        options.starts.clone_from(&starts.default);
        options.starts_from = starts.from.clone().map(Spanned::into_inner);
    }
}

fn add_network_lists(raw: &RawLimit, options: &mut LimitOptions) {
    let mut add = |tables: &[Conditions], id_of: &dyn Fn(usize) -> TableId| {
        for (index, table) in tables.iter().enumerate() {
            for (attribute, values) in &table.0 {
                let lists = &values.get_ref().lists;
                if !lists.is_empty() {
                    let condition = (id_of(index), attribute.clone());
                    options.network_lists.insert(condition, lists.clone());
                }
            }
        }
    };
    match raw.matches.0.len() {
        1 => add(&raw.matches.0, &|_| TableId::Match),
        _ => add(&raw.matches.0, &TableId::MatchAny),
    }
    add(&raw.except.0, &TableId::Except);
    for (entry, status) in raw.statuses.iter().flat_map(Spanned::get_ref).enumerate() {
        for (is_exception, tables) in [(false, &status.0.matches.0), (true, &status.0.except.0)] {
            add(tables, &|index| TableId::Status {
                entry,
                is_exception,
                index,
            });
        }
    }
}

/// Adds `tolerance` and `notify_at`.
fn add_shares(
    source: &Source,
    raw: &RawLimit,
    options: &mut LimitOptions,
) -> Result<(), ConfigError> {
    let share_of = |field, written: &Spanned<Factor>, expected: &str| {
        let fraction = written.get_ref().0;
        Share::new(fraction).ok_or_else(|| {
            let problem = format!("{fraction} is out of range");
            source.mistake(&written.span(), field, problem, expected)
        })
    };
    if let Some(tolerance) = raw.tolerance.as_ref().filter(|it| it.get_ref().0 != 0.0) {
        let expected = "a share from 0 to 1, such as 0.05 for 5%";
        options.tolerance = Some(share_of("tolerance", tolerance, expected)?);
    }
    for threshold in raw.notify_at.iter().flat_map(Spanned::get_ref) {
        let expected = "a share above 0 and at most 1, such as 0.8 for 80%";
        options
            .notify_at
            .push(share_of("notify_at", threshold, expected)?);
    }
    options.notify_at.sort_unstable();
    options.notify_at.dedup();
    Ok(())
}

fn spec_of(source: &Source, places: &Places, raw: &RawLimit) -> Result<LimitSpec, ConfigError> {
    let limit = number_of(source, places, raw)?;
    let unlimited = limit == LimitNumber::Unlimited;
    Ok(LimitSpec {
        algorithm: algorithm::algorithm_of(source, places, raw, unlimited)?,
        ipv6_prefix: prefix_of(source, raw, ("ipv6_prefix", 128), raw.ipv6_prefix.as_ref())?
            .unwrap_or(DEFAULT_IPV6_PREFIX),
        fallback: fallback_of(source, raw.fallback.as_ref(), raw.share.as_ref())?,
        cost: raw
            .cost
            .as_ref()
            .map_or(CostSource::Request, |it| it.get_ref().source.clone()),
        count: counted_of(source, raw.count.as_ref())?,
        ban: raw.ban.as_ref().map(|ban| ban_of(ban.get_ref())),
        set_aside: raw
            .set_aside
            .as_ref()
            .map(|share| set_aside_of(share.get_ref())),
        limit,
        name: raw.name.get_ref().clone(),
        matches: match raw.matches.0.as_slice() {
            [only] => only.to_spec(),
            _ => Vec::new(),
        },
        key: raw
            .key_parts()
            .filter_map(|part| part.first().cloned())
            .collect(),
        required: raw.required,
        shadow: raw.shadow,
    })
}

fn check_policy_name(source: &Source, name: &str, span: &Range<usize>) -> Result<(), ConfigError> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if (1..=64).contains(&name.len()) && name.bytes().all(legal) {
        return Ok(());
    }
    let right = "1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'";
    Err(source.mistake(span, "policy", format!("{name:?} is not a name"), right))
}

/// The `limit` field, or `unlimited` in its place.
fn number_of(source: &Source, places: &Places, raw: &RawLimit) -> Result<LimitNumber, ConfigError> {
    let unlimited = raw.is_unlimited();
    match raw.limit.as_ref().map(Spanned::get_ref) {
        Some(_) if unlimited => {
            let right = "remove one of the two";
            let wrong = "cannot be combined with unlimited = true";
            Err(source.mistake(places.place("limit"), "limit", wrong, right))
        }
        None if unlimited => Ok(LimitNumber::Unlimited),
        None => {
            let right = "write limit = 100, or unlimited = true";
            Err(source.mistake(places.place("limit"), "limit", "is missing", right))
        }
        Some(number) => Ok(number.to_spec()),
    }
}

/// A prefix length of at most `longest` bits that groups addresses. It needs `ip` in `key` or `fair_by`.
fn prefix_of(
    source: &Source,
    raw: &RawLimit,
    (field, longest): (&str, u8),
    prefix: Option<&Spanned<Whole>>,
) -> Result<Option<u8>, ConfigError> {
    let Some(prefix) = prefix else {
        return Ok(None);
    };
    let mistake =
        |wrong: String, right: &str| Err(source.mistake(&prefix.span(), field, wrong, right));
    let mut names = raw
        .key_parts()
        .chain(raw.fair_by.as_ref().map(Spanned::get_ref))
        .flatten();
    if !names.any(|name| name == ADDRESS) {
        let wrong = format!("requires the key attribute {ADDRESS:?}");
        return mistake(wrong, "set key = [\"ip\"], or remove it");
    }
    match u8::try_from(prefix.get_ref().0) {
        Ok(bits) if (1..=longest).contains(&bits) => Ok(Some(bits)),
        Ok(_) | Err(_) => mistake(
            format!("{} is out of range", prefix.get_ref().0),
            &format!("a whole number from 1 to {longest}"),
        ),
    }
}

fn counted_of(source: &Source, raw: Option<&Spanned<String>>) -> Result<Counted, ConfigError> {
    match raw.map(|text| (text.get_ref().as_str(), text.span())) {
        None | Some(("requests", _)) => Ok(Counted::Requests),
        Some(("failures", _)) => Ok(Counted::Failures),
        Some((other, span)) => {
            let wrong = format!("{other:?} cannot be counted");
            let right = "write \"requests\" or \"failures\"";
            Err(source.mistake(&span, "count", wrong, right))
        }
    }
}

fn ban_of(raw: &RawBan) -> BanSpec {
    BanSpec {
        length: raw.length.get_ref().0,
        escalate: raw.escalate.as_ref().map_or(1.0, |by| by.get_ref().0),
        longest: raw.max.as_ref().map(|max| max.get_ref().0),
    }
}

fn set_aside_of(raw: &RawSetAside) -> SetAsideSpec {
    SetAsideSpec {
        attribute: raw.by.get_ref().clone(),
        values: raw.values.get_ref().0.clone(),
        share: raw.share.get_ref().0,
    }
}

fn fallback_of(
    source: &Source,
    fallback: Option<&Spanned<String>>,
    share: Option<&Spanned<String>>,
) -> Result<Fallback, ConfigError> {
    let kind = match fallback.map(|text| (text.get_ref().as_str(), text.span())) {
        None | Some(("local", _)) => Fallback::LocalFull,
        Some(("allow", _)) => Fallback::Allow,
        Some(("deny", _)) => Fallback::Deny,
        Some((other, span)) => {
            let wrong = format!("{other:?} is not a fallback");
            let right = "write \"local\", \"allow\" or \"deny\"";
            return Err(source.mistake(&span, "fallback", wrong, right));
        }
    };
    let Some((share, span)) = share.map(|text| (text.get_ref().as_str(), text.span())) else {
        return Ok(kind);
    };
    if kind != Fallback::LocalFull {
        let right = "write fallback = \"local\", or leave share out";
        return Err(source.mistake(&span, "share", "is only for the local fallback", right));
    }
    match share {
        "full" => Ok(Fallback::LocalFull),
        "fair" => Ok(Fallback::LocalFair),
        other => {
            let wrong = format!("{other:?} is not a share");
            Err(source.mistake(&span, "share", wrong, "write \"full\" or \"fair\""))
        }
    }
}

fn falls_back_in_minority(
    source: &Source,
    minority: Option<&Spanned<String>>,
) -> Result<bool, ConfigError> {
    match minority.map(|text| (text.get_ref().as_str(), text.span())) {
        None | Some(("decide", _)) => Ok(false),
        Some(("fallback", _)) => Ok(true),
        Some((other, span)) => {
            let wrong = format!("unknown value {other:?}");
            let right = "write \"decide\" or \"fallback\"";
            Err(source.mistake(&span, "minority", wrong, right))
        }
    }
}

//! Converts one `[[limit]]` table to a compiled limit. `algorithm` handles the fields of the algorithms.

use std::{ops::Range, sync::Arc};

use tollgate_limit::{
    Amount, AttributeRules, BanSpec, CostSpec, Counted, DEFAULT_IPV6_PREFIX, Fallback, HashKey,
    Limit, LimitSpec, MAX_LIMITS_PER_POLICY, Minority, Policies, PolicyError, SetAsideSpec, Share,
    StartSpec,
};
use toml::Spanned;

use super::{
    algorithm,
    raw_amount::{RawCost, RawNumber},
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
    let spec = spec_of(source, &places, raw, rules)?;
    let limit = Limit::new(raw.policy(), spec, hash_key)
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

fn spec_of(
    source: &Source,
    places: &Places,
    raw: &RawLimit,
    rules: &Arc<AttributeRules>,
) -> Result<LimitSpec, ConfigError> {
    let is_on = |flag: &Option<Spanned<bool>>| flag.as_ref().is_some_and(|flag| *flag.get_ref());
    let has_alternatives = raw.key_parts().any(|part| part.len() > 1);
    let starts = raw.starts.as_ref().map(Spanned::get_ref);
    let statuses = raw.statuses.as_ref().map(Spanned::get_ref);
    let cost = raw.cost.as_ref().map(Spanned::get_ref);
    let fair_weight = raw.fair_weight.as_ref().map(Spanned::get_ref);
    let set_aside = raw.set_aside.as_ref().map(Spanned::get_ref);
    let absent = raw.absent.as_ref().map(Spanned::get_ref);
    let first_names = raw.key_parts().filter_map(|part| part.first());
    let alternatives = raw.key_parts().filter(|_| has_alternatives);
    Ok(LimitSpec {
        limit: number_of(source, places, raw)?,
        algorithm: algorithm::algorithm_of(source, places, raw, raw.is_unlimited())?,
        ipv6_prefix: prefix_of(source, raw, ("ipv6_prefix", 128), raw.ipv6_prefix.as_ref())?
            .unwrap_or(DEFAULT_IPV6_PREFIX),
        fallback: fallback_of(source, raw.fallback.as_ref(), raw.share.as_ref())?,
        count: counted_of(source, raw.count.as_ref())?,
        minority: minority_of(source, raw.minority.as_ref())?,
        ipv4_prefix: prefix_of(source, raw, ("ipv4_prefix", 32), raw.ipv4_prefix.as_ref())?,
        tolerance: tolerance_of(source, raw)?,
        notify_at: thresholds_of(source, raw)?,
        refusal_message: message_of(source, raw.refusal_message.clone())?,
        name: raw.name.get_ref().clone(),
        matches: Conditions::to_specs(&raw.matches.0),
        except: Conditions::to_specs(&raw.except.0),
        absent: absent.map_or_else(Vec::new, |names| names.0.clone()),
        attribute_rules: Arc::clone(rules),
        key: first_names.cloned().collect(),
        key_alternatives: alternatives.cloned().collect(),
        required: raw.required,
        starts: starts.map_or_else(StartSpec::default, |starts| StartSpec {
            attribute: starts.from.clone().map(Spanned::into_inner),
            default: starts.default.clone(),
        }),
        cost: cost.map_or(CostSpec::Request, RawCost::to_spec),
        statuses: statuses.map(|entries| entries.iter().map(RawStatus::to_spec).collect()),
        refund_statuses: raw.refund_statuses.as_ref().map(|listed| {
            let texts = listed.get_ref().0.iter();
            texts.map(|text| text.to_ascii_lowercase()).collect()
        }),
        ban: raw.ban.as_ref().map(|ban| ban_of(ban.get_ref())),
        set_aside: set_aside.map(set_aside_of),
        fair_by: raw.fair_by.clone().map(Spanned::into_inner),
        fair_weight: fair_weight.map(RawNumber::to_spec),
        shadow: raw.shadow,
        is_metered: is_on(&raw.meter),
        meters_tenants: is_on(&raw.meter_tenants),
    })
}

fn tolerance_of(source: &Source, raw: &RawLimit) -> Result<Option<Share>, ConfigError> {
    let expected = "a share from 0 to 1, such as 0.05 for 5%";
    let written = raw
        .tolerance
        .as_ref()
        .filter(|share| share.get_ref().0 != 0.0);
    written
        .map(|share| share_of(source, "tolerance", share, expected))
        .transpose()
}

fn thresholds_of(source: &Source, raw: &RawLimit) -> Result<Vec<Share>, ConfigError> {
    let expected = "a share above 0 and at most 1, such as 0.8 for 80%";
    let mut shares = Vec::new();
    for share in raw.notify_at.iter().flat_map(Spanned::get_ref) {
        shares.push(share_of(source, "notify_at", share, expected)?);
    }
    shares.sort_unstable();
    shares.dedup();
    Ok(shares)
}

fn share_of(
    source: &Source,
    field: &str,
    written: &Spanned<Factor>,
    expected: &str,
) -> Result<Share, ConfigError> {
    let fraction = written.get_ref().0;
    Share::new(fraction).ok_or_else(|| {
        let problem = format!("{fraction} is out of range");
        source.mistake(&written.span(), field, problem, expected)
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
fn number_of(source: &Source, places: &Places, raw: &RawLimit) -> Result<Amount, ConfigError> {
    let unlimited = raw.is_unlimited();
    match raw.limit.as_ref().map(Spanned::get_ref) {
        Some(_) if unlimited => {
            let right = "remove one of the two";
            let wrong = "cannot be combined with unlimited = true";
            Err(source.mistake(places.place("limit"), "limit", wrong, right))
        }
        None if unlimited => Ok(Amount::Unlimited),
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
        after: raw.after.as_ref().map(|after| after.get_ref().0),
        within: raw.within.as_ref().map(|within| within.get_ref().0),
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

fn minority_of(
    source: &Source,
    minority: Option<&Spanned<String>>,
) -> Result<Option<Minority>, ConfigError> {
    match minority.map(|text| (text.get_ref().as_str(), text.span())) {
        None => Ok(None),
        Some(("decide", _)) => Ok(Some(Minority::Decide)),
        Some(("fallback", _)) => Ok(Some(Minority::Fallback)),
        Some((other, span)) => {
            let wrong = format!("unknown value {other:?}");
            let right = "write \"decide\" or \"fallback\"";
            Err(source.mistake(&span, "minority", wrong, right))
        }
    }
}

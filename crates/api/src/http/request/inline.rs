//! Parses an inline limit into the same [`LimitSpec`] that a policy file produces.
//!
//! `match`, `key`, tiers, `cost`, `count`, `ban` and `set_aside` exist only in policies. The
//! limiter checks the ranges of numbers later.

mod algorithm;

use std::borrow::Cow;

use serde::de::{DeserializeSeed as _, IgnoredAny, MapAccess};
use serde_json::value::RawValue;
use tollgate_limit::{
    AlgorithmFields, AlgorithmKind, Amount, CalendarUnit, Fallback, LimitSpec, Nanos,
};

use self::algorithm::{ALGORITHM, CALENDAR, SLICES, TTL, WINDOW, spec_of};
use super::{
    field::{
        boolean, by_name, integer, keep_first_fault, not_an_object, one_of, set_once, text, units,
        unknown_field,
    },
    json::{Members, Object, Value},
};
use crate::{
    duration,
    fault::{Fault, UNITS},
};

const FIELDS: &str = "one of `name`, `limit`, `algorithm`, `window`, `calendar`, `time_zone`, `slices`, `hard`, `burst`, `queue`, `ttl`, `shadow`, `fallback`, `share`";

/// Parses the field `limit` of a body whose syntax has been checked. `key` names the key attributes.
pub(crate) fn parse(limit: &RawValue, key: Vec<String>) -> Result<LimitSpec, Fault> {
    let mut body = InlineBody::default();
    let shape = Object(&mut body).deserialize(limit);
    let shape = shape.map_err(|error| Fault::new("limit", error.to_string(), "an object"))?;
    body.unless_faulty(shape)?.finish(key)
}

/// The fields of `limit` during parsing.
#[derive(Debug, Default)]
pub(super) struct InlineBody<'a> {
    name: Option<Cow<'a, str>>,
    limit: Option<u64>,
    algorithm: Option<AlgorithmKind>,
    algorithm_fields: AlgorithmFields,
    shadow: Option<bool>,
    fallback: Option<FallbackName>,
    share: Option<Share>,
    fault: Option<Box<Fault>>,
}

#[derive(Clone, Copy, Debug)]
enum FallbackName {
    Local,
    Allow,
    Deny,
}

#[derive(Clone, Copy, Debug)]
enum Share {
    Full,
    Fair,
}

impl<'a> InlineBody<'a> {
    /// Reads the object that is the next value of `map`.
    pub(super) fn read<A: MapAccess<'a>>(map: &mut A) -> Result<Result<Self, Fault>, A::Error> {
        let mut limit = Self::default();
        let shape = map.next_value_seed(Object(&mut limit))?;
        Ok(limit.unless_faulty(shape))
    }

    /// `shape` holds the value that was found in place of an object, if any.
    pub(super) fn unless_faulty(mut self, shape: Result<(), Value<'_>>) -> Result<Self, Fault> {
        match (shape, self.fault.take()) {
            (Err(value), _) => Err(not_an_object("limit", &value)),
            (Ok(()), Some(fault)) => Err(*fault),
            (Ok(()), None) => Ok(self),
        }
    }

    /// Builds the spec, with `key` as its key attributes.
    pub(super) fn finish(self, key: Vec<String>) -> Result<LimitSpec, Fault> {
        let missing = |field: &str, expected: &'static str| Fault::new(field, "missing", expected);
        let name = self
            .name
            .ok_or_else(|| missing("limit.name", "a name such as \"login\""))?;
        let limit = self.limit.ok_or_else(|| missing("limit.limit", UNITS))?;
        Ok(LimitSpec {
            key,
            shadow: self.shadow.unwrap_or(false),
            fallback: fallback_of(self.fallback, self.share)?,
            ..LimitSpec::new(
                &name,
                Amount::Fixed(limit),
                spec_of(self.algorithm.unwrap_or_default(), self.algorithm_fields)?,
            )
        })
    }

    /// Reads the value of one member.
    fn read_member<A: MapAccess<'a>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<Result<(), Fault>, A::Error> {
        let algorithm_fields = &mut self.algorithm_fields;
        Ok(match name {
            "name" => {
                let name = text("limit.name", map.next_value()?);
                set_once(&mut self.name, "limit.name", name)
            }
            "limit" => {
                let limit = units("limit.limit", &map.next_value()?);
                set_once(&mut self.limit, "limit.limit", limit)
            }
            "algorithm" => {
                let field = "limit.algorithm";
                let named = by_name(
                    field,
                    &map.next_value()?,
                    AlgorithmKind::from_name,
                    ALGORITHM,
                );
                set_once(&mut self.algorithm, field, named)
            }
            "window" => {
                let window = parse_duration("limit.window", &map.next_value()?, WINDOW);
                set_once(&mut algorithm_fields.window, "limit.window", window)
            }
            "calendar" => {
                let unit = calendar(&map.next_value()?);
                set_once(&mut algorithm_fields.calendar, "limit.calendar", unit)
            }
            "time_zone" => {
                let zone = text("limit.time_zone", map.next_value()?).map(Into::into);
                set_once(&mut algorithm_fields.time_zone, "limit.time_zone", zone)
            }
            "slices" => {
                let slices = integer("limit.slices", &map.next_value()?, SLICES);
                set_once(&mut algorithm_fields.slices, "limit.slices", slices)
            }
            "hard" => {
                let hard = boolean("limit.hard", &map.next_value()?);
                set_once(&mut algorithm_fields.hard, "limit.hard", hard)
            }
            "burst" => {
                let burst = units("limit.burst", &map.next_value()?).map(Amount::Fixed);
                set_once(&mut algorithm_fields.burst, "limit.burst", burst)
            }
            "queue" => {
                let queue = units("limit.queue", &map.next_value()?);
                set_once(&mut algorithm_fields.queue, "limit.queue", queue)
            }
            "ttl" => {
                let ttl = parse_duration("limit.ttl", &map.next_value()?, TTL);
                set_once(&mut algorithm_fields.ttl, "limit.ttl", ttl)
            }
            other => return self.read_common_member(other, map),
        })
    }

    /// Reads a member that is independent of the algorithm.
    fn read_common_member<A: MapAccess<'a>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<Result<(), Fault>, A::Error> {
        Ok(match name {
            "shadow" => {
                let shadow = boolean("limit.shadow", &map.next_value()?);
                set_once(&mut self.shadow, "limit.shadow", shadow)
            }
            "fallback" => {
                let named = one_of("limit.fallback", &map.next_value()?, &FALLBACKS, FALLBACK);
                set_once(&mut self.fallback, "limit.fallback", named)
            }
            "share" => {
                let named = one_of("limit.share", &map.next_value()?, &SHARES, SHARE);
                set_once(&mut self.share, "limit.share", named)
            }
            other => {
                map.next_value::<IgnoredAny>()?;
                Err(unknown_field("limit.", other, FIELDS))
            }
        })
    }
}

impl<'a> Members<'a> for InlineBody<'a> {
    fn member<A: MapAccess<'a>>(
        &mut self,
        name: Cow<'a, str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let result = self.read_member(&name, map)?;
        keep_first_fault(&mut self.fault, result);
        Ok(())
    }
}

const FALLBACK: &str = "\"local\", \"allow\" or \"deny\"";
const FALLBACKS: [(&str, FallbackName); 3] = [
    ("local", FallbackName::Local),
    ("allow", FallbackName::Allow),
    ("deny", FallbackName::Deny),
];

const SHARE: &str = "\"full\" or \"fair\"";
const SHARES: [(&str, Share); 2] = [("full", Share::Full), ("fair", Share::Fair)];

fn fallback_of(fallback: Option<FallbackName>, share: Option<Share>) -> Result<Fallback, Fault> {
    match (fallback.unwrap_or(FallbackName::Local), share) {
        (FallbackName::Local, Some(Share::Full) | None) => Ok(Fallback::LocalFull),
        (FallbackName::Local, Some(Share::Fair)) => Ok(Fallback::LocalFair),
        (FallbackName::Allow, None) => Ok(Fallback::Allow),
        (FallbackName::Deny, None) => Ok(Fallback::Deny),
        (FallbackName::Allow | FallbackName::Deny, Some(_)) => {
            let problem = "cannot be combined with this `fallback`";
            Err(Fault::new(
                "limit.share",
                problem,
                "`share` only with \"fallback\": \"local\"",
            ))
        }
    }
}

fn calendar(value: &Value<'_>) -> Result<CalendarUnit, Fault> {
    by_name("limit.calendar", value, CalendarUnit::from_name, CALENDAR)
}

fn parse_duration(field: &str, value: &Value<'_>, expected: &'static str) -> Result<Nanos, Fault> {
    let Value::Text(text) = value else {
        return Err(Fault::new(field, value.describe(), expected));
    };
    duration::parse(text)
        .map_err(|error| Fault::new(field, format!("{}: {error}", value.describe()), expected))
}

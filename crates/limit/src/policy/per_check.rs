//! Builds the rule of a limit that takes its number, its burst or the start of its calendar periods from each check.
//!
//! With `limit = { from = "quota", default = 60, max = 1000 }`, a check with the attribute `quota = 200` is decided
//! against 200, and a check without it against 60. None of these values is part of the key, so usage is kept when they
//! change.
//!
//! A *tier* is a configured value that an attribute such as `plan` selects. A token bucket's burst is the first of
//! these that exists: the check's attribute, the burst of the check's tier, the configured burst, and the limit.

use super::{
    attribute_comparison::Field,
    compile::{self, error},
    tiers::{TierRules, Tiers, ceiling_of_shared},
};
use crate::{
    calendar::{CalendarUnit, PeriodStart, Zone},
    policy::spec::{
        AlgorithmSpec, LimitNumber, LimitOptions, LimitSpec, NumberSource, SpecError, TierNumber,
    },
    request::Attributes,
    rule::{Algorithm, Alignment, Rule},
};

/// What a check may change in a limit's configured rule.
#[derive(Debug)]
pub(super) struct PerCheckRule {
    limit_from: Option<NumberSource>,
    burst_from: Option<NumberSource>,
    /// The burst of each tier. [`Tiers`] maps values to rules, so each burst is the capacity of a placeholder rule.
    burst_tiers: Option<Tiers>,
    /// The configured `burst` or `queue`; `None` if it follows the limit.
    burst_or_queue: Option<u64>,
    default_start: PeriodStart,
    start_from: Option<String>,
    /// The share of the capacity that is reserved for privileged checks, in millionths.
    set_aside: Option<u64>,
    /// The largest capacity that any check can get. Each rule carries it as its [`Rule::ceiling`], so that a check with
    /// a small capacity does not cut off the usage that a larger one has left in the same bucket.
    ceiling: u64,
}

/// An attribute whose value cannot be used.
#[derive(Debug)]
pub(super) struct InvalidValue<'a> {
    attribute: &'a str,
    /// The field of the limit that reads it.
    field: &'static str,
    expected: &'static str,
}

impl InvalidValue<'_> {
    /// The value is left out, because an end user may have written it.
    pub(super) fn in_limit(&self, limit: &str) -> SpecError {
        let Self {
            attribute,
            field,
            expected,
        } = self;
        let wrong = format!(
            "limit `{limit}` takes `{field}` from attribute `{attribute}`, whose value is invalid"
        );
        error(&format!("attributes.{attribute}"), wrong, expected)
    }
}

impl PerCheckRule {
    /// `None` if the limit's rules depend only on its tier.
    pub(super) fn compile(
        spec: &LimitSpec,
        options: &LimitOptions,
    ) -> Result<Option<Box<Self>>, SpecError> {
        let has_start = options.starts.is_some() || options.starts_from.is_some();
        let has_burst = options.burst_from.is_some() || options.burst_tiers.is_some();
        if !has_start && !has_burst && options.limit_from.is_none() {
            return Ok(None);
        }
        let mut compiled = Self {
            limit_from: options.limit_from.clone(),
            burst_from: options.burst_from.clone(),
            burst_tiers: None,
            burst_or_queue: None,
            default_start: PeriodStart::default(),
            start_from: options.starts_from.clone(),
            set_aside: spec.set_aside.as_ref().map(compile::share_of).transpose()?,
            ceiling: 0,
        };
        if let AlgorithmSpec::TokenBucket { burst: size, .. }
        | AlgorithmSpec::LeakyBucket { queue: size, .. } = spec.algorithm
        {
            compiled.burst_or_queue = size;
        }
        if let Some(source) = &options.limit_from {
            let LimitNumber::One(default) = spec.limit else {
                return Err(error(
                    "limit.from",
                    "cannot be combined with tiers",
                    "remove one of the two",
                ));
            };
            check_source("limit", source, default)?;
            compiled.ceiling =
                compile::algorithm_of(&spec.algorithm, source.max, "limit.max")?.capacity();
        }
        if has_burst {
            compiled.compile_burst(spec, options)?;
        }
        // Checks with different rates can then have the same capacity, which needs a special ceiling.
        let has_one_rate =
            compiled.limit_from.is_none() && matches!(spec.limit, LimitNumber::One(_));
        if compiled.burst_or_queue.is_some() && !has_one_rate {
            compiled.ceiling = ceiling_of_shared(compiled.ceiling);
        }
        if has_start {
            compiled.default_start = default_start(spec, options)?;
        }
        Ok(Some(Box::new(compiled)))
    }

    fn compile_burst(&mut self, spec: &LimitSpec, options: &LimitOptions) -> Result<(), SpecError> {
        let AlgorithmSpec::TokenBucket {
            window,
            burst: Some(default),
        } = spec.algorithm
        else {
            return Err(error(
                "burst",
                "has no default",
                "a token bucket with a default burst",
            ));
        };
        if let Some(source) = &options.burst_from {
            check_source("burst", source, default)?;
            self.ceiling = self.ceiling.max(source.max);
        }
        let Some(tiers) = &options.burst_tiers else {
            return Ok(());
        };
        compile::check_tiers("burst", &tiers.attribute, &tiers.values)?;
        let placeholder = |burst: u64| {
            let burst = Some(burst);
            let algorithm =
                compile::algorithm_of(&AlgorithmSpec::TokenBucket { window, burst }, 1, "limit")?;
            Ok::<_, SpecError>(Some(TierRules::new(Rule::new(algorithm), None)))
        };
        let mut values = Vec::new();
        for (value, number) in &tiers.values {
            let TierNumber::Units(burst @ 1..) = *number else {
                let field = format!("burst.values.{value}");
                return Err(error(
                    &field,
                    "is not a burst",
                    "a whole number from 1 to 2^53",
                ));
            };
            self.ceiling = self.ceiling.max(burst);
            values.push((value.clone(), placeholder(burst)?));
        }
        let field = Field::new(&tiers.attribute, &options.rules);
        self.burst_tiers = Some(Tiers::by(field, values, placeholder(default)?));
        Ok(())
    }

    /// The attributes that hold whole numbers.
    pub(super) fn numeric_attributes(&self) -> impl Iterator<Item = &str> {
        self.limit_from
            .iter()
            .chain(&self.burst_from)
            .map(|it| it.attribute.as_str())
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        self.numeric_attributes()
            .chain(self.burst_tiers.iter().filter_map(Tiers::attribute))
            .chain(self.start_from.as_deref())
    }

    /// Applies a check's attributes to `tier`, the configured rule of its tier. The result has one rule for privileged
    /// checks, which may use the reserved share, and one for all others.
    pub(super) fn rules(
        &self,
        tier: &Rule,
        attributes: &Attributes<'_>,
    ) -> Result<TierRules, InvalidValue<'_>> {
        let stated = read_number(self.limit_from.as_ref(), attributes, "limit", 0)?;
        let set = |limit: &mut u64| *limit = stated.unwrap_or(*limit);
        let mut rule = *tier;
        match &mut rule.algorithm {
            Algorithm::SlidingWindow(it) => set(&mut it.limit),
            Algorithm::SlidingLog(it) => set(&mut it.limit),
            Algorithm::Concurrency(it) => set(&mut it.limit),
            Algorithm::FixedWindow(it) => {
                set(&mut it.limit);
                if let Alignment::Calendar(unit, zone) = &mut it.alignment {
                    let start = self.period_start(attributes, *unit, *zone)?;
                    *zone = zone.with_period_start(start);
                }
            }
            Algorithm::TokenBucket(it) => {
                set(&mut it.limit);
                let of_tier = self
                    .burst_tiers
                    .as_ref()
                    .and_then(|it| it.rules(attributes));
                let burst = read_number(self.burst_from.as_ref(), attributes, "burst", 1)?
                    .or_else(|| of_tier.map(|it| it.privileged.capacity()))
                    .or(self.burst_or_queue);
                // A limit of 0 allows no burst.
                it.burst = burst.filter(|_| it.limit > 0).unwrap_or(it.limit);
            }
            Algorithm::LeakyBucket(it) => {
                set(&mut it.limit);
                it.queue = self
                    .burst_or_queue
                    .unwrap_or_else(|| it.limit.saturating_sub(1));
            }
        }
        rule.ceiling = rule.ceiling.max(self.ceiling).max(rule.capacity());
        Ok(TierRules::new(rule, self.set_aside))
    }

    /// The start of the calendar periods that a check states, or else the default.
    #[inline]
    fn period_start(
        &self,
        attributes: &Attributes<'_>,
        unit: CalendarUnit,
        zone: Zone,
    ) -> Result<PeriodStart, InvalidValue<'_>> {
        let name = self.start_from.as_deref();
        let Some((attribute, text)) = name.and_then(|it| Some((it, attributes.value(it)?))) else {
            return Ok(self.default_start);
        };
        PeriodStart::parse(text, unit, zone).map_err(|expected| InvalidValue {
            attribute,
            field: "starts",
            expected,
        })
    }
}

/// The number that a check states, at least `least` and capped at the source's `max`; `None` if it states none.
fn read_number<'a>(
    source: Option<&'a NumberSource>,
    attributes: &Attributes<'_>,
    field: &'static str,
    least: u64,
) -> Result<Option<u64>, InvalidValue<'a>> {
    let Some((source, text)) = source.and_then(|it| Some((it, attributes.value(&it.attribute)?)))
    else {
        return Ok(None);
    };
    // A number too large for `u64` counts as `max`. Text other than digits is rejected below.
    let number = text.parse().unwrap_or(u64::MAX);
    if text.bytes().all(|it| it.is_ascii_digit()) && number >= least {
        return Ok(Some(number.min(source.max)));
    }
    Err(InvalidValue {
        attribute: &source.attribute,
        field,
        expected: if least == 0 {
            "a whole number"
        } else {
            "a whole number above 0"
        },
    })
}

fn check_source(field: &str, source: &NumberSource, default: u64) -> Result<(), SpecError> {
    if source.attribute.is_empty() {
        return Err(error(
            &format!("{field}.from"),
            "is empty",
            "the name of an attribute",
        ));
    }
    let max = format!("{field}.max");
    if source.max < default {
        return Err(error(
            &max,
            "is below `default`",
            "at least as much as `default`",
        ));
    }
    compile::check_units(&max, source.max)
}

fn default_start(spec: &LimitSpec, options: &LimitOptions) -> Result<PeriodStart, SpecError> {
    let not_a_calendar = || {
        let right = "set calendar = \"day\", \"week\", \"month\" or \"year\"";
        error("starts", "needs a calendar window of a day or more", right)
    };
    let AlgorithmSpec::CalendarWindow { unit, time_zone } = &spec.algorithm else {
        return Err(not_a_calendar());
    };
    let (unit, zone) = (*unit, compile::zone_of(time_zone.as_deref())?);
    if unit == CalendarUnit::Hour {
        return Err(not_a_calendar());
    }
    if options.starts_from.as_ref().is_some_and(String::is_empty) {
        return Err(error("starts.from", "is empty", "the name of an attribute"));
    }
    let Some(text) = &options.starts else {
        return Ok(PeriodStart::default());
    };
    PeriodStart::parse(text, unit, zone).map_err(|expected| {
        let problem = format!("{text:?} is not a start of a {}", unit.name());
        error("starts", problem, expected)
    })
}

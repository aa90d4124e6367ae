//! Lets each check state its own limit, token bucket burst or start of calendar periods.
//!
//! With `limit = { from = "quota", default = 60, max = 1000 }`, a check with the attribute `quota = 200` is decided
//! against 200, and a check without it against 60. Both checks use the same counter, so the usage is kept.
//!
//! [`PerCheckRule::compile`] validates these settings once. [`PerCheckRule::resolve`] then builds each check's rule.

use super::{
    tiers::{TierMap, compile_listed},
    validation::{
        compile_algorithm, compile_token_bucket, compile_zone, validate_attribute_name,
        validate_units,
    },
};
use crate::{
    calendar::{CalendarUnit, PeriodStart, TimeZone},
    policy::spec::{
        AlgorithmSpec, BurstTiers, LimitNumber, LimitOptions, LimitSpec, NumberSource, SpecError,
        TierNumber,
    },
    request::{AttributeRules, Attributes},
    rule::{Algorithm, Alignment, Rule, bucket_ceiling},
    units::Nanos,
};

/// What a check may change in a limit's configured rule.
#[derive(Debug)]
pub(super) struct PerCheckRule {
    limit_from: Option<NumberSource>,
    burst_from: Option<NumberSource>,
    /// Bursts that an attribute selects, such as 50 for `plan = pro`.
    burst_tiers: Option<TierMap<u64>>,
    /// The configured `burst` of a token bucket or `queue` of a leaky bucket; `None` if it follows the limit.
    bucket_size: Option<u64>,
    starts_from: Option<String>,
    default_start: PeriodStart,
    /// A bucket forgets usage when its rule's `ceiling` falls. So every check gets at least this ceiling, which is high
    /// enough for the largest numbers that any check can state.
    ceiling: u64,
}

impl PerCheckRule {
    /// `None` if a check can change nothing.
    pub(super) fn compile(
        spec: &LimitSpec,
        options: &LimitOptions,
    ) -> Result<Option<Box<Self>>, SpecError> {
        let has_start = options.starts.is_some() || options.starts_from.is_some();
        let has_burst = options.burst_from.is_some() || options.burst_tiers.is_some();
        if !has_start && !has_burst && options.limit_from.is_none() {
            return Ok(None);
        }
        let capacity_at_max_limit = match &options.limit_from {
            Some(source) => compile_max_limit(spec, source)?.capacity(),
            None => 0,
        };
        let bursts = if has_burst {
            Bursts::compile(spec, options)?
        } else {
            Bursts::default()
        };
        let default_start = if has_start {
            compile_default_start(spec, options)?
        } else {
            PeriodStart::default()
        };

        let bucket_size = configured_bucket_size(&spec.algorithm);
        let largest_capacity = capacity_at_max_limit.max(bursts.largest);
        let limit_varies =
            options.limit_from.is_some() || !matches!(spec.limit, LimitNumber::One(_));
        // With `burst = 100`, checks that state limits of 60 and 600 get the same capacity at different rates.
        let has_several_rates = bucket_size.is_some() && limit_varies;
        Ok(Some(Box::new(Self {
            limit_from: options.limit_from.clone(),
            burst_from: options.burst_from.clone(),
            burst_tiers: bursts.tiers,
            bucket_size,
            starts_from: options.starts_from.clone(),
            default_start,
            ceiling: bucket_ceiling::for_largest_capacity(largest_capacity, has_several_rates),
        })))
    }

    /// The attributes that hold whole numbers.
    pub(super) fn numeric_attributes(&self) -> impl Iterator<Item = &str> {
        let sources = self.limit_from.iter().chain(&self.burst_from);
        sources.map(|source| source.attribute.as_str())
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        self.numeric_attributes()
            .chain(self.burst_tiers.as_ref().map(TierMap::attribute))
            .chain(self.starts_from.as_deref())
    }

    pub(super) fn start_attribute(&self) -> Option<&str> {
        self.starts_from.as_deref()
    }

    /// The attributes that set the number or the burst. An override replaces the number.
    pub(super) fn size_attributes(&self, is_overridden: bool) -> impl Iterator<Item = &str> {
        let sources = self.limit_from.iter().filter(move |_| !is_overridden);
        let sources = sources.chain(&self.burst_from);
        sources
            .map(|source| source.attribute.as_str())
            .chain(self.burst_tiers.as_ref().map(TierMap::attribute))
    }

    /// The `configured` rule with the values that a check states.
    pub(super) fn resolve(
        &self,
        configured: &Rule,
        attributes: &Attributes<'_>,
    ) -> Result<Rule, InvalidValue<'_>> {
        let mut rule = *configured;
        if let Some(source) = &self.limit_from
            && let Some(limit) = Setting::Limit.read(source, attributes)?
        {
            set_limit(&mut rule.algorithm, limit);
        }
        match &mut rule.algorithm {
            Algorithm::FixedWindow(window) => {
                if let Alignment::Calendar(unit, zone) = &mut window.alignment {
                    let start = self.period_start(attributes, *unit, *zone)?;
                    *zone = zone.with_period_start(start);
                }
            }
            Algorithm::TokenBucket(bucket) => {
                let burst = self.burst(attributes)?.unwrap_or(bucket.limit);
                // A limit of 0 allows no burst.
                bucket.burst = if bucket.limit == 0 { 0 } else { burst };
            }
            Algorithm::LeakyBucket(bucket) => {
                let default_queue = bucket.limit.saturating_sub(1);
                bucket.queue = self.bucket_size.unwrap_or(default_queue);
            }
            Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => {}
        }
        let ceiling = rule.algorithm.ceiling().max(self.ceiling);
        rule.algorithm = rule.algorithm.with_ceiling(ceiling.max(rule.capacity()));
        Ok(rule)
    }

    /// The burst that the check states, or else that of its tier, or else the configured one.
    #[inline]
    fn burst(&self, attributes: &Attributes<'_>) -> Result<Option<u64>, InvalidValue<'_>> {
        if let Some(source) = &self.burst_from
            && let Some(stated) = Setting::Burst.read(source, attributes)?
        {
            return Ok(Some(stated));
        }
        Ok(match (&self.burst_tiers, self.bucket_size) {
            (Some(tiers), Some(default)) => Some(tiers.find_lowest(attributes, default)),
            (Some(tiers), None) => tiers.find(attributes).copied(),
            (None, default) => default,
        })
    }

    /// The start of the calendar periods that a check states, or else the default.
    #[inline]
    fn period_start(
        &self,
        attributes: &Attributes<'_>,
        unit: CalendarUnit,
        zone: TimeZone,
    ) -> Result<PeriodStart, InvalidValue<'_>> {
        if let Some(attribute) = &self.starts_from
            && let Some(text) = attributes.value(attribute)
        {
            let invalid = |expected| InvalidValue {
                attribute,
                field: "starts",
                expected,
                unlimited_as: None,
            };
            return PeriodStart::parse(text, unit, zone).map_err(invalid);
        }
        Ok(self.default_start)
    }
}

/// Changes an algorithm's limit, and none of its other numbers.
pub(super) const fn set_limit(algorithm: &mut Algorithm, limit: u64) {
    match algorithm {
        Algorithm::SlidingWindow(it) => it.limit = limit,
        Algorithm::SlidingLog(it) => it.limit = limit,
        Algorithm::FixedWindow(it) => it.limit = limit,
        Algorithm::TokenBucket(it) => it.limit = limit,
        Algorithm::LeakyBucket(it) => it.limit = limit,
        Algorithm::Concurrency(it) => it.limit = limit,
    }
}

/// A number of the rule that a check can state.
#[derive(Clone, Copy)]
enum Setting {
    Limit,
    Burst,
}

impl Setting {
    /// The number that a check states, capped at the source's `max`; `None` if it states none.
    fn read<'a>(
        self,
        source: &'a NumberSource,
        attributes: &Attributes<'_>,
    ) -> Result<Option<u64>, InvalidValue<'a>> {
        let Some(text) = attributes.value(&source.attribute) else {
            return Ok(None);
        };
        let (field, least, expected) = match self {
            Self::Limit => ("limit", 0, "a whole number"),
            Self::Burst => ("burst", 1, "a whole number above 0"),
        };
        let is_number = text.bytes().all(|it| it.is_ascii_digit());
        // A number too large for `u64` counts as `max`.
        let number = text.parse().unwrap_or(u64::MAX);
        if !is_number || number < least {
            return Err(InvalidValue {
                attribute: &source.attribute,
                field,
                expected,
                unlimited_as: unlimited_spelling(text),
            });
        }
        Ok(Some(number.min(source.max)))
    }
}

/// The value, if it is a usual way to write "no limit". A check cannot lift its own limit, because `max` must hold for
/// any value. The error therefore tells the caller how the policy can allow it.
fn unlimited_spelling(text: &str) -> Option<&'static str> {
    const SPELLINGS: [&str; 6] = [
        "unlimited",
        "Unlimited",
        "UNLIMITED",
        "Infinity",
        "inf",
        "-1",
    ];
    SPELLINGS.into_iter().find(|it| *it == text)
}

/// An attribute whose value cannot be used.
#[derive(Debug)]
pub(super) struct InvalidValue<'a> {
    attribute: &'a str,
    /// The field of the limit that reads it.
    field: &'static str,
    expected: &'static str,
    /// The value, if it means "no limit".
    unlimited_as: Option<&'static str>,
}

impl InvalidValue<'_> {
    /// The error for the caller. It leaves out any other value than a known word, because an end user may have written that.
    pub(super) fn to_error(&self, limit: &str) -> SpecError {
        let Self {
            attribute,
            field,
            expected,
            unlimited_as,
        } = self;
        let problem = format!(
            "limit `{limit}` takes `{field}` from attribute `{attribute}`, whose value is invalid"
        );
        let advice = unlimited_as.map(|value| {
            format!(
                "{expected}; to make this value unlimited, add except = {{ '{attribute}' = '{value}' }} to the limit"
            )
        });
        SpecError::in_attribute(attribute, problem, advice.as_deref().unwrap_or(expected))
    }
}

/// The compiled `burst.from` and `burst.by` settings.
#[derive(Default)]
struct Bursts {
    tiers: Option<TierMap<u64>>,
    /// The largest burst that a check can state or select.
    largest: u64,
}

impl Bursts {
    fn compile(spec: &LimitSpec, options: &LimitOptions) -> Result<Self, SpecError> {
        let AlgorithmSpec::TokenBucket {
            window,
            burst: Some(default),
        } = spec.algorithm
        else {
            let expected = "a token bucket with a default burst";
            return Err(SpecError::new("burst", "has no default", expected));
        };
        let mut bursts = Self::default();
        if let Some(source) = &options.burst_from {
            validate_source("burst", source, default)?;
            bursts.largest = source.max;
        }
        if let Some(tiers) = &options.burst_tiers {
            bursts.add_tiers(tiers, window, &options.rules)?;
            // The default is the tier of all unlisted values, so it must pass the same test as the others.
            validate_burst(window, default)?;
        }
        Ok(bursts)
    }

    fn add_tiers(
        &mut self,
        tiers: &BurstTiers,
        window: Nanos,
        rules: &AttributeRules,
    ) -> Result<(), SpecError> {
        let listed = compile_listed("burst", &tiers.attribute, &tiers.values, |field, number| {
            let TierNumber::Units(burst @ 1..) = number else {
                let expected = "a whole number from 1 to 2^53";
                return Err(SpecError::new(field, "is not a burst", expected));
            };
            validate_burst(window, burst)?;
            self.largest = self.largest.max(burst);
            Ok(burst)
        })?;
        self.tiers = Some(TierMap::new(&tiers.attribute, rules, listed));
        Ok(())
    }
}

/// A burst is valid if a bucket with a positive limit can have it.
fn validate_burst(window: Nanos, burst: u64) -> Result<(), SpecError> {
    compile_token_bucket(1, window, Some(burst)).map(drop)
}

const fn configured_bucket_size(algorithm: &AlgorithmSpec) -> Option<u64> {
    match algorithm {
        AlgorithmSpec::TokenBucket { burst, .. } => *burst,
        AlgorithmSpec::LeakyBucket { queue, .. } => *queue,
        AlgorithmSpec::SlidingWindow { .. }
        | AlgorithmSpec::SlidingLog { .. }
        | AlgorithmSpec::FixedWindow { .. }
        | AlgorithmSpec::CalendarWindow { .. }
        | AlgorithmSpec::Concurrency { .. } => None,
    }
}

/// Validates `limit.from`, and returns the algorithm with the largest limit that a check can state.
fn compile_max_limit(spec: &LimitSpec, source: &NumberSource) -> Result<Algorithm, SpecError> {
    let LimitNumber::One(default) = spec.limit else {
        return Err(SpecError::new(
            "limit.from",
            "cannot be combined with tiers",
            "remove one of the two",
        ));
    };
    validate_source("limit", source, default)?;
    compile_algorithm(&spec.algorithm, source.max, "limit.max")
}

fn validate_source(field: &str, source: &NumberSource, default: u64) -> Result<(), SpecError> {
    validate_attribute_name(&format!("{field}.from"), &source.attribute)?;
    let max = format!("{field}.max");
    if source.max < default {
        let expected = "at least as much as `default`";
        return Err(SpecError::new(&max, "is below `default`", expected));
    }
    validate_units(&max, source.max)
}

fn compile_default_start(
    spec: &LimitSpec,
    options: &LimitOptions,
) -> Result<PeriodStart, SpecError> {
    let not_a_calendar = || {
        let expected = "set calendar = \"day\", \"week\", \"month\" or \"year\"";
        SpecError::new(
            "starts",
            "needs a calendar window of a day or more",
            expected,
        )
    };
    let AlgorithmSpec::CalendarWindow { unit, time_zone } = &spec.algorithm else {
        return Err(not_a_calendar());
    };
    let (unit, zone) = (*unit, compile_zone(time_zone.as_deref())?);
    if unit == CalendarUnit::Hour {
        return Err(not_a_calendar());
    }
    if let Some(attribute) = &options.starts_from {
        validate_attribute_name("starts.from", attribute)?;
    }
    let Some(text) = &options.starts else {
        return Ok(PeriodStart::default());
    };
    PeriodStart::parse(text, unit, zone).map_err(|expected| {
        let problem = format!("{text:?} is not a start of a {}", unit.name());
        SpecError::new("starts", problem, expected)
    })
}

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
        AlgorithmSpec, Amount, AmountSource, LimitSpec, SpecError, StartSpec, TierNumber, TierTable,
    },
    request::{AttributeRules, Attributes},
    rule::{Algorithm, Alignment, Rule, bucket_ceiling},
    units::Nanos,
};

/// What a check may change in a limit's configured rule.
#[derive(Debug)]
pub(super) struct PerCheckRule {
    limit_from: Option<AmountSource>,
    burst_from: Option<AmountSource>,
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
    pub(super) fn compile(spec: &LimitSpec) -> Result<Option<Box<Self>>, SpecError> {
        let limit_from = spec.limit.source();
        let burst = spec.algorithm.burst();
        let has_start = spec.starts != StartSpec::default();
        let burst_varies = !matches!(burst, None | Some(Amount::Fixed(_)));
        if !has_start && !burst_varies && limit_from.is_none() {
            return Ok(None);
        }
        let capacity_at_max_limit = match limit_from {
            Some(source) => {
                validate_source("limit", source)?;
                compile_algorithm(&spec.algorithm, source.max, "limit.max")?.capacity()
            }
            None => 0,
        };
        let bursts = Bursts::compile(spec)?;
        let default_start = if has_start {
            compile_default_start(spec)?
        } else {
            PeriodStart::default()
        };

        let bucket_size = configured_bucket_size(&spec.algorithm);
        let largest_capacity = capacity_at_max_limit.max(bursts.largest);
        let limit_varies = !matches!(spec.limit, Amount::Fixed(_));
        // With `burst = 100`, checks that state limits of 60 and 600 get the same capacity at different rates.
        let has_several_rates = bucket_size.is_some() && limit_varies;
        Ok(Some(Box::new(Self {
            limit_from: limit_from.cloned(),
            burst_from: burst.and_then(Amount::source).cloned(),
            burst_tiers: bursts.tiers,
            bucket_size,
            starts_from: spec.starts.attribute.clone(),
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
        source: &'a AmountSource,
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
    fn compile(spec: &LimitSpec) -> Result<Self, SpecError> {
        let AlgorithmSpec::TokenBucket {
            window,
            burst: Some(burst),
        } = &spec.algorithm
        else {
            return Ok(Self::default());
        };
        match burst {
            Amount::Fixed(_) => Ok(Self::default()),
            Amount::FromAttribute(source) => {
                validate_source("burst", source)?;
                Ok(Self {
                    tiers: None,
                    largest: source.max,
                })
            }
            Amount::Tiered(table) => Self::of_tiers(table, *window, &spec.attribute_rules),
            Amount::Unlimited => Err(not_a_burst("burst")),
        }
    }

    fn of_tiers(
        table: &TierTable,
        window: Nanos,
        rules: &AttributeRules,
    ) -> Result<Self, SpecError> {
        let default = table
            .default
            .units()
            .ok_or_else(|| not_a_burst("burst.default"))?;
        let listed = compile_listed("burst", table, |field, number| {
            let TierNumber::Units(burst @ 1..) = number else {
                return Err(not_a_burst(field));
            };
            validate_burst(window, burst).map(|()| burst)
        })?;
        // The default is the tier of all unlisted values, so it must pass the same test as the others.
        validate_burst(window, default)?;
        Ok(Self {
            largest: listed.iter().map(|(_, burst)| *burst).max().unwrap_or(0),
            tiers: Some(TierMap::new(&table.attribute, rules, listed)),
        })
    }
}

fn not_a_burst(field: &str) -> SpecError {
    SpecError::new(field, "is not a burst", "a whole number from 1 to 2^53")
}

/// A burst is valid if a bucket with a positive limit can have it.
fn validate_burst(window: Nanos, burst: u64) -> Result<(), SpecError> {
    compile_token_bucket(1, window, Some(burst)).map(drop)
}

fn configured_bucket_size(algorithm: &AlgorithmSpec) -> Option<u64> {
    match algorithm {
        AlgorithmSpec::TokenBucket { burst, .. } => burst.as_ref()?.default_units(),
        AlgorithmSpec::LeakyBucket { queue, .. } => *queue,
        AlgorithmSpec::SlidingWindow { .. }
        | AlgorithmSpec::SlidingLog { .. }
        | AlgorithmSpec::FixedWindow { .. }
        | AlgorithmSpec::CalendarWindow { .. }
        | AlgorithmSpec::Concurrency { .. } => None,
    }
}

fn validate_source(field: &str, source: &AmountSource) -> Result<(), SpecError> {
    validate_attribute_name(&format!("{field}.from"), &source.attribute)?;
    let max = format!("{field}.max");
    if source.max < source.default {
        let expected = "at least as much as `default`";
        return Err(SpecError::new(&max, "is below `default`", expected));
    }
    validate_units(&max, source.max)
}

fn compile_default_start(spec: &LimitSpec) -> Result<PeriodStart, SpecError> {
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
    if let Some(attribute) = &spec.starts.attribute {
        validate_attribute_name("starts.from", attribute)?;
    }
    let Some(text) = &spec.starts.default else {
        return Ok(PeriodStart::default());
    };
    PeriodStart::parse(text, unit, zone).map_err(|expected| {
        let problem = format!("{text:?} is not a start of a {}", unit.name());
        SpecError::new("starts", problem, expected)
    })
}

//! Validates a [`LimitSpec`], fills in its defaults and compiles it into rules. Every bound on a spec is checked here.
//!
//! Each *tier* (a number that an attribute selects, such as 60 for `plan = free`) gets two rules. `set_aside` reserves
//! a share of the capacity for listed callers. Their *privileged* rule has the full capacity, and the rule for all
//! other callers lacks that share. The first error is returned, and names the field as it is written in a policy file.

use std::collections::HashSet;

use super::tiers::{MILLION, TierRules, Tiers};
use crate::{
    calendar::Zone,
    policy::{
        attribute_comparison::Field,
        spec::{
            AlgorithmSpec, BanSpec, CostSource, Counted, LimitNumber, LimitOptions, LimitSpec,
            SetAsideSpec, SpecError, TierNumber,
        },
    },
    rule::{
        Algorithm, Alignment, Ban, Concurrency, Enforcement, FixedWindow, LeakyBucket,
        MAX_ESCALATION, MAX_LOG_LIMIT, MAX_SLICES, OldestSlice, Rule, SlidingLog, SlidingWindow,
        TokenBucket,
    },
    units::{MAX_UNITS, Nanos, Window},
};

pub(super) const MAX_KEY_ATTRIBUTES: usize = 16;
/// The maximum number of values in `limit.values` or `set_aside.values`.
const MAX_VALUES: usize = 1024;
const DEFAULT_LONGEST_BAN: Nanos = Nanos::from_millis(24 * 3600 * 1000);

pub(super) fn tiers_of(spec: &LimitSpec, options: &LimitOptions) -> Result<Tiers, SpecError> {
    let compiler = TierCompiler {
        algorithm: &spec.algorithm,
        ban: spec.ban.as_ref().map(ban_of).transpose()?,
        share: spec.set_aside.as_ref().map(share_of).transpose()?,
        enforcement: if spec.shadow {
            Enforcement::Shadow
        } else {
            Enforcement::Enforced
        },
    };
    check_options(spec, options)?;
    match &spec.limit {
        LimitNumber::One(limit) => Ok(Tiers::One(compiler.rules(*limit, "limit")?)),
        LimitNumber::Unlimited => {
            // Validate the other parameters anyway: they apply again once `unlimited` is removed.
            compiler.rules(1, "limit")?;
            Ok(Tiers::Exempt)
        }
        LimitNumber::By {
            attribute,
            values,
            default,
        } => {
            check_tiers("limit", attribute, values)?;
            let mut tiers = Vec::with_capacity(values.len());
            for (value, number) in values {
                let rules = compiler.tier(*number, &format!("limit.values.{value}"))?;
                tiers.push((value.clone(), rules));
            }
            Ok(Tiers::by(
                Field::new(attribute, &options.rules),
                tiers,
                compiler.tier(*default, "limit.default")?,
            ))
        }
    }
}

pub(super) fn check_tiers(
    field: &str,
    attribute: &str,
    values: &[(String, TierNumber)],
) -> Result<(), SpecError> {
    if attribute.is_empty() {
        return Err(error(
            &format!("{field}.by"),
            "is empty",
            "the name of an attribute",
        ));
    }
    let field = format!("{field}.values");
    if values.len() > MAX_VALUES {
        return Err(error(&field, "too many values", "at most 1024"));
    }
    let mut known = HashSet::new();
    match values.iter().find(|(value, _)| !known.insert(value)) {
        Some((duplicate, _)) => Err(error(
            &field,
            format!("{duplicate:?} appears twice"),
            "each value once",
        )),
        None => Ok(()),
    }
}

/// The rule of the counter that bans a key for its refusals; `None` if the limit has no such ban.
///
/// With `ban.after = 10`, the result is a sliding log of 10. Each refusal is recorded in it like a failure that a
/// client reports, and filling it starts the ban. A ban belongs to the key and not to a rule, so the limit itself then
/// refuses.
pub(super) fn refusal_rule(
    tiers: &Tiers,
    options: &LimitOptions,
) -> Result<Option<Rule>, SpecError> {
    // Any tier will do, because only the window and the ban are used.
    let rule = tiers.representative().map(|rules| rules.privileged);
    let Some((after, rule)) = options.ban_after.zip(rule) else {
        return Ok(None);
    };
    if !(1..=MAX_LOG_LIMIT).contains(&after) {
        return Err(error(
            "ban.after",
            format!("{after} is out of range"),
            "from 1 to 10000",
        ));
    }
    let within = window_of(
        "ban.within",
        options.ban_within.unwrap_or_else(|| rule.window().span()),
    )?;
    // Starting a ban deletes the counters with this rule's algorithm and window. If the limit is a
    // sliding log of the same window, that would include its charges. One more nanosecond avoids that.
    let window = Window::new(within.span().saturating_add(Nanos::new(1))).unwrap_or(within);
    let log = SlidingLog {
        limit: after,
        window,
    };
    Ok(Some(Rule {
        ban: rule.ban,
        ..Rule::new(Algorithm::SlidingLog(log))
    }))
}

/// Builds a tier's rules from the settings that all tiers of a limit share.
struct TierCompiler<'a> {
    algorithm: &'a AlgorithmSpec,
    ban: Option<Ban>,
    share: Option<u64>,
    enforcement: Enforcement,
}

impl TierCompiler<'_> {
    fn tier(&self, number: TierNumber, field: &str) -> Result<Option<TierRules>, SpecError> {
        match number {
            TierNumber::Units(limit) => self.rules(limit, field).map(Some),
            TierNumber::Unlimited => Ok(None),
        }
    }

    fn rules(&self, limit: u64, field: &str) -> Result<TierRules, SpecError> {
        let algorithm = algorithm_of(self.algorithm, limit, field)?;
        let rule = Rule {
            algorithm,
            set_aside: 0,
            enforcement: self.enforcement,
            ban: self.ban,
            // `Tiers::by` raises this to the largest capacity of all tiers.
            ceiling: algorithm.capacity(),
        };
        Ok(TierRules::new(rule, self.share))
    }
}

/// A rule with an override's number as its limit, and nothing set aside. A burst or queue of the default size follows
/// the limit. One of another size is kept, except that a limit of 0 has no burst.
/// `ceiling`, the most that a bucket may hold, never falls, so the bucket keeps its level.
pub(super) fn renumbered(rule: &Rule, limit: u64) -> Result<Rule, SpecError> {
    const FIELD: &str = "value";
    check_units(FIELD, limit)?;
    let mut algorithm = rule.algorithm;
    match &mut algorithm {
        Algorithm::SlidingWindow(it) => it.limit = limit,
        Algorithm::FixedWindow(it) => it.limit = limit,
        Algorithm::SlidingLog(it) => {
            it.limit =
                check_log_limit(FIELD, limit, "a sliding log keeps an entry for each check")?;
        }
        Algorithm::Concurrency(it) => {
            it.limit = check_log_limit(FIELD, limit, "each permit is kept")?;
        }
        Algorithm::TokenBucket(it) => {
            if it.burst == it.limit || limit == 0 {
                it.burst = limit;
            }
            it.limit = limit;
        }
        Algorithm::LeakyBucket(it) => {
            if it.queue == it.limit.saturating_sub(1) {
                it.queue = limit.saturating_sub(1);
            }
            it.limit = limit;
        }
    }
    Ok(Rule {
        algorithm,
        set_aside: 0,
        ceiling: rule.ceiling.max(algorithm.capacity()),
        ..*rule
    })
}

pub(super) fn algorithm_of(
    spec: &AlgorithmSpec,
    limit: u64,
    field: &str,
) -> Result<Algorithm, SpecError> {
    check_units(field, limit)?;
    Ok(match spec {
        AlgorithmSpec::SlidingWindow {
            window,
            slices,
            hard,
        } => sliding_window(limit, *window, *slices, *hard)?,
        AlgorithmSpec::SlidingLog { window } => Algorithm::SlidingLog(SlidingLog {
            limit: check_log_limit(field, limit, "a sliding log keeps an entry for each check")?,
            window: window_of("window", *window)?,
        }),
        AlgorithmSpec::FixedWindow { window } => Algorithm::FixedWindow(FixedWindow {
            limit,
            alignment: Alignment::Epoch(window_of("window", *window)?),
        }),
        AlgorithmSpec::CalendarWindow { unit, time_zone } => Algorithm::FixedWindow(FixedWindow {
            limit,
            alignment: Alignment::Calendar(*unit, zone_of(time_zone.as_deref())?),
        }),
        AlgorithmSpec::TokenBucket { window, burst } => token_bucket(limit, *window, *burst)?,
        AlgorithmSpec::LeakyBucket { window, queue } => {
            let queue = queue.unwrap_or(limit.saturating_sub(1));
            if queue >= MAX_UNITS {
                return Err(error(
                    "queue",
                    format!("{queue} is too large"),
                    "below 2^53",
                ));
            }
            Algorithm::LeakyBucket(LeakyBucket {
                limit,
                window: window_of("window", *window)?,
                queue,
            })
        }
        AlgorithmSpec::Concurrency { ttl } => Algorithm::Concurrency(Concurrency {
            limit: check_log_limit(field, limit, "each permit is kept")?,
            ttl: window_of("ttl", *ttl)?,
        }),
    })
}

fn sliding_window(
    limit: u64,
    window: Nanos,
    slices: u64,
    hard: bool,
) -> Result<Algorithm, SpecError> {
    let window = window_of("window", window)?;
    let slices = u8::try_from(slices)
        .ok()
        .filter(|slices| (1..=MAX_SLICES).contains(slices));
    let Some(slices) = slices else {
        let right = "a whole number from 1 to 60";
        return Err(error("slices", "out of range", right));
    };
    if hard && slices < 2 {
        let wrong = "needs at least two slices";
        return Err(error("hard", wrong, "set slices = 2 or more"));
    }
    let oldest = if hard {
        OldestSlice::Full
    } else {
        OldestSlice::Weighted
    };
    Ok(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window,
        slices,
        oldest,
    }))
}

fn token_bucket(limit: u64, window: Nanos, burst: Option<u64>) -> Result<Algorithm, SpecError> {
    let burst = match (limit, burst) {
        // A limit of 0 blocks every check, so it allows no burst either.
        (0, _) => 0,
        (_, None) => limit,
        (_, Some(0)) => return Err(error("burst", "is 0", "at least 1; to block set limit = 0")),
        (_, Some(burst)) => burst,
    };
    check_units("burst", burst)?;
    Ok(Algorithm::TokenBucket(TokenBucket {
        limit,
        window: window_of("window", window)?,
        burst,
    }))
}

pub(super) fn zone_of(name: Option<&str>) -> Result<Zone, SpecError> {
    let Some(name) = name else {
        return Ok(Zone::utc());
    };
    Zone::named(name).ok_or_else(|| {
        let wrong = format!("{name:?} is not a time zone");
        error("time_zone", wrong, "a name such as \"Europe/Berlin\"")
    })
}

pub(super) fn check_units(field: &str, units: u64) -> Result<(), SpecError> {
    if units > MAX_UNITS {
        return Err(error(
            field,
            format!("{units} is too large"),
            "at most 2^53",
        ));
    }
    Ok(())
}

fn check_log_limit(field: &str, limit: u64, why: &str) -> Result<u64, SpecError> {
    if limit > MAX_LOG_LIMIT {
        let wrong = format!("{limit} is too large: {why}");
        return Err(error(field, wrong, "at most 10000"));
    }
    Ok(limit)
}

fn window_of(field: &str, window: Nanos) -> Result<Window, SpecError> {
    Window::new(window).ok_or_else(|| {
        let wrong = format!("{} ns is out of range", window.as_nanos());
        error(field, wrong, "from 1ms to 3660d")
    })
}

/// Validates the settings that do not depend on the tier, and their combinations.
fn check_options(spec: &LimitSpec, options: &LimitOptions) -> Result<(), SpecError> {
    match (&spec.ban, options.ban_after) {
        (Some(_), None) if spec.count == Counted::Requests => {
            let right =
                "set count = \"failures\", or add after = 10 to ban after that many refusals";
            return Err(error("ban", "requires a limit that counts failures", right));
        }
        (_, None) if options.ban_within.is_some() => {
            return Err(error("ban.within", "requires `after`", "add after = 10"));
        }
        (None, Some(_)) => return Err(error("ban.for", "is missing", "write for = \"1h\"")),
        (Some(_), _) | (None, None) => {}
    }
    if let Some(prefix) = options.ipv4_prefix.filter(|it| !(1..=32).contains(it)) {
        return Err(error(
            "ipv4_prefix",
            format!("{prefix} is out of range"),
            "from 1 to 32",
        ));
    }
    let is_concurrency = matches!(spec.algorithm, AlgorithmSpec::Concurrency { .. });
    if is_concurrency && spec.count == Counted::Failures {
        let right = "another algorithm, or count = \"requests\"";
        return Err(error(
            "count",
            "a concurrency limit cannot count failures",
            right,
        ));
    }
    if let CostSource::Attribute(name) = &spec.cost
        && name.is_empty()
    {
        return Err(error("cost", "is empty", "the name of an attribute"));
    }
    if !(1..=128).contains(&spec.ipv6_prefix) {
        let wrong = format!("{} is out of range", spec.ipv6_prefix);
        return Err(error("ipv6_prefix", wrong, "from 1 to 128"));
    }
    Ok(())
}

#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::float_arithmetic,
    reason = "converts a factor between 1 and 1000 to thousandths"
)]
fn ban_of(spec: &BanSpec) -> Result<Ban, SpecError> {
    window_of("ban.for", spec.length)?;
    let longest = spec
        .longest
        .unwrap_or_else(|| DEFAULT_LONGEST_BAN.max(spec.length));
    window_of("ban.max", longest)?;
    if longest < spec.length {
        return Err(error(
            "ban.max",
            "is shorter than `for`",
            "at least as long as `for`",
        ));
    }
    if !(1.0..=1000.0).contains(&spec.escalate) {
        let wrong = format!("{} is out of range", spec.escalate);
        return Err(error("ban.escalate", wrong, "from 1 to 1000"));
    }
    let escalation = (spec.escalate * 1000.0).round() as u32;
    Ok(Ban {
        length: spec.length,
        escalation: escalation.clamp(1000, MAX_ESCALATION),
        longest,
    })
}

#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    clippy::float_arithmetic,
    reason = "converts a share between 0 and 1 to millionths"
)]
pub(super) fn share_of(spec: &SetAsideSpec) -> Result<u64, SpecError> {
    if spec.attribute.is_empty() {
        return Err(error(
            "set_aside.by",
            "is empty",
            "the name of an attribute",
        ));
    }
    if spec.values.is_empty() || spec.values.len() > MAX_VALUES {
        return Err(error(
            "set_aside.values",
            "is empty or too long",
            "from 1 to 1024 values",
        ));
    }
    if !(spec.share > 0.0 && spec.share <= 1.0) {
        let wrong = format!("{} is out of range", spec.share);
        return Err(error("set_aside.share", wrong, "above 0 and at most 1"));
    }
    let parts = (spec.share * MILLION as f64).round() as u64;
    Ok(parts.clamp(1, MILLION))
}

pub(super) fn check_name(field: &str, name: &str) -> Result<(), SpecError> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if (1..=64).contains(&name.len()) && name.bytes().all(legal) {
        return Ok(());
    }
    let right = "1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'";
    Err(error(field, format!("{name:?} is not a name"), right))
}

pub(super) fn check_key(key: &[String]) -> Result<(), SpecError> {
    if key.len() > MAX_KEY_ATTRIBUTES {
        return Err(error("key", "too many attributes", "at most 16"));
    }
    if key.iter().any(String::is_empty) {
        return Err(error(
            "key",
            "an attribute has no name",
            "names of attributes",
        ));
    }
    let duplicate = key
        .iter()
        .enumerate()
        .find(|(at, name)| key.iter().take(*at).any(|k| k == *name));
    match duplicate {
        Some((_, name)) => Err(error(
            "key",
            format!("{name:?} appears twice"),
            "each name once",
        )),
        None => Ok(()),
    }
}

pub(super) fn error(field: &str, wrong: impl Into<String>, right: &str) -> SpecError {
    SpecError {
        field: field.to_owned(),
        wrong: wrong.into(),
        right: right.to_owned(),
    }
}

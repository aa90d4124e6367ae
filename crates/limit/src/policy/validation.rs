//! Validates the settings of a policy file: their defaults, their bounds, and the combinations that are errors.
//!
//! A `compile_*` function returns the validated form of a setting, and a `validate_*` function only checks it. The
//! first error is returned, and names the field as it is written in a policy file.

use crate::{
    calendar::TimeZone,
    lease::DEFAULT_PERMIT_TTL,
    policy::{
        Policy,
        spec::{AlgorithmSpec, Amount, BanSpec, CostSpec, Counted, LimitSpec, SpecError},
    },
    rule::{
        Algorithm, Alignment, Ban, Concurrency, FixedWindow, LeakyBucket, MAX_ESCALATION,
        MAX_LOG_LIMIT, MAX_SLICES, SlidingLog, SlidingWindow, TokenBucket,
    },
    units::{MAX_UNITS, Nanos, Window},
};

/// The policy of a check that names none.
pub const DEFAULT_POLICY: &str = "default";
/// The policy that the proxy recipes of 0.11.0 check.
pub const RECIPE_POLICY: &str = "api";
/// The default number of slices in a sliding window.
pub const DEFAULT_SLICES: u64 = 10;
/// The maximum number of limits in a policy.
pub const MAX_LIMITS_PER_POLICY: usize = 64;
pub(super) const MAX_KEY_ATTRIBUTES: usize = 16;
const DEFAULT_LONGEST_BAN: Nanos = Nanos::from_millis(24 * 3600 * 1000);

pub(super) fn validate_attribute_name(field: &str, name: &str) -> Result<(), SpecError> {
    if name.is_empty() {
        let expected = "the name of an attribute";
        return Err(SpecError::new(field, "is empty", expected));
    }
    Ok(())
}

/// `field` names the setting that `limit` comes from.
pub(super) fn compile_algorithm(
    spec: &AlgorithmSpec,
    limit: u64,
    field: &str,
) -> Result<Algorithm, SpecError> {
    validate_units(field, limit)?;
    Ok(match spec {
        AlgorithmSpec::SlidingWindow { window, slices } => {
            compile_sliding_window(limit, *window, *slices)?
        }
        AlgorithmSpec::SlidingLog { window } => {
            validate_log_limit(field, limit)?;
            let window = compile_window("window", *window)?;
            Algorithm::SlidingLog(SlidingLog { limit, window })
        }
        AlgorithmSpec::FixedWindow { window } => Algorithm::FixedWindow(FixedWindow::new(
            limit,
            Alignment::Epoch(compile_window("window", *window)?),
        )),
        AlgorithmSpec::CalendarWindow { unit, time_zone } => {
            Algorithm::FixedWindow(FixedWindow::new(
                limit,
                Alignment::Calendar(*unit, compile_zone(time_zone.as_deref())?),
            ))
        }
        AlgorithmSpec::TokenBucket { window, burst } => compile_token_bucket(
            limit,
            *window,
            burst.as_ref().and_then(Amount::default_units),
        )?,
        AlgorithmSpec::LeakyBucket { window, queue } => {
            compile_leaky_bucket(limit, *window, *queue)?
        }
        AlgorithmSpec::Concurrency { ttl } => {
            validate_permit_limit(field, limit)?;
            let ttl = compile_window("ttl", ttl.unwrap_or(DEFAULT_PERMIT_TTL))?;
            Algorithm::Concurrency(Concurrency { limit, ttl })
        }
    })
}

fn compile_sliding_window(limit: u64, window: Nanos, slices: u64) -> Result<Algorithm, SpecError> {
    let window = compile_window("window", window)?;
    let slices = u8::try_from(slices)
        .ok()
        .filter(|slices| (1..=MAX_SLICES).contains(slices));
    let Some(slices) = slices else {
        let expected = "a whole number from 1 to 60";
        return Err(SpecError::new("slices", "out of range", expected));
    };
    Ok(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window,
        slices,
    }))
}

pub(super) fn compile_token_bucket(
    limit: u64,
    window: Nanos,
    burst: Option<u64>,
) -> Result<Algorithm, SpecError> {
    let burst = match (limit, burst) {
        // A limit of 0 blocks every check, so it allows no burst either.
        (0, _) => 0,
        (_, None) => limit,
        (_, Some(0)) => {
            let expected = "at least 1; to block set limit = 0";
            return Err(SpecError::new("burst", "is 0", expected));
        }
        (_, Some(burst)) => burst,
    };
    validate_units("burst", burst)?;
    Ok(Algorithm::TokenBucket(TokenBucket::new(
        limit,
        compile_window("window", window)?,
        burst,
    )))
}

fn compile_leaky_bucket(
    limit: u64,
    window: Nanos,
    queue: Option<u64>,
) -> Result<Algorithm, SpecError> {
    let queue = queue.unwrap_or_else(|| limit.saturating_sub(1));
    if queue >= MAX_UNITS {
        let problem = format!("{queue} is too large");
        return Err(SpecError::new("queue", problem, "below 2^53"));
    }
    let window = compile_window("window", window)?;
    Ok(Algorithm::LeakyBucket(LeakyBucket::new(
        limit, window, queue,
    )))
}

pub(super) fn compile_zone(name: Option<&str>) -> Result<TimeZone, SpecError> {
    let Some(name) = name else {
        return Ok(TimeZone::utc());
    };
    TimeZone::named(name).ok_or_else(|| {
        let problem = format!("{name:?} is not a time zone");
        SpecError::new("time_zone", problem, "a name such as \"Europe/Berlin\"")
    })
}

pub(super) fn validate_units(field: &str, units: u64) -> Result<(), SpecError> {
    if units > MAX_UNITS {
        let problem = format!("{units} is too large");
        return Err(SpecError::new(field, problem, "at most 2^53"));
    }
    Ok(())
}

pub(super) fn validate_log_limit(field: &str, limit: u64) -> Result<(), SpecError> {
    validate_entry_count(field, limit, "a sliding log keeps an entry for each check")
}

pub(super) fn validate_permit_limit(field: &str, limit: u64) -> Result<(), SpecError> {
    validate_entry_count(field, limit, "each permit is kept")
}

/// Bounds the limit of an algorithm that stores each charge separately.
fn validate_entry_count(field: &str, limit: u64, why: &str) -> Result<(), SpecError> {
    if limit > MAX_LOG_LIMIT {
        let problem = format!("{limit} is too large: {why}");
        return Err(SpecError::new(field, problem, "at most 10000"));
    }
    Ok(())
}

pub(super) fn compile_window(field: &str, window: Nanos) -> Result<Window, SpecError> {
    Window::new(window).ok_or_else(|| {
        let problem = format!("{} ns is out of range", window.as_nanos());
        SpecError::new(field, problem, "from 1ms to 3660d")
    })
}

/// Validates the settings that do not depend on the tier, and their combinations.
pub(super) fn validate_shared_settings(spec: &LimitSpec) -> Result<(), SpecError> {
    validate_ban_trigger(spec)?;
    if let Some(prefix) = spec.ipv4_prefix.filter(|it| !(1..=32).contains(it)) {
        let problem = format!("{prefix} is out of range");
        return Err(SpecError::new("ipv4_prefix", problem, "from 1 to 32"));
    }
    let is_concurrency = matches!(spec.algorithm, AlgorithmSpec::Concurrency { .. });
    if is_concurrency && spec.count == Counted::Failures {
        let expected = "another algorithm, or count = \"requests\"";
        return Err(SpecError::new(
            "count",
            "a concurrency limit cannot count failures",
            expected,
        ));
    }
    if let CostSpec::Terms(name) = &spec.cost {
        validate_attribute_name("cost", name)?;
    }
    if !(1..=128).contains(&spec.ipv6_prefix) {
        let problem = format!("{} is out of range", spec.ipv6_prefix);
        return Err(SpecError::new("ipv6_prefix", problem, "from 1 to 128"));
    }
    Ok(())
}

/// A ban needs something to start it: reported responses or failures, or a number of refusals (`ban.after`).
fn validate_ban_trigger(spec: &LimitSpec) -> Result<(), SpecError> {
    let Some(BanSpec {
        after: None,
        within,
        ..
    }) = spec.ban
    else {
        return Ok(());
    };
    if spec.count == Counted::Requests && spec.statuses.is_none() {
        let problem = "requires a limit that counts failures";
        let expected = "set statuses = [401] or count = \"failures\", or add after = 10 to ban after that many refusals";
        return Err(SpecError::new("ban", problem, expected));
    }
    if within.is_some() {
        let expected = "add after = 10";
        return Err(SpecError::new("ban.within", "requires `after`", expected));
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
pub(super) fn compile_ban(spec: &BanSpec) -> Result<Ban, SpecError> {
    compile_window("ban.for", spec.length)?;
    let longest = spec
        .longest
        .unwrap_or_else(|| DEFAULT_LONGEST_BAN.max(spec.length));
    compile_window("ban.max", longest)?;
    if longest < spec.length {
        let expected = "at least as long as `for`";
        return Err(SpecError::new("ban.max", "is shorter than `for`", expected));
    }
    if !(1.0..=1000.0).contains(&spec.escalate) {
        let problem = format!("{} is out of range", spec.escalate);
        return Err(SpecError::new("ban.escalate", problem, "from 1 to 1000"));
    }
    let escalation = (spec.escalate * 1000.0).round() as u32;
    Ok(Ban {
        length: spec.length,
        escalation: escalation.clamp(1000, MAX_ESCALATION),
        longest,
    })
}

pub(super) fn validate_name(field: &str, name: &str) -> Result<(), SpecError> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if (1..=64).contains(&name.len()) && name.bytes().all(legal) {
        return Ok(());
    }
    let expected = "1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'";
    Err(SpecError::new(
        field,
        format!("{name:?} is not a name"),
        expected,
    ))
}

pub(super) fn validate_key(key: &[String]) -> Result<(), SpecError> {
    if key.len() > MAX_KEY_ATTRIBUTES {
        return Err(SpecError::new("key", "too many attributes", "at most 16"));
    }
    if key.iter().any(String::is_empty) {
        let problem = "an attribute has no name";
        return Err(SpecError::new("key", problem, "names of attributes"));
    }
    for (position, name) in key.iter().enumerate() {
        if key.iter().take(position).any(|earlier| earlier == name) {
            let problem = format!("{name:?} appears twice");
            return Err(SpecError::new("key", problem, "each name once"));
        }
    }
    Ok(())
}

/// Tests whether `policy` can take another limit, which has this name.
pub(super) fn validate_new_limit(policy: &Policy, name: &str) -> Result<(), PolicyError> {
    if policy.limit(name).is_some() {
        return Err(PolicyError::NameTwice);
    }
    if policy.limits.len() >= MAX_LIMITS_PER_POLICY {
        return Err(PolicyError::TooManyLimits);
    }
    Ok(())
}

/// A limit that cannot be added to a policy. A configuration error; nothing was changed.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum PolicyError {
    /// The policy already has a limit with this name.
    #[error("two limits of a policy must not have the same name")]
    NameTwice,
    /// The policy is full.
    #[error("a policy must have at most {MAX_LIMITS_PER_POLICY} limits")]
    TooManyLimits,
}

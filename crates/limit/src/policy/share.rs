//! A share of a limit's capacity, and which limits accept the settings that state one: `tolerance` and `notify_at`.

use super::spec::{AlgorithmSpec, Amount, Counted, Fallback, LimitSpec, Minority, SpecError};

const MILLION: u32 = 1_000_000;
/// The most shares in `notify_at`.
const MAX_THRESHOLDS: usize = 8;

/// A fraction above 0 and at most 1, in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Share(u32);

/// As a percentage.
impl std::fmt::Display for Share {
    #[expect(clippy::float_arithmetic, reason = "for reports only")]
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}%", f64::from(self.0) / 10_000.0)
    }
}

impl Share {
    /// `None` if `fraction` is out of range.
    #[expect(
        clippy::as_conversions,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::float_arithmetic,
        reason = "converts a fraction between 0 and 1 to millionths"
    )]
    #[must_use]
    pub fn new(fraction: f64) -> Option<Self> {
        let millionths = (fraction * f64::from(MILLION)).round() as u32;
        (fraction > 0.0 && fraction <= 1.0).then(|| Self(millionths.max(1)))
    }

    #[must_use]
    pub const fn millionths(self) -> u32 {
        self.0
    }

    #[expect(clippy::float_arithmetic, reason = "for reports only")]
    #[must_use]
    pub fn as_f64(self) -> f64 {
        f64::from(self.0) / f64::from(MILLION)
    }

    /// This share of `size`, rounded down.
    #[must_use]
    pub fn floor_of(self, size: u64) -> u64 {
        let units = self.scale(size).checked_div(MILLION.into());
        units.and_then(|it| it.try_into().ok()).unwrap_or(size)
    }

    pub(super) fn ceil_of(self, size: u64) -> u64 {
        u64::try_from(self.scale(size).div_ceil(MILLION.into())).unwrap_or(size)
    }

    /// Whether `used` is at least this share of `size`.
    #[must_use]
    pub fn is_reached(self, used: u64, size: u64) -> bool {
        u128::from(used).saturating_mul(MILLION.into()) >= self.scale(size)
    }

    fn scale(self, size: u64) -> u128 {
        u128::from(size).saturating_mul(self.0.into())
    }
}

/// Rejects `tolerance`, `notify_at` and `meter` where they would have no effect or break another setting's guarantee.
pub(super) fn validate(spec: &LimitSpec) -> Result<(), SpecError> {
    let conflict = |field, other: &str| {
        let problem = format!("cannot be combined with {other}");
        Err(SpecError::new(field, problem, "remove one of the two"))
    };
    let fields = [
        ("tolerance", spec.tolerance.is_some()),
        ("notify_at", !spec.notify_at.is_empty()),
        ("meter", spec.is_metered),
    ];
    if spec.limit == Amount::Unlimited
        && let Some((field, _)) = fields.into_iter().find(|(_, is_set)| *is_set)
    {
        return conflict(field, "unlimited = true, which counts nothing");
    }
    if spec.notify_at.len() > MAX_THRESHOLDS {
        let expected = format!("at most {MAX_THRESHOLDS} shares");
        return Err(SpecError::new("notify_at", "is too long", expected));
    }
    match spec.tolerance.and_then(|_| exact_setting(spec)) {
        Some(other) => conflict("tolerance", &format!("{other}, which needs exact counts")),
        None => Ok(()),
    }
}

/// The first setting that requires the owner to decide every admission.
fn exact_setting(spec: &LimitSpec) -> Option<&'static str> {
    let algorithm = match spec.algorithm {
        AlgorithmSpec::SlidingLog { .. } => Some("algorithm \"sliding-log\""),
        AlgorithmSpec::LeakyBucket { .. } => Some("algorithm \"leaky-bucket\""),
        AlgorithmSpec::Concurrency { .. } => Some("algorithm \"concurrency\""),
        AlgorithmSpec::SlidingWindow { .. }
        | AlgorithmSpec::FixedWindow { .. }
        | AlgorithmSpec::CalendarWindow { .. }
        | AlgorithmSpec::TokenBucket { .. } => None,
    };
    let settings = [
        algorithm,
        spec.ban.map(|_| "ban"),
        spec.set_aside.as_ref().map(|_| "set_aside"),
        (spec.count == Counted::Failures).then_some("count = \"failures\""),
        (spec.fallback == Fallback::Deny).then_some("fallback = \"deny\""),
        (spec.minority == Some(Minority::Fallback)).then_some("minority = \"fallback\""),
    ];
    settings.into_iter().flatten().next()
}

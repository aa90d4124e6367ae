//! Builds an [`AlgorithmSpec`] from the parsed fields of an inline limit, which a request defines for itself.
//!
//! A field that the algorithm does not accept (see [`AlgorithmKind`]) is an error. Ignoring it would hide the
//! caller's mistake.

use std::borrow::Cow;

use tollgate_limit::{AlgorithmKind, AlgorithmSpec, CalendarUnit, DEFAULT_SLICES, Nanos};

use crate::fault::Fault;

pub(super) const WINDOW: &str = "a duration from \"1ms\" to \"3660d\", such as \"1m\" or \"1h30m\"";
pub(super) const TTL: &str = "a duration from \"1ms\" to \"3660d\", such as \"30s\", after which an unreleased permit expires";
pub(super) const SLICES: &str = "a whole number from 1 to 60";
pub(super) const ALGORITHM: &str = "\"sliding-window\", \"sliding-log\", \"fixed-window\", \"token-bucket\", \"leaky-bucket\" or \"concurrency\"";
pub(super) const CALENDAR: &str = "\"hour\", \"day\", \"week\", \"month\" or \"year\"";

/// The algorithm and its fields, as written in the request.
#[derive(Debug, Default)]
pub(super) struct AlgorithmFields<'a> {
    pub(super) algorithm: Option<AlgorithmKind>,
    pub(super) window: Option<Nanos>,
    pub(super) calendar: Option<CalendarUnit>,
    pub(super) time_zone: Option<Cow<'a, str>>,
    pub(super) slices: Option<u64>,
    pub(super) hard: Option<bool>,
    pub(super) burst: Option<u64>,
    pub(super) queue: Option<u64>,
    pub(super) ttl: Option<Nanos>,
}

impl AlgorithmFields<'_> {
    /// Builds the spec. Bounds are validated later, when the limit is compiled.
    pub(super) fn finish(self) -> Result<AlgorithmSpec, Fault> {
        let algorithm = self.algorithm.unwrap_or_default();
        self.check(algorithm)?;
        let window = || self.window.ok_or_else(|| missing("window", WINDOW));
        Ok(match algorithm {
            AlgorithmKind::SlidingWindow => AlgorithmSpec::SlidingWindow {
                window: window()?,
                slices: self.slices.unwrap_or(DEFAULT_SLICES),
                hard: self.hard.unwrap_or(false),
            },
            AlgorithmKind::SlidingLog => AlgorithmSpec::SlidingLog { window: window()? },
            AlgorithmKind::FixedWindow => match (self.window, self.calendar) {
                (Some(window), None) => AlgorithmSpec::FixedWindow { window },
                (None, Some(unit)) => AlgorithmSpec::CalendarWindow {
                    unit,
                    time_zone: self.time_zone.map(Cow::into_owned),
                },
                (Some(_), Some(_)) => {
                    let expected = "either `window` or `calendar`";
                    return Err(Fault::new(
                        "limit.calendar",
                        "cannot be combined with `window`",
                        expected,
                    ));
                }
                (None, None) => {
                    let expected = "a duration such as \"1h\", or `calendar`: \"hour\", \"day\", \"week\", \"month\" or \"year\"";
                    return Err(missing("window", expected));
                }
            },
            AlgorithmKind::TokenBucket => AlgorithmSpec::TokenBucket {
                window: window()?,
                burst: self.burst,
            },
            AlgorithmKind::LeakyBucket => AlgorithmSpec::LeakyBucket {
                window: window()?,
                queue: self.queue,
            },
            AlgorithmKind::Concurrency => AlgorithmSpec::Concurrency {
                ttl: self.ttl.ok_or_else(|| missing("ttl", TTL))?,
            },
            _ => {
                return Err(Fault::new(
                    "limit.algorithm",
                    "is not supported inline",
                    ALGORITHM,
                ));
            }
        })
    }

    /// Rejects a field that the algorithm does not accept.
    fn check(&self, algorithm: AlgorithmKind) -> Result<(), Fault> {
        for (field, is_present, hint) in self.presence() {
            if is_present && !algorithm.accepts(field) {
                let problem = format!("is not supported by {:?}", algorithm.name());
                return Err(Fault::new(format!("limit.{field}"), problem, hint));
            }
        }
        if self.time_zone.is_some() && self.calendar.is_none() {
            let problem = "requires `calendar`";
            return Err(Fault::new("limit.time_zone", problem, ZONE_HINT));
        }
        Ok(())
    }

    /// Each field's name, whether it is present, and the hint for an algorithm that does not accept it.
    const fn presence(
        &self,
    ) -> [(&'static str, bool, &'static str); AlgorithmKind::ALL_FIELDS.len()] {
        [
            ("window", self.window.is_some(), WINDOW_HINT),
            ("calendar", self.calendar.is_some(), CALENDAR_HINT),
            ("time_zone", self.time_zone.is_some(), ZONE_HINT),
            ("slices", self.slices.is_some(), SLICES_HINT),
            ("hard", self.hard.is_some(), SLICES_HINT),
            ("burst", self.burst.is_some(), BURST_HINT),
            ("queue", self.queue.is_some(), QUEUE_HINT),
            ("ttl", self.ttl.is_some(), TTL_HINT),
        ]
    }
}

const WINDOW_HINT: &str = "`ttl` for \"concurrency\"";
const CALENDAR_HINT: &str = "`calendar` only with \"algorithm\": \"fixed-window\"";
const ZONE_HINT: &str = "`time_zone` only with `calendar` in a \"fixed-window\"";
const SLICES_HINT: &str = "`slices` and `hard` only with \"algorithm\": \"sliding-window\"";
const BURST_HINT: &str = "`burst` only with \"algorithm\": \"token-bucket\"";
const QUEUE_HINT: &str = "`queue` only with \"algorithm\": \"leaky-bucket\"";
const TTL_HINT: &str = "`ttl` only with \"algorithm\": \"concurrency\"";

fn missing(field: &str, expected: &'static str) -> Fault {
    Fault::new(format!("limit.{field}"), "missing", expected)
}

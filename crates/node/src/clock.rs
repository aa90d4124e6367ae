//! The node's clock: monotonic nanoseconds since an origin, and wall time as an offset from that origin.
//!
//! The origin lies [`ORIGIN_OFFSET`] before the process start, so that older counts from other nodes have a positive
//! timestamp. No other file reads the time. Tokio's clock is the system's in production, and virtual in the simulator.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::{pki_types::UnixTime, time_provider::TimeProvider};
use tokio::time::Instant;
use tollgate_limit::Nanos;

/// The time from a clock's origin to its start: 11 years, which exceeds the longest window of a limit.
pub(crate) const ORIGIN_OFFSET: Duration = Duration::from_secs(11 * 366 * 24 * 3600);

/// A difference from the system's wall clock that is smaller than this is taken for measurement error.
const TOLERANCE_MILLIS: u64 = 20;

/// A source of monotonic time and wall time.
pub trait Clock: Send + Sync + std::fmt::Debug + 'static {
    /// Monotonic time since the clock's origin; never goes back.
    fn now(&self) -> Nanos;

    /// Milliseconds of Unix time at the clock's origin. Changes when the wall clock is corrected.
    fn unix_millis_at_origin(&self) -> u64;

    /// Milliseconds of Unix time at an instant of this clock.
    fn unix_millis(&self, now: Nanos) -> u64 {
        let millis = now.as_nanos() / 1_000_000;
        self.unix_millis_at_origin().saturating_add(millis)
    }

    /// Whole seconds of Unix time at an instant of this clock.
    fn unix_seconds(&self, now: Nanos) -> u64 {
        self.unix_millis(now) / 1000
    }
}

/// A [`Clock`] based on tokio's clock.
#[derive(Clone, Debug)]
pub struct TokioClock {
    start: Instant,
    /// Shared by all clones.
    origin: Arc<Origin>,
    is_system: bool,
}

/// The wall time at a clock's origin, in Unix milliseconds.
#[derive(Debug)]
struct Origin {
    current: AtomicU64,
    /// The extremes since the last [`TokioClock::take_excursion`].
    lowest: AtomicU64,
    highest: AtomicU64,
}

/// How far the wall clock has been behind and ahead of its present setting.
#[derive(Clone, Copy, Debug)]
pub struct ClockExcursion {
    pub behind_ms: u64,
    pub ahead_ms: u64,
}

impl Origin {
    fn set(&self, unix_millis: u64) {
        let previous = self.current.swap(unix_millis, Ordering::Relaxed);
        self.lowest.fetch_min(previous, Ordering::Relaxed);
        self.highest.fetch_max(previous, Ordering::Relaxed);
    }
}

impl TokioClock {
    /// A clock that starts now, at that Unix time.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "this is the clock")]
    pub fn new(unix_millis: u64) -> Self {
        Self {
            start: Instant::now(),
            origin: Arc::new(Origin {
                current: unix_millis.saturating_sub(millis(ORIGIN_OFFSET)).into(),
                lowest: u64::MAX.into(),
                highest: 0.into(),
            }),
            is_system: false,
        }
    }

    /// A clock that starts now, by the system's wall time.
    #[must_use]
    pub fn system() -> Self {
        Self {
            is_system: true,
            ..Self::new(millis(since_epoch()))
        }
    }

    /// Unix time by the system, in seconds.
    #[must_use]
    pub fn system_unix_seconds() -> u64 {
        since_epoch().as_secs()
    }

    /// Unix time in seconds, for validating certificates. A system clock reads the current wall time, which
    /// may have been corrected since the start.
    pub(crate) fn calendar_seconds(&self) -> u64 {
        if self.is_system {
            Self::system_unix_seconds()
        } else {
            self.unix_seconds(self.now())
        }
    }

    /// Sets the wall time of this clock and its clones. Monotonic time is unaffected.
    pub fn set_unix_millis(&self, unix_millis: u64) {
        let origin = unix_millis.saturating_sub(millis(self.now().into()));
        self.origin.set(origin);
    }

    /// The effect of the steps since the last call.
    #[must_use]
    pub fn take_excursion(&self) -> ClockExcursion {
        let lowest = self.origin.lowest.swap(u64::MAX, Ordering::Relaxed);
        let highest = self.origin.highest.swap(0, Ordering::Relaxed);
        let current = self.unix_millis_at_origin();
        ClockExcursion {
            behind_ms: current.saturating_sub(lowest),
            ahead_ms: highest.saturating_sub(current),
        }
    }

    /// Adopts the system's wall time after a correction or a suspend. Skips a reading during which the thread stalled.
    pub(crate) fn follow_system(&self) {
        if !self.is_system {
            return;
        }
        let (before, unix, after) = (self.now(), since_epoch(), self.now());
        // A stall between the readings would look like a change of the wall clock, so it must be well below the
        // tolerance.
        let was_preempted = after.saturating_sub(before).ceil_millis() > TOLERANCE_MILLIS / 4;
        let origin = millis(unix.saturating_sub(after.into()));
        if !was_preempted && origin.abs_diff(self.unix_millis_at_origin()) > TOLERANCE_MILLIS {
            self.origin.set(origin);
        }
    }

    pub(crate) fn unix_origin(&self) -> Nanos {
        Nanos::from_millis(self.unix_millis_at_origin())
    }

    /// Converts `at` to an instant for tokio's timers.
    #[must_use]
    pub fn instant(&self, at: Nanos) -> Instant {
        let since = Duration::from(at).saturating_sub(ORIGIN_OFFSET);
        self.start.checked_add(since).unwrap_or(self.start)
    }
}

impl Clock for TokioClock {
    #[expect(clippy::disallowed_methods, reason = "this is the clock")]
    fn now(&self) -> Nanos {
        let since = Instant::now().saturating_duration_since(self.start);
        since.saturating_add(ORIGIN_OFFSET).into()
    }

    fn unix_millis_at_origin(&self) -> u64 {
        self.origin.current.load(Ordering::Relaxed)
    }
}

/// Zero before 1970.
#[expect(clippy::disallowed_methods, reason = "this is the clock")]
fn since_epoch() -> Duration {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH);
    unix.unwrap_or_default()
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Gives rustls and quinn the current wall time.
#[derive(Debug)]
pub(crate) struct ClockTime(TokioClock);

impl ClockTime {
    pub(crate) fn new(clock: &TokioClock) -> Self {
        Self(clock.clone())
    }

    fn since_epoch(&self) -> Duration {
        Duration::from_secs(self.0.calendar_seconds())
    }
}

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.since_epoch()))
    }
}

impl quinn::TimeSource for ClockTime {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH
            .checked_add(self.since_epoch())
            .unwrap_or(UNIX_EPOCH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_system_clock_follows_the_system_and_its_clones_do_too() {
        let start = millis(since_epoch());
        for wrong in [start - 3_600_000, start + 3_600_000] {
            let mut clock = TokioClock::new(wrong);
            let (clone, now) = (clock.clone(), clock.now());
            clock.follow_system();
            assert_eq!(clone.unix_millis(now), wrong);
            clock.is_system = true;
            clock.follow_system();
            assert!((start..=millis(since_epoch())).contains(&clone.unix_millis(now)));
            assert_eq!(clone.now(), now);
        }
    }

    #[test]
    fn certificates_are_validated_with_the_corrected_wall_clock() {
        let hour_ago = millis(since_epoch()) - 3_600_000;
        let behind = TokioClock {
            is_system: true,
            ..TokioClock::new(hour_ago)
        };
        let start = since_epoch().as_secs();
        assert!(behind.calendar_seconds() >= start);
        assert!(behind.unix_seconds(behind.now()) < start);
        assert!(TokioClock::new(hour_ago).calendar_seconds() < start);
    }
}

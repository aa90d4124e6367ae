//! Time, and waiting for conditions. The only file that reads the clock.

use std::{
    thread,
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[expect(clippy::disallowed_methods, reason = "real clusters live in real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Polls `look` until it returns a value, or returns `None` after `within`.
#[expect(
    clippy::disallowed_methods,
    reason = "between two looks at a condition"
)]
pub(crate) fn found<T>(within: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let start = now();
    loop {
        if let Some(found) = look() {
            return Some(found);
        }
        if start.elapsed() >= within {
            return None;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Polls `look` until it returns a value.
///
/// # Panics
/// After `within`, naming what was waited for.
pub(crate) fn until<T>(what: &str, within: Duration, look: impl FnMut() -> Option<T>) -> T {
    found(within, look).unwrap_or_else(|| panic!("waited {within:?} in vain: {what}"))
}

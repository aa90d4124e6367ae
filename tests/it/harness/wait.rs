//! Waiting for conditions.

use std::{
    thread,
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[expect(
    clippy::disallowed_methods,
    reason = "tests of real processes measure real time"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Polls `look` until it returns a value.
///
/// # Panics
/// After `within`, naming what was waited for.
#[expect(
    clippy::disallowed_methods,
    reason = "between two looks at a condition"
)]
pub(crate) fn until<T>(what: &str, within: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let start = now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(
            start.elapsed() < within,
            "waited {within:?} in vain: {what}"
        );
        thread::sleep(POLL_INTERVAL);
    }
}

/// Lets a fault, a measurement or the gap between two requests last for a given time.
#[expect(
    clippy::disallowed_methods,
    reason = "the duration is part of the scenario"
)]
pub(crate) fn hold(duration: Duration) {
    thread::sleep(duration);
}

//! The load generator's only source of time.

use std::time::Instant;

#[expect(clippy::disallowed_methods, reason = "this is the load's clock")]
pub(super) fn now() -> Instant {
    Instant::now()
}

//! The client's only source of monotonic time. It uses tokio's clock, which tests can pause.

use tokio::time::Instant;

#[expect(
    clippy::disallowed_methods,
    reason = "the client's one reading of the clock"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

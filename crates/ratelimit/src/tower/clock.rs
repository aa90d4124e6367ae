//! The wall clock, which is needed only for `X-RateLimit-Reset`.

use std::{
    fmt,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use tollgate_limit::Nanos;

/// The layer's source of wall time. The default is the system clock.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> SystemTime + Send + Sync>);

impl WallClock {
    /// Creates a clock that calls `read` once for each `X-RateLimit-Reset` header.
    pub fn from_fn(read: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }

    /// Time since the epoch; zero before it.
    pub(super) fn since_epoch(&self) -> Nanos {
        (self.0)()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .into()
    }
}

impl Default for WallClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "the layer's one reading of wall time, which a caller may replace"
    )]
    fn default() -> Self {
        Self::from_fn(SystemTime::now)
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WallClock").finish_non_exhaustive()
    }
}

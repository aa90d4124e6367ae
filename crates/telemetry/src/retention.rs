//! How long the histories keep what they record.

use tollgate_limit::Nanos;

/// An hour plus a minute, because the longest snapshot has 60 complete minutes and the current one.
pub(crate) const RETENTION: Nanos = Nanos::from_millis(3_660_000);
/// How long the refusals in shadow mode are kept, so that a trial can run overnight.
pub(crate) const DAY: Nanos = Nanos::from_millis(86_400_000);

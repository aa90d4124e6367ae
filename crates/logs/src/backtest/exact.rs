//! Decides checks as a backtest does, for a caller that has selected their limits.

use tollgate_limit::{AppliedLimit, Nanos, Store, Verdict};

use super::{
    decision::{LoggedCheck, decide},
    engine::new_store,
};

/// One store that sees every check: what a cluster is compared with.
#[derive(Debug)]
pub struct ExactLimiter(Store);

impl Default for ExactLimiter {
    fn default() -> Self {
        Self(new_store())
    }
}

impl ExactLimiter {
    /// Whether all of `limits` admit a check, which is then charged. `unix` must not decrease.
    pub fn admits(&self, unix: Nanos, limits: &[AppliedLimit]) -> bool {
        let checks =
            Vec::from_iter(
                limits
                    .iter()
                    .enumerate()
                    .map(|(number, applied)| LoggedCheck {
                        limit: &applied.limit,
                        number,
                        ask: applied.ask(),
                        // Fair shares divide a bucket, but do not change its total.
                        tenant: None,
                        ending: None,
                        marker: None,
                    }),
            );
        decide(&self.0, unix, &checks)
            .iter()
            .all(Verdict::is_allowed)
    }
}

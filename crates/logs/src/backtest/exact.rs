//! Decides checks as a backtest does, for a caller that has selected their limits.

use std::sync::Arc;

use tollgate_limit::{Cost, CounterRequest, KeyHash, Limit, Nanos, Rule, Verdict};
use tollgate_store::Store;

use super::{
    decision::{LoggedCheck, Refuser, decide},
    engine::{STORE_BYTES, new_store},
};

/// One store that sees every check: what a cluster is compared with.
#[derive(Debug)]
pub struct ExactLimiter(Store);

/// A limit that applies to a check, and its counter.
#[derive(Clone, Debug)]
pub struct SelectedLimit {
    pub limit: Arc<Limit>,
    pub key: KeyHash,
    pub rule: Rule,
    pub cost: Cost,
}

impl Default for ExactLimiter {
    fn default() -> Self {
        Self(new_store(STORE_BYTES))
    }
}

impl ExactLimiter {
    /// Whether all of `limits` admit a check, which is then charged. `unix` must not decrease.
    pub fn admits(&self, unix: Nanos, limits: &[SelectedLimit]) -> bool {
        let checks =
            Vec::from_iter(
                limits
                    .iter()
                    .enumerate()
                    .map(|(number, selected)| LoggedCheck {
                        limit: &selected.limit,
                        number,
                        request: CounterRequest {
                            key: selected.key,
                            rule: selected.rule,
                            cost: selected.cost,
                        },
                        // Fair shares divide a bucket, but do not change its total.
                        tenant: None,
                        ending: None,
                        marker: None,
                    }),
            );
        decide(&self.0, unix, &checks, Refuser::Nothing)
            .iter()
            .all(Verdict::is_allowed)
    }
}

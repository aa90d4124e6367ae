//! Renews the leased permits of a receipt at their owners.
//!
//! A renewal needs no claim, because it is idempotent, and no place in the backlog, because its holder sends another
//! one soon.

use futures_util::future::join_all;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{ActionError, Change, CounterRequest, Nanos, RENEWAL_INTERVAL, Receipt};
use tollgate_wire::version::LEASE_VERSION;

use super::{Actions, Adjuster, backlog::Stop};
use crate::clock::Clock as _;

impl Actions {
    /// Renews the leased permits of a receipt. Returns false if it has none, or they have reached their TTL. Waits for
    /// the owners within a check's deadline, which paces a caller with many receipts.
    ///
    /// # Errors
    /// [`ActionError::Unreachable`] after a stall of this node, which may have delayed the call.
    pub async fn renew(&self, now: Nanos, receipt: &Receipt) -> Result<bool, ActionError> {
        let adjuster = &self.adjuster;
        // During a stall, the holder may have released the permit, and the owner may have forgotten that.
        if adjuster.local.stalls.recent_stall(now) > RENEWAL_INTERVAL {
            return Err(ActionError::Unreachable);
        }
        if !adjuster.has_leases() {
            return Ok(false);
        }
        // A receipt has whole seconds, so this is an upper bound.
        let seconds = self.clock.unix_seconds(now).saturating_sub(receipt.made);
        let age = Nanos::from_millis(seconds.saturating_add(1).saturating_mul(1000));
        let deadline = self.entry_node.least_deadline(now);
        let renewals = receipt.items.iter().filter_map(|item| {
            let charge = item.charge;
            let (key, rule, cost) = (charge.key, charge.rule, charge.cost);
            let renewal = Adjustment {
                request: CounterRequest { key, rule, cost },
                change: Change::Renew {
                    permit: charge.slice,
                    length: rule.renewal(age)?,
                },
            };
            let expires = now.saturating_add(renewal.life_left(age));
            let envelope = AdjustmentEnvelope::for_any_owner(renewal, expires);
            Some(adjuster.deliver_and_read(deadline, Stop::Owner, envelope, None, rule))
        });
        Ok(!join_all(Vec::from_iter(renewals)).await.is_empty())
    }
}

impl Adjuster {
    /// Whether every member can hold a lease, and read its receipt.
    pub(crate) fn has_leases(&self) -> bool {
        self.routes.load().view.cluster_version() >= LEASE_VERSION
    }
}

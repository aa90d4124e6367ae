//! Shows why this node marks responses `degraded`, and lets its host mark them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tollgate_cluster::Cause;
use tollgate_limit::{Cost, CounterRequest, KeyHash, Limit, LimitCheck, Rule};

use super::Node;

impl Node {
    /// Marks this node's decisions `degraded` for a while, for a cause that has a deadline.
    pub fn mark_degraded_for(&self, cause: Cause, duration: Duration) {
        let until = self.now().saturating_add(duration.into());
        self.local.degradation.mark_until(cause, until);
    }

    /// The causes that would mark a response now, and those that have marked one in the last minute.
    #[must_use]
    pub fn degraded_causes(&self) -> BTreeSet<Cause> {
        let (degradation, now) = (&self.local.degradation, self.now());
        let mut causes = BTreeSet::from_iter(degradation.recent_causes(now));
        causes.extend(degradation.causes_of_node(now));
        causes.extend(
            self.local
                .handoff
                .read_tokens(|tokens| tokens.lasting_cause(now)),
        );
        // Every restart restores counters before the node is ready.
        if degradation.is_recovery_incomplete() && self.is_active() && self.is_restored() {
            causes.insert(Cause::Restore);
        }
        if degradation.lost.summary().0 > 0 {
            causes.insert(Cause::LostSlots);
        }
        causes
    }

    /// Whether a check of this counter would be marked. Only a check's response carries the owner's mark, so this peeks.
    pub async fn is_counter_degraded(&self, limit: &Arc<Limit>, key: KeyHash, rule: Rule) -> bool {
        let cost = Cost::ONE;
        let check = LimitCheck::new(limit, CounterRequest { key, rule, cost }, &self.config.node);
        let cause = self
            .local
            .degradation
            .cause_as_peer(self.now(), &check.request());
        cause.is_some() || self.entry_node.peek(check).resolve().await.is_degraded()
    }
}

//! The long waits for a slow holder, which only a cluster with a member before 0.8.0 needs.
//!
//! Such a cluster has no [tokens](crate::SlotTokens), so a node that gets a replica in place of the holder's handoff
//! does not mark its responses. The node with the replica therefore withholds it for longer.

use tollgate_limit::Nanos;

/// Nodes that start together on a busy host take seconds to connect.
const LONG_DELAY: Nanos = Nanos::from_millis(10_000);

/// Replaces [`LONG_DELAY`] on a leaving node, which has about 7 s to deliver its counters.
const LEAVING_DELAY: Nanos = Nanos::from_millis(5_000);

#[derive(Debug, Default)]
pub(super) struct LongDelays {
    pub(super) has_tokens: bool,
    /// When a member last vanished or began to join again without leaving first. Its slots then have no holder.
    pub(super) last_failure_at: Option<Nanos>,
}

impl LongDelays {
    /// How long to withhold a replica, if the usual delay is not enough.
    pub(super) fn delay(&self, now: Nanos, is_leaving: bool) -> Option<Nanos> {
        let is_recent = |at: Nanos| now < at.saturating_add(LONG_DELAY);
        if self.has_tokens || self.last_failure_at.is_some_and(is_recent) {
            return None;
        }
        Some(if is_leaving {
            LEAVING_DELAY
        } else {
            LONG_DELAY
        })
    }
}

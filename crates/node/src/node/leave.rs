//! Graceful shutdown. A node that simply stopped would lose its counts, so it leaves in three steps:
//!
//! 1. It hands off its *slots* (key partitions). It then relays checks for a while, for peers that have an old view.
//! 2. It delivers pending refunds and counts to their owners, and announces its departure.
//! 3. It saves its counters, if it has persistence.
//!
//! The last node has no member to hand off to. If it also has no persistence, its counts would be lost. DNS seeds
//! suggest that a replacement may start soon, so with such seeds the node waits briefly for that *newcomer*.
//!
//! Each wait in [`Node::leave`] is bounded. After a timeout, the node continues with the shutdown.

use std::time::Duration;

use tracing::warn;

use super::Node;
use crate::{
    clock::Clock as _, config::Seed, persistence::JOURNAL_LAG, transport::close::CloseCode,
};

/// The longest wait for the handoff of all slots.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(5);
/// How much of that time the last node waits for a newcomer.
const NEWCOMER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the node relays checks after the handoff.
const RELAY_PERIOD: Duration = Duration::from_secs(1);
/// The longest wait for owners to acknowledge adjustments (such as refunds) and counts made on their behalf.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a stopping node waits for its disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Leaves the cluster: [`hand_over`](Self::hand_over), [`depart`](Self::depart), [`save`](Self::save).
    pub async fn leave(&self) {
        self.hand_over().await;
        self.depart().await;
        if tokio::time::timeout(SAVE_TIMEOUT, self.save())
            .await
            .is_err()
        {
            warn!("stopping before the last counters were saved");
        }
    }

    /// Saves the last changes, if the node has persistence. Call it once, when it serves no more
    /// checks. It waits for as long as the disk takes.
    pub async fn save(&self) {
        // Evictions are logged once a minute, and no later line would report the last ones.
        let stats = self.local.store.stats();
        self.local.memory.lock().log_evictions(&stats);
        if let Some(persister) = &self.persister {
            // The writer logs its own failures.
            let counters = persister.close(&self.replication.shares);
            let (_flushed, ()) = tokio::join!(biased; self.operator_state.flush(), counters);
        }
    }

    /// Hands off this node's slots while it keeps serving, and again if more arrive meanwhile. Takes at most 6.3
    /// seconds (0.3 for the journal, 5 for the handoff, 1 of relaying), or 7.3 if more slots arrive near the end.
    pub async fn hand_over(&self) {
        // Mark the counts that this node made as standby as final, so that their owners can compact them.
        self.local.store.end_failovers(self.clock.now());
        if self.persister.is_some() && !self.view().members.is_empty() {
            // Let the peers' journals save the latest replicated changes. If all nodes stop at
            // once, this is the last chance for those to reach a second disk.
            tokio::time::sleep(JOURNAL_LAG.into()).await;
        }
        self.control.leave().await;
        let handoff = &self.local.handoff;
        self.report_counts_now();
        let started = self.clock.instant(self.clock.now());
        let until = started + HANDOFF_TIMEOUT;
        // Repeats if more slots arrive during the relay period, or if a newcomer is needed again.
        loop {
            drop(tokio::time::timeout_at(started + NEWCOMER_TIMEOUT, self.await_newcomer()).await);
            if self.view().members.is_empty() {
                break;
            }
            let drained = handoff.drained(|| self.view());
            let is_late = tokio::time::timeout_at(until, drained).await.is_err();
            if is_late {
                warn!("leaving before all slots were handed over");
            }
            // Peers with an old view may still send checks or hand off slots to this node.
            tokio::time::sleep(RELAY_PERIOD).await;
            let may_wait = self.clock.instant(self.clock.now()) < started + NEWCOMER_TIMEOUT;
            let awaits_newcomer = || may_wait && self.needs_newcomer();
            if is_late || (handoff.is_drained_for(&self.view()) && !awaits_newcomer()) {
                break;
            }
        }
    }

    /// Makes the maintenance task send the counts that this node made on behalf of other owners, without the usual
    /// delay.
    fn report_counts_now(&self) {
        self.local.unreported.flush();
        self.local.activity.mark_counter_changed();
    }

    /// Whether this node has state that neither a disk nor a member can take, and DNS seeds suggest a new node.
    fn needs_newcomer(&self) -> bool {
        let has_state = || {
            let stats = self.local.store.stats();
            let has_operator_state = || self.server.statuses.state_digest() != 0;
            stats.keys + stats.foreign > 0 || has_operator_state()
        };
        let is_name = |seed: &Seed| matches!(seed, Seed::Name { .. });
        self.persister.is_none()
            && self.config.seeds.iter().any(is_name)
            && !self.view().has_handoff_target()
            && self.local.handoff.holds_any()
            && has_state()
    }

    async fn await_newcomer(&self) {
        let mut views = self.view_changes();
        while self.needs_newcomer() && views.changed().await.is_ok() {}
    }

    /// Delivers pending adjustments and reports, announces the departure and closes all connections. Takes at
    /// most one second plus the timeouts of the control task and the transport.
    pub async fn depart(&self) {
        self.report_counts_now();
        let delivered = tokio::time::timeout(DELIVERY_TIMEOUT, self.await_deliveries());
        if delivered.await.is_err() {
            warn!("leaving before all changes of counters were told");
        }
        if let Some(persister) = &self.persister {
            // Save which members have this node's counters now, for the next start.
            persister.handle_handoff(&self.view());
        }
        self.control.depart().await;
        self.transport.close(CloseCode::Leaving).await;
    }

    /// Waits until all adjustments, and all counts made on behalf of other owners, are delivered. The last
    /// node does not wait for the counts, which have no recipient.
    async fn await_deliveries(&self) {
        let is_pending = || {
            let routes = self.routes.load();
            self.adjuster.backlog.waiting() > 0
                || routes.links().any(|link| link.has_pending_adjustments())
                || routes.view.has_handoff_target() && !self.local.unreported.is_empty()
        };
        while is_pending() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

//! Graceful shutdown. A node that simply stopped would lose its counts, so it leaves in three steps:
//!
//! 1. [`Node::hand_over`] transfers its *slots* (key partitions) to other members. The node then relays checks for a
//!    while, for peers that have an old view.
//! 2. [`Node::depart`] delivers pending refunds and counts to their owners, and ends the node's membership.
//! 3. [`Node::save`] saves its counters, if it has persistence.
//!
//! The last node has no member to hand off to. If it also has no persistence, its counts would be lost. DNS seeds
//! suggest that a replacement may start soon, so with such seeds the node waits briefly for that *newcomer*.
//!
//! Each wait in [`Node::leave`] is bounded. After a timeout, the node continues with the shutdown.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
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
        if timeout(SAVE_TIMEOUT, self.save()).await.is_err() {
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
            let counters = persister.close(&self.fallback);
            let (_flushed, ()) =
                tokio::join!(biased; self.operator_state.wait_until_saved(), counters);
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
            sleep(JOURNAL_LAG.into()).await;
        }
        // Announce that this node is leaving, so that its slots get new owners.
        self.control.leave().await;
        self.report_counts_now();
        self.await_handoff().await;
    }

    /// Waits until other members hold all of this node's slots, and relays checks for a while afterwards. Repeats that
    /// if more slots arrive meanwhile, or if a newcomer is needed again.
    async fn await_handoff(&self) {
        let handoff = &self.local.handoff;
        let started = self.now_instant();
        let newcomer_deadline = started + NEWCOMER_TIMEOUT;
        let handoff_deadline = started + HANDOFF_TIMEOUT;
        loop {
            drop(timeout_at(newcomer_deadline, self.await_newcomer()).await);
            // `members` excludes this node. Without peers, there is nothing to hand off or to relay.
            if self.view().members.is_empty() {
                return;
            }
            let drained = handoff.drained(|| self.view());
            let has_timed_out = timeout_at(handoff_deadline, drained).await.is_err();
            if has_timed_out {
                warn!("leaving before all slots were handed over");
            }
            // Peers with an old view may still send checks or hand off slots to this node.
            sleep(RELAY_PERIOD).await;
            if has_timed_out {
                return;
            }
            let must_repeat = !handoff.is_drained_for(&self.view())
                || (self.now_instant() < newcomer_deadline && self.needs_newcomer());
            if !must_repeat {
                return;
            }
        }
    }

    fn now_instant(&self) -> Instant {
        self.clock.instant(self.clock.now())
    }

    /// Makes the maintenance task send the counts that this node made on behalf of other owners, without the usual
    /// delay.
    fn report_counts_now(&self) {
        self.local.unreported.flush();
        self.local.activity.mark_counter_changed();
    }

    /// Whether this node has state that neither a disk nor a member can take, and DNS seeds suggest a new node.
    fn needs_newcomer(&self) -> bool {
        let is_dns_name = |seed: &Seed| matches!(seed, Seed::Name { .. });
        self.persister.is_none()
            && self.config.seeds.iter().any(is_dns_name)
            && !self.view().has_handoff_target()
            && self.local.handoff.holds_any()
            && (self.has_counters() || self.statuses.has_operator_state())
    }

    /// Whether the store has any counts, made by this node (`keys`) or by others (`foreign`).
    fn has_counters(&self) -> bool {
        let stats = self.local.store.stats();
        stats.keys + stats.foreign > 0
    }

    async fn await_newcomer(&self) {
        let mut views = self.view_changes();
        while self.needs_newcomer() && views.changed().await.is_ok() {}
    }

    /// Delivers pending adjustments and reports, announces the departure and closes all connections. Takes at
    /// most one second plus the timeouts of the control task and the transport.
    pub async fn depart(&self) {
        self.report_counts_now();
        let delivered = timeout(DELIVERY_TIMEOUT, self.await_deliveries());
        if delivered.await.is_err() {
            warn!("leaving before all changes of counters were told");
        }
        if let Some(persister) = &self.persister {
            // Save which members have this node's counters now, for the next start.
            persister.save_roster_after_handoff(&self.view());
        }
        self.control.depart().await;
        self.transport.close(CloseCode::Leaving).await;
    }

    async fn await_deliveries(&self) {
        while self.has_undelivered_changes() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether adjustments, or counts made on behalf of other owners, are still on their way. The last node ignores the
    /// counts, which have no recipient.
    fn has_undelivered_changes(&self) -> bool {
        let routes = self.routes.load();
        self.adjuster.backlog.waiting() > 0
            || routes.links().any(|link| link.has_pending_adjustments())
            || (routes.view.has_handoff_target() && !self.local.unreported.is_empty())
    }
}

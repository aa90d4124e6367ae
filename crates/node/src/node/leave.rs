//! Shuts a node down gracefully. A node that simply stopped would lose two kinds of counts:
//!
//! - The counts in its own slots.
//! - *Failover counts*. The node made these for another member's keys, while that member was unreachable.
//!
//! So [`Node::leave`] takes three steps. Each step has a timeout, after which the shutdown continues.
//!
//! 1. [`Node::hand_over`] transfers the node's slots to other members.
//! 2. [`Node::depart`] delivers failover counts and pending refunds to the keys' owners, and ends the membership.
//! 3. [`Node::save`] writes the last changes to disk, if the node has persistence.
//!
//! A node that lacks the CPU to finish its handoff loses the slots whose standby leaves too. Its last status names
//! them, so that peers flag their keys `degraded`. If it crashes just as it starts to leave, slots that lose both
//! copies may go unflagged. Failover counts that it admitted in its last seconds may never reach their owner.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use tollgate_wire::peer::Loss;
use tracing::warn;

use super::{Node, router::log_loss};
use crate::{clock::Clock as _, config::Seed, transport::close::CloseCode};

/// How long a node replicates its last changes before it starts to leave.
const REPLICATION_PERIOD: Duration = Duration::from_millis(300);
/// The longest wait for the handoff of all slots.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(5);
/// How much of that time the last node of a cluster waits for a replacement to join.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(4);
/// How much of that time a node waits for a restore that delays adjustments.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);
/// After the handoff, peers with an old member list still send checks here. The node passes them on for this long.
const RELAY_PERIOD: Duration = Duration::from_secs(1);
/// The longest wait for owners to acknowledge failover counts and adjustments.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest that a departure waits in all, for those acknowledgements and for unfinished handoffs.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a stopping node waits for its disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Leaves the cluster: [`hand_over`](Self::hand_over), [`depart`](Self::depart), [`save`](Self::save).
    pub async fn leave(&self) {
        self.hand_over().await;
        self.depart().await;
        if timeout(SAVE_TIMEOUT, self.save()).await.is_err() {
            warn!("stopping before the last counters were saved; check the disk of data_dir");
        }
    }

    /// Hands off this node's slots while it keeps serving, and again if more arrive meanwhile. Takes at most 6.3
    /// seconds, or 7.3 if more slots arrive near the end.
    pub async fn hand_over(&self) {
        self.entry_node.credit().stop();
        // Mark the failover counts as finished, so that the keys' owners can merge them into their own counts.
        self.local.store.end_failovers(self.clock.now());
        if self.persister.is_some() && self.has_peers() {
            // The peers presumably have disks too. Allow time for this node's latest changes to reach them. If all
            // nodes are stopping at once, this is the last chance to get those changes onto a second disk.
            self.local.store.end_round(self.clock.now());
            self.local.activity.mark_counter_changed();
            sleep(REPLICATION_PERIOD).await;
        }
        let started = self.now_instant();
        drop(timeout(RESTORE_TIMEOUT, self.await_delayed_adjustments()).await);
        // Announce that this node is leaving. Its slots get new owners, and the handoff starts in the background.
        self.control.leave().await;
        self.send_failover_counts_now();
        self.await_handoff(started).await;
        if !self.has_peers() && self.has_absent_members() && self.has_counters() {
            warn!(
                "leaving with counters that no member has taken; they are lost unless they are \
                 saved, so replace a failed member before you restart another"
            );
        }
    }

    /// Waits while a restore delays adjustments. A node that is leaving no longer restores its counters.
    async fn await_delayed_adjustments(&self) {
        if self.local.degradation.is_recovery_incomplete() {
            while self.adjuster.backlog.is_in_use() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Waits until other members have all of this node's slots and failover counts, and then for [`RELAY_PERIOD`].
    ///
    /// One round is usually enough. All rounds share the same deadlines. At worst, a round hands off its slots just
    /// in time and the next round times out, which takes [`HANDOFF_TIMEOUT`] plus two relay periods.
    async fn await_handoff(&self, started: Instant) {
        let handoff = &self.local.handoff;
        let replacement_deadline = started + REPLACEMENT_TIMEOUT;
        let handoff_deadline = started + HANDOFF_TIMEOUT;
        loop {
            // This returns at once, unless this node is the last one.
            drop(timeout_at(replacement_deadline, self.await_replacement()).await);
            if !self.has_peers() {
                return;
            }
            let all_handed_off = handoff.drained(|| self.view());
            if timeout_at(handoff_deadline, all_handed_off).await.is_err() {
                warn!(
                    "leaving before all slots were handed over; standbys continue from their \
                     replicas; unless all nodes are stopping, check the network and CPU"
                );
                sleep(RELAY_PERIOD).await;
                return;
            }
            sleep(RELAY_PERIOD).await;

            // During the sleep, a peer with an old member list may have handed more slots to this node.
            let has_more_slots = !handoff.is_drained_for(&self.view());
            // Or the peers may turn out to be leaving too, which makes this node the last one.
            let is_now_last =
                || self.now_instant() < replacement_deadline && self.needs_replacement();
            if !has_more_slots && !is_now_last() {
                return;
            }
        }
    }

    /// `View::members` excludes this node.
    fn has_peers(&self) -> bool {
        !self.view().members.is_empty()
    }

    fn now_instant(&self) -> Instant {
        self.clock.instant(self.clock.now())
    }

    /// Makes the background task send the failover counts to their owners, without the usual delay.
    fn send_failover_counts_now(&self) {
        self.local.owed.flush();
        // No counter has changed, but this is the signal that wakes the task to send.
        self.local.activity.mark_counter_changed();
    }

    /// Whether to wait for a new node to join. With no disk and no member to take its slots, this node would lose its
    /// counters and the operators' overrides. Waiting is worthwhile only if the node finds its peers through a DNS
    /// name, which suggests that a replacement may start soon.
    fn needs_replacement(&self) -> bool {
        let is_dns_name = |seed: &Seed| matches!(seed, Seed::Name { .. });
        self.persister.is_none()
            && self.config.seeds.iter().any(is_dns_name)
            && !self.view().has_handoff_target()
            && self.local.handoff.holds_any()
            && (self.has_counters() || self.statuses.has_operator_state())
    }

    /// Whether the store has any counts, made by this node (`keys`) or by others (`remote`).
    fn has_counters(&self) -> bool {
        let stats = self.local.store.stats();
        stats.keys + stats.remote > 0
    }

    async fn await_replacement(&self) {
        let mut views = self.control.changes();
        while self.needs_replacement() && views.changed().await.is_ok() {}
    }

    /// Delivers pending adjustments and failover counts, tells the peers that this node is gone, and closes all
    /// connections. Takes at most one second, or two if a handoff is unfinished, plus the timeouts for telling the peers
    /// and for closing.
    pub async fn depart(&self) {
        let handoff = &self.local.handoff;
        let deadline = self.now_instant() + DEPARTURE_TIMEOUT;
        let was_drained = handoff.is_drained_for(&self.view());
        if self.local.activity.is_mass_leave() && self.view().has_handoff_target() {
            let handed_off = handoff.drained(|| self.view());
            drop(timeout(DELIVERY_TIMEOUT, handed_off).await);
        }
        self.send_failover_counts_now();
        let delivered = timeout(DELIVERY_TIMEOUT, self.await_deliveries());
        if delivered.await.is_err() {
            warn!(
                "leaving before all changes of counters were told; a count may be too high, so \
                 check the network between the nodes"
            );
        }
        // A partition may have healed meanwhile. Members that rejoin can then pass slots to this node. It does
        // not decide those slots, so it may withhold them for a second in case another member does. The wait must
        // outlast that delay, and so takes all the remaining time.
        if was_drained && self.view().has_handoff_target() {
            drop(timeout_at(deadline, handoff.drained(|| self.view())).await);
        }
        if let Some(persister) = &self.persister {
            // Save the member list, from which the next start learns which members took this node's counters.
            persister.save_roster_after_handoff(&self.local, &self.view());
        }
        self.announce_stranded_slots();
        self.control.depart().await;
        self.transport.close(CloseCode::Leaving).await;
    }

    /// Tells the peers which slots lose counts with this node, so that they mark those keys as degraded.
    ///
    /// The peers cannot always detect this. When several members leave, a new owner may take a slot from one that never
    /// received it from this node.
    fn announce_stranded_slots(&self) {
        let routes = self.routes.load();
        let view = &routes.view;
        let slots = self.local.handoff.stranded_slots(view);
        if slots.is_empty() || !view.has_handoff_target() || !self.has_counters() {
            return;
        }
        let loss = Loss::new(&view.identity, slots);
        log_loss(&loss);
        let mut status = self.statuses.base_status();
        status.losses = vec![loss];
        routes.announce_status(&status);
    }

    async fn await_deliveries(&self) {
        while self.has_undelivered_changes() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether adjustments or failover counts are still on their way. The last node has no peer to send the counts to.
    fn has_undelivered_changes(&self) -> bool {
        let routes = self.routes.load();
        self.entry_node.credit().has_scheduled_charges()
            || self.adjuster.backlog.is_in_use()
            || routes.links().any(|link| link.has_pending_adjustments())
            || (routes.view.has_handoff_target() && !self.local.owed.is_empty())
    }

    /// Saves the last changes, if the node has persistence. Call it once, when it serves no more
    /// checks. It waits for as long as the disk takes.
    pub async fn save(&self) {
        // Evictions are logged once a minute, and no later line would report the last ones.
        let stats = self.local.store.stats();
        self.memory.lock().log_evictions(&stats);
        if let Some(persister) = &self.persister {
            let save_counters = persister.close(&self.local, &self.fallback);
            let save_overrides = self.operator_state.wait_until_saved();
            // The tasks that write to disk log their own failures.
            let (_saved, ()) = tokio::join!(biased; save_overrides, save_counters);
        }
    }
}

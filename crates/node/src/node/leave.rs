//! Leaving: slots and what was counted for others go to the others, and those who do not know yet are still answered
//! for a while.
//!
//! Knows nothing of how slots move. Each wait has a bound, behind which the node goes all the same and says so.

use std::time::Duration;

use tracing::warn;

use super::Node;
use crate::{
    clock::Clock as _, config::Seed, persistence::JOURNAL_LAG, transport::close::CloseCode,
};

/// How long a node that leaves waits at most until its slots are handed over.
const DRAIN: Duration = Duration::from_secs(5);
/// How much of that time the last node waits for a newcomer.
const NEWCOMER: Duration = Duration::from_secs(4);
/// How long it passes checks on after that.
const RELAY: Duration = Duration::from_secs(1);
/// How long a node that goes waits for owners to take changes of their counters, and how often it looks.
const LAST_CHANGES: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// How long a stopping node waits for its disk.
const LAST_WRITE: Duration = Duration::from_secs(5);

impl Node {
    /// Leaves the cluster: [`hand_over`](Self::hand_over), [`depart`](Self::depart), [`save`](Self::save).
    pub async fn leave(&self) {
        self.hand_over().await;
        self.depart().await;
        if tokio::time::timeout(LAST_WRITE, self.save()).await.is_err() {
            warn!("stopping before the last counters were saved");
        }
    }

    /// Saves the last changes, if the node has persistence. Call it once, when it serves no more
    /// checks. It waits for as long as the disk takes.
    pub async fn save(&self) {
        if let Some(persister) = &self.persister {
            persister.close(&self.pump.shares).await;
        }
    }

    /// Hands its slots over, and still answers whoever asks. Takes 6.3 seconds at most.
    pub async fn hand_over(&self) {
        if self.persister.is_some() && !self.view().members.is_empty() {
            // If all nodes stop at once, this is the last chance for changes to reach a second disk.
            tokio::time::sleep(JOURNAL_LAG.into()).await;
        }
        self.control.leave().await;
        let handoff = &self.owner.handoff;
        self.owner.unreported.flush();
        self.owner.activity.touch();
        let started = self.clock.instant(self.clock.now());
        let until = started + DRAIN;
        loop {
            drop(tokio::time::timeout_at(started + NEWCOMER, self.await_newcomer()).await);
            if self.view().members.is_empty() {
                break;
            }
            let drained = handoff.drained(|| self.view());
            let is_late = tokio::time::timeout_at(until, drained).await.is_err();
            if is_late {
                warn!("leaving before all slots were handed over");
            }
            // Those who do not know yet still ask this node, or hand slots over to it.
            tokio::time::sleep(RELAY).await;
            let may_wait = self.clock.instant(self.clock.now()) < started + NEWCOMER;
            if is_late
                || handoff.is_drained_for(&self.view()) && !(may_wait && self.needs_newcomer())
            {
                break;
            }
        }
    }

    /// Whether counters would be lost for lack of a taker, and a scheduler may be about to start one.
    fn needs_newcomer(&self) -> bool {
        let has_counters = || {
            let stats = self.owner.store.stats();
            stats.keys + stats.foreign > 0
        };
        self.persister.is_none()
            && self
                .config
                .seeds
                .iter()
                .any(|seed| matches!(seed, Seed::Name { .. }))
            && !self.view().has_takers()
            && self.owner.handoff.holds_any()
            && has_counters()
    }

    async fn await_newcomer(&self) {
        let mut views = self.view_changes();
        while self.needs_newcomer() && views.changed().await.is_ok() {}
    }

    /// Tells peers of the changes that still wait, that it goes, and closes all connections: no peer can be asked
    /// any more. Takes a second and the timeouts of control and transport at most.
    pub async fn depart(&self) {
        self.owner.unreported.flush();
        self.owner.activity.touch();
        let told = tokio::time::timeout(LAST_CHANGES, self.all_told());
        if told.await.is_err() {
            warn!("leaving before all changes of counters were told");
        }
        if let Some(persister) = &self.persister {
            persister.handle_handoff(&self.view());
        }
        self.control.depart().await;
        self.transport.close(CloseCode::Leaving).await;
    }

    /// Waits until no change of a counter waits for its owner, and nothing that was counted in its stead. Who goes
    /// alone has nobody to tell.
    async fn all_told(&self) {
        let waits = || {
            let routes = self.routes.load();
            self.adjuster.queue.waiting() > 0
                || routes.links().any(|link| link.has_pending_adjustments())
                || routes.view.has_takers() && !self.owner.unreported.is_empty()
        };
        while waits() {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
}

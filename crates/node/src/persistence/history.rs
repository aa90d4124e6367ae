//! Follows the membership, to record who holds the counters and whom the cluster has outlived.

use std::sync::Arc;

use tollgate_limit::Nanos;
use tollgate_wire::{
    identity::{BootId, Phase},
    replica::saved::Departure,
};

use super::roster::Roster;
use crate::{clock::Clock as _, owner::Owner, persistence_state::PersistenceState, view::View};

/// Members lost within this time of each other may not have passed their counters on.
pub(super) const LOSS_WINDOW: Nanos = Nanos::from_millis(10_000);
/// How long a view must last before its standbys are assumed to have subscribed.
const STABLE_AFTER: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub(super) struct History {
    view: Option<Arc<View>>,
    /// When the view changed, unless it is in the manifest.
    unsaved_since: Option<Nanos>,
    losses: Vec<Loss>,
}

#[derive(Debug)]
struct Loss {
    boot: BootId,
    at: Nanos,
    was_graceful: bool,
    is_recorded: bool,
}

impl History {
    /// Announces the members that this node has outlived for [`LOSS_WINDOW`], as part of a majority.
    pub(super) fn record_departures(
        &mut self,
        now: Nanos,
        view: &Arc<View>,
        owner: &Owner,
        saved: &PersistenceState,
    ) {
        if !self
            .view
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, view))
        {
            self.handle_view(now, view);
            saved
                .exchange
                .peers
                .lock()
                .retain(|node, _| view.members.iter().any(|it| it.node == *node));
        }
        let age = |loss: &Loss| now.saturating_sub(loss.at);
        while let Some(loss) = self
            .losses
            .iter_mut()
            .find(|it| !it.is_recorded && age(it) >= LOSS_WINDOW)
        {
            loss.is_recorded = true;
            let (boot, lost_at_ms) = (loss.boot, owner.clock.unix_millis(loss.at));
            let is_known = saved
                .exchange
                .departure_of(boot)
                .is_some_and(|it| it.saved_before_ms > lost_at_ms);
            if is_known || view.phase() != Phase::Active || owner.degradation.is_minority() {
                continue;
            }
            let crashed = self
                .losses
                .iter()
                .filter(|it| !it.was_graceful && it.boot != boot);
            saved.exchange.announce_departures(vec![Departure {
                boot,
                saved_before_ms: owner.clock.unix_millis(now),
                effective_at_ms: 0,
                lost_with: crashed.map(|it| it.boot).collect(),
            }]);
            saved.save_departures(now);
        }
        self.losses
            .retain(|it| age(it) < LOSS_WINDOW.saturating_add(LOSS_WINDOW));
    }

    fn handle_view(&mut self, now: Nanos, view: &Arc<View>) {
        let is_gone = |boot| view.members.iter().all(|it| it.boot != boot);
        if let Some(last) = self.view.replace(Arc::clone(view)) {
            let gone = last.members.iter().filter(|it| is_gone(it.boot));
            self.losses.extend(gone.map(|it| Loss {
                boot: it.boot,
                at: now,
                was_graceful: it.phase == Phase::Leaving,
                is_recorded: false,
            }));
        }
        self.losses.retain(|it| is_gone(it.boot));
        self.unsaved_since = Some(now);
    }

    /// A new manifest, once the counters are where the view places them.
    pub(super) fn poll_manifest(
        &mut self,
        now: Nanos,
        view: &View,
        owner: &Owner,
    ) -> Option<Roster> {
        let has_copy = |node| {
            owner
                .replicator
                .backlog(now, node)
                .is_some_and(|it| it.slots_to_copy == 0)
        };
        self.unsaved_since.take_if(|since| {
            now.saturating_sub(*since) >= STABLE_AFTER
                && view.phase() == Phase::Active
                && owner.handoff.moving() == (0, 0)
                && view
                    .members
                    .iter()
                    .all(|it| it.phase != Phase::Active || has_copy(&it.node))
        })?;
        Some(Roster::new(now, view, owner))
    }
}

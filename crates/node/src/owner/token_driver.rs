//! Drives [`SlotTokens`]: feeds it the views and the held slots, paces its roll calls, and publishes its tokens.
//!
//! It runs under the lock of the [`HandoffDriver`](super::handoff_driver::HandoffDriver), so a slot and its token move
//! together.
//!
//! A holder without the token is unmarked in one case. The standby of a crashed owner has been deciding unmarked, and
//! stays so for [`INHERITED_FOR`] once it owns the slots, which is normally ample for its roll call.

use std::sync::{Arc, atomic::Ordering};

use tollgate_cluster::{Handoff, SlotTokens};
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::tokens::{self, RollCallRequest, RollCallResponse},
};

use super::{replicator::Replicator, silent_seeds::SilentSeeds};
use crate::{
    degraded_responses::TokenFlags,
    gossip::list,
    view::{GENERATION_STEP, View},
};

const INHERITED_FOR: Nanos = Nanos::from_millis(5_000);
/// Requests are repeated after half the time since this node's members or slots last changed, within these bounds.
const MIN_INTERVAL: Nanos = Nanos::from_millis(10);
const MAX_INTERVAL: Nanos = Nanos::from_millis(1_000);
/// The operator is warned once tokens have been missing for this long.
const WARN_AFTER: Nanos = Nanos::from_millis(5_000);

#[derive(Debug)]
pub(crate) struct TokenDriver {
    pub(crate) machine: SlotTokens,
    view: View,
    has_older_member: bool,
    seeds: SilentSeeds,
    replicator: Arc<Replicator>,
    flags: Arc<TokenFlags>,
    published: SlotSet,
    inherited: SlotSet,
    inherited_until: Nanos,
    /// Since when a held slot has had no token.
    lacking_since: Option<Nanos>,
    /// The machine's version, and when it began.
    version: u64,
    changed_at: Nanos,
    sent_at: Nanos,
}

impl TokenDriver {
    pub(super) fn new(
        view: &View,
        seeds: SilentSeeds,
        replicator: &Arc<Replicator>,
        flags: &Arc<TokenFlags>,
    ) -> Self {
        Self {
            machine: SlotTokens::new(view.identity.boot),
            view: view.clone(),
            has_older_member: false,
            seeds,
            replicator: Arc::clone(replicator),
            flags: Arc::clone(flags),
            published: SlotSet::new(),
            inherited: SlotSet::new(),
            inherited_until: Nanos::ZERO,
            lacking_since: None,
            version: 0,
            changed_at: Nanos::ZERO,
            sent_at: Nanos::ZERO,
        }
    }

    /// Call it before `handoff` gets the view.
    pub(super) fn handle_view(&mut self, now: Nanos, view: &View, handoff: &mut Handoff) {
        let before = std::mem::replace(&mut self.view, view.clone());
        let has_rejoined = view
            .identity
            .generation
            .saturating_sub(before.identity.generation)
            >= GENERATION_STEP;
        if has_rejoined {
            self.revoke();
        } else if before.phase() == Phase::Active
            && self.marked().is_empty()
            && !self.published.is_empty()
        {
            self.inherit(now, &before);
        }
        self.machine
            .handle_peers(view.members.iter().map(|member| member.boot).collect());
        self.flags
            .has_peers
            .store(!view.members.is_empty(), Ordering::Relaxed);
        self.has_older_member = view.cluster_version() < tokens::VERSION;
        handoff.set_has_tokens(!self.has_older_member);
    }

    /// Records the slots that this node now owns in place of members that have vanished without leaving.
    fn inherit(&mut self, now: Nanos, before: &View) {
        let view = &self.view;
        let has_vanished = |member: &&Identity| {
            view.peer(&member.node)
                .is_none_or(|current| current.boot != member.boot)
        };
        let vanished = before.members.iter().filter(has_vanished);
        let crashed =
            Vec::from_iter(vanished.filter_map(|member| before.placement.index_of(&member.node)));
        if crashed.is_empty() || view.own.is_none() {
            return;
        }
        self.inherited.extend(&SlotSet::from_fn(|slot| {
            view.placement.owner(slot) == view.own
                && before
                    .placement
                    .owner(slot)
                    .is_some_and(|owner| crashed.contains(&owner))
        }));
        self.inherited_until = now.saturating_add(INHERITED_FOR);
    }

    pub(crate) fn revoke(&mut self) {
        self.machine.revoke();
        self.inherited = SlotSet::new();
    }

    pub(crate) fn handle_request(
        &mut self,
        now: Nanos,
        request: &RollCallRequest,
        unreported: &SlotSet,
    ) -> Option<RollCallResponse> {
        self.review_seeds(now);
        self.machine.handle_request(request, unreported)
    }

    pub(crate) fn handle_response(
        &mut self,
        now: Nanos,
        peer: BootId,
        response: &RollCallResponse,
    ) {
        if self.machine.handle_response(peer, response) {
            self.send_requests(now);
        }
    }

    /// Starts or repeats a roll call if that is due, and returns when to call again. `backoff` is the extra wait in a
    /// large or congested cluster.
    pub(super) fn handle_timer(
        &mut self,
        now: Nanos,
        backoff: Nanos,
        handoff: &Handoff,
    ) -> Option<Nanos> {
        if self.lacking_since.is_none() && self.inherited.is_empty() {
            return None;
        }
        self.publish(now);
        let expiry = (!self.inherited.is_empty()).then_some(self.inherited_until);
        // Each handoff would restart the roll call. It ends with an event, which runs the timer.
        if self.lacking_since.is_none() || handoff.moving() != (0, 0) {
            return expiry;
        }
        if now >= self.next_send_at(backoff) {
            self.review_seeds(now);
            self.machine.start_roll_call();
            self.send_requests(now);
            self.publish(now);
        }
        Some(self.next_send_at(backoff).min(expiry.unwrap_or(Nanos::MAX)))
    }

    fn next_send_at(&self, backoff: Nanos) -> Nanos {
        let unchanged_for = self.sent_at.saturating_sub(self.changed_at);
        let longest = MAX_INTERVAL.saturating_add(backoff).saturating_add(backoff);
        let interval = Nanos::new(unchanged_for.as_nanos() / 2).clamp(MIN_INTERVAL, longest);
        self.sent_at
            .saturating_add(interval)
            .saturating_add(backoff)
    }

    fn send_requests(&mut self, now: Nanos) {
        self.sent_at = now;
        for member in self.view.members.iter() {
            if let Some(request) = self.machine.request_to(member.boot)
                && let Some(orders) = self.replicator.order_queue(&member.node)
            {
                orders.set_roll_call(request);
            }
        }
    }

    fn review_seeds(&mut self, now: Nanos) {
        if !self.machine.is_established() {
            self.machine
                .handle_standing(self.seeds.standing(now, &self.view));
        }
    }

    /// Takes the tokens that need no messages, and shows the result to checks. Call it after every event.
    pub(super) fn publish(&mut self, now: Nanos) {
        if self.has_older_member {
            self.machine.presume();
        } else if self.view.members.is_empty() {
            self.review_seeds(now);
            self.machine.start_roll_call();
        }
        if std::mem::replace(&mut self.version, self.machine.version()) != self.version {
            self.changed_at = now;
        }
        self.lacking_since = match self.machine.lacking().is_empty() || self.machine.is_minority() {
            true => None,
            false => self.lacking_since.or(Some(now)),
        };
        if now >= self.inherited_until || self.machine.is_minority() {
            self.inherited = SlotSet::new();
        }
        self.inherited.subtract(self.machine.tokens());
        let mut unmarked = self.machine.tokens().clone();
        unmarked.extend(&self.inherited);
        if unmarked != self.published {
            self.flags.set_unmarked(&unmarked);
            self.published = unmarked;
        }
        self.flags
            .is_established
            .store(self.machine.is_established(), Ordering::Relaxed);
    }

    /// The held slots whose responses are marked for lack of the token.
    fn marked(&self) -> SlotSet {
        self.machine.lacking().without(&self.inherited)
    }

    /// The number of slots that are marked only until the members have responded.
    pub(crate) fn slots_in_roll_call(&self) -> usize {
        let has_silent_seed = self.waits_for_seeds() && self.seeds.warning(&self.view).is_some();
        match self.lacking_since.is_none() || has_silent_seed {
            true => 0,
            false => self.marked().len(),
        }
    }

    pub(crate) fn epoch_for_take(&self) -> Option<u64> {
        self.machine.epoch_for_take(|| self.is_known_to_all())
    }

    /// Whether every active peer has this node among its members, as its replication stream shows.
    pub(crate) fn is_known_to_all(&self) -> bool {
        let mut peers = self.view.members.iter();
        self.has_older_member
            || peers.all(|peer| {
                peer.phase != Phase::Active || self.replicator.follower(&peer.node).is_some()
            })
    }

    /// Stops waiting for a silent seed, and returns whether `id` names one.
    pub(crate) fn forget_seed(&mut self, now: Nanos, id: &NodeId) -> bool {
        let is_seed = self.waits_for_seeds() && self.seeds.forget(id, &self.view);
        self.review_seeds(now);
        is_seed
    }

    fn waits_for_seeds(&self) -> bool {
        !self.machine.is_established() && self.lacking_since.is_some()
    }

    pub(crate) fn warning(&self, now: Nanos) -> Option<String> {
        if self.waits_for_seeds()
            && let Some(warning) = self.seeds.warning(&self.view)
        {
            return Some(warning);
        }
        if now.saturating_sub(self.lacking_since?) < WARN_AFTER {
            return None;
        }
        let peers = self.view.members.iter();
        let awaited = peers.filter(|peer| self.machine.request_to(peer.boot).is_some());
        let mut awaited = list(awaited.map(|peer| &peer.node));
        if awaited.is_empty() {
            awaited.push_str("all members");
        }
        Some(format!(
            "{} slots are degraded, because another node may be deciding them; this node waits for \
             {awaited} to rule that out, so check the other warnings and UDP between the nodes",
            self.machine.lacking().len()
        ))
    }
}

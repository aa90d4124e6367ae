//! Drives [`Ownership`]: feeds it the views and the held slots, paces its roll calls, and publishes its state.
//!
//! It runs under the lock of the [`HandoffDriver`](super::handoff_driver::HandoffDriver), so a slot and its token move
//! together.

use std::sync::Arc;

use tollgate_cluster::{Cause, Handoff, Ownership};
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::tokens::{RollCallRequest, RollCallResponse},
};

use super::{replicator::Replicator, silent_seeds::SilentSeeds};
use crate::{
    degraded_responses::TokenFlags,
    gossip::list,
    view::{GENERATION_STEP, View},
};

/// Requests are repeated after half the time since this node's members or slots last changed, within these bounds.
const MIN_INTERVAL: Nanos = Nanos::from_millis(10);
const MAX_INTERVAL: Nanos = Nanos::from_millis(1_000);
/// The operator is warned once tokens have been missing for this long.
const WARN_AFTER: Nanos = Nanos::from_millis(5_000);

#[derive(Debug)]
pub(crate) struct TokenDriver {
    pub(crate) ownership: Ownership,
    view: View,
    seeds: SilentSeeds,
    replicator: Arc<Replicator>,
    flags: Arc<TokenFlags>,
    published: SlotSet,
    /// Since when a held slot has had no token.
    lacking_since: Option<Nanos>,
    /// The tokens' version, and when it began.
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
            ownership: Ownership::new(view.identity.boot),
            view: view.clone(),
            seeds,
            replicator: Arc::clone(replicator),
            flags: Arc::clone(flags),
            published: SlotSet::new(),
            lacking_since: None,
            version: 0,
            changed_at: Nanos::ZERO,
            sent_at: Nanos::ZERO,
        }
    }

    /// Call it before the handoff gets the view.
    pub(super) fn handle_view(&mut self, now: Nanos, view: &View) {
        let before = std::mem::replace(&mut self.view, view.clone());
        let has_rejoined = view
            .identity
            .generation
            .saturating_sub(before.identity.generation)
            >= GENERATION_STEP;
        if has_rejoined {
            self.ownership.handle_rejoin();
        } else if let Some(slots) = taken_from_crashed(&before, view) {
            self.ownership.handle_crash(now, &slots);
        }
        self.ownership
            .tokens
            .handle_peers(view.members.iter().map(|member| member.boot).collect());
        self.flags.set_has_peers(!view.members.is_empty());
    }

    pub(crate) fn handle_request(
        &mut self,
        now: Nanos,
        request: &RollCallRequest,
        owed: &SlotSet,
    ) -> Option<RollCallResponse> {
        self.review_seeds(now);
        self.ownership.tokens.handle_request(request, owed)
    }

    pub(crate) fn handle_response(
        &mut self,
        now: Nanos,
        peer: BootId,
        response: &RollCallResponse,
    ) {
        if self.ownership.tokens.handle_response(peer, response) {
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
        if self.lacking_since.is_none() && self.ownership.poll_timeout().is_none() {
            return None;
        }
        self.publish(now);
        let expiry = self.ownership.poll_timeout();
        // Each handoff would restart the roll call. It ends with an event, which runs the timer.
        if self.lacking_since.is_none() || handoff.moving() != (0, 0) {
            return expiry;
        }
        if now >= self.next_send_at(backoff) {
            self.review_seeds(now);
            self.ownership.tokens.start_roll_call();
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
            if let Some(request) = self.ownership.tokens.request_to(member.boot)
                && let Some(orders) = self.replicator.order_queue(&member.node)
            {
                orders.set_roll_call(request);
            }
        }
    }

    fn review_seeds(&mut self, now: Nanos) {
        if !self.ownership.tokens.is_established() {
            let standing = self.seeds.standing(now, &self.view);
            self.ownership.handle_seeds(standing);
        }
    }

    /// Takes the tokens that need no messages, and shows the result to checks. Call it after every event.
    pub(super) fn publish(&mut self, now: Nanos) {
        if self.view.members.is_empty() {
            self.review_seeds(now);
            self.ownership.tokens.start_roll_call();
        }
        if std::mem::replace(&mut self.version, self.ownership.tokens.version()) != self.version {
            self.changed_at = now;
        }
        self.lacking_since = match self.ownership.tokens.lacking().is_empty()
            || self.ownership.tokens.is_minority()
        {
            true => None,
            false => self.lacking_since.or(Some(now)),
        };
        self.ownership.handle_time(now);
        self.flags.set_standing(&self.ownership);
        let unmarked = self.ownership.unmarked();
        if unmarked != self.published {
            self.flags.set_unmarked(&unmarked);
            self.published = unmarked;
        }
    }

    /// The number of slots that are marked only until the members have responded.
    pub(crate) fn slots_in_roll_call(&self) -> usize {
        match self.lacking_since.is_none() || self.waits_for_other_cluster() {
            true => 0,
            false => self.ownership.marked().len(),
        }
    }

    /// Why slots are marked now, unless that is a roll call that may yet end in the usual time.
    pub(crate) fn lasting_cause(&self, now: Nanos) -> Option<Cause> {
        let is_overdue = now.saturating_sub(self.lacking_since?) >= WARN_AFTER;
        (is_overdue || self.waits_for_other_cluster()).then(|| self.ownership.cause())
    }

    fn waits_for_other_cluster(&self) -> bool {
        self.waits_for_seeds()
            && (self.ownership.cause() == Cause::FormerPeers
                || self.seeds.warning(&self.view).is_some())
    }

    pub(crate) fn epoch_for_take(&self) -> Option<u64> {
        self.ownership
            .tokens
            .epoch_for_take(|| self.is_known_to_all())
    }

    /// Whether every active peer has this node among its members, as its replication stream shows.
    pub(crate) fn is_known_to_all(&self) -> bool {
        let mut peers = self.view.members.iter();
        peers.all(|peer| {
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
        !self.ownership.tokens.is_established() && self.lacking_since.is_some()
    }

    pub(crate) fn warnings(&self, now: Nanos) -> impl Iterator<Item = String> + use<> {
        let warnings = [
            self.seeds.never_responded(&self.view),
            self.missing_tokens(now),
        ];
        warnings.into_iter().flatten()
    }

    fn missing_tokens(&self, now: Nanos) -> Option<String> {
        self.lasting_cause(now)?;
        if self.waits_for_other_cluster() {
            return self.seeds.warning(&self.view);
        }
        let peers = self.view.members.iter();
        let awaited = peers.filter(|peer| self.ownership.tokens.request_to(peer.boot).is_some());
        let mut awaited = list(awaited.map(|peer| &peer.node));
        if awaited.is_empty() {
            awaited.push_str("all members");
        }
        Some(format!(
            "{} slots are degraded, because another node may be deciding them; this node waits for \
             {awaited} to rule that out, so check the other warnings and UDP between the nodes",
            self.ownership.tokens.lacking().len()
        ))
    }
}

/// The slots that this node now owns in place of members that have vanished without leaving, if any have.
fn taken_from_crashed(before: &View, view: &View) -> Option<SlotSet> {
    let has_vanished = |member: &&Identity| {
        view.peer(&member.node)
            .is_none_or(|current| current.boot != member.boot)
    };
    let vanished = before.members.iter().filter(has_vanished);
    let crashed =
        Vec::from_iter(vanished.filter_map(|member| before.placement.index_of(&member.node)));
    if crashed.is_empty() || view.own.is_none() || before.phase() != Phase::Active {
        return None;
    }
    Some(SlotSet::from_fn(|slot| {
        let former = before.placement.owner(slot);
        view.placement.owner(slot) == view.own
            && former.is_some_and(|owner| crashed.contains(&owner))
    }))
}

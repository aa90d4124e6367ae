//! Decides when this node has finished joining the cluster, and may become *active*: own keys and decide their checks.
//!
//! Say nodes A and B are running, and node C starts. If C became active at once, it would count its keys from zero,
//! although A and B already have counters for them. So C takes two steps first:
//!
//! 1. The *search*. C dials its *seeds* (configured addresses or DNS names) and fetches their member lists, until a
//!    list names an active member. The search also ends if every address responds and no member is active, because the
//!    whole cluster is then starting.
//! 2. C waits for the counters of the keys that it will own.
//!
//! Each step has a timeout, after which C becomes active anyway. That would be wrong in three cases, so there the
//! timeout does not end the join:
//!
//! - A *duplicate* is running: another process with C's node id.
//! - A seed *refuses* C, for example because their secrets differ, and no other node has sent a list. [`Attempts`]
//!   records which addresses refuse. [`Joining`], which keeps the timeout, is told only whether any address does.
//! - A cached DNS answer may be out of date and hide a running cluster. [`DnsWait`] waits for a fresh answer.
//!
//! A running node takes both steps again when it *rejoins*, for example after a pause or a change of address. The peers
//! that were up until then are its *former peers*.

use std::{collections::BTreeSet, net::SocketAddr};

use tollgate_cluster::{JoinTimeoutOutcome, Joining, Seeds, WARM_TIMEOUT};
use tollgate_limit::{Nanos, NodeId};

use super::{
    KnownMembers,
    attempts::Attempts,
    dns_wait::{DnsWait, WaitStatus},
    rounds::Round,
    seed_addresses::SeedAddresses,
};

/// The longest time that gossip takes to declare a crashed member down.
const DETECTION_BOUND: Nanos = Nanos::from_millis(15_000);

#[derive(Debug)]
pub(in crate::gossip) struct JoinProgress {
    /// The current step and its deadline. Its methods call the end of the search "members fetched".
    step: Joining,
    step_started_at: Nanos,
    search_timeout: Nanos,
    /// The wait for a fresh DNS answer. `None` if no DNS TTL applies, and once the wait is over.
    dns_wait: Option<DnsWait>,
    /// The nodes whose member list has been fetched during the search.
    fetched_from: BTreeSet<NodeId>,
    /// The duplicate's address. This node stays out of the cluster while the duplicate runs.
    duplicate: Option<SocketAddr>,
    /// Whether this process has ever rejoined while it had peers.
    has_rejoined: bool,
    /// The former peers that have not responded since the rejoin.
    unreached_former_peers: BTreeSet<SocketAddr>,
}

impl JoinProgress {
    /// Without seeds, the join is done at once.
    pub(super) fn new(now: Nanos, seeds: &SeedAddresses, search_timeout: Nanos) -> Self {
        let has_seeds = if seeds.is_empty() {
            Seeds::None
        } else {
            Seeds::Some
        };
        Self {
            step: Joining::new(now, has_seeds, search_timeout),
            step_started_at: now,
            search_timeout,
            dns_wait: seeds.dns_ttl().map(|ttl| DnsWait::new(now, ttl)),
            fetched_from: BTreeSet::new(),
            duplicate: None,
            has_rejoined: false,
            unreached_former_peers: BTreeSet::new(),
        }
    }

    /// Goes back to the search, for a rejoin. `peers` has the addresses of the former peers. With [`Seeds::None`] there
    /// is nobody to dial, and the join is done at once.
    pub(super) fn restart(&mut self, now: Nanos, seeds: Seeds, peers: BTreeSet<SocketAddr>) {
        self.step = Joining::new(now, seeds, self.search_timeout);
        self.step_started_at = now;
        self.fetched_from.clear();
        self.has_rejoined |= !peers.is_empty();
        self.unreached_former_peers = peers;
    }

    /// The duplicate has stopped. It may have been part of a cluster, so even a node without seeds searches again.
    pub(super) fn restart_after_duplicate(&mut self, now: Nanos) {
        self.duplicate = None;
        self.restart(now, Seeds::Some, BTreeSet::new());
    }

    /// Whether the node may be active.
    pub(in crate::gossip) const fn is_done(&self) -> bool {
        self.step.is_done() && !self.has_duplicate()
    }

    /// Whether the node must keep dialling: to find members, or to find out when the duplicate has stopped.
    pub(in crate::gossip) fn must_search(&self) -> bool {
        self.is_in_search_step() || self.has_duplicate()
    }

    fn is_in_search_step(&self) -> bool {
        self.step.needs_members()
    }

    /// Whether a duplicate or a refusal keeps the join from ending.
    pub(super) fn is_blocked(&self, attempts: &Attempts) -> bool {
        self.has_duplicate() || self.is_refused(attempts)
    }

    /// Whether some address refuses this node, and the search has fetched no member list from any other address.
    fn is_refused(&self, attempts: &Attempts) -> bool {
        self.is_in_search_step() && self.fetched_from.is_empty() && attempts.has_refusals()
    }

    pub(super) const fn awaits_fresh_dns(&self) -> bool {
        self.dns_wait.is_some()
    }

    pub(in crate::gossip) const fn has_duplicate(&self) -> bool {
        self.duplicate.is_some()
    }

    pub(super) const fn duplicate(&self) -> Option<SocketAddr> {
        self.duplicate
    }

    pub(super) const fn unreached_former_peers(&self) -> &BTreeSet<SocketAddr> {
        &self.unreached_former_peers
    }

    // Step 1: the search.

    /// The process at `address` seems to have this node's id. Only the first duplicate is tracked.
    pub(in crate::gossip) fn handle_duplicate(&mut self, address: SocketAddr) {
        self.duplicate.get_or_insert(address);
    }

    /// An address has refused this node. Unless a member list has arrived, the timeout can no longer end the search.
    pub(super) fn handle_refused(&mut self) {
        self.step.handle_refused();
    }

    /// No address refuses this node any more. If a refusal was holding back the join, the search gets a new timeout.
    pub(super) fn handle_no_refusals_left(&mut self, now: Nanos) {
        self.step.handle_refusals_over(now);
    }

    /// `address` has responded. The search ends once all former peers have responded. None of them needs to be active,
    /// because they may all be rejoining too.
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr) {
        let was_former_peer = self.unreached_former_peers.remove(&address);
        if was_former_peer && self.unreached_former_peers.is_empty() {
            self.end_search(now);
        }
    }

    /// The node `from` has sent its member list, which shows that it accepts this node. Refusals by other nodes then no
    /// longer hold back the join. The first list from each node also restarts the search's timeout.
    pub(in crate::gossip) fn handle_member_list(&mut self, now: Nanos, from: &NodeId) {
        if self.is_in_search_step() && self.fetched_from.insert(from.clone()) {
            self.step.handle_accepted(now);
        }
    }

    /// Ends the search if the finished `round` shows that the whole cluster is starting.
    ///
    /// A list with an active member would have ended the search already. So if every lookup and dial succeeded, no
    /// member is active. That conclusion needs current addresses, so the DNS wait must be over first.
    pub(super) fn end_search_if_cluster_is_new(
        &mut self,
        now: Nanos,
        round: &Round,
        known: &KnownMembers,
        seeds: &SeedAddresses,
    ) {
        if let Some(wait) = &mut self.dns_wait {
            match wait.handle_round(now, round, known, &seeds.addresses()) {
                WaitStatus::Waiting => return,
                WaitStatus::Over => self.dns_wait = None,
            }
        }
        if !round.has_failed_dial && seeds.failed_lookups().is_empty() {
            self.end_search(now);
        }
    }

    /// Moves on to step 2, because the members are known or none is active.
    pub(in crate::gossip) fn end_search(&mut self, now: Nanos) {
        self.dns_wait = None;
        if self.is_in_search_step() {
            self.step_started_at = now;
        }
        self.step.handle_members_fetched(now);
    }

    // Step 2: the wait for the counters.

    pub(in crate::gossip) fn handle_counters_received(&mut self) {
        self.step.handle_counters_received();
    }

    /// Extends the wait for counters, because an active member seems to have crashed. Other nodes hold replicas of that
    /// member's counters, but send them only after gossip has declared the member down.
    ///
    /// A process that has ever rejoined does not extend the wait, because it may hold those replicas itself. Say A has
    /// crashed while B, which holds A's replicas, is rejoining. Only active members are given keys. If B were still
    /// waiting when A is declared down, A's keys would go to the active node C, which has no counters for them.
    pub(in crate::gossip) fn handle_crashed_member(&mut self, now: Nanos) {
        let may_yet_be_declared_down = now < self.step_started_at.saturating_add(DETECTION_BOUND);
        if may_yet_be_declared_down && !self.has_rejoined {
            // `WARM_TIMEOUT` is the normal length of the wait for counters.
            self.step.postpone(now.saturating_add(WARM_TIMEOUT));
        }
    }

    // The timeouts.

    /// Ends the join if the current step has timed out, unless this node is refused. Returns what to log. `slack` is
    /// extra time that the timeout gets while this node is overloaded.
    pub(super) fn handle_timeout(
        &mut self,
        now: Nanos,
        slack: Nanos,
        attempts: &Attempts,
    ) -> Option<JoinTimeoutOutcome> {
        if self.is_timeout_suspended(attempts) {
            return None;
        }
        self.step.handle_timeout(now.saturating_sub(slack))
    }

    pub(super) fn poll_timeout(&self, slack: Nanos, attempts: &Attempts) -> Option<Nanos> {
        if self.is_timeout_suspended(attempts) {
            return None;
        }
        Some(self.step.poll_timeout()?.saturating_add(slack))
    }

    fn is_timeout_suspended(&self, attempts: &Attempts) -> bool {
        if self.has_duplicate() {
            return true;
        }
        if self.is_refused(attempts) {
            // A refused node's timeout does not end the join. It only makes the caller log the refusal, and the
            // operator needs that message during the DNS wait too.
            return false;
        }
        self.awaits_fresh_dns()
    }
}

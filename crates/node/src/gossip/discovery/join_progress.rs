//! Decides when this node has finished joining the cluster, and may become active. Joining takes two steps:
//!
//! 1. The node *searches* for members, until a fetched member list names an active one. If every address responds and
//!    none is active, the whole cluster is starting (a *cold start*), which also ends the search.
//! 2. The node waits for the counters of the keys that it will own.
//!
//! Each step has a timeout, which [`Joining`] keeps. Three things keep a timeout from ending the join:
//!
//! - Another process, a *duplicate*, has this node's id.
//! - The seeds refuse this node. [`Joining`] is told so, and its timeout then only yields a message for the log.
//! - DNS may be out of date, and hide a running cluster: see [`DnsWait`].
//!
//! A running node goes through both steps again when it *rejoins*, for example after a pause or a change of address.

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
    /// The current step and its deadline.
    step: Joining,
    step_started_at: Nanos,
    search_timeout: Nanos,
    /// `None` if no DNS TTL applies, and once the wait is over.
    dns_wait: Option<DnsWait>,
    /// The nodes whose member list has been fetched during the search.
    fetched_from: BTreeSet<NodeId>,
    /// The duplicate's address. This node sends no gossip meanwhile.
    duplicate: Option<SocketAddr>,
    /// Whether this process has ever rejoined while it had peers.
    has_rejoined: bool,
    /// The peers from before a rejoin that have not responded since.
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

    /// Goes back to the search. `peers` has the addresses of the peers that were up until now.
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

    /// Whether there is a duplicate, or the search has so far met a refusal and fetched no member list.
    pub(super) fn is_blocked(&self, attempts: &Attempts) -> bool {
        let awaits_first_list = self.is_in_search_step() && self.fetched_from.is_empty();
        self.has_duplicate() || (awaits_first_list && attempts.has_refusals())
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

    pub(super) fn handle_refused(&mut self) {
        self.step.handle_refused();
    }

    pub(super) fn handle_refusals_over(&mut self, now: Nanos) {
        self.step.handle_refusals_over(now);
    }

    /// Ends the search once all former peers have responded, even if none is active: they may all be rejoining too.
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr) {
        let was_former_peer = self.unreached_former_peers.remove(&address);
        if was_former_peer && self.unreached_former_peers.is_empty() {
            self.end_search(now);
        }
    }

    /// The first list from each node extends the search's timeout, and overrides refusals by other nodes.
    pub(in crate::gossip) fn handle_member_list(&mut self, now: Nanos, from: &NodeId) {
        if self.is_in_search_step() && self.fetched_from.insert(from.clone()) {
            self.step.handle_accepted(now);
        }
    }

    /// Ends the search if every lookup and dial of a finished round succeeded, and the DNS wait is over. An active
    /// member would have ended it already, so this is a cold start.
    pub(super) fn end_search_if_cold_start(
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

    /// An active member seems to have crashed. Its counters can come from their replicas only once it is declared down,
    /// so the wait for them is extended.
    ///
    /// A rejoining node does not wait, because it may hold those replicas itself. Say A has crashed, and B, which holds
    /// its replicas, is rejoining. If B were still waiting when A is declared down, A's keys would go to C, which has
    /// none.
    pub(in crate::gossip) fn handle_crashed_member(&mut self, now: Nanos) {
        if !self.has_rejoined && now < self.step_started_at.saturating_add(DETECTION_BOUND) {
            self.step.postpone(now.saturating_add(WARM_TIMEOUT));
        }
    }

    // The timeouts.

    /// Ends the join if its step has timed out. `slack` extends the timeout while this node runs late.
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

    /// A refused node runs its timeout even during the DNS wait: it cannot end the join, and gets the refusal logged.
    fn is_timeout_suspended(&self, attempts: &Attempts) -> bool {
        self.has_duplicate() || (self.awaits_fresh_dns() && !self.is_blocked(attempts))
    }
}

//! Decides when this node has finished joining the cluster, and may become *active*: own keys and decide their checks.
//!
//! Say nodes A and B are running, and node C starts. If C became active at once, it would count its keys from zero,
//! although A and B already have counters for them. So C takes two steps first:
//!
//! 1. C *searches* for the members. It dials its *seeds* (configured addresses or DNS names) for their member lists.
//! 2. C *warms up*. It waits for the counters of the keys that it will own.
//!
//! A running node takes both steps again when it *rejoins*, for example after a pause. The peers that were up until
//! then are its *former peers*.
//!
//! [`Joining`] is the state machine of the two steps. It gives each step a timeout, after which the node becomes active
//! anyway. The exception is a node that its seeds *refuse*, for example because their secrets differ: it keeps
//! searching, and its timeout only causes a log line. This file feeds events to that state machine, and adds three
//! rules:
//!
//! - The search ends when a list names an active member, when all former peers have responded, or when the whole
//!   cluster turns out to be starting.
//! - The warm-up is extended while the counters of a crashed member are still to come.
//! - The timeout is ignored while a *duplicate* (another process with this node's id) is running. It is also ignored
//!   while a cached DNS answer may hide a running cluster, unless the seeds refuse this node anyway.

use std::{collections::BTreeSet, net::SocketAddr};

use tollgate_cluster::{JoinTimeoutOutcome, Joining, MINORITY_TIMEOUT, Seeds, WARM_TIMEOUT};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};

use super::{
    KnownMembers,
    dns_delisting::SeedAddresses,
    seed_dialling::{Attempts, Round},
};

/// The longest time that gossip takes to declare a crashed member down.
const DETECTION_BOUND: Nanos = Nanos::from_millis(15_000);

#[derive(Debug)]
pub(in crate::gossip) struct JoinProgress {
    joining: Joining,
    search_timeout: Nanos,
    /// The nodes that have *accepted* this node during the search, by sending their member list.
    accepted_by: BTreeSet<NodeId>,
    /// The former peers that have not responded since the rejoin.
    unreached_former_peers: BTreeSet<SocketAddr>,
    /// The wait for a fresh DNS answer. `None` if no DNS TTL applies, and once the wait is over.
    dns_wait: Option<DnsWait>,
    /// The duplicate's address.
    duplicate: Option<SocketAddr>,
    warm_up_started_at: Nanos,
    /// Whether this process had peers before some rejoin, and so may still hold replicas of their counters.
    may_hold_replicas: bool,
}

impl JoinProgress {
    /// Without seeds, the join is done at once.
    pub(super) fn new(now: Nanos, seeds: &SeedAddresses, search_timeout: Nanos) -> Self {
        let has_peer_to_dial = if seeds.is_empty() {
            Seeds::None
        } else {
            Seeds::Some
        };
        Self {
            joining: Joining::new(now, has_peer_to_dial, search_timeout),
            search_timeout,
            accepted_by: BTreeSet::new(),
            unreached_former_peers: BTreeSet::new(),
            dns_wait: seeds.dns_ttl().map(|ttl| DnsWait::new(now, ttl)),
            duplicate: None,
            warm_up_started_at: now,
            may_hold_replicas: false,
        }
    }

    /// Goes back to the search, for a rejoin. Without a peer to dial, the join is done at once.
    pub(super) fn restart(
        &mut self,
        now: Nanos,
        has_peer_to_dial: Seeds,
        former_peers: BTreeSet<SocketAddr>,
    ) {
        self.joining = Joining::new(now, has_peer_to_dial, self.search_timeout);
        self.accepted_by.clear();
        self.may_hold_replicas |= !former_peers.is_empty();
        self.unreached_former_peers = former_peers;
    }

    /// Whether the node may be active.
    pub(in crate::gossip) const fn is_done(&self) -> bool {
        self.joining.is_done() && !self.has_duplicate()
    }

    // Step 1: the search.

    /// Whether the node must keep dialling: to find members, or to find out when the duplicate has stopped.
    pub(in crate::gossip) fn must_search(&self) -> bool {
        self.joining.needs_members() || self.has_duplicate()
    }

    /// The node `from` has accepted this node and sent its member list. Each such node restarts the timeout once.
    pub(in crate::gossip) fn handle_member_list(&mut self, now: Nanos, from: &NodeId) {
        if self.joining.needs_members() && self.accepted_by.insert(from.clone()) {
            self.joining.handle_accepted(now);
        }
    }

    /// Moves on to the warm-up. The caller does this when a list names an active member.
    pub(in crate::gossip) fn end_search(&mut self, now: Nanos) {
        self.dns_wait = None;
        if self.joining.needs_members() {
            self.joining.handle_members_fetched(now);
            self.warm_up_started_at = now;
        }
    }

    /// `address` has responded. The search ends once all former peers have responded. None of them needs to be active,
    /// because they may all be rejoining too.
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr) {
        let was_former_peer = self.unreached_former_peers.remove(&address);
        if was_former_peer && self.unreached_former_peers.is_empty() {
            self.end_search(now);
        }
    }

    pub(super) const fn unreached_former_peers(&self) -> &BTreeSet<SocketAddr> {
        &self.unreached_former_peers
    }

    /// Ends the search if the whole cluster is starting. `round` is a finished pass of DNS lookups and dials.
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
            if !wait.poll_over(now, round, known, &seeds.addresses()) {
                return;
            }
            self.dns_wait = None;
        }
        if !round.has_failed_dial && seeds.failed_lookups().is_empty() {
            self.end_search(now);
        }
    }

    pub(super) const fn awaits_fresh_dns(&self) -> bool {
        self.dns_wait.is_some()
    }

    // Step 2: the warm-up.

    pub(in crate::gossip) fn handle_counters_received(&mut self) {
        self.joining.handle_counters_received();
    }

    /// Extends the warm-up. Called repeatedly while an active member seems to have crashed. Other nodes hold replicas
    /// of that member's counters, but send them only after gossip has declared the member down.
    pub(in crate::gossip) fn handle_crashed_member(&mut self, now: Nanos) {
        // A rejoining node may hold replicas of the member's counters itself. It must not wait, because only an active
        // node inherits the member's keys. They would otherwise go to a node that has no counters for them.
        if self.may_hold_replicas {
            return;
        }
        // The member may only seem crashed from here. Gossip then never declares it down, so the wait needs a limit.
        if now < self.warm_up_started_at.saturating_add(DETECTION_BOUND) {
            self.joining.postpone(now.saturating_add(WARM_TIMEOUT));
        }
    }

    // Duplicates.

    /// The process at `address` seems to have this node's id. Only the first duplicate is tracked.
    pub(in crate::gossip) fn handle_duplicate(&mut self, address: SocketAddr) {
        self.duplicate.get_or_insert(address);
    }

    /// The duplicate has stopped. It may have been part of a cluster, so even a node without seeds searches again.
    pub(super) fn restart_after_duplicate(&mut self, now: Nanos) {
        self.duplicate = None;
        self.restart(now, Seeds::Some, BTreeSet::new());
    }

    pub(in crate::gossip) const fn has_duplicate(&self) -> bool {
        self.duplicate.is_some()
    }

    pub(super) const fn duplicate(&self) -> Option<SocketAddr> {
        self.duplicate
    }

    // Refusals. They hold this node back only if no node has accepted it.

    pub(super) fn handle_refused(&mut self) {
        self.joining.handle_refused();
    }

    /// No address refuses this node any more.
    pub(super) fn handle_refusals_over(&mut self, now: Nanos) {
        self.joining.handle_refusals_over(now);
    }

    /// Whether the search has met refusals and no acceptance. `attempts` has the latest result of each address's dial.
    pub(super) fn is_refused(&self, attempts: &Attempts) -> bool {
        self.joining.needs_members() && attempts.has_refusals() && self.accepted_by.is_empty()
    }

    // The timeout.

    /// Passes the time on to [`Joining`], and returns what to log. `slack` lengthens the timeout under overload.
    pub(super) fn handle_timeout(
        &mut self,
        now: Nanos,
        slack: Nanos,
        attempts: &Attempts,
    ) -> Option<JoinTimeoutOutcome> {
        if self.ignores_timeout(attempts) {
            return None;
        }
        self.joining.handle_timeout(now.saturating_sub(slack))
    }

    pub(super) fn poll_timeout(&self, slack: Nanos, attempts: &Attempts) -> Option<Nanos> {
        if self.ignores_timeout(attempts) {
            return None;
        }
        Some(self.joining.poll_timeout()?.saturating_add(slack))
    }

    fn ignores_timeout(&self, attempts: &Attempts) -> bool {
        // A refused node's timeout only logs the refusal, and the operator needs that message during the DNS wait too.
        self.has_duplicate() || (self.awaits_fresh_dns() && !self.is_refused(attempts))
    }
}

/// A node waits this long for each joining node with a lower id, for at most [`MAX_STAGGER_STEPS`] of them.
const STAGGER_STEP_MS: u64 = 2_000;
const MAX_STAGGER_STEPS: usize = 4;

/// Delays a cold start (a start of the whole cluster) while cached DNS answers may hide running members.
///
/// Suppose DNS answers are cached for 30 s, and a deploy has just replaced every node. A new node may get an old
/// answer, find no active member there, and start a second cluster. So it first waits for an answer that is newer than
/// its own start. The starting nodes then *stagger* their starts in the order of their ids: if they became active at
/// once, each would briefly own every key.
#[derive(Debug)]
struct DnsWait {
    /// When every answer that was cached before this node started has expired.
    caches_expire_at: Nanos,
    /// Five minutes after the start, which is also how long a minority waits for members that it cannot reach.
    give_up_at: Nanos,
    /// When this node first got an answer that it trusts, or gave up on one.
    stagger_from: Option<Nanos>,
}

impl DnsWait {
    const fn new(now: Nanos, ttl: Nanos) -> Self {
        Self {
            caches_expire_at: now.saturating_add(ttl),
            give_up_at: now.saturating_add(MINORITY_TIMEOUT),
            stagger_from: None,
        }
    }

    /// Advances the wait after a round, and returns whether it is over. `listed` has the seeds' current addresses.
    fn poll_over(
        &mut self,
        now: Nanos,
        round: &Round,
        known: &KnownMembers,
        listed: &BTreeSet<SocketAddr>,
    ) -> bool {
        if !self.trusts_answer(round, known, listed) && now < self.give_up_at {
            return false;
        }
        let stagger_from = *self.stagger_from.get_or_insert(now);
        now >= stagger_from.saturating_add(stagger_delay(known))
    }

    fn trusts_answer(
        &self,
        round: &Round,
        known: &KnownMembers,
        listed: &BTreeSet<SocketAddr>,
    ) -> bool {
        let is_fresh = round.has_dns_answer && round.started_at >= self.caches_expire_at;
        if known.is_alone() {
            // This node has no other evidence, and an address that failed may belong to a running member.
            is_fresh && !round.has_failed_dial
        } else {
            // This node has met other starting nodes, so weaker evidence will do. An answer that lists this node is at
            // least as recent as its start, unless its address was reused.
            let own_address = known.own.address();
            is_fresh || listed.contains(&own_address)
        }
    }
}

fn stagger_delay(known: &KnownMembers) -> Nanos {
    let goes_first = |peer: &&Identity| peer.phase == Phase::Joining && peer.node < known.own.node;
    let nodes_ahead = known.peers.iter().filter(goes_first).count();
    Nanos::from_millis(STAGGER_STEP_MS * nodes_ahead.min(MAX_STAGGER_STEPS) as u64)
}

//! Finds the running cluster through the seeds.
//!
//! Say nodes A and B are running, and node C starts. If C began to decide checks without finding them, it would count
//! the same keys separately, and callers could use each limit twice. So C must *join* before it becomes active and
//! decides checks. Joining has two steps, each with a timeout:
//!
//! 1. The *search*: C dials the seeds and fetches their member lists, until it finds an active member or sees that the
//!    whole cluster is starting.
//! 2. The *warm-up*: C waits for the counters of the keys that it will own.
//!
//! A running node takes both steps again when it *rejoins*, for example after a pause. The peers that were up until
//! then are its *former peers*.
//!
//! A dial can fail in two ways. *Silence* is a failure that may be transient, such as a timeout. A *refusal* is a
//! failure that will repeat, for example because the two nodes have different secrets. One cause of a refusal is a
//! *duplicate*: another running process with this node's id. A node that meets only silence becomes active alone after
//! the timeout. A node that meets a refusal and gets no list keeps searching, and so does a node with a duplicate.
//!
//! [`Discovery`] has three parts. It passes the results of the first part on to the other two.
//!
//! - [`Rounds`] works in *rounds*, each of which looks up the seeds and then dials. *Urgent* rounds run every second
//!   while the node is searching or alone. Otherwise *routine* rounds run every few seconds. Its field `attempts` keeps
//!   the latest result for each dialled address.
//! - [`JoinProgress`] tracks the two steps, and decides when the node has finished joining.
//! - [`DiscoveryLog`] tells the operator what went wrong.

mod dns_delisting;
mod dns_ttl_wait;
pub(super) mod duplicate_id;
mod name_lookup;
mod rounds;
mod seed_warnings;
mod silent_member_wait;

use std::{collections::BTreeSet, net::SocketAddr};

use rand::rngs::StdRng;
use tollgate_cluster::{JoinTimeoutOutcome, Joining, Seeds, WARM_TIMEOUT};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

pub(super) use self::rounds::{RoundIo, Urgency};
pub(crate) use self::seed_warnings::{DiscoverySnapshot, list};
use self::{
    dns_delisting::SeedAddresses,
    dns_ttl_wait::DnsWait,
    rounds::{Attempts, Round, Rounds},
    seed_warnings::DiscoveryLog,
    silent_member_wait::SilentMemberWait,
};
use super::{LastHeard, Lookup, list_transfer::FetchError};
use crate::{config::NodeConfig, transport::DialError};

#[derive(Debug)]
pub(super) struct Discovery {
    pub(super) rounds: Rounds,
    pub(super) join: JoinProgress,
    log: DiscoveryLog,
}

impl Discovery {
    /// `dns_ttl` is the maximum age of a cached DNS answer, if it is configured.
    pub(super) fn new(
        now: Nanos,
        config: &NodeConfig,
        dns_ttl: Option<Nanos>,
        round_io: RoundIo,
        random: StdRng,
    ) -> Self {
        let seeds = SeedAddresses::new(config.seeds.clone(), dns_ttl);
        let mut join = JoinProgress::new(now, &seeds, config.timeouts.join.into());
        if seeds.has_names() && config.last_generation == 0 {
            join.dns_wait
                .get_or_insert_with(|| DnsWait::with_assumed_ttl(now));
        }
        Self {
            join,
            rounds: Rounds::new(now, seeds, round_io, random),
            log: DiscoveryLog::default(),
        }
    }

    /// Starts joining again, for example after the process was paused or its address changed.
    ///
    /// `ever_known` has the addresses of current and former peers. `up` has the addresses of the peers that were up
    /// until now. The new search dials those peers first, and ends once all of them have responded.
    pub(super) fn rejoin(
        &mut self,
        now: Nanos,
        ever_known: &BTreeSet<SocketAddr>,
        up: BTreeSet<SocketAddr>,
    ) {
        // Every known peer serves as a seed too. A node that has no peer to dial finishes joining at once.
        let has_nobody_to_dial = ever_known.is_empty() && self.rounds.seeds.is_empty();
        let seeds = if has_nobody_to_dial {
            Seeds::None
        } else {
            Seeds::Some
        };
        self.join.restart(now, seeds, up);
        self.rounds.restart(now);
    }

    /// Gossip has found an active member. A joining node starts its next round at once, to fetch that member's list.
    pub(super) fn handle_active_member(&mut self, now: Nanos) {
        if !self.join.is_done() {
            self.rounds.expedite(now);
        }
    }

    /// Gossip has found a member at a new address. Later lookups check whether the seeds' DNS names list that address.
    pub(super) fn handle_new_address(&mut self, now: Nanos, address: SocketAddr) {
        self.rounds.seeds.expect_listing(now, address);
    }

    /// Handles a timeout of the search or of the wait for counters, and logs the outcome. `slack` is extra time that
    /// the timeout gets while this node is overloaded.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        match self.join.handle_timeout(now, slack, &self.rounds.attempts) {
            // The node keeps searching.
            Some(JoinTimeoutOutcome::Refused) => self.log.refused(now, &self.rounds),
            // The search found no peer, so the node becomes active alone.
            Some(JoinTimeoutOutcome::Alone) => self.log.starting_alone(now, &self.rounds),
            // The counters did not arrive, so the node becomes active without them.
            Some(JoinTimeoutOutcome::Cold) => {
                tracing::warn!(
                    "the counts of this node's slots have not come in time: it goes on without; \
                     some counters start too low, so check the network and the peers' CPU"
                );
            }
            None => {}
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) and [`Rounds::start_if_due`] next. `urgency` is the
    /// kind of rounds that the node runs now, if it runs any.
    pub(super) fn poll_timeout(&self, urgency: Option<Urgency>, slack: Nanos) -> Option<Nanos> {
        let join_deadline = self.join.poll_timeout(slack, &self.rounds.attempts);
        let next_round = match urgency {
            Some(Urgency::Urgent) => self.rounds.next_urgent_start(),
            // Routine rounds need no timer, because the caller wakes twice a second anyway.
            Some(Urgency::Routine) | None => None,
        };
        [join_deadline, next_round].into_iter().flatten().min()
    }

    /// The round has looked up the seeds, so its dials can start.
    pub(super) fn handle_resolved(
        &mut self,
        now: Nanos,
        lookups: Vec<Lookup>,
        known: KnownMembers,
    ) {
        self.rounds.start_dials(lookups, known, &self.join);
        self.join
            .handle_lookups(now, self.rounds.is_first_lookup_slow());
    }

    /// The node `responder` at a dialled address has returned a member list. The caller applies the list itself.
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr, responder: NodeId) {
        self.rounds.attempts.handle_reached(now, address, responder);
        self.join.handle_reached(now, address);
    }

    /// Records and logs that `address` has returned no member list. `own` is this node's id.
    pub(super) fn handle_failure(
        &mut self,
        now: Nanos,
        address: SocketAddr,
        error: FetchError,
        own: &NodeId,
    ) {
        if error == FetchError::Dial(DialError::Itself) {
            // The seed is an address of this node, which is no failure.
            self.rounds
                .attempts
                .handle_reached(now, address, own.clone());
            return;
        }
        let is_joining = !self.join.is_done();
        let duplicate = error.duplicate_at(address);
        self.rounds.record_failed_dial(duplicate);
        // A duplicate holds back only a node that is still joining.
        if is_joining && let Some(duplicate) = duplicate {
            self.join.handle_duplicate(duplicate);
        }

        let attempts = &mut self.rounds.attempts;
        let is_refusal = !error.may_heal();
        // Every round repeats a refusal, so only the first refusal from an address is a warning.
        if is_refusal && !attempts.is_refused_by(address) {
            tracing::warn!(
                %address,
                error = error.to_string(),
                "a seed does not take this node in; compare the two nodes' secrets, ids and \
                 clocks"
            );
        } else {
            tracing::debug!(%address, error = error.to_string(), "cannot join through a seed");
        }
        if is_refusal {
            self.join.handle_refused();
            attempts.handle_refused(now, address, error);
        } else {
            attempts.handle_silence(now, address, error, is_joining);
        }
    }

    /// Draws the conclusions from a finished round, and returns the state of discovery for the operator.
    pub(super) fn finish_round(&mut self, now: Nanos, known: &KnownMembers) -> DiscoverySnapshot {
        if let Some(round) = self.rounds.finish()
            && round.urgency == Urgency::Urgent
        {
            self.conclude_urgent_round(now, &round, known);
        }
        if known.is_alone() && self.join.is_done() {
            self.log.still_alone(now, &self.rounds);
        }
        if self.join.has_duplicate() {
            // A dial that finds the duplicate is recorded as a refusal, so the log reports it as one.
            self.log.refused(now, &self.rounds);
        }
        DiscoverySnapshot::new(now, &self.rounds, &self.join, known)
    }

    /// The refusal that names a member of too old a release, unless another seed has taken this node in.
    pub(super) fn old_member_in_the_way(&self) -> Option<&FetchError> {
        let attempts = &self.rounds.attempts;
        let mut errors = attempts.refusals().map(|(_address, error)| error);
        let old = errors.find(|error| matches!(error, FetchError::OldMember(_)));
        old.filter(|_| self.join.is_refused(attempts))
    }

    /// Advances the join by what only a whole round can show: that the duplicate has stopped, that no address refuses
    /// this node any more, or that no member is active anywhere.
    fn conclude_urgent_round(&mut self, now: Nanos, round: &Round, known: &KnownMembers) {
        // Every urgent round dials the duplicate first, so a round that did not find it shows that it has stopped.
        let has_duplicate_stopped = self.join.has_duplicate() && round.duplicate.is_none();
        if has_duplicate_stopped {
            self.join.restart_after_duplicate(now);
            self.rounds.restart(now);
            return;
        }
        if !self.rounds.attempts.has_refusals() {
            self.join.handle_refusals_over(now);
        }
        self.join
            .end_search_if_cluster_is_new(now, round, known, &self.rounds.seeds);
    }
}

/// Feeds events to [`Joining`], the state machine of the search and the warm-up, and adds three rules:
///
/// - The search ends when a list names an active member, when all former peers have responded, or when the whole
///   cluster turns out to be starting.
/// - The warm-up is extended while the counters of a crashed member are still to come.
/// - The timeout is ignored while a duplicate is running. It is also ignored while a cached DNS answer, or a name
///   without a first result, may hide a running cluster, unless the seeds refuse this node anyway.
#[derive(Debug)]
pub(super) struct JoinProgress {
    joining: Joining,
    search_timeout: Nanos,
    /// The nodes that have *accepted* this node during the search, by sending their member list.
    accepted_by: BTreeSet<NodeId>,
    /// The former peers that have not responded since the rejoin.
    unreached_former_peers: BTreeSet<SocketAddr>,
    /// The wait for a fresh DNS answer. `None` if none applies, and once the wait is over.
    dns_wait: Option<DnsWait>,
    /// Whether the first lookup of a name has outlasted a round and is still running.
    awaits_slow_lookup: bool,
    /// The duplicate's address.
    duplicate: Option<SocketAddr>,
    silent_member_wait: SilentMemberWait,
}

impl JoinProgress {
    /// Without seeds, the join is done at once.
    fn new(now: Nanos, seeds: &SeedAddresses, search_timeout: Nanos) -> Self {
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
            awaits_slow_lookup: false,
            duplicate: None,
            silent_member_wait: SilentMemberWait {
                warm_up_started_at: now,
                may_hold_replicas: false,
            },
        }
    }

    /// Goes back to the search, for a rejoin. Without a peer to dial, the join is done at once.
    fn restart(&mut self, now: Nanos, has_peer_to_dial: Seeds, former_peers: BTreeSet<SocketAddr>) {
        self.joining = Joining::new(now, has_peer_to_dial, self.search_timeout);
        self.accepted_by.clear();
        self.silent_member_wait.may_hold_replicas |= !former_peers.is_empty();
        self.unreached_former_peers = former_peers;
    }

    /// Whether the node may be active.
    pub(super) const fn is_done(&self) -> bool {
        self.joining.is_done() && !self.has_duplicate()
    }

    // Step 1: the search.

    /// Whether the node must keep dialling: to find members, or to find out when the duplicate has stopped.
    pub(super) fn must_search(&self) -> bool {
        self.joining.needs_members() || self.has_duplicate()
    }

    /// The node `from` has accepted this node and sent its member list. Each such node restarts the timeout once.
    pub(super) fn handle_member_list(&mut self, now: Nanos, from: &NodeId) {
        if self.joining.needs_members() && self.accepted_by.insert(from.clone()) {
            self.joining.handle_accepted(now);
        }
    }

    /// A round has looked up the seeds. After a slow first lookup, the dials of its addresses get the whole timeout.
    fn handle_lookups(&mut self, now: Nanos, is_first_lookup_slow: bool) {
        if self.awaits_slow_lookup && !is_first_lookup_slow {
            self.joining.restart_search_timeout(now);
        }
        self.awaits_slow_lookup = is_first_lookup_slow;
    }

    /// Moves on to the warm-up. The caller does this when a list names an active member.
    pub(super) fn end_search(&mut self, now: Nanos) {
        self.dns_wait = None;
        if self.joining.needs_members() {
            self.joining.handle_members_fetched(now);
            self.silent_member_wait.warm_up_started_at = now;
        }
    }

    /// `address` has responded. The search ends once all former peers have responded. None of them needs to be active,
    /// because they may all be rejoining too.
    fn handle_reached(&mut self, now: Nanos, address: SocketAddr) {
        let was_former_peer = self.unreached_former_peers.remove(&address);
        if was_former_peer && self.unreached_former_peers.is_empty() {
            self.end_search(now);
        }
    }

    const fn unreached_former_peers(&self) -> &BTreeSet<SocketAddr> {
        &self.unreached_former_peers
    }

    /// Ends the search if the whole cluster is starting. `round` is a finished pass of DNS lookups and dials.
    ///
    /// A list with an active member would have ended the search already. So if every lookup and dial succeeded, no
    /// member is active. That conclusion needs current addresses, so the DNS wait must be over first.
    fn end_search_if_cluster_is_new(
        &mut self,
        now: Nanos,
        round: &Round,
        known: &KnownMembers,
        seeds: &SeedAddresses,
    ) {
        if let Some(wait) = &mut self.dns_wait {
            if self.awaits_slow_lookup || !wait.poll_over(now, round, known, &seeds.addresses()) {
                return;
            }
            self.dns_wait = None;
        }
        if !round.has_failed_dial && seeds.failed_lookups().is_empty() {
            self.end_search(now);
        }
    }

    /// The wait keeps a new node from replacing the nodes that have the counts. A node that has
    /// only restarted replaces none, and its service may be down until it is ready.
    pub(super) const fn skip_dns_wait(&mut self) {
        self.dns_wait = None;
    }

    const fn awaits_fresh_dns(&self) -> bool {
        self.dns_wait.is_some()
    }

    // Step 2: the warm-up.

    pub(super) fn handle_counters_received(&mut self) {
        self.joining.handle_counters_received();
    }

    /// Extends the warm-up while one of `peers` seems to have crashed.
    pub(super) fn wait_for_silent_members<'a>(
        &mut self,
        now: Nanos,
        peers: impl Iterator<Item = &'a Identity>,
        data_plane: &dyn LastHeard,
    ) {
        if !self.is_done() && self.silent_member_wait.applies(now, peers, data_plane) {
            self.joining.postpone(now.saturating_add(WARM_TIMEOUT));
        }
    }

    // Duplicates.

    /// The process at `address` seems to have this node's id. Only the first duplicate is tracked.
    pub(super) fn handle_duplicate(&mut self, address: SocketAddr) {
        self.duplicate.get_or_insert(address);
    }

    /// The duplicate has stopped. It may have been part of a cluster, so even a node without seeds searches again.
    fn restart_after_duplicate(&mut self, now: Nanos) {
        self.duplicate = None;
        self.restart(now, Seeds::Some, BTreeSet::new());
    }

    pub(super) const fn has_duplicate(&self) -> bool {
        self.duplicate.is_some()
    }

    const fn duplicate(&self) -> Option<SocketAddr> {
        self.duplicate
    }

    // Refusals. They hold this node back only if no node has accepted it.

    fn handle_refused(&mut self) {
        self.joining.handle_refused();
    }

    /// No address refuses this node any more.
    fn handle_refusals_over(&mut self, now: Nanos) {
        self.joining.handle_refusals_over(now);
    }

    /// Whether the search has met refusals and no acceptance. `attempts` has the latest result of each address's dial.
    fn is_refused(&self, attempts: &Attempts) -> bool {
        self.joining.needs_members() && attempts.has_refusals() && self.accepted_by.is_empty()
    }

    // The timeout.

    /// Passes the time on to [`Joining`], and returns what to log. `slack` lengthens the timeout under overload.
    fn handle_timeout(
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

    fn poll_timeout(&self, slack: Nanos, attempts: &Attempts) -> Option<Nanos> {
        if self.ignores_timeout(attempts) {
            return None;
        }
        Some(self.joining.poll_timeout()?.saturating_add(slack))
    }

    fn ignores_timeout(&self, attempts: &Attempts) -> bool {
        // A refused node's timeout only logs the refusal, and the operator needs that message during the DNS wait too.
        let awaits_dns =
            self.awaits_fresh_dns() || (self.awaits_slow_lookup && self.joining.needs_members());
        self.has_duplicate() || (awaits_dns && !self.is_refused(attempts))
    }
}

/// A snapshot of the membership, which the caller takes when a round starts its dials and when the round ends.
#[derive(Debug)]
pub(super) struct KnownMembers {
    pub(super) own: Identity,
    /// The other current members.
    pub(super) peers: Vec<Identity>,
    /// The addresses of current and former peers.
    pub(super) addresses_ever_known: BTreeSet<SocketAddr>,
}

impl KnownMembers {
    const fn is_alone(&self) -> bool {
        self.peers.is_empty()
    }

    /// This node and its peers.
    fn members(&self) -> impl Iterator<Item = &Identity> {
        std::iter::once(&self.own).chain(&self.peers)
    }

    fn member(&self, node: &NodeId) -> Option<&Identity> {
        self.members().find(|member| member.node == *node)
    }

    fn member_addresses(&self) -> BTreeSet<SocketAddr> {
        self.members().map(|member| member.address()).collect()
    }
}

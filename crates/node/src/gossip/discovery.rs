//! Finds the running cluster through the *seeds*, which are configured addresses or DNS names.
//!
//! Say nodes A and B are running, and node C starts. If C began to decide checks without finding them, it would count
//! the same keys separately, and callers could use each limit twice. So C must *join* before it becomes *active* and
//! decides checks. Joining has two steps, each with a timeout:
//!
//! 1. The *search*: C dials the seeds and fetches their member lists, until it finds an active member or sees that the
//!    whole cluster is starting.
//! 2. C waits for the counters of the keys that it will own.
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
mod join_progress;
mod round_io;
mod seed_dialling;
mod seed_warnings;

use std::{collections::BTreeSet, net::SocketAddr};

use rand::rngs::StdRng;
use tollgate_cluster::{JoinTimeoutOutcome, Seeds};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

pub(crate) use self::seed_warnings::{DiscoveryReport, list};
use self::{
    dns_delisting::SeedAddresses,
    join_progress::JoinProgress,
    seed_dialling::{Round, Rounds},
    seed_warnings::DiscoveryLog,
};
pub(super) use self::{round_io::RoundIo, seed_dialling::Urgency};
use super::{Lookup, list_transfer::FetchError};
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
        Self {
            join: JoinProgress::new(now, &seeds, config.timeouts.join.into()),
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
                    "the counts of this node's slots have not come in time: it goes on without"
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
    pub(super) fn handle_resolved(&mut self, lookups: Vec<Lookup>, known: KnownMembers) {
        self.rounds.start_dials(lookups, known, &self.join);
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
            tracing::warn!(%address, error = error.to_string(), "a seed does not take this node in");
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
    pub(super) fn finish_round(&mut self, now: Nanos, known: &KnownMembers) -> DiscoveryReport {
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
        DiscoveryReport::new(now, &self.rounds, &self.join, known)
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

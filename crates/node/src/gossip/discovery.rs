//! Finds the cluster through the *seeds* (configured addresses or DNS names).
//!
//! A node that became active without finding a running cluster would count the same keys separately. [`Discovery`]
//! prevents that with three parts, and passes the results of the first on to the other two:
//!
//! - [`Rounds`] looks up the seeds and fetches member lists, in *rounds*: *urgent* ones every second while the node is
//!   joining or alone, and *routine* ones every few seconds otherwise.
//! - [`JoinProgress`] decides when the node has finished joining. It never does while the seeds *refuse* the node, or
//!   while a *duplicate*, another process with this node's id, is running.
//! - [`report`] tells the operator what went wrong.

mod attempts;
mod dns_wait;
mod join_progress;
mod report;
mod round_io;
mod rounds;
mod seed_addresses;

use std::{collections::BTreeSet, net::SocketAddr};

use rand::rngs::StdRng;
use tollgate_cluster::{JoinTimeoutOutcome, Seeds};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

pub(crate) use self::{attempts::list, report::DiscoveryReport};
use self::{
    join_progress::JoinProgress,
    report::DiscoveryLog,
    rounds::{Round, Rounds},
    seed_addresses::SeedAddresses,
};
pub(super) use self::{round_io::RoundIo, rounds::Urgency};
use super::{events::Lookup, member_list::FetchError};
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

    /// Joins again, for example after a pause or a change of address. `ever_known` has the addresses of current and
    /// former peers, and `up` those of the current ones.
    pub(super) fn rejoin(
        &mut self,
        now: Nanos,
        ever_known: &BTreeSet<SocketAddr>,
        up: BTreeSet<SocketAddr>,
    ) {
        // Former peers serve as seeds. With neither, there is nobody to search for.
        let seeds = if ever_known.is_empty() && self.rounds.seeds.is_empty() {
            Seeds::None
        } else {
            Seeds::Some
        };
        self.join.restart(now, seeds, up);
        self.rounds.restart(now);
    }

    /// Gossip has found an active member, whose list a joining node can fetch at once.
    pub(super) fn handle_active_member(&mut self, now: Nanos) {
        if !self.join.is_done() {
            self.rounds.expedite(now);
        }
    }

    /// Gossip has found a member at a new address, which DNS should soon list.
    pub(super) fn handle_new_address(&mut self, now: Nanos, address: SocketAddr) {
        self.rounds.seeds.expect_listing(now, address);
    }

    /// Ends a step of joining that has timed out, and logs why. `slack` extends the timeout while this node runs late.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        match self.join.handle_timeout(now, slack, &self.rounds.attempts) {
            Some(JoinTimeoutOutcome::Refused) => self.log.refused(now, &self.rounds),
            Some(JoinTimeoutOutcome::Alone) => self.log.starting_alone(now, &self.rounds),
            Some(JoinTimeoutOutcome::Cold) => {
                tracing::warn!(
                    "the counts of this node's slots have not come in time: it goes on without"
                );
            }
            None => {}
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) and [`Rounds::start_if_due`] next.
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

    /// A dialled address returned a member list. Call this before the list is applied.
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr, responder: NodeId) {
        self.rounds.attempts.handle_reached(now, address, responder);
        self.join.handle_reached(now, address);
    }

    /// Records a failed dial or fetch: as silence if the error may be transient, and otherwise as a refusal.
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
        self.rounds.record_failure(duplicate);
        if is_joining && let Some(duplicate) = duplicate {
            self.join.handle_duplicate(duplicate);
        }

        let attempts = &mut self.rounds.attempts;
        let is_refusal = !error.may_heal();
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
            self.log.refused(now, &self.rounds);
        }
        DiscoveryReport::new(now, &self.rounds, &self.join, known)
    }

    fn conclude_urgent_round(&mut self, now: Nanos, round: &Round, known: &KnownMembers) {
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
            .end_search_if_cold_start(now, round, known, &self.rounds.seeds);
    }
}

/// A snapshot of the membership, for one step of a round.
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

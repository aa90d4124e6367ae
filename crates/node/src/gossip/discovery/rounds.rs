//! Schedules discovery *rounds* and chooses whom they dial. A round looks up the *seeds* (configured addresses or DNS
//! names), then fetches a member list from each chosen address. Only one round runs at a time.
//!
//! A node that is joining or alone must find its cluster quickly. It runs an *urgent* round every second, and dials
//! many addresses. Any other node runs a *routine* round every few seconds, and dials only seeds that are not members.
//! So groups that have never met merge, and a complete cluster sends nothing but the lookups.

use std::{collections::BTreeSet, net::SocketAddr};

use rand::{RngExt as _, seq::SliceRandom as _};
use tokio::task::JoinSet;
use tollgate_limit::{Nanos, NodeId};

use super::{Joiner, KnownMembers};
use crate::{
    gossip::{events::Lookup, member_list::FetchError, timing::URGENT_DISCOVERY_PERIOD},
    transport::DialError,
};

/// The time between routine rounds, in milliseconds.
const ROUTINE_PERIOD_MS: std::ops::Range<u64> = 3_000..5_000;
/// The most addresses that a node dials in one round while it is joining or alone.
const MAX_TARGETS: usize = 64;
/// The most addresses that any other member dials in one round.
const MAX_ROUTINE_TARGETS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gossip) enum Urgency {
    Urgent,
    Routine,
}

#[derive(Debug)]
pub(super) struct ActiveRound {
    pub(super) urgency: Urgency,
    pub(super) started: Nanos,
    pub(super) has_dns_answer: bool,
    /// Whether a dialled address did not respond, or refused.
    pub(super) has_failure: bool,
    /// Where this round met another process with this node's id.
    pub(super) duplicate: Option<SocketAddr>,
    /// Aborts the round when dropped.
    tasks: JoinSet<()>,
}

impl Joiner {
    /// Starts the lookups of a round, if one is due.
    pub(in crate::gossip) fn start_round(&mut self, now: Nanos, urgency: Urgency) {
        let due = match urgency {
            Urgency::Urgent => self.next_urgent,
            Urgency::Routine => self.next_routine,
        };
        if self.round.is_some() || now < due {
            return;
        }
        let period = Nanos::from_millis(self.random.random_range(ROUTINE_PERIOD_MS));
        self.next_urgent = now.saturating_add(URGENT_DISCOVERY_PERIOD);
        self.next_routine = now.saturating_add(period);
        // The round's tasks tag their events with this number, so that those of an aborted round are ignored.
        self.round_io.round_number += 1;
        let seeds = self.seed_addresses.seeds().to_vec();
        let mut tasks = JoinSet::new();
        tasks.spawn(self.round_io.clone().resolve(seeds));
        self.round = Some(ActiveRound {
            urgency,
            started: now,
            has_dns_answer: false,
            has_failure: false,
            duplicate: None,
            tasks,
        });
    }

    /// The urgency of the round with this number, or `None` if it has ended or was aborted.
    pub(in crate::gossip) fn urgency_of(&self, number: u64) -> Option<Urgency> {
        let round = self.round.as_ref()?;
        (number == self.round_io.round_number).then_some(round.urgency)
    }

    /// Records the round's lookups and starts its dials.
    pub(in crate::gossip) fn handle_resolved(&mut self, lookups: Vec<Lookup>, known: KnownMembers) {
        let Some(mut round) = self.round.take() else {
            return;
        };
        round.has_dns_answer = lookups.iter().any(|lookup| lookup.result.is_ok());
        let members = known.members.iter().map(|member| member.peer).collect();
        self.seed_addresses
            .handle_lookups(round.started, lookups, &members);
        let targets = match round.urgency {
            Urgency::Urgent => self.urgent_targets(&known),
            Urgency::Routine => self.routine_targets(&known, &members),
        };
        let dials = self.round_io.clone().dial(targets, known.members);
        round.tasks.spawn(dials);
        self.round = Some(round);
    }

    /// Records a failed dial or fetch: as silence if the error may be transient, and otherwise as a refusal.
    pub(in crate::gossip) fn handle_failure(
        &mut self,
        now: Nanos,
        address: SocketAddr,
        error: FetchError,
        own: &NodeId,
    ) {
        if error == FetchError::Dial(DialError::Itself) {
            // The seed is an address of this node, which is no failure.
            return self.attempts.handle_reached(now, address, own.clone());
        }
        let (is_joining, message) = (!self.is_done(), error.to_string());
        let duplicate = error.duplicate_at(address);
        if let Some(round) = &mut self.round {
            round.has_failure = true;
            round.duplicate = round.duplicate.or(duplicate);
        }
        if is_joining {
            self.duplicate = self.duplicate.or(duplicate);
        }
        let is_new_refusal = if error.may_heal() {
            self.attempts
                .handle_silence(now, address, error, is_joining);
            false
        } else {
            self.joining.handle_refused();
            self.attempts.handle_refused(now, address, error)
        };
        if is_new_refusal {
            tracing::warn!(%address, error = message, "a seed does not take this node in");
        } else {
            tracing::debug!(%address, error = message, "cannot join through a seed");
        }
    }

    /// For a node that is joining or alone. First comes a process that may share this node's id, then the members from
    /// before a rejoin, then the seeds, then other known addresses. The order within each group is random.
    fn urgent_targets(&mut self, known: &KnownMembers) -> Vec<SocketAddr> {
        let seeds = self.seed_addresses.addresses();
        let mut all = &seeds | &known.addresses;
        all.extend(self.members_before_rejoin.iter().chain(&self.duplicate));
        all.remove(&known.own().peer);
        self.attempts.retain(|address| all.contains(address));
        let mut targets = Vec::from_iter(all);
        targets.shuffle(&mut self.random);
        targets.sort_by_key(|it| {
            let is_duplicate = Some(*it) == self.duplicate;
            (
                !is_duplicate,
                !self.members_before_rejoin.contains(it),
                !seeds.contains(it),
            )
        });
        targets.truncate(MAX_TARGETS);
        targets
    }

    /// A few of the seeds that are not members, least recently dialled first.
    fn routine_targets(
        &mut self,
        known: &KnownMembers,
        members: &BTreeSet<SocketAddr>,
    ) -> Vec<SocketAddr> {
        let non_members = &self.seed_addresses.addresses() - members;
        self.attempts
            .retain(|address| non_members.contains(address));
        // A seed that led to a member is another address of that member, or a load balancer. Each of N members dials
        // it with probability 1/N, so that the seed gets about one dial per round at any cluster size.
        let is_my_turn = self.random.random_range(0..known.members.len()) == 0;
        let is_member = |node: &NodeId| known.members.iter().any(|member| member.node == *node);
        let mut targets = Vec::from_iter(non_members);
        targets.retain(|it| is_my_turn || !self.attempts.reached(*it).is_some_and(is_member));
        targets.shuffle(&mut self.random);
        targets.sort_by_key(|it| self.attempts.last_dialled(*it));
        targets.truncate(MAX_ROUTINE_TARGETS);
        targets
    }
}

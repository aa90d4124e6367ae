//! Finds the cluster through the *seeds* (configured addresses or DNS names), and decides when joining is over.
//!
//! A node that became active without finding a running cluster would count the same keys separately. So it joins in
//! two steps, each with a timeout. [`Joining`] holds the current step and its deadline, and [`Joiner`] feeds it events.
//!
//! 1. The node *searches* for members, until a fetched member list names an active one. If every address responds and
//!    none is active, the whole cluster is starting (a *cold start*), which also ends the search.
//! 2. The node waits for the counters of the keys that it will own. Once they have arrived, it is *warm*.
//!
//! Three things keep a timeout from ending the join:
//!
//! - Another process, a *duplicate*, has this node's id.
//! - The seeds *refuse* this node. [`Joining`] is told so, and its timeout then only yields a message for the log.
//! - DNS may be out of date, and hide a running cluster: see [`dns_wait`].
//!
//! A running node goes through both steps again when it *rejoins*, for example after a pause or a change of address.
//!
//! The search runs in [`rounds`] of lookups and dials: *urgent* ones every second while the node is joining or alone,
//! and *routine* ones every few seconds otherwise. [`report`] tells the operator what went wrong.

mod attempts;
mod dns_wait;
mod report;
mod round_io;
mod rounds;
mod seed_addresses;

use std::{collections::BTreeSet, net::SocketAddr};

use rand::rngs::StdRng;
use tollgate_cluster::{JoinTimeoutOutcome, Joining, Seeds, WARM_TIMEOUT};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

use self::{
    attempts::Attempts, dns_wait::DnsWait, rounds::ActiveRound, seed_addresses::SeedAddresses,
};
pub(crate) use self::{attempts::list, report::DiscoveryReport};
pub(super) use self::{round_io::RoundIo, rounds::Urgency};
use crate::{config::NodeConfig, telemetry::LogThrottle};

/// The longest time that gossip takes to declare a crashed member down.
const DETECTION_BOUND: Nanos = Nanos::from_millis(15_000);

#[derive(Debug)]
pub(super) struct KnownMembers {
    /// This node, then the current members.
    pub(super) members: Vec<Identity>,
    /// The addresses of current and former members, without this node's.
    pub(super) addresses: BTreeSet<SocketAddr>,
}

impl KnownMembers {
    fn own(&self) -> &Identity {
        &self.members[0]
    }

    const fn is_alone(&self) -> bool {
        self.members.len() == 1
    }
}

/// Schedules discovery rounds and tracks this node's progress in joining.
#[derive(Debug)]
pub(super) struct Joiner {
    seed_addresses: SeedAddresses,
    /// The result of dialling each address.
    attempts: Attempts,
    join_timeout: Nanos,
    /// The current step of joining, and its deadline.
    joining: Joining,
    step_started: Nanos,
    /// The maximum age of a cached DNS answer, if it is configured and a seed is a name.
    dns_ttl: Option<Nanos>,
    /// `None` without `dns_ttl`, and once the wait is over.
    dns_wait: Option<DnsWait>,
    /// Whether this process has ever rejoined while it had other members.
    has_rejoined: bool,
    /// The members from before a rejoin that have not responded since. Once all have, the search is over even if none
    /// is active: they may all be rejoining too.
    members_before_rejoin: BTreeSet<SocketAddr>,
    /// The nodes whose member list has been fetched since joining began.
    fetched_from: BTreeSet<NodeId>,
    /// The address of another process with this node's id. This node sends no gossip meanwhile.
    duplicate: Option<SocketAddr>,
    /// Performs the lookups and dials of a round.
    round_io: RoundIo,
    random: StdRng,
    round: Option<ActiveRound>,
    next_urgent: Nanos,
    next_routine: Nanos,
    refusal_log: LogThrottle,
    alone_log: LogThrottle,
}

impl Joiner {
    pub(super) fn new(
        now: Nanos,
        config: &NodeConfig,
        dns_ttl: Option<Nanos>,
        round_io: RoundIo,
        random: StdRng,
    ) -> Self {
        let has_seeds = !config.seeds.is_empty();
        let others = if has_seeds { Seeds::Some } else { Seeds::None };
        let seed_addresses = SeedAddresses::new(config.seeds.clone());
        let dns_ttl = dns_ttl.filter(|_| seed_addresses.has_names());
        let join_timeout = config.timeouts.join.into();
        Self {
            seed_addresses,
            attempts: Attempts::default(),
            join_timeout,
            joining: Joining::new(now, others, join_timeout),
            step_started: now,
            dns_ttl,
            dns_wait: dns_ttl.map(|ttl| DnsWait::new(now, ttl)),
            has_rejoined: false,
            members_before_rejoin: BTreeSet::new(),
            fetched_from: BTreeSet::new(),
            duplicate: None,
            round_io,
            random,
            round: None,
            next_urgent: now,
            next_routine: now,
            refusal_log: LogThrottle::default(),
            alone_log: LogThrottle::default(),
        }
    }

    /// Starts joining again.
    ///
    /// `knew_others` says whether this node has ever known another member, even one that is down now.
    /// `current_members` has the addresses of those that are up.
    pub(super) fn restart(
        &mut self,
        now: Nanos,
        knew_others: bool,
        current_members: BTreeSet<SocketAddr>,
    ) {
        // With `Seeds::None`, joining is over at once. Former members are worth a search, as seeds are.
        let has_others = knew_others || !self.seed_addresses.seeds().is_empty();
        let others = if has_others { Seeds::Some } else { Seeds::None };
        self.joining = Joining::new(now, others, self.join_timeout);
        (self.step_started, self.next_urgent) = (now, now);
        self.has_rejoined |= !current_members.is_empty();
        self.members_before_rejoin = current_members;
        self.fetched_from.clear();
        self.attempts = Attempts::default();
        self.round = None;
    }

    /// Whether the node may be active.
    pub(super) const fn is_done(&self) -> bool {
        self.joining.is_done() && self.duplicate.is_none()
    }

    /// Whether the search must go on: step 1 is not over, or rounds must find out when a duplicate has stopped.
    pub(super) fn needs_members(&self) -> bool {
        self.joining.needs_members() || self.duplicate.is_some()
    }

    pub(super) const fn has_duplicate(&self) -> bool {
        self.duplicate.is_some()
    }

    /// Another process seems to have this node's id. The next round finds out whether it is running.
    pub(super) const fn suspect_duplicate(&mut self, address: SocketAddr) {
        self.duplicate = Some(address);
    }

    /// Gossip has found an active member, whose list a joining node can fetch at once.
    pub(super) fn handle_active_member(&mut self, now: Nanos) {
        if !self.is_done() {
            self.next_urgent = self.next_urgent.min(now);
        }
    }

    /// Gives DNS `dns_ttl` to list a new member's address. Only a later answer without it suggests that it was removed.
    pub(super) fn handle_new_member(&mut self, now: Nanos, address: SocketAddr) {
        if let Some(ttl) = self.dns_ttl {
            self.seed_addresses.expect(address, now.saturating_add(ttl));
        }
    }

    /// The member list of `node` has been merged.
    pub(super) fn handle_member_list(
        &mut self,
        now: Nanos,
        node: &NodeId,
        has_active_member: bool,
    ) {
        if self.joining.needs_members() && self.fetched_from.insert(node.clone()) {
            // The first list from each node extends the timeout of step 1, and overrides refusals by other nodes.
            self.joining.handle_accepted(now);
        }
        if has_active_member {
            self.end_search(now);
        }
    }

    /// Ends the search for members, because they are known or none is active, and starts the wait for the counters.
    pub(super) fn end_search(&mut self, now: Nanos) {
        self.dns_wait = None;
        if self.joining.needs_members() {
            self.step_started = now;
        }
        // Moves on to step 2. "Copied" refers to the member list.
        self.joining.handle_members_fetched(now);
    }

    /// The counters that this node will own have arrived.
    pub(super) fn handle_warm(&mut self) {
        self.joining.handle_counters_received();
    }

    /// An active member is silent. If it has crashed, its counters can come from their replicas only once it is
    /// declared down, so the wait for them is extended.
    ///
    /// A rejoining node does not wait, because it may hold those replicas itself. Say A has
    /// crashed, and B, its standby, is rejoining. If B were still waiting when A is declared down,
    /// A's keys would go to C, which has no replica.
    pub(super) fn handle_silent_member(&mut self, now: Nanos) {
        if !self.has_rejoined && now < self.step_started.saturating_add(DETECTION_BOUND) {
            self.joining.postpone(now.saturating_add(WARM_TIMEOUT));
        }
    }

    /// Ends a wait that has timed out, and logs why. `slack` is the extra time allowed while this node runs late.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        if !self.may_time_out() {
            return;
        }
        match self.joining.handle_timeout(now.saturating_sub(slack)) {
            Some(JoinTimeoutOutcome::Refused) => self.log_refusal(now),
            Some(JoinTimeoutOutcome::Alone) => self.log_starting_alone(now),
            // Step 2 has timed out before this node was warm.
            Some(JoinTimeoutOutcome::Cold) => {
                tracing::warn!(
                    "the counts of this node's slots have not come in time: it goes on without"
                );
            }
            None => {}
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) and [`start_round`](Self::start_round) next.
    pub(super) fn poll_timeout(&self, urgency: Option<Urgency>, slack: Nanos) -> Option<Nanos> {
        let deadline = self.joining.poll_timeout().filter(|_| self.may_time_out());
        let deadline = deadline.map(|at| at.saturating_add(slack));
        // Routine rounds need no timer, because the caller wakes twice a second anyway.
        let round =
            (urgency == Some(Urgency::Urgent) && self.round.is_none()).then_some(self.next_urgent);
        round.into_iter().chain(deadline).min()
    }

    /// A dialled address responded. Call it before [`handle_member_list`](Self::handle_member_list).
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr, node: NodeId) {
        self.attempts.handle_reached(now, address, node);
        if self.members_before_rejoin.remove(&address) && self.members_before_rejoin.is_empty() {
            self.end_search(now);
        }
    }

    /// Draws the conclusions from a finished round, and returns the state of discovery for the operator.
    pub(super) fn finish_round(&mut self, now: Nanos, known: &KnownMembers) -> DiscoveryReport {
        let round = self.round.take();
        if let Some(round) = round.filter(|round| round.urgency == Urgency::Urgent) {
            let is_duplicate_gone = self.duplicate.is_some() && round.duplicate.is_none();
            if is_duplicate_gone {
                self.duplicate = None;
                // This node has stayed out of the cluster meanwhile, so the search starts over. The duplicate may have
                // been part of a cluster, so the search is needed even without seeds.
                let knew_others = true;
                self.restart(now, knew_others, BTreeSet::new());
            } else {
                if !self.attempts.has_refusals() {
                    self.joining.handle_refusals_over(now);
                }
                self.detect_cold_start(now, &round, known);
            }
        }
        self.log_problems(now, known);
        self.report(now, known)
    }

    /// Ends the search if every lookup and dial of the round succeeded and the DNS wait is over. An
    /// active member would have ended it already, so this is a cold start.
    fn detect_cold_start(&mut self, now: Nanos, round: &ActiveRound, known: &KnownMembers) {
        let listed = self.seed_addresses.addresses();
        self.dns_wait
            .take_if(|wait| wait.is_over(now, round, known, &listed));
        if self.dns_wait.is_none()
            && !round.has_failure
            && self.seed_addresses.failures().is_empty()
        {
            self.end_search(now);
        }
    }

    /// Whether to run the timeout of [`Joining`]: not while there is a duplicate, nor during the DNS wait.
    ///
    /// A refused node runs it even during that wait. The timeout cannot end its join, and gets the refusal logged.
    fn may_time_out(&self) -> bool {
        self.duplicate.is_none() && (self.dns_wait.is_none() || self.is_refused())
    }

    /// Whether there is a duplicate, or the search has so far met a refusal and fetched no member list.
    fn is_refused(&self) -> bool {
        let awaits_first_list = self.joining.needs_members() && self.fetched_from.is_empty();
        self.duplicate.is_some() || (awaits_first_list && self.attempts.has_refusals())
    }
}

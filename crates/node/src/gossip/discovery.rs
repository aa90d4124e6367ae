//! Discovery: finds members through the seeds (configured addresses or DNS names), decides when a joining node may
//! become active, and words the operator's warnings about seeds.
//!
//! A round looks up the seeds' names and fetches member lists from the addresses that `dial_targets` chooses. A node
//! that is joining or alone runs an *urgent* round every second. Other members run a *routine* round every few seconds
//! and dial only non-members, so groups that have never met merge, and a complete cluster sends only the lookups.
//!
//! Joining ends when a fetched list names an active member and this node's counters have arrived, when every target has
//! responded and none is active (a *cold start*), or after the join timeout. A cached DNS answer may omit the running
//! members, so with `dns_ttl` (the maximum age of such an answer) the last two first wait for a fresh one. A node stays
//! joining while it is *refused*: its seeds reject its settings or certificate, or another process has its id.

mod attempts;
mod dial_targets;
mod round_io;
mod seed_addresses;

use std::{collections::BTreeSet, net::SocketAddr};

use rand::{RngExt as _, rngs::StdRng};
use tokio::task::JoinSet;
use tollgate_cluster::{JoinNews, Joining, MINORITY_TIMEOUT, Seeds, WARM_TIMEOUT};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};

pub(crate) use self::attempts::list;
pub(super) use self::round_io::Round;
use self::{
    attempts::Attempts,
    seed_addresses::{SeedAddresses, name_of},
};
use super::{events::Lookup, member_list::FetchError, timing::URGENT_DISCOVERY_PERIOD};
use crate::{config::Seed, telemetry::OnceAMinute, transport::DialError};

/// The time between routine rounds, in milliseconds.
const ROUTINE_PERIOD_MS: std::ops::Range<u64> = 3_000..5_000;
/// The operator is warned of a seed address that has never been a member and has been silent for this long.
const SILENT_ADDRESS: Nanos = Nanos::from_millis(8_000);
/// The same for an address from DNS, which may be stale for a while.
const SILENT_NAME: Nanos = Nanos::from_millis(60_000);
/// In a cold start with `dns_ttl`, a node lets each node with a lower id go first for this many milliseconds.
const TURN_MS: u64 = 2_000;
/// The most turns that a node waits for.
const MAX_RANK: usize = 4;
/// The longest time that gossip takes to declare a crashed member down.
const DETECTION_BOUND: Nanos = Nanos::from_millis(15_000);

/// What discovery has found out, for the code that serves checks and for the `status` output.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    /// The addresses that have left the seeds' DNS answers.
    pub(crate) delisted: BTreeSet<SocketAddr>,
    /// Whether this node stays in the joining phase because it is refused.
    pub(crate) is_refused: bool,
    /// Whether this node is alone while a seed that refuses it is running.
    pub(crate) is_shut_out: bool,
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug)]
pub(super) struct KnownMembers {
    /// This node, then the current members.
    pub(super) members: Vec<Identity>,
    /// The addresses of current and former members, without this node's.
    pub(super) addresses: BTreeSet<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The node is joining or alone.
    Urgent,
    Routine,
}

/// Schedules discovery rounds and tracks this node's progress in joining.
#[derive(Debug)]
pub(super) struct Joiner {
    seed_addresses: SeedAddresses,
    attempts: Attempts,
    join_timeout: Nanos,
    joining: Joining,
    dns_ttl: Option<Nanos>,
    /// When the node started. `None` without `dns_ttl`, or once it has stopped waiting for a fresh DNS answer.
    awaits_dns_since: Option<Nanos>,
    /// When the node got a fresh DNS answer or gave up on one. The turns of a cold start count from then.
    dns_settled_at: Option<Nanos>,
    /// When the current step of joining began: the search for members, or then the wait for the counters.
    began: Nanos,
    /// Whether this process has ever restarted joining while it knew other members.
    is_rejoining: bool,
    /// The members from before a rejoin that have not responded since. Once all have, the cluster counts as found.
    awaited: BTreeSet<SocketAddr>,
    /// The nodes whose member list has been fetched since joining began.
    found: BTreeSet<NodeId>,
    /// Where another process has this node's id. This node sends no gossip meanwhile.
    duplicate: Option<SocketAddr>,
    round_io: Round,
    random: StdRng,
    current: Option<ActiveRound>,
    next_urgent: Nanos,
    next_routine: Nanos,
    refusal_log: OnceAMinute,
    alone_log: OnceAMinute,
}

#[derive(Debug)]
struct ActiveRound {
    urgency: Urgency,
    started: Nanos,
    /// Whether a name was resolved.
    has_answer: bool,
    /// Whether a target did not respond, or refused.
    has_failure: bool,
    duplicate: Option<SocketAddr>,
    /// Aborts the round when dropped.
    tasks: JoinSet<()>,
}

#[derive(Debug)]
pub(super) struct JoinerStart {
    pub(super) seeds: Vec<Seed>,
    pub(super) join_timeout: Nanos,
    pub(super) dns_ttl: Option<Nanos>,
    pub(super) round_io: Round,
    pub(super) random: StdRng,
}

impl Joiner {
    pub(super) fn new(now: Nanos, start: JoinerStart) -> Self {
        let others = if start.seeds.is_empty() {
            Seeds::None
        } else {
            Seeds::Some
        };
        let seed_addresses = SeedAddresses::new(start.seeds);
        let dns_ttl = start.dns_ttl.filter(|_| seed_addresses.has_names());
        Self {
            seed_addresses,
            attempts: Attempts::default(),
            join_timeout: start.join_timeout,
            joining: Joining::new(now, others, start.join_timeout),
            dns_ttl,
            awaits_dns_since: dns_ttl.map(|_| now),
            dns_settled_at: None,
            began: now,
            is_rejoining: false,
            awaited: BTreeSet::new(),
            found: BTreeSet::new(),
            duplicate: None,
            round_io: start.round_io,
            random: start.random,
            current: None,
            next_urgent: now,
            next_routine: now,
            refusal_log: OnceAMinute::default(),
            alone_log: OnceAMinute::default(),
        }
    }

    /// Starts joining again. `knew_others` says whether this node ever knew a member; `up` has the current members.
    pub(super) fn restart(&mut self, now: Nanos, knew_others: bool, up: BTreeSet<SocketAddr>) {
        let has_others = knew_others || !self.seed_addresses.seeds().is_empty();
        let others = if has_others { Seeds::Some } else { Seeds::None };
        self.joining = Joining::new(now, others, self.join_timeout);
        (self.began, self.next_urgent) = (now, now);
        self.is_rejoining |= !up.is_empty();
        self.awaited = up;
        self.found.clear();
        self.attempts = Attempts::default();
        self.current = None;
    }

    /// Whether the node may be active.
    pub(super) const fn is_done(&self) -> bool {
        self.joining.is_done() && self.duplicate.is_none()
    }

    /// Whether a member list has yet to be fetched.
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
    pub(super) fn handle_active_known(&mut self, now: Nanos) {
        if !self.is_done() {
            self.next_urgent = self.next_urgent.min(now);
        }
    }

    /// With `dns_ttl`, expects DNS to list a new member's address within that time.
    pub(super) fn handle_new_member(&mut self, now: Nanos, address: SocketAddr) {
        if let Some(ttl) = self.dns_ttl {
            self.seed_addresses.expect(address, now.saturating_add(ttl));
        }
    }

    pub(super) fn handle_member_list(
        &mut self,
        now: Nanos,
        node: &NodeId,
        has_active_member: bool,
    ) {
        if self.joining.needs_members() && self.found.insert(node.clone()) {
            self.joining.handle_found(now);
        }
        if has_active_member {
            self.handle_cluster_found(now);
        }
    }

    /// Ends the search for members, because they are known or none is active, and starts the wait for the counters.
    pub(super) fn handle_cluster_found(&mut self, now: Nanos) {
        self.awaits_dns_since = None;
        if self.joining.needs_members() {
            self.began = now;
        }
        self.joining.handle_copied(now);
    }

    /// The counters that this node will own have arrived.
    pub(super) fn handle_warm(&mut self) {
        self.joining.handle_warm();
    }

    /// Extends the wait for the counters while an active member is silent, for about [`DETECTION_BOUND`] at most: once
    /// it is declared down, the nodes with its replicas can send them. A rejoining node does not wait. It may have
    /// those replicas itself, and while it is joining the silent member's slots would go to a node without them.
    pub(super) fn handle_silent_member(&mut self, now: Nanos) {
        if !self.is_rejoining && now < self.began.saturating_add(DETECTION_BOUND) {
            self.joining.postpone(now.saturating_add(WARM_TIMEOUT));
        }
    }

    /// Ends a wait that has timed out, and logs why. `slack` is the extra time allowed while this node runs late.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        if !self.may_time_out() {
            return;
        }
        match self.joining.handle_timeout(now.saturating_sub(slack)) {
            Some(JoinNews::Refused) => self.log_refusal(now),
            Some(JoinNews::Alone)
                if !self.seed_addresses.seeds().is_empty() && self.alone_log.is_due(now) =>
            {
                tracing::warn!(
                    seeds = self.seed_names(),
                    errors = self.errors(),
                    "no seed answered within the join timeout: this node goes on alone"
                );
            }
            Some(JoinNews::Cold) => {
                tracing::warn!(
                    "the counts of this node's slots have not come in time: it goes on without"
                );
            }
            Some(JoinNews::Alone) | None => {}
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) and [`start_round`](Self::start_round) next.
    pub(super) fn poll_timeout(&self, urgency: Option<Urgency>, slack: Nanos) -> Option<Nanos> {
        let deadline = self.joining.poll_timeout().filter(|_| self.may_time_out());
        let deadline = deadline.map(|at| at.saturating_add(slack));
        // Routine rounds need no timer, because the driver wakes at least every `HEARTBEAT`.
        let round = (urgency == Some(Urgency::Urgent) && self.current.is_none())
            .then_some(self.next_urgent);
        round.into_iter().chain(deadline).min()
    }

    /// Starts a round if one is due.
    pub(super) fn start_round(&mut self, now: Nanos, urgency: Urgency) {
        let due = match urgency {
            Urgency::Urgent => self.next_urgent,
            Urgency::Routine => self.next_routine,
        };
        if self.current.is_some() || now < due {
            return;
        }
        let period = Nanos::from_millis(self.random.random_range(ROUTINE_PERIOD_MS));
        (self.next_urgent, self.next_routine) = (
            now.saturating_add(URGENT_DISCOVERY_PERIOD),
            now.saturating_add(period),
        );
        self.round_io.number += 1;
        let mut tasks = JoinSet::new();
        tasks.spawn(
            self.round_io
                .clone()
                .resolve(self.seed_addresses.seeds().to_vec()),
        );
        self.current = Some(ActiveRound {
            urgency,
            started: now,
            has_answer: false,
            has_failure: false,
            duplicate: None,
            tasks,
        });
    }

    /// The urgency of the round with this number, or `None` if it has ended or was aborted.
    pub(super) fn urgency_of(&self, round: u64) -> Option<Urgency> {
        let current = self
            .current
            .as_ref()
            .filter(|_| round == self.round_io.number);
        current.map(|current| current.urgency)
    }

    pub(super) fn handle_resolved(&mut self, lookups: Vec<Lookup>, known: KnownMembers) {
        let Some(mut current) = self.current.take() else {
            return;
        };
        current.has_answer = lookups.iter().any(|lookup| lookup.result.is_ok());
        let members = known.members.iter().map(|member| member.peer).collect();
        self.seed_addresses
            .handle_lookups(current.started, lookups, &members);
        let targets = match current.urgency {
            Urgency::Urgent => self.urgent_targets(&known),
            Urgency::Routine => self.routine_targets(&known, &members),
        };
        current
            .tasks
            .spawn(self.round_io.clone().dial(targets, known.members));
        self.current = Some(current);
    }

    /// A target responded. Call it before [`handle_member_list`](Self::handle_member_list).
    pub(super) fn handle_reached(&mut self, now: Nanos, address: SocketAddr, node: NodeId) {
        self.attempts.handle_reached(now, address, node);
        if self.awaited.remove(&address) && self.awaited.is_empty() {
            self.handle_cluster_found(now);
        }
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
            return self.attempts.handle_reached(now, address, own.clone());
        }
        let (is_joining, message) = (!self.is_done(), error.to_string());
        let duplicate = error.duplicate_at(address);
        if let Some(current) = &mut self.current {
            current.has_failure = true;
            current.duplicate = current.duplicate.or(duplicate);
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

    /// Ends the round and returns its findings. Joining restarts if the process with this node's id has gone.
    pub(super) fn handle_done(&mut self, now: Nanos, known: &KnownMembers) -> Discovery {
        if let Some(round) = self
            .current
            .take()
            .filter(|it| it.urgency == Urgency::Urgent)
        {
            if self.duplicate.is_some() && round.duplicate.is_none() {
                self.duplicate = None;
                self.restart(now, true, BTreeSet::new());
            } else {
                self.advance_joining(now, &round, known);
            }
        }
        let is_alone = known.members.len() == 1;
        if is_alone && self.is_done() && !self.seed_addresses.seeds().is_empty() {
            let errors = self.errors();
            if !errors.is_empty() && self.alone_log.is_due(now) {
                tracing::warn!(
                    seeds = self.seed_names(),
                    errors,
                    "this node is alone: it finds none of its seeds"
                );
            }
        }
        if self.duplicate.is_some() {
            self.log_refusal(now);
        }
        self.discovery(now, known)
    }

    /// After an urgent round, declares a cold start if every lookup and dial succeeded. With `dns_ttl` the node first
    /// waits for a fresh DNS answer, for at most [`MINORITY_TIMEOUT`], so that it does not miss a running cluster. It
    /// then waits [`TURN_MS`] for each joining node with a lower id.
    fn advance_joining(&mut self, now: Nanos, round: &ActiveRound, known: &KnownMembers) {
        if self.attempts.refusals().next().is_none() {
            self.joining.handle_refusals_over(now);
        }
        if let Some((since, ttl)) = self.awaits_dns_since.zip(self.dns_ttl) {
            let is_fresh = round.has_answer && round.started >= since.saturating_add(ttl);
            // An answer that lists this node is at least as recent as its start, unless its address was reused.
            let lists_self = self
                .seed_addresses
                .addresses()
                .contains(&known.members[0].peer);
            let is_settled = match known.members.len() {
                1 => is_fresh && !round.has_failure,
                _ => is_fresh || lists_self,
            };
            if !is_settled && now < since.saturating_add(MINORITY_TIMEOUT) {
                return;
            }
            // Nodes that became active at the same instant would each own every slot for a moment.
            let is_ahead =
                |it: &&Identity| it.phase == Phase::Joining && it.node < known.members[0].node;
            let rank = known.members.iter().filter(is_ahead).count().min(MAX_RANK);
            let turn = Nanos::from_millis(TURN_MS * rank as u64);
            if now < self.dns_settled_at.get_or_insert(now).saturating_add(turn) {
                return;
            }
            self.awaits_dns_since = None;
        }
        if !round.has_failure && self.seed_addresses.failures().is_empty() {
            self.handle_cluster_found(now);
        }
    }

    /// Whether the join timeout may fire: not while another process has this node's id, or while this node waits for a
    /// fresh DNS answer. If seeds refuse this node, it fires even during that wait, but only logs the refusal.
    fn may_time_out(&self) -> bool {
        self.duplicate.is_none() && (self.awaits_dns_since.is_none() || self.is_refused())
    }

    fn is_refused(&self) -> bool {
        self.duplicate.is_some()
            || self.joining.needs_members()
                && self.found.is_empty()
                && self.attempts.refusals().next().is_some()
    }

    fn discovery(&self, now: Nanos, known: &KnownMembers) -> Discovery {
        let (seeds, is_refused) = (self.seed_addresses.addresses(), self.is_refused());
        let mut warnings = Vec::new();
        let mut refusals: Vec<_> = self.attempts.refusals().collect();
        refusals.retain(|(address, _)| is_refused || seeds.contains(address));
        refusals.sort_by_key(|(address, error)| error.duplicate_at(*address).is_none());
        if let Some((address, error)) = refusals.first() {
            let effect = match is_refused {
                true => "this node is refused by its seeds and stays out of the cluster".to_owned(),
                false => format!(
                    "seeds that count separately from this node: {}",
                    list(refusals.iter().map(|it| it.0))
                ),
            };
            warnings.push(format!("{effect}; {}", error.advice(*address)));
        }
        let grace = match self.seed_addresses.has_names() {
            true => SILENT_NAME.saturating_add(self.dns_ttl.unwrap_or_default()),
            false => SILENT_ADDRESS,
        };
        let is_reported = |(address, since): &(SocketAddr, Nanos)| {
            seeds.contains(address)
                && !known.addresses.contains(address)
                && now.saturating_sub(*since) >= grace
        };
        let silent = list(self.attempts.silences().filter(is_reported).map(|it| it.0));
        if self.awaits_dns_since.is_some() && !is_refused {
            let errors = self.errors();
            let cause = if errors.is_empty() {
                "its seeds list no other node"
            } else {
                &errors
            };
            warnings.push(format!(
                "this node has met no running member and waits for a fresh DNS answer ({cause}); \
                 if this lasts longer than dns_ttl, check DNS, UDP and the listed nodes; it starts \
                 alone after five minutes"
            ));
        } else if !silent.is_empty() {
            warnings.push(format!(
                "seeds that have never responded: {silent}; nodes that run there count separately, \
                 so check UDP between the nodes, or remove these seeds"
            ));
        } else if known.members.len() == 1
            && !is_refused
            && !self.seed_addresses.failures().is_empty()
        {
            warnings.push(format!(
                "this node is alone and cannot look up its seeds ({}); check their names and DNS",
                list(self.seed_addresses.failures().iter())
            ));
        }
        Discovery {
            delisted: self.seed_addresses.delisted(),
            is_refused,
            is_shut_out: known.members.len() == 1 && !refusals.is_empty(),
            warnings,
        }
    }

    fn log_refusal(&mut self, now: Nanos) {
        if let Some((address, error)) = self.attempts.refusals().next()
            && self.refusal_log.is_due(now)
        {
            tracing::error!(
                %address,
                reason = %error,
                refusing = self.attempts.refusals().count(),
                compare = error.to_compare(),
                "this node is refused by its seeds and stays out of the cluster"
            );
        }
    }

    fn seed_names(&self) -> String {
        list(self.seed_addresses.seeds().iter().map(name_of))
    }

    fn errors(&self) -> String {
        list(
            self.seed_addresses
                .failures()
                .iter()
                .cloned()
                .chain(self.attempts.errors()),
        )
    }
}

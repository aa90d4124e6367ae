//! Schedules discovery *rounds* and chooses whom they dial.
//!
//! A round looks up the seeds, then fetches a member list from each chosen address. Only one round runs at a time.
//!
//! A node that is joining or alone must find its cluster quickly. It runs an *urgent* round every second, and dials
//! many addresses. Any other node runs a *routine* round every few seconds, and dials only seeds that are not members.
//! Routine rounds let two clusters that started separately find each other and merge. Once every node is a member, they
//! dial only seeds whose address belongs to no member, such as a load balancer.
//!
//! A running node sometimes *rejoins*, for example after a pause. It then dials its *former peers* before the seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use futures_util::{FutureExt as _, StreamExt as _, future::join_all, stream::FuturesUnordered};
use rand::{RngExt as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::{sync::mpsc, task::JoinSet};
use tollgate_limit::{Nanos, NodeId};

use super::{
    JoinProgress, KnownMembers, dns_delisting::SeedAddresses, duplicate_id, name_lookup::NameLookup,
};
use crate::{
    config::Seed,
    gossip::{
        ControlStart, Event, Lookup, RoundProgress,
        identity::is_too_old,
        list_transfer::{self, FetchError, MemberList},
    },
    seeds::Resolve,
    transport::{Transport, close::CloseCode, dial_pacing::Pacer},
};

/// How often seeds are dialled while this node is alone or joining.
const URGENT_DISCOVERY_PERIOD: Nanos = Nanos::from_millis(1_000);
/// The time between routine rounds, in milliseconds.
const ROUTINE_PERIOD_MS: std::ops::Range<u64> = 3_000..5_000;
/// The most addresses that one round dials.
const MAX_URGENT_TARGETS: usize = 64;
const MAX_ROUTINE_TARGETS: usize = 4;
/// A round ends early after this many member lists, provided that one names an active member (one that has finished
/// joining) or that together they name every address to be dialled.
const ENOUGH_LISTS: usize = 4;
/// A silent seed may be busy with other nodes that join. With this slack, a further dial repeats its first packet once
/// instead of five times.
const SILENT_SEED_SLACK: Nanos = Nanos::from_millis(1_000);

#[derive(Debug)]
pub(in crate::gossip) struct Rounds {
    /// The results of the lookups.
    pub(super) seeds: SeedAddresses,
    /// The results of the dials.
    pub(super) attempts: Attempts,
    io: RoundIo,
    random: StdRng,
    running: Option<Round>,
    /// By the seed's index: the lookups whose results no round has used yet.
    lookups: BTreeMap<usize, NameLookup>,
    rounds_started: u64,
    first_started_at: Option<Nanos>,
    next_urgent_at: Nanos,
    next_routine_at: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gossip) enum Urgency {
    Urgent,
    Routine,
}

#[derive(Debug)]
pub(in crate::gossip) struct Round {
    /// The round's tasks tag their events with it, so that those of an aborted round are ignored.
    number: u64,
    pub(in crate::gossip) urgency: Urgency,
    /// When the round started, or the earliest of the lookups whose results it uses.
    pub(super) started_at: Nanos,
    pub(super) has_dns_answer: bool,
    /// Whether a dialled address did not respond, or refused.
    pub(super) has_failed_dial: bool,
    /// The address at which the round found another process with this node's id.
    pub(super) duplicate: Option<SocketAddr>,
    /// Aborts the round when dropped.
    tasks: JoinSet<()>,
}

/// The order in which an urgent round dials, first to last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DialOrder {
    /// A process that may share this node's id.
    Duplicate,
    FormerPeerAndSeed,
    FormerPeer,
    Seed,
    Other,
}

impl Rounds {
    pub(super) fn new(now: Nanos, seeds: SeedAddresses, io: RoundIo, random: StdRng) -> Self {
        Self {
            seeds,
            attempts: Attempts::default(),
            io,
            random,
            running: None,
            lookups: BTreeMap::new(),
            rounds_started: 0,
            first_started_at: None,
            next_urgent_at: now,
            next_routine_at: now,
        }
    }

    /// Aborts the running round, forgets the results of all dials, and makes an urgent round due.
    pub(super) fn restart(&mut self, now: Nanos) {
        self.next_urgent_at = now;
        self.attempts = Attempts::default();
        self.running = None;
    }

    /// Makes the next urgent round due.
    pub(super) fn expedite(&mut self, now: Nanos) {
        self.next_urgent_at = self.next_urgent_at.min(now);
    }

    /// When the next urgent round is due; `None` while a round is running.
    pub(super) fn next_urgent_start(&self) -> Option<Nanos> {
        self.running.is_none().then_some(self.next_urgent_at)
    }

    /// The round with this number, unless it has ended or was aborted.
    pub(in crate::gossip) fn running(&self, number: u64) -> Option<&Round> {
        self.running.as_ref().filter(|round| round.number == number)
    }

    /// Starts the lookups of a round, if one is due.
    pub(in crate::gossip) fn start_if_due(&mut self, now: Nanos, urgency: Urgency) {
        let due_at = match urgency {
            Urgency::Urgent => self.next_urgent_at,
            Urgency::Routine => self.next_routine_at,
        };
        if self.running.is_some() || now < due_at {
            return;
        }
        let routine_period = Nanos::from_millis(self.random.random_range(ROUTINE_PERIOD_MS));
        let backoff = self.io.transport.activity.congestion().task_backoff();
        self.next_urgent_at = now
            .saturating_add(URGENT_DISCOVERY_PERIOD)
            .saturating_add(backoff);
        self.next_routine_at = now.saturating_add(routine_period);
        self.rounds_started += 1;
        self.first_started_at.get_or_insert(now);
        let number = self.rounds_started;
        for (index, seed) in self.seeds.configured().iter().enumerate() {
            if let Seed::Name { host, port } = seed {
                let start =
                    || NameLookup::new(now, Arc::clone(&self.io.resolver), host.clone(), *port);
                self.lookups.entry(index).or_insert_with(start);
            }
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(self.io.clone().await_lookups(number, self.lookups.clone()));
        self.running = Some(Round {
            number,
            urgency,
            started_at: now,
            has_dns_answer: false,
            has_failed_dial: false,
            duplicate: None,
            tasks,
        });
    }

    /// Whether the first lookup of a name is still running, although a round has stopped waiting for it.
    pub(super) fn is_first_lookup_slow(&self) -> bool {
        let is_first = |lookup: &NameLookup| Some(lookup.started_at) == self.first_started_at;
        self.lookups.values().any(is_first)
    }

    /// Records the running round's lookups and starts its dials.
    pub(super) fn start_dials(
        &mut self,
        lookups: Vec<Lookup>,
        known: KnownMembers,
        join: &JoinProgress,
    ) {
        let Some(mut round) = self.running.take() else {
            return;
        };
        for (_, finished) in self.lookups.extract_if(.., |_, it| it.is_finished()) {
            round.started_at = round.started_at.min(finished.started_at);
        }
        round.has_dns_answer = lookups.iter().any(|lookup| lookup.result.is_ok());
        let member_addresses = known.member_addresses();
        self.seeds
            .handle_lookups(round.started_at, lookups, &member_addresses);
        let candidates = match round.urgency {
            Urgency::Urgent => self.urgent_candidates(&known, join),
            // The seeds' addresses that no member has.
            Urgency::Routine => &self.seeds.addresses() - &member_addresses,
        };
        self.attempts
            .latest
            .retain(|address, _| candidates.contains(address));
        let candidates = Vec::from_iter(candidates);
        let targets = match round.urgency {
            Urgency::Urgent => self.choose_urgent_targets(candidates, join),
            Urgency::Routine => self.choose_routine_targets(candidates, &known),
        };
        let silent = self.attempts.silences().map(|(address, _since)| address);
        let fetches = self
            .io
            .clone()
            .fetch_lists(round.number, targets, silent.collect(), known);
        round.tasks.spawn(fetches);
        self.running = Some(round);
    }

    /// `duplicate` is the address of another process with this node's id, if the dial found one. The first is kept.
    pub(super) fn record_failed_dial(&mut self, duplicate: Option<SocketAddr>) {
        if let Some(round) = &mut self.running {
            round.has_failed_dial = true;
            round.duplicate = round.duplicate.or(duplicate);
        }
    }

    pub(super) const fn finish(&mut self) -> Option<Round> {
        self.running.take()
    }

    /// Every address that this node knows, except its own.
    fn urgent_candidates(&self, known: &KnownMembers, join: &JoinProgress) -> BTreeSet<SocketAddr> {
        let mut addresses = self.seeds.addresses();
        addresses.extend(&known.addresses_ever_known);
        addresses.extend(join.unreached_former_peers());
        addresses.extend(join.duplicate());
        addresses.remove(&known.own.address());
        addresses
    }

    /// The first candidates by [`DialOrder`], in random order within each group.
    fn choose_urgent_targets(
        &mut self,
        mut candidates: Vec<SocketAddr>,
        join: &JoinProgress,
    ) -> Vec<SocketAddr> {
        let seeds = self.seeds.addresses();
        candidates.shuffle(&mut self.random);
        candidates.sort_by_key(|address| {
            let is_former_peer = join.unreached_former_peers().contains(address);
            let is_seed = seeds.contains(address);
            if join.duplicate() == Some(*address) {
                DialOrder::Duplicate
            } else if is_former_peer && is_seed {
                DialOrder::FormerPeerAndSeed
            } else if is_former_peer {
                DialOrder::FormerPeer
            } else if is_seed {
                DialOrder::Seed
            } else {
                DialOrder::Other
            }
        });
        candidates.truncate(MAX_URGENT_TARGETS);
        candidates
    }

    /// A few of the candidates, least recently dialled first.
    fn choose_routine_targets(
        &mut self,
        mut candidates: Vec<SocketAddr>,
        known: &KnownMembers,
    ) -> Vec<SocketAddr> {
        // A seed that led to a member is another address of that member, or a load balancer. Each of N members dials
        // it with probability 1/N, so that the seed gets about one dial per round at any cluster size.
        let member_count = known.members().count();
        let is_my_turn = self.random.random_range(0..member_count) == 0;
        if !is_my_turn {
            let led_to_member = |address| {
                let responder = self.attempts.reached(address);
                responder.is_some_and(|node| known.member(node).is_some())
            };
            candidates.retain(|address| !led_to_member(*address));
        }
        candidates.shuffle(&mut self.random);
        candidates.sort_by_key(|address| self.attempts.last_dialled(*address));
        candidates.truncate(MAX_ROUTINE_TARGETS);
        candidates
    }
}

/// The I/O of a round. Each result goes to the gossip loop as an event. Every step has a timeout, so a round ends.
#[derive(Clone, Debug)]
pub(in crate::gossip) struct RoundIo {
    transport: Arc<Transport>,
    resolver: Arc<dyn Resolve>,
    /// The hash of the cluster's settings, which both sides must share.
    fingerprint: u64,
    events: mpsc::Sender<Event>,
}

impl RoundIo {
    pub(in crate::gossip) fn new(
        start: &ControlStart<'_>,
        fingerprint: u64,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            transport: Arc::clone(&start.transport),
            resolver: Arc::clone(&start.surroundings.resolver),
            fingerprint,
            events,
        }
    }

    /// Waits for the lookups of all seeds that are names, at once.
    async fn await_lookups(self, round: u64, lookups: BTreeMap<usize, NameLookup>) {
        let lookups = lookups.into_iter().map(|(seed_index, lookup)| {
            lookup
                .wait()
                .map(move |result| Lookup { seed_index, result })
        });
        let lookups = join_all(lookups).await;
        self.report(round, RoundProgress::Resolved(lookups)).await;
    }

    /// Fetches a member list from each target, in order and a few at a time.
    async fn fetch_lists(
        self,
        round: u64,
        targets: Vec<SocketAddr>,
        silent: BTreeSet<SocketAddr>,
        known: KnownMembers,
    ) {
        let pacer = Pacer::new(Arc::clone(&self.transport.activity));
        let mut fetches = FuturesUnordered::new();
        for &address in &targets {
            let slack = match silent.contains(&address) {
                true => SILENT_SEED_SLACK,
                false => Nanos::ZERO,
            };
            let fetch = pacer.run(self.fetch_list(address, slack, &known));
            fetches.push(fetch.map(move |result| (address, result)));
        }
        let mut lists_fetched = 0;
        // The targets that no fetched list names. Any of them could lead to a running cluster.
        let mut unaccounted = targets;
        while let Some((address, result)) = fetches.next().await {
            if let Ok(list) = &result {
                lists_fetched += 1;
                if list.has_active_member() {
                    // The running cluster has been found, so the other targets no longer matter.
                    unaccounted.clear();
                } else {
                    unaccounted.retain(|target| !list.knows(*target));
                }
            }
            let result = result.map(Box::new);
            self.report(round, RoundProgress::Response { address, result })
                .await;
            if lists_fetched >= ENOUGH_LISTS && unaccounted.is_empty() {
                break;
            }
        }
        self.report(round, RoundProgress::Done).await;
    }

    async fn fetch_list(
        &self,
        address: SocketAddr,
        slack: Nanos,
        known: &KnownMembers,
    ) -> Result<MemberList, FetchError> {
        let connection = self
            .transport
            .connect_gossip_with_slack(address, None, slack.into())
            .await?;
        let list = list_transfer::fetch(connection, self.fingerprint).await?;
        let old = list.running().find(|it| is_too_old(it));
        let error = match old {
            Some(old) => Some(FetchError::OldMember(old.node.clone())),
            None => duplicate_id::find_in_list(&self.transport, &list, known).await,
        };
        if let Some(error) = error {
            CloseCode::NORMAL.close(&list.from.connection);
            return Err(error);
        }
        Ok(list)
    }

    async fn report(&self, round: u64, progress: RoundProgress) {
        Event::Discovery { round, progress }
            .send(&self.events)
            .await;
    }
}

/// Records the latest result of dialling each discovery address: *reached*, *silent* (a failure that may be transient)
/// or *refused* (one that is not, such as other cluster settings). Discovery bases its next dials and warnings on it.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// Only for addresses that discovery may still dial.
    latest: BTreeMap<SocketAddr, Attempt>,
}

#[derive(Debug)]
struct Attempt {
    at: Nanos,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    /// The node that responded. Its advertised address may be a different one.
    Reached(NodeId),
    Silent {
        since: Nanos,
        error: FetchError,
    },
    Refused(FetchError),
}

impl Attempts {
    pub(super) fn handle_reached(&mut self, at: Nanos, address: SocketAddr, node: NodeId) {
        let outcome = Outcome::Reached(node);
        self.latest.insert(address, Attempt { at, outcome });
    }

    pub(super) fn handle_refused(&mut self, at: Nanos, address: SocketAddr, error: FetchError) {
        let outcome = Outcome::Refused(error);
        self.latest.insert(address, Attempt { at, outcome });
    }

    /// Records a transient failure. `is_joining` says whether this node is still joining.
    ///
    /// A joining node keeps an earlier refusal, because the remote node would refuse again once it is back. The
    /// exception is a refusal because another process has this node's id, since that process may have stopped.
    pub(super) fn handle_silence(
        &mut self,
        at: Nanos,
        address: SocketAddr,
        error: FetchError,
        is_joining: bool,
    ) {
        let outcome = match self.latest.remove(&address).map(|last| last.outcome) {
            Some(Outcome::Refused(refusal))
                if is_joining && refusal.duplicate_at(address).is_none() =>
            {
                Outcome::Refused(refusal)
            }
            Some(Outcome::Silent { since, .. }) => Outcome::Silent { since, error },
            Some(Outcome::Refused(_) | Outcome::Reached(_)) | None => {
                Outcome::Silent { since: at, error }
            }
        };
        self.latest.insert(address, Attempt { at, outcome });
    }

    fn last_dialled(&self, address: SocketAddr) -> Option<Nanos> {
        Some(self.latest.get(&address)?.at)
    }

    fn reached(&self, address: SocketAddr) -> Option<&NodeId> {
        match &self.latest.get(&address)?.outcome {
            Outcome::Reached(node) => Some(node),
            Outcome::Silent { .. } | Outcome::Refused(_) => None,
        }
    }

    pub(super) fn responders(&self) -> BTreeMap<SocketAddr, NodeId> {
        let responder = |address: &SocketAddr| Some((*address, self.reached(*address)?.clone()));
        self.latest.keys().filter_map(responder).collect()
    }

    fn outcomes(&self) -> impl Iterator<Item = (SocketAddr, &Outcome)> {
        self.latest
            .iter()
            .map(|(address, attempt)| (*address, &attempt.outcome))
    }

    pub(super) fn refusals(&self) -> impl Iterator<Item = (SocketAddr, &FetchError)> {
        self.outcomes()
            .filter_map(|(address, outcome)| match outcome {
                Outcome::Refused(error) => Some((address, error)),
                Outcome::Reached(_) | Outcome::Silent { .. } => None,
            })
    }

    pub(super) fn is_refused_by(&self, address: SocketAddr) -> bool {
        let last = self.latest.get(&address);
        last.is_some_and(|last| matches!(last.outcome, Outcome::Refused(_)))
    }

    pub(super) fn has_refusals(&self) -> bool {
        self.refusals().next().is_some()
    }

    /// The addresses that do not respond, with the time of the first failure.
    pub(super) fn silences(&self) -> impl Iterator<Item = (SocketAddr, Nanos)> {
        self.outcomes()
            .filter_map(|(address, outcome)| match outcome {
                Outcome::Silent { since, .. } => Some((address, *since)),
                Outcome::Reached(_) | Outcome::Refused(_) => None,
            })
    }

    /// One `address: error` for each failure.
    pub(super) fn errors(&self) -> impl Iterator<Item = String> {
        self.outcomes()
            .filter_map(|(address, outcome)| match outcome {
                Outcome::Silent { error, .. } | Outcome::Refused(error) => {
                    Some(format!("{address}: {error}"))
                }
                Outcome::Reached(_) => None,
            })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use tollgate_limit::Nanos;

    use super::Attempts;
    use crate::{gossip::list_transfer::FetchError, transport::DialError};

    const NOW: Nanos = Nanos::ZERO;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, port))
    }

    #[test]
    fn a_refusal_outlasts_silence_while_joining() {
        let mut attempts = Attempts::default();
        assert!(!attempts.is_refused_by(at(1)));
        attempts.handle_refused(NOW, at(1), FetchError::OtherCluster);
        attempts.handle_silence(NOW, at(1), FetchError::TimedOut, true);
        assert!(attempts.is_refused_by(at(1)));
        attempts.handle_refused(NOW, at(1), FetchError::OtherCluster);
        attempts.handle_silence(NOW, at(1), FetchError::TimedOut, false);
        assert_eq!(attempts.refusals().count(), 0);
    }

    #[test]
    fn a_duplicate_id_is_a_refusal_only_while_that_process_responds() {
        let mut attempts = Attempts::default();
        attempts.handle_refused(NOW, at(1), FetchError::Dial(DialError::SameName));
        attempts.handle_silence(NOW, at(1), FetchError::TimedOut, true);
        assert_eq!(attempts.refusals().count(), 0);
    }
}

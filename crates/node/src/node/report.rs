//! Builds snapshots of a node's state: [`NodeReport`] for metrics, and [`Connectivity`], with warnings, for its status.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use tollgate_limit::{LimitMemory, LimitWorth, Nanos, NodeId, ReceiptMemory, StoreStats};
use tollgate_wire::{identity::Identity, peer::MemberStatus};

use super::Node;
use crate::{
    check::TimeoutAdvice,
    gossip::list,
    link::Link,
    owner::{FollowerReport, ReplicaReport},
    persistence::Persister,
    telemetry::{
        limit_memory::{self, memory_by_name},
        metrics::LatencyReading,
    },
    view::View,
};

/// A snapshot of a node's metrics. They are not read atomically, so related counts may disagree slightly.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// Fingerprint of its placement.
    pub placement: u64,
    /// Fingerprint of its policies.
    pub policies: u64,
    /// All members, this node first.
    pub members: Vec<MemberReport>,
    /// The links to its peers.
    pub peers: Vec<PeerReport>,
    /// The statistics of its counter store. `keys` covers only the slots that it decides, and the
    /// evictions include counters from disk that did not fit.
    pub store: StoreStats,
    /// The number of keys with a fallback counter.
    pub local_shares: u64,
    /// The state of replication and handoff.
    pub replicas: ReplicaReport,
    /// The number of keys in the negative cache, which repeats an owner's recent refusals.
    pub known_denials: usize,
    /// Checks of peers that it decided.
    pub decided_for_peers: u64,
    /// Duplicate checks from peers that were answered with the earlier decision.
    pub repeated: u64,
    /// Checks of peers for keys that it does not own.
    pub not_owner: u64,
    /// Checks from peers that were rejected because they had waited too long, as during a pause.
    pub too_late: u64,
    /// How often its process was paused.
    pub pauses: u64,
    /// Rollbacks that it applied for peers.
    pub given_back: u64,
    /// Admissions that were marked as degraded.
    pub degraded_admissions: u64,
}

/// A member as this node sees it.
#[derive(Clone, Debug)]
pub struct MemberReport {
    /// Its identity.
    pub identity: Identity,
    /// Whether checks can be sent to it now.
    pub is_reachable: bool,
    /// Slots that it owns.
    pub slots: usize,
    /// The fingerprint of its placement, from its latest pong.
    pub placement: Option<u64>,
    /// The fingerprint of its policies, from its latest pong.
    pub policies: Option<u64>,
}

/// The metrics of the link to one peer.
#[derive(Clone, Debug)]
pub struct PeerReport {
    /// The peer.
    pub node: NodeId,
    /// Whether checks are sent to it now.
    pub is_usable: bool,
    /// The times from request to reply.
    pub latencies: LatencyReading,
    /// Requests that timed out.
    pub timeouts: u64,
    /// How often the link's circuit breaker opened.
    pub openings: u64,
    /// Connections made to it.
    pub connects: u64,
    /// Its replication backlog; `None` if it holds no replica of this node's slots.
    pub follower: Option<FollowerReport>,
}

/// How a node reaches the rest of the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Connectivity {
    /// Whether it cannot reach a majority of the voters.
    pub minority: bool,
    /// The other members, by id.
    pub peers: Vec<PeerPath>,
    /// The voters whose absence leaves this node or another member in a minority.
    pub missing: Vec<NodeId>,
    /// Whether the node is not a member because its seeds refuse it or its id is in use.
    pub is_refused: bool,
    /// Problems with seeds, credentials, lost slots and memory. Each sentence names the cause and the cure.
    pub warnings: Vec<String>,
    /// The release and zone of each member, this node included.
    pub members: BTreeMap<NodeId, MemberDetails>,
}

/// The details from a member's status.
#[derive(Clone, Debug, Default)]
pub struct MemberDetails {
    /// Its release; `None` until it has connected to this node.
    pub version: Option<String>,
    /// Its zone.
    pub zone: Option<String>,
}

impl MemberDetails {
    fn of(status: &MemberStatus) -> Self {
        Self {
            version: Some(status.release.clone()),
            zone: status.zone.clone(),
        }
    }
}

/// The network path to one peer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerPath {
    /// The peer.
    pub id: NodeId,
    /// The shortest of the last three pings.
    pub round_trip: Option<Duration>,
    /// The member that relays packets because the direct link has failed.
    pub relayed_by: Option<NodeId>,
    /// The setting to raise if checks cannot wait for that round trip.
    pub advice: Option<TimeoutAdvice>,
}

impl Node {
    /// Asks the peers for their placements soon, for later reports. Otherwise they are asked in turn, two a second.
    pub fn refresh_placements(&self) {
        self.wants_placements.store(true, Ordering::Relaxed);
    }

    /// This node's current connectivity.
    #[must_use]
    pub fn connectivity(&self) -> Connectivity {
        let routes = self.routes.load();
        // During congestion or throttling, a long round trip shows a busy peer and not a distant one.
        let is_congested = self.local.activity.congestion().is_congested();
        let is_extended = self
            .local
            .activity
            .throttling
            .extension(self.now())
            .is_some();
        let peers = routes.peers().map(|(member, link)| {
            let health = link.health();
            let relay = self.transport.socket.needed_detour_via(member.address());
            PeerPath {
                id: member.node.clone(),
                round_trip: health.round_trips.shortest().map(Duration::from),
                relayed_by: relay.filter(|_| link.is_responsive(self.now())),
                advice: health
                    .round_trips
                    .confirmed()
                    .filter(|_| !is_congested && !is_extended)
                    .and_then(|it| self.timeout_advice(it)),
            }
        });
        let (view, statuses) = (&*routes.view, &self.statuses);
        let members = view.members.iter().map(|member| {
            let details = statuses.read(member, MemberDetails::of);
            (member.node.clone(), details.unwrap_or_default())
        });
        let own = (
            self.config.node.clone(),
            MemberDetails::of(&statuses.base_status()),
        );
        Connectivity {
            minority: self.local.degradation.is_cut_off(),
            peers: peers.collect(),
            missing: self.missing_voters(view).into_iter().collect(),
            is_refused: self.control.discovery().is_refused,
            warnings: self.warnings(view),
            members: members.chain([own]).collect(),
        }
    }

    fn warnings(&self, view: &View) -> Vec<String> {
        let mut warnings = self.control.discovery().warnings.clone();
        warnings.extend(
            self.local
                .handoff
                .read_tokens(|tokens| tokens.warnings(self.now())),
        );
        let mismatched = self.statuses.ca_mismatches(view);
        if !mismatched.is_empty() {
            warnings.push(format!(
                "the secrets (or CAs) of this node and of {} differ, so new connections between them \
                 will fail; a rotation step was skipped: put both the old and the new secret on \
                 every node before you remove the old one",
                list(mismatched.iter())
            ));
        }
        let (slots, mut nodes) = self.local.degradation.lost.summary();
        // Equal warnings of several members are shown once.
        nodes.sort();
        if slots > 0 {
            warnings.push(format!(
                "{slots} slots lost every copy of their counters with {}, so their keys are degraded \
                 for one window, at most five minutes; set `zone` on nodes that can fail together",
                list(nodes.iter())
            ));
        }
        warnings.extend(self.statuses.absences.warning(self.now()));
        warnings.extend(self.local.memory.lock().warnings(self.now()));
        warnings.extend(
            self.persister
                .as_ref()
                .and_then(Persister::eviction_warning),
        );
        warnings
    }

    /// This node's current metrics.
    #[must_use]
    pub fn report(&self) -> NodeReport {
        let routes = self.routes.load();
        let placement = &routes.view.placement;
        let slots = |node: &NodeId| {
            placement
                .index_of(node)
                .map_or(0, |index| placement.slots_owned(index))
        };
        let policies = self.server.policies_fingerprint.load(Ordering::Relaxed);
        let this = MemberReport {
            identity: routes.view.identity.clone(),
            is_reachable: true,
            slots: slots(&self.config.node),
            placement: Some(placement.fingerprint()),
            policies: Some(policies),
        };
        let others = routes.view.members.iter().map(|identity| {
            let link = routes.link_to(&identity.node);
            let fingerprints = link.and_then(|link| link.fingerprints());
            // A pong from before this node's last change of placement shows no disagreement.
            let new_pong =
                link.and_then(|it| it.health().round_trips.sample_since(routes.placement_since));
            let is_current = |it: &u64| *it == placement.fingerprint() || new_pong.is_some();
            MemberReport {
                identity: identity.clone(),
                is_reachable: link.is_some_and(|link| link.is_usable()),
                slots: slots(&identity.node),
                placement: fingerprints.map(|it| it.placement).filter(is_current),
                policies: fingerprints.map(|it| it.policies),
            }
        });
        let metrics = &self.local.metrics;
        NodeReport {
            placement: placement.fingerprint(),
            policies,
            members: std::iter::once(this).chain(others).collect(),
            peers: routes.links().map(|link| self.peer_report(link)).collect(),
            replicas: self.local.replica_report(),
            known_denials: self.checker.pipeline.cache.refusals.len(),
            store: self.store_stats(),
            local_shares: self.fallback.keys(),
            decided_for_peers: metrics.decided_for_peers.value(),
            repeated: metrics.repeated.value(),
            not_owner: metrics.not_owner.value(),
            too_late: metrics.too_late.value(),
            pauses: metrics.pauses.value(),
            given_back: metrics.given_back.value(),
            degraded_admissions: metrics.degraded_admissions.value(),
        }
    }

    /// The memory of each limit's counters, by policy and limit. Evictions include saved counters that did not fit.
    #[must_use]
    pub fn limit_memory(&self) -> BTreeMap<(String, String), LimitMemory> {
        let mut by_id = self.local.store.memory_by_limit();
        for (limit, saved) in self
            .persister
            .iter()
            .flat_map(|persister| persister.replayed_limits())
        {
            if saved.evicted > 0 {
                let memory = by_id.entry(limit).or_default();
                memory.evicted += saved.evicted;
                memory.evicted_bytes += saved.evicted_bytes;
            }
        }
        memory_by_name(by_id, &self.policies())
    }

    #[must_use]
    pub fn receipt_memory(&self) -> ReceiptMemory {
        self.local.store.receipt_memory()
    }

    /// Names the limits that have lost live counters in the last hour.
    #[must_use]
    pub fn eviction_warnings(&self) -> Vec<String> {
        self.local.memory.lock().limit_warnings(self.now())
    }

    #[must_use]
    pub fn quota_memory_advice(&self) -> Option<String> {
        let lasting_bytes = self.local.store.lasting_bytes() as u64;
        self.local
            .memory
            .lock()
            .quota_advice(lasting_bytes, self.config.max_memory_bytes)
    }

    /// The shortest window of a configured quota. If only Envoy, Redis or inline limits have
    /// counted quotas, it is a day, their shortest possible window.
    pub fn shortest_quota_window(&self) -> Option<Nanos> {
        const DAY: Nanos = Nanos::from_millis(86_400_000);
        let policies = self.policies();
        let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        let windows = limits
            .filter(|limit| {
                !limit.is_concurrency() && limit_memory::worth(limit) == LimitWorth::Full
            })
            .filter_map(|limit| Some(limit.representative_rule()?.window().span()));
        let shortest = windows.filter(|window| *window >= DAY).min();
        shortest.or_else(|| self.local.store.has_quotas().then_some(DAY))
    }

    fn store_stats(&self) -> StoreStats {
        let mut stats = self.local.store.stats();
        stats.keys = self.local.store.owned_keys();
        if let Some(persister) = &self.persister {
            let replayed = persister.replay_stats();
            stats.evicted += replayed.evicted;
            stats.evicted_at_limit += replayed.evicted_at_limit;
        }
        stats
    }

    fn peer_report(&self, link: &Link) -> PeerReport {
        PeerReport {
            node: link.peer().clone(),
            is_usable: link.is_usable(),
            latencies: link.counters.latencies.reading(),
            timeouts: link.counters.timeouts.value(),
            openings: link.counters.breaker_openings.value(),
            connects: link.counters.connects.value(),
            follower: self.local.replicator.backlog(self.now(), link.peer()),
        }
    }
}

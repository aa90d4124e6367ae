//! Fills the node's [reports](tollgate_cluster::snapshot).

use std::{collections::BTreeMap, iter, sync::atomic::Ordering, time::Duration};

use tollgate_cluster::snapshot::{
    LimitSnapshot, LinkSnapshot, MemberSnapshot, NodeSnapshot, StatusSnapshot,
};
use tollgate_limit::{KeySpace, Limit, LimitWorth, Nanos};
use tollgate_store::{LimitMemory, StoreStats};
use tollgate_telemetry::{limit_worth, memory_by_name};
use tollgate_wire::identity::Identity;

use super::Node;
use crate::{gossip::list, link::Link, persistence::Persister, routes::Routes, view::View};

impl Node {
    /// Asks the peers for their placements soon, for later reports. Otherwise they are asked in turn, two a second.
    pub fn refresh_placements(&self) {
        self.wants_placements.store(true, Ordering::Relaxed);
    }

    /// The cluster as this node sees it, and this node's health.
    #[must_use]
    pub fn status(&self) -> StatusSnapshot {
        let routes = self.routes.load();
        let view = &*routes.view;
        let placement = view.placement.fingerprint();
        let policies = self.server.policies_fingerprint.load(Ordering::Relaxed);
        let own_status = self.statuses.base_status();
        let this = MemberSnapshot {
            identity: view.identity.clone(),
            release: Some(own_status.release),
            zone: own_status.zone,
            is_reachable: true,
            slots: slots_of(view, &view.identity),
            placement: Some(placement),
            policies: Some(policies),
            link: LinkSnapshot::default(),
        };
        let peers = routes
            .peers()
            .map(|(peer, link)| self.peer_snapshot(&routes, peer, link));
        StatusSnapshot {
            placement,
            policies,
            members: iter::once(this).chain(peers).collect(),
            minority: self.local.degradation.is_cut_off(),
            missing: self.missing_voters(view).into_iter().collect(),
            is_refused: self.control.discovery().is_refused,
            problems: self.problems(view),
            switches: self.operator_state.switches(),
            replicas: self.local.replica_snapshot(),
            persistence: self.persistence(),
            overrides: self.operator_state.snapshot(),
        }
    }

    fn peer_snapshot(&self, routes: &Routes, peer: &Identity, link: &Link) -> MemberSnapshot {
        let details = self
            .statuses
            .read(peer, |status| (status.release.clone(), status.zone.clone()));
        let (release, zone) = details.unzip();
        let fingerprints = link.fingerprints();
        // A pong from before this node's last change of placement shows no disagreement.
        let new_pong = link
            .health()
            .round_trips
            .sample_since(routes.placement_since);
        let is_current =
            |theirs: &u64| *theirs == routes.view.placement.fingerprint() || new_pong.is_some();
        MemberSnapshot {
            identity: peer.clone(),
            release,
            zone: zone.flatten(),
            is_reachable: link.is_usable(),
            slots: slots_of(&routes.view, peer),
            placement: fingerprints.map(|pong| pong.placement).filter(is_current),
            policies: fingerprints.map(|pong| pong.policies),
            link: self.link_snapshot(peer, link),
        }
    }

    fn link_snapshot(&self, peer: &Identity, link: &Link) -> LinkSnapshot {
        let now = self.now();
        let activity = &self.local.activity;
        // During congestion or throttling, a long round trip shows a busy peer and not a distant one.
        let is_busy =
            activity.congestion().is_congested() || activity.throttling.extension(now).is_some();
        let health = link.health();
        let confirmed = health.round_trips.confirmed().filter(|_| !is_busy);
        let relay = self.transport.socket.needed_detour_via(peer.address());
        LinkSnapshot {
            round_trip: health.round_trips.shortest().map(Duration::from),
            relayed_by: relay.filter(|_| link.is_responsive(now)),
            short_timeout: confirmed.and_then(|round_trip| self.timeout_advice(round_trip)),
            latencies: link.counters.latencies.reading(),
            timeouts: link.counters.timeouts.value(),
            breaker_openings: link.counters.breaker_openings.value(),
            connects: link.counters.connects.value(),
            follower: self.local.replicator.backlog(now, &peer.node),
        }
    }

    fn problems(&self, view: &View) -> Vec<String> {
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
        warnings.extend(self.memory.lock().warnings(self.now()));
        warnings.extend(
            self.persister
                .as_ref()
                .and_then(Persister::eviction_warning),
        );
        warnings
    }

    /// The numbers for this node's metrics.
    #[must_use]
    pub fn snapshot(&self) -> NodeSnapshot {
        let lost_adjustments = self.adjuster.backlog.losses.lock().count;
        NodeSnapshot {
            counters: self.local.metrics.clone(),
            store: self.store_stats(),
            receipts: self.local.store.receipt_memory(),
            fallback_keys: self.fallback.keys(),
            cached_refusals: self.entry_node.readings().cached_refusals(),
            lost_adjustments,
            degraded_decisions: self.local.degradation.totals().collect(),
        }
    }

    /// The totals of the configured limits, of the inline ones, and of each internal one in use.
    #[must_use]
    pub fn limit_snapshots(&self) -> Vec<LimitSnapshot> {
        let snapshot =
            |limit: &Limit| LimitSnapshot::new(limit.policy(), limit.name(), limit.tally());
        let policies = self.policies();
        let configured = policies.iter().flat_map(|(_, policy)| policy.limits());
        let mut snapshots: Vec<_> = configured.map(|limit| snapshot(limit)).collect();
        snapshots.push(LimitSnapshot::new("", "inline", &self.traffic.inline_tally));
        let direct = KeySpace::ALL
            .iter()
            .map(|space| snapshot(self.direct_counters.limit(*space)));
        let blocked = snapshot(self.operator_state.index().blocked_limit());
        let internal = direct.chain([blocked]);
        snapshots.extend(internal.filter(|limit| limit.decisions().any(|(_, count)| count > 0)));
        snapshots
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

    /// The shortest window of a configured quota. If only Envoy, Redis or inline limits have
    /// counted quotas, it is a day, their shortest possible window.
    pub fn shortest_quota_window(&self) -> Option<Nanos> {
        const DAY: Nanos = Nanos::from_millis(86_400_000);
        let policies = self.policies();
        let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        let windows = limits
            .filter(|limit| !limit.is_concurrency() && limit_worth(limit) == LimitWorth::Full)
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
}

fn slots_of(view: &View, member: &Identity) -> usize {
    let index = view.placement.index_of(&member.node);
    index.map_or(0, |index| view.placement.slots_owned(index))
}

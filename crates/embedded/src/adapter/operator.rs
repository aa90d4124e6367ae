//! Implements the operator endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tollgate_api::{
    ClusterEvents, ClusterRefusals, ClusterView, ClusterWarnings, ConnectivityView, CounterError,
    CounterQuery, CounterView, ForgetError, HandoffView, IdentifiedCounter, KeyTraffic,
    LimitMetrics, LimitTraffic, MemberTraffic, MemberView, Metrics, Operator, OverrideMetrics,
    PathView, PersistenceView, Readiness, ShortTimeout, Switch, Switches, TapQuery, TappedChecks,
    TenantReports, TrafficView,
};
use tollgate_limit::{
    Attributes, DecidedBy, KeyHash, Limit, NodeId, Override, OverrideChange, OverrideError,
    OverrideId, OverrideSpec, SpecError, Tally,
};
use tollgate_node::{
    Clock as _, Connectivity, HotKey, MemberReport, Node, PeerReport, PersistenceReport, TokioClock,
};

use super::{
    NodeAdapter, events, health,
    metrics::{self, to_u64},
    read_counter, switches, tap,
};
use crate::warnings::fair_share;

impl NodeAdapter {
    fn override_metrics(&self) -> OverrideMetrics {
        let (report, mut metrics) = (self.node.overrides_report(), OverrideMetrics::default());
        metrics.overrides = to_u64(report.overrides);
        metrics.inactive = to_u64(report.inactive);
        metrics.tombstones = to_u64(report.tombstones);
        metrics.is_save_failing = report.save_error.is_some();
        metrics.is_damaged = report.damaged_file.is_some();
        metrics
    }

    /// The connectivity, with every problem but those of overrides.
    pub(super) fn node_problems(&self) -> ConnectivityView {
        let mut view = connectivity_view(self.node.connectivity());
        view.problems.extend(self.address_warning.lock().clone());
        view.problems
            .extend(self.token_warnings.lock().values().flatten().cloned());
        view.problems
            .extend(self.long_limits.warning(self.node.now()));
        view
    }
}

impl Operator for NodeAdapter {
    fn cluster(&self) -> ClusterView {
        self.node.refresh_placements();
        let report = self.node.report();
        ClusterView {
            this: self.node.config().node.clone(),
            placement: report.placement,
            policies: report.policies,
            policies_error: self.policies.reloads.rejection([&self.envoy_reloads]),
            certificates_error: self.certificates.reloads.rejection(&self.tls_reloads),
            certificate_remaining: self.certificates.remaining().into(),
            switches: switches(&self.node),
            motion: HandoffView {
                incoming: to_u64(report.replicas.incoming_slots),
                outgoing: to_u64(report.replicas.outgoing_slots),
                is_warm: report.replicas.is_warm,
            },
            members: report
                .members
                .iter()
                .map(|member| member_view(member, &report.peers))
                .collect(),
        }
    }

    fn connectivity(&self) -> ConnectivityView {
        let mut view = self.node_problems();
        view.problems.extend(override_warnings(&self.node));
        view
    }

    fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError> {
        self.node.forget_member(id).map_err(|error| {
            if error == tollgate_node::ForgetError::StillMember {
                ForgetError::StillMember
            } else {
                ForgetError::NotMissing
            }
        })
    }

    fn renews_certificate(&self) -> bool {
        self.certificates.renews
    }

    fn persistence(&self) -> Option<PersistenceView> {
        self.node.persistence().map(persistence_view)
    }

    fn traffic(&self) -> TrafficView {
        traffic_view(&self.node)
    }

    fn counter(&self, query: CounterQuery) -> BoxFuture<'_, Result<CounterView, CounterError>> {
        Box::pin(async { self.read_identified(identify(&self.node, query)?).await })
    }

    fn reset(&self, query: CounterQuery) -> BoxFuture<'_, Result<(), CounterError>> {
        Box::pin(async { self.reset_identified(identify(&self.node, query)?).await })
    }

    fn set_switch(&self, switch: Switch, on: bool) -> Switches {
        let switch = match switch {
            Switch::Kill => tollgate_cluster::Switch::Kill,
            Switch::Shadow => tollgate_cluster::Switch::Shadow,
        };
        self.node.set_switch(switch, on);
        switches(&self.node)
    }

    fn readiness(&self) -> Readiness {
        let why = if self.leaving.load(Ordering::Relaxed) {
            "the node is leaving"
        } else if !self.node.is_active() {
            "the node is joining"
        } else if !self.node.has_operator_state() {
            "the node is copying overrides and switches"
        } else if !self.node.is_restored() {
            "the node is restoring saved counters"
        } else {
            return Readiness::Ready;
        };
        Readiness::NotReady {
            why: why.to_owned(),
        }
    }

    fn metrics(&self) -> Metrics {
        let unchecked_requests = self.unchecked.lock().total();
        let now = TokioClock::system_unix_seconds().cast_signed();
        let certificates = self.listener_certificates.lock().clone().into_iter();
        let certificates = certificates.map(|(listener, lifetime)| {
            (
                listener.table(),
                seconds(lifetime.until_unix_seconds.cast_signed() - now),
            )
        });
        Metrics {
            limit_memory: self.node.limit_memory(),
            receipt_memory: self.node.receipt_memory(),
            listener_certificates: certificates.collect(),
            remote_checks: metrics::by_limit(&self.node, Tally::remote),
            shadow_refusals: metrics::by_limit(&self.node, Tally::shadow_refusals),
            unchecked_requests,
            degraded_decisions: metrics::degraded_decisions(&self.node),
            lost_adjustments: self.node.lost_adjustments().0,
            withdrawn_admissions: self.withdrawn_admissions.load(Ordering::Relaxed),
            events: self.events.get().map(|events| events.status.metrics()),
            connectivity: self.connectivity(),
            persistence: self.persistence(),
            overrides: Some(self.override_metrics()),
            renews_certificate: self.certificates.renews,
            policies: self.policies.reloads.metrics([&self.envoy_reloads]),
            certificates: self.certificates.reloads.metrics(&self.tls_reloads),
            certificate_remaining_seconds: seconds(self.certificates.remaining_seconds()),
            dropped_log_lines: self.log.0(),
            ..metrics::snapshot(&self.node)
        }
    }

    fn unix_ms(&self) -> u64 {
        self.node.clock().unix_millis(self.node.now())
    }

    fn cluster_traffic(&self, step_ms: u32, lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>> {
        Box::pin(async move {
            let reports = self.node.cluster_traffic(step_ms, lag_ms).await.into_iter();
            reports
                .map(|(node, report)| (node, report.map_err(|error| error.to_string())))
                .collect()
        })
    }

    fn cluster_tenants(&self) -> BoxFuture<'_, TenantReports> {
        Box::pin(async move {
            let mut gathered = TenantReports::default();
            let policies = self.node.policies();
            if fair_share::shared_limits(&policies).next().is_none() {
                return gathered;
            }
            let (tenants, buckets) =
                tokio::join!(self.node.cluster_tenants(), self.node.cluster_buckets());
            gathered.buckets = buckets;
            for (node, response) in tenants {
                match response {
                    Ok(report) => gathered.reports.push(report),
                    Err(error) => {
                        gathered.missing.insert(node.to_string(), error.to_string());
                    }
                }
            }
            gathered
        })
    }

    fn cluster_warnings(&self) -> BoxFuture<'_, ClusterWarnings> {
        Box::pin(health::cluster_warnings(&self.node))
    }

    fn warning_counts(&self) -> BoxFuture<'_, Vec<(&'static str, u64)>> {
        Box::pin(self.warning_counts.read(&self.node))
    }

    fn cluster_events(&self, policies: Option<BTreeSet<String>>) -> BoxFuture<'_, ClusterEvents> {
        Box::pin(events::cluster_events(&self.node, policies))
    }

    fn cluster_tap(&self, query: TapQuery) -> BoxFuture<'_, TappedChecks> {
        Box::pin(async move { tap::poll_cluster(&self.node, &query).await })
    }

    fn tap_rejection(&self, protocol: &'static str, message: &str) {
        if let Some(tap) = self.tap.if_in_use() {
            tap.observe_rejection(protocol, message);
        }
    }

    fn cluster_refusals(&self, keys: Vec<KeyHash>) -> BoxFuture<'_, ClusterRefusals> {
        Box::pin(async move {
            let mut found = ClusterRefusals::default();
            let departure = *self.last_departure.lock();
            let complete_ms = departure.map_or(u64::MAX, |at| {
                self.node.now().saturating_sub(at).ceil_millis()
            });
            for (member, response) in self.node.cluster_refusals(keys.clone()).await {
                let reason = match response {
                    Ok(refusals) => {
                        for (key, mut refusals) in keys.iter().zip(refusals) {
                            refusals.covered_ms = refusals.covered_ms.min(complete_ms);
                            found.by_key.entry(*key).or_default().push(refusals);
                        }
                        continue;
                    }
                    Err(error) => error.to_string(),
                };
                found.missing.insert(member.to_string(), reason);
            }
            found
        })
    }

    fn count_unchecked(&self, requests: u32) {
        self.unchecked.lock().add(self.node.now(), requests.into());
        if let Some(events) = self.events.get() {
            events.count_unchecked(requests.into());
        }
    }

    fn count_undelivered(&self, adjustments: u32) {
        if let Some(events) = self.events.get() {
            events.count_undelivered(adjustments.into());
        }
    }

    fn audit(&self, data: &dyn Fn() -> Value) {
        if let Some(events) = self.events.get() {
            events.audit(&data());
        }
    }

    fn resolve_aliases(&self, aliases: Vec<KeyHash>) -> BoxFuture<'_, BTreeMap<KeyHash, KeyHash>> {
        Box::pin(self.node.resolve_aliases(aliases))
    }

    fn full_mask(&self, mask: &str) -> Option<String> {
        self.node.full_mask(mask)
    }

    fn override_for(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Arc<Override>> {
        self.node.override_for(limit, attributes)
    }

    fn block_for(&self, policy: &str, attributes: &Attributes<'_>) -> Option<Arc<Override>> {
        let block = self.node.block_for(policy, attributes)?;
        let id = block.override_id()?;
        let previous = OverrideId::new(id.number().saturating_sub(1));
        let next = self.node.overrides(Some(previous), 1).ok()?.pop();
        next.filter(|it| it.id == id)
    }

    fn read_identified(
        &self,
        counter: IdentifiedCounter,
    ) -> BoxFuture<'_, Result<CounterView, CounterError>> {
        Box::pin(read_counter(&self.node, counter))
    }

    fn reset_identified(
        &self,
        counter: IdentifiedCounter,
    ) -> BoxFuture<'_, Result<(), CounterError>> {
        Box::pin(async move {
            let reset = self.node.reset(counter.key, counter.rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
    }

    fn remove_override(&self, id: OverrideId) -> BoxFuture<'_, Result<(), OverrideError>> {
        Box::pin(self.node.remove_override(id))
    }

    fn commit(&self) -> BoxFuture<'_, Result<(), OverrideError>> {
        Box::pin(self.node.commit_operator_state())
    }

    fn overrides(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        self.node.overrides(after, count)
    }

    fn why_inactive(&self, value: &Override) -> Option<SpecError> {
        self.node.why_inactive(value)
    }

    fn override_warnings(&self, value: &Override) -> Vec<String> {
        self.node.override_warnings(value)
    }

    fn set_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<OverrideChange>, OverrideError>> {
        Box::pin(self.node.set_overrides(specs))
    }

    fn change_warnings(&self, value: &Override) -> Vec<String> {
        let mut warnings = self.node.network_warnings(value);
        let uncovered = self.front_ends_without_policies.lock().clone();
        if value.is_block() && !uncovered.is_empty() {
            warnings.push(format!(
                "blocks do not apply to {}, where checks name no policy",
                uncovered.join(" or ")
            ));
        }
        let switches = switches(&self.node);
        if switches.kill || switches.shadow {
            let name = if switches.kill { "kill" } else { "shadow" };
            warnings.push(format!(
                "the {name} switch is on, so no check is refused; `tollgate switch {name} off` ends that"
            ));
        }
        warnings
    }

    fn reach_warning(&self) -> Option<&'static str> {
        self.node.reach_warning()
    }

    fn override_has_attributes(&self, value: &Override, given: &[(String, String)]) -> bool {
        self.node.override_has_attributes(value, given)
    }
}

/// The warnings about overrides that `status` shows.
pub(super) fn override_warnings(node: &Node) -> Vec<String> {
    let (report, mut warnings) = (node.overrides_report(), Vec::new());
    if report.inactive > 0 {
        warnings.push(format!(
            "{} of the overrides do not fit this node's policies; `tollgate overrides list` says why",
            report.inactive
        ));
    }
    if report.stale_masks > 0 {
        warnings.push(format!(
            "{} of the overrides may no longer match their credential after a reload; `tollgate overrides list` marks them",
            report.stale_masks
        ));
    }
    if let Some(file) = &report.damaged_file {
        warnings.push(format!(
            "the saved overrides were damaged, so blocks may be lost unless another member had them; \
             check `tollgate overrides list`, and then delete {}",
            file.display()
        ));
    }
    let failure = report.save_error;
    warnings.extend(failure.map(|it| format!("cannot save overrides and switches: {it}; a restart may lose them, so check the disk of data_dir")));
    warnings
}

/// The limit that a query names.
fn limit_of(node: &Node, query: &CounterQuery) -> Result<Arc<Limit>, CounterError> {
    let policies = node.policies();
    let policy = policies
        .policy(&query.policy)
        .ok_or_else(|| CounterError::UnknownPolicy {
            name: query.policy.clone(),
        })?;
    let limit = policy
        .limits()
        .iter()
        .find(|limit| limit.name() == query.limit);
    limit.cloned().ok_or_else(|| CounterError::UnknownLimit {
        name: query.limit.clone(),
    })
}

/// The counter that a query names, under any override.
fn identify(node: &Node, query: CounterQuery) -> Result<IdentifiedCounter, CounterError> {
    let limit = limit_of(node, &query)?;
    let mut attributes = Attributes::new();
    for (name, value) in query.attributes {
        attributes.insert(name, value)?;
    }
    let absent = limit
        .key_parts()
        .find(|part| part.iter().all(|name| attributes.value(name).is_none()));
    if let Some([attribute, ..]) = absent {
        return Err(CounterError::MissingAttribute {
            attribute: attribute.clone(),
        });
    }
    let by = node.override_for(&limit, &attributes);
    let overridden = by.as_ref().and_then(|by| limit.rule_under(by, &attributes));
    let unlimited = || CounterError::Unlimited {
        name: limit.name().to_owned(),
    };
    // All key attributes have a value, so there is a key.
    let key = limit.key_of(&attributes).ok().flatten();
    let rule = overridden.or_else(|| limit.rule_of(&attributes));
    Ok(IdentifiedCounter {
        rule: rule.ok_or_else(unlimited)?,
        key: key.ok_or_else(unlimited)?,
        override_id: overridden.and(by).map(|by| by.id),
        limit,
    })
}

fn member_view(member: &MemberReport, peers: &[PeerReport]) -> MemberView {
    let identity = &member.identity;
    let peer = peers.iter().find(|peer| peer.node == identity.node);
    let follower = peer.and_then(|peer| peer.follower);
    MemberView {
        id: identity.node.clone(),
        boot: identity.boot.0,
        phase: identity.phase,
        reachable: member.is_reachable,
        peer: identity.peer,
        api: identity.api,
        weight: identity.weight,
        slots: member.slots,
        placement: member.placement,
        policies: member.policies,
        replication_lag_ms: follower.map(|follower| follower.lag.ceil_millis()),
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "no certificate lives for millions of years"
)]
const fn seconds(seconds: i64) -> f64 {
    seconds as f64
}

fn traffic_view(node: &Node) -> TrafficView {
    let hot = node.hot_keys();
    TrafficView {
        this: node.config().node.clone(),
        limits: metrics::limits(node)
            .into_iter()
            .map(limit_traffic)
            .collect(),
        counted: hot.length,
        keys: hot.keys.into_iter().map(key_traffic).collect(),
    }
}

fn limit_traffic(metrics: LimitMetrics) -> LimitTraffic {
    let sum = |totals: &[(DecidedBy, u64)]| {
        let counts = totals.iter().map(|(_, count)| *count);
        counts.fold(0, u64::saturating_add)
    };
    let by_fallback = metrics.allowed.iter().chain(&metrics.refused);
    let by_fallback = by_fallback.filter(|(by, _)| *by == DecidedBy::Fallback);
    LimitTraffic {
        admitted: sum(&metrics.allowed),
        refused: sum(&metrics.refused),
        by_fallback: by_fallback.fold(0, |sum, (_, count)| sum.saturating_add(*count)),
        policy: metrics.policy,
        limit: metrics.limit,
    }
}

fn key_traffic(hot: HotKey) -> KeyTraffic {
    KeyTraffic {
        policy: hot.policy,
        limit: hot.limit,
        key: hot.name,
        checks: hot.checks,
        refused: hot.refused,
    }
}

fn connectivity_view(connectivity: Connectivity) -> ConnectivityView {
    let mut view = ConnectivityView::default();
    view.minority = connectivity.minority;
    view.missing = connectivity.missing;
    view.is_refused = connectivity.is_refused;
    view.problems = connectivity.warnings;
    for (id, member) in connectivity.members {
        view.versions
            .extend(member.version.map(|it| (id.clone(), it)));
        view.zones.extend(member.zone.map(|it| (id, it)));
    }
    for peer in connectivity.peers {
        let mut path = PathView::default();
        path.round_trip = peer.round_trip;
        path.relayed_by = peer.relayed_by;
        path.short_timeout = peer
            .advice
            .map(|it| ShortTimeout::new(it.setting, it.current, it.needed));
        view.peers.insert(peer.id, path);
    }
    view
}

fn persistence_view(report: PersistenceReport) -> PersistenceView {
    let mut view = PersistenceView::default();
    view.last_write_age = report.last_write_age;
    view.error = report.error;
    view.failures = report.failures;
    view.bytes = report.bytes;
    view.damaged = report.damaged;
    view.incomplete = report.incomplete;
    view
}

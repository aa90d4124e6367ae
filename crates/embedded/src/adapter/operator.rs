//! Implements the operator endpoints: cluster status, traffic, counters, switches and readiness.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
};

use tollgate_api::{
    ClusterView, ConnectivityView, CounterError, CounterQuery, CounterView, ForgetError,
    HandoffView, IdentifiedCounter, Inspector, KeyTraffic, LimitMetrics, LimitTraffic, MemberView,
    Metrics, Operator, OverrideStore, PathView, PersistenceView, Readiness, ShortTimeout, Switch,
    Switches, TrafficView,
};
use tollgate_limit::{Attributes, DecidedBy, Limit, NodeId, Tally};
use tollgate_node::{
    Connectivity, HotKey, MemberReport, Node, PeerReport, PersistenceReport, TokioClock,
};

use super::{NodeAdapter, metrics, overrides, read_counter, switches};

impl NodeAdapter {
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
                incoming: metrics::to_u64(report.replicas.incoming_slots),
                outgoing: metrics::to_u64(report.replicas.outgoing_slots),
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
        view.problems.extend(overrides::warnings(&self.node));
        view
    }

    fn overrides(&self) -> Option<&dyn OverrideStore> {
        Some(self)
    }

    fn inspector(&self) -> Option<&dyn Inspector> {
        Some(self)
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

    fn counter(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>> {
        let limit = limit_of(&self.node, &query);
        let node = Arc::clone(&self.node);
        Box::pin(async move { read_counter(&node, identify(&node, limit?, query)?).await })
    }

    fn reset(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>> {
        let limit = limit_of(&self.node, &query);
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let counter = identify(&node, limit?, query)?;
            let reset = node.reset(counter.key, counter.rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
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
fn identify(
    node: &Node,
    limit: Arc<Limit>,
    query: CounterQuery,
) -> Result<IdentifiedCounter, CounterError> {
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

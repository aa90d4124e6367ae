//! Implements the operator endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tollgate_api::{
    ClusterErasure, ClusterEvents, ClusterHistory, ClusterView, ClusterWarnings, CounterError,
    CounterQuery, CounterView, IdentifiedCounter, MemberTraffic, Metrics, Operator, Readiness,
    Switches, TapQuery, TappedChecks, TenantSnapshots, TrafficView,
};
use tollgate_cluster::{ForgetError, Switch, snapshot::PersistenceSnapshot};
use tollgate_limit::{
    Attributes, KeyHash, Limit, NodeId, Override, OverrideChange, OverrideError, OverrideId,
    OverrideSpec, SpecError,
};
use tollgate_node::{Clock as _, Node, TokioClock};
use tollgate_wire::peer::history::HistoryQuery;

use super::{Service, events, health, read_counter, tap};
use crate::warnings::fair_share;

impl Operator for Service {
    fn cluster(&self) -> ClusterView {
        self.node.refresh_placements();
        let mut status = self.node.status();
        status.problems.extend(self.configuration_problems());
        status.problems.extend(status.overrides.warnings());
        ClusterView {
            this: self.node.config().node.clone(),
            status,
            policies_error: self.policies.reloads.rejection([&self.envoy_reloads]),
            certificates_error: self.certificates.reloads.rejection(&self.tls_reloads),
            certificate_remaining: self.certificates.remaining().into(),
            renews_certificate: self.certificates.renews,
        }
    }

    fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError> {
        self.node.forget_member(id)
    }

    fn persistence(&self) -> Option<PersistenceSnapshot> {
        self.node.persistence()
    }

    fn traffic(&self) -> TrafficView {
        TrafficView {
            this: self.node.config().node.clone(),
            limits: self.node.limit_snapshots(),
            hot: self.node.hot_keys(),
        }
    }

    fn counter(&self, query: CounterQuery) -> BoxFuture<'_, Result<CounterView, CounterError>> {
        Box::pin(async { self.read_identified(identify(&self.node, query)?).await })
    }

    fn reset(&self, query: CounterQuery) -> BoxFuture<'_, Result<(), CounterError>> {
        Box::pin(async { self.reset_identified(identify(&self.node, query)?).await })
    }

    fn set_switch(&self, switch: Switch, on: bool) -> Switches {
        self.node.operator_state().set_switch(switch, on);
        self.node.operator_state().switches()
    }

    fn readiness(&self) -> Readiness {
        let why = if self.leaving.load(Ordering::Relaxed) {
            "the node is leaving"
        } else if !self.node.is_active() {
            "the node is joining"
        } else if !self.node.operator_state().update_caught_up() {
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
            status: self.node.status(),
            node: self.node.snapshot(),
            limits: self.node.limit_snapshots(),
            limit_memory: self.node.limit_memory(),
            listener_certificates: certificates.collect(),
            unchecked_requests,
            withdrawn_admissions: self.withdrawn_admissions.load(Ordering::Relaxed),
            events: self.events.get().map(|events| events.status.metrics()),
            renews_certificate: self.certificates.renews,
            policies: self.policies.reloads.metrics([&self.envoy_reloads]),
            certificates: self.certificates.reloads.metrics(&self.tls_reloads),
            certificate_remaining_seconds: seconds(self.certificates.remaining_seconds()),
            dropped_log_lines: self.log.0(),
            version: env!("CARGO_PKG_VERSION"),
        }
    }

    fn unix_ms(&self) -> u64 {
        self.node.clock().unix_millis(self.node.now())
    }

    fn cluster_traffic(&self, step_ms: u32, lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>> {
        Box::pin(async move {
            let snapshots = self.node.cluster_traffic(step_ms, lag_ms).await.into_iter();
            snapshots
                .map(|(node, snapshot)| {
                    (
                        node,
                        snapshot
                            .map(|snapshot| *snapshot)
                            .map_err(|error| error.to_string()),
                    )
                })
                .collect()
        })
    }

    fn cluster_tenants(&self) -> BoxFuture<'_, TenantSnapshots> {
        Box::pin(async move {
            let mut gathered = TenantSnapshots::default();
            let policies = self.node.policies();
            if fair_share::shared_limits(&policies).next().is_none() {
                return gathered;
            }
            for (node, response) in self.node.cluster_tenants().await {
                match response {
                    Ok(snapshot) => gathered.snapshots.push(snapshot),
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

    fn cluster_history(&self, query: HistoryQuery) -> BoxFuture<'_, ClusterHistory> {
        Box::pin(async move {
            let mut found = ClusterHistory::default();
            for (member, response) in self.node.cluster_history(query).await {
                let reason = match response {
                    Ok(Some(reply)) => {
                        found.replies.insert(member.to_string(), *reply);
                        continue;
                    }
                    Ok(None) => "its `history` is off".to_owned(),
                    Err(error) => error.to_string(),
                };
                found.missing.insert(member.to_string(), reason);
            }
            found
        })
    }

    fn erase_history(&self, values: Vec<(String, String)>) -> BoxFuture<'_, ClusterErasure> {
        Box::pin(erase_history(&self.node, values))
    }

    fn member_usage(&self, member: NodeId, poll: String) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let response = self.node.member_usage(&member, poll).await;
            response.map_err(|error| error.to_string())
        })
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
        let index = self.node.operator_state().index_if_nonempty()?;
        index.full_mask(mask).map(str::to_owned)
    }

    fn override_for(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Arc<Override>> {
        self.node.operator_state().override_for(limit, attributes)
    }

    fn block_for(&self, policy: &str, attributes: &Attributes<'_>) -> Option<Arc<Override>> {
        let policies = self.node.policies();
        let policy = (policy, policies.policy(policy)?);
        self.node.operator_state().block_for(policy, attributes)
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
            let reset = self.node.actions().reset(counter.key, counter.rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
    }

    fn remove_override(&self, id: OverrideId) -> BoxFuture<'_, Result<(), OverrideError>> {
        Box::pin(self.node.operator_state().remove_override(id))
    }

    fn commit(&self) -> BoxFuture<'_, Result<(), OverrideError>> {
        Box::pin(self.node.operator_state().commit())
    }

    fn overrides(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        self.node.operator_state().list_overrides(after, count)
    }

    fn why_inactive(&self, value: &Override) -> Option<SpecError> {
        self.node.operator_state().index().validate(value).err()
    }

    fn override_warnings(&self, value: &Override) -> Vec<String> {
        self.node.operator_state().index().warnings(value)
    }

    fn set_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<OverrideChange>, OverrideError>> {
        Box::pin(self.node.operator_state().set_overrides(specs))
    }

    fn change_warnings(&self, value: &Override) -> Vec<String> {
        let mut warnings = self.node.operator_state().index().network_warnings(value);
        let uncovered = self.front_ends_without_policies.lock().clone();
        if value.is_block() && !uncovered.is_empty() {
            warnings.push(format!(
                "blocks do not apply to {}, where checks name no policy",
                uncovered.join(" or ")
            ));
        }
        let switches = self.node.operator_state().switches();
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
        self.node
            .operator_state()
            .index()
            .has_attributes(value, given)
    }
}

/// A crash must not bring the customer back, so this waits for the members' files.
async fn erase_history(node: &Node, values: Vec<(String, String)>) -> ClusterErasure {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);
    const PATIENCE: Duration = Duration::from_secs(4);
    let (mut result, mut unsaved) = (ClusterErasure::default(), BTreeSet::new());
    for (member, reply) in node.erase_history(values).await {
        match reply {
            Ok(erasure) => {
                result.removed += erasure.removed;
                unsaved.extend((!erasure.is_saved).then(|| member.to_string()));
            }
            Err(error) => drop(result.missing.insert(member.to_string(), error.to_string())),
        }
    }
    let saved = timeout(PATIENCE, async {
        while !unsaved.is_empty() {
            sleep(POLL_INTERVAL).await;
            for (member, reply) in node.erase_history(Vec::new()).await {
                if reply.is_ok_and(|erasure| erasure.is_saved) {
                    unsaved.remove(member.as_str());
                }
            }
        }
    });
    if saved.await.is_err() {
        let cause = "it has not rewritten its files within 4 s";
        let members = unsaved.into_iter();
        result
            .missing
            .extend(members.map(|member| (member, cause.to_owned())));
    }
    result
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
    let by = node.operator_state().override_for(&limit, &attributes);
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

#[expect(
    clippy::cast_precision_loss,
    reason = "no certificate lives for millions of years"
)]
const fn seconds(seconds: i64) -> f64 {
    seconds as f64
}

//! Implements the operator endpoints for the cluster's traffic and one customer's counters.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::Value;
use tollgate_api::{
    ClusterEvents, ClusterRefusals, ClusterWarnings, CounterError, CounterView, IdentifiedCounter,
    Inspector, MemberTraffic, Tap, TapQuery, TappedChecks, TenantReports,
};
use tollgate_limit::{Attributes, KeyHash, Limit, Override, OverrideId};
use tollgate_node::Clock as _;

use super::{NodeAdapter, events, health, overrides::Pending, read_counter, tap};
use crate::warnings::fair_share;

impl Inspector for NodeAdapter {
    fn unix_ms(&self) -> u64 {
        self.node.clock().unix_millis(self.node.now())
    }

    fn cluster_traffic(&self, step_ms: u32, lag_ms: u32) -> Pending<'_, Vec<MemberTraffic>> {
        Box::pin(async move {
            let reports = self.node.cluster_traffic(step_ms, lag_ms).await.into_iter();
            reports
                .map(|(node, report)| (node, report.map_err(|error| error.to_string())))
                .collect()
        })
    }

    fn cluster_tenants(&self) -> Pending<'_, TenantReports> {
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

    fn cluster_warnings(&self) -> Pending<'_, ClusterWarnings> {
        Box::pin(health::cluster_warnings(&self.node))
    }

    fn warning_counts(&self) -> Pending<'_, Vec<(&'static str, u64)>> {
        Box::pin(self.warning_counts.read(&self.node))
    }

    fn cluster_events(&self, policies: Option<BTreeSet<String>>) -> Pending<'_, ClusterEvents> {
        Box::pin(events::cluster_events(&self.node, policies))
    }

    fn cluster_tap(&self, query: TapQuery) -> Pending<'_, TappedChecks> {
        Box::pin(async move { tap::poll_cluster(&self.node, &query).await })
    }

    fn tap(&self) -> Option<&Arc<Tap>> {
        self.tap.if_in_use()
    }

    fn cluster_refusals(&self, keys: Vec<KeyHash>) -> Pending<'_, ClusterRefusals> {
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

    fn resolve_aliases(&self, aliases: Vec<KeyHash>) -> Pending<'_, BTreeMap<KeyHash, KeyHash>> {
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

    fn read(&self, counter: IdentifiedCounter) -> Pending<'_, Result<CounterView, CounterError>> {
        Box::pin(read_counter(&self.node, counter))
    }

    fn clear(&self, counter: IdentifiedCounter) -> Pending<'_, Result<(), CounterError>> {
        Box::pin(async move {
            let reset = self.node.reset(counter.key, counter.rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
    }
}

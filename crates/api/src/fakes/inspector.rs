//! An [`Inspector`] of three members, one of them missing. Every counter is exhausted, and no mask is known.
//! The `ip` values `blocked` and `unlimited` have such an override.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tollgate_limit::{Attributes, KeyHash, Limit, Override, OverrideId, TierNumber};
use tollgate_wire::peer::{
    CheckCounts, KeyCounts, LimitChecks, LimitCounts, PeriodReport, RefusedKey, TrafficReport,
};

use super::{REFUSED, node};
use crate::{
    ClusterEvents, ClusterRefusals, ClusterWarnings, CounterError, CounterView, IdentifiedCounter,
    Inspector, MemberTraffic, Tap, TapQuery, TappedChecks, TenantReports,
};

pub(crate) struct FakeInspector;

/// A report of 3 admitted and 2 refused checks in each step, whose rates cover `millis`.
fn report(millis: u64) -> TrafficReport {
    let mut limit = LimitCounts::default();
    (limit.policy, limit.name) = ("api".to_owned(), "per-key".to_owned());
    (limit.recent, limit.total) = (CheckCounts::new(20, 10, 0), CheckCounts::new(7, 8, 9));
    let mut key = KeyCounts::default();
    (key.name, key.checks, key.refused) = ("ip=a".to_owned(), 40, 20);
    key.attributes = vec![("ip".to_owned(), "a".to_owned())];
    let mut report = TrafficReport::default();
    (report.recent_ms, report.keys_ms) = (millis, millis);
    report.recent = CheckCounts::new(30, 10, 0);
    report.history = vec![CheckCounts::new(3, 2, 0); 61];
    (report.limits, report.keys) = (vec![limit], vec![key]);
    report
}

/// A report of a current release, in which the limit skipped 45 checks and the key was last refused a minute ago.
fn report_with_period() -> TrafficReport {
    let mut report = report(10_000);
    let mut key = report.keys[0].clone();
    key.refused = 500;
    let refused = vec![RefusedKey {
        key,
        idle_ms: 60_000,
        seen_with: vec![("customer".to_owned(), "acme".to_owned())],
    }];
    let skipped = vec![LimitChecks {
        policy: "api".to_owned(),
        name: "per-key".to_owned(),
        checks: 45,
    }];
    report.period = Some(PeriodReport {
        refused,
        skipped,
        remote: Vec::new(),
    });
    report
}

impl Inspector for FakeInspector {
    fn unix_ms(&self) -> u64 {
        1_700_000_001_500
    }

    fn cluster_traffic(&self, _step_ms: u32, _lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>> {
        Box::pin(ready(vec![
            (node("n1"), Ok(report_with_period())),
            (node("n2"), Ok(report(5_000))),
            (node("n3"), Err("unreachable".to_owned())),
        ]))
    }

    fn resolve_aliases(&self, _: Vec<KeyHash>) -> BoxFuture<'_, BTreeMap<KeyHash, KeyHash>> {
        Box::pin(ready(BTreeMap::new()))
    }

    fn full_mask(&self, _: &str) -> Option<String> {
        None
    }

    fn override_for(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Arc<Override>> {
        let mut unlimited = Override::new(OverrideId::new(0xa00));
        unlimited.limit = Some(limit.name().to_owned());
        unlimited.value = TierNumber::Unlimited;
        (attributes.value("ip") == Some("unlimited")).then(|| Arc::new(unlimited))
    }

    fn block_for(&self, _: &str, attributes: &Attributes<'_>) -> Option<Arc<Override>> {
        let block = Override::new(OverrideId::new(0xb00));
        (attributes.value("ip") == Some("blocked")).then(|| Arc::new(block))
    }

    fn read(&self, counter: IdentifiedCounter) -> BoxFuture<'_, Result<CounterView, CounterError>> {
        let state = counter.reading(REFUSED, &node("n2"));
        let (owner, standby) = (Some(node("n2")), None);
        Box::pin(ready(Ok(CounterView {
            state,
            owner,
            standby,
        })))
    }

    fn clear(&self, _: IdentifiedCounter) -> BoxFuture<'_, Result<(), CounterError>> {
        Box::pin(ready(Ok(())))
    }

    fn cluster_tenants(&self) -> BoxFuture<'_, TenantReports> {
        Box::pin(async { TenantReports::default() })
    }

    fn cluster_warnings(&self) -> BoxFuture<'_, ClusterWarnings> {
        Box::pin(async { ClusterWarnings::default() })
    }

    fn warning_counts(&self) -> BoxFuture<'_, Vec<(&'static str, u64)>> {
        Box::pin(async { Vec::new() })
    }

    fn cluster_events(&self, _policies: Option<BTreeSet<String>>) -> BoxFuture<'_, ClusterEvents> {
        Box::pin(async { ClusterEvents::default() })
    }

    fn cluster_tap(&self, _query: TapQuery) -> BoxFuture<'_, TappedChecks> {
        Box::pin(async { TappedChecks::default() })
    }

    fn tap(&self) -> Option<&Arc<Tap>> {
        None
    }

    fn cluster_refusals(&self, _keys: Vec<KeyHash>) -> BoxFuture<'_, ClusterRefusals> {
        Box::pin(async { ClusterRefusals::default() })
    }

    fn count_unchecked(&self, _requests: u32) {}

    fn count_undelivered(&self, _adjustments: u32) {}

    fn audit(&self, _data: &dyn Fn() -> Value) {}
}

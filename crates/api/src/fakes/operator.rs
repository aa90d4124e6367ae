//! A fake operator with canned reports.
//!
//! Every counter is exhausted, and no mask is known. The `ip` values `blocked` and `unlimited` have
//! such an override. It validates new overrides but stores none, and always lists three blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tollgate_cluster::{
    ForgetError, Switch,
    snapshot::{LimitSnapshot, PersistenceSnapshot, StatusSnapshot},
};
use tollgate_limit::{
    Attributes, HashKey, KeyHash, Limit, Nanos, NodeId, Outcome, Override, OverrideChange,
    OverrideError, OverrideId, OverrideSpec, Reason, SpecError, Tally, TierNumber,
};
use tollgate_wire::peer::history::HistoryQuery;

use super::{
    REFUSED, node,
    overrides::{block, compile, index},
    snapshots, spec,
    traffic::{snapshot, snapshot_with_period},
};
use crate::operator::{
    ClusterErasure, ClusterEvents, ClusterHistory, ClusterView, ClusterWarnings, CounterError,
    CounterQuery, CounterView, IdentifiedCounter, MemberTraffic, Metrics, Operator, Readiness,
    ReloadMetrics, Switches, TenantSnapshots, TrafficView,
};
use crate::tap::{TapQuery, TappedChecks};

pub(crate) struct FakeOperator {
    pub(crate) readiness: Mutex<Readiness>,
    /// Counters that were reset.
    pub(crate) resets: Mutex<Vec<CounterQuery>>,
    pub(crate) persistence: Mutex<Option<PersistenceSnapshot>>,
    pub(crate) reach_warning: OnceLock<&'static str>,
    pub(crate) switches: Mutex<Switches>,
    /// If set, `metrics` blocks until the sender is dropped.
    pub(crate) metrics_gate: Mutex<Option<mpsc::Receiver<()>>>,
    /// How often metrics were gathered.
    pub(crate) gathered: AtomicU64,
}

impl FakeOperator {
    pub(crate) fn new() -> Self {
        Self {
            readiness: Mutex::new(Readiness::Ready),
            resets: Mutex::default(),
            persistence: Mutex::default(),
            reach_warning: OnceLock::new(),
            switches: Mutex::default(),
            metrics_gate: Mutex::default(),
            gathered: AtomicU64::new(0),
        }
    }

    fn status(&self) -> StatusSnapshot {
        StatusSnapshot {
            switches: *self.switches.lock().unwrap(),
            persistence: self.persistence(),
            ..snapshots::status()
        }
    }

    fn pass_metrics_gate(&self) {
        if let Some(gate) = self.metrics_gate.lock().unwrap().take() {
            let opened = gate.recv_timeout(Duration::from_secs(10));
            assert_eq!(opened, Err(mpsc::RecvTimeoutError::Disconnected));
        }
    }
}

impl Operator for FakeOperator {
    fn persistence(&self) -> Option<PersistenceSnapshot> {
        self.persistence.lock().unwrap().clone()
    }

    fn cluster(&self) -> ClusterView {
        ClusterView {
            this: node("n1"),
            status: self.status(),
            policies_error: None,
            certificates_error: Some("n1.pem: wrong".to_owned()),
            certificate_remaining: Nanos::from_millis(23),
            renews_certificate: false,
        }
    }

    fn traffic(&self) -> TrafficView {
        TrafficView {
            this: node("n1"),
            limits: vec![snapshots::limit()],
            hot: snapshots::hot_keys(),
        }
    }

    fn counter(&self, query: CounterQuery) -> BoxFuture<'_, Result<CounterView, CounterError>> {
        let view = counter(&query);
        Box::pin(async move { view })
    }

    fn reset(&self, query: CounterQuery) -> BoxFuture<'_, Result<(), CounterError>> {
        let reset = counter(&query).map(drop);
        if reset.is_ok() {
            self.resets.lock().unwrap().push(query);
        }
        Box::pin(async move { reset })
    }

    fn set_switch(&self, switch: Switch, on: bool) -> Switches {
        let mut switches = self.switches.lock().unwrap();
        match switch {
            Switch::Kill => switches.kill = on,
            Switch::Shadow => switches.shadow = on,
        }
        *switches
    }

    fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError> {
        match id.as_str() {
            "n5" => Ok(()),
            "n1" => Err(ForgetError::StillMember),
            _ => Err(ForgetError::NotMissing),
        }
    }

    fn readiness(&self) -> Readiness {
        self.readiness.lock().unwrap().clone()
    }

    fn metrics(&self) -> Metrics {
        self.gathered.fetch_add(1, Ordering::Relaxed);
        self.pass_metrics_gate();
        let unused = Tally::default();
        let mut odd = LimitSnapshot::new("we\"ird\\pol\nicy", "per-key", &unused);
        odd.skipped = 3;
        Metrics {
            status: self.status(),
            node: snapshots::numbers(),
            limits: vec![odd, LimitSnapshot::new("", "inline", &unused)],
            policies: ReloadMetrics {
                reloads: 18,
                failures: 19,
                is_rejected: true,
            },
            certificates: ReloadMetrics {
                reloads: 40,
                failures: 41,
                is_rejected: true,
            },
            certificate_remaining_seconds: -42.5,
            dropped_log_lines: 50,
            version: "0.1.0",
            ..Metrics::default()
        }
    }

    fn unix_ms(&self) -> u64 {
        1_700_000_001_500
    }

    fn cluster_traffic(&self, _step_ms: u32, _lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>> {
        Box::pin(ready(vec![
            (node("n1"), Ok(snapshot_with_period())),
            (node("n2"), Ok(snapshot(5_000))),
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

    fn read_identified(
        &self,
        counter: IdentifiedCounter,
    ) -> BoxFuture<'_, Result<CounterView, CounterError>> {
        let state = counter.reading(REFUSED, &node("n2"));
        let (owner, standby) = (Some(node("n2")), None);
        Box::pin(ready(Ok(CounterView {
            state,
            owner,
            standby,
        })))
    }

    fn reset_identified(&self, _: IdentifiedCounter) -> BoxFuture<'_, Result<(), CounterError>> {
        Box::pin(ready(Ok(())))
    }

    fn cluster_tenants(&self) -> BoxFuture<'_, TenantSnapshots> {
        Box::pin(async { TenantSnapshots::default() })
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

    fn tap_rejection(&self, _protocol: &'static str, _message: &str) {}

    fn cluster_history(&self, _query: HistoryQuery) -> BoxFuture<'_, ClusterHistory> {
        Box::pin(async { ClusterHistory::default() })
    }

    fn erase_history(&self, _values: Vec<(String, String)>) -> BoxFuture<'_, ClusterErasure> {
        Box::pin(async { ClusterErasure::default() })
    }

    fn member_usage(
        &self,
        _member: NodeId,
        _poll: String,
    ) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async { Ok("null".to_owned()) })
    }

    fn audit(&self, _data: &dyn Fn() -> Value) {}

    fn set_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<OverrideChange>, OverrideError>> {
        let change = |entry| OverrideChange {
            entry,
            replaced: None,
            is_prolonged: false,
        };
        Box::pin(async move { Ok(compile(specs)?.into_iter().map(change).collect()) })
    }

    fn remove_override(&self, id: OverrideId) -> BoxFuture<'_, Result<(), OverrideError>> {
        let listed = self.overrides(None, 3).unwrap();
        let is_listed = listed.iter().any(|entry| entry.id == id);
        Box::pin(ready(is_listed.ok_or(OverrideError::UnknownId)))
    }

    fn commit(&self) -> BoxFuture<'_, Result<(), OverrideError>> {
        Box::pin(ready(Ok(())))
    }

    fn overrides(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        let mut all = compile(["a", "b", "c"].map(block).into())?;
        all.sort_by_key(|entry| entry.id);
        all.retain(|entry| Some(entry.id) > after);
        all.truncate(count);
        Ok(all)
    }

    fn why_inactive(&self, _value: &Override) -> Option<SpecError> {
        None
    }

    fn override_warnings(&self, value: &Override) -> Vec<String> {
        index().warnings(value)
    }

    fn change_warnings(&self, _value: &Override) -> Vec<String> {
        Vec::new()
    }

    fn reach_warning(&self) -> Option<&'static str> {
        self.reach_warning.get().copied()
    }

    fn override_has_attributes(&self, value: &Override, given: &[(String, String)]) -> bool {
        index().has_attributes(value, given)
    }
}

fn counter(query: &CounterQuery) -> Result<CounterView, CounterError> {
    match (
        query.policy.as_str(),
        query.limit.as_str(),
        query.attributes.first(),
    ) {
        ("api", "per-key", Some((name, value))) if name == "api_key" => {
            let mut verdict = REFUSED;
            if value == "paused" {
                verdict.outcome = Outcome::Refuse(Reason::Banned);
            }
            let hash_key = HashKey::new([7; 16]);
            let spec = spec("per-key", 100, 60_000, &["api_key"]);
            let limit = Limit::new("api", spec, &hash_key).unwrap();
            let counter = IdentifiedCounter {
                key: KeyHash::from_halves(0, 0),
                rule: *limit.representative_rule().unwrap(),
                limit: Arc::new(limit),
                override_id: None,
            };
            Ok(CounterView {
                state: counter.reading(verdict, &node("n2")),
                owner: Some(node("n2")),
                standby: None,
            })
        }
        ("api", "per-key", _) => Err(CounterError::MissingAttribute {
            attribute: "api_key".to_owned(),
        }),
        ("api", "gone", _) => Err(CounterError::Unreachable),
        ("api", "free", _) => Err(CounterError::Unlimited {
            name: query.limit.clone(),
        }),
        ("api", name, _) => Err(CounterError::UnknownLimit {
            name: name.to_owned(),
        }),
        (name, _, _) => Err(CounterError::UnknownPolicy {
            name: name.to_owned(),
        }),
    }
}

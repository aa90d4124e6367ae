//! A fake operator with one node and one counter of the policy `api`.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::Duration,
};

use tollgate_limit::{HashKey, KeyHash, Limit, Nanos, NodeId, Outcome, Reason};
use tollgate_wire::identity::Phase;

use super::{REFUSED, node, spec};
use crate::operator::{
    Breaker, ClusterView, ConnectivityView, CounterError, CounterQuery, CounterView,
    FollowerMetrics, ForgetError, HandoffView, IdentifiedCounter, KeyTraffic, LatencyHistogram,
    LimitMetrics, LimitTraffic, MemberView, Metrics, Operator, OverrideStore as _, OwnerMetrics,
    PathView, PeerMetrics, PersistenceView, Readiness, ReloadMetrics, ReplicaMetrics, ShortTimeout,
    StoreMetrics, Switch, Switches, TrafficView,
};

pub(crate) struct FakeOperator {
    pub(crate) readiness: Mutex<Readiness>,
    /// Counters that were reset.
    pub(crate) resets: Mutex<Vec<CounterQuery>>,
    pub(crate) persistence: Mutex<Option<PersistenceView>>,
    pub(crate) overrides: super::overrides::FakeOverrides,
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
            overrides: super::overrides::FakeOverrides::default(),
            switches: Mutex::default(),
            metrics_gate: Mutex::default(),
            gathered: AtomicU64::new(0),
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
    fn persistence(&self) -> Option<PersistenceView> {
        self.persistence.lock().unwrap().clone()
    }

    fn renews_certificate(&self) -> bool {
        false
    }

    fn cluster(&self) -> ClusterView {
        ClusterView {
            this: node("n1"),
            placement: 0xabc,
            policies: 0xdef,
            policies_error: None,
            certificates_error: Some("n1.pem: wrong".to_owned()),
            certificate_remaining: Nanos::from_millis(23),
            switches: *self.switches.lock().unwrap(),
            motion: HandoffView {
                incoming: 20,
                outgoing: 21,
                is_warm: true,
            },
            members: vec![MemberView {
                id: node("n1"),
                boot: 1,
                phase: Phase::Active,
                reachable: true,
                peer: "127.0.0.1:7601".parse().unwrap(),
                api: "127.0.0.1:7600".parse().unwrap(),
                weight: 1,
                slots: 65_536,
                placement: Some(0xabc),
                policies: None,
                replication_lag_ms: Some(22),
            }],
        }
    }

    fn connectivity(&self) -> ConnectivityView {
        let path = |round_trip_us, relay: Option<&str>| {
            let round_trip = Duration::from_micros(round_trip_us);
            let deadline = Duration::from_millis(50);
            PathView {
                round_trip: Some(round_trip),
                relayed_by: relay.map(node),
                short_timeout: Some(ShortTimeout::new(
                    "check_deadline_ms",
                    deadline,
                    round_trip * 2,
                )),
            }
        };
        let peers = [
            (node("n1"), path(70_250, Some("n3"))),
            (node("n2"), path(125_000, None)),
            (node("n3"), path(60_000, None)),
            (node("n4"), PathView::default()),
        ];
        ConnectivityView {
            minority: true,
            peers: peers.into(),
            missing: vec![node("n5"), node("n6")],
            is_refused: false,
            problems: vec!["the secrets differ".to_owned()],
            versions: [(node("n1"), "0.3.0".to_owned())].into(),
            zones: [(node("n1"), "eu-1a".to_owned())].into(),
        }
    }

    fn traffic(&self) -> TrafficView {
        TrafficView {
            this: node("n1"),
            limits: vec![LimitTraffic {
                policy: "api".to_owned(),
                limit: "per-key".to_owned(),
                admitted: 51,
                refused: 52,
                by_fallback: 53,
            }],
            counted: Nanos::from_millis(15_000),
            keys: vec![KeyTraffic {
                policy: "api".to_owned(),
                limit: "per-key".to_owned(),
                key: "api_key=<b>\"k".to_owned(),
                checks: 54,
                refused: 55,
            }],
        }
    }

    fn counter(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>> {
        let view = counter(&query);
        Box::pin(async move { view })
    }

    fn reset(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>> {
        let reset = counter(&query).map(drop);
        if reset.is_ok() {
            self.resets.lock().unwrap().push(query);
        }
        Box::pin(async move { reset })
    }

    fn overrides(&self) -> Option<&dyn crate::OverrideStore> {
        Some(&self.overrides)
    }

    fn inspector(&self) -> Option<&dyn crate::Inspector> {
        Some(&super::inspector::FakeInspector)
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
        let mut odd = LimitMetrics::new("we\"ird\\pol\nicy", "per-key");
        odd.skipped = 3;
        Metrics {
            limits: vec![odd, LimitMetrics::inline()],
            store: StoreMetrics {
                keys: 5,
                bytes: 640,
                bytes_max: 1 << 28,
                ..StoreMetrics::default()
            },
            forward_latency: LatencyHistogram {
                buckets: vec![(0.001, 2), (0.01, 3)],
                sum_seconds: 0.5,
                count: 7,
            },
            peers: vec![peer_metrics()],
            owner: OwnerMetrics {
                decided: 11,
                repeated: 12,
                not_owner: 13,
                too_late: 14,
                given_back: 15,
            },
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
            replicas: ReplicaMetrics {
                incoming_slots: 20,
                outgoing_slots: 21,
                sent: 29,
                handed_over_slots: 22,
                taken_in: 23,
                reconciled: 24,
                lost: 25,
                owed_slots: 26,
                foreign_counters: 27,
            },
            known_denials: 28,
            switches: *self.switches.lock().unwrap(),
            degraded_admissions: 30,
            local_shares: 16,
            pauses: 17,
            members_joining: 0,
            members_active: 3,
            members_leaving: 0,
            version: "0.1.0",
            connectivity: self.connectivity(),
            persistence: self.persistence(),
            overrides: Some(self.overrides.override_metrics()),
            ..Metrics::default()
        }
    }
}

fn peer_metrics() -> PeerMetrics {
    PeerMetrics {
        node: node("n2"),
        breaker: Breaker::Open,
        forwarded: 7,
        timeouts: 1,
        openings: 4,
        connects: 5,
        follower: Some(FollowerMetrics {
            lag_seconds: 0.25,
            waiting_series: 31,
            slots_to_copy: 32,
        }),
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

//! A settled rig whose nodes are addressed by index.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Call, CallerTimeout, CheckRequest, Cost, Decision, Fallback,
    LimitSpec, Mode, Nanos, Subject,
};
use tollgate_node::{CounterReading, Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{Launch, POLICY, Rig, Seat, Settings},
};

/// The one limit, and the attribute that it counts by.
const LIMIT: &str = "per-key";
const ATTRIBUTE: &str = "key";
/// Units for each window.
pub(crate) const LIMIT_UNITS: u64 = 1000;

/// The timeout of a wait, in virtual time.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(5);

pub(crate) struct Cluster {
    pub(crate) rig: Rig,
    pub(crate) nodes: Vec<Arc<Node>>,
}

impl Cluster {
    /// Starts a cluster with one limit and waits until it has settled.
    pub(crate) async fn start(simulation: &Simulation, nodes: u8, timeouts: Timeouts) -> Self {
        Self::start_with(simulation, nodes, timeouts, Fallback::LocalFull).await
    }

    /// Like `start`, with this fallback.
    pub(crate) async fn start_with(
        simulation: &Simulation,
        nodes: u8,
        timeouts: Timeouts,
        fallback: Fallback,
    ) -> Self {
        Self::start_limits(simulation, nodes, timeouts, &[spec(fallback)]).await
    }

    /// Like `start`, with these limits.
    pub(crate) async fn start_limits(
        simulation: &Simulation,
        nodes: u8,
        timeouts: Timeouts,
        limits: &[LimitSpec],
    ) -> Self {
        Self::launch(simulation, nodes, timeouts, limits, &Launch::default()).await
    }

    /// Like `start`, with three nodes whose files set `check_deadline_ms`.
    pub(crate) async fn start_with_explicit_deadline(
        simulation: &Simulation,
        timeouts: Timeouts,
    ) -> Self {
        let launch = Launch {
            is_deadline_explicit: true,
            ..Launch::default()
        };
        Self::launch(
            simulation,
            3,
            timeouts,
            &[spec(Fallback::LocalFull)],
            &launch,
        )
        .await
    }

    async fn launch(
        simulation: &Simulation,
        nodes: u8,
        timeouts: Timeouts,
        limits: &[LimitSpec],
        launch: &Launch,
    ) -> Self {
        let settings = Settings {
            limits: limits.to_vec(),
            timeouts,
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        for number in 1..=nodes {
            rig.start_with(Seat(number), launch.clone()).unwrap();
        }
        let nodes = rig.nodes().into_iter().map(|(_, node)| node).collect();
        let cluster = Self { rig, nodes };
        cluster.settle().await;
        cluster
    }

    /// The peer address of a node, by its index in `nodes`.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        self.nodes[node].config().peer_address
    }

    /// Waits until all nodes use one placement and reach each other.
    pub(crate) async fn settle(&self) {
        self.rig.settle(PATIENCE).await.unwrap();
    }

    /// The first key that a node owns.
    pub(crate) async fn key_of(&self, owner: usize) -> String {
        for number in 0.. {
            let key = format!("k{number}");
            if self.counter(owner, &key).await.owner == self.nodes[owner].config().node {
                return key;
            }
        }
        unreachable!("a node owns a third of all keys");
    }

    /// Reads a key's counter through the node `reader`.
    pub(crate) async fn counter(&self, reader: usize, key: &str) -> CounterReading {
        let node = &self.nodes[reader];
        let policies = node.policies();
        let [limit] = policies.policy(POLICY).unwrap().limits() else {
            panic!("one limit")
        };
        let key = limit.key_of(&attributes(key)).unwrap().unwrap();
        node.counter(key, *limit.representative_rule().unwrap())
            .await
            .unwrap()
    }
}

/// Sends a check of one unit.
pub(crate) async fn check(node: &Arc<Node>, key: &str) -> Decision {
    check_with(node, key, CallerTimeout::Patient).await
}

/// Like `check`, with this kind of timeout.
pub(crate) async fn check_with(node: &Arc<Node>, key: &str, timeout: CallerTimeout) -> Decision {
    let subject = Subject::Policy {
        name: POLICY,
        attributes: attributes(key),
    };
    let mut request = CheckRequest::new(subject, Call::Check, Cost::ONE, Mode::Consume);
    request.caller_timeout = timeout;
    node.check(node.now(), &request).unwrap().resolve().await
}

/// Waits in virtual time until a condition holds.
pub(crate) async fn wait_until(what: &str, is_true: impl Fn() -> bool) {
    let waited = timeout(PATIENCE, async {
        while !is_true() {
            sleep(POLL).await;
        }
    });
    assert!(waited.await.is_ok(), "timed out waiting for: {what}");
}

fn spec(fallback: Fallback) -> LimitSpec {
    LimitSpec {
        key: vec![ATTRIBUTE.to_owned()],
        fallback,
        ..LimitSpec::new(
            LIMIT,
            Amount::Fixed(LIMIT_UNITS),
            AlgorithmSpec::SlidingWindow {
                window: Nanos::from_millis(3_600_000),
                slices: 10,
            },
        )
    }
}

fn attributes(key: &str) -> Attributes<'_> {
    let mut attributes = Attributes::new();
    attributes.insert(ATTRIBUTE, key).unwrap();
    attributes
}

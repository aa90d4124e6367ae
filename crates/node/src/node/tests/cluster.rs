//! Real nodes on loopback sockets, in one process.

use std::{sync::Arc, time::Duration};

use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Call, CheckRequest, ConditionSpec, Cost, Decision, Fallback,
    HashKey, KeyHash, Limit, LimitSpec, Mode, Nanos, NodeId, Policies, Subject,
};

use crate::{
    BlockingHost, Clients, InlineLimits, Node, NodeConfig, PeerTimeout, Seed, Surroundings,
    Timeouts, credentials::tests::TestCa,
};

/// How long a condition may take to come true.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) const HASH_KEY: HashKey = HashKey::new(*b"sixteen of bytes");

pub(crate) struct Cluster {
    ca: TestCa,
    timeouts: Timeouts,
    limits: Vec<LimitSpec>,
    pub(crate) nodes: Vec<Arc<Node>>,
}

pub(crate) fn limit(name: &str, limit: u64, fallback: Fallback) -> LimitSpec {
    LimitSpec {
        matches: vec![vec![ConditionSpec::new(name, ["*"])]],
        key: vec![name.to_owned()],
        fallback,
        ..LimitSpec::new(
            name,
            Amount::Fixed(limit),
            AlgorithmSpec::SlidingWindow {
                window: Nanos::from_millis(3_600_000),
                slices: 10,
            },
        )
    }
}

impl Cluster {
    /// Starts this many active nodes, with timeouts that are too long to expire by accident.
    pub(crate) async fn start(nodes: usize, limits: Vec<LimitSpec>) -> Self {
        Self::start_aging(nodes, limits, Timeouts::default().connection_age).await
    }

    /// As [`start`](Self::start), with a maximum connection age.
    pub(crate) async fn start_aging(nodes: usize, limits: Vec<LimitSpec>, age: Duration) -> Self {
        let timeouts = Timeouts {
            check_deadline: Duration::from_secs(5),
            forward: PeerTimeout::Fixed(Duration::from_secs(4)),
            standby: PeerTimeout::Fixed(Duration::from_secs(4)),
            connection_age: age,
            ..Timeouts::default()
        };
        let mut cluster = Self {
            ca: TestCa::new("test"),
            timeouts,
            limits,
            nodes: Vec::new(),
        };
        for number in 1..=nodes {
            cluster.join(&format!("n{number}"));
            cluster.settle(number).await;
        }
        cluster
    }

    pub(crate) fn join(&mut self, id: &str) {
        let node = NodeId::new(id).unwrap();
        let seed = u64::try_from(self.nodes.len()).unwrap();
        let mut surroundings = Surroundings::system("127.0.0.1:0".parse().unwrap(), seed).unwrap();
        surroundings.blocking = BlockingHost::Shared;
        let seeds = self
            .nodes
            .first()
            .map(|node| Seed::Address(node.config().peer_address));
        let config = NodeConfig {
            cluster: self.ca.cluster().clone(),
            hash_key: HASH_KEY,
            node,
            weight: 1,
            peer_address: surroundings.socket.local_addr().unwrap(),
            api_address: "127.0.0.1:1".parse().unwrap(),
            seeds: seeds.into_iter().collect(),
            last_generation: 0,
            max_memory_bytes: 16 << 20,
            inline_limits: InlineLimits::Allow,
            clients: Clients::Off,
            timeouts: self.timeouts,
        };
        let policies = policies(&self.limits);
        let credentials = self.ca.credentials(id);
        let setup = crate::NodeSetup {
            config,
            zone: None,
            dns_ttl: None,
            is_deadline_explicit: false,
            had_peers: false,
            was_active: false,
            credentials,
            persistence: None,
            history: Arc::new(crate::History::new(crate::History::DEFAULT_RETENTION, 0)),
            workers: tokio::runtime::Handle::current(),
            surroundings,
        };
        let started = Node::start(setup, Arc::new(policies));
        self.nodes.push(started.unwrap());
    }

    /// Waits until all nodes have a placement of `members`, reach each other and have finished their handoffs.
    pub(crate) async fn settle(&self, members: usize) {
        await_that("one placement", || {
            self.nodes.iter().all(|node| {
                let routes = node.routes.load();
                routes.view.placement.members().len() == members
                    && routes.view.own.is_some()
                    && routes.links().all(|link| link.is_usable())
                    && routes.links().count() + 1 == members
                    && node.is_settled()
                    && node.status().replicas.incoming_slots == 0
            })
        })
        .await;
    }

    pub(crate) fn limit(&self, node: usize, name: &str) -> Arc<Limit> {
        let policies = self.nodes[node].policies();
        Arc::clone(policies.policy("default").unwrap().limit(name).unwrap())
    }

    /// Runs a check of cost one with these attributes.
    pub(crate) async fn check(&self, node: usize, keys: &[(&str, &str)]) -> Decision {
        check(&self.nodes[node], keys).await
    }

    /// The first value of `attribute` whose key that node owns.
    pub(crate) fn owned_by(&self, node: usize, attribute: &str, from: usize) -> String {
        let mut values = (from..).map(|number| format!("v{number}"));
        values.find(|it| self.is_at(node, attribute, it)).unwrap()
    }

    /// Whether that node owns the key of a value.
    pub(crate) fn is_at(&self, node: usize, attribute: &str, value: &str) -> bool {
        let limit = &self.limit(0, attribute);
        let routes = self.nodes[node].routes.load();
        routes.is_own(key_of(limit, attribute, value).slot())
    }

    /// The first value of `attribute` whose key has this owner and standby.
    pub(crate) fn kept_by(
        &self,
        (owner, standby): (usize, usize),
        attribute: &str,
        from: usize,
    ) -> String {
        let limit = &self.limit(0, attribute);
        let view = self.nodes[0].view();
        let of = |node: usize| view.placement.index_of(&self.nodes[node].config().node);
        let values = (from..).map(|number| format!("v{number}"));
        let is_kept = |value: &String| {
            let slot = key_of(limit, attribute, value).slot();
            let placement = &view.placement;
            (placement.owner(slot), placement.standby(slot)) == (of(owner), of(standby))
        };
        values.into_iter().find(is_kept).unwrap()
    }

    /// A key's used units in one node's store.
    pub(crate) fn used(&self, node: usize, attribute: &str, value: &str) -> u64 {
        let limit = &self.limit(node, attribute);
        let node = &self.nodes[node];
        let key = key_of(limit, attribute, value);
        node.local
            .store
            .read(node.now(), key, limit.representative_rule().unwrap())
            .map_or(0, |verdict| verdict.used)
    }
}

/// A `default` policy with these limits.
pub(crate) fn policies(limits: &[LimitSpec]) -> Policies {
    let mut policies = Policies::new();
    for spec in limits {
        let limit = Limit::new("default", spec.clone(), &HASH_KEY).unwrap();
        policies.add("default", limit).unwrap();
    }
    policies
}

pub(crate) async fn check(node: &Arc<Node>, keys: &[(&str, &str)]) -> Decision {
    let checked = node.check(node.now(), &request(keys)).unwrap();
    checked.resolve().await
}

/// A check of cost one with these attributes.
pub(crate) fn request<'a>(keys: &[(&'a str, &'a str)]) -> CheckRequest<'a> {
    let mut attributes = Attributes::new();
    for (name, value) in keys {
        attributes.insert(*name, *value).unwrap();
    }
    let subject = Subject::Policy {
        name: "default",
        attributes,
    };
    CheckRequest::new(subject, Call::Check, Cost::ONE, Mode::Consume)
}

pub(crate) fn key_of(limit: &Limit, attribute: &str, value: &str) -> KeyHash {
    let mut attributes = Attributes::new();
    attributes.insert(attribute, value).unwrap();
    limit.key_of(&attributes).unwrap().unwrap()
}

pub(crate) async fn await_that(what: &str, is_true: impl Fn() -> bool) {
    let waited = tokio::time::timeout(TIMEOUT, async {
        while !is_true() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    assert!(waited.await.is_ok(), "not in time: {what}");
}

//! Tests of the control task, in virtual time on the simulator's network, and their harness.
//!
//! Test nodes have a control task and a transport but no data plane. The log is captured for assertions.

mod lifecycle;
mod refusals;

use std::{
    cell::{Cell, RefCell},
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::mpsc::Receiver, task::JoinHandle, time::sleep};
use tollgate_limit::{HashKey, NodeId};
use tollgate_sim::{Network, Simulation};
use tollgate_wire::identity::{BootId, Identity, Phase};

use super::{Control, ControlStart, first_identity};
use crate::{
    certificates::Pem,
    clock::{Clock as _, TokioClock},
    config::{BlockingHost, Clients, InlineLimits, NodeConfig, Seed, Surroundings, Timeouts},
    credentials::{Credentials, tests::TestCa},
    seeds::{Resolve, SystemResolver},
    transport::{ClientConnection, NodeConnection, Transport},
    view::View,
};

/// An active identity with this generation.
pub(crate) fn identity(node: &str, generation: u64) -> Identity {
    Identity {
        node: NodeId::new(node).unwrap(),
        boot: BootId(1),
        generation,
        peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 7601)),
        api: SocketAddr::from((Ipv4Addr::LOCALHOST, 7600)),
        weight: 1,
        newest_version: 1,
        oldest_version: 1,
        phase: Phase::Active,
        tail: vec![1, 2, 3],
    }
}

/// A maximum connection age that no test reaches.
const AGE: Duration = Duration::from_secs(3600);

/// How often a condition is polled.
const POLL: Duration = Duration::from_millis(5);

fn simulate(test: impl AsyncFnOnce(&TestCluster)) {
    capture_log();
    let run = Simulation::run(1, async |it| test(&TestCluster::new(it.network())).await);
    run.unwrap();
}

/// Starts the nodes of one cluster.
struct TestCluster {
    ca: TestCa,
    network: Network,
    /// The wall time at the start of the test.
    unix_millis: u64,
    boots: Cell<u64>,
}

struct NodeSpec {
    name: String,
    /// Its certificate; a new one if none.
    pem: Option<Pem>,
    address: SocketAddr,
    seeds: Vec<Seed>,
    resolver: Arc<dyn Resolve>,
    hash_key: [u8; 16],
}

/// A running node.
struct Member {
    control: Control,
    transport: Arc<Transport>,
    address: SocketAddr,
    identity: Identity,
    /// Whether the mock data plane reports every peer as just heard, or none as ever heard.
    is_hearing: Arc<AtomicBool>,
    pem: Pem,
    network: Network,
    data_plane: JoinHandle<()>,
    /// Keeps the unused accept queues open.
    _accepted: (Receiver<NodeConnection>, Receiver<ClientConnection>),
}

/// The state from which a killed node restarts.
struct Killed {
    name: String,
    address: SocketAddr,
    pem: Pem,
}

impl NodeSpec {
    fn new(name: &str, address: SocketAddr, seeds: &[SocketAddr]) -> Self {
        Self {
            name: name.to_owned(),
            pem: None,
            address,
            seeds: seeds.iter().copied().map(Seed::Address).collect(),
            resolver: Arc::new(SystemResolver),
            hash_key: [7; 16],
        }
    }
}

/// Reports every view as warm, since there are no counters to wait for.
async fn report_warm(control: Control) {
    let mut changes = control.changes();
    while changes.changed().await.is_ok() {
        control.report_counters_received(&changes.borrow_and_update());
    }
}

impl TestCluster {
    fn new(network: &Network) -> Self {
        Self {
            ca: TestCa::new("test"),
            network: network.clone(),
            unix_millis: TokioClock::system_unix_seconds() * 1000,
            boots: Cell::new(0),
        }
    }

    fn start(&self, name: &str, address: SocketAddr, seeds: &[SocketAddr]) -> Member {
        self.run(NodeSpec::new(name, address, seeds))
    }

    /// Restarts a killed node with the same address and certificate.
    fn restart(&self, dead: Killed, seeds: &[SocketAddr]) -> Member {
        let spec = NodeSpec::new(&dead.name, dead.address, seeds);
        self.run(NodeSpec {
            pem: Some(dead.pem),
            ..spec
        })
    }

    fn run(&self, spec: NodeSpec) -> Member {
        let pem = spec
            .pem
            .clone()
            .unwrap_or_else(|| self.ca.issue(&spec.name));
        let credentials = self.ca.load(&spec.name, &pem);
        let surroundings = self.surroundings(spec.address);
        let clock = surroundings.clock.clone();
        let (transport, accepted) =
            Transport::start(&credentials, (Clients::Certificate, AGE), &surroundings).unwrap();
        let address = transport.local_address().unwrap();
        let config = self.config(&spec, address);
        let identity = first_identity(&config, BootId(surroundings.seed), &clock);
        let is_hearing = Arc::new(AtomicBool::new(false));
        let control = Control::start(ControlStart {
            config: &config,
            identity: identity.clone(),
            transport: transport.clone(),
            accepted: accepted.gossip,
            surroundings: &Surroundings {
                resolver: spec.resolver,
                ..surroundings
            },
            last_heard: Arc::new({
                let is_hearing = is_hearing.clone();
                move |_: &NodeId| is_hearing.load(Ordering::SeqCst).then(|| clock.now())
            }),
        });
        let data_plane = tokio::spawn(report_warm(control.clone()));
        let kept = (accepted.peers, accepted.clients);
        Member {
            control,
            transport,
            address,
            identity,
            pem,
            is_hearing,
            network: self.network.clone(),
            data_plane,
            _accepted: kept,
        }
    }

    fn config(&self, spec: &NodeSpec, address: SocketAddr) -> NodeConfig {
        NodeConfig {
            cluster: self.ca.cluster().clone(),
            hash_key: HashKey::new(spec.hash_key),
            node: NodeId::new(&spec.name).unwrap(),
            weight: 1,
            peer_address: address,
            api_address: address,
            seeds: spec.seeds.clone(),
            last_generation: 0,
            max_memory_bytes: 1 << 20,
            inline_limits: InlineLimits::Allow,
            clients: Clients::Certificate,
            timeouts: Timeouts::default(),
        }
    }

    fn surroundings(&self, address: SocketAddr) -> Surroundings {
        self.boots.set(self.boots.get() + 1);
        let elapsed = u64::try_from(self.network.now().as_millis()).unwrap();
        Surroundings {
            clock: TokioClock::new(self.unix_millis + elapsed),
            socket: self.network.bind(address).unwrap(),
            runtime: Arc::new(quinn::TokioRuntime),
            seed: self.boots.get(),
            blocking: BlockingHost::Shared,
            resolver: Arc::new(SystemResolver),
            spans: None,
        }
    }

    /// A transport without a control task.
    fn bare_transport(&self, credentials: &Credentials) -> Arc<Transport> {
        let surroundings = self.surroundings(host(9));
        Transport::start(credentials, (Clients::Certificate, AGE), &surroundings)
            .unwrap()
            .0
    }
}

impl Member {
    fn view(&self) -> Arc<View> {
        self.control.view()
    }

    fn phase(&self) -> Phase {
        self.view().phase()
    }

    /// How many members own slots, by this node's view.
    fn placed(&self) -> usize {
        self.view().placement.members().len()
    }

    /// Drops all packets to and from the node.
    fn cut_off(&self) {
        let own = self.address;
        self.network
            .drop_where(move |it| it.from == own || it.to == own);
    }

    fn reconnect(&self) {
        self.network.drop_nothing();
    }

    /// Stops the node without notifying its peers, like SIGKILL.
    fn kill(self) -> Killed {
        self.network.unplug(self.address);
        self.data_plane.abort();
        drop((self.control, self.transport));
        let name = self.identity.node.as_str().to_owned();
        Killed {
            name,
            address: self.address,
            pem: self.pem,
        }
    }
}

/// Waits until all these members have the same placement of `count` members.
async fn wait_for_agreement(members: &[&Member], count: usize, within: Duration) {
    wait_for("one placement", within, || {
        let first = members.first().unwrap().view().placement.fingerprint();
        members
            .iter()
            .all(|m| m.placed() == count && m.view().placement.fingerprint() == first)
    })
    .await;
}

/// Polls a condition and returns the time taken. Panics if it is not met in time.
async fn wait_for(what: &str, within: Duration, condition: impl Fn() -> bool) -> Duration {
    let mut waited = Duration::ZERO;
    while !condition() {
        assert!(waited < within, "waited {within:?} for {what}");
        sleep(POLL).await;
        waited += POLL;
    }
    waited
}

/// An address on the simulated network.
fn host(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 7601))
}

thread_local! {
    /// All nodes of a test run on the test's thread.
    static LOG: RefCell<String> = const { RefCell::new(String::new()) };
}
static CAPTURE: Once = Once::new();

struct Writer;

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.push_str(&String::from_utf8_lossy(bytes)));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn capture_log() {
    LOG.take();
    CAPTURE.call_once(|| {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter("tollgate_node=debug")
            .with_ansi(false)
            .with_writer(|| Writer);
        subscriber.init();
    });
}

/// The lines that contain all of `parts`.
pub(crate) fn log_lines(parts: &[&str]) -> Vec<String> {
    let matches = |line: &&str| parts.iter().all(|part| line.contains(part));
    LOG.with_borrow(|log| log.lines().filter(matches).map(str::to_owned).collect())
}

async fn wait_for_line(parts: &[&str]) {
    let what = format!("a log line with {parts:?}");
    wait_for(&what, Duration::from_secs(20), || {
        !log_lines(parts).is_empty()
    })
    .await;
}

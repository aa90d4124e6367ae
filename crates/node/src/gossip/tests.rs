//! Tests of the control task, over loopback sockets, and their harness.
//!
//! Test nodes have a control task and a transport but no data plane. Each has its own runtime, so that it can be
//! killed. The log is captured for assertions.

mod lifecycle;
mod refusals;

use std::{
    cell::RefCell,
    io::{self, IoSliceMut, Write},
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::{runtime::Runtime, sync::mpsc::Receiver};
use tollgate_limit::{HashKey, NodeId};
use tollgate_wire::identity::{BootId, Identity, Phase};

use super::{Control, ControlStart, first_identity};
use crate::{
    certificates::Pem,
    clock::{Clock as _, TokioClock},
    config::{Clients, ControlHost, InlineLimits, NodeConfig, Seed, Surroundings, Timeouts},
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

/// Blocks the thread, to simulate a paused process.
#[expect(clippy::disallowed_methods, reason = "simulates a paused process")]
pub(super) fn stall(span: Duration) {
    std::thread::sleep(span);
}

/// A maximum connection age that no test reaches.
const AGE: Duration = Duration::from_secs(3600);

/// Starts the nodes of one cluster.
struct TestCluster {
    ca: TestCa,
}

/// The settings of a node to start.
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
    socket: Arc<FaultySocket>,
    runtime: Runtime,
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
    fn new(cluster: &str) -> Self {
        capture_log();
        Self {
            ca: TestCa::new(cluster),
        }
    }

    /// Starts a node. Port 0 selects a free port.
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
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let entered = runtime.enter();
        let (surroundings, socket) = surroundings(spec.address);
        let clock = surroundings.clock.clone();
        let (transport, accepted) =
            Transport::start(&credentials, (Clients::Certificate, AGE), &surroundings).unwrap();
        let address = transport.local_address().unwrap();
        let config = self.config(&spec, address);
        let identity = first_identity(&config, BootId(surroundings.seed), &clock);
        let is_hearing = Arc::new(AtomicBool::new(false));
        let control = Control::start(ControlStart {
            config: Arc::new(config),
            identity: identity.clone(),
            transport: transport.clone(),
            accepted: accepted.gossip,
            clock: clock.clone(),
            seed: surroundings.seed,
            host: ControlHost::OwnThread,
            resolver: spec.resolver,
            last_heard: Arc::new({
                let is_hearing = is_hearing.clone();
                move |_: &NodeId| is_hearing.load(Ordering::SeqCst).then(|| clock.now())
            }),
        })
        .unwrap();
        tokio::spawn(report_warm(control.clone()));
        drop(entered);
        let kept = (accepted.peers, accepted.clients);
        Member {
            control,
            transport,
            address,
            identity,
            pem,
            is_hearing,
            socket,
            runtime,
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

    /// A transport without a control task. Must be called in a runtime.
    fn bare_transport(&self, credentials: &Credentials) -> Arc<Transport> {
        let (surroundings, _cut) = surroundings(any_port());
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
        self.socket.is_cut.store(true, Ordering::SeqCst);
    }

    fn reconnect(&self) {
        self.socket.is_cut.store(false, Ordering::SeqCst);
    }

    /// Stops the node without notifying its peers, like SIGKILL.
    fn kill(self) -> Killed {
        self.cut_off();
        drop((self.control, self.transport));
        self.runtime.shutdown_timeout(Duration::from_secs(5));
        let name = self.identity.node.as_str().to_owned();
        Killed {
            name,
            address: self.address,
            pem: self.pem,
        }
    }
}

/// Waits until all these members have the same placement of `count` members, and returns the time taken.
fn wait_for_agreement(members: &[&Member], count: usize, within: Duration) -> Duration {
    wait_for("one placement", within, || {
        let first = members.first().unwrap().view().placement.fingerprint();
        members
            .iter()
            .all(|m| m.placed() == count && m.view().placement.fingerprint() == first)
    })
}

/// Polls a condition, and panics if it is not met in time.
#[expect(
    clippy::disallowed_methods,
    reason = "polls a condition of other threads, with a deadline"
)]
fn wait_for(what: &str, within: Duration, condition: impl Fn() -> bool) -> Duration {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < within, "waited {within:?} for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
    start.elapsed()
}

/// Any free port of loopback.
fn any_port() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

fn surroundings(address: SocketAddr) -> (Surroundings, Arc<FaultySocket>) {
    // A killed node's port becomes free when its last task has stopped.
    let bound = RefCell::new(None);
    wait_for("the port", Duration::from_secs(5), || {
        *bound.borrow_mut() = crate::transport::bind(address).ok();
        bound.borrow().is_some()
    });
    let inner = bound.into_inner().unwrap();
    let seed = u64::from(inner.local_addr().unwrap().port()) << 32 | u64::from(std::process::id());
    let is_cut = AtomicBool::new(false);
    let socket = Arc::new(FaultySocket { inner, is_cut });
    let surroundings = Surroundings {
        clock: TokioClock::system(),
        socket: socket.clone(),
        runtime: Arc::new(quinn::TokioRuntime),
        seed,
        control: ControlHost::OwnThread,
        resolver: Arc::new(SystemResolver),
        spans: None,
    };
    (surroundings, socket)
}

/// A socket that can drop all packets.
#[derive(Debug)]
struct FaultySocket {
    inner: Arc<dyn AsyncUdpSocket>,
    is_cut: AtomicBool,
}

impl AsyncUdpSocket for FaultySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_cut.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let received = ready!(self.inner.poll_recv(cx, buffers, meta));
            if !self.is_cut.load(Ordering::SeqCst) {
                return Poll::Ready(received);
            }
            received?;
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());
static CAPTURE: Once = Once::new();

struct Writer;

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts capturing this crate's log.
fn capture_log() {
    CAPTURE.call_once(|| {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter("tollgate_node=debug")
            .with_ansi(false)
            .with_writer(|| Writer);
        subscriber.init();
    });
}

/// The lines that contain all of `parts`.
fn log_lines(parts: &[&str]) -> Vec<String> {
    let log = LOG.lock();
    let log = String::from_utf8_lossy(&log);
    let found = log
        .lines()
        .filter(|line| parts.iter().all(|part| line.contains(part)));
    found.map(str::to_owned).collect()
}

fn wait_for_line(parts: &[&str]) {
    let what = format!("a log line with {parts:?}");
    wait_for(&what, Duration::from_secs(20), || {
        !log_lines(parts).is_empty()
    });
}

//! A test rig of production nodes on the simulated network: `n1`, `n2`, … at 10.0.0.1, 10.0.0.2, …
//!
//! The rig starts, stops and inspects nodes, and sends them checks ([`ask`](self::ask::ask)), all through their public
//! API.
//!
//! Invariants: a boot's randomness derives from the run's seed, the seat and the boot's number. Wall time is simulated
//! too, so certificates have the same length and are valid in every run. A seat has at most one running node, and its
//! name and address never change.

pub mod ask;
mod boot;
mod deployment;
mod disk;
mod dns;
mod reservations;
mod state;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::{sync::mpsc, task::JoinSet};
use tollgate_cluster::ClusterName;
use tollgate_limit::{
    CounterRequest, Limit, LimitSpec, Nanos, NodeId, Policies, PolicyError, Share, SpecError,
};
use tollgate_node::{
    Node, Span, StartError, Timeouts,
    certificates::{AUTHORITY_SPAN, Authority, IssueError, LEAF_SPAN},
    credentials::{Credentials, CredentialsError},
};

use self::boot::{HASH_KEY, UNIX_SECONDS};
pub use self::{
    boot::Launch,
    deployment::Deployment,
    disk::{Disk, DiskFault},
    dns::Dns,
    reservations::Reservations,
};
use crate::{BindError, Network, Simulation};

/// The policy of every limit of a rig.
pub const POLICY: &str = "default";

/// The cluster's name.
const CLUSTER: &str = "sim";

/// What all nodes of a rig have in common.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The limits of [`POLICY`].
    pub limits: Vec<LimitSpec>,
    /// The timeouts of every node.
    pub timeouts: Timeouts,
    /// Receives the trace spans of all nodes.
    pub spans: Option<mpsc::Sender<Span>>,
}

/// A node's number, from 1. It determines the node's name and address across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seat(pub u8);

/// Nodes that can be started and stopped. Clones share the nodes.
#[derive(Clone, Debug)]
pub struct Rig {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    network: Network,
    dns: Dns,
    seed: u64,
    settings: Settings,
    cluster: ClusterName,
    authority: Authority,
    seats: Mutex<BTreeMap<Seat, SeatState>>,
    disks: Mutex<BTreeMap<Seat, Disk>>,
    tolerances: Mutex<BTreeMap<String, Share>>,
    is_persistent: AtomicBool,
    clock_shift_ms: AtomicI64,
    /// How far each seat's wall clock is from the common one.
    clock_offsets_ms: Mutex<BTreeMap<Seat, i64>>,
    late_rollbacks: Arc<Mutex<Vec<(Duration, CounterRequest)>>>,
    pending_adjustments: Mutex<Vec<(Seat, Duration)>>,
    extensions: Mutex<BTreeMap<(Seat, Duration), Nanos>>,
}

/// The state of one seat.
#[derive(Debug)]
struct SeatState {
    /// Kept across restarts, like keys on a disk.
    credentials: Credentials,
    boots: u64,
    /// The running node.
    node: Option<Arc<Node>>,
    /// A node that is leaving. It gets no new checks, but its responses still reach clients.
    leaving: Option<Arc<Node>>,
    is_suspended: bool,
}

/// A failed operation on a rig: a bug in the scenario or in the code under test.
#[derive(Debug, Error)]
pub enum RigError {
    /// A node or cluster name is invalid.
    #[error("'{0}' is not a valid name")]
    Name(String),
    /// A certificate cannot be issued.
    #[error(transparent)]
    Issue(#[from] IssueError),
    /// A certificate was rejected.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A limit is invalid.
    #[error(transparent)]
    Limit(#[from] SpecError),
    /// The limits do not form a valid policy.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// The address is in use.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The node failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The seat's node is already running.
    #[error("{0} is already running")]
    Running(Seat),
    /// A wait timed out.
    #[error("timed out after {patience:?} waiting for: {what}")]
    NotInTime {
        /// The awaited condition.
        what: String,
        /// The timeout.
        patience: Duration,
    },
}

impl Seat {
    /// The peer address of its node.
    #[must_use]
    pub fn address(self) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, self.0], 7601))
    }

    /// Its node's name.
    #[must_use]
    pub fn name(self) -> String {
        format!("n{}", self.0)
    }

    /// The seat of the node of that name.
    #[must_use]
    pub fn of(node: &NodeId) -> Option<Self> {
        node.as_str().strip_prefix('n')?.parse().ok().map(Self)
    }

    fn node_id(self) -> Result<NodeId, RigError> {
        NodeId::new(&self.name()).ok_or_else(|| RigError::Name(self.name()))
    }
}

impl std::fmt::Display for Seat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl Rig {
    /// Creates a rig without nodes, seeded by the simulation.
    ///
    /// # Errors
    /// [`RigError`] if a limit is invalid.
    pub fn new(simulation: &Simulation, settings: Settings) -> Result<Self, RigError> {
        policies(&settings.limits, &BTreeMap::new())?;
        let cluster =
            ClusterName::new(CLUSTER).ok_or_else(|| RigError::Name(CLUSTER.to_owned()))?;
        let validity = boot::validity(AUTHORITY_SPAN);
        let authority = Authority::new(&cluster, validity)?;
        Ok(Self {
            shared: Arc::new(Shared {
                network: simulation.network().clone(),
                dns: Dns::new(simulation.network().clone()),
                seed: simulation.seed(),
                settings,
                cluster,
                authority,
                seats: Mutex::default(),
                disks: Mutex::default(),
                tolerances: Mutex::default(),
                is_persistent: AtomicBool::new(false),
                clock_shift_ms: AtomicI64::new(0),
                clock_offsets_ms: Mutex::default(),
                late_rollbacks: Arc::default(),
                pending_adjustments: Mutex::default(),
                extensions: Mutex::default(),
            }),
        })
    }

    /// Starts the seats from 1 to `last`, in order.
    ///
    /// # Errors
    /// [`RigError`].
    pub fn start_all(&self, last: u8) -> Result<(), RigError> {
        for number in 1..=last {
            self.start(Seat(number))?;
        }
        Ok(())
    }

    /// Starts or restarts a seat's node, with the seat's name, address and keys. Its seeds are the first running nodes.
    ///
    /// # Errors
    /// [`RigError`].
    pub fn start(&self, seat: Seat) -> Result<Arc<Node>, RigError> {
        self.start_with(seat, Launch::default())
    }

    /// Like [`start`](Self::start), with settings for this node.
    ///
    /// # Errors
    /// [`RigError`].
    pub fn start_with(&self, seat: Seat, mut launch: Launch) -> Result<Arc<Node>, RigError> {
        let mut seats = self.shared.seats.lock();
        launch
            .seeds
            .get_or_insert_with(|| boot::seeds(&seats, seat));
        let state = match seats.entry(seat) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => entry.insert(SeatState {
                credentials: self.credentials(launch.clone_of.unwrap_or(seat), LEAF_SPAN)?,
                boots: 0,
                node: None,
                leaving: None,
                is_suspended: false,
            }),
        };
        if state.node.is_some() || state.leaving.is_some() {
            return Err(RigError::Running(seat));
        }
        state.boots += 1;
        let node = self.boot(seat, state, launch)?;
        let (log, network) = (
            Arc::clone(&self.shared.late_rollbacks),
            self.network().clone(),
        );
        node.observe_late_rollbacks(move |request| log.lock().push((network.now(), *request)));
        state.node = Some(Arc::clone(&node));
        Ok(node)
    }

    /// The charges that nodes have rolled back because their reply came too late, and when.
    #[must_use]
    pub fn late_rollbacks(&self) -> Vec<(Duration, CounterRequest)> {
        self.shared.late_rollbacks.lock().clone()
    }

    /// The entry node and the time of each adjustment whose response said that it was pending.
    pub(crate) fn pending_adjustments(&self) -> &Mutex<Vec<(Seat, Duration)>> {
        &self.shared.pending_adjustments
    }

    /// What the entry node added to the deadline of each check, by the time at which that was sent.
    pub(crate) fn extensions(&self) -> &Mutex<BTreeMap<(Seat, Duration), Nanos>> {
        &self.shared.extensions
    }

    /// Disconnects a seat's node silently, as if its machine had died, and returns it.
    pub fn crash(&self, seat: Seat) -> Option<Arc<Node>> {
        self.shared.network.unplug(seat.address());
        self.disk(seat).unmount();
        self.take(seat)
    }

    /// Stops a seat's node gracefully.
    pub async fn leave(&self, seat: Seat) {
        let Some(node) = self.take(seat) else {
            return;
        };
        self.set_leaving(seat, Some(Arc::clone(&node)));
        node.leave().await;
        self.set_leaving(seat, None);
        self.shared.network.unplug(seat.address());
    }

    /// Stops all nodes gracefully at the same instant.
    pub async fn leave_all(&self) {
        let leaves = self.nodes().into_iter().map(|(seat, _)| {
            let rig = self.clone();
            async move { rig.leave(seat).await }
        });
        leaves.collect::<JoinSet<_>>().join_all().await;
    }

    /// Makes nodes that start from now on use their disks.
    pub fn enable_persistence(&self) {
        self.shared.is_persistent.store(true, Ordering::Relaxed);
    }

    /// Gives a limit a tolerance on the nodes that start from now on.
    pub fn set_tolerance(&self, limit: &str, tolerance: f64) {
        let entry = Share::new(tolerance).map(|it| (limit.to_owned(), it));
        self.shared.tolerances.lock().extend(entry);
    }

    /// The disk of a seat.
    #[must_use]
    pub fn disk(&self, seat: Seat) -> Disk {
        self.shared.disks.lock().entry(seat).or_default().clone()
    }

    /// Suspends a seat's socket: incoming datagrams are held back and outgoing ones lost. The node's timers keep
    /// running.
    pub fn suspend(&self, seat: Seat) {
        self.set_suspended(seat, true);
        self.shared.network.suspend(seat.address());
    }

    /// Ends [`suspend`](Self::suspend).
    pub fn resume(&self, seat: Seat) {
        self.set_suspended(seat, false);
        self.shared.network.resume(seat.address());
    }

    /// Unix time at virtual time 0.
    #[must_use]
    pub const fn unix_origin() -> Nanos {
        Nanos::from_millis(UNIX_SECONDS * 1000)
    }

    /// The network.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.shared.network
    }

    /// The name that lists the nodes. It is empty until a scenario fills it.
    #[must_use]
    pub fn dns(&self) -> &Dns {
        &self.shared.dns
    }

    /// The settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    /// The running nodes, including suspended ones, in order of their seats.
    #[must_use]
    pub fn nodes(&self) -> Vec<(Seat, Arc<Node>)> {
        let seats = self.shared.seats.lock();
        let running = |(seat, state): (&Seat, &SeatState)| Some((*seat, state.node.clone()?));
        seats.iter().filter_map(running).collect()
    }

    /// The node of a seat, if it is running.
    #[must_use]
    pub fn node(&self, seat: Seat) -> Option<Arc<Node>> {
        let seats = self.shared.seats.lock();
        seats.get(&seat).and_then(|state| state.node.clone())
    }

    /// The nodes that are running or leaving.
    #[must_use]
    pub(crate) fn live_nodes(&self) -> Vec<(Seat, Arc<Node>)> {
        let seats = self.shared.seats.lock();
        let nodes = seats.iter().flat_map(|(seat, state)| {
            let nodes = state.node.iter().chain(&state.leaving);
            nodes.map(|node| (*seat, Arc::clone(node)))
        });
        nodes.collect()
    }

    /// The seats whose nodes can take checks: ready and not suspended.
    #[must_use]
    pub fn entries(&self) -> Vec<Seat> {
        let seats = self.shared.seats.lock();
        let is_ready = |state: &SeatState| {
            let node = state.node.as_ref();
            node.is_some_and(|node| node.is_active()) && !state.is_suspended
        };
        let seats = seats.iter().filter(|(_, state)| is_ready(state));
        seats.map(|(seat, _)| *seat).collect()
    }

    /// Whether this node is still the seat's running or leaving node, so that its responses reach clients.
    pub(crate) fn is_live_node(&self, seat: Seat, node: &Arc<Node>) -> bool {
        let seats = self.shared.seats.lock();
        seats.get(&seat).is_some_and(|state| {
            let mut live = state.node.iter().chain(&state.leaving);
            live.any(|it| Arc::ptr_eq(it, node))
        })
    }

    fn take(&self, seat: Seat) -> Option<Arc<Node>> {
        let mut seats = self.shared.seats.lock();
        let state = seats.get_mut(&seat)?;
        state.is_suspended = false;
        state.node.take()
    }

    fn set_leaving(&self, seat: Seat, node: Option<Arc<Node>>) {
        if let Some(state) = self.shared.seats.lock().get_mut(&seat) {
            state.leaving = node;
        }
    }

    fn set_suspended(&self, seat: Seat, is_suspended: bool) {
        if let Some(state) = self.shared.seats.lock().get_mut(&seat) {
            state.is_suspended = is_suspended;
        }
    }
}

/// Compiles these limits into the policy [`POLICY`].
fn policies(
    limits: &[LimitSpec],
    tolerances: &BTreeMap<String, Share>,
) -> Result<Policies, RigError> {
    let mut policies = Policies::new();
    for spec in limits {
        let spec = LimitSpec {
            tolerance: tolerances.get(&spec.name).copied(),
            ..spec.clone()
        };
        let limit = Limit::new(POLICY, spec, &HASH_KEY)?;
        policies.add(POLICY, limit)?;
    }
    Ok(policies)
}

//! Starts a node: creates its parts, wires them together and spawns their tasks.
//!
//! The transport starts first, then the control task (membership), then the data plane (checks and replication). The
//! node answers checks at once; while it is joining, it forwards them or uses their fallback.
//!
//! [`Node::start_with_options`] does the work. The other three `start` functions only fill in defaults for it.

use std::sync::{Arc, atomic::AtomicU64};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use thiserror::Error;
use tokio::{
    runtime::Handle,
    sync::{Mutex, Semaphore, mpsc},
};
use tollgate_cluster::cluster_fingerprint;
use tollgate_limit::{OverrideIndex, Policies, SpecError, StoreConfig};
use tollgate_wire::identity::BootId;

use super::{
    Node, inspection::MAX_INSPECTIONS, maintenance, monitor, packet_relay::Relay, router::Router,
};
use crate::{
    adjustments::{Actions, Adjuster},
    check::{Checker, Forwarder, Pipeline},
    clock::{Clock as _, TokioClock},
    config::{NodeConfig, NodeOptions, Surroundings},
    credentials::Credentials,
    direct_counters::DirectCounters,
    fallback::FallbackCounters,
    gossip::{Control, ControlError, ControlStart, first_identity},
    link::Dialler,
    operator_state::{self, OperatorState},
    owner::LocalNode,
    peer_server::{Callers, PeerServer, serve_peer},
    persistence::{Persistence, Persister},
    replication::ReplicationDriver,
    routes::RouteTable,
    status::StatusBoard,
    telemetry::{spans::Spans, traffic::Traffic},
    transport::{NodeConnection, Transport, TransportError, clients::ClientStreams, pacer::Pacer},
};

/// A node could not be started.
#[derive(Debug, Error)]
pub enum StartError {
    /// The endpoint cannot be started.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The control task cannot be started.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// One of the node's internal limits is invalid, which is a bug.
    #[error(transparent)]
    Limit(#[from] SpecError),
}

impl Node {
    /// Starts a node on the current runtime.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start(
        config: NodeConfig,
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
    ) -> Result<Arc<Self>, StartError> {
        Self::start_with(config, credentials, policies, surroundings, None)
    }

    /// As [`start`](Self::start), optionally saving and restoring its counters.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start_with(
        config: NodeConfig,
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
        persistence: Option<Persistence>,
    ) -> Result<Arc<Self>, StartError> {
        let workers = Handle::current();
        Self::start_on(
            &workers,
            config,
            credentials,
            policies,
            surroundings,
            persistence,
        )
    }

    /// As [`start_with`](Self::start_with), with QUIC and the checks of peers on `workers`, which may
    /// have many threads. Replication and handoff stay on the current runtime, which should have one.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start_on(
        workers: &Handle,
        config: NodeConfig,
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
        persistence: Option<Persistence>,
    ) -> Result<Arc<Self>, StartError> {
        let config = (config, NodeOptions::default());
        Self::start_with_options(
            workers,
            config,
            credentials,
            policies,
            surroundings,
            persistence,
        )
    }

    /// As [`start_on`](Self::start_on), with optional settings.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start_with_options(
        workers: &Handle,
        (config, options): (NodeConfig, NodeOptions),
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
        persistence: Option<Persistence>,
    ) -> Result<Arc<Self>, StartError> {
        let Surroundings {
            clock,
            seed,
            control: host,
            ..
        } = &surroundings;
        // The boot id names this run of the process. `seed` is a random seed, unrelated to seed nodes.
        let boot = BootId(StdRng::seed_from_u64(*seed).random());
        let context = workers.enter();
        let (transport, accepted) = Transport::start(
            &credentials,
            (config.clients, config.timeouts.connection_age),
            &surroundings,
        )?;
        let clients = ClientStreams::start(accepted.clients);
        drop(context);
        let mut identity = first_identity(&config, boot, clock);
        if let Some(zone) = &options.zone {
            identity.set_zone(zone.id());
        }
        let routes = Arc::new(RouteTable::new(identity.clone()));
        let last_heard = monitor::LinkEvidence {
            routes: Arc::clone(&routes),
            activity: Arc::clone(&transport.activity),
            clock: clock.clone(),
        };
        let start = ControlStart {
            config: Arc::new(config.clone()),
            identity,
            transport: Arc::clone(&transport),
            accepted: accepted.gossip,
            clock: clock.clone(),
            seed: *seed,
            host: *host,
            resolver: Arc::clone(&surroundings.resolver),
            last_heard: Arc::new(last_heard),
        };
        let control = Control::start_with(start, options.dns_ttl)?;
        let network = Network {
            transport,
            control,
            routes,
            clients,
        };
        let mut node = Self::assemble(config, &options, boot, policies, network, &surroundings)?;
        node.server.statuses.set_credentials(&credentials);
        if let Some(mut persistence) = persistence {
            if let Some(saved) = persistence.operator_state.take() {
                node.operator_state
                    .restore_and_start_saving(saved, *host)
                    .map_err(ControlError::from)?;
            }
            let persister =
                Persister::start(persistence, &node.local, *host).map_err(ControlError::from)?;
            persister.advance(node.now(), &node.view());
            node.persister = Some(persister);
        }
        node.track_traffic(&node.policies());
        let node = Arc::new(node);
        spawn_tasks(&node, *seed, accepted.peers);
        Ok(node)
    }

    /// Builds the data plane on top of the running `network`. [`spawn_tasks`] starts its tasks later.
    fn assemble(
        config: NodeConfig,
        options: &NodeOptions,
        boot: BootId,
        policies: Arc<Policies>,
        network: Network,
        surroundings: &Surroundings,
    ) -> Result<Self, SpecError> {
        let (control, routes) = (network.control, network.routes);
        let clock = surroundings.clock.clone();
        let store = store_config(&config, &clock, boot);
        let activity = Arc::clone(&network.transport.activity);
        let local = Arc::new(LocalNode::new(&config, boot, &clock, &store, activity));
        // A node with no seed nodes to join is already active, and must be able to decide its first check.
        local.handle_view(&control.view());
        // The fallback counters, which decide a check when the key's owner cannot be reached.
        let shares = Arc::new(FallbackCounters::new(store));
        let spans = Spans::new(surroundings.spans.clone(), clock.clone(), boot.0);
        let statuses = status_board(&control, options, &local);
        let state = operator_state(&config, &policies, &local, &routes, &statuses)?;
        let server = Arc::new(PeerServer {
            statuses,
            introductions: control.introductions(),
            local: Arc::clone(&local),
            cluster: config.cluster.clone(),
            cluster_fingerprint: cluster_fingerprint(&config.cluster, &config.hash_key),
            policies_fingerprint: AtomicU64::new(policies.fingerprint()),
            view: control.views(),
            routes: Arc::clone(&routes),
            state: Arc::clone(&state),
            callers: Callers::new(config.timeouts.check_deadline.saturating_mul(2).into()),
            spans: Arc::new(spans),
            traffic: Arc::new(Traffic::new(clock.now())),
            main: Handle::current(),
        });
        let adjuster = Arc::new(Adjuster {
            backlog: Arc::default(),
            local: Arc::clone(&local),
            routes: Arc::clone(&routes),
            control: control.clone(),
        });
        let replication = replication(&server, &shares, &control);
        let checker = checker(&config, policies, &server, &adjuster, shares);
        Ok(Self {
            // Serves the clients' changes to counters outside a check, such as refunds and resets.
            actions: Arc::new(Actions::new(&config, &checker, &adjuster)?),
            direct_counters: Arc::new(DirectCounters::new(&config, &checker, &adjuster)?),
            transport: network.transport,
            clients: Mutex::new(network.clients),
            traffic: Arc::clone(&server.traffic),
            inline_tally: server.traffic.inline_tally,
            inspections: Semaphore::new(MAX_INSPECTIONS),
            config,
            clock,
            control,
            routes,
            local,
            checker,
            server,
            operator_state: state,
            adjuster,
            replication,
            persister: None,
        })
    }
}

/// The parts that start before the data plane.
struct Network {
    transport: Arc<Transport>,
    control: Control,
    routes: Arc<RouteTable>,
    clients: ClientStreams,
}

fn checker(
    config: &NodeConfig,
    policies: Arc<Policies>,
    server: &PeerServer,
    adjuster: &Adjuster,
    shares: Arc<FallbackCounters>,
) -> Arc<Checker> {
    let forwarder = Forwarder {
        local: Arc::clone(&server.local),
        routes: Arc::clone(&server.routes),
        control: adjuster.control.clone(),
        timeouts: config.timeouts,
        cache: Arc::default(),
        shares,
    };
    let (backlog, traffic) = (Arc::clone(&adjuster.backlog), Arc::clone(&server.traffic));
    Arc::new(Checker::new(
        Pipeline::new(forwarder, backlog, traffic),
        policies,
        Arc::clone(&server.state),
        Arc::clone(&server.spans),
    ))
}

fn replication(
    server: &PeerServer,
    shares: &Arc<FallbackCounters>,
    control: &Control,
) -> Arc<ReplicationDriver> {
    Arc::new(ReplicationDriver {
        local: Arc::clone(&server.local),
        shares: Arc::clone(shares),
        statuses: Arc::clone(&server.statuses),
        routes: Arc::clone(&server.routes),
        control: control.clone(),
    })
}

fn status_board(control: &Control, options: &NodeOptions, local: &LocalNode) -> Arc<StatusBoard> {
    let identity = control.view().identity.clone();
    let lost = Arc::clone(&local.degradation.lost);
    Arc::new(StatusBoard::new(identity, options.zone.as_ref(), lost))
}

fn operator_state(
    config: &NodeConfig,
    policies: &Arc<Policies>,
    local: &LocalNode,
    routes: &Arc<RouteTable>,
    statuses: &Arc<StatusBoard>,
) -> Result<Arc<OperatorState>, SpecError> {
    let context = operator_state::Context {
        node: config.node.clone(),
        boot: local.boot,
        clock: local.clock.clone(),
        routes: Arc::clone(routes),
        statuses: Arc::clone(statuses),
    };
    let index = OverrideIndex::new(Arc::clone(policies), config.hash_key)?;
    Ok(Arc::new(OperatorState::new(index, context)))
}

fn store_config(config: &NodeConfig, clock: &TokioClock, boot: BootId) -> StoreConfig {
    StoreConfig {
        max_bytes: config.max_memory_bytes,
        unix_origin: clock.unix_origin(),
        // Each run of a process has a random boot id, so two runs share no writer id or concurrency permit number.
        writer: boot.0,
        first_permit: boot.0.max(1),
    }
}

/// Spawns the data plane's tasks. Each holds the node weakly or ends with its input, so dropping the node stops them.
fn spawn_tasks(node: &Arc<Node>, seed: u64, peers: mpsc::Receiver<NodeConnection>) {
    let dialler = Dialler {
        replica: node.local.clone(),
        transport: Arc::clone(&node.transport),
        pacer: Arc::new(Pacer::new(Arc::clone(&node.local.activity))),
        hello: node.hello(),
        seed,
        drain_timeout: node.config.timeouts.check_deadline,
    };
    // This task fetches the overrides, blocks and switches that peers have and this node lacks.
    let pulls =
        OperatorState::run_pulls(Arc::downgrade(&node.operator_state), dialler.hello.clone());
    node.transport.workers.spawn(pulls);
    let router = Router {
        local: Arc::clone(&node.local),
        switches: Arc::clone(&node.checker.switches),
        statuses: Arc::clone(&node.server.statuses),
        dialler,
        adjustments: Arc::clone(&node.adjuster.backlog),
        routes: Arc::clone(&node.routes),
        next_link: 0,
    };
    tokio::spawn(router.run(node.control.changes()));
    let relay = Relay {
        routes: Arc::clone(&node.routes),
        socket: Arc::clone(&node.transport.socket),
    };
    node.transport
        .workers
        .spawn(accept_peers(Arc::clone(&node.server), relay, peers));
    tokio::spawn(Adjuster::run(Arc::downgrade(&node.adjuster)));
    tokio::spawn(maintenance::run(Arc::downgrade(node), seed));
    tokio::spawn(ReplicationDriver::run_handoff_timer(Arc::downgrade(
        &node.replication,
    )));
}

async fn accept_peers(
    server: Arc<PeerServer>,
    relay: Relay,
    mut peers: mpsc::Receiver<NodeConnection>,
) {
    while let Some(peer) = peers.recv().await {
        tokio::spawn(relay.clone().serve(peer.clone()));
        tokio::spawn(serve_peer(Arc::clone(&server), peer.connection, peer.node));
    }
}

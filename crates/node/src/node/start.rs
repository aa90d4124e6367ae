//! Starts a node: creates its parts, wires them together and spawns their tasks.
//!
//! The transport starts first, then the control task (membership), then the data plane (checks and replication). The
//! node answers checks at once; while it is joining, it forwards them or uses their fallback.

use std::{io, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::join};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use thiserror::Error;
use tokio::{
    runtime::Handle,
    sync::{Mutex, Semaphore, mpsc},
};
use tollgate_cluster::Zone;
use tollgate_limit::{OverrideIndex, Policies, SpecError};
use tollgate_store::StoreConfig;
use tollgate_telemetry::{History, Traffic, limit_worths};
use tollgate_wire::identity::BootId;

use super::{
    Node, inspection::MAX_INSPECTIONS, maintenance, monitor::LinkEvidence, relay::Relay, router,
};
use crate::{
    adjustments::{Actions, Adjuster, router::AdjustmentRouter},
    check::{CheckContext, EntryNode},
    clock::{Clock as _, TokioClock},
    config::{BlockingHost, NodeConfig, Surroundings},
    credentials::Credentials,
    direct_counters::DirectCounters,
    fallback_counters::FallbackCounters,
    gossip::{Control, ControlStart, first_identity},
    link::Dialler,
    operator_state::OperatorState,
    owner::LocalNode,
    peer_server::{PeerServer, serve_peer},
    persistence::{Persistence, Persister},
    replication::ReplicationDriver,
    routes::RouteTable,
    spans::Spans,
    status::StatusBoard,
    task::EssentialTasks,
    transport::{
        NodeConnection, Transport, TransportError,
        client_queues::{AuthorizedStream, accept_client_streams},
        dial_pacing::Pacer,
    },
};

/// A node could not be started.
#[derive(Debug, Error)]
pub enum StartError {
    /// The endpoint cannot be started.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The system has refused a thread.
    #[error("cannot start the threads that write to the disk")]
    Threads(#[source] io::Error),
    /// One of the node's internal limits is invalid, which is a bug.
    #[error(transparent)]
    Limit(#[from] SpecError),
}

impl Node {
    /// Starts a node. Replication and handoff run on the current runtime, which should be single-threaded.
    pub fn start(setup: NodeSetup, policies: Arc<Policies>) -> Result<Arc<Self>, StartError> {
        let rng_seed = setup.surroundings.seed;
        let boot = BootId(StdRng::seed_from_u64(rng_seed).random());
        let (network, accepted_peers) = setup.start_network(boot)?;
        if setup
            .config
            .timeouts
            .is_deadline_adaptive(setup.is_deadline_explicit)
        {
            network.transport.activity.distance.enable();
        }
        let mut node = setup.build_node(boot, policies, network)?;
        node.statuses.set_credentials(&setup.credentials);
        if let Some(persistence) = setup.persistence {
            let host = setup.surroundings.blocking;
            let persister = start_persistence(&node, persistence, host);
            node.persister = Some(persister.map_err(StartError::Threads)?);
        }
        node.track_traffic(&node.policies());
        let node = Arc::new(node);
        spawn_tasks(&node, rng_seed, accepted_peers);
        Ok(node)
    }

    pub fn essential_tasks(&self) -> &EssentialTasks {
        &self.transport.activity.tasks
    }

    /// Waits until the keys have owners and all of them are reachable. Until then, a check may fall
    /// back to counting here against the whole limit. A dead owner is awaited until it is declared
    /// down. Cancel safe.
    pub async fn owners_reached(&self) {
        loop {
            let changed = self.routes.changed();
            let routes = self.routes.load_full();
            let all_reachable = async {
                for link in routes.active_links() {
                    link.wait_until_usable().await;
                }
            };
            let has_active_member = !routes.view.placement.members().is_empty();
            tokio::select! {
                biased;
                () = all_reachable, if has_active_member => return,
                () = changed => {}
            }
        }
    }
}

/// Everything that a node starts from. A new setting is a field here.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct NodeSetup {
    /// The settings that [`Node::config`] lends out.
    pub config: NodeConfig,
    /// The node's failure domain.
    pub zone: Option<Zone>,
    /// How old a cached DNS answer for the seeds may be.
    pub dns_ttl: Option<Duration>,
    /// Whether the user has set the check deadline, so that nothing may extend it.
    pub is_deadline_explicit: bool,
    /// Whether the node had peers before it was restarted.
    pub had_peers: bool,
    /// Whether the node has restarted in a pod in which it was already active.
    pub was_active: bool,
    pub credentials: Credentials,
    pub persistence: Option<Persistence>,
    pub history: Arc<History>,
    /// Runs QUIC and the checks of peers, and may have many threads.
    pub workers: Handle,
    pub surroundings: Surroundings,
}

/// The parts that start before the data plane.
struct Network {
    transport: Arc<Transport>,
    control: Control,
    routes: Arc<RouteTable>,
    clients: mpsc::Receiver<AuthorizedStream>,
}

/// The state that the services of the data plane share.
struct SharedState {
    /// Has the local node, the routes, the fallback counters, the statuses and the control task.
    adjuster: Arc<Adjuster>,
    operator_state: Arc<OperatorState>,
    spans: Arc<Spans>,
    traffic: Arc<Traffic>,
}

impl NodeSetup {
    /// Starts the transport and the control task. Also returns the connections that peers open for the data plane.
    fn start_network(
        &self,
        boot: BootId,
    ) -> Result<(Network, mpsc::Receiver<NodeConnection>), StartError> {
        let (config, surroundings) = (&self.config, &self.surroundings);
        let on_workers = self.workers.enter();
        let (transport, accepted) = Transport::start(
            &self.credentials,
            (config.clients, config.timeouts.connection_age),
            surroundings,
        )?;
        let clients = accept_client_streams(accepted.clients, &transport.activity.tasks);
        drop(on_workers);

        let mut identity = first_identity(config, boot, &surroundings.clock);
        if let Some(zone) = &self.zone {
            identity.set_zone(zone.id());
        }
        let routes = Arc::new(RouteTable::new(identity.clone()));
        let link_evidence = LinkEvidence::new(&routes, &transport.activity, &surroundings.clock);
        let control_start = ControlStart {
            config,
            identity,
            transport: Arc::clone(&transport),
            accepted: accepted.gossip,
            surroundings,
            last_heard: Arc::new(link_evidence),
        };
        let control = Control::start_with(control_start, self.dns_ttl, self.was_active);
        let network = Network {
            transport,
            control,
            routes,
            clients,
        };
        Ok((network, accepted.peers))
    }

    /// Builds the data plane on top of the running `network`. [`spawn_tasks`] starts its tasks later.
    fn build_node(
        &self,
        boot: BootId,
        policies: Arc<Policies>,
        network: Network,
    ) -> Result<Node, SpecError> {
        let config = &self.config;
        let shared = self.build_shared_state(boot, &policies, &network)?;
        let replication = Arc::new(shared.replication_driver());
        let entry_node = Arc::new(shared.entry_node(config, policies));
        let server = Arc::new(shared.peer_server(config, &entry_node));
        let adjuster = shared.adjuster;
        Ok(Node {
            actions: Arc::new(Actions::new(config, &entry_node, &adjuster)?),
            direct_counters: Arc::new(DirectCounters::new(config, &entry_node, &adjuster)?),
            config: config.clone(),
            clock: self.surroundings.clock.clone(),
            transport: network.transport,
            clients: Mutex::new(network.clients),
            control: network.control,
            routes: network.routes,
            local: Arc::clone(&adjuster.local),
            fallback: Arc::clone(&adjuster.router.fallback_counters),
            statuses: Arc::clone(&adjuster.router.statuses),
            operator_state: shared.operator_state,
            traffic: shared.traffic,
            memory: parking_lot::Mutex::default(),
            inspection_permits: Semaphore::new(MAX_INSPECTIONS),
            entry_node,
            server,
            adjuster,
            replication,
            persister: None,
            wants_placements: false.into(),
        })
    }

    fn build_shared_state(
        &self,
        boot: BootId,
        policies: &Arc<Policies>,
        network: &Network,
    ) -> Result<SharedState, SpecError> {
        let (config, clock) = (&self.config, &self.surroundings.clock);
        let store_config = store_config(config, clock, boot);
        let activity = Arc::clone(&network.transport.activity);
        let local = Arc::new(LocalNode::new(
            config,
            &network.control,
            clock,
            &store_config,
            activity,
            self.had_peers,
        ));
        local.store.set_limit_worths(limit_worths(policies));
        // A node with no seed nodes to join is already active, and must be able to decide its first check.
        local.handle_view(&network.control.view());
        let spans = Spans::new(self.surroundings.spans.clone(), clock.clone(), boot.0);
        let statuses = Arc::new(StatusBoard::new(
            network.control.view().identity.clone(),
            self.zone.as_ref(),
            Arc::clone(&local.degradation.lost),
        ));
        let overrides = OverrideIndex::new(Arc::clone(policies), config.hash_key)?;
        let routes = Arc::clone(&network.routes);
        let operator_state = OperatorState::new(overrides, &local, routes, Arc::clone(&statuses));
        let router = AdjustmentRouter {
            local: Arc::clone(&local),
            fallback_counters: Arc::new(FallbackCounters::new(store_config)),
            control: network.control.clone(),
            statuses,
        };
        let adjuster = Adjuster {
            backlog: Arc::clone(&local.backlog),
            local,
            routes: Arc::clone(&network.routes),
            router: Arc::new(router),
        };
        Ok(SharedState {
            adjuster: Arc::new(adjuster),
            operator_state: Arc::new(operator_state),
            spans: Arc::new(spans),
            traffic: Arc::new(Traffic::new(clock.now(), Arc::clone(&self.history))),
        })
    }
}

impl SharedState {
    fn peer_server(&self, config: &NodeConfig, entry_node: &EntryNode) -> PeerServer {
        let Adjuster { routes, router, .. } = &*self.adjuster;
        PeerServer::new(
            config,
            entry_node,
            router,
            routes,
            &self.operator_state,
            &self.spans,
        )
    }

    fn replication_driver(&self) -> ReplicationDriver {
        let Adjuster { routes, router, .. } = &*self.adjuster;
        ReplicationDriver::new(
            Arc::clone(&router.fallback_counters),
            Arc::clone(routes),
            Arc::clone(&router.statuses),
            router.control.clone(),
        )
    }

    fn entry_node(&self, config: &NodeConfig, policies: Arc<Policies>) -> EntryNode {
        let Adjuster { routes, router, .. } = &*self.adjuster;
        EntryNode::new(
            CheckContext::new(
                Arc::clone(router),
                Arc::clone(routes),
                config.timeouts,
                Arc::clone(&self.traffic),
            ),
            policies,
            Arc::clone(&self.operator_state),
            Arc::clone(&self.spans),
        )
    }
}

/// Starts the tasks that restore and save the operators' overrides and the counters.
fn start_persistence(
    node: &Node,
    mut persistence: Persistence,
    host: BlockingHost,
) -> io::Result<Persister> {
    if let Some(saved) = persistence.operator_state.take() {
        node.operator_state
            .restore_and_start_saving(saved, host, node.essential_tasks())?;
    }
    persistence
        .replay
        .set_limit_worths(limit_worths(&node.entry_node.policies.load()));
    let persister = Persister::start(persistence, &node.local, host)?;
    persister.advance(&node.local, node.now(), &node.view());
    Ok(persister)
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
fn spawn_tasks(node: &Arc<Node>, rng_seed: u64, peers: mpsc::Receiver<NodeConnection>) {
    let tasks = node.essential_tasks();
    let workers = &node.transport.workers;
    let following = super::closed_keys::follow(node);
    let dialler = Dialler {
        follower: node.local.clone(),
        gossip: node.control.introductions(),
        transport: Arc::clone(&node.transport),
        pacer: Arc::new(Pacer::new(Arc::clone(&node.local.activity))),
        hello: node.hello(),
        rng_seed,
        drain_timeout: node.config.timeouts.check_deadline,
    };
    // This task fetches the overrides, blocks and switches that peers have and this node lacks.
    let pulls =
        OperatorState::run_pulls(Arc::downgrade(&node.operator_state), dialler.hello.clone());
    workers.spawn(tasks.watch("override sync", pulls));
    tokio::spawn(tasks.watch("routing", router::run(node, dialler)));
    let accepting = accept_peers(Arc::clone(&node.server), Relay::new(node), peers);
    workers.spawn(tasks.watch("peer connections", accepting));
    tokio::spawn(tasks.watch("adjustments", Adjuster::run(Arc::downgrade(&node.adjuster))));
    let maintaining = maintenance::run(Arc::downgrade(node), rng_seed);
    tokio::spawn(tasks.watch("maintenance", join(maintaining, following).map(drop)));
    let handoff_timer = ReplicationDriver::run_handoff_timer(
        Arc::downgrade(&node.replication),
        Arc::clone(&node.local),
    );
    tokio::spawn(tasks.watch("handoff", handoff_timer));
}

async fn accept_peers(
    server: Arc<PeerServer>,
    relay: Relay,
    mut peers: mpsc::Receiver<NodeConnection>,
) {
    while let Some(peer) = peers.recv().await {
        crate::task::spawn_boxed(relay.clone().serve(peer.clone()));
        crate::task::spawn_boxed(serve_peer(Arc::clone(&server), peer.connection, peer.node));
    }
}

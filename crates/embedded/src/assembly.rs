//! Starts a node, serves until it is stopped, and shuts it down gracefully.
//!
//! Startup validates all configuration, binds the ports, starts the node, waits briefly for its peers, and
//! only then serves clients.
//!
//! The main thread runs replication and handoff, and a pool of workers serves all connections. With `workers =
//! 1` there is no pool and the main thread does both.

mod address_watch;
mod former_peers;
pub(crate) mod front_ends;
mod resource_limits;
mod saved_state;
mod sockets;

use std::{fmt, io, pin::Pin, sync::Arc, time::Duration};

use rand::{TryRng as _, rngs::SysRng};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::mpsc,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tollgate_api::{
    ClientAccess, Http, HttpConfig, HttpOptions,
    front_end::{RequestBudget, Unauthenticated},
    grpc::{Grpc, GrpcConfig},
    redis::{Redis, RedisConfig},
    serve_withdrawable_stream,
};
use tollgate_config::{
    DataDir, DataDirError, Identity, Listener, NodeSettings, SecretOrigin, Settings,
};
use tollgate_events::{Sinks, Writer};
use tollgate_node::{
    Node, NodeConfig, NodeSetup, Persistence, Surroundings, TokioClock,
    credentials::{Credentials, Holder},
    transport::Http3Connection,
};
use tracing::{error, info, warn};

use self::{front_ends::FrontEnds, sockets::BoundSockets};
pub use crate::adapter::DroppedLogLines;
use crate::{
    StartError,
    adapter::NodeAdapter,
    http3,
    reload::{
        CertificateSource, GrpcFiles, PolicySource, SecretSource, TlsListeners, TokenSource, Watch,
    },
    traces::Traces,
};

const LOG_TARGET: &str = "tollgate::command::node";

/// The time limit for leaving the cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(9);
/// The time limit including the last write to disk, within the documented ten seconds.
const EXIT_TIMEOUT: Duration = Duration::from_millis(9_700);
/// Clients that have not read their responses by then are abandoned, to leave time for sending the last counts
/// to peers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);
/// The longest that startup waits for the owners of keys. It usually takes a tenth of this.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest that startup waits for saved counters. A larger restore continues while the node serves checks.
const RESTORE_TIMEOUT: Duration = Duration::from_millis(500);
/// A node without its membership task would keep running on a stale view, so it exits and can be restarted.
const MEMBERSHIP_STOPPED: &str =
    "the membership task stopped unexpectedly; this is a bug in Tollgate, see the log";

/// The threads of a node, apart from those of its membership and files.
#[derive(Debug)]
pub struct Runtimes {
    main: Runtime,
    pool: Option<Runtime>,
}

impl Runtimes {
    pub fn new(workers: u8) -> io::Result<Self> {
        let pool = (workers > 1).then(|| {
            Builder::new_multi_thread()
                .worker_threads(workers.into())
                .thread_name("worker")
                .enable_all()
                .build()
        });
        Ok(Self {
            main: Builder::new_current_thread().enable_all().build()?,
            pool: pool.transpose()?,
        })
    }

    pub fn workers(&self) -> &Handle {
        self.pool.as_ref().unwrap_or(&self.main).handle()
    }

    /// Makes the calling thread the node's main thread.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.main.block_on(work)
    }

    /// Waits up to `timeout` for the threads of each runtime.
    pub fn shut_down(self, timeout: Duration) {
        for runtime in self.pool.into_iter().chain([self.main]) {
            runtime.shutdown_timeout(timeout);
        }
    }
}

/// The validated configuration and loaded files that a node starts from.
#[derive(Debug)]
pub struct Startup {
    data: Option<Arc<DataDir>>,
    file: NodeSettings,
    config: NodeConfig,
    credentials: Credentials,
    settings: Settings,
    grpc: GrpcFiles,
    tls: TlsListeners,
    persistence: Option<Persistence>,
    has_saved_counters: bool,
    sinks: Option<Sinks>,
    seed: u64,
}

impl Startup {
    pub fn new(mut file: NodeSettings) -> Result<Self, StartError> {
        sockets::check_address_family(file.quic.listen, file.quic.advertise, &file.seeds)?;
        let seed = seed()?;
        let data = file.data_dir.as_deref().map(DataDir::open).transpose();
        let data = data.map_err(StartError::system)?;
        let node = match (file.node_id.take(), &data) {
            (Some(node), _) => node,
            (None, Some(data)) => data.node_id(seed).map_err(StartError::system)?,
            (None, None) => DataDir::generated_id(seed)
                .ok_or_else(|| StartError::system("cannot make a node id"))?,
        };
        let holder = Holder {
            cluster: &file.cluster.name,
            node: &node,
            unix_seconds: TokioClock::system_unix_seconds(),
        };
        let credentials = file.quic.identity.credentials(&holder)?;
        let last_generation = data.as_ref().map(|data| open_data(&file, data)).transpose();
        if file.policies.policies.is_empty() {
            warn!(target: LOG_TARGET, file = file.policies_path.as_deref().map(|path| display(path.display())), "the policy file has no limits, so checks that name a policy fail");
        }
        let config = NodeConfig {
            cluster: file.cluster.name.clone(),
            hash_key: file.cluster.hash_key,
            node: node.clone(),
            weight: file.weight,
            peer_address: file.quic.advertise,
            api_address: file.http.advertise,
            seeds: std::mem::take(&mut file.seeds),
            last_generation: last_generation.map_err(StartError::system)?.unwrap_or(0),
            max_memory_bytes: resource_limits::counter_budget(file.max_memory_bytes),
            inline_limits: file.inline_limits,
            clients: file.quic.clients,
            timeouts: file.timeouts,
        };
        let events = file.events.as_ref().zip(file.data_dir.as_ref());
        let sinks = events.map(|(settings, directory)| Sinks::open(settings, directory));
        Ok(Self {
            sinks: sinks.transpose().map_err(StartError::system)?,
            data: data.map(Arc::new),
            credentials,
            grpc: GrpcFiles::load(&file)?,
            tls: TlsListeners::load(&file)?,
            persistence: saved_state::load(&file, &config)?,
            has_saved_counters: saved_state::exists(&file),
            settings: std::mem::take(&mut file.policies.settings),
            file,
            config,
            seed,
        })
    }

    /// Starts the node on the current runtime, and returns once it serves clients.
    ///
    /// The future is boxed, so that the front ends are compiled with this crate's optimisation level, not the caller's.
    #[inline(never)]
    pub fn start(
        self,
        workers: &Handle,
        dropped_log_lines: DroppedLogLines,
    ) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + '_>> {
        Box::pin(self.launch(workers, dropped_log_lines))
    }

    async fn launch(
        mut self,
        workers: &Handle,
        dropped_log_lines: DroppedLogLines,
    ) -> Result<Running, StartError> {
        let bound = BoundSockets::bind(&self.file, self.tls.clone())?;
        let mut surroundings = self.bind_quic(workers)?;
        let socket = Arc::clone(&surroundings.socket);
        let traces = Traces::start(&self.config.node, self.file.collector.as_ref());
        surroundings.spans = traces.as_ref().map(Traces::sender);
        let policies = Arc::new(std::mem::take(&mut self.file.policies.policies));
        let (file, data) = (&self.file, self.data);
        let setup = NodeSetup {
            config: self.config,
            zone: file.zone.clone(),
            dns_ttl: file.dns_ttl,
            credentials: self.credentials.clone(),
            persistence: self.persistence,
            workers: workers.clone(),
            surroundings,
        };
        let node = Node::launch(setup, policies).map_err(StartError::system)?;
        let http3 = (file.quic.http3 && file.http_port.is_some())
            .then(|| node.offer_http3(&self.credentials));
        let http3 = http3.transpose().map_err(StartError::system)?;
        info!(target: LOG_TARGET, node_id = %node.config().node, cluster = %file.cluster.name, http = file.http_port.map(display),
            quic = %file.quic.listen, grpc = file.grpc.advertise.map(display),
            redis = file.redis.addresses.listen.map(display), advertise = %file.quic.advertise, seed = self.seed,
            "the node has started");
        let adapter = Arc::new(NodeAdapter::new(
            Arc::clone(&node),
            self.settings,
            self.credentials.lifetime(),
            &file.quic.identity,
            dropped_log_lines,
        ));
        node.watch_cpu_limit(adapter.cpu_limit.clone(), file.is_deadline_explicit);
        let events = adapter.start_events(self.sinks)?;
        let mut watches = watch_files(file, &self.tls, &adapter, data.as_ref())?;
        let grpc = self.grpc.activate(file, &adapter, &mut watches)?;
        adapter.share_health(file.min_members);
        tollgate_node::spawn_boxed(address_watch::run(
            node.clone(),
            adapter.clone(),
            file.quic.clone(),
        ));
        if let Some(data) = &data {
            if file.persistence.is_some() {
                let (limits, data) = (adapter.long_limits.clone(), Arc::clone(data));
                if self.has_saved_counters {
                    limits.compare_with_previous_run(node.now(), &data);
                }
                spawn_blocking(move || limits.save_in(data));
            }
            former_peers::start(Arc::clone(&node), Arc::clone(data));
        }
        warm_up(&node).await;
        let (front_ends, budget) = start_front_ends(workers, file, &adapter, bound, grpc, http3)?;
        workers.spawn(serve_clients(
            Arc::clone(&node),
            Arc::clone(&adapter),
            budget,
        ));
        Ok(Running {
            node,
            adapter,
            front_ends,
            socket,
            watches: watches.into(),
            traces,
            events,
            data,
        })
    }

    fn bind_quic(&mut self, workers: &Handle) -> Result<Surroundings, StartError> {
        let _context = workers.enter();
        let quic = &mut self.file.quic;
        let surroundings = Surroundings::system(quic.listen, self.seed)
            .map_err(|error| StartError::bind(error.address, error.source))?;
        if quic.advertise.port() == 0 {
            let port = surroundings.socket.local_addr()?.port();
            quic.advertise.set_port(port);
            self.config.peer_address = quic.advertise;
        }
        Ok(surroundings)
    }
}

/// Stores what a start has produced. Returns the last saved generation.
fn open_data(file: &NodeSettings, data: &DataDir) -> Result<u64, DataDirError> {
    if let Identity::Secret {
        file,
        origin: SecretOrigin::Generated,
        ..
    } = &file.quic.identity
    {
        data.keep_secret(file.current())?;
    }
    if let Some(folder) = &file.policies.settings.folder {
        folder.save(data);
    }
    data.last_generation()
}

/// A node that serves clients.
pub struct Running {
    pub(crate) node: Arc<Node>,
    pub(crate) adapter: Arc<NodeAdapter>,
    pub(crate) front_ends: FrontEnds,
    /// The UDP socket, whose port is free once all its references are gone.
    pub(crate) socket: Arc<dyn fmt::Debug + Send + Sync>,
    watches: Arc<[Watch]>,
    traces: Option<Traces>,
    events: Option<Writer>,
    /// The directory stays locked until the last write.
    data: Option<Arc<DataDir>>,
}

impl Running {
    /// A function that reloads all watched files at once.
    pub fn reloader(&self) -> impl Fn() + Send + use<> {
        let watches = Arc::clone(&self.watches);
        move || watches.iter().for_each(Watch::reload_now)
    }

    /// Leaves the cluster once `stop` completes, or the membership task fails.
    pub async fn serve_until(self, stop: impl Future<Output = ()>) -> Result<(), StartError> {
        let (node, adapter) = (&self.node, &self.adapter);
        let result = tokio::select! {
            () = stop => Ok(()),
            () = save_generations(node, self.data.as_ref()) => Err(StartError::system(MEMBERSHIP_STOPPED)),
        };
        let name = &node.config().node;
        info!(target: LOG_TARGET, node_id = %name, "the node leaves");
        adapter.leave();
        shut_down(node, self.front_ends, self.traces, self.events).await;
        info!(target: LOG_TARGET, node_id = %name, "the node has left");
        result
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running")
            .field("node", &self.node.config().node)
            .finish_non_exhaustive()
    }
}

/// Waits briefly for owners, saved counters and overrides, without which responses would be inexact.
async fn warm_up(node: &Node) {
    let restored = timeout(RESTORE_TIMEOUT, node.restored());
    let has_operator_state = timeout(WARM_UP_TIMEOUT, async {
        while !node.has_operator_state() {
            sleep(Duration::from_millis(5)).await;
        }
    });
    let config = node.config();
    if !config.seeds.is_empty()
        && timeout(WARM_UP_TIMEOUT, node.owners_reached())
            .await
            .is_err()
    {
        info!(target: LOG_TARGET, node_id = %config.node, "serving before all owners of keys could be reached");
    }
    drop(restored.await);
    drop(has_operator_state.await);
}

/// Also returns the request budget, which the client protocol shares.
fn start_front_ends(
    workers: &Handle,
    file: &NodeSettings,
    adapter: &Arc<NodeAdapter>,
    bound: BoundSockets,
    mut grpc: GrpcConfig,
    http3: Option<mpsc::Receiver<Http3Connection>>,
) -> Result<(FrontEnds, RequestBudget), StartError> {
    let _context = workers.enter();
    let budget = RequestBudget::default();
    let descriptors = resource_limits::descriptors_for_clients();
    let unauthenticated =
        Unauthenticated::new(Unauthenticated::DEFAULT_CAPACITY.min(descriptors / 4));
    let config = HttpConfig {
        trusted_proxies: file.http.trusted_proxies.clone(),
        max_wait: file.http.max_wait,
        max_connections: HttpConfig::default().max_connections.min(descriptors),
        ..HttpConfig::default()
    };
    let mut options = HttpOptions::default();
    options
        .service_token
        .clone_from(&file.front_ends.service_token);
    options.tokens = Some(file.front_ends.http_tokens.active.clone());
    options.grpc_tokens.clone_from(&grpc.tokens);
    options.require_token = file.front_ends.require_token;
    options.unloaded_policy_status = file.front_ends.unloaded_policy_status;
    options.proxy_passes_close = file.front_ends.proxy_passes_close;
    options.grpc_token.clone_from(&file.grpc.token);
    options.tls = bound.tls.config(Listener::Http);
    options.budget = budget.clone();
    options.unauthenticated = unauthenticated.clone();
    let http = Arc::new(Http::with_options(
        config,
        options,
        Arc::clone(adapter),
        Arc::clone(adapter),
    ));
    let mut front_ends = FrontEnds::new(descriptors);
    let without_policies = &adapter.front_ends_without_policies;
    if let Some(service) = &grpc.envoy {
        http.enable_envoy(Arc::clone(service));
        without_policies.lock().push("Envoy's rate limit service");
    }
    if file.redis.addresses.listen.is_some() || file.redis.addresses.socket.is_some() {
        without_policies.lock().push("the Redis protocol");
    }
    grpc.tls = bound.tls.config(Listener::Grpc);
    grpc.verifies_clients = bound.tls.verifies_clients(Listener::Grpc);
    grpc.budget = budget.clone();
    grpc.unauthenticated = unauthenticated.clone();
    let grpc = Grpc::new(grpc, adapter.clone(), http.protocols());
    front_ends.start(Arc::new(grpc), bound.grpc)?;
    let mut config = RedisConfig::default();
    config.token.clone_from(&file.redis.token);
    config.tokens = Some(file.front_ends.redis_tokens.active.clone());
    config.open_refunds = file.open_refunds;
    config.tls = bound.tls.config(Listener::Redis);
    config.verifies_clients = bound.tls.verifies_clients(Listener::Redis);
    config.budget = budget.clone();
    config.unauthenticated = unauthenticated;
    let redis = Redis::new(config, adapter.clone(), http.protocols());
    front_ends.start(Arc::new(redis), bound.redis)?;
    if let Some(connections) = http3 {
        front_ends.spawn(|draining| http3::serve(connections, Arc::clone(&http), draining));
    }
    // Last, so that every listener accepts by the time `/readyz` responds.
    front_ends.start(http, bound.http)?;
    Ok((front_ends, budget))
}

/// Leaves the cluster, and saves the last changes even if that took too long.
async fn shut_down(
    node: &Node,
    front_ends: FrontEnds,
    traces: Option<Traces>,
    events: Option<Writer>,
) {
    let saved = timeout(EXIT_TIMEOUT, node.save());
    // A slow handoff leaves little time for the last write.
    let events = events.inspect(Writer::flush);
    let written = events.map(|it| timeout(EXIT_TIMEOUT, it.stop()));
    if timeout(LEAVE_TIMEOUT, leave(node, front_ends, traces))
        .await
        .is_err()
    {
        error!(target: LOG_TARGET, node_id = %node.config().node, "leaving has taken too long");
    }
    let (saved, written) = tokio::join!(saved, async { Some(written?.await) });
    if matches!(written, Some(Err(_))) {
        error!(target: LOG_TARGET, "stopping before the last events were written");
    }
    if saved.is_err() {
        error!(target: LOG_TARGET, "stopping before the last counters were saved");
    }
}

/// Hands off the node's keys, drains its front ends and leaves the cluster.
async fn leave(node: &Node, front_ends: FrontEnds, traces: Option<Traces>) {
    front_ends.leave();
    let drain_deadline = sleep(DRAIN_TIMEOUT);
    node.hand_over().await;
    // Drain before disconnecting from peers, so that the last checks still reach their owners.
    tokio::select! {
        () = front_ends.drain() => {}
        () = drain_deadline => warn!(target: LOG_TARGET, "leaving before all clients have taken their answers"),
    }
    node.depart().await;
    if let Some(traces) = traces {
        traces.flush().await;
    }
}

/// Starts watching the tokens, the policies, the listeners' certificates, and the node's certificate or secret.
fn watch_files(
    file: &NodeSettings,
    tls: &TlsListeners,
    adapter: &Arc<NodeAdapter>,
    data: Option<&Arc<DataDir>>,
) -> io::Result<Vec<Watch>> {
    let mut watches = tls.watch(adapter)?;
    for (listener, tokens) in [
        (Listener::Http, &file.front_ends.http_tokens),
        (Listener::Grpc, &file.front_ends.grpc_tokens),
        (Listener::Redis, &file.front_ends.redis_tokens),
    ] {
        watches.extend(TokenSource::start(listener, tokens, adapter)?);
    }
    if let Some(path) = &file.policies_path {
        let policies = PolicySource {
            file: path.clone(),
            data: data.cloned(),
            adapter: Arc::clone(adapter),
        };
        watches.push(policies.watch(file.policies.digest)?);
    }
    let adapter = Arc::clone(adapter);
    let certificates = match &file.quic.identity {
        Identity::Certificates(texts) => Watch::start(
            CertificateSource::new(texts.files().clone(), adapter),
            texts.digest(),
        )?,
        Identity::Secret { file, lifetime, .. } => {
            let source = SecretSource {
                active: file.clone(),
                lifetime: *lifetime,
                adapter,
            };
            Watch::start(source, file.digest())?
        }
    };
    watches.push(certificates);
    Ok(watches)
}

/// Saves each new generation, so that the next start uses a larger one. Returns when the membership task
/// stops.
async fn save_generations(node: &Node, data: Option<&Arc<DataDir>>) {
    let mut changes = node.view_changes();
    let mut saved = 0;
    loop {
        let generation = changes.borrow_and_update().identity.generation;
        if generation > saved
            && let Some(data) = data.cloned()
        {
            saved = generation;
            // A write can take seconds, and this thread may be serving checks.
            let saving = spawn_blocking(move || data.keep_generation(generation));
            if let Ok(Err(error)) = saving.await {
                error!(target: LOG_TARGET, %error, "the generation cannot be kept: a restart may be taken for the old node");
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Serves the client protocol. Its streams share the QUIC endpoint of the peers and end with it, after the drain.
async fn serve_clients(node: Arc<Node>, adapter: Arc<NodeAdapter>, budget: RequestBudget) {
    while let Some(authorized) = node.next_authorized_stream().await {
        let access = if authorized.may_adjust {
            ClientAccess::Adjust
        } else {
            ClientAccess::Check
        };
        let withdrawal = authorized.withdrawal();
        let stream = authorized.stream;
        let serving = serve_withdrawable_stream(
            stream.receive,
            stream.send,
            Arc::clone(&adapter),
            access,
            budget.clone(),
            withdrawal,
        );
        tollgate_node::spawn_boxed(async move {
            if let Err(error) = serving.await {
                tracing::debug!(target: LOG_TARGET, %error, client = stream.client, "a client's stream ended early");
            }
        });
    }
}

/// The seed for all randomness of this run.
fn seed() -> Result<u64, StartError> {
    let random = SysRng.try_next_u64();
    random
        .map_err(|error| StartError::system(format_args!("cannot read system randomness: {error}")))
}

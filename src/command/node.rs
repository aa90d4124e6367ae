//! `tollgate node`: starts a node, serves until it is stopped, and shuts it down gracefully.
//!
//! Startup validates all configuration, binds the ports, starts the node, waits briefly for its peers, and
//! only then serves clients.
//!
//! The main thread runs replication and handoff, and a pool of workers serves all connections. With `workers =
//! 1` there is no pool and the main thread does both.

mod address_watch;
mod former_peers;
mod front_ends;
mod resource_limits;
mod saved_state;
mod sockets;

use std::{sync::Arc, time::Duration};

use rand::{TryRng as _, rngs::SysRng};
use tokio::{
    runtime::{Builder, Handle},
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
use tollgate_events::{Sinks, Writer};
use tollgate_node::{
    Node, NodeConfig, NodeSetup, Persistence, Surroundings, TokioClock,
    credentials::{Credentials, Holder},
    transport::Http3Connection,
};
use tracing::{error, info, warn};

use self::{front_ends::FrontEnds, sockets::BoundSockets};
use super::{
    Exit, Failure,
    signals::{ReloadSignal, StopSignal},
};
use crate::{
    adapter::NodeAdapter,
    arguments::NodeArguments,
    config::{DataDir, DataDirError, Identity, Listener, NodeSettings, SecretOrigin, Settings},
    http3,
    reload::{
        CertificateSource, GrpcFiles, PolicySource, SecretSource, TlsListeners, TokenSource, Watch,
    },
    telemetry::{Log, LogQueue, Traces},
};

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

pub(super) fn run(arguments: &NodeArguments) -> Result<Exit, Failure> {
    let file = NodeSettings::from_overrides(&arguments.overrides().or_variables()?)?;
    let log = Log::start(&file.log)?;
    sockets::check_address_family(file.quic.listen, file.quic.advertise, &file.seeds)?;
    resource_limits::raise_open_file_limit();
    let seed = seed()?;
    let data = DataDir::open(&file.data_dir).map_err(|error| data_dir_failure(&error))?;
    let startup = Startup::new(file, &data, seed)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let pool = (startup.file.workers > 1).then(|| {
        Builder::new_multi_thread()
            .worker_threads(startup.file.workers.into())
            .thread_name("worker")
            .enable_all()
            .build()
    });
    let pool = pool.transpose()?;
    let workers = pool.as_ref().unwrap_or(&runtime).handle();
    let until_stdin_ends = arguments.until_stdin_ends;
    let exit = runtime.block_on(run_node(
        startup,
        data,
        workers,
        log.queue(),
        until_stdin_ends,
    ));
    // Do not wait for tasks that outlived the shutdown timeouts.
    for runtime in pool.into_iter().chain([runtime]) {
        runtime.shutdown_background();
    }
    exit
}

/// The validated configuration and loaded files that a node starts from.
#[derive(Debug)]
struct Startup {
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
    fn new(mut file: NodeSettings, data: &DataDir, seed: u64) -> Result<Self, Failure> {
        let node = match file.node_id.take() {
            Some(node) => node,
            None => data
                .node_id(seed)
                .map_err(|error| data_dir_failure(&error))?,
        };
        let holder = Holder {
            cluster: &file.cluster.name,
            node: &node,
            unix_seconds: TokioClock::system_unix_seconds(),
        };
        let credentials = file.quic.identity.credentials(&holder)?;
        if let Identity::Secret {
            file,
            origin: SecretOrigin::Generated,
            ..
        } = &file.quic.identity
        {
            data.keep_secret(file.current())
                .map_err(|error| data_dir_failure(&error))?;
        }
        if let Some(folder) = &file.policies.settings.folder {
            folder.save(data);
        }
        if file.policies.policies.is_empty() {
            warn!(file = %file.policies_path.display(), "the policy file has no limits, so checks that name a policy fail");
        }
        let config = NodeConfig {
            cluster: file.cluster.name.clone(),
            hash_key: file.cluster.hash_key,
            node: node.clone(),
            weight: file.weight,
            peer_address: file.quic.advertise,
            api_address: file.http.advertise,
            seeds: std::mem::take(&mut file.seeds),
            last_generation: data
                .last_generation()
                .map_err(|error| data_dir_failure(&error))?,
            max_memory_bytes: resource_limits::counter_budget(file.max_memory_bytes),
            inline_limits: file.inline_limits,
            clients: file.quic.clients,
            timeouts: file.timeouts,
        };
        let events = file.events.as_ref();
        let sinks = events.map(|it| Sinks::open(it, &file.data_dir));
        Ok(Self {
            sinks: sinks
                .transpose()
                .map_err(|error| Failure::Runtime(error.to_string()))?,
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
}

async fn run_node(
    mut startup: Startup,
    data: DataDir,
    workers: &Handle,
    log: Arc<LogQueue>,
    until_stdin_ends: bool,
) -> Result<Exit, Failure> {
    let mut stop = StopSignal::new(until_stdin_ends)?;
    let reload_signal = ReloadSignal::new()?;
    let failed = |error: &dyn std::fmt::Display| Failure::Runtime(error.to_string());
    let bound = BoundSockets::bind(&startup.file, startup.tls.clone())?;
    let mut surroundings = bind_quic(&startup, workers)?;
    let traces = Traces::start(&startup.config.node, startup.file.collector.as_ref());
    surroundings.spans = traces.as_ref().map(Traces::sender);
    let policies = Arc::new(std::mem::take(&mut startup.file.policies.policies));
    let name = startup.config.node.clone();
    let certificate = startup.credentials.lifetime();
    let setup = NodeSetup {
        config: startup.config,
        zone: startup.file.zone.clone(),
        dns_ttl: startup.file.dns_ttl,
        credentials: startup.credentials.clone(),
        persistence: startup.persistence,
        workers: workers.clone(),
        surroundings,
    };
    let node = Node::launch(setup, policies).map_err(|error| failed(&error))?;
    let http3 = (startup.file.quic.http3).then(|| node.offer_http3(&startup.credentials));
    let http3 = http3.transpose().map_err(|error| failed(&error))?;
    info!(node_id = %name, cluster = %startup.file.cluster.name, http = %startup.file.http.listen,
        quic = %startup.file.quic.listen, grpc = startup.file.grpc.advertise.map(display),
        redis = startup.file.redis.addresses.listen.map(display), advertise = %startup.file.quic.advertise, seed = startup.seed,
        "the node has started");
    let adapter = Arc::new(NodeAdapter::new(
        Arc::clone(&node),
        startup.settings,
        certificate,
        &startup.file.quic.identity,
        log,
    ));
    let events = adapter.start_events(startup.sinks)?;
    // The directory stays locked until the last write.
    let data = Arc::new(data);
    let mut watches = watch_files(&startup.file, &startup.tls, &adapter, &data)?;
    let grpc = startup
        .grpc
        .activate(&startup.file, &adapter, &mut watches)?;
    adapter.share_health(startup.file.min_members);
    tollgate_node::spawn_boxed(reload_signal.run(watches));
    tollgate_node::spawn_boxed(resource_limits::release_unused_memory(workers.clone()));
    let quic = startup.file.quic.clone();
    tollgate_node::spawn_boxed(address_watch::run(node.clone(), adapter.clone(), quic));
    if startup.file.persistence.is_some() {
        let (limits, data) = (adapter.long_limits.clone(), Arc::clone(&data));
        if startup.has_saved_counters {
            limits.compare_with_previous_run(node.now(), &data);
        }
        spawn_blocking(move || limits.save_in(data));
    }
    former_peers::start(Arc::clone(&node), Arc::clone(&data));
    warm_up(&node).await;
    let (front_ends, budget) =
        start_front_ends(workers, &startup.file, &adapter, bound, grpc, http3)?;
    let membership =
        tollgate_node::spawn_boxed(save_generations(Arc::clone(&node), Arc::clone(&data)));
    let clients = serve_clients(Arc::clone(&node), Arc::clone(&adapter), budget);
    workers.spawn(clients);
    let exit = tokio::select! {
        () = stop.received() => Ok(Exit::Done),
        _ = membership => Err(Failure::Runtime(MEMBERSHIP_STOPPED.to_owned())),
    };
    info!(node_id = %name, "the node leaves");
    adapter.leave();
    shut_down(&node, front_ends, traces, events).await;
    info!(node_id = %name, "the node has left");
    exit
}

fn bind_quic(startup: &Startup, workers: &Handle) -> Result<Surroundings, Failure> {
    let _context = workers.enter();
    Surroundings::system(startup.file.quic.listen, startup.seed)
        .map_err(|error| Failure::Runtime(format!("{error}: {}", error.source)))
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
        info!(node_id = %config.node, "serving before all owners of keys could be reached");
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
) -> Result<(FrontEnds, RequestBudget), Failure> {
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
        error!(node_id = %node.config().node, "leaving has taken too long");
    }
    let (saved, written) = tokio::join!(saved, async { Some(written?.await) });
    if matches!(written, Some(Err(_))) {
        error!("stopping before the last events were written");
    }
    if saved.is_err() {
        error!("stopping before the last counters were saved");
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
        () = drain_deadline => warn!("leaving before all clients have taken their answers"),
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
    data: &Arc<DataDir>,
) -> std::io::Result<Vec<Watch>> {
    let mut watches = tls.watch(adapter)?;
    for (listener, tokens) in [
        (Listener::Http, &file.front_ends.http_tokens),
        (Listener::Grpc, &file.front_ends.grpc_tokens),
        (Listener::Redis, &file.front_ends.redis_tokens),
    ] {
        watches.extend(TokenSource::start(listener, tokens, adapter)?);
    }
    let policies = PolicySource {
        file: file.policies_path.clone(),
        data: Arc::clone(data),
        adapter: Arc::clone(adapter),
    };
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
    watches.extend([policies.watch(file.policies.digest)?, certificates]);
    Ok(watches)
}

/// Saves each new generation, so that the next start uses a larger one. Returns when the membership task
/// stops.
async fn save_generations(node: Arc<Node>, data: Arc<DataDir>) {
    let mut changes = node.view_changes();
    let mut saved = 0;
    loop {
        let generation = changes.borrow_and_update().identity.generation;
        if generation > saved {
            saved = generation;
            let data = Arc::clone(&data);
            // A write can take seconds, and this thread may be serving checks.
            let saving = spawn_blocking(move || data.keep_generation(generation));
            if let Ok(Err(error)) = saving.await {
                error!(%error, "the generation cannot be kept: a restart may be taken for the old node");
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
                tracing::debug!(%error, client = stream.client, "a client's stream ended early");
            }
        });
    }
}

/// The seed for all randomness of this run.
fn seed() -> Result<u64, Failure> {
    let random = SysRng.try_next_u64();
    random.map_err(|error| Failure::Runtime(format!("cannot read system randomness: {error}")))
}

fn data_dir_failure(error: &DataDirError) -> Failure {
    Failure::Runtime(error.to_string())
}

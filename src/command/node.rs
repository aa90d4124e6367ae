//! `tollgate node`: one node, from its files to its end.
//!
//! Order: all configuration is read and checked; the ports are bound; the node starts; it has found the owners of the keys, or
//! not in time; HTTP and client streams are served.
//!
//! The main thread runs replication and handoff, and a pool of workers serves all connections. With
//! `workers = 1` there is no pool and the main thread does both.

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
    ClientAccess, Http, HttpConfig,
    grpc::{Grpc, GrpcConfig},
    redis::{Redis, RedisConfig},
    serve_stream_with,
};
use tollgate_node::{
    Node, NodeConfig, Persistence, Surroundings, TokioClock,
    credentials::{Credentials, Holder},
    transport::Http3Connection,
};
use tracing::{error, info, warn};

use self::{front_ends::FrontEnds, sockets::BoundSockets};
use super::{
    Exit, Failure,
    signals::{Hangup, Stop},
};
use crate::{
    adapter::Edge,
    arguments::NodeArguments,
    config::{DataDir, DataDirError, Identity, NodeFile, SecretOrigin, Settings},
    http3,
    reload::{CertificateSource, GrpcFiles, PolicySource, SecretSource, Watch},
    telemetry::{Log, LogLines, Traces},
};

/// How long leaving may take.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(9);
/// The same including the last write to disk, within the documented ten seconds.
const EXIT_TIMEOUT: Duration = Duration::from_millis(9_700);
/// Whoever has not taken the answer then is left: peers are still to be told of the last counts.
const ANSWERS_END: Duration = Duration::from_secs(7);
/// How long nobody can connect by HTTP, at most, until the owners of the keys can be asked. Mostly it takes a tenth of that.
const REACH_TIMEOUT: Duration = Duration::from_secs(1);
/// Without control a node would go on, and know nothing of the others: a new one is better.
const NO_CONTROL: &str =
    "the membership task stopped unexpectedly; this is a bug in Tollgate, see the log";

pub(super) fn run(arguments: &NodeArguments) -> Result<Exit, Failure> {
    let file = NodeFile::from_overrides(&arguments.overrides().or_variables()?)?;
    let log = Log::start(&file.log)?;
    sockets::check_address_family(file.quic.listen, file.quic.advertise, &file.seeds)?;
    resource_limits::raise_open_file_limit();
    let seed = seed()?;
    let data = DataDir::open(&file.data_dir).map_err(|error| unusable(&error))?;
    let plan = Plan::new(file, &data, seed)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let pool = (plan.file.workers > 1).then(|| {
        Builder::new_multi_thread()
            .worker_threads(plan.file.workers.into())
            .thread_name("worker")
            .enable_all()
            .build()
    });
    let pool = pool.transpose()?;
    let workers = pool.as_ref().unwrap_or(&runtime).handle();
    let until_stdin_ends = arguments.until_stdin_ends;
    let exit = runtime.block_on(run_node(plan, data, workers, log.lines(), until_stdin_ends));
    // Whatever still runs has had its time.
    for runtime in pool.into_iter().chain([runtime]) {
        runtime.shutdown_background();
    }
    exit
}

/// All that a node is made of, checked.
#[derive(Debug)]
struct Plan {
    file: NodeFile,
    config: NodeConfig,
    credentials: Credentials,
    settings: Settings,
    grpc: GrpcFiles,
    persistence: Option<Persistence>,
    seed: u64,
}

impl Plan {
    fn new(mut file: NodeFile, data: &DataDir, seed: u64) -> Result<Self, Failure> {
        let node = match file.node_id.take() {
            Some(node) => node,
            None => data.node_id(seed).map_err(|error| unusable(&error))?,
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
                .map_err(|error| unusable(&error))?;
        }
        let config = NodeConfig {
            cluster: file.cluster.name.clone(),
            hash_key: file.cluster.hash_key,
            node: node.clone(),
            weight: file.weight,
            peer_address: file.quic.advertise,
            api_address: file.http.advertise,
            seeds: std::mem::take(&mut file.seeds),
            last_generation: data.last_generation().map_err(|error| unusable(&error))?,
            max_memory_bytes: resource_limits::counter_budget(file.max_memory_bytes),
            inline_limits: file.inline_limits,
            clients: file.quic.clients,
            timeouts: file.timeouts,
        };
        Ok(Self {
            credentials,
            grpc: GrpcFiles::load(&file)?,
            persistence: saved_state::load(&file, &config)?,
            settings: std::mem::take(&mut file.policies.settings),
            file,
            config,
            seed,
        })
    }
}

async fn run_node(
    mut plan: Plan,
    data: DataDir,
    workers: &Handle,
    log: Arc<LogLines>,
    until_stdin_ends: bool,
) -> Result<Exit, Failure> {
    let mut stop = Stop::new(until_stdin_ends)?;
    let hangup = Hangup::new()?;
    let failed = |error: &dyn std::fmt::Display| Failure::Runtime(error.to_string());
    let http_address = plan.file.http.listen;
    let bound = BoundSockets::bind(&plan.file)?;
    let mut surroundings = bind_quic(&plan, workers)?;
    let traces = Traces::start(&plan.config.node, plan.file.collector.as_ref());
    surroundings.spans = traces.as_ref().map(Traces::sender);
    let policies = Arc::new(std::mem::take(&mut plan.file.policies.policies));
    let name = plan.config.node.clone();
    let certificate = plan.credentials.lifetime();
    let node = Node::start_with_options(
        workers,
        (plan.config, plan.file.options.clone()),
        plan.credentials.clone(),
        policies,
        surroundings,
        plan.persistence,
    );
    let node = node.map_err(|error| failed(&error))?;
    let http3 = plan
        .file
        .quic
        .http3
        .then(|| node.offer_http3(&plan.credentials));
    let http3 = http3.transpose().map_err(|error| failed(&error))?;
    info!(node_id = %name, cluster = %plan.file.cluster.name, http = %http_address,
        quic = %plan.file.quic.listen, grpc = plan.file.grpc.advertise.map(display),
        redis = plan.file.redis.addresses.listen.map(display), advertise = %plan.file.quic.advertise, seed = plan.seed,
        "the node has started");
    let edge = Arc::new(Edge::new(
        Arc::clone(&node),
        plan.settings,
        certificate,
        &plan.file.quic.identity,
        log,
    ));
    let mut watches = Vec::from(watch_files(&plan.file, &edge)?);
    let grpc = plan.grpc.activate(&plan.file, &edge, &mut watches)?;
    tokio::spawn(hangup.run(watches));
    let watch = address_watch::run(Arc::clone(&node), Arc::clone(&edge), plan.file.quic.clone());
    tokio::spawn(watch);
    // The directory stays locked until the last write.
    let data = Arc::new(data);
    former_peers::start(Arc::clone(&node), Arc::clone(&data));
    warm_up(&node).await;
    let front_ends = start_front_ends(workers, &plan.file, &edge, bound, grpc, http3)?;
    let watched = tokio::spawn(keep_generation(Arc::clone(&node), Arc::clone(&data)));
    workers.spawn(serve_clients(Arc::clone(&node), Arc::clone(&edge)));
    let exit = tokio::select! {
        () = stop.asked() => Ok(Exit::Done),
        _ = watched => Err(Failure::Runtime(NO_CONTROL.to_owned())),
    };
    info!(node_id = %name, "the node leaves");
    edge.leave();
    shut_down(&node, front_ends, traces).await;
    info!(node_id = %name, "the node has left");
    exit
}

fn bind_quic(plan: &Plan, workers: &Handle) -> Result<Surroundings, Failure> {
    let _context = workers.enter();
    Surroundings::system(plan.file.quic.listen, plan.seed)
        .map_err(|error| Failure::Runtime(format!("{error}: {}", error.source)))
}

/// Waits briefly for owners and saved counters, without which responses would be degraded.
async fn warm_up(node: &Node) {
    let restored = timeout(REACH_TIMEOUT, node.restored());
    let config = node.config();
    if !config.seeds.is_empty() && timeout(REACH_TIMEOUT, node.owners_reached()).await.is_err() {
        info!(node_id = %config.node, "serving before all owners of keys could be reached");
    }
    drop(restored.await);
}

fn start_front_ends(
    workers: &Handle,
    file: &NodeFile,
    edge: &Arc<Edge>,
    bound: BoundSockets,
    grpc: GrpcConfig,
    http3: Option<mpsc::Receiver<Http3Connection>>,
) -> Result<FrontEnds, Failure> {
    let _context = workers.enter();
    let config = HttpConfig {
        token: file.http.token.clone(),
        trusted_proxies: file.http.trusted_proxies.clone(),
        max_wait: file.http.max_wait,
        ..HttpConfig::default()
    };
    let http = Arc::new(Http::new(config, Arc::clone(edge), Arc::clone(edge)));
    let mut front_ends = FrontEnds::default();
    if let Some(service) = &grpc.envoy {
        http.enable_envoy(Arc::clone(service));
    }
    let grpc = Grpc::new(grpc, edge.clone(), http.protocols());
    front_ends.start(Arc::new(grpc), bound.grpc)?;
    let mut config = RedisConfig::default();
    config.token.clone_from(&file.redis.token);
    config.open_refunds = file.open_refunds;
    let redis = Redis::new(config, edge.clone(), http.protocols());
    front_ends.start(Arc::new(redis), bound.redis)?;
    if let Some(connections) = http3 {
        front_ends.spawn(|draining| http3::serve(connections, Arc::clone(&http), draining));
    }
    // Last, so that every listener accepts by the time `/readyz` responds.
    front_ends.start(http, bound.http)?;
    Ok(front_ends)
}

/// Leaves the cluster, and saves the last changes even if that took too long.
async fn shut_down(node: &Node, front_ends: FrontEnds, traces: Option<Traces>) {
    let saved = timeout(EXIT_TIMEOUT, node.save());
    if timeout(LEAVE_TIMEOUT, leave(node, front_ends, traces))
        .await
        .is_err()
    {
        error!(node_id = %node.config().node, "leaving has taken too long");
    }
    if saved.await.is_err() {
        error!("stopping before the last counters were saved");
    }
}

/// Hands off the node's keys, drains its front ends and leaves the cluster.
async fn leave(node: &Node, front_ends: FrontEnds, traces: Option<Traces>) {
    front_ends.leave();
    let too_late = sleep(ANSWERS_END);
    node.hand_over().await;
    // Before the peers are gone, so that whoever asks here until the end gets their answers.
    tokio::select! {
        () = front_ends.drain() => {}
        () = too_late => warn!("leaving before all clients have taken their answers"),
    }
    node.depart().await;
    if let Some(traces) = traces {
        traces.flush().await;
    }
}

/// Takes what changes in the files that may change while the node runs.
fn watch_files(file: &NodeFile, edge: &Arc<Edge>) -> std::io::Result<[Watch; 2]> {
    let policies = PolicySource {
        file: file.policies_path.clone(),
        edge: Arc::clone(edge),
    };
    let edge = Arc::clone(edge);
    let certificates = match &file.quic.identity {
        Identity::Certificates(texts) => Watch::start(
            CertificateSource::new(texts.files().clone(), edge),
            texts.digest(),
        )?,
        Identity::Secret { file, lifetime, .. } => {
            let source = SecretSource {
                active: file.clone(),
                lifetime: *lifetime,
                edge,
            };
            Watch::start(source, file.digest())?
        }
    };
    Ok([Watch::start(policies, file.policies.digest)?, certificates])
}

/// Keeps the largest generation that the node has had, so that its next start has a larger one.
async fn keep_generation(node: Arc<Node>, data: Arc<DataDir>) {
    let mut changes = node.view_changes();
    let mut kept = 0;
    loop {
        let generation = changes.borrow_and_update().identity.generation;
        if generation > kept {
            kept = generation;
            let data = Arc::clone(&data);
            // A disk may take seconds, and this thread serves.
            let keeping = spawn_blocking(move || data.keep_generation(generation));
            if let Ok(Err(error)) = keeping.await {
                error!(%error, "the generation cannot be kept: a restart may be taken for the old node");
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Serves the client protocol. Its streams share the QUIC endpoint of the peers and end with it, after the drain.
async fn serve_clients(node: Arc<Node>, edge: Arc<Edge>) {
    while let Some(authorized) = node.next_authorized_stream().await {
        let access = if authorized.may_adjust {
            ClientAccess::Adjust
        } else {
            ClientAccess::Check
        };
        let stream = authorized.stream;
        let serving = serve_stream_with(stream.receive, stream.send, Arc::clone(&edge), access);
        tokio::spawn(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%error, client = stream.client, "a client's stream ended early");
            }
        });
    }
}

/// The seed of all randomness of this run.
fn seed() -> Result<u64, Failure> {
    let random = SysRng.try_next_u64();
    random.map_err(|error| Failure::Runtime(format!("cannot read system randomness: {error}")))
}

fn unusable(error: &DataDirError) -> Failure {
    Failure::Runtime(error.to_string())
}

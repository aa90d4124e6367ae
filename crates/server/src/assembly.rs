//! Assembles a node from its settings.
//!
//! Startup validates all configuration, binds the ports, starts the node, waits briefly for its peers, and
//! only then serves clients. Each part that a Cargo feature can leave out is a module, with a stand-in in `absent`.

mod absent;
mod address_watch;
#[cfg(feature = "events")]
mod events;
mod former_peers;
pub(crate) mod front_ends;
#[cfg(feature = "http")]
mod http;
mod preflight;
#[cfg(feature = "all-protocols")]
mod protocols;
mod resource_limits;
mod running;
mod runtimes;
mod same_pod;
#[cfg(feature = "persistence")]
mod saved_state;
mod sockets;

use std::{path::Path, pin::Pin, sync::Arc, time::Duration};

use rand::{TryRng as _, rngs::SysRng};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tollgate_config::{
    DataDir, DataDirError, Identity, NodeSettings, SecretOrigin, Settings, generated_token,
};
use tollgate_limit::NodeId;
use tollgate_node::{
    History, Node, NodeConfig, NodeSetup, Persistence, Surroundings, TokioClock,
    credentials::{Credentials, Holder},
};
use tracing::{info, warn};

pub use self::absent::*;
use self::{
    events::Sinks, front_ends::serve_clients, protocols::Protocols, sockets::BoundSockets,
    traces::Traces,
};
pub use self::{preflight::Preflight, running::Running, runtimes::Runtimes};

#[cfg(feature = "traces")]
use crate::traces;
use crate::{
    StartError,
    reload::{TlsListeners, Watcher, watch_files},
    service::{DroppedLogLines, MeterObstacle, Service},
    warnings::durability::Durability,
};

/// The longest that startup waits for the owners of keys. It usually takes a tenth of this.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest that startup waits for saved counters. A larger restore continues while the node serves checks.
const RESTORE_TIMEOUT: Duration = Duration::from_millis(500);

/// The validated configuration and loaded files that a node starts from.
#[derive(Debug)]
pub struct Startup {
    data: Option<Arc<DataDir>>,
    file: NodeSettings,
    config: NodeConfig,
    credentials: Credentials,
    settings: Settings,
    protocols: Protocols,
    tls: TlsListeners,
    persistence: Option<Persistence>,
    has_saved_counters: bool,
    history: Arc<History>,
    sinks: Option<Sinks>,
    seed: u64,
}

impl Startup {
    pub fn new(mut file: NodeSettings) -> Result<Self, StartError> {
        sockets::check_address_family(file.quic.listen, file.quic.advertise, &file.seeds)?;
        let seed = seed()?;
        let data = with_data_dir(&mut file, DataDir::open)?;
        MeterObstacle::of(&file).check(&file.policies)?;
        let node = match (file.node_id.take(), &data) {
            (Some(node), _) => node,
            (None, Some(data)) => data.node_id(seed).map_err(data_error)?,
            (None, None) => unsaved_id(seed)?,
        };
        let credentials = credentials(&file, &node)?;
        let last_generation = data
            .as_ref()
            .map(|data| save_start(&file, data))
            .transpose();
        if let Some(data) = &data
            && let Err(error) = generated_token::provide(&mut file, data)
        {
            warn!(%error, "cannot generate an operator token: set http.token_file");
        }
        if file.policies.policies.is_empty() {
            warn!(
                file = file
                    .policies_path
                    .as_deref()
                    .map(|path| display(path.display())),
                "the policy file has no limits, so checks that name a policy fail; add a limit, \
                 unless callers use only inline limits, Envoy or Redis"
            );
        }
        let config = NodeConfig {
            cluster: file.cluster.name.clone(),
            hash_key: file.cluster.hash_key,
            node,
            weight: file.weight,
            peer_address: file.quic.advertise,
            api_address: file.http.advertise,
            seeds: std::mem::take(&mut file.seeds),
            last_generation: last_generation.map_err(data_error)?.unwrap_or(0),
            max_memory_bytes: resource_limits::counter_budget(file.max_memory_bytes),
            inline_limits: file.inline_limits,
            clients: file.quic.clients,
            timeouts: file.timeouts,
        };
        let unix_ms = TokioClock::system_unix_seconds() * 1000;
        let history = Arc::new(History::new(file.history, unix_ms));
        Ok(Self {
            sinks: events::open(&file, &history)?,
            history,
            data: data.map(Arc::new),
            credentials,
            protocols: Protocols::load(&file)?,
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
        let traces = Traces::start(&self.config.node, &self.file);
        surroundings.spans = traces.as_ref().map(Traces::sender);
        let policies = Arc::new(std::mem::take(&mut self.file.policies.policies));
        let (file, data) = (&self.file, self.data);
        let setup = NodeSetup {
            had_peers: former_peers::had_peers(&self.config, data.as_deref()),
            was_active: same_pod::was_active(file, data.as_deref()),
            config: self.config,
            zone: file.zone.clone(),
            dns_ttl: file.dns_ttl,
            is_deadline_explicit: file.is_deadline_explicit,
            credentials: self.credentials.clone(),
            persistence: self.persistence,
            history: self.history,
            workers: workers.clone(),
            surroundings,
        };
        let node = Node::start(setup, policies).map_err(StartError::system)?;
        log_start(&node, file, self.seed);
        let service = Arc::new(Service::new(
            Arc::clone(&node),
            self.settings,
            self.credentials.lifetime(),
            &file.quic.identity,
            dropped_log_lines,
        ));
        node.watch_cpu_limit(service.cpu_limit.clone());
        let mut watches = self
            .protocols
            .attach(file, &node, &service, &self.credentials)?;
        let start_events = |sinks| events::start(sinks, &node, &service);
        let events = self.sinks.map(start_events).transpose()?;
        // The tokens come first, so that no slow source precedes them in a round of polls.
        watches.splice(..0, watch_files(file, &self.tls, &service, data.as_ref()));
        let watcher = Arc::new(Watcher::start(watches)?);
        service.share_health(file.min_members, Durability::of(file));
        service.watch_saturation(file.workers);
        let addresses = address_watch::run(node.clone(), service.clone(), file.quic.clone());
        tollgate_node::spawn_boxed(addresses);
        if let Some(data) = &data {
            let long_limits = &service.long_limits;
            if file.persistence.is_some() && self.has_saved_counters {
                long_limits.compare_with_previous_run(node.now(), data);
            }
            record_for_next_start(file, &node, &service, data);
        }
        tokio::select! {
            biased;
            cause = node.control().join_failure() => return Err(StartError::system(cause)),
            () = warm_up(&node) => {}
        }
        let _context = workers.enter();
        let front_ends = http::start(file, &service, bound, self.protocols)?;
        let serving = serve_clients(node.clone(), service.clone(), front_ends.budget.clone());
        workers.spawn(node.essential_tasks().watch("client streams", serving));
        Ok(Running {
            node,
            service,
            front_ends,
            socket,
            watcher,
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

fn unsaved_id(seed: u64) -> Result<NodeId, StartError> {
    DataDir::generated_id(seed).ok_or_else(|| StartError::system("cannot make a node id"))
}

fn credentials(file: &NodeSettings, node: &NodeId) -> Result<Credentials, StartError> {
    let holder = Holder {
        cluster: &file.cluster.name,
        node,
        unix_seconds: TokioClock::system_unix_seconds(),
    };
    Ok(file.quic.identity.credentials(&holder)?)
}

/// Keeps the files up to date that the next start reads.
fn record_for_next_start(
    file: &NodeSettings,
    node: &Arc<Node>,
    service: &Service,
    data: &Arc<DataDir>,
) {
    if file.persistence.is_some() {
        service.long_limits.save_in(Arc::clone(data));
    }
    former_peers::start(Arc::clone(node), Arc::clone(data));
    if file.is_data_dir_temporary {
        tollgate_node::spawn_boxed(same_pod::mark_when_active(
            Arc::clone(node),
            Arc::clone(data),
        ));
    }
}

fn log_start(node: &Node, file: &NodeSettings, seed: u64) {
    info!(node_id = %node.config().node, cluster = %file.cluster.name, http = file.http_port.map(display),
        quic = %file.quic.listen, grpc = file.grpc.advertise.map(display),
        redis = file.redis.addresses.listen.map(display), advertise = %file.quic.advertise, seed,
        data_dir = file.data_dir.as_deref().map(|path| display(path.display())),
        "the node has started");
}

/// Without persistence, a node does without a directory that it cannot write.
fn with_data_dir<T>(
    file: &mut NodeSettings,
    open: fn(&Path) -> Result<T, DataDirError>,
) -> Result<Option<T>, StartError> {
    match file.data_dir.as_deref().map(open).transpose() {
        Err(error @ DataDirError::Io { .. }) if file.persistence.is_none() => {
            warn!(
                %error,
                "starting without a data directory; the node gets a new id, and has no last good \
                 policies and no events, until you make data_dir writable"
            );
            file.data_dir = None;
            Ok(None)
        }
        opened => opened.map_err(data_error),
    }
}

fn data_error(error: DataDirError) -> StartError {
    match error {
        DataDirError::Io { .. } => StartError::system(format_args!(
            "{error}; name a writable one with --data-dir or data_dir, or write `persistence = false` \
             in node.toml to save nothing"
        )),
        DataDirError::InUse { .. } | DataDirError::Damaged { .. } => StartError::system(error),
    }
}

/// Stores what a start has produced. Returns the last saved generation.
fn save_start(file: &NodeSettings, data: &DataDir) -> Result<u64, DataDirError> {
    if let Identity::Secret {
        file,
        origin: SecretOrigin::Generated,
        ..
    } = &file.quic.identity
    {
        data.keep_secret(file.current())?;
    }
    file.policies.settings.save_as_last_good(data);
    data.last_generation()
}

/// Waits briefly for owners, saved counters and overrides, without which responses would be inexact.
async fn warm_up(node: &Node) {
    let restored = timeout(RESTORE_TIMEOUT, node.restored());
    let has_operator_state = timeout(WARM_UP_TIMEOUT, async {
        while !node.operator_state().update_caught_up() {
            sleep(Duration::from_millis(5)).await;
        }
    });
    let config = node.config();
    if !config.seeds.is_empty()
        && timeout(WARM_UP_TIMEOUT, node.owners_reached())
            .await
            .is_err()
    {
        info!(
            node_id = %config.node,
            "serving before all owners of keys could be reached; standbys decide meanwhile; if \
             this recurs, check UDP between the nodes"
        );
    }
    drop(restored.await);
    drop(has_operator_state.await);
}

/// The seed for all randomness of this run.
fn seed() -> Result<u64, StartError> {
    let random = SysRng.try_next_u64();
    random
        .map_err(|error| StartError::system(format_args!("cannot read system randomness: {error}")))
}

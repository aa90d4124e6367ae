//! A node that has started, and its graceful shutdown.

use std::{fmt, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tollgate_config::DataDir;
use tollgate_node::Node;
use tracing::{error, info, warn};

use super::{events::Writer, front_ends::FrontEnds, traces::Traces};
use crate::{StartError, reload::Watcher, service::Service};

/// The time limit for leaving the cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(9);
/// The time limit including the last write to disk, within the documented ten seconds.
const EXIT_TIMEOUT: Duration = Duration::from_millis(9_700);
/// Clients that have not read their responses by then are abandoned, to leave time for sending the last counts
/// to peers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);

/// A node that serves clients.
pub struct Running {
    pub node: Arc<Node>,
    pub service: Arc<Service>,
    pub(super) front_ends: FrontEnds,
    /// The UDP socket, whose port is free once all its references are gone.
    pub socket: Arc<dyn fmt::Debug + Send + Sync>,
    pub(super) watcher: Arc<Watcher>,
    pub(super) traces: Option<Traces>,
    pub(super) events: Option<Writer>,
    /// The directory stays locked until the last write.
    pub(super) data: Option<Arc<DataDir>>,
}

impl Running {
    /// A function that reloads all watched files at once.
    pub fn reloader(&self) -> impl Fn() + Send + use<> {
        let watcher = Arc::clone(&self.watcher);
        move || watcher.reload_now()
    }

    /// Runs a server that has its own source of calls. It must return once its receiver is true and it has drained.
    pub fn spawn_front_end<F>(
        &mut self,
        name: &'static str,
        server: impl FnOnce(watch::Receiver<bool>) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.front_ends.spawn(name, server);
    }

    /// Leaves the cluster once `stop` completes, an essential task fails, or the cluster is too old to join.
    pub async fn serve_until(self, stop: impl Future<Output = ()>) -> Result<(), StartError> {
        let (node, service) = (&self.node, &self.service);
        let tasks = node.essential_tasks();
        let mut join_failure = None;
        let has_failed = tokio::select! {
            biased;
            cause = node.control().join_failure() => {
                join_failure = Some(cause);
                false
            }
            () = tasks.failed() => true,
            () = stop => false,
            () = save_generations(node, self.data.as_ref()) => true,
        };
        let name = &node.config().node;
        if has_failed {
            let task = tasks.failure().map(|failure| failure.name);
            error!(
                node_id = %name,
                task,
                "an essential task has stopped; this is a bug, so restart the node and report \
                 this log"
            );
        }
        info!(node_id = %name, "the node leaves");
        service.leave();
        shut_down(node, service, self.front_ends, self.traces, self.events).await;
        info!(node_id = %name, "the node has left");
        if let Some(cause) = join_failure {
            return Err(StartError::system(cause));
        }
        // By now, a panic has replaced the failures that it caused.
        let failure = tasks.failure().filter(|_| has_failed);
        failure.map_or(Ok(()), |failure| Err(StartError::system(failure)))
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running")
            .field("node", &self.node.config().node)
            .finish_non_exhaustive()
    }
}

/// Leaves the cluster, and saves the last changes even if that took too long.
async fn shut_down(
    node: &Node,
    service: &Service,
    front_ends: FrontEnds,
    traces: Option<Traces>,
    events: Option<Writer>,
) {
    let saved = timeout(EXIT_TIMEOUT, async {
        node.save().await;
        service.reloads_saved().await;
    });
    // A slow handoff leaves little time for the last write.
    let events = events.inspect(Writer::flush);
    let written = events.map(|it| timeout(EXIT_TIMEOUT, it.stop()));
    if timeout(LEAVE_TIMEOUT, leave(node, front_ends, traces))
        .await
        .is_err()
    {
        error!(
            node_id = %node.config().node,
            "leaving has taken too long; the shutdown is cut short, so check the node's CPU and \
             disk"
        );
    }
    let (saved, written) = tokio::join!(saved, async { Some(written?.await) });
    if matches!(written, Some(Err(_))) {
        error!(
            "stopping before the last events were written; the next start writes the saved usage; \
             check the disk, standard output and the webhook"
        );
    }
    if saved.is_err() {
        error!(
            "stopping before the last counters or policies were saved; check the disk of data_dir"
        );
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
        () = drain_deadline => warn!(
            "leaving before all clients have taken their answers; look for clients that do not \
             read their responses"
        ),
    }
    node.depart().await;
    if let Some(traces) = traces {
        traces.flush().await;
    }
}

/// Saves each new generation, so that the next start uses a larger one. Returns when the membership task
/// stops.
async fn save_generations(node: &Node, data: Option<&Arc<DataDir>>) {
    let mut changes = node.control().changes();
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
                error!(
                    %error,
                    "the generation cannot be kept: a restart may be taken for the old node; make \
                     data_dir writable"
                );
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

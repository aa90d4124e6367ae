//! Serves the requests of peers: checks, adjustments, reads, pings, status updates and queries.
//!
//! Each stream has one task. It reads the frames that have arrived, reads the clock once, handles them inline and
//! responds in one write, so a check needs no task, channel or allocation. Only a check that waits for a handoff or a
//! relay is `deferred` to a task of its own. A `Follow` request turns the stream into a replication stream, and a
//! `Pull` into a transfer of the operator state.
//!
//! Invariants:
//! - INV-ONE-OWNER: this node decides as owner only in slots that it holds.
//! - INV-LATE-COUNTS-NOTHING: a request that waited through a pause of this process is rejected.
//! - INV-DECIDED-ONCE: a duplicate request gets the original verdicts.
//! - A stream whose first frame is not a valid hello is closed.

mod apply_adjustments;
mod check_dedup;
mod checks;
mod deferred;
mod stream;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak, atomic::AtomicU64};

use arc_swap::ArcSwap;
use quinn::{Connection, RecvStream, SendStream};
use tokio::runtime::Handle;
use tollgate_cluster::{ClusterName, REPLACED_AFTER, cluster_fingerprint};
use tollgate_limit::{Nanos, NodeId};
use tollgate_telemetry::Traffic;
use tollgate_wire::{
    peer::{Hello, MemberStatus, Reply, Request, read_request},
    version::Protocol,
};

use self::check_dedup::Callers;
use self::stream::{Stream, StreamKind};
use crate::{
    adjustments::router::AdjustmentRouter,
    check::{CheckContext, EntryNode},
    clock::Clock as _,
    config::NodeConfig,
    gossip::{ConnectionKind, Introductions},
    operator_state::OperatorState,
    owner::LocalNode,
    replication,
    routes::RouteTable,
    spans::Spans,
    status::StatusBoard,
    transport::{
        frames::{Filled, FrameReader, FramesError, StreamError},
        peer_protocol,
    },
    view::View,
};

#[derive(Debug)]
pub(crate) struct PeerServer {
    local: Arc<LocalNode>,
    cluster: ClusterName,
    pub(crate) cluster_fingerprint: u64,
    pub(crate) policies_fingerprint: AtomicU64,
    view: Arc<ArcSwap<View>>,
    routes: Arc<RouteTable>,
    /// Weak, because the router keeps gossip running, and a peer's stream can outlive the node.
    router: Weak<AdjustmentRouter>,
    checks: Weak<CheckContext>,
    operator_state: Arc<OperatorState>,
    statuses: Arc<StatusBoard>,
    /// Passes newly seen nodes and connections to gossip.
    introductions: Introductions,
    /// Each peer's recent requests, by which duplicates are recognised.
    pub(crate) callers: Callers,
    spans: Arc<Spans>,
    traffic: Arc<Traffic>,
    /// The single-threaded runtime, for work whose order matters across tasks.
    main_runtime: Handle,
}

impl PeerServer {
    /// Call it on the main runtime.
    pub(crate) fn new(
        config: &NodeConfig,
        entry_node: &EntryNode,
        router: &Arc<AdjustmentRouter>,
        routes: &Arc<RouteTable>,
        operator_state: &Arc<OperatorState>,
        spans: &Arc<Spans>,
    ) -> Self {
        Self {
            local: Arc::clone(&router.local),
            cluster: config.cluster.clone(),
            cluster_fingerprint: cluster_fingerprint(&config.cluster, &config.hash_key),
            policies_fingerprint: AtomicU64::new(entry_node.policies.load().fingerprint()),
            view: router.control.views(),
            routes: Arc::clone(routes),
            router: Arc::downgrade(router),
            checks: Arc::downgrade(&entry_node.context),
            operator_state: Arc::clone(operator_state),
            statuses: Arc::clone(&router.statuses),
            introductions: router.control.introductions(),
            callers: Callers::new(config.timeouts.check_deadline),
            spans: Arc::clone(spans),
            traffic: Arc::clone(&entry_node.traffic),
            main_runtime: Handle::current(),
        }
    }

    /// Records a peer's status, and passes the identities in it that the view lacks to gossip.
    fn handle_status(
        &self,
        now: Nanos,
        peer: &NodeId,
        status: MemberStatus,
    ) -> Result<(), StreamError> {
        if status.identity.node != *peer {
            return Err(StreamError::Refused(
                "the status names another node than the certificate",
            ));
        }
        let view = self.view.load();
        for identity in status.joining.iter().chain([&status.identity]) {
            if view.peer(&identity.node) != Some(identity) {
                self.introductions.send(identity.clone());
            }
        }
        self.statuses.handle_peer_status(now, status, &view);
        // A joining node waits for the status of every member.
        self.local.handoff.wake_timer();
        self.local.activity.wake();
        Ok(())
    }

    /// The response to a request for a slot that this node does not hold.
    fn not_owner(&self) -> Reply {
        Reply::NotOwner {
            placement: self.view.load().placement.fingerprint(),
        }
    }
}

/// Serves all streams of one peer's connection until it ends.
pub(crate) async fn serve_peer(server: Arc<PeerServer>, connection: Connection, peer: NodeId) {
    let Some(protocol) = peer_protocol(&connection) else {
        return;
    };
    server.introductions.share(
        peer.clone(),
        connection.clone(),
        ConnectionKind::AcceptedLink,
    );
    while let Ok((send, receive)) = connection.accept_bi().await {
        let (server, connection, peer) = (Arc::clone(&server), connection.clone(), peer.clone());
        tokio::spawn(async move {
            if let Err(error) = serve_stream(&server, send, receive, &peer, protocol).await {
                error.close(&connection, &peer);
            }
        });
    }
}

async fn serve_stream(
    server: &Arc<PeerServer>,
    mut send: SendStream,
    receive: RecvStream,
    peer: &NodeId,
    protocol: Protocol,
) -> Result<(), StreamError> {
    let mut frames = FrameReader::new(receive);
    let mut stream: Option<Stream> = None;
    let mut out = Vec::new();
    loop {
        // A stream has an outbox once it has deferred a check. The tasks of such checks put their responses there, so
        // wait for those as well as for new frames. `take` replaces the contents of `out`.
        let filled = match stream.as_ref().and_then(|it| it.checks.outbox.clone()) {
            None => frames.fill().await?,
            Some(outbox) => tokio::select! {
                biased;
                () = outbox.take(&mut out) => {
                    send.write_all(&out).await.map_err(|_closed| StreamError::Ended)?;
                    continue;
                }
                filled = frames.fill() => filled?,
            },
        };
        match filled {
            Filled::More => {}
            Filled::Finished => return Ok(()),
        }
        let now = server.local.clock.now();
        if stream.is_none() {
            stream = read_hello(server, now, &mut frames, peer, protocol)?;
        }
        let Some(stream) = &mut stream else { continue };
        out.clear();
        let kind = stream.handle_batch(server, now, &mut frames, &mut out)?;
        if !out.is_empty() {
            server.local.replicator.release_to(peer);
            send.write_all(&out)
                .await
                .map_err(|_closed| StreamError::Ended)?;
        }
        if std::mem::take(&mut stream.has_counted) {
            // The connection's task sends the replies meanwhile. Without them, the peer turns to another node.
            tokio::task::yield_now().await;
            let sent_at = server.local.clock.now();
            if sent_at.saturating_sub(now) > REPLACED_AFTER {
                let message = "a check or an adjustment may count twice: its response is late; this node \
                     stalled for over a second, so give it more CPU";
                server.local.backlog.record_loss(sent_at, message);
            }
        }
        match kind {
            StreamKind::Requests => {}
            StreamKind::Pull(digests) => {
                return server
                    .operator_state
                    .serve_pull(digests, send, frames)
                    .await;
            }
            StreamKind::Replication => {
                let (local, peer, boot) =
                    (Arc::clone(&server.local), peer.clone(), stream.caller.boot);
                // Replication runs on one thread, so that its events are ordered with the sending of updates.
                let serving = server.main_runtime.spawn(async move {
                    replication::serve_follower(&local, send, frames, &peer, boot).await
                });
                return serving.await.unwrap_or(Err(StreamError::Ended));
            }
        }
    }
}

fn read_hello(
    server: &PeerServer,
    now: Nanos,
    frames: &mut FrameReader,
    peer: &NodeId,
    protocol: Protocol,
) -> Result<Option<Stream>, StreamError> {
    let frame = frames.next().map_err(FramesError::from)?;
    let Some(frame) = frame else { return Ok(None) };
    let mut body = frame.body;
    match read_request(&mut body) {
        Ok(Request::Hello(hello)) => {
            check_hello(server, &hello, peer)?;
            Ok(Some(Stream::new(
                server,
                now,
                peer.clone(),
                &hello,
                protocol,
            )))
        }
        Ok(_) => Err(StreamError::Malformed(
            "the first frame is not a hello".to_owned(),
        )),
        Err(error) => Err(StreamError::Malformed(error.to_string())),
    }
}

fn check_hello(server: &PeerServer, hello: &Hello, peer: &NodeId) -> Result<(), StreamError> {
    if hello.node != peer.as_str() {
        return Err(StreamError::Refused(
            "the hello names another node than the certificate",
        ));
    }
    if hello.cluster != server.cluster.as_str() {
        return Err(StreamError::Refused("another cluster name"));
    }
    if hello.cluster_fingerprint != server.cluster_fingerprint {
        return Err(StreamError::Refused(
            "another hash key or slot count (cluster.toml differs)",
        ));
    }
    Ok(())
}

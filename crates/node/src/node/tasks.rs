//! The tasks of the data plane. Each holds the node weakly or ends with what feeds it, so that a node
//! that is dropped stops.

use std::sync::Arc;

use tokio::sync::mpsc;
use tollgate_wire::peer::Hello;

use super::{Node, maintenance, relay::Relay, router::Router};
use crate::{
    adjustments::Adjuster,
    link::Dialler,
    peer_server::{PeerServer, serve_peer},
    replication::Pump,
    transport::{NodeConnection, pacer::Pacer},
};

/// Starts them all.
pub(super) fn start(node: &Arc<Node>, seed: u64, peers: mpsc::Receiver<NodeConnection>) {
    let dialler = Dialler {
        replica: node.owner.clone(),
        transport: Arc::clone(&node.transport),
        pacer: Arc::new(Pacer::new(Arc::clone(&node.owner.activity))),
        hello: Hello {
            cluster: node.config.cluster.as_str().to_owned(),
            cluster_fingerprint: node.server.cluster_fingerprint,
            node: node.config.node.as_str().to_owned(),
            boot: node.owner.boot,
            link: 0,
        },
        seed,
        drain_timeout: node.config.timeouts.check_deadline,
    };
    let router = Router {
        owner: Arc::clone(&node.owner),
        switches: Arc::clone(&node.checker.switches),
        statuses: Arc::clone(&node.server.statuses),
        dialler,
        adjustments: Arc::clone(&node.adjuster.queue),
        routes: Arc::clone(&node.routes),
        links: 0,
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
    tokio::spawn(Pump::run_handoff_timer(Arc::downgrade(&node.pump)));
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

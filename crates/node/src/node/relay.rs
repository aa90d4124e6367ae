//! Relays the packets of other members' detours.
//!
//! A packet addressed `To` a member is forwarded to it, marked with its origin. A packet marked `From` an origin is for
//! this node, and is delivered to its socket.
//!
//! Packets go only to members, over authenticated connections, and take one relay at most.

use std::sync::Arc;

use quinn::RecvStream;
use tollgate_limit::NodeId;
use tollgate_wire::detour::{Hop, Relayed};

use super::Node;
use crate::{
    routes::RouteTable,
    transport::{
        DetourSocket, NodeConnection,
        frames::{Filled, FrameReader, FramesError, StreamError},
    },
};

/// Reads *tunnels*: the one-way streams on which peers send relayed packets.
#[derive(Clone, Debug)]
pub(super) struct Relay {
    routes: Arc<RouteTable>,
    socket: Arc<DetourSocket>,
}

impl Relay {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            routes: Arc::clone(&node.routes),
            socket: Arc::clone(&node.transport.socket),
        }
    }

    /// Serves an accepted peer connection until it ends.
    pub(super) async fn serve(self, peer: NodeConnection) {
        while let Ok(stream) = peer.connection.accept_uni().await {
            if let Err(error) = self.read(stream, &peer.node).await {
                error.close(&peer.connection, &peer.node);
            }
        }
    }

    async fn read(&self, stream: RecvStream, peer: &NodeId) -> Result<(), StreamError> {
        let mut frames = FrameReader::new(stream);
        while frames.fill().await? == Filled::More {
            while let Some(frame) = frames.next().map_err(FramesError::from)? {
                // A dropped packet needs no handling, because QUIC treats it as lost.
                self.route(Relayed::read(frame.body)?, peer);
            }
        }
        Ok(())
    }

    /// Delivers or forwards a packet. Returns `None` if it drops it, as for a non-member or a second relay.
    fn route(&self, relayed: Relayed<'_>, sender: &NodeId) -> Option<()> {
        let routes = self.routes.load();
        let (source, link_to_sender) = routes.peers().find(|(member, _)| member.node == *sender)?;
        match relayed.hop {
            Hop::From(origin) => self
                .socket
                .deliver(origin, relayed, link_to_sender.tunnel()),
            // This node's own path to that member is relayed too.
            Hop::To(address) if self.socket.detour_via(address).is_some() => return None,
            Hop::To(address) => {
                let (_, link) = routes
                    .peers()
                    .find(|(member, _)| member.address() == address)?;
                let hop = Hop::From(source.address());
                link.tunnel()?.send(Relayed { hop, ..relayed });
            }
        }
        Some(())
    }
}

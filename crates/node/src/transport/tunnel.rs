//! The sending end of a stream of relayed packets.

use quinn::Connection;
use tokio::sync::mpsc;
use tollgate_limit::NodeId;
use tollgate_wire::relay::{self, Relayed};

use super::peer_protocol;

/// The most packets that wait for one peer; further ones are dropped, as on a congested link.
const MAX_QUEUED: usize = 256;

/// Carries relayed packets to one peer, until its connection ends or the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Tunnel {
    pub(crate) peer: NodeId,
    pub(super) address: std::net::SocketAddr,
    frames: mpsc::Sender<Vec<u8>>,
}

impl Tunnel {
    /// Opens a tunnel on a dialled connection. Returns `None` if the peer is too old to relay.
    pub(crate) fn open(peer: NodeId, connection: Connection) -> Option<Self> {
        peer_protocol(&connection).filter(|protocol| protocol.supports(relay::VERSION))?;
        let address = connection.remote_address();
        let (frames, mut queued) = mpsc::channel::<Vec<u8>>(MAX_QUEUED);
        tokio::spawn(async move {
            let Ok(mut stream) = connection.open_uni().await else {
                return;
            };
            while let Some(frame) = queued.recv().await
                && stream.write_all(&frame).await.is_ok()
            {}
        });
        Some(Self {
            peer,
            address,
            frames,
        })
    }

    /// Queues a packet. Never calls into quinn, whose locks the caller may hold.
    pub(crate) fn send(&self, relayed: Relayed<'_>) {
        let mut frame = Vec::new();
        if relayed.put(&mut frame).is_ok() {
            drop(self.frames.try_send(frame));
        }
    }
}

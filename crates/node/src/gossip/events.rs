//! The inputs of the *control task*, which runs gossip: commands from its handle,
//! [`Control`](super::Control), and events from its own I/O tasks.

use std::{collections::BTreeSet, net::SocketAddr};

use bytes::Bytes;
use quinn::{ConnectionError, SendStream};
use tokio::sync::{mpsc, oneshot};
use tollgate_limit::NodeId;
use tollgate_wire::identity::Identity;

use super::list_transfer::{FetchError, MemberList};
use crate::{
    transport::{DialError, NodeConnection},
    view::ViewStamp,
};

#[derive(Debug)]
pub(super) enum Command {
    /// Fetch a member's list of members.
    FetchMemberList(NodeId),
    /// Rejoin under a new identity.
    Rejoin,
    /// Pass on a peer's identity that arrived outside gossip, on the connection for rate limit checks.
    Introduce(Box<Identity>),
    /// The counters that this node will own have arrived, for this view of the membership. If the view is still the
    /// latest, a joining node may become active.
    CountersReceived(ViewStamp),
    /// Enter the leaving phase.
    StartLeaving(oneshot::Sender<()>),
    /// Announce the departure and stop.
    Depart(oneshot::Sender<()>),
    /// Block the thread, to simulate a paused process.
    #[cfg(test)]
    Stall(std::time::Duration),
}

/// Identifies a gossip connection in the pool. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionId(pub(super) u64);

/// The connection on which an event occurred.
#[derive(Clone, Debug)]
pub(super) struct ConnectionRef {
    pub(super) id: ConnectionId,
    /// The node id in the remote certificate.
    pub(super) node: NodeId,
}

/// A peer's request for this node's member list.
#[derive(Debug)]
pub(super) struct MemberListRequest {
    pub(super) source: ConnectionRef,
    /// The hash of the requester's cluster settings.
    pub(super) fingerprint: u64,
    pub(super) response: SendStream,
}

#[derive(Debug)]
pub(super) enum Event {
    /// A dial that the pool started has ended.
    Dialled {
        node: NodeId,
        result: Result<NodeConnection, DialError>,
    },
    Packet {
        source: ConnectionRef,
        packet: Bytes,
    },
    MemberListRequest(MemberListRequest),
    Closed {
        source: ConnectionRef,
        error: ConnectionError,
    },
    /// A fetch for [`Command::FetchMemberList`] has ended.
    Fetched {
        node: NodeId,
        result: Result<MemberList, FetchError>,
    },
    /// A discovery round has taken a step.
    Discovery {
        round: u64,
        progress: RoundProgress,
    },
}

impl Event {
    /// Sends the event to the control task, waiting while its queue is full.
    pub(super) async fn send(self, events: &mpsc::Sender<Self>) {
        if events.send(self).await.is_err() {
            tracing::trace!("dropped an event: the control task has stopped");
        }
    }
}

/// The steps of a discovery round: the DNS lookups, one response for each dialled address, and the end.
#[derive(Debug)]
pub(super) enum RoundProgress {
    Resolved(Vec<Lookup>),
    Response {
        address: SocketAddr,
        result: Result<Box<MemberList>, FetchError>,
    },
    Done,
}

/// The result of looking up one name.
#[derive(Debug)]
pub(super) struct Lookup {
    /// The name's position among the configured seeds.
    pub(super) seed_index: usize,
    pub(super) result: Result<BTreeSet<SocketAddr>, String>,
}

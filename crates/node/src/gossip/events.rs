//! The inputs of the driver: commands from [`Control`](super::Control), and events from the driver's own I/O tasks.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use bytes::Bytes;
use quinn::{ConnectionError, SendStream};
use tokio::sync::{mpsc, oneshot};
use tollgate_limit::NodeId;
use tollgate_wire::identity::Identity;

use super::member_list::{FetchError, MemberList};
use crate::{
    transport::{DialError, NodeConnection},
    view::ViewStamp,
};

/// A request from [`Control`](super::Control).
#[derive(Debug)]
pub(super) enum Command {
    /// Fetch a member's list of members.
    Pull(NodeId),
    /// Rejoin under a new identity.
    Renew,
    /// Rejoin at another IP address.
    ChangeAddress(IpAddr),
    /// A peer's status named this identity.
    Introduce(Box<Identity>),
    /// The counters of this node's future slots have arrived, for this view.
    Warm(ViewStamp),
    /// Enter the leaving phase.
    Leave(oneshot::Sender<()>),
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
    /// The requester's cluster fingerprint.
    pub(super) fingerprint: u64,
    pub(super) response: SendStream,
}

/// A report from an I/O task.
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
    /// A connection has ended.
    Closed {
        source: ConnectionRef,
        error: ConnectionError,
    },
    /// A fetch for [`Command::Pull`] has ended.
    Fetched {
        node: NodeId,
        result: Result<MemberList, FetchError>,
    },
    /// A discovery round has taken a step.
    Discovery {
        round: u64,
        progress: Progress,
    },
}

impl Event {
    /// Sends the event to the driver, waiting while its queue is full.
    pub(super) async fn send(self, events: &mpsc::Sender<Self>) {
        if events.send(self).await.is_err() {
            tracing::trace!("dropped an event: the control task has stopped");
        }
    }
}

#[derive(Debug)]
pub(super) enum Progress {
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
    /// The index of the seed.
    pub(super) seed: usize,
    pub(super) result: Result<BTreeSet<SocketAddr>, String>,
}

//! The control plane: discovers members, detects failures with SWIM gossip and publishes the membership as a [`View`].
//!
//! One task, the `driver`, owns the gossip library (foca), the membership and the join procedure. The *data plane* (the
//! code that serves checks) reaches it through [`Control`]. Gossip packets are QUIC datagrams.
//!
//! A node is in one of three phases, and owns slots only while it is active:
//!
//! | Phase | The node | Until the data plane calls |
//! | --- | --- | --- |
//! | joining | fetches a member list, then its future slots' counters | [`Control::report_counters_received`] |
//! | active | decides the checks of its slots | [`Control::leave`] |
//! | leaving | hands its slots to their next owners | [`Control::depart`] |
//!
//! Invariants: a packet is accepted only if its sender matches the connection's certificate; no check waits for this
//! module; a node that was declared down or paused for too long owns no slots until it has joined again.

mod codec;
mod discovery;
mod driver;
mod identity;
mod isolation;
mod list_transfer;
mod pool;
mod publisher;
mod swim_intervals;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use quinn::{Connection, ConnectionError, SendStream};
use tokio::sync::{mpsc, oneshot};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

pub use self::identity::first_identity;
pub(crate) use self::{
    discovery::{DiscoverySnapshot, list},
    swim_intervals::DETECTION_BOUND,
};
use self::{
    driver::Driver,
    list_transfer::{FetchError, MemberList},
    publisher::Published,
};
use crate::{
    config::{NodeConfig, Surroundings},
    transport::{DialError, NodeConnection, Transport},
    view::{View, ViewStamp},
    watch,
};

/// The capacity of the command queue. A command that does not fit is dropped, unless its caller waits for it.
const COMMAND_QUEUE: usize = 1_024;
/// How long [`Control::leave`] and [`Control::depart`] wait.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The data plane's evidence about a peer's liveness, and a way to ask for more. A member that
/// still responds keeps its slots.
pub trait LastHeard: Send + Sync + 'static {
    /// When the data plane last received a response from `node`, on this node's clock.
    fn last_heard(&self, node: &NodeId) -> Option<Nanos>;

    /// Asks the data plane to ping a node that gossip suspects.
    fn probe(&self, _node: &NodeId) {}

    /// Reports that `node` has not acknowledged a direct probe in time. Gossip does not suspect it yet.
    fn handle_missed_probe(&self, _node: &NodeId) {}

    /// How long `node` has left requests unanswered: zero if it responds, `None` if there is no link to it.
    fn silence(&self, _node: &NodeId) -> Option<Nanos> {
        None
    }

    /// Whether any peer has left a request unanswered for longer than its distance explains.
    fn has_silent_peer(&self) -> bool {
        false
    }

    /// The time to add to failure detection timeouts because the data plane, which also carries
    /// gossip's packets, is running late.
    fn slack(&self) -> Nanos {
        Nanos::ZERO
    }
}

impl<F: Fn(&NodeId) -> Option<Nanos> + Send + Sync + 'static> LastHeard for F {
    fn last_heard(&self, node: &NodeId) -> Option<Nanos> {
        self(node)
    }
}

/// The inputs of [`Control::start`].
pub struct ControlStart<'a> {
    /// The node's settings.
    pub config: &'a NodeConfig,
    /// This node, from [`first_identity`].
    pub identity: Identity,
    /// The QUIC endpoint.
    pub transport: Arc<Transport>,
    /// Accepted gossip connections.
    pub accepted: mpsc::Receiver<NodeConnection>,
    /// The clock, the random seed, the DNS resolver, and where placements are computed.
    pub surroundings: &'a Surroundings,
    /// The data plane's evidence about peers.
    pub last_heard: Arc<dyn LastHeard>,
}

impl std::fmt::Debug for ControlStart<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlStart")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// A handle to the control task. When the last one is dropped, the task stops without notifying its peers.
#[derive(Clone, Debug)]
pub struct Control {
    published: Published,
    commands: mpsc::Sender<Command>,
    /// A change of address is requested only once, so it bypasses the command queue, which could drop it.
    new_ip: watch::Sender<IpAddr>,
}

/// Passes the identities and connections of the data plane's peers to the control task, without keeping that task alive.
#[derive(Clone, Debug)]
pub(crate) struct Introductions(mpsc::WeakSender<Command>);

impl Introductions {
    /// Lets gossip use a connection of the data plane. This is never dropped, because the peer may send gossip on it.
    pub(crate) fn share(&self, node: NodeId, connection: Connection, kind: ConnectionKind) {
        if let Some(commands) = self.0.upgrade() {
            let command = Command::Share(NodeConnection { connection, node }, kind);
            tokio::spawn(async move { drop(commands.send(command).await) });
        }
    }

    /// Drops the identity if the command queue is full. Gossip then delivers it later.
    pub(crate) fn send(&self, identity: Identity) {
        if let Some(commands) = self.0.upgrade() {
            drop(commands.try_send(Command::Introduce(Box::new(identity))));
        }
    }
}

impl Control {
    /// Starts the control task, on the current runtime.
    pub fn start(start: ControlStart<'_>) -> Self {
        Self::start_with(start, None, false)
    }

    /// As [`start`](Self::start). `dns_ttl` is the maximum age of a cached DNS answer for the seeds' names.
    /// A node that `was_active` at this place does not wait for such answers to expire.
    pub(crate) fn start_with(
        start: ControlStart<'_>,
        dns_ttl: Option<Duration>,
        was_active: bool,
    ) -> Self {
        let tasks = start.transport.activity.tasks.clone();
        let (commands_tx, commands) = mpsc::channel(COMMAND_QUEUE);
        let new_ip = watch::Sender::new(start.identity.address().ip());
        let dns_ttl = dns_ttl.map(Nanos::from);
        let (mut driver, published) = Driver::new(start, dns_ttl, commands, new_ip.subscribe());
        if was_active {
            driver.skip_dns_wait();
        }
        tokio::spawn(tasks.watch("membership", driver.run()));
        Self {
            published,
            commands: commands_tx,
            new_ip,
        }
    }

    /// The cluster as this node sees it now.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.published.current_view.load_full()
    }

    /// The shared cell that holds the current view, for callers that read it on every check.
    #[must_use]
    pub fn views(&self) -> Arc<ArcSwap<View>> {
        self.published.current_view.clone()
    }

    /// Subscribes to new views. A slow receiver may skip views, but always gets the latest.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Arc<View>> {
        self.published.view_updates.clone()
    }

    /// Completes with the cause if this node can never join the cluster that it has found, and so must stop.
    pub async fn join_failure(&self) -> String {
        let mut failures = self.published.join_failure.subscribe();
        // `self` holds the sender, so the channel stays open.
        let failure = failures.wait_for(Option::is_some).await;
        failure.ok().flatten().unwrap_or_default()
    }

    /// The result of the latest discovery round.
    pub(crate) fn discovery(&self) -> Arc<DiscoverySnapshot> {
        self.published.discovery.load_full()
    }

    /// The shared cell that holds that result.
    pub(crate) fn discoveries(&self) -> Arc<ArcSwap<DiscoverySnapshot>> {
        Arc::clone(&self.published.discovery)
    }

    pub(crate) fn introductions(&self) -> Introductions {
        Introductions(self.commands.downgrade())
    }

    /// Rejoins at another IP address, on which the node's socket must already receive.
    pub fn change_address(&self, ip: IpAddr) {
        self.new_ip.send_replace(ip);
    }

    /// Fetches the member list of a peer whose view differs from this node's, unless that fetch is already running.
    pub fn fetch_member_list(&self, from: &NodeId) {
        self.command(Command::FetchMemberList(from.clone()));
    }

    /// Rejoins under a new identity, for example after the process was paused. The node is in the joining phase
    /// until it has found the members and received its counters.
    pub fn rejoin(&self) {
        self.command(Command::Rejoin);
    }

    /// Reports that this node has received the counters of its future slots, as computed from the members in `view`.
    /// The report lets a joining node become active, but only if `view` is still the latest view.
    pub fn report_counters_received(&self, view: &View) {
        self.command(Command::CountersReceived(ViewStamp::of(view)));
    }

    /// The first step of a shutdown: enters the leaving phase, in which this node hands off its slots. Returns when the
    /// view shows it. Failure detection continues until [`Control::depart`].
    pub async fn leave(&self) {
        self.command_and_wait(Command::StartLeaving).await;
    }

    /// The last step of a shutdown: announces this node's departure and stops the control task. Waits at most
    /// [`LEAVE_TIMEOUT`].
    pub async fn depart(&self) {
        self.command_and_wait(Command::Depart).await;
    }

    fn command(&self, command: Command) {
        if let Err(error) = self.commands.try_send(command) {
            tracing::debug!(%error, "dropped a command for the control task");
        }
    }

    /// Sends a command with a channel on which the control task signals its completion, and waits for that signal.
    async fn command_and_wait(&self, command: fn(oneshot::Sender<()>) -> Command) {
        let (done, completed) = oneshot::channel();
        if self.commands.send(command(done)).await.is_err() {
            return;
        }
        if tokio::time::timeout(LEAVE_TIMEOUT, completed)
            .await
            .is_err()
        {
            tracing::warn!("a command for the control task timed out");
        }
    }
}

/// An input of the control task from its handle, [`Control`].
#[derive(Debug)]
enum Command {
    FetchMemberList(NodeId),
    /// Rejoin under a new identity.
    Rejoin,
    /// Pass on a peer's identity that arrived outside gossip, on the connection for rate limit checks.
    Introduce(Box<Identity>),
    Share(NodeConnection, ConnectionKind),
    /// The counters that this node will own have arrived, for this view of the membership. If the view is still the
    /// latest, a joining node may become active.
    CountersReceived(ViewStamp),
    StartLeaving(oneshot::Sender<()>),
    /// Announce the departure and stop.
    Depart(oneshot::Sender<()>),
    /// Suspend the control task, to simulate a paused process.
    #[cfg(test)]
    Stall(Duration),
}

/// The origin of a connection that carries gossip. The data plane renews and closes those of its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionKind {
    /// It exists only for gossip.
    Dedicated,
    /// This node's link to the peer. Gossip uses it only once the peer has sent on it.
    DialledLink,
    /// The peer's link to this node. The streams that the peer opens belong to the data plane.
    AcceptedLink,
}

/// Identifies a gossip connection in the pool. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionId(u64);

/// The connection on which an event occurred.
#[derive(Clone, Debug)]
struct ConnectionRef {
    id: ConnectionId,
    /// The node id in the remote certificate.
    node: NodeId,
}

#[derive(Debug)]
struct MemberListRequest {
    source: ConnectionRef,
    /// The hash of the requester's cluster settings.
    fingerprint: u64,
    response: SendStream,
}

/// An input of the control task from its own I/O tasks.
#[derive(Debug)]
enum Event {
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
    async fn send(self, events: &mpsc::Sender<Self>) {
        if events.send(self).await.is_err() {
            tracing::trace!("dropped an event: the control task has stopped");
        }
    }
}

/// The steps of a discovery round: the DNS lookups, one response for each dialled address, and the end.
#[derive(Debug)]
enum RoundProgress {
    Resolved(Vec<Lookup>),
    Response {
        address: SocketAddr,
        result: Result<Box<MemberList>, FetchError>,
    },
    Done,
}

/// The result of looking up one name.
#[derive(Debug)]
struct Lookup {
    /// The name's position among the configured seeds.
    seed_index: usize,
    result: Result<BTreeSet<SocketAddr>, String>,
}

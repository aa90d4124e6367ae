//! A UDP socket that can also reach an unresponsive peer through a third node: a detour.
//!
//! Say the path between this node A and its peer B is broken, and both still reach C. A then sends each packet for B
//! twice: directly, and through its [`Tunnel`] (a QUIC stream) to C, which relays the packet to B. QUIC discards any
//! duplicates, so checks, replication, handoffs and gossip need no logic of their own for detours.
//!
//! Each relayed packet says whether its sender hears the recipient directly. Once both sides do, nothing extends the
//! detour, and it expires.
//!
//! Neither A nor B is declared down, because the others reach both. As a key's owner and standby, they would each
//! decide by themselves. Relaying only their checks is not enough, because replication, refunds and handoffs use the
//! same link.
//!
//! C cannot read the packets. Checks do not wait for a detour, so it does not delay the failover after a real crash,
//! and both nodes may decide until it starts. It doubles the round trip, and the timeouts follow. A detour passes
//! through one member only, and a node has at most eight, to limit the extra load on an overloaded cluster.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, Connection, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::sync::mpsc;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::detour::{Hop, Relayed};

use crate::clock::{Clock as _, TokioClock};

/// The most peers with a detour. Relaying triples their traffic, which an overloaded cluster cannot afford.
const MAX_DETOURS: usize = 8;
/// The most relayed packets that wait to be read; further ones are dropped.
const MAX_INBOX: usize = 1_024;
/// How long a detour lasts after it was started or last extended.
const LIFETIME: Nanos = Nanos::from_millis(3_000);
/// How long a direct packet proves that the direct path works: longer than the time between pings.
const DIRECT_FOR: Nanos = Nanos::from_millis(1_600);

/// The socket under the QUIC endpoint.
#[derive(Debug)]
pub(crate) struct DetourSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    clock: TokioClock,
    /// False while `state` is empty, so that a healthy node takes no lock.
    in_use: AtomicBool,
    state: Mutex<State>,
    /// Wakes QUIC's receive task when a relayed packet arrives.
    reader: AtomicWaker,
}

#[derive(Debug, Default)]
struct State {
    /// By the [`canonical`] address of the unresponsive peer.
    detours: BTreeMap<SocketAddr, Detour>,
    inbox: VecDeque<Arrival>,
}

#[derive(Debug)]
struct Detour {
    /// Leads to the third node, which relays the packets.
    via: Tunnel,
    expires: Nanos,
    /// Until this time, the direct path from the peer counts as working.
    direct_until: Nanos,
    /// Whether the direct path was broken when the peer's last relayed packet arrived.
    is_needed: bool,
}

impl Detour {
    fn hears_peer_directly(&self, now: Nanos) -> bool {
        now < self.direct_until
    }
}

/// A relayed packet that QUIC has yet to read.
#[derive(Debug)]
struct Arrival {
    from: SocketAddr,
    packet: Vec<u8>,
}

impl DetourSocket {
    pub(super) fn new(inner: Arc<dyn AsyncUdpSocket>, clock: TokioClock) -> io::Result<Self> {
        Ok(Self {
            is_ipv6: inner.local_addr()?.is_ipv6(),
            inner,
            clock,
            in_use: AtomicBool::new(false),
            state: Mutex::default(),
            reader: AtomicWaker::new(),
        })
    }

    /// Starts or extends a detour to `peer`, unless too many other peers have one.
    pub(crate) fn start_detour(&self, now: Nanos, peer: SocketAddr, via: Tunnel) {
        let mut state = self.state.lock();
        let previous = state.detours.remove(&canonical(peer));
        if state.detours.len() < MAX_DETOURS {
            let detour = Detour {
                via,
                expires: now.saturating_add(LIFETIME),
                is_needed: previous.as_ref().is_some_and(|previous| previous.is_needed),
                direct_until: previous.map_or(Nanos::ZERO, |previous| previous.direct_until),
            };
            state.detours.insert(canonical(peer), detour);
            self.in_use.store(true, Ordering::Release);
        }
    }

    /// Hands QUIC a packet that the peer at `from` has sent through a third node. If the direct path is broken in
    /// either direction, also starts or extends a detour back to the peer through `via`, the tunnel to that third node.
    pub(crate) fn deliver(&self, from: SocketAddr, relayed: Relayed<'_>, via: Option<Tunnel>) {
        let now = self.clock.now();
        let mut state = self.state.lock();
        let is_direct_path_broken = match state.detours.get_mut(&canonical(from)) {
            Some(detour) => {
                detour.is_needed = !relayed.hears_directly || !detour.hears_peer_directly(now);
                detour.is_needed
            }
            // Direct packets are tracked only for a peer that has a detour.
            None => !relayed.hears_directly,
        };
        if state.inbox.len() < MAX_INBOX {
            let packet = relayed.packet.to_vec();
            state.inbox.push_back(Arrival { from, packet });
            self.in_use.store(true, Ordering::Release);
        }
        drop(state);
        if is_direct_path_broken && let Some(via) = via {
            self.start_detour(now, from, via);
        }
        self.reader.wake();
    }

    /// The node that relays packets to `peer`, if that has a detour.
    pub(crate) fn detour_via(&self, peer: SocketAddr) -> Option<NodeId> {
        if !self.in_use.load(Ordering::Acquire) {
            return None;
        }
        let state = self.state.lock();
        let detour = state.detours.get(&canonical(peer))?;
        Some(detour.via.remote_node.clone())
    }

    /// As [`Self::detour_via`], but only if the peer responds through the detour while the direct path fails. A peer
    /// that has crashed or paused gets a detour too.
    pub(crate) fn needed_detour_via(&self, peer: SocketAddr) -> Option<NodeId> {
        let state = self.state.lock();
        let detour = state.detours.get(&canonical(peer))?;
        detour.is_needed.then(|| detour.via.remote_node.clone())
    }

    pub(crate) fn expire(&self, now: Nanos) {
        let mut state = self.state.lock();
        state.detours.retain(|_, detour| now < detour.expires);
        let in_use = !state.detours.is_empty() || !state.inbox.is_empty();
        self.in_use.store(in_use, Ordering::Release);
    }

    /// Sends a copy of each packet through the detour to its destination, if there is one.
    fn send_through_tunnel(&self, transmit: &Transmit<'_>) {
        let peer = canonical(transmit.destination);
        let state = self.state.lock();
        let Some(detour) = state.detours.get(&peer) else {
            return;
        };
        // Tunnels must not nest: two that carried each other would loop.
        let third_node = canonical(detour.via.remote_address);
        if state.detours.contains_key(&third_node) {
            return;
        }
        let hears_directly = detour.hears_peer_directly(self.clock.now());
        let packet_size = transmit.segment_size.unwrap_or(usize::MAX);
        for packet in transmit.contents.chunks(packet_size) {
            detour.via.send(Relayed {
                hop: Hop::To(peer),
                hears_directly,
                packet,
            });
        }
    }

    /// Notes that the senders of these packets reach this node directly.
    fn record_direct_packets<'a>(&self, packets: impl Iterator<Item = &'a RecvMeta>) {
        let mut state = self.state.lock();
        for packet in packets {
            if let Some(detour) = state.detours.get_mut(&canonical(packet.addr)) {
                detour.direct_until = self.clock.now().saturating_add(DIRECT_FOR);
            }
        }
    }

    /// Moves the oldest relayed packet into `buffer`, as if it had come directly from its sender.
    fn receive_relayed(&self, buffer: &mut [u8]) -> Option<RecvMeta> {
        let Arrival { mut from, packet } = self.state.lock().inbox.pop_front()?;
        // On a dual-stack socket, QUIC knows an IPv4 peer by its IPv4-mapped address.
        if self.is_ipv6
            && let SocketAddr::V4(address) = from
        {
            from.set_ip(address.ip().to_ipv6_mapped().into());
        }
        let len = packet.len().min(buffer.len());
        buffer[..len].copy_from_slice(&packet[..len]);
        Some(RecvMeta {
            addr: from,
            len,
            stride: len,
            ..RecvMeta::default()
        })
    }
}

impl AsyncUdpSocket for DetourSocket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)?;
        if self.in_use.load(Ordering::Acquire) {
            self.send_through_tunnel(transmit);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.reader.register(context.waker());
        if !self.in_use.load(Ordering::Acquire) {
            return self.inner.poll_recv(context, buffers, metas);
        }
        if let Some(buffer) = buffers.first_mut()
            && let Some(meta) = metas.first_mut()
            && let Some(relayed) = self.receive_relayed(buffer)
        {
            *meta = relayed;
            return Poll::Ready(Ok(1));
        }
        let received = std::task::ready!(self.inner.poll_recv(context, buffers, metas))?;
        self.record_direct_packets(metas.iter().take(received));
        Poll::Ready(Ok(received))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// Converts an IPv4-mapped address, as a dual-stack socket reports it, to IPv4, so that each peer has one map key.
const fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// The most packets that wait in one tunnel; further ones are dropped, as on a congested link.
const MAX_QUEUED: usize = 256;

/// A QUIC stream that carries relayed packets to one node, until its connection ends or the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Tunnel {
    remote_node: NodeId,
    remote_address: SocketAddr,
    frames: mpsc::Sender<Vec<u8>>,
}

impl Tunnel {
    /// Opens a tunnel on a dialled connection.
    pub(crate) fn open(remote_node: NodeId, connection: Connection) -> Self {
        let remote_address = connection.remote_address();
        let (frames, mut queued) = mpsc::channel::<Vec<u8>>(MAX_QUEUED);
        crate::task::spawn_boxed(async move {
            let Ok(mut stream) = connection.open_uni().await else {
                return;
            };
            while let Some(frame) = queued.recv().await {
                if stream.write_all(&frame).await.is_err() {
                    return;
                }
            }
        });
        Self {
            remote_node,
            remote_address,
            frames,
        }
    }

    /// Queues a packet. Never calls into quinn, whose locks the caller may hold.
    pub(crate) fn send(&self, relayed: Relayed<'_>) {
        let mut frame = Vec::new();
        if relayed.put(&mut frame).is_ok() {
            drop(self.frames.try_send(frame));
        }
    }
}

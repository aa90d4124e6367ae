//! A UDP socket that can also reach an unresponsive peer through a third node: a *detour*.
//!
//! While a peer has a detour, its packets are sent both directly and through a [`Tunnel`] (a QUIC stream to the third
//! node), and QUIC discards the duplicates. Checks, replication, handoffs and gossip therefore need no relay logic of
//! their own. Once packets arrive directly in both directions, nothing extends the detour, and it expires.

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
use tollgate_wire::relay::{self, Hop, Relayed};

use super::peer_protocol;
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
    reader: AtomicWaker,
}

#[derive(Debug, Default)]
struct State {
    detours: BTreeMap<SocketAddr, Detour>,
    inbox: VecDeque<Arrival>,
}

#[derive(Debug)]
struct Detour {
    tunnel: Tunnel,
    expires: Nanos,
    /// Until this time, the direct path from the peer counts as working.
    direct_until: Nanos,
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

    /// Starts or extends a detour to the peer at `to`.
    pub(crate) fn start_detour(&self, now: Nanos, to: SocketAddr, tunnel: Tunnel) {
        let mut state = self.state.lock();
        let known = state.detours.remove(&canonical(to));
        if state.detours.len() < MAX_DETOURS {
            let detour = Detour {
                tunnel,
                expires: now.saturating_add(LIFETIME),
                direct_until: known.map_or(Nanos::ZERO, |known| known.direct_until),
            };
            state.detours.insert(canonical(to), detour);
            self.in_use.store(true, Ordering::Release);
        }
    }

    /// Hands QUIC a relayed packet from the peer at `from`; `back` leads to the relaying node.
    /// Starts or extends a detour through `back` if the direct path is broken in either direction.
    pub(crate) fn deliver(&self, from: SocketAddr, relayed: Relayed<'_>, back: Option<Tunnel>) {
        let now = self.clock.now();
        let mut state = self.state.lock();
        let detour = state.detours.get(&canonical(from));
        let peer_hears_this_node = relayed.hears_directly;
        // Direct packets are tracked only for a peer that has a detour.
        let this_node_hears_peer = detour.is_none_or(|it| now < it.direct_until);
        let is_broken = !peer_hears_this_node || !this_node_hears_peer;
        if state.inbox.len() < MAX_INBOX {
            let packet = relayed.packet.to_vec();
            state.inbox.push_back(Arrival { from, packet });
            self.in_use.store(true, Ordering::Release);
        }
        drop(state);
        if let Some(back) = back.filter(|_| is_broken) {
            self.start_detour(now, from, back);
        }
        self.reader.wake();
    }

    /// The node that relays packets to the peer at `to`.
    pub(crate) fn detour_via(&self, to: SocketAddr) -> Option<NodeId> {
        self.in_use.load(Ordering::Acquire).then_some(())?;
        Some(
            self.state
                .lock()
                .detours
                .get(&canonical(to))?
                .tunnel
                .peer
                .clone(),
        )
    }

    pub(crate) fn expire(&self, now: Nanos) {
        let mut state = self.state.lock();
        state.detours.retain(|_, detour| now < detour.expires);
        let in_use = !state.detours.is_empty() || !state.inbox.is_empty();
        self.in_use.store(in_use, Ordering::Release);
    }

    fn send_through_tunnel(&self, transmit: &Transmit<'_>) {
        let to = canonical(transmit.destination);
        let state = self.state.lock();
        let Some(detour) = state.detours.get(&to) else {
            return;
        };
        // Tunnels must not nest: two that carried each other would loop.
        if state
            .detours
            .contains_key(&canonical(detour.tunnel.address))
        {
            return;
        }
        let this_node_hears_peer = self.clock.now() < detour.direct_until;
        let size = transmit.segment_size.unwrap_or(usize::MAX);
        for packet in transmit.contents.chunks(size) {
            detour.tunnel.send(Relayed {
                hop: Hop::To(to),
                hears_directly: this_node_hears_peer,
                packet,
            });
        }
    }

    fn receive_relayed(&self, buffer: &mut [u8]) -> Option<RecvMeta> {
        let Arrival { mut from, packet } = self.state.lock().inbox.pop_front()?;
        if let (true, SocketAddr::V4(address)) = (self.is_ipv6, from) {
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
        if let ([buffer, ..], [meta, ..]) = (&mut *buffers, &mut *metas)
            && let Some(relayed) = self.receive_relayed(buffer)
        {
            *meta = relayed;
            return Poll::Ready(Ok(1));
        }
        let received = std::task::ready!(self.inner.poll_recv(context, buffers, metas))?;
        let mut state = self.state.lock();
        for meta in metas.iter().take(received) {
            if let Some(detour) = state.detours.get_mut(&canonical(meta.addr)) {
                detour.direct_until = self.clock.now().saturating_add(DIRECT_FOR);
            }
        }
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

/// The most packets that wait for one peer; further ones are dropped, as on a congested link.
const MAX_QUEUED: usize = 256;

/// Carries relayed packets to one peer, until its connection ends or the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Tunnel {
    pub(crate) peer: NodeId,
    pub(super) address: SocketAddr,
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

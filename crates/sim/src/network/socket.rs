//! quinn's UDP socket on the simulated network. It is always writable and sends one datagram at a time.

use std::{
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};

use super::{
    Network,
    fabric::{Outgoing, SocketId},
};

/// A socket of a [`Network`]. Dropping it releases its address.
pub struct SimSocket {
    network: Network,
    id: SocketId,
}

impl SimSocket {
    pub(super) const fn new(network: Network, id: SocketId) -> Self {
        Self { network, id }
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let whole = transmit.contents.len().max(1);
        for contents in transmit
            .contents
            .chunks(transmit.segment_size.unwrap_or(whole))
        {
            self.network.send(Outgoing {
                id: self.id,
                to: transmit.destination,
                ecn: transmit.ecn,
                contents,
            });
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [io::IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let now = self.network.now();
        let mut fabric = self.network.shared.fabric.lock();
        let mut received = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas) {
            let Some(arrived) = fabric.receive(now, self.id, context.waker()) else {
                break;
            };
            // A datagram longer than the buffer is truncated, as on a real socket.
            let length = arrived.contents.len().min(buffer.len());
            buffer[..length].copy_from_slice(&arrived.contents[..length]);
            *meta = RecvMeta {
                addr: arrived.from,
                len: length,
                stride: length,
                ecn: arrived.ecn,
                dst_ip: Some(self.id.address.ip()),
            };
            received += 1;
        }
        if received == 0 {
            Poll::Pending
        } else {
            Poll::Ready(Ok(received))
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.id.address)
    }

    fn max_transmit_segments(&self) -> usize {
        1
    }

    fn max_receive_segments(&self) -> usize {
        1
    }

    /// Returning false enables quinn's path MTU discovery.
    fn may_fragment(&self) -> bool {
        false
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.network.shared.fabric.lock().remove(self.id);
    }
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimSocket")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

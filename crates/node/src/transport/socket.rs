//! Builds a production node's [`Surroundings`], binds the UDP socket, and pins quinn's tasks to one runtime.
//!
//! The socket has large buffers: the kernel's default would drop a burst that arrives while the process is descheduled.

use std::{
    future::Future,
    io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use socket2::{Domain, Protocol, Socket, Type};
use thiserror::Error;
use tokio::runtime::Handle;

use crate::{
    clock::TokioClock,
    config::{BlockingHost, Surroundings},
    seeds::SystemResolver,
};

/// The buffer size requested for each direction. The kernel may grant less.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// The socket could not be bound, because the address is in use or not local.
#[derive(Debug, Error)]
#[error("cannot bind the UDP address {address}")]
pub struct BindError {
    /// The address.
    pub address: SocketAddr,
    /// The operating system's error.
    #[source]
    pub source: io::Error,
}

impl Surroundings {
    /// The production environment: the system's clock and resolver, and a UDP socket bound to `address`. Must
    /// be called in a tokio runtime with I/O and time enabled. `seed` seeds the random number generators.
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or not local.
    pub fn system(address: SocketAddr, seed: u64) -> Result<Self, BindError> {
        Ok(Self {
            clock: TokioClock::system(),
            socket: bind(address)?,
            runtime: Arc::new(TokioRuntime),
            seed,
            blocking: BlockingHost::OwnThread,
            resolver: Arc::new(SystemResolver),
            spans: None,
        })
    }
}

/// Binds a UDP socket with large buffers. An IPv6 wildcard also accepts IPv4. Requires a tokio runtime with I/O.
///
/// # Errors
/// [`BindError`] if the address is in use or not local.
pub fn bind(address: SocketAddr) -> Result<Arc<dyn AsyncUdpSocket>, BindError> {
    bind_socket(address)
        .and_then(|socket| TokioRuntime.wrap_udp_socket(socket.into()))
        .map_err(|source| BindError { address, source })
}

fn bind_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    for sized in [
        socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES),
        socket.set_send_buffer_size(SOCKET_BUFFER_BYTES),
    ] {
        if let Err(error) = sized {
            tracing::debug!(%error, "cannot enlarge the socket buffers");
        }
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Spawns quinn's tasks on the runtime in which this value was created, whichever thread dials. The main thread
/// dials too, and the workers must serve its connections.
#[derive(Debug)]
pub(super) struct PinnedRuntime {
    inner: Arc<dyn Runtime>,
    home: Handle,
}

impl PinnedRuntime {
    pub(super) fn new(inner: Arc<dyn Runtime>) -> Self {
        Self {
            inner,
            home: Handle::current(),
        }
    }
}

impl Runtime for PinnedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(ExactTimer {
            runtime: Arc::clone(&self.inner),
            timer: self.inner.new_timer(at),
        })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let _home = self.home.enter();
        self.inner.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.inner.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }
}

/// A timer that wakes its thread only at its latest deadline.
///
/// tokio postpones a timer lazily, and still wakes at the earlier time. quinn postpones its timer whenever a packet is
/// acknowledged, so each packet would cost a wakeup.
#[derive(Debug)]
struct ExactTimer {
    runtime: Arc<dyn Runtime>,
    timer: Pin<Box<dyn AsyncTimer>>,
}

impl AsyncTimer for ExactTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.timer = self.runtime.new_timer(at);
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.timer.as_mut().poll(context)
    }
}

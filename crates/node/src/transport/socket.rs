//! The production socket.
//!
//! Must run in a tokio runtime with I/O. Large buffers: a burst that arrives while this process is not
//! scheduled would be dropped by the kernel's default.

use std::{
    future::Future,
    io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    time::Instant,
};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use socket2::{Domain, Protocol, Socket, Type};
use thiserror::Error;
use tokio::runtime::Handle;

use crate::{
    clock::TokioClock,
    config::{ControlHost, Surroundings},
    seeds::SystemResolver,
};

/// What is asked of the kernel for each direction; it may give less.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// A socket that could not be bound: the operator's fault, or the address is taken.
#[derive(Debug, Error)]
#[error("cannot bind the UDP address {address}")]
pub struct BindError {
    /// The address.
    pub address: SocketAddr,
    /// What the system says.
    #[source]
    pub source: io::Error,
}

impl Surroundings {
    /// Those of production: the system's clock and resolver, a UDP socket of `address`. Must be called
    /// in a tokio runtime with I/O and time.
    ///
    /// # Errors
    /// [`BindError`] if the address is taken or not this machine's.
    pub fn system(address: SocketAddr, seed: u64) -> Result<Self, BindError> {
        Ok(Self {
            clock: TokioClock::system(),
            socket: bind(address)?,
            runtime: Arc::new(TokioRuntime),
            seed,
            control: ControlHost::OwnThread,
            resolver: Arc::new(SystemResolver),
            spans: None,
        })
    }
}

/// Binds a UDP socket with large buffers. An IPv6 wildcard takes IPv4 too.
///
/// # Errors
/// [`BindError`] if the address is taken or not this machine's.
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
            tracing::debug!(%error, "the kernel gives no larger socket buffers");
        }
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// A runtime that spawns where it was made.
#[derive(Debug)]
pub(super) struct Pinned {
    inner: Arc<dyn Runtime>,
    home: Handle,
}

impl Pinned {
    /// Spawns on the current runtime from now on.
    pub(super) fn new(inner: Arc<dyn Runtime>) -> Self {
        Self {
            inner,
            home: Handle::current(),
        }
    }
}

impl Runtime for Pinned {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.inner.new_timer(at)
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

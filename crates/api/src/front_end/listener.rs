//! Sources of connections, and where each connection comes from.

use std::{
    io, iter,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
};
use tracing::debug;

/// A source of connections.
pub trait Listener: Sized + Send + 'static {
    /// One connection.
    type Stream: ByteStream;

    /// Waits for the next connection. Errors are logged and the call is repeated. Must be cancel safe.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, Origin)>> + Send;

    /// Stops listening and yields the connections that were established but not yet accepted, which would
    /// otherwise be reset.
    fn into_backlog(self) -> impl Iterator<Item = (Self::Stream, Origin)> {
        iter::empty()
    }
}

/// A bidirectional stream of bytes.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> ByteStream for S {}

/// Where a connection comes from. Front ends base their trust on this and never inspect the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Who can connect to the listener.
    pub reach: Reach,
    /// The client's address, if it has one.
    pub peer: Option<IpAddr>,
    /// The address that the client connected to. `None` on a loopback listener, and over HTTP/3.
    local: Option<IpAddr>,
    /// Whether the client came through a unix socket, which no web page can reach.
    pub is_unix_socket: bool,
}

impl Origin {
    /// The origin of every connection to a unix socket.
    pub const UNIX_SOCKET: Self = Self {
        reach: Reach::Loopback,
        peer: Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        local: None,
        is_unix_socket: true,
    };

    /// The origin of a connection from `peer`.
    #[must_use]
    pub const fn new(reach: Reach, peer: Option<IpAddr>) -> Self {
        Self {
            reach,
            peer,
            local: None,
            is_unix_socket: false,
        }
    }

    /// Whether the client connected to a loopback address. Its own address does not tell, because a mesh's proxy
    /// passes remote calls on from 127.0.0.6.
    pub(crate) fn is_to_loopback(self) -> bool {
        self.reach == Reach::Loopback
            || self.local.is_some_and(|it| it.to_canonical().is_loopback())
    }

    /// Whether the client runs on the node's host.
    pub(crate) fn is_same_host(self) -> bool {
        self.is_to_loopback() || (self.local.is_some() && self.local == self.peer)
    }
}

/// Who can connect to a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Only this machine.
    Loopback,
    /// Other machines too.
    Network,
}

/// A TCP listener, whose [`Reach`] follows from the address that it is bound to.
#[derive(Debug)]
pub struct Tcp {
    listener: TcpListener,
    reach: Reach,
}

impl Tcp {
    /// Wraps a bound listener.
    ///
    /// # Errors
    /// If its local address cannot be read.
    pub fn new(listener: TcpListener) -> io::Result<Self> {
        let reach = if listener.local_addr()?.ip().to_canonical().is_loopback() {
            Reach::Loopback
        } else {
            Reach::Network
        };
        Ok(Self { listener, reach })
    }
}

impl Listener for Tcp {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, Origin)> {
        let (stream, peer) = self.listener.accept().await?;
        Ok(prepare(stream, peer, self.reach))
    }

    fn into_backlog(self) -> impl Iterator<Item = (TcpStream, Origin)> {
        // Ask the kernel directly: the runtime may not have seen these connections yet.
        let listener = self.listener.into_std().ok();
        iter::from_fn(move || {
            let (stream, peer) = listener.as_ref()?.accept().ok()?;
            stream.set_nonblocking(true).ok()?;
            Some(prepare(TcpStream::from_std(stream).ok()?, peer, self.reach))
        })
    }
}

fn prepare(stream: TcpStream, peer: SocketAddr, reach: Reach) -> (TcpStream, Origin) {
    // Front ends batch their writes themselves.
    if let Err(error) = stream.set_nodelay(true) {
        debug!(%error, "cannot set TCP_NODELAY");
    }
    let mut origin = Origin::new(reach, Some(peer.ip()));
    if reach == Reach::Network {
        origin.local = stream.local_addr().ok().map(|address| address.ip());
    }
    (stream, origin)
}

/// A unix socket listener. Its clients count as 127.0.0.1.
#[derive(Debug)]
pub struct Unix(UnixListener);

impl Unix {
    /// Wraps a bound listener.
    #[must_use]
    pub const fn new(listener: UnixListener) -> Self {
        Self(listener)
    }
}

impl Listener for Unix {
    type Stream = UnixStream;

    async fn accept(&mut self) -> io::Result<(UnixStream, Origin)> {
        let (stream, _) = self.0.accept().await?;
        Ok((stream, Origin::UNIX_SOCKET))
    }

    fn into_backlog(self) -> impl Iterator<Item = (UnixStream, Origin)> {
        let listener = self.0.into_std().ok();
        iter::from_fn(move || {
            let (stream, _) = listener.as_ref()?.accept().ok()?;
            stream.set_nonblocking(true).ok()?;
            Some((UnixStream::from_std(stream).ok()?, Origin::UNIX_SOCKET))
        })
    }
}

//! Sources of connections, and where each connection comes from.

use std::{
    io, iter,
    net::{IpAddr, SocketAddr},
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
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
#[non_exhaustive]
pub struct Origin {
    /// Who can connect to the listener.
    pub reach: Reach,
    /// The client's address, if it has one.
    pub peer: Option<IpAddr>,
}

impl Origin {
    /// The origin of a connection from `peer`.
    #[must_use]
    pub const fn new(reach: Reach, peer: Option<IpAddr>) -> Self {
        Self { reach, peer }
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
    (stream, Origin::new(reach, Some(peer.ip())))
}

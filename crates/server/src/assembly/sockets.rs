//! Binds the TCP ports and unix sockets of the front ends, and checks the QUIC port's address family.

use std::{
    fs::{self, Permissions},
    io::{self, ErrorKind},
    net::{Ipv6Addr, SocketAddr, UdpSocket},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tollgate_api::front_end::{Tcp, Unix};
use tollgate_config::{Addresses, NodeSettings, SocketSettings};
use tollgate_node::Seed;
use tracing::warn;

use crate::{StartError, reload::TlsListeners};

/// The most connections that wait to be accepted. Linux lowers it to `net.core.somaxconn`.
const LISTEN_BACKLOG: i32 = 16_384;

/// The sockets of every protocol. They are bound before the node joins, so a conflict disturbs no peer.
pub(super) struct BoundSockets {
    pub(super) http: Sockets,
    pub(super) grpc: Sockets,
    pub(super) redis: Sockets,
    pub(super) tls: TlsListeners,
}

impl BoundSockets {
    pub(super) fn bind(file: &NodeSettings, tls: TlsListeners) -> Result<Self, StartError> {
        let http = Addresses {
            listen: file.http_port,
            socket: file.http.socket.clone(),
        };
        Ok(Self {
            http: Sockets::bind(&http)?,
            grpc: Sockets::bind(&file.grpc.addresses)?,
            redis: Sockets::bind(&file.redis.addresses)?,
            tls,
        })
    }
}

/// Finds the addresses that a node could not bind even if their ports were free. It takes none of those ports.
pub(super) fn check_addresses(file: &NodeSettings) -> Result<(), StartError> {
    let tcp = [
        file.http_port,
        file.grpc.addresses.listen,
        file.redis.addresses.listen,
    ];
    let tcp = Vec::from_iter(tcp.into_iter().flatten());
    for address in tcp.iter().chain([&file.quic.listen]) {
        let mut any_port = *address;
        any_port.set_port(0);
        UdpSocket::bind(any_port).map_err(|error| StartError::bind(address, error))?;
    }
    for (index, address) in tcp.iter().enumerate().filter(|(_, it)| it.port() != 0) {
        let conflicts = |other: &SocketAddr| {
            let covers = |one: &SocketAddr, other: &SocketAddr| {
                one.ip().is_unspecified() && (one.is_ipv6() || other.is_ipv4())
            };
            other.port() == address.port()
                && (other == address || covers(other, address) || covers(address, other))
        };
        if tcp.iter().take(index).any(conflicts) {
            let cause = io::Error::other("another listener has this port; give each its own");
            return Err(StartError::bind(address, cause));
        }
    }
    let unix = [
        &file.http.socket,
        &file.grpc.addresses.socket,
        &file.redis.addresses.socket,
    ];
    for SocketSettings { path, .. } in unix.into_iter().flatten() {
        check_socket_path(path).map_err(|error| StartError::bind(path.display(), error))?;
    }
    Ok(())
}

fn check_socket_path(path: &Path) -> io::Result<()> {
    SockAddr::unix(path)?;
    if is_socket(path)? {
        return Ok(());
    }
    // A node does not create the folder.
    fs::metadata(std::path::absolute(path)?.parent().unwrap_or(path))?;
    tollgate_config::check_writable_file(path)
}

/// The sockets of one protocol.
#[derive(Default)]
pub(super) struct Sockets {
    pub(super) tcp: Option<TcpPort>,
    pub(super) unix: Option<SocketFile>,
}

impl Sockets {
    fn bind(addresses: &Addresses) -> Result<Self, StartError> {
        let tcp =
            |address| TcpPort::bind(address).map_err(|error| StartError::bind(address, error));
        let unix = |socket: &SocketSettings| {
            SocketFile::bind(socket).map_err(|error| StartError::bind(socket.path.display(), error))
        };
        Ok(Self {
            tcp: addresses.listen.map(tcp).transpose()?,
            unix: addresses.socket.as_ref().map(unix).transpose()?,
        })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.tcp.is_none() && self.unix.is_none()
    }
}

/// A bound port, which refuses connections until it has a listener.
pub(super) struct TcpPort {
    socket: Socket,
    address: SocketAddr,
}

impl TcpPort {
    fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = nonblocking(Domain::for_address(address))?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        Ok(Self { socket, address })
    }

    /// A listener on the current runtime.
    pub(super) fn listener(&self) -> Result<Tcp, StartError> {
        let listening = self.socket.listen(LISTEN_BACKLOG);
        listening
            .and_then(|()| Tcp::new(TcpListener::from_std(self.socket.try_clone()?.into())?))
            .map_err(|error| StartError::bind(self.address, error))
    }
}

/// A listening unix socket, whose file is removed on drop.
pub(super) struct SocketFile {
    socket: Socket,
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    fn bind(SocketSettings { path, mode }: &SocketSettings) -> io::Result<Self> {
        remove_stale(path)?;
        let socket = nonblocking(Domain::UNIX)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let file = Self {
            socket,
            path: path.clone(),
            inode: fs::symlink_metadata(path)?.ino(),
        };
        // Connections are refused until `listen`, so the umask never decides who connects.
        fs::set_permissions(path, Permissions::from_mode(*mode))?;
        // Listen at once, or another process would take the socket for a stale one.
        file.socket.listen(LISTEN_BACKLOG)?;
        Ok(file)
    }

    /// A listener on the current runtime.
    pub(super) fn listener(&self) -> Result<Unix, StartError> {
        let socket = self.socket.try_clone().map(std::os::fd::OwnedFd::from);
        socket
            .and_then(|socket| UnixListener::from_std(socket.into()))
            .map(Unix::new)
            .map_err(|error| StartError::bind(self.path.display(), error))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_ours = fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode);
        if is_ours && let Err(error) = fs::remove_file(&self.path) {
            warn!(%error, path = %self.path.display(), "cannot remove the unix socket");
        }
    }
}

/// Whether a socket exists at `path`. Any other file there is an error.
fn is_socket(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Ok(file) if !file.file_type().is_socket() => {
            Err(io::Error::other("the path exists and is not a socket"))
        }
        file => file.map(|_| true),
    }
}

/// Removes a socket that a crashed process left behind.
fn remove_stale(path: &Path) -> io::Result<()> {
    if !is_socket(path)? {
        return Ok(());
    }
    match nonblocking(Domain::UNIX)?.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        Ok(()) | Err(_) => Err(io::Error::other("the socket is already in use")),
    }
}

fn nonblocking(domain: Domain) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Detects a QUIC listener whose address family differs from the cluster's. Such a node cannot dial its peers,
/// so it would become ready alone and count separately.
///
/// Fails if neither the advertised address nor any peer among the seeds matches the listener's family. A
/// lesser mismatch only warns: the node may be the only one, or join by another route.
pub(super) fn check_address_family(
    listen: SocketAddr,
    advertise: SocketAddr,
    seeds: &[Seed],
) -> Result<(), StartError> {
    let mut unreachable = Vec::new();
    let mut has_usable_seed = false;
    for seed in seeds {
        match seed {
            Seed::Address(address) if *address == advertise => {}
            Seed::Address(address) if !supports_family(listen, *address) => {
                unreachable.push(address);
            }
            Seed::Address(_) | Seed::Name { .. } => has_usable_seed = true,
        }
    }
    if !supports_family(listen, advertise) {
        if !unreachable.is_empty() && !has_usable_seed {
            return Err(StartError::Invalid(format!(
                "quic.listen ({listen}) uses a different address family than the advertised address \
                 ({advertise}) and all seeds; set quic.listen = \"[::]:{}\" for both IPv4 and IPv6",
                listen.port()
            )));
        }
        warn!(%listen, %advertise,
            "quic.listen and the advertised address use different address families; listen on [::] for both");
    }
    for seed in unreachable {
        warn!(%listen, %seed,
            "quic.listen and a seed use different address families; listen on [::] for both");
    }
    Ok(())
}

/// Whether a socket bound to `listen` handles the family of `address`. `[::]` is dual-stack.
fn supports_family(listen: SocketAddr, address: SocketAddr) -> bool {
    let is_ipv4 = |address: SocketAddr| address.ip().to_canonical().is_ipv4();
    listen.ip() == Ipv6Addr::UNSPECIFIED || is_ipv4(listen) == is_ipv4(address)
}

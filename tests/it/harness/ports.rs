//! Loopback ports that no other test gets, even while nothing listens on them.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    sync::atomic::{AtomicU16, Ordering},
};

/// The ports are below the ephemeral range, and are claimed as `tollgate dev` claims its own.
pub(crate) struct Ports {
    pub(crate) tcp: SocketAddr,
    pub(crate) udp: SocketAddr,
    _claim: UdpSocket,
}

impl Ports {
    pub(crate) fn reserve() -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(10_240);
        loop {
            let first = NEXT.fetch_add(4, Ordering::Relaxed);
            assert!(first < 32_000, "no free ports");
            let [tcp, udp] = [first, first + 1].map(|port| (Ipv4Addr::LOCALHOST, port).into());
            if let Ok(claim) = UdpSocket::bind(tcp)
                && TcpListener::bind(tcp).is_ok()
                && TcpListener::bind(udp).is_ok()
                && UdpSocket::bind(udp).is_ok()
            {
                return Self {
                    tcp,
                    udp,
                    _claim: claim,
                };
            }
        }
    }
}

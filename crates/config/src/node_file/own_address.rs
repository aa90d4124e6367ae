//! Detects the address to advertise for a wildcard listener. It fails rather than guess between several.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket},
};

use tollgate_node::{Seed, seeds::MAX_ADDRESSES};

use crate::ConfigError;

/// The host's address for a socket bound to `wildcard`.
pub fn detect(wildcard: IpAddr, seeds: &[Seed]) -> Result<IpAddr, ConfigError> {
    // A sandbox may hide the interfaces; the routes can still decide.
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let addresses = interfaces.iter().map(if_addrs::Interface::ip);
    let routes = seeds.iter().flat_map(resolve).filter_map(source_address);
    choose(wildcard, addresses, routes).map_err(|candidates| {
        let names: Vec<_> = candidates.iter().map(IpAddr::to_string).collect();
        let reason = if names.is_empty() {
            "this host has no address that peers could reach".to_owned()
        } else {
            format!("this host has several ({})", names.join(", "))
        };
        ConfigError::OwnAddress { reason }
    })
}

/// Whether an interface has this address; `None` if the interfaces cannot be listed.
pub fn is_local(ip: IpAddr) -> Option<bool> {
    let interfaces = if_addrs::get_if_addrs().ok()?;
    Some(interfaces.iter().any(|interface| interface.ip() == ip))
}

/// Picks the host's only address, or else the source address of the routes to the seeds, preferring
/// IPv4. `routes` is consumed only if needed. The error holds the remaining candidates.
fn choose(
    wildcard: IpAddr,
    addresses: impl Iterator<Item = IpAddr>,
    routes: impl Iterator<Item = IpAddr>,
) -> Result<IpAddr, BTreeSet<IpAddr>> {
    // Loopback routes are ignored too: a host often resolves its own name to 127.0.1.1.
    let is_usable = |address: &IpAddr| match address {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => wildcard.is_ipv6() && !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let mut candidates: BTreeSet<_> = addresses.filter(is_usable).collect();
    if candidates.len() != 1 {
        let routed: BTreeSet<_> = routes.filter(is_usable).collect();
        if !routed.is_empty() {
            candidates = routed;
        }
    }
    if candidates.iter().any(IpAddr::is_ipv4) {
        candidates.retain(IpAddr::is_ipv4);
    }
    match candidates.first() {
        Some(only) if candidates.len() == 1 => Ok(*only),
        Some(_) | None => Err(candidates),
    }
}

/// The wildcard address of the same family.
pub(super) fn wildcard_for(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn resolve(seed: &Seed) -> Vec<SocketAddr> {
    match seed {
        Seed::Address(address) => vec![*address],
        Seed::Name { host, port } => {
            let found = (host.as_str(), *port).to_socket_addrs();
            found.into_iter().flatten().take(MAX_ADDRESSES).collect()
        }
    }
}

/// Connecting a UDP socket consults the routing table and sends nothing.
fn source_address(peer: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard_for(peer.ip()), 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

#[cfg(test)]
mod tests {
    use super::choose;

    #[test]
    fn only_an_unambiguous_address_is_chosen() {
        let parse = |list: &'static str| list.split_whitespace().map(|ip| ip.parse().unwrap());
        for (wildcard, addresses, routes, expected) in [
            (
                "::",
                "127.0.0.1 ::1 fe80::1 169.254.0.1 10.0.0.1",
                "",
                "10.0.0.1",
            ),
            ("::", "10.0.0.1 172.17.0.1", "10.0.0.1 10.0.0.1", "10.0.0.1"),
            (
                "::",
                "10.0.0.1 172.17.0.1",
                "127.0.0.1 10.0.0.1",
                "10.0.0.1",
            ),
            ("::", "10.0.0.1 172.17.0.1", "127.0.0.1", ""),
            ("::", "10.0.0.1 172.17.0.1", "10.0.0.1 172.17.0.1", ""),
            ("::", "10.0.0.1 fd00::1", "", "10.0.0.1"),
            ("::", "10.0.0.1 fd00::1", "fd00::1", "fd00::1"),
            ("::", "", "10.0.0.1", "10.0.0.1"),
            ("0.0.0.0", "fd00::1", "fd00::1", ""),
            ("::", "127.0.0.1", "", ""),
        ] {
            let chosen = choose(wildcard.parse().unwrap(), parse(addresses), parse(routes));
            assert_eq!(
                chosen.ok(),
                parse(expected).next(),
                "{addresses} / {routes}"
            );
        }
    }
}

//! Chooses the ports of a development cluster.
//!
//! Free ports come from below the ephemeral range, so a restarted node finds its port unused. A cluster
//! keeps other clusters off a node's four ports by binding the UDP port with the number of the first, which the node
//! does not use. Any other program may still take one, so the start is retried.
//!
//! That claim ends when the last node exits. A caller that restarts the nodes afterwards can keep their ports by binding
//! the TCP port with the number of the second, which is also unused.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::{StdRng, SysRng},
};

use crate::command::Failure;

/// The ports of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ports {
    /// HTTP, over TCP.
    pub(super) http: SocketAddr,
    /// QUIC, over UDP.
    pub(super) quic: SocketAddr,
    /// gRPC, over TCP.
    pub(super) grpc: SocketAddr,
    /// The Redis protocol, over TCP.
    pub(super) redis: SocketAddr,
}

/// The ports of all nodes.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    pub(super) nodes: Vec<Ports>,
    claims: Vec<UdpSocket>,
}

/// The distance between the HTTP ports of consecutive nodes.
const STEP: u16 = 10;
/// The range in which free ports are chosen.
const FREE_RANGE: std::ops::Range<u16> = 10_240..32_000;
/// How many random ports are tried for each node.
const MAX_TRIES: usize = 1000;

/// Assigns ports to `nodes` nodes, starting at `base`. A `base` of 0 picks free ports.
pub(super) fn choose(base: u16, nodes: u16) -> Result<Reservation, Failure> {
    let mut reservation = Reservation::default();
    if base == 0 {
        for _ in 0..nodes {
            let ports = reservation.claim_free()?;
            reservation.nodes.push(ports);
        }
        return Ok(reservation);
    }
    reservation.nodes = starting_at(base, nodes)?;
    for (number, mut ports) in reservation.nodes.clone().into_iter().enumerate() {
        if !are_required_free(&ports) {
            return Err(Failure::Runtime(format!(
                "port {} or {} is in use, possibly by another cluster; use `--base-port 0` to pick free ports",
                ports.http.port(),
                ports.quic.port()
            )));
        }
        // A taken gRPC or Redis port must not stop a user who needs neither.
        for address in [&mut ports.grpc, &mut ports.redis] {
            if !is_free(*address) {
                *address = reservation.claim_free()?.http;
            }
        }
        reservation.nodes[number] = ports;
    }
    Ok(reservation)
}

fn starting_at(base: u16, nodes: u16) -> Result<Vec<Ports>, Failure> {
    (0..nodes)
        .map(|number| consecutive(base.checked_add(number.checked_mul(STEP)?)?))
        .collect::<Option<_>>()
        .ok_or_else(|| Failure::Usage(format!("--base-port {base} is too high for {nodes} nodes")))
}

/// The four ports from `http` on. A gRPC or Redis port beyond 65535 becomes 0, which is never free.
fn consecutive(http: u16) -> Option<Ports> {
    Some(Ports {
        http: loopback(http),
        quic: loopback(http.checked_add(1)?),
        grpc: loopback(http.checked_add(2).unwrap_or(0)),
        redis: loopback(http.checked_add(3).unwrap_or(0)),
    })
}

impl Reservation {
    /// Finds four consecutive free ports that overlap those of no node.
    fn claim_free(&mut self) -> Result<Ports, Failure> {
        let mut random = StdRng::try_from_rng(&mut SysRng)
            .map_err(|error| Failure::Runtime(format!("cannot read system randomness: {error}")))?;
        let (ports, claim) = (0..MAX_TRIES)
            .map(|_| random.random_range(FREE_RANGE) & !3)
            .filter(|http| {
                self.nodes
                    .iter()
                    .all(|node| node.http.port().abs_diff(*http) > 3)
            })
            .filter_map(|http| consecutive(http).zip(UdpSocket::bind(loopback(http)).ok()))
            .find(|(ports, _)| {
                let others = [ports.quic, ports.grpc, ports.redis];
                are_required_free(ports) && others.into_iter().all(is_free)
            })
            .ok_or_else(|| Failure::Runtime("no free ports were found".to_owned()))?;
        self.claims.push(claim);
        Ok(ports)
    }
}

fn are_required_free(ports: &Ports) -> bool {
    is_free(ports.http) && UdpSocket::bind(ports.quic).is_ok()
}

fn is_free(tcp: SocketAddr) -> bool {
    tcp.port() != 0 && TcpListener::bind(tcp).is_ok()
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::{choose, starting_at};

    #[test]
    fn nodes_are_ten_ports_apart_and_quic_follows_http() {
        let ports = starting_at(7600, 3).unwrap();
        let pairs: Vec<_> = ports
            .iter()
            .map(|it| (it.http.port(), it.quic.port()))
            .collect();
        assert_eq!(pairs, [(7600, 7601), (7610, 7611), (7620, 7621)]);
    }

    #[test]
    fn too_high_a_first_port_is_refused() {
        assert!(choose(65_530, 2).is_err());
        assert!(choose(65_535, 1).is_err());
    }

    #[test]
    fn a_taken_port_is_reported_before_any_node_starts() {
        let reservation = choose(0, 1).unwrap();
        let ports = &reservation.nodes;
        let base = ports[0].http.port();
        assert_eq!(&choose(base, 1).unwrap().nodes, ports);
        let taken = std::net::UdpSocket::bind(ports[0].quic).unwrap();
        let refused = choose(base, 1).unwrap_err().to_string();
        assert!(refused.contains("--base-port 0"), "{refused}");
        drop(taken);
    }

    #[test]
    fn a_taken_redis_port_is_replaced() {
        let reservation = choose(0, 1).unwrap();
        let usual = reservation.nodes[0];
        let base = usual.http.port();
        assert_eq!(
            [usual.grpc.port(), usual.redis.port()],
            [base + 2, base + 3]
        );
        let _taken = std::net::TcpListener::bind(usual.redis).unwrap();
        let replaced = choose(base, 1).unwrap();
        let chosen = replaced.nodes[0];
        assert_eq!((chosen.http, chosen.grpc), (usual.http, usual.grpc));
        std::net::TcpListener::bind(chosen.redis).unwrap();
    }

    #[test]
    fn the_ports_of_clusters_differ_while_no_node_runs() {
        let clusters = [(); 20].map(|()| choose(0, 10).unwrap());
        let mut numbers: Vec<_> = clusters
            .iter()
            .flat_map(|cluster| &cluster.nodes)
            .flat_map(|it| [it.http, it.quic, it.grpc, it.redis])
            .collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), 800);
    }
}

//! Detects a QUIC listener whose address family differs from that of the cluster.
//!
//! Such a node cannot dial its peers, so it would become ready alone and count separately.

use std::net::{Ipv6Addr, SocketAddr};

use tollgate_node::Seed;
use tracing::warn;

use crate::command::Failure;

/// Fails if neither the advertised address nor any peer among the seeds matches the listener's
/// family. A lesser mismatch only warns: the node may be the only one, or join by another route.
pub(super) fn check(
    listen: SocketAddr,
    advertise: SocketAddr,
    seeds: &[Seed],
) -> Result<(), Failure> {
    let mut unreachable = Vec::new();
    let mut has_usable_seed = false;
    for seed in seeds {
        match seed {
            Seed::Address(address) if *address == advertise => {}
            Seed::Address(address) if !supports(listen, *address) => unreachable.push(address),
            Seed::Address(_) | Seed::Name { .. } => has_usable_seed = true,
        }
    }
    if !supports(listen, advertise) {
        if !unreachable.is_empty() && !has_usable_seed {
            return Err(Failure::Usage(format!(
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
fn supports(listen: SocketAddr, address: SocketAddr) -> bool {
    let is_ipv4 = |address: SocketAddr| address.ip().to_canonical().is_ipv4();
    listen.ip() == Ipv6Addr::UNSPECIFIED || is_ipv4(listen) == is_ipv4(address)
}

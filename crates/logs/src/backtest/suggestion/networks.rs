//! Recognises a log that has a CDN's addresses in place of its visitors'.
//!
//! Visitors come from many networks, and a scraper from a few addresses. A CDN has many addresses in a few networks.
//! Private addresses are left out, because the users of an intranet look the same.
//!
//! The log is taken for a CDN's if half of its requests come from at most 16 public networks (/16, or /32 in IPv6), each
//! with about ten addresses or more.

use std::net::IpAddr;

use tollgate_limit::KeyHash;

/// The most networks that a CDN is expected to connect from.
const CDN_NETWORKS: usize = 16;
/// A network with fewer addresses in the log is not taken for a CDN's.
const MIN_ADDRESSES: u32 = 10;

/// The requests of each IPv4 /16 and IPv6 /32 network, in 1 MiB. An IPv6 network may share its entry with others.
pub(super) struct Networks(Vec<Network>);

#[derive(Clone, Copy, Default)]
struct Network {
    requests: u64,
    /// One bit for each address, chosen by its hash.
    addresses: u64,
}

impl Networks {
    pub(super) fn new() -> Self {
        Self(vec![Network::default(); 1 << u16::BITS])
    }

    pub(super) fn count(&mut self, address: &str, client: KeyHash) {
        let index = match address.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(IpAddr::V4(ip)) if !ip.is_private() => {
                let [first, second, ..] = ip.octets();
                u16::from_be_bytes([first, second])
            }
            Ok(IpAddr::V6(ip)) if !ip.is_unique_local() => {
                let [first, second, ..] = ip.segments();
                first ^ second
            }
            Ok(_) | Err(_) => return,
        };
        if let Some(network) = self.0.get_mut(usize::from(index)) {
            network.requests += 1;
            network.addresses |= 1 << (client.low() % 64);
        }
    }

    /// Whether a few networks with many addresses sent at least half of all `requests`.
    pub(super) fn resemble_cdn(&self, requests: u64) -> bool {
        let networks = self.0.iter();
        let crowded = networks.filter(|network| network.addresses.count_ones() >= MIN_ADDRESSES);
        let mut counts = Vec::from_iter(crowded.map(|network| network.requests));
        counts.sort_unstable();
        counts.iter().rev().take(CDN_NETWORKS).sum::<u64>() * 2 >= requests
    }
}

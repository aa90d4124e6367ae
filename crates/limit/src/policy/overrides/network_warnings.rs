//! Warns when a new block of an address or a network refuses more callers, or fewer, than the operator expects.
//!
//! Published block lists include the private ranges, which hold a deployment's own proxies and offices. And a block of
//! one IPv6 address misses the other addresses of the same caller.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::{Override, OverrideAttribute};
use crate::{
    policy::{Limit, Policies, parse_network},
    request::is_listed,
};

/// The private, shared (carrier-grade NAT), loopback and link-local ranges, in ascending order.
pub const PRIVATE_NETWORKS: [IpNet; 9] = [
    ipv4(10, 0, 8),
    ipv4(100, 64, 10),
    ipv4(127, 0, 8),
    ipv4(169, 254, 16),
    ipv4(172, 16, 12),
    ipv4(192, 168, 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
    ipv6(0xfc00, 7),
    ipv6(0xfe80, 10),
];

/// Whether an address is private, shared (carrier-grade NAT), loopback or link-local.
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    overlap(&PRIVATE_NETWORKS, address.into()).is_some()
}

/// The warnings about a block's network. Each has the form `CAUSE; DETAIL`, and only the detail names the network.
pub(super) fn network_warnings(block: &Override, policies: &Policies) -> Vec<String> {
    let Some((OverrideAttribute { name, .. }, network)) = network_of(block, policies) else {
        return Vec::new();
    };
    let limits = || {
        let covered = policies.iter().filter(|(name, _)| block.covers(name));
        covered.flat_map(|(_, policy)| policy.limits())
    };
    let mut warnings = Vec::new();
    warnings.extend(limits().find_map(|limit| too_narrow(name, network, limit)));
    // With more attributes, the block is for particular callers in the network.
    if block.attributes.len() > 1 {
        return warnings;
    }
    if overlap(&PRIVATE_NETWORKS, network).is_some() {
        warnings.push(format!(
            "`{name}`: this blocks private addresses, which may be your own proxies or services; \
             to undo it, run `tollgate overrides unblock {name}={network}`"
        ));
    }
    warnings.extend(limits().find_map(|limit| {
        let lists = limit.description().exempt_networks.iter();
        let exempt = lists.filter_map(|list| overlap(list, network)).min()?;
        Some(format!(
            "`{name}`: this blocks addresses that {}/{} exempts, and a block wins over an exemption; \
             {network} overlaps {exempt}",
            limit.policy(),
            limit.name()
        ))
    }));
    warnings
}

fn network_of<'b>(
    block: &'b Override,
    policies: &Policies,
) -> Option<(&'b OverrideAttribute, IpNet)> {
    let covered = block.distinct_policies(policies).ok()?;
    let is_address = |name: &str| {
        covered
            .iter()
            .any(|it| it.attribute_rules().is_address(name))
    };
    let attribute = block.attributes.iter().find(|it| is_address(&it.name))?;
    let network = parse_network(&attribute.value).filter(|_| block.is_block())?;
    Some((attribute, network))
}

/// Warns if a limit counts a larger network than the blocked one as one caller.
fn too_narrow(name: &str, network: IpNet, limit: &Limit) -> Option<String> {
    if !limit.key_parts().any(|part| is_listed(part, name)) {
        return None;
    }
    let counted = parse_network(&limit.counted_value(name, &network.addr().to_string()))?;
    (counted.prefix_len() < network.prefix_len()).then(|| {
        format!(
            "`{name}`: {}/{} counts a whole /{} as one caller, whose other addresses are not blocked; \
             to refuse them too, block {name}={counted}",
            limit.policy(),
            limit.name(),
            counted.prefix_len()
        )
    })
}

/// The first of some sorted, disjoint networks that shares an address with `network`.
#[must_use]
pub fn overlap(sorted: &[IpNet], network: IpNet) -> Option<&IpNet> {
    let first = sorted.partition_point(|it| it.broadcast() < network.network());
    let candidate = sorted.get(first);
    candidate.filter(|it| it.network() <= network.broadcast())
}

const fn ipv4(first: u8, second: u8, length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), length)
}

const fn ipv6(first: u16, length: u8) -> IpNet {
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0)),
        length,
    )
}

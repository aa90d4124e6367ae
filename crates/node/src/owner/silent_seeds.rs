//! Finds the seeds that could lead to a running cluster which this node has not met.
//!
//! A seed is *silent* unless each of its addresses leads to a current member. A name without addresses is silent too.
//! A node whose seeds lead only to itself cannot look for a cluster, so it waits to be found if it had peers before.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use tollgate_cluster::{Cause, MINORITY_TIMEOUT};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::replica::tokens::Standing;

use crate::{
    config::Seed,
    gossip::{DiscoverySnapshot, list},
    view::View,
};

/// How long a node that had peers waits to be found. Peers dial their seeds every five seconds at most.
pub const FORMER_PEERS_WAIT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct SilentSeeds {
    seeds: Vec<Seed>,
    had_peers: bool,
    discovery: Arc<ArcSwap<DiscoverySnapshot>>,
    started_at: Nanos,
    /// At most one for each seed.
    forgotten: Vec<NodeId>,
}

struct SilentSeed {
    host: String,
    /// As configured.
    host_and_port: String,
    /// Those that lead to no member. Empty if a name has none.
    addresses: Vec<SocketAddr>,
}

impl SilentSeeds {
    pub(crate) const fn new(
        now: Nanos,
        seeds: Vec<Seed>,
        had_peers: bool,
        discovery: Arc<ArcSwap<DiscoverySnapshot>>,
    ) -> Self {
        Self {
            seeds,
            had_peers,
            discovery,
            started_at: now,
            forgotten: Vec::new(),
        }
    }

    /// The error says why a cluster may be running that this node has not met.
    pub(super) fn standing(&self, now: Nanos, view: &View) -> Result<Standing, Cause> {
        let waited = now.saturating_sub(self.started_at);
        if waited >= MINORITY_TIMEOUT {
            // This node now acts as a cluster of its own, as a minority does.
            Ok(Standing::Established)
        } else if self.awaited(view).next().is_some() {
            Err(Cause::SilentSeed)
        } else if !self.forgotten.is_empty() {
            // The operator's word also counts for the members that wait for the same seeds.
            Ok(Standing::Established)
        } else if self.had_peers && view.members.is_empty() && waited < FORMER_PEERS_WAIT.into() {
            Err(Cause::FormerPeers)
        } else {
            Ok(Standing::SeedsMet)
        }
    }

    /// Stops waiting for the silent seeds with this host or address, and returns whether there are any.
    pub(super) fn forget(&mut self, id: &NodeId, view: &View) -> bool {
        let is_silent = self.awaited(view).any(|seed| seed.is_named(id));
        if is_silent {
            self.forgotten.push(id.clone());
        }
        is_silent
    }

    /// The warning of a node that waits for its seeds.
    pub(super) fn warning(&self, view: &View) -> Option<String> {
        let id = id_of_address(&self.awaited(view).next()?.host)?;
        let seeds = list(self.awaited(view).map(|seed| seed.description()));
        Some(format!(
            "responses are degraded, for at most five minutes, until these seeds respond: {seeds}; \
             a cluster may be running there, so start those nodes or check DNS and UDP, or run \
             `tollgate members forget {id}` if that seed is gone for good"
        ))
    }

    /// The warning that outlasts that wait.
    pub(super) fn never_responded(&self, view: &View) -> Option<String> {
        let mut addresses = BTreeSet::from_iter(self.silent(view).flat_map(|seed| seed.addresses));
        let discovery = self.discovery.load();
        addresses.retain(|address| discovery.never_responded.contains(address));
        (!addresses.is_empty()).then(|| {
            format!(
                "seeds that have never responded: {}; nodes that run there count separately, \
                 so check UDP between the nodes, or remove these seeds",
                list(addresses.iter())
            )
        })
    }

    fn awaited(&self, view: &View) -> impl Iterator<Item = SilentSeed> {
        self.silent(view)
            .filter(|seed| !self.forgotten.iter().any(|id| seed.is_named(id)))
    }

    fn silent(&self, view: &View) -> impl Iterator<Item = SilentSeed> {
        let discovery = self.discovery.load_full();
        let seeds = self.seeds.iter().enumerate();
        seeds.filter_map(move |(index, seed)| SilentSeed::of(seed, index, &discovery, view))
    }
}

impl SilentSeed {
    fn of(seed: &Seed, index: usize, discovery: &DiscoverySnapshot, view: &View) -> Option<Self> {
        let (host, host_and_port, mut addresses) = match seed {
            Seed::Address(address) => (
                address.ip().to_string(),
                address.to_string(),
                vec![*address],
            ),
            Seed::Name { host, port } => {
                let answer = discovery.answers.get(index).into_iter().flatten();
                (
                    host.clone(),
                    format!("{host}:{port}"),
                    answer.copied().collect(),
                )
            }
        };
        // A name may list each node in both families, although the node listens in only one.
        let is_own_family =
            |address: &SocketAddr| address.is_ipv4() == view.identity.address().is_ipv4();
        if addresses.iter().any(is_own_family) {
            addresses.retain(is_own_family);
        }
        let is_resolved = !addresses.is_empty();
        addresses.retain(|address| {
            let mut members = view.members.iter().chain([&view.identity]);
            let responder = discovery.responders.get(address);
            !members.any(|member| member.address() == *address || Some(&member.node) == responder)
        });
        (!is_resolved || !addresses.is_empty()).then_some(Self {
            host,
            host_and_port,
            addresses,
        })
    }

    fn description(&self) -> String {
        match list(self.addresses.iter()) {
            addresses if addresses == self.host_and_port => addresses,
            addresses if addresses.is_empty() => format!("{} (not resolved)", self.host_and_port),
            addresses => format!("{} ({addresses})", self.host_and_port),
        }
    }

    /// One address names the seed only if no other is silent, because a cluster could be running there.
    fn is_named(&self, id: &NodeId) -> bool {
        let only_address = match self.addresses[..] {
            [address] => Some(address.to_string()),
            _ => None,
        };
        let mut names = [&self.host, &self.host_and_port]
            .into_iter()
            .chain(&only_address);
        names.any(|name| id_of_address(name).as_ref() == Some(id))
    }
}

/// The id by which an operator forgets a host or an address. An id stays as it is.
#[must_use]
pub fn id_of_address(address: &str) -> Option<NodeId> {
    let address = address.trim_prefix("dns:");
    let id = address.replace(['[', ']'], "").replace(':', "_");
    NodeId::new(&String::from_iter(id.chars().take(NodeId::MAX_LENGTH)))
}

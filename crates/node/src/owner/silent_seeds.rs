//! Finds the seeds that could lead to a running cluster which this node has not met.
//!
//! A seed is *silent* unless each of its addresses leads to a current member. A name without addresses is silent too.

use std::{net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use tollgate_cluster::MINORITY_TIMEOUT;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::replica::tokens::Standing;

use crate::{
    config::Seed,
    gossip::{DiscoveryReport, list},
    view::View,
};

#[derive(Debug)]
pub(crate) struct SilentSeeds {
    seeds: Vec<Seed>,
    discovery: Arc<ArcSwap<DiscoveryReport>>,
    /// From then on, this node acts as a cluster of its own, as a minority does.
    expires_at: Nanos,
    /// At most one for each seed.
    forgotten: Vec<String>,
}

struct SilentSeed {
    /// The id by which an operator forgets it.
    id: String,
    description: String,
}

impl SilentSeeds {
    pub(crate) const fn new(
        now: Nanos,
        seeds: Vec<Seed>,
        discovery: Arc<ArcSwap<DiscoveryReport>>,
    ) -> Self {
        Self {
            seeds,
            discovery,
            expires_at: now.saturating_add(MINORITY_TIMEOUT),
            forgotten: Vec::new(),
        }
    }

    pub(super) fn standing(&self, now: Nanos, view: &View) -> Standing {
        if now >= self.expires_at {
            Standing::Established
        } else if self.silent(view).next().is_some() {
            Standing::Unproven
        } else if self.forgotten.is_empty() {
            Standing::SeedsMet
        } else {
            // The operator's word also counts for the members that wait for the same seeds.
            Standing::Established
        }
    }

    /// Stops waiting for the silent seeds on this host, and returns whether there are any.
    pub(super) fn forget(&mut self, id: &NodeId, view: &View) -> bool {
        let is_silent = self.silent(view).any(|seed| seed.id == id.as_str());
        if is_silent {
            self.forgotten.push(id.as_str().to_owned());
        }
        is_silent
    }

    pub(super) fn warning(&self, view: &View) -> Option<String> {
        let id = self.silent(view).next()?.id;
        let seeds = list(self.silent(view).map(|seed| seed.description));
        Some(format!(
            "responses are degraded, for at most five minutes, until these seeds respond: {seeds}; \
             a cluster may be running there, so start those nodes or check DNS and UDP, or run \
             `tollgate members forget {id}` if that seed is gone for good"
        ))
    }

    fn silent(&self, view: &View) -> impl Iterator<Item = SilentSeed> {
        let discovery = self.discovery.load_full();
        self.seeds
            .iter()
            .enumerate()
            .filter_map(move |(index, seed)| {
                let leads_to_member = |address: &SocketAddr| {
                    let mut members = view.members.iter().chain([&view.identity]);
                    let responder = discovery.responders.get(address);
                    members.any(|member| {
                        member.address() == *address || Some(&member.node) == responder
                    })
                };
                let (host, description) = match seed {
                    Seed::Address(address) if leads_to_member(address) => return None,
                    Seed::Address(address) => (address.ip().to_string(), address.to_string()),
                    Seed::Name { host, port } => {
                        let mut addresses =
                            Vec::from_iter(discovery.answers.get(index).into_iter().flatten());
                        // A name may list each node in both families, although the node listens in only one.
                        let is_own_family = |address: &&SocketAddr| {
                            address.is_ipv4() == view.identity.address().is_ipv4()
                        };
                        if addresses.iter().any(is_own_family) {
                            addresses.retain(is_own_family);
                        }
                        let cause = match addresses.is_empty() {
                            true => "not resolved".to_owned(),
                            false => list(
                                addresses
                                    .into_iter()
                                    .filter(|address| !leads_to_member(address)),
                            ),
                        };
                        if cause.is_empty() {
                            return None;
                        }
                        (host.clone(), format!("{host}:{port} ({cause})"))
                    }
                };
                // The host must pass for a node id.
                let id = String::from_iter(host.replace(':', "_").chars().take(NodeId::MAX_LENGTH));
                (!self.forgotten.contains(&id)).then_some(SilentSeed { id, description })
            })
    }
}

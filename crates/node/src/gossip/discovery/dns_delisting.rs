//! Tracks the addresses of the seeds, and detects those that DNS has stopped listing.
//!
//! An address is *delisted* after [`MISSES`] successful lookups in a row without it; a failed lookup changes nothing. A
//! member that is down and delisted was removed on purpose, so it no longer counts when a node decides whether it is
//! on the majority side of a partition.
//!
//! Only a name that lists every node can show that. The operator declares such names by setting `dns_ttl`. Even so, a
//! server may cap its answers: Consul returns three random records, and Route 53 eight. So this module also reports
//! the [largest cluster](SeedAddresses::complete_up_to) that the answers can be trusted for.
//!
//! An answer is trusted in two cases. Either the name has given a longer one before, so this one was not cut off. Or it
//! has given one with as many addresses as the cluster had voters, so any cap is high enough. Five nodes that always
//! get three records therefore remove no voter. This fails if a capped name also keeps the records of stopped nodes,
//! because those can take the place of running ones.
//!
//! A member may die before DNS ever lists it. So a new member's address is tracked at once, as *expected* in DNS.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use tollgate_limit::Nanos;

use crate::{config::Seed, gossip::Lookup};

/// One miss is not enough, because the caches of two DNS servers may differ.
const MISSES: u8 = 2;
/// How long an unlisted address is remembered: longer than a down member counts towards the size of a majority.
const REMEMBERED_FOR: Nanos = Nanos::from_millis(600_000);
const MAX_TRACKED: usize = 8_192;

#[derive(Debug)]
pub(super) struct SeedAddresses {
    seeds: Vec<Seed>,
    dns_ttl: Option<Nanos>,
    /// By seed: its address, or the last successful answer for its name.
    answers: Vec<BTreeSet<SocketAddr>>,
    /// By seed: the most nodes that one answer has listed. A cap on the answers is at least this high.
    longest_answers: Vec<usize>,
    failed_lookups: Vec<String>,
    /// The addresses that DNS has listed, or is expected to list.
    tracked: BTreeMap<SocketAddr, Tracked>,
}

#[derive(Debug)]
struct Tracked {
    source: Source,
    /// When it was last listed, or is expected to be. Only lookups that start later can miss it.
    listed_or_due_at: Nanos,
    misses: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The seed with this index listed the address.
    Seed(usize),
    Expected,
}

impl SeedAddresses {
    pub(super) fn new(seeds: Vec<Seed>, dns_ttl: Option<Nanos>) -> Self {
        let answers = seeds.iter().map(|seed| match seed {
            Seed::Address(address) => BTreeSet::from([*address]),
            Seed::Name { .. } => BTreeSet::new(),
        });
        Self {
            answers: answers.collect(),
            longest_answers: vec![0; seeds.len()],
            seeds,
            dns_ttl,
            failed_lookups: Vec::new(),
            tracked: BTreeMap::new(),
        }
    }

    pub(super) fn configured(&self) -> &[Seed] {
        &self.seeds
    }

    /// Whether no seed is configured.
    pub(super) const fn is_empty(&self) -> bool {
        self.seeds.is_empty()
    }

    pub(super) fn has_names(&self) -> bool {
        self.seeds
            .iter()
            .any(|seed| matches!(seed, Seed::Name { .. }))
    }

    /// The maximum age of a cached DNS answer, if it is configured and a seed is a name.
    pub(super) fn dns_ttl(&self) -> Option<Nanos> {
        self.dns_ttl.filter(|_| self.has_names())
    }

    pub(super) fn answers(&self) -> &[BTreeSet<SocketAddr>] {
        &self.answers
    }

    pub(super) fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.answers.iter().flatten().copied().collect()
    }

    /// One `name: error` for each name whose last lookup failed.
    pub(super) fn failed_lookups(&self) -> &[String] {
        &self.failed_lookups
    }

    /// The largest cluster for which the latest answers cannot have been cut short by a cap.
    pub(super) fn complete_up_to(&self) -> usize {
        let (mut listed, mut room, mut may_be_capped) = (BTreeSet::new(), 0, false);
        for (index, seed) in self.seeds.iter().enumerate() {
            if matches!(seed, Seed::Address(_)) {
                continue;
            }
            let (answer, longest) = (&self.answers[index], self.longest_answers[index]);
            may_be_capped |= node_count(answer) == longest;
            // Names for different nodes, such as one for each zone, add up. Two names for the same nodes do not.
            room = match listed.is_disjoint(answer) {
                true => room + longest,
                false => room.max(longest),
            };
            listed.extend(answer);
        }
        if may_be_capped { room } else { usize::MAX }
    }

    /// Empty without `dns_ttl`.
    pub(super) fn delisted(&self) -> BTreeSet<SocketAddr> {
        let mut delisted = BTreeSet::new();
        if self.dns_ttl.is_none() {
            return delisted;
        }
        for (address, tracked) in &self.tracked {
            if tracked.misses >= MISSES && !self.answers.iter().any(|it| it.contains(address)) {
                delisted.insert(*address);
            }
        }
        delisted
    }

    /// Gives DNS one TTL to list a new member's address. Earlier answers may be cached, so they are not misses.
    pub(super) fn expect_listing(&mut self, now: Nanos, address: SocketAddr) {
        let Some(ttl) = self.dns_ttl() else {
            return;
        };
        let is_listed_or_expected = self.tracked.get(&address).is_some_and(|it| it.misses == 0);
        if !is_listed_or_expected {
            self.track(address, Source::Expected, now.saturating_add(ttl));
        }
    }

    /// Records the lookups of all names, which began at `started_at`. `members` has the current members' addresses.
    pub(super) fn handle_lookups(
        &mut self,
        started_at: Nanos,
        lookups: Vec<Lookup>,
        members: &BTreeSet<SocketAddr>,
    ) {
        let answered_seeds = self.record_answers(started_at, lookups);
        self.tracked.retain(|address, tracked| {
            // A listed address is missed if its seed answered without it, and an expected one if all seeds did.
            let has_answer = match tracked.source {
                Source::Seed(index) => answered_seeds.contains(&index),
                Source::Expected => self.failed_lookups.is_empty(),
            };
            // `record_answers` has just set this time to `started_at` for every address in the answers.
            if has_answer && tracked.listed_or_due_at < started_at {
                if tracked.source == Source::Expected && members.contains(address) {
                    // DNS has never listed this running member, so its absence from DNS says nothing about its removal.
                    return false;
                }
                tracked.misses = tracked.misses.saturating_add(1);
            }
            started_at.saturating_sub(tracked.listed_or_due_at) < REMEMBERED_FOR
        });
    }

    /// Returns the indexes of the seeds whose lookup succeeded.
    fn record_answers(&mut self, started_at: Nanos, lookups: Vec<Lookup>) -> BTreeSet<usize> {
        self.failed_lookups.clear();
        let mut answered_seeds = BTreeSet::new();
        for Lookup { seed_index, result } in lookups {
            match result {
                Ok(addresses) => {
                    for address in &addresses {
                        self.track(*address, Source::Seed(seed_index), started_at);
                    }
                    let longest = &mut self.longest_answers[seed_index];
                    *longest = node_count(&addresses).max(*longest);
                    self.answers[seed_index] = addresses;
                    answered_seeds.insert(seed_index);
                }
                Err(error) => {
                    let name = name_of(&self.seeds[seed_index]);
                    self.failed_lookups.push(format!("{name}: {error}"));
                }
            }
        }
        answered_seeds
    }

    fn track(&mut self, address: SocketAddr, source: Source, listed_or_due_at: Nanos) {
        if self.tracked.len() < MAX_TRACKED || self.tracked.contains_key(&address) {
            let tracked = Tracked {
                source,
                listed_or_due_at,
                misses: 0,
            };
            self.tracked.insert(address, tracked);
        }
    }
}

/// A node may have an address of each family, and a server caps each family separately.
fn node_count(answer: &BTreeSet<SocketAddr>) -> usize {
    let ipv4 = answer.iter().filter(|it| it.is_ipv4()).count();
    ipv4.max(answer.len() - ipv4)
}

pub(super) fn name_of(seed: &Seed) -> String {
    match seed {
        Seed::Address(address) => address.to_string(),
        Seed::Name { host, port } => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    /// One lookup every 4 s, in which an empty answer is a failure. Port 9 is expected by 6 s.
    fn delisted(answers: &[&[u16]], members: &[u16]) -> Vec<u16> {
        let host = "nodes".to_owned();
        let seeds = vec![Seed::Name { host, port: 1 }, Seed::Address(at(7))];
        let mut seed_addresses = SeedAddresses::new(seeds, Some(Nanos::from_millis(6_000)));
        seed_addresses.expect_listing(Nanos::ZERO, at(9));
        let set = |ports: &[u16]| ports.iter().copied().map(at).collect::<BTreeSet<_>>();
        for (number, answer) in (0..).zip(answers) {
            let result = if answer.is_empty() {
                Err("timeout".to_owned())
            } else {
                Ok(set(answer))
            };
            let lookups = vec![Lookup {
                seed_index: 0,
                result,
            }];
            seed_addresses.handle_lookups(
                Nanos::from_millis(4_000 * number),
                lookups,
                &set(members),
            );
        }
        seed_addresses
            .delisted()
            .iter()
            .map(SocketAddr::port)
            .collect()
    }

    #[test]
    fn an_address_is_delisted_by_two_successful_lookups_in_a_row() {
        assert_eq!(delisted(&[&[1, 2], &[1], &[1]], &[9]), [2]);
        assert_eq!(delisted(&[&[1, 2], &[1], &[1, 2], &[1]], &[9]), [0; 0]);
        assert_eq!(delisted(&[&[1, 2], &[], &[], &[1], &[]], &[9]), [0; 0]);
    }

    /// Each round has one answer for each name. A port from 100 on stands for an IPv6 address.
    fn complete_up_to(rounds: &[&[&[u16]]]) -> usize {
        let name = |_| Seed::Name {
            host: "nodes".to_owned(),
            port: 1,
        };
        let seeds = rounds[0].iter().map(name).chain([Seed::Address(at(7))]);
        let mut seed_addresses = SeedAddresses::new(seeds.collect(), None);
        let address = |port: &u16| match *port {
            ..100 => at(*port),
            100.. => SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, 1], *port)),
        };
        for answers in rounds {
            let lookups = answers
                .iter()
                .enumerate()
                .map(|(seed_index, ports)| Lookup {
                    seed_index,
                    result: Ok(ports.iter().map(address).collect()),
                });
            seed_addresses.handle_lookups(Nanos::ZERO, lookups.collect(), &BTreeSet::new());
        }
        seed_addresses.complete_up_to()
    }

    #[test]
    fn an_answer_may_be_capped_unless_a_longer_one_was_seen() {
        assert_eq!(complete_up_to(&[&[&[1, 2, 3]], &[&[3, 4, 5]]]), 3);
        assert_eq!(complete_up_to(&[&[&[1, 2, 3]], &[&[1, 2]]]), usize::MAX);
        assert_eq!(complete_up_to(&[&[&[1, 2, 3, 101, 104, 105]]]), 3);
    }

    #[test]
    fn only_names_for_different_nodes_add_up() {
        assert_eq!(complete_up_to(&[&[&[1, 2, 3], &[4, 5]]]), 5);
        assert_eq!(complete_up_to(&[&[&[1, 2, 3], &[3, 4, 5]]]), 3);
    }

    #[test]
    fn a_fixed_seed_is_never_delisted() {
        assert_eq!(delisted(&[&[1, 7], &[1], &[1]], &[9]), [0; 0]);
    }

    #[test]
    fn an_expected_member_is_delisted_only_if_it_died_before_it_could_appear() {
        assert_eq!(delisted(&[&[1_u16][..]; 3], &[]), [0; 0]);
        assert_eq!(delisted(&[&[1_u16][..]; 4], &[]), [9]);
        assert_eq!(delisted(&[&[1_u16][..]; 4], &[9]), [0; 0]);
    }
}

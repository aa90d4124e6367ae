//! Tracks the addresses of the seeds (the configured contact points), and detects those that DNS has stopped listing.
//!
//! An address is *delisted* after [`MISSES`] successful lookups in a row without it; a failed lookup changes nothing. A
//! member that is down and delisted was removed on purpose, so the test for a majority of members stops counting it.
//! A new member's address is *expected* in DNS, so that it is delisted even if the member dies before DNS lists it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use tollgate_limit::Nanos;

use crate::{config::Seed, gossip::events::Lookup};

/// One miss is not enough, because the caches of two DNS servers may differ.
const MISSES: u8 = 2;
/// How long an unlisted address is remembered: longer than a down member counts in the test for a majority.
const REMEMBERED_FOR: Nanos = Nanos::from_millis(600_000);
const MAX_ENTRIES: usize = 8_192;

#[derive(Debug)]
pub(super) struct SeedAddresses {
    seeds: Vec<Seed>,
    /// By seed: its address, or the last successful answer for its name.
    answers: Vec<BTreeSet<SocketAddr>>,
    /// The names whose last lookup failed.
    failures: Vec<String>,
    entries: BTreeMap<SocketAddr, Entry>,
}

#[derive(Debug)]
struct Entry {
    /// The seed that listed the address; `None` while it is only expected to appear.
    seed: Option<usize>,
    /// Only lookups that start after this time can miss it: when it was last listed, or is expected to be.
    misses_count_after: Nanos,
    misses: u8,
}

impl SeedAddresses {
    pub(super) fn new(seeds: Vec<Seed>) -> Self {
        let answers = seeds.iter().map(|seed| match seed {
            Seed::Address(address) => BTreeSet::from([*address]),
            Seed::Name { .. } => BTreeSet::new(),
        });
        Self {
            answers: answers.collect(),
            seeds,
            failures: Vec::new(),
            entries: BTreeMap::new(),
        }
    }

    pub(super) fn seeds(&self) -> &[Seed] {
        &self.seeds
    }

    pub(super) fn has_names(&self) -> bool {
        self.seeds
            .iter()
            .any(|seed| matches!(seed, Seed::Name { .. }))
    }

    pub(super) fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.answers.iter().flatten().copied().collect()
    }

    /// One `name: error` for each name whose last lookup failed.
    pub(super) fn failures(&self) -> &[String] {
        &self.failures
    }

    /// Expects DNS to list a new member. Lookups before `by` may be cached, and are not misses.
    pub(super) fn expect(&mut self, address: SocketAddr, by: Nanos) {
        if self
            .entries
            .get(&address)
            .is_none_or(|entry| entry.misses > 0)
        {
            self.insert(address, None, by);
        }
    }

    /// Records the lookups of all names, which began at `started`. `members` has the current members' addresses.
    ///
    /// A listed address is missed if its seed's answer lacks it. An expected one is missed if all
    /// seeds answer without it.
    pub(super) fn handle_lookups(
        &mut self,
        started: Nanos,
        lookups: Vec<Lookup>,
        members: &BTreeSet<SocketAddr>,
    ) {
        self.failures.clear();
        let mut answered = BTreeSet::new();
        for Lookup { seed, result } in lookups {
            match result {
                Ok(addresses) => {
                    addresses
                        .iter()
                        .for_each(|it| self.insert(*it, Some(seed), started));
                    self.answers[seed] = addresses;
                    answered.insert(seed);
                }
                Err(error) => self
                    .failures
                    .push(format!("{}: {error}", name_of(&self.seeds[seed]))),
            }
        }
        let all_answered = self.failures.is_empty();
        self.entries.retain(|address, entry| {
            let is_missed = entry.misses_count_after < started
                && entry
                    .seed
                    .map_or(all_answered, |seed| answered.contains(&seed));
            entry.misses = entry.misses.saturating_add(is_missed.into());
            // Forget a running member that DNS has never listed: its absence from DNS says nothing about its removal.
            let is_external = is_missed && entry.seed.is_none() && members.contains(address);
            !is_external && started.saturating_sub(entry.misses_count_after) < REMEMBERED_FOR
        });
    }

    pub(super) fn delisted(&self) -> BTreeSet<SocketAddr> {
        let is_listed = |address| self.answers.iter().any(|answer| answer.contains(address));
        let missed = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.misses >= MISSES);
        missed
            .map(|(address, _)| address)
            .filter(|address| !is_listed(*address))
            .copied()
            .collect()
    }

    fn insert(&mut self, address: SocketAddr, seed: Option<usize>, misses_count_after: Nanos) {
        if self.entries.len() < MAX_ENTRIES || self.entries.contains_key(&address) {
            let entry = Entry {
                seed,
                misses_count_after,
                misses: 0,
            };
            self.entries.insert(address, entry);
        }
    }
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
        let mut seed_addresses =
            SeedAddresses::new(vec![Seed::Name { host, port: 1 }, Seed::Address(at(7))]);
        seed_addresses.expect(at(9), Nanos::from_millis(6_000));
        let set = |ports: &[u16]| ports.iter().copied().map(at).collect::<BTreeSet<_>>();
        for (number, answer) in (0..).zip(answers) {
            let result = if answer.is_empty() {
                Err("timeout".to_owned())
            } else {
                Ok(set(answer))
            };
            let lookups = vec![Lookup { seed: 0, result }];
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

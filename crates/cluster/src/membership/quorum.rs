//! Decides whether this node is on the minority side of a partition, in which both sides may decide the same keys.
//!
//! A majority is more than half of the voters, or exactly half including the lowest node id. An active, reachable
//! member becomes a voter. A minority adds no voters, so new nodes cannot turn it into a second majority.
//!
//! | A voter is | when it is | It stops being a voter |
//! | --- | --- | --- |
//! | *present* | a member, and reachable | when it begins to leave |
//! | *unreachable* | a member, but not reachable | when it begins to leave |
//! | *down* | no longer a member | when it *expires*: after 10 s in a majority, or five minutes in a minority |
//!
//! A voter that is not present is *missing*: it is either unreachable or down.
//!
//! The voters are kept only in memory. A node that joins a minority is part of it, but nodes that start during a
//! partition and meet no older member count as a majority. Weights play no part.
//!
//! The survivors of an abrupt scale-down should not have to wait those five minutes. DNS can tell them that the other
//! nodes were stopped on purpose: a node is *delisted* once the DNS name used to find peers no longer returns it. That
//! adds two rules, the second of which keeps the first from creating two majorities:
//!
//! 1. A side whose present voters are all listed removes the voters that are down and delisted, at once.
//! 2. Any other side removes none. It also *yields* (considers itself the minority) if it misses listed voters, and
//!    they are at least as many as its own listed voters. Those nodes may have become a majority by rule 1.
//!
//! Say the voters are `a`, `b` and `c`, DNS lists only `c`, and a partition cuts `c` off. Once `c` has declared `a` and
//! `b` down, it is a majority alone by rule 1. `a` and `b` are two of three, but they yield by rule 2.
//!
//! A partition can outlast the 10 s in which a majority expires a voter. So rule 2 also counts recently expired voters.

use std::collections::BTreeMap;

use thiserror::Error;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Phase;

/// How long a minority counts a down voter, from its last report as a member. The minority can then become a majority.
pub const MINORITY_TIMEOUT: Nanos = Nanos::from_millis(300_000);
/// How long a majority counts a down voter: long enough to learn whether it lost other voters at the same time.
const MAJORITY_TIMEOUT: Nanos = Nanos::from_millis(10_000);
/// How long rule 2 still counts an expired voter, from its last report.
const EXPIRED_VOTER_RETENTION: Nanos = MINORITY_TIMEOUT;

/// An operator could not make the cluster forget a member. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ForgetError {
    /// It is running, or has not been declared down yet.
    #[error(
        "the node is still a member; stop it, and wait until `tollgate status` no longer lists it"
    )]
    StillMember,
    /// The id is wrong, or the cluster neither misses that node nor warns of it.
    #[error(
        "no member is waiting for a node with this id; `tollgate status` names the missing nodes, and the host by which to forget an unreachable seed"
    )]
    NotMissing,
}

/// The voters as one node sees them.
///
/// Use it like a roll call. All calls of one roll call take the same `now`, which identifies it.
///
/// 1. Report every member, this node included, with [`handle_member`](Self::handle_member).
/// 2. Call [`update`](Self::update) or [`update_with_dns`](Self::update_with_dns), which decides this node's side.
/// 3. Call [`expire_down_voters`](Self::expire_down_voters), whose timeout depends on that side. The next roll call
///    counts without the voters that expired.
#[derive(Debug, Default)]
pub struct Quorum {
    voters: BTreeMap<NodeId, Voter>,
    /// The voters that expired while this node was in a majority, and when each was last reported. They do not count
    /// towards a majority, but one that DNS still lists may be running across a partition, so this side may have to
    /// yield to it.
    expired_voters: BTreeMap<NodeId, Nanos>,
    is_minority: bool,
}

#[derive(Clone, Copy, Debug)]
struct Voter {
    /// The last roll call that reported it as a member.
    last_reported: Nanos,
    is_reachable: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Present,
    Unreachable,
    Down,
}

impl Voter {
    fn status(self, roll_call: Nanos) -> Status {
        if self.last_reported != roll_call {
            Status::Down
        } else if self.is_reachable {
            Status::Present
        } else {
            Status::Unreachable
        }
    }
}

impl Quorum {
    /// Reports a current member.
    pub fn handle_member(&mut self, now: Nanos, node: &NodeId, phase: Phase, is_reachable: bool) {
        let voter = Voter {
            last_reported: now,
            is_reachable,
        };
        self.expired_voters.remove(node);
        if phase == Phase::Leaving {
            self.voters.remove(node);
        } else if let Some(known) = self.voters.get_mut(node) {
            *known = voter;
        } else if phase == Phase::Active && is_reachable && !self.is_minority {
            self.voters.insert(node.clone(), voter);
        }
    }

    /// Removes the voters that have been down for 10 seconds, or for [`MINORITY_TIMEOUT`] on the minority side.
    pub fn expire_down_voters(&mut self, now: Nanos) {
        let timeout = if self.is_minority {
            MINORITY_TIMEOUT
        } else {
            MAJORITY_TIMEOUT
        };
        let has_expired = |voter: &Voter| now.saturating_sub(voter.last_reported) >= timeout;
        for (node, voter) in self.voters.extract_if(.., |_, voter| has_expired(voter)) {
            self.expired_voters.insert(node, voter.last_reported);
        }
        // A voter that expires in a minority is already this old, so it is forgotten at once.
        self.expired_voters
            .retain(|_, reported| now.saturating_sub(*reported) < EXPIRED_VOTER_RETENTION);
    }

    /// Removes a voter that is known to be gone for good.
    pub fn forget(&mut self, node: &NodeId) {
        self.voters.remove(node);
        self.expired_voters.remove(node);
    }

    /// Counts the voters in the roll call at `now`, and updates [`is_minority`](Self::is_minority).
    pub fn update(&mut self, now: Nanos) {
        self.update_with_dns(now, |_| false);
    }

    /// As [`update`](Self::update), but takes DNS into account, which may remove voters.
    pub fn update_with_dns(&mut self, now: Nanos, is_delisted: impl Fn(&NodeId) -> bool) {
        self.expired_voters.retain(|node, _| !is_delisted(node));
        let has_delisted_voter_here = self.present_voters(now).any(&is_delisted);
        if has_delisted_voter_here {
            // Rule 2. Removing voters here would be unsafe: two delisted sides would remove each other.
            self.is_minority = self.must_yield(now, &is_delisted) || !self.has_majority(now);
        } else {
            // Rule 1. Without DNS no node is delisted, and this removes nothing.
            self.remove_scaled_down_voters(now, &is_delisted);
            self.is_minority = !self.has_majority(now);
        }
    }

    /// Removes the voters that are both down and delisted, without waiting for them to expire.
    fn remove_scaled_down_voters(&mut self, now: Nanos, is_delisted: impl Fn(&NodeId) -> bool) {
        self.voters
            .retain(|node, voter| !(voter.status(now) == Status::Down && is_delisted(node)));
    }

    /// Whether the listed nodes that this side cannot reach might be a majority, once they stop counting delisted ones.
    /// A tie counts, because those nodes may have the lowest id.
    fn must_yield(&self, now: Nanos, is_delisted: impl Fn(&NodeId) -> bool) -> bool {
        let is_listed = |node: &&NodeId| !is_delisted(node);
        let listed_here = self.present_voters(now).filter(is_listed).count();
        let listed_elsewhere = self.missing_or_expired(now).filter(is_listed).count();
        listed_elsewhere > 0 && listed_elsewhere >= listed_here
    }

    fn has_majority(&self, now: Nanos) -> bool {
        let present = self.present_voters(now).count();
        let missing = self.voters.len().saturating_sub(present);
        let lowest_voter = self.voters.values().next();
        let wins_ties = lowest_voter.is_none_or(|voter| voter.status(now) == Status::Present);
        present > missing || (present == missing && wins_ties)
    }

    fn present_voters(&self, now: Nanos) -> impl Iterator<Item = &NodeId> {
        self.voters
            .iter()
            .filter(move |(_, voter)| voter.status(now) == Status::Present)
            .map(|(node, _)| node)
    }

    fn missing_or_expired(&self, now: Nanos) -> impl Iterator<Item = &NodeId> {
        self.voters
            .iter()
            .filter(move |(_, voter)| voter.status(now) != Status::Present)
            .map(|(node, _)| node)
            .chain(self.expired_voters.keys())
    }

    /// The voters that are missing in the roll call at `now`, whether unreachable or down, and those that have expired
    /// but were reported within [`MINORITY_TIMEOUT`].
    pub fn unreachable_voters(&self, now: Nanos) -> impl Iterator<Item = &NodeId> {
        self.missing_or_expired(now)
    }

    /// The number of voters, present or missing. Expired ones are not included.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.voters.len()
    }

    /// The number of voters that are present in the roll call at `now`.
    #[must_use]
    pub fn present_count(&self, now: Nanos) -> usize {
        self.present_voters(now).count()
    }

    /// Whether the last update put this node in the minority.
    #[must_use]
    pub const fn is_minority(&self) -> bool {
        self.is_minority
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a roll call: its time in seconds, and a letter per reachable member. A capital one is leaving.
    fn is_minority_after(steps: &[(u64, &str)]) -> bool {
        is_minority_with(steps, "")
    }

    /// DNS drops the `delisted` nodes before the last step.
    fn is_minority_with(steps: &[(u64, &str)], delisted: &str) -> bool {
        let mut quorum = Quorum::default();
        for (seconds, members) in steps {
            let now = Nanos::from_millis(seconds * 1000);
            for letter in members.chars() {
                let node = NodeId::new(&letter.to_lowercase().to_string()).unwrap();
                let phase = if letter.is_uppercase() {
                    Phase::Leaving
                } else {
                    Phase::Active
                };
                quorum.handle_member(now, &node, phase, true);
            }
            let is_last = steps.last().is_some_and(|last| last.0 == *seconds);
            quorum.update_with_dns(now, |node| is_last && delisted.contains(node.as_str()));
            quorum.expire_down_voters(now);
        }
        quorum.is_minority()
    }

    #[test]
    fn exactly_one_side_of_a_partition_is_the_minority() {
        for (all, major, minor) in [
            ("abcde", "cde", "ab"),
            ("abcd", "ad", "bc"),
            ("ab", "a", "b"),
        ] {
            assert!(!is_minority_after(&[(0, all), (1, major)]));
            assert!(is_minority_after(&[(0, all), (1, minor)]));
        }
    }

    #[test]
    fn a_voter_that_is_down_and_delisted_stops_voting() {
        let steps = [(0, "abc"), (1, "c"), (2, "cxy"), (30, "cxy")];
        assert!(!is_minority_with(&steps, "ab"));
        assert!(is_minority_with(&steps, "b"));
        assert!(is_minority_with(&steps, ""));
    }

    #[test]
    fn at_most_one_side_is_a_majority_whichever_nodes_dns_lists() {
        // A set of nodes is a bit mask, with `a` as the lowest bit.
        const ALL: u32 = 0b11111;
        let letters = |bits: u32| -> String {
            let all = "abcde".chars().enumerate();
            all.filter(|(bit, _)| bits >> bit & 1 == 1)
                .map(|it| it.1)
                .collect()
        };
        // Each side has at least one node, and DNS lists at least one.
        for (side, delisted) in (1..ALL).flat_map(|side| (0..ALL).map(move |it| (side, it))) {
            let other_side = ALL ^ side;
            // DNS changes before or after the majority has dropped the other side.
            for later in [2, 12] {
                let is_minority = |nodes| {
                    let here = letters(nodes);
                    let steps = [(0, "abcde"), (1, &here), (later, &here), (later + 1, &here)];
                    is_minority_with(&steps, &letters(delisted))
                };
                assert!(
                    is_minority(side) || is_minority(other_side),
                    "{side:b} {delisted:b}"
                );
            }
        }
    }

    #[test]
    fn graceful_leaves_shrink_the_membership_at_once() {
        assert!(!is_minority_after(&[(0, "abcde"), (1, "ABCDe"), (2, "e")]));
    }

    #[test]
    fn a_majority_forgets_a_crashed_voter_after_ten_seconds() {
        assert!(is_minority_after(&[(0, "abcde"), (9, "cde"), (11, "de")]));
        assert!(!is_minority_after(&[(0, "abcde"), (10, "cde"), (11, "de")]));
    }

    #[test]
    fn a_minority_becomes_the_cluster_after_five_minutes() {
        // Voters expire at the end of a roll call, so it takes one more to see the effect.
        assert!(is_minority_after(&[(0, "abc"), (299, "c"), (299, "c")]));
        assert!(!is_minority_after(&[(0, "abc"), (300, "c"), (301, "c")]));
    }

    #[test]
    fn returning_voters_restore_a_majority_and_new_nodes_do_not() {
        assert!(!is_minority_after(&[(0, "abc"), (1, "c"), (2, "bc")]));
        assert!(is_minority_after(&[(0, "abc"), (1, "c"), (2, "cxyz")]));
    }
}

//! During a partition, both sides may decide the same keys. This module tells a node whether its side is the minority.
//!
//! A majority is more than half of the *voters*, or exactly half including the lowest node id. An active, reachable
//! member becomes a voter. A minority adds no voters, so new nodes cannot turn it into a second majority.
//!
//! | A voter is | when it is | It stops being a voter |
//! | --- | --- | --- |
//! | *present* | a member, and reachable | when it begins to leave |
//! | *absent* | a member, but unreachable | when it begins to leave |
//! | *absent* and *down* | missing from the member list | after 10 s in a majority, or five minutes in a minority |
//!
//! The survivors of an abrupt scale-down should not have to wait those five minutes. DNS can tell them that the other
//! nodes were stopped on purpose: a node is *delisted* once the DNS name used to find peers no longer returns it. But a
//! delisted node may still be running, and one DNS answer must never give both sides a majority. So there are two
//! rules. In the examples, the voters are `a`, `b` and `c`, DNS lists only `c`, and `c` cannot reach the other two.
//!
//! 1. A side whose present voters are all listed removes the voters that are down and delisted at once. So `c` removes
//!    `a` and `b`, and is a majority alone.
//! 2. A side with a delisted present voter must expect the other side to apply rule 1. It *yields* (is a minority) if a
//!    listed node is absent, unless more listed nodes are present than absent. So `a` and `b`, which count no listed
//!    node present and one absent, yield to `c`.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Phase;

/// How long after a voter was declared down a minority stops counting it. The minority can then become a majority.
pub const MINORITY_TIMEOUT: Nanos = Nanos::from_millis(300_000);
/// The same for a majority: long enough for this node to learn whether it lost other voters at the same time.
const MAJORITY_TIMEOUT: Nanos = Nanos::from_millis(10_000);

/// The voters as one node sees them. Report every member, this node included, with
/// [`handle_member`](Self::handle_member), then call [`update`](Self::update) with the same instant. A voter not reported
/// at that instant is down.
#[derive(Debug, Default)]
pub struct Quorum {
    voters: BTreeMap<NodeId, Voter>,
    /// Former voters that `shrink` removed, and when each was last seen. They do not count towards a majority. While
    /// DNS lists them, they count as absent for rule 2, because one may be running across a partition and apply rule 1.
    timed_out: BTreeMap<NodeId, Nanos>,
    is_minority: bool,
}

#[derive(Clone, Copy, Debug)]
struct Voter {
    /// When it was last reported as a member.
    last_seen: Nanos,
    is_reachable: bool,
}

impl Voter {
    fn is_present(self, now: Nanos) -> bool {
        !self.is_down(now) && self.is_reachable
    }

    fn is_down(self, now: Nanos) -> bool {
        self.last_seen != now
    }
}

impl Quorum {
    /// Reports a current member.
    pub fn handle_member(&mut self, now: Nanos, node: &NodeId, phase: Phase, is_reachable: bool) {
        let voter = Voter {
            last_seen: now,
            is_reachable,
        };
        self.timed_out.remove(node);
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
        let age = |last_seen: Nanos| now.saturating_sub(last_seen);
        let expired = self
            .voters
            .extract_if(.., |_, voter| age(voter.last_seen) >= timeout);
        self.timed_out
            .extend(expired.map(|(node, voter)| (node, voter.last_seen)));
        self.timed_out
            .retain(|_, last_seen| age(*last_seen) < MINORITY_TIMEOUT);
    }

    /// Removes a voter that is known to be gone for good.
    pub fn forget(&mut self, node: &NodeId) {
        self.voters.remove(node);
        self.timed_out.remove(node);
    }

    /// Updates [`is_minority`](Self::is_minority) from the voters that were reported as reachable at `now`.
    pub fn update(&mut self, now: Nanos) {
        self.update_with_dns(now, |_| false);
    }

    /// As [`update`](Self::update), but first applies the two DNS rules, which may remove voters.
    pub fn update_with_dns(&mut self, now: Nanos, is_delisted: impl Fn(&NodeId) -> bool) {
        self.timed_out.retain(|node, _| !is_delisted(node));
        let must_yield = if self.present(now).any(&is_delisted) {
            // Rule 2.
            let listed_present = self.present(now).filter(|node| !is_delisted(node)).count();
            let listed_absent = self
                .unreachable_voters(now)
                .filter(|node| !is_delisted(node))
                .count();
            listed_absent > 0 && listed_absent >= listed_present
        } else {
            // Rule 1.
            self.voters
                .retain(|node, voter| !(voter.is_down(now) && is_delisted(node)));
            false
        };
        self.is_minority = must_yield || !self.has_majority(now);
    }

    fn has_majority(&self, now: Nanos) -> bool {
        let doubled = self.present(now).count().saturating_mul(2);
        let lowest_voter = self.voters.values().next();
        let wins_ties = lowest_voter.is_none_or(|voter| voter.is_present(now));
        doubled > self.voters.len() || (doubled == self.voters.len() && wins_ties)
    }

    fn present(&self, now: Nanos) -> impl Iterator<Item = &NodeId> {
        let voters = self.voters.iter().filter(move |it| it.1.is_present(now));
        voters.map(|(node, _)| node)
    }

    /// The voters that were not reported as reachable at `now`, and those that timed out recently.
    pub fn unreachable_voters(&self, now: Nanos) -> impl Iterator<Item = &NodeId> {
        let voters = self.voters.iter().filter(move |it| !it.1.is_present(now));
        voters.map(|(node, _)| node).chain(self.timed_out.keys())
    }

    /// The number of voters.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.voters.len()
    }

    /// Whether the last count put this node in the minority.
    #[must_use]
    pub const fn is_minority(&self) -> bool {
        self.is_minority
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a reachable member; a capital one is leaving.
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
    fn no_dns_answer_gives_both_sides_of_a_partition_a_majority() {
        let letters = |bits: u32| -> String {
            let all = "abcde".chars().enumerate();
            all.filter(|(bit, _)| bits >> bit & 1 == 1)
                .map(|it| it.1)
                .collect()
        };
        for (side, delisted) in (1..31).flat_map(|side| (0..31).map(move |it| (side, it))) {
            // DNS changes before or after the majority has dropped the other side.
            for later in [2, 12] {
                let is_minority = |side| {
                    let side = letters(side);
                    let steps = [(0, "abcde"), (1, &side), (later, &side), (later + 1, &side)];
                    is_minority_with(&steps, &letters(delisted))
                };
                assert!(
                    is_minority(side) || is_minority(!side),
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
        assert!(is_minority_after(&[(0, "abc"), (299, "c"), (299, "c")]));
        assert!(!is_minority_after(&[(0, "abc"), (300, "c"), (301, "c")]));
    }

    #[test]
    fn returning_voters_restore_a_majority_and_new_nodes_do_not() {
        assert!(!is_minority_after(&[(0, "abc"), (1, "c"), (2, "bc")]));
        assert!(is_minority_after(&[(0, "abc"), (1, "c"), (2, "cxyz")]));
    }
}

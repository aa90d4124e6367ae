//! Tracks whether this node can reach a majority of the last stable membership.
//!
//! The members of that membership are the voters. Only a majority adds voters, so the two sides of a
//! partition cannot both have one. Exactly half is a majority if it includes the lowest node id.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Phase;

/// How long after a voter was declared down a minority stops counting it.
pub const MINORITY_TIMEOUT: Nanos = Nanos::from_millis(300_000);
/// The same for a majority: long enough to find out whether other voters were lost with it.
const MAJORITY_TIMEOUT: Nanos = Nanos::from_millis(10_000);

/// The voters of one node.
///
/// Report every member with [`handle_member`](Self::handle_member), this node included, and then
/// call [`count`](Self::count) with the same instant.
#[derive(Debug, Default)]
pub struct Quorum {
    voters: BTreeMap<NodeId, Voter>,
    is_minority: bool,
}

#[derive(Clone, Copy, Debug)]
struct Voter {
    /// When it was last reported as a member.
    seen: Nanos,
    is_reachable: bool,
}

impl Quorum {
    /// Reports a current member.
    pub fn handle_member(&mut self, now: Nanos, node: &NodeId, phase: Phase, is_reachable: bool) {
        let voter = Voter {
            seen: now,
            is_reachable,
        };
        if phase == Phase::Leaving {
            self.voters.remove(node);
        } else if let Some(known) = self.voters.get_mut(node) {
            *known = voter;
        } else if phase == Phase::Active && is_reachable && !self.is_minority {
            self.voters.insert(node.clone(), voter);
        }
    }

    /// Forgets the voters that have been down for long enough.
    pub fn shrink(&mut self, now: Nanos) {
        let timeout = if self.is_minority {
            MINORITY_TIMEOUT
        } else {
            MAJORITY_TIMEOUT
        };
        self.voters
            .retain(|_, voter| now.saturating_sub(voter.seen) < timeout);
    }

    /// Counts the voters that were reported as reachable at `now`.
    pub fn count(&mut self, now: Nanos) {
        let is_present = |voter: &&Voter| voter.seen == now && voter.is_reachable;
        let doubled = self
            .voters
            .values()
            .filter(is_present)
            .count()
            .saturating_mul(2);
        let wins_ties = self.voters.values().next().as_ref().is_none_or(is_present);
        self.is_minority =
            doubled < self.voters.len() || doubled == self.voters.len() && !wins_ties;
    }

    /// The size of the last stable membership.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.voters.len()
    }

    /// The result of the last count.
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
            quorum.count(now);
            quorum.shrink(now);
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

//! Delays a cold start (a start of the whole cluster) while cached DNS answers may hide running members.
//!
//! Suppose DNS answers are cached for 30 s, and a deploy has just replaced every node. A new node may get an old
//! answer, find no active member there, and start a second cluster. So it first waits for an answer that is newer than
//! its own start. The starting nodes then take turns: if they became active at once, each would briefly own every key.

use std::{collections::BTreeSet, net::SocketAddr};

use tollgate_cluster::MINORITY_TIMEOUT;
use tollgate_limit::Nanos;
use tollgate_wire::identity::{Identity, Phase};

use super::{ActiveRound, KnownMembers};

/// A node waits this many milliseconds for each joining node with a lower id, for at most [`MAX_TURNS`] of them.
const TURN_MS: u64 = 2_000;
const MAX_TURNS: usize = 4;

#[derive(Debug)]
pub(super) struct DnsWait {
    /// When every answer that was cached before this node started has expired.
    caches_expire_at: Nanos,
    /// Five minutes after the start, which is also how long a minority waits for members that it cannot reach.
    give_up_at: Nanos,
    /// When this node got a fresh answer or gave up on one.
    turns_start_at: Option<Nanos>,
}

impl DnsWait {
    pub(super) const fn new(now: Nanos, ttl: Nanos) -> Self {
        Self {
            caches_expire_at: now.saturating_add(ttl),
            give_up_at: now.saturating_add(MINORITY_TIMEOUT),
            turns_start_at: None,
        }
    }

    /// Whether the wait ends with this round of lookups and dials. The node first needs a DNS
    /// answer that it trusts, or gives up on one at `give_up_at`. It then waits for its turn.
    /// `listed` has the seeds' current addresses.
    pub(super) fn is_over(
        &mut self,
        now: Nanos,
        round: &ActiveRound,
        known: &KnownMembers,
        listed: &BTreeSet<SocketAddr>,
    ) -> bool {
        let own = known.own();
        let is_fresh = round.has_dns_answer && round.started >= self.caches_expire_at;
        let trusts_answer = if known.is_alone() {
            // This node has no other evidence, and an address that failed may belong to a running member.
            is_fresh && !round.has_failure
        } else {
            // This node has met other starting nodes, so weaker evidence will do. An answer that lists this node is at
            // least as recent as its start, unless its address was reused.
            is_fresh || listed.contains(&own.peer)
        };
        if !trusts_answer && now < self.give_up_at {
            return false;
        }
        let goes_first = |other: &&Identity| other.phase == Phase::Joining && other.node < own.node;
        let turns = known.members.iter().filter(goes_first).count();
        let delay = Nanos::from_millis(TURN_MS * turns.min(MAX_TURNS) as u64);
        now >= self.turns_start_at.get_or_insert(now).saturating_add(delay)
    }
}

//! Delays a cold start (a start of the whole cluster) while cached DNS answers may hide running members.
//!
//! Suppose DNS answers are cached for 30 s, and a deploy has just replaced every node. A new node may get an old
//! answer, find no active member there, and start a second cluster. So it first waits for an answer that is newer than
//! its own start. The starting nodes then *stagger* their starts in the order of their ids: if they became active at
//! once, each would briefly own every key.
//!
//! Without `dns_ttl`, only a node that has never run waits, and only while a listed address is silent.
//!
//! A *round* is one pass of lookups and dials of the configured seeds.

use std::{collections::BTreeSet, net::SocketAddr};

use tollgate_cluster::MINORITY_TIMEOUT;
use tollgate_limit::Nanos;
use tollgate_wire::identity::{Identity, Phase};

use super::{KnownMembers, rounds::Round};

/// A node waits this long for each joining node with a lower id, for at most [`MAX_STAGGER_STEPS`] of them.
const STAGGER_STEP_MS: u64 = 2_000;
const MAX_STAGGER_STEPS: usize = 4;
/// How long Kubernetes and most other schedulers let an answer be cached.
const ASSUMED_TTL: Nanos = Nanos::from_millis(30_000);

#[derive(Debug)]
pub(super) struct DnsWait {
    /// When every answer that was cached before this node started has expired.
    caches_expire_at: Nanos,
    /// Five minutes after the start, which is also how long a minority waits for members that it cannot reach.
    give_up_at: Nanos,
    /// When this node first got an answer that it trusts, or gave up on one.
    stagger_from: Option<Nanos>,
    is_ttl_assumed: bool,
}

impl DnsWait {
    pub(super) const fn new(now: Nanos, ttl: Nanos) -> Self {
        Self {
            caches_expire_at: now.saturating_add(ttl),
            give_up_at: now.saturating_add(MINORITY_TIMEOUT),
            stagger_from: None,
            is_ttl_assumed: false,
        }
    }

    pub(super) const fn with_assumed_ttl(now: Nanos) -> Self {
        Self {
            give_up_at: now.saturating_add(ASSUMED_TTL).saturating_add(ASSUMED_TTL),
            is_ttl_assumed: true,
            ..Self::new(now, ASSUMED_TTL)
        }
    }

    /// Advances the wait after a round, and returns whether it is over. `listed` has the seeds' current addresses.
    pub(super) fn poll_over(
        &mut self,
        now: Nanos,
        round: &Round,
        known: &KnownMembers,
        listed: &BTreeSet<SocketAddr>,
    ) -> bool {
        if self.is_ttl_assumed {
            let is_fresh = round.started_at >= self.caches_expire_at;
            return !round.has_failed_dial || is_fresh || now >= self.give_up_at;
        }
        if !self.trusts_answer(round, known, listed) && now < self.give_up_at {
            return false;
        }
        let stagger_from = *self.stagger_from.get_or_insert(now);
        now >= stagger_from.saturating_add(stagger_delay(known))
    }

    fn trusts_answer(
        &self,
        round: &Round,
        known: &KnownMembers,
        listed: &BTreeSet<SocketAddr>,
    ) -> bool {
        let is_fresh = round.has_dns_answer && round.started_at >= self.caches_expire_at;
        if known.is_alone() {
            // This node has no other evidence, and an address that failed may belong to a running member.
            is_fresh && !round.has_failed_dial
        } else {
            // This node has met other starting nodes, so weaker evidence will do. An answer that lists this node is at
            // least as recent as its start, unless its address was reused.
            let own_address = known.own.address();
            is_fresh || listed.contains(&own_address)
        }
    }
}

fn stagger_delay(known: &KnownMembers) -> Nanos {
    let goes_first = |peer: &&Identity| peer.phase == Phase::Joining && peer.node < known.own.node;
    let nodes_ahead = known.peers.iter().filter(goes_first).count();
    Nanos::from_millis(STAGGER_STEP_MS * nodes_ahead.min(MAX_STAGGER_STEPS) as u64)
}

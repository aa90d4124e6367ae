//! Creates this node's [`Identity`], the record that it gossips, and adapts it to foca, the SWIM library.
//!
//! A generation is at least the Unix time in milliseconds, and so also grows across restarts.
//!
//! Invariants: of two identities with the same address, the higher generation wins; each new identity of a node has a
//! higher generation than all its known earlier ones.

use std::net::SocketAddr;

use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    version::PEER,
};

use crate::{
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
    view::GENERATION_STEP,
};

/// The identity with which a node starts, in the joining phase.
#[must_use]
pub fn first_identity(config: &NodeConfig, boot: BootId, clock: &TokioClock) -> Identity {
    Identity {
        node: config.node.clone(),
        boot,
        generation: generation_after(config.last_generation, clock),
        peer: config.peer_address,
        api: config.api_address,
        weight: config.weight.max(1),
        newest_version: PEER.newest(),
        oldest_version: PEER.oldest(),
        phase: Phase::Joining,
        tail: Vec::new(),
    }
}

/// The larger of `last + GENERATION_STEP` and the Unix time in milliseconds.
pub(super) fn generation_after(last: u64, clock: &TokioClock) -> u64 {
    let unix_millis = clock.unix_millis(clock.now());
    unix_millis.max(last.saturating_add(GENERATION_STEP))
}

/// Whether two identities exclude each other: an id belongs to one member, and so does an address.
pub(super) fn shares_id_or_address(one: &Identity, other: &Identity) -> bool {
    one.node == other.node || one.address() == other.address()
}

/// An [`Identity`] that implements foca's identity trait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gossiped(pub(super) Identity);

impl Gossiped {
    pub(super) const fn identity(&self) -> &Identity {
        &self.0
    }
}

pub(super) fn identity_of(member: &foca::Member<Gossiped>) -> &Identity {
    member.id().identity()
}

impl foca::Identity for Gossiped {
    type Addr = SocketAddr;

    /// foca must not renew the identity. The gossip event loop does, because a renewed node has to rejoin.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> SocketAddr {
        self.0.address()
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.0.generation > adversary.0.generation
    }
}

/// What a node is told, and logs, when it meets one that [is too old](is_too_old).
pub(super) const TOO_OLD: &str = "runs a release before 0.11.0; upgrade every node to 0.11.0 first, or stop all \
                                  nodes and start them on this release";

/// Whether a node shares no version of the peer protocol with this one.
pub(super) const fn is_too_old(identity: &Identity) -> bool {
    identity.newest_version < PEER.oldest()
}

#[cfg(test)]
mod tests {
    use foca::Identity as _;

    use super::{GENERATION_STEP, Gossiped, generation_after};
    use crate::{clock::TokioClock, gossip::tests::identity};

    #[test]
    fn a_new_generation_wins_even_if_the_clock_is_behind() {
        let ahead = 1_800_000_000_000;
        let clock = TokioClock::new(ahead / 2);
        assert!(generation_after(0, &clock) >= ahead / 2);
        assert_eq!(generation_after(ahead, &clock), ahead + GENERATION_STEP);
        let clock = TokioClock::new(ahead + 2 * GENERATION_STEP);
        assert!(generation_after(ahead, &clock) >= ahead + 2 * GENERATION_STEP);
    }

    #[test]
    fn the_higher_generation_wins_and_foca_never_renews() {
        let (older, newer) = (Gossiped(identity("n1", 1)), Gossiped(identity("n1", 2)));
        assert!(newer.win_addr_conflict(&older));
        assert!(!older.win_addr_conflict(&newer));
        assert!(!older.win_addr_conflict(&older));
        assert_eq!(older.renew(), None);
    }
}

//! Rendezvous hashing: finds the two members with the highest scores for a *slot* (a partition of the keys). They are
//! its *owner* and its *successor*. Scores use only integers, so that all platforms agree.
//!
//! Scoring every member for every slot is slow in a large cluster. So after a change of members, a slot's owner and
//! successor are compared only with the members that joined, unless one of the two has left.
//!
//! Invariant: both ways give the same result. The lower index, and so the smaller node id, wins a tie.

use std::{cmp::Reverse, hash::Hasher as _};

use siphasher::sip::SipHasher13;
use tollgate_limit::NodeId;
use tollgate_wire::identity::ZoneId;

use super::{Member, MemberIndex, indexed};

/// The first two ranks of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ranks {
    pub(super) owner: MemberIndex,
    pub(super) successor: MemberIndex,
}

impl Ranks {
    pub(super) const EMPTY: Self = Self {
        owner: MemberIndex::NONE,
        successor: MemberIndex::NONE,
    };
}

/// The difference between two lists of members. A member whose weight changes leaves and joins again.
pub(super) struct MemberChange {
    /// The new list.
    members: Vec<Weighted>,
    /// By old index: the member's new index, or `None` if it left.
    new_indexes: Vec<Option<MemberIndex>>,
    /// The new indexes of the members that joined.
    joiners: Vec<MemberIndex>,
}

impl MemberChange {
    /// Both lists are sorted by node id.
    pub(super) fn between(old: &[Member], new: &[Member]) -> Self {
        let mut new_indexes = vec![None; old.len()];
        let mut joiners = Vec::new();
        for (new_index, member) in indexed(new) {
            let position_in_old = old
                .binary_search_by(|it| (&it.node, it.weight).cmp(&(&member.node, member.weight)));
            match position_in_old
                .ok()
                .and_then(|old_index| new_indexes.get_mut(old_index))
            {
                Some(entry) => *entry = Some(new_index),
                None => joiners.push(new_index),
            }
        }
        Self {
            members: new.iter().map(Weighted::from).collect(),
            new_indexes,
            joiners,
        }
    }

    /// A slot's ranks after the change.
    pub(super) fn rerank(&self, slot: u16, old: Ranks) -> Ranks {
        match self.renumber(old) {
            None => rank_all(&self.members, slot),
            Some(ranks) if self.joiners.is_empty() => ranks,
            Some(ranks) => rank_joiners(&self.members, slot, ranks, &self.joiners),
        }
    }

    /// The same two members by their new indexes; `None` if either left, or its rank was empty.
    fn renumber(&self, old: Ranks) -> Option<Ranks> {
        let new_index = |old: MemberIndex| self.new_indexes.get(old.index()).copied().flatten();
        Some(Ranks {
            owner: new_index(old.owner)?,
            successor: new_index(old.successor)?,
        })
    }
}

/// Ranks a slot from scratch.
pub(super) fn rank_all(members: &[Weighted], slot: u16) -> Ranks {
    let hashed_slot = HashedSlot::of(slot);
    let mut ranks = Ranks::EMPTY;
    let (mut owner_score, mut successor_score) = (0, 0);
    for (index, member) in indexed(members) {
        let score = member.score(&hashed_slot);
        if ranks.owner == MemberIndex::NONE || score > owner_score {
            ranks.successor = ranks.owner;
            successor_score = owner_score;
            ranks.owner = index;
            owner_score = score;
        } else if ranks.successor == MemberIndex::NONE || score > successor_score {
            ranks.successor = index;
            successor_score = score;
        }
    }
    ranks
}

/// Updates a slot's ranks for new members: a joiner that beats the successor replaces it, and then swaps with the owner
/// if it beats that too.
pub(super) fn rank_joiners(
    members: &[Weighted],
    slot: u16,
    mut ranks: Ranks,
    joiners: &[MemberIndex],
) -> Ranks {
    let hashed_slot = HashedSlot::of(slot);
    let priority = |index: MemberIndex| {
        let score = members
            .get(index.index())
            .map_or(0, |it| it.score(&hashed_slot));
        (score, Reverse(index))
    };
    let mut successor_priority = priority(ranks.successor);
    for &joiner in joiners {
        let joiner_priority = priority(joiner);
        if joiner_priority > successor_priority {
            ranks.successor = joiner;
            if joiner_priority > priority(ranks.owner) {
                std::mem::swap(&mut ranks.owner, &mut ranks.successor);
            }
            successor_priority = priority(ranks.successor);
        }
    }
    ranks
}

/// The inputs to a member's score.
///
/// A member of weight k gets k *draws*, numbered from 0, and its score is the highest `mix(seed ^ point)` among them.
/// The *seed* is the SipHash of its node id, the *point* is a hash of the slot and the draw's number, and `mix`
/// scrambles 64 bits in a few nanoseconds. Never change the constants: that would change every placement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weighted {
    seed: u64,
    weight: u8,
}

impl From<&Member> for Weighted {
    fn from(member: &Member) -> Self {
        Self {
            seed: seed_of(&member.node),
            weight: member.weight,
        }
    }
}

impl Weighted {
    /// The best of `weight` draws, which makes a member's share of slots proportional to its weight.
    pub(super) fn score(&self, slot: &HashedSlot) -> u64 {
        let first = mix(self.seed ^ slot.first_point);
        (1..self.weight).fold(first, |best, draw| {
            best.max(mix(self.seed ^ point(slot.number, draw)))
        })
    }
}

/// A slot with the point of its first draw, which is precomputed because most members have weight 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashedSlot {
    number: u16,
    first_point: u64,
}

impl HashedSlot {
    pub(super) const fn of(slot: u16) -> Self {
        Self {
            number: slot,
            first_point: point(slot, 0),
        }
    }
}

/// The hash by which nodes compare placements. `members` must be sorted by node id, and `zones` in the same order.
pub(super) fn fingerprint_of(members: &[Member], zones: &[Option<ZoneId>]) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(FINGERPRINT_KEY, 0);
    for member in members {
        write_node(&mut hasher, &member.node);
        hasher.write(&[member.weight]);
    }
    for zone in zones {
        hasher.write(&zone.map_or(0, ZoneId::hash).to_le_bytes());
    }
    hasher.finish()
}

fn seed_of(node: &NodeId) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(SEED_KEY, 0);
    write_node(&mut hasher, node);
    hasher.finish()
}

/// Prefixes the length, so that different lists of names never hash the same bytes.
fn write_node(hasher: &mut SipHasher13, node: &NodeId) {
    let name = node.as_str().as_bytes();
    let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
    hasher.write(&[length]);
    hasher.write(name);
}

const fn point(slot: u16, draw: u8) -> u64 {
    let [high, low] = slot.to_be_bytes();
    mix(POINT_KEY ^ u64::from_be_bytes([0, 0, 0, 0, 0, draw, high, low]))
}

/// The finaliser of `SplitMix64`: a bijection in which every input bit affects every output bit.
const fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

const SEED_KEY: u64 = 0x746f_6c6c_6761_7465;
const FINGERPRINT_KEY: u64 = 0x706c_6163_656d_656e;
const POINT_KEY: u64 = 0x736c_6f74_2064_7261;

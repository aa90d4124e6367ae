//! The rendezvous hash that ranks members for a *slot* (partition of the keys), and the fingerprint by which nodes
//! compare placements. The highest score wins. Both use only integers, so that all platforms agree.
//!
//! A member of weight k gets k *draws*, numbered from 0, and its score is the highest `mix(seed ^ point)` among them.
//! The *seed* is the SipHash of its node id, the *point* is a hash of the slot and the draw's number, and `mix`
//! scrambles 64 bits in a few nanoseconds. Never change the constants: that would change every placement.

use std::hash::Hasher as _;

use siphasher::sip::SipHasher13;
use tollgate_limit::NodeId;
use tollgate_wire::identity::ZoneId;

use super::Member;

/// The inputs to a member's score.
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

/// A hash of the members and their zones. `members` must be sorted by node id, and `zones` must be in the same order.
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

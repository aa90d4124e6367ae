//! Chooses the owner, the successor and the standby of each slot.
//!
//! Rendezvous hashing ranks the active members for every slot by a hash of (slot, node id), so a change moves only the
//! slots of the member that changed. Joining and leaving members own no slot. Each slot has three roles:
//!
//! - The owner ranks first.
//! - The successor ranks second, and owns the slot if the owner leaves.
//! - The standby decides while the owner is unreachable. It is normally the successor. If the successor is in the
//!   owner's [`Zone`], the standby is the best-ranked member outside that zone, if there is one.
//!
//! INV-SAME-PLACEMENT: a placement is a pure function of the set of (node id, weight, zone), on every platform and
//! after any order of events. Hence it uses fixed hash keys and integer arithmetic, and breaks ties by node id.

mod best_draws;
mod member_cap;
mod zone;

use std::{cmp::Reverse, hash::Hasher as _};

use siphasher::sip::SipHasher13;
use tollgate_limit::{NodeId, SLOT_COUNT, SlotId};
use tollgate_wire::identity::{Identity, Phase, ZoneId};

use self::{
    best_draws::BestDraws,
    member_cap::normalized,
    zone::{standby_of, zones_in_use},
};
pub use self::{
    member_cap::{MAX_MEMBERS, Member},
    zone::Zone,
};

/// A member's index in one placement, in the order of node ids. It is not valid in any other placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberIndex(u16);

impl MemberIndex {
    /// Marks an empty rank in the table.
    const NONE: Self = Self(u16::MAX);

    /// The index into [`Placement::members`].
    #[must_use]
    #[inline]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    fn at(index: usize) -> Self {
        u16::try_from(index).map_or(Self::NONE, Self)
    }

    fn to_option(self) -> Option<Self> {
        (self != Self::NONE).then_some(self)
    }
}

/// An immutable table from slot to owner and standby: 256 KiB, or 384 KiB with zones. Each member with a weight above
/// 8 adds 64 KiB, which the placements derived from this one share.
///
/// A lookup is one read of the table, whatever the number of members. A full build hashes every slot
/// for every member; [`with_members`](Self::with_members) does so only for the members that join.
#[derive(Clone, Debug)]
pub struct Placement {
    members: Vec<Member>,
    /// In the order of `members`.
    weighted: Vec<Weighted>,
    /// In the order of `members`.
    slots_owned: Vec<usize>,
    ranks: Box<[Ranks]>,
    /// In the order of `members`. Empty if zones make no difference.
    zones: Vec<Option<ZoneId>>,
    /// By slot. Empty if every standby is the successor.
    standbys: Box<[MemberIndex]>,
    fingerprint: u64,
}

impl Placement {
    /// Builds the placement of these members, given in any order. The first of duplicate nodes counts, a weight of 0
    /// counts as 1, and only the first [`MAX_MEMBERS`] by node id are placed.
    #[must_use]
    pub fn new(members: &[(NodeId, u8)]) -> Self {
        Self::from_ranks(
            Vec::new(),
            Vec::new(),
            vec![Ranks::EMPTY; SLOT_COUNT].into(),
        )
        .with_members(members)
    }

    /// The same result as [`new`](Self::new), computed from this placement in one pass for any number of changes. Only
    /// the slots that lose their owner or successor are ranked from scratch.
    #[must_use]
    pub fn with_members(&self, members: &[(NodeId, u8)]) -> Self {
        let members = normalized(members);
        if members == self.members {
            // This is not a plain copy: the result has no zones.
            return Self::from_ranks(members, self.weighted.clone(), self.ranks.clone());
        }
        let change = MemberChange::between(self, &members);
        let mut table = self.ranks.clone();
        for (slot, ranks) in (0..=u16::MAX).zip(&mut table) {
            *ranks = change.rerank(slot, *ranks);
        }
        Self::from_ranks(members, change.members, table)
    }

    /// The placement of the active ones among all `members` of a cluster; `None` if that is this placement.
    pub(crate) fn updated_for(&self, members: &[&Identity]) -> Option<Self> {
        let active = members.iter().filter(|it| it.phase == Phase::Active);
        let mut weights: Vec<_> = active
            .map(|it| (it.node.clone(), it.weight.max(1)))
            .collect();
        weights.sort();
        let zones = zones_in_use(members);
        let zone_of = |node: &NodeId| zones.get(node).copied();
        let is_current = self.weights() == weights && self.zones_match(zone_of);
        (!is_current).then(|| {
            self.with_members(&weights)
                .with_zones_after(Some(self), zone_of)
        })
    }

    /// The placement with a member added or its weight changed. No member is added beyond [`MAX_MEMBERS`].
    #[must_use]
    pub fn with_member(&self, node: &NodeId, weight: u8) -> Self {
        let mut members = self.weights_without(node);
        if members.len() < MAX_MEMBERS {
            members.push((node.clone(), weight));
        }
        self.with_members(&members)
    }

    /// The placement with one member less.
    #[must_use]
    pub fn without_member(&self, node: &NodeId) -> Self {
        self.with_members(&self.weights_without(node))
    }

    /// The member that ranks first for a slot; `None` without members.
    #[must_use]
    #[inline]
    pub fn owner(&self, slot: SlotId) -> Option<MemberIndex> {
        self.ranks.get(slot.index())?.owner.to_option()
    }

    /// The member that ranks second for a slot, which is also the standby unless it shares the owner's zone.
    #[must_use]
    #[inline]
    pub fn successor(&self, slot: SlotId) -> Option<MemberIndex> {
        self.ranks.get(slot.index())?.successor.to_option()
    }

    /// The node at an index. `None` only for an index from another placement.
    #[must_use]
    pub fn member(&self, index: MemberIndex) -> Option<&NodeId> {
        Some(&self.members.get(index.index())?.node)
    }

    /// The members, sorted by node id and indexed by [`MemberIndex`].
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// A node's index; `None` if it is not a member.
    #[must_use]
    pub fn index_of(&self, node: &NodeId) -> Option<MemberIndex> {
        let found = self.members.binary_search_by(|it| it.node.cmp(node));
        found.ok().map(MemberIndex::at)
    }

    /// A hash of the set of (node id, weight), and of the zones if they make a difference.
    #[must_use]
    pub const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// How many slots a member owns.
    #[must_use]
    pub fn slots_owned(&self, index: MemberIndex) -> usize {
        self.slots_owned.get(index.index()).copied().unwrap_or(0)
    }

    /// The number of slots whose counters a member keeps, as their owner or as a replica.
    #[must_use]
    pub fn slots_kept(&self, member: MemberIndex) -> usize {
        all_slots().filter(|slot| self.keeps(*slot, member)).count()
    }

    /// The most slots that `member` takes on, beyond [`slots_kept`](Self::slots_kept), when one other member leaves.
    ///
    /// Only two cases are computed: the loss of the heaviest member in its own zone, and of the heaviest outside it.
    /// Each takes a few milliseconds at any cluster size.
    #[must_use]
    pub fn most_slots_inherited(&self, member: MemberIndex) -> usize {
        let (same_zone, other_zones): (Vec<_>, Vec<_>) = indexed(&self.members)
            .filter(|(other, _)| *other != member)
            .partition(|(other, _)| self.zone(*other) == self.zone(member));
        let mut most = 0;
        for group in [same_zone, other_zones] {
            if let Some((heaviest, _)) = group.into_iter().max_by_key(|(_, it)| it.weight) {
                most = most.max(self.slots_inherited(member, heaviest));
            }
        }
        most
    }

    /// The number of further slots that `member` keeps once `leaver` is gone. Only the leaver's slots are ranked again.
    fn slots_inherited(&self, member: MemberIndex, leaver: MemberIndex) -> usize {
        let remaining = indexed(&self.weighted).filter(|(index, _)| *index != leaver);
        let (weighted, zones): (Vec<_>, Vec<_>) = remaining
            .map(|(index, it)| (it.clone(), self.zone(index)))
            .unzip();
        let index_after = if member > leaver {
            MemberIndex(member.0.saturating_sub(1))
        } else {
            member
        };
        let will_keep = |slot: SlotId| {
            let ranks = rank_all(&weighted, slot.number());
            let standby = standby_of(indexed(&weighted), &zones, slot.number(), ranks);
            [ranks.owner, ranks.successor, standby].contains(&index_after)
        };
        all_slots()
            .filter(|slot| self.keeps(*slot, leaver) && !self.keeps(*slot, member))
            .filter(|slot| will_keep(*slot))
            .count()
    }

    fn keeps(&self, slot: SlotId, member: MemberIndex) -> bool {
        self.owner(slot) == Some(member) || self.is_replica(slot, member)
    }

    /// The members in the form that [`with_members`](Self::with_members) takes.
    fn weights(&self) -> Vec<(NodeId, u8)> {
        let members = self.members.iter();
        members.map(|it| (it.node.clone(), it.weight)).collect()
    }

    fn weights_without(&self, node: &NodeId) -> Vec<(NodeId, u8)> {
        let mut weights = self.weights();
        weights.retain(|(other, _)| other != node);
        weights
    }

    fn from_ranks(members: Vec<Member>, weighted: Vec<Weighted>, ranks: Box<[Ranks]>) -> Self {
        debug_assert_eq!(ranks.len(), SLOT_COUNT, "every slot has its ranks");
        let mut slots_owned = vec![0_usize; members.len()];
        for rank in &ranks {
            if let Some(owned) = slots_owned.get_mut(rank.owner.index()) {
                *owned = owned.saturating_add(1);
            }
        }
        let fingerprint = fingerprint_of(&members, &[]);
        Self {
            members,
            weighted,
            slots_owned,
            ranks,
            zones: Vec::new(),
            standbys: Box::default(),
            fingerprint,
        }
    }
}

/// Pairs a list that has one item for each member with the members' indexes.
fn indexed<T>(members: &[T]) -> impl Iterator<Item = (MemberIndex, &T)> {
    (0..).map(MemberIndex).zip(members)
}

fn all_slots() -> impl Iterator<Item = SlotId> {
    (0..=u16::MAX).map(SlotId::new)
}

/// The first two ranks of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ranks {
    owner: MemberIndex,
    successor: MemberIndex,
}

impl Ranks {
    const EMPTY: Self = Self {
        owner: MemberIndex::NONE,
        successor: MemberIndex::NONE,
    };
}

/// The difference between two lists of members. A member whose weight changes leaves and joins again.
///
/// Scoring every member for every slot is slow in a large cluster. So a slot's owner and successor are compared only
/// with the members that joined, unless one of the two has left. Both ways give the same result.
struct MemberChange {
    members: Vec<Weighted>,
    /// By old index: the member's new index, or `None` if it left.
    new_indexes: Vec<Option<MemberIndex>>,
    /// The new indexes of the members that joined.
    joiners: Vec<MemberIndex>,
}

impl MemberChange {
    /// `new` is sorted by node id.
    fn between(old: &Placement, new: &[Member]) -> Self {
        let mut new_indexes = vec![None; old.members.len()];
        let (mut members, mut joiners) = (Vec::new(), Vec::new());
        for (new_index, member) in indexed(new) {
            let position_in_old = old
                .members
                .binary_search_by(|it| (&it.node, it.weight).cmp(&(&member.node, member.weight)));
            let known = position_in_old
                .ok()
                .and_then(|at| new_indexes.get_mut(at).zip(old.weighted.get(at)));
            if let Some((entry, weighted)) = known {
                *entry = Some(new_index);
                members.push(weighted.clone());
            } else {
                joiners.push(new_index);
                members.push(Weighted::from(member));
            }
        }
        Self {
            members,
            new_indexes,
            joiners,
        }
    }

    /// A slot's ranks after the change.
    fn rerank(&self, slot: u16, old: Ranks) -> Ranks {
        match self.renumber(old) {
            None => rank_all(&self.members, slot),
            Some(ranks) if self.joiners.is_empty() => ranks,
            Some(ranks) => rank_joiners(&self.members, slot, ranks, &self.joiners),
        }
    }

    /// The same two members by their new indexes; `None` if either left, or its rank was empty.
    fn renumber(&self, old: Ranks) -> Option<Ranks> {
        Some(Ranks {
            owner: self.new_index(old.owner)?,
            successor: self.new_index(old.successor)?,
        })
    }

    fn new_index(&self, old: MemberIndex) -> Option<MemberIndex> {
        *self.new_indexes.get(old.index())?
    }
}

/// Ranks a slot from scratch. The lower index, and so the smaller node id, wins a tie.
fn rank_all(members: &[Weighted], slot: u16) -> Ranks {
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
fn rank_joiners(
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
#[derive(Clone, Debug)]
struct Weighted {
    seed: u64,
    weight: u8,
    /// `None` for a small weight, whose draws are cheap to repeat.
    best_draws: Option<BestDraws>,
}

impl From<&Member> for Weighted {
    fn from(member: &Member) -> Self {
        Self {
            seed: seed_of(&member.node),
            weight: member.weight,
            best_draws: BestDraws::for_weight(member.weight),
        }
    }
}

impl Weighted {
    /// The best of `weight` draws, which makes a member's share of slots proportional to its weight.
    #[inline]
    fn score(&self, slot: &HashedSlot) -> u64 {
        match self.weight {
            1 => mix(self.seed ^ slot.first_point),
            _ => self.best_score(slot),
        }
    }

    #[inline(never)]
    fn best_score(&self, slot: &HashedSlot) -> u64 {
        let score_of = |draw| mix(self.seed ^ point(slot.number, draw));
        if let Some(best_draws) = &self.best_draws {
            let find = || self.best_draw(slot.number);
            return score_of(best_draws.get_or_find(slot.number, find));
        }
        let first = mix(self.seed ^ slot.first_point);
        (1..self.weight).map(score_of).fold(first, u64::max)
    }

    fn best_draw(&self, slot: u16) -> u8 {
        let mut best_draw = 0;
        let mut best_score = 0;
        for draw in 0..self.weight {
            let score = mix(self.seed ^ point(slot, draw));
            if score > best_score {
                // Only about six of 255 draws beat all earlier ones, so a branch is faster than conditional moves.
                std::hint::cold_path();
                best_draw = draw;
                best_score = score;
            }
        }
        best_draw
    }
}

/// A slot with the point of its first draw, which is precomputed because most members have weight 1.
#[derive(Clone, Copy, Debug)]
struct HashedSlot {
    number: u16,
    first_point: u64,
}

impl HashedSlot {
    const fn of(slot: u16) -> Self {
        Self {
            number: slot,
            first_point: point(slot, 0),
        }
    }
}

/// The hash by which nodes compare placements. `members` must be sorted by node id, and `zones` in the same order.
fn fingerprint_of(members: &[Member], zones: &[Option<ZoneId>]) -> u64 {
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

#[cfg(test)]
mod tests;

//! Placement: the owner and standby of each *slot* (partition of the keys). The owner decides the slot's checks.
//!
//! Rendezvous hashing ranks the members for every slot by a hash of (slot, node id), so a change moves only the slots
//! of the member that changed. Each slot has three roles:
//!
//! - The *owner* ranks first.
//! - The *successor* ranks second, and owns the slot if the owner leaves.
//! - The *standby* decides while the owner is unreachable. It is normally the successor. If the successor is in the
//!   owner's [`Zone`], the standby is the best-ranked member outside that zone, if there is one.
//!
//! INV-SAME-PLACEMENT: a placement is a pure function of the set of (node id, weight, zone), on every platform and
//! after any order of events. Hence it uses fixed hash keys and integer arithmetic, and breaks ties by node id.

mod rendezvous;
mod zones_and_standby;

use tollgate_limit::{NodeId, SLOT_COUNT, SlotId};
use tollgate_wire::identity::ZoneId;

use self::rendezvous::{MemberChange, Ranks, Weighted, fingerprint_of, rank_all};
pub(crate) use self::zones_and_standby::ZONES_VERSION;
pub use self::zones_and_standby::Zone;
use self::zones_and_standby::{effective_zones, standby_of};

/// The most members of a placement.
pub const MAX_MEMBERS: usize = 1_000;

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

/// A member and its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// Its share of slots, relative to the others', at least 1.
    pub weight: u8,
}

/// An immutable table from slot to owner and standby: 256 KiB, or 384 KiB with zones.
///
/// A lookup is one read of the table, whatever the number of members. A full build hashes every slot
/// for every member; [`with_members`](Self::with_members) does so only for the members that join.
#[derive(Clone, Debug)]
pub struct Placement {
    members: Vec<Member>,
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
        Self::from_ranks(Vec::new(), vec![Ranks::EMPTY; SLOT_COUNT].into()).with_members(members)
    }

    /// The same result as [`new`](Self::new), computed from this placement in one pass for any number of changes. Only
    /// the slots that lose their owner or successor are ranked from scratch.
    #[must_use]
    pub fn with_members(&self, members: &[(NodeId, u8)]) -> Self {
        let members = normalized(members);
        if members == self.members {
            // This is not a plain copy: the result has no zones.
            return Self::from_ranks(members, self.ranks.clone());
        }
        let change = MemberChange::between(&self.members, &members);
        let mut table = self.ranks.clone();
        for (slot, ranks) in (0..=u16::MAX).zip(&mut table) {
            *ranks = change.rerank(slot, *ranks);
        }
        Self::from_ranks(members, table)
    }

    /// Keeps the owners, and puts each standby in another zone than its owner where possible. A member without a zone
    /// counts as a zone of its own. The other `with_*` methods return placements without zones.
    #[must_use]
    pub fn with_zones(self, zone_of: impl Fn(&NodeId) -> Option<ZoneId>) -> Self {
        let zones = effective_zones(&self.members, zone_of);
        if zones == self.zones {
            return self;
        }
        let standbys = if zones.is_empty() {
            Box::default()
        } else {
            let weighted: Vec<Weighted> = self.members.iter().map(Weighted::from).collect();
            (0..=u16::MAX)
                .zip(&self.ranks)
                .map(|(slot, ranks)| standby_of(&weighted, &zones, slot, *ranks))
                .collect()
        };
        Self {
            standbys,
            fingerprint: fingerprint_of(&self.members, &zones),
            zones,
            ..self
        }
    }

    /// Whether [`with_zones`](Self::with_zones) would change nothing.
    pub(crate) fn zones_match(&self, zone_of: impl Fn(&NodeId) -> Option<ZoneId>) -> bool {
        effective_zones(&self.members, zone_of) == self.zones
    }

    /// The zone that this placement uses for a member; `None` if zones make no difference.
    #[must_use]
    pub fn zone(&self, member: MemberIndex) -> Option<ZoneId> {
        *self.zones.get(member.index())?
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

    /// The member that decides a slot while its owner is unreachable; `None` with fewer than two members.
    #[must_use]
    #[inline]
    pub fn standby(&self, slot: SlotId) -> Option<MemberIndex> {
        match self.standbys.get(slot.index()) {
            Some(standby) => standby.to_option(),
            None => self.successor(slot),
        }
    }

    /// The member that ranks second for a slot, which is also the standby unless it shares the owner's zone.
    #[must_use]
    #[inline]
    pub fn successor(&self, slot: SlotId) -> Option<MemberIndex> {
        self.ranks.get(slot.index())?.successor.to_option()
    }

    /// Whether a member keeps a replica of a slot. The successor does, so that it can take over at once.
    #[must_use]
    #[inline]
    pub fn is_replica(&self, slot: SlotId, member: MemberIndex) -> bool {
        self.standby(slot) == Some(member) || self.successor(slot) == Some(member)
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
        let remaining = indexed(&self.members).filter(|(index, _)| *index != leaver);
        let (weighted, zones): (Vec<_>, Vec<_>) = remaining
            .map(|(index, it)| (Weighted::from(it), self.zone(index)))
            .unzip();
        let index_after = if member > leaver {
            MemberIndex(member.0.saturating_sub(1))
        } else {
            member
        };
        let will_keep = |slot: SlotId| {
            let ranks = rank_all(&weighted, slot.number());
            let standby = standby_of(&weighted, &zones, slot.number(), ranks);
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
    pub(crate) fn weights(&self) -> Vec<(NodeId, u8)> {
        let members = self.members.iter();
        members.map(|it| (it.node.clone(), it.weight)).collect()
    }

    fn weights_without(&self, node: &NodeId) -> Vec<(NodeId, u8)> {
        let mut weights = self.weights();
        weights.retain(|(other, _)| other != node);
        weights
    }

    fn from_ranks(members: Vec<Member>, ranks: Box<[Ranks]>) -> Self {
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
            slots_owned,
            ranks,
            zones: Vec::new(),
            standbys: Box::default(),
            fingerprint,
        }
    }
}

/// Applies the rules of [`Placement::new`], and sorts by node id.
fn normalized(members: &[(NodeId, u8)]) -> Vec<Member> {
    let mut members: Vec<Member> = members
        .iter()
        .map(|(node, weight)| Member {
            node: node.clone(),
            weight: (*weight).max(1),
        })
        .collect();
    // A stable sort, so that the first duplicate is kept.
    members.sort_by(|one, other| one.node.cmp(&other.node));
    members.dedup_by(|later, first| later.node == first.node);
    members.truncate(MAX_MEMBERS);
    members
}

/// Pairs a list that has one item for each member with the members' indexes.
fn indexed<T>(members: &[T]) -> impl Iterator<Item = (MemberIndex, &T)> {
    (0..).map(MemberIndex).zip(members)
}

fn all_slots() -> impl Iterator<Item = SlotId> {
    (0..=u16::MAX).map(SlotId::new)
}

#[cfg(test)]
mod tests;

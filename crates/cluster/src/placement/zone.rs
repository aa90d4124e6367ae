//! Keeps a slot's standby outside its owner's zone.
//!
//! The standby is the member with the best rendezvous score outside the owner's zone. If the owner has no zone, or no
//! member is outside it, the standby is the successor: the second-best member overall. Zones never change the owner.
//! The successor keeps a replica in either case. Zones take effect only once every member's release supports them.
//!
//! A member without a zone counts as outside every zone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::Hasher as _,
};

use siphasher::sip::SipHasher13;
use tollgate_limit::{NodeId, SlotId};
use tollgate_wire::identity::{Identity, ZoneId};

use super::{
    HashedSlot, Member, MemberChange, MemberIndex, Placement, Ranks, Weighted, fingerprint_of,
    indexed,
};

/// The SipHash key that turns a zone's name into its id. Never change it: all nodes must compute the same ids.
const ZONE_KEY: u64 = 0x7a6f_6e65_206e_616d;

/// The name of a failure domain, such as a host, a rack or an availability zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zone(String);

impl Zone {
    /// The longest name, which is also the longest host name.
    pub const MAX_LENGTH: usize = 253;

    /// Returns `None` unless the name has 1 to 253 printable ASCII characters and no spaces.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        let fits = (1..=Self::MAX_LENGTH).contains(&name.len());
        (fits && name.bytes().all(|byte| byte.is_ascii_graphic())).then(|| Self(name.to_owned()))
    }

    /// The hash by which placement compares zones.
    #[must_use]
    pub fn id(&self) -> ZoneId {
        let mut hasher = SipHasher13::new_with_keys(ZONE_KEY, 0);
        hasher.write(self.0.as_bytes());
        ZoneId::new(hasher.finish())
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Placement {
    /// Keeps the owners, and puts each standby in another zone than its owner where possible. A member without a zone
    /// counts as a zone of its own. The other `with_*` methods return placements without zones.
    #[must_use]
    pub fn with_zones(self, zone_of: impl Fn(&NodeId) -> Option<ZoneId>) -> Self {
        self.with_zones_after(None, zone_of)
    }

    /// As [`with_zones`](Self::with_zones). The standbys of an `old` placement save most of the work.
    pub(super) fn with_zones_after(
        self,
        old: Option<&Self>,
        zone_of: impl Fn(&NodeId) -> Option<ZoneId>,
    ) -> Self {
        let zones = effective_zones(&self.members, zone_of);
        if zones == self.zones {
            return self;
        }
        let standbys = if zones.is_empty() {
            Box::default()
        } else {
            self.standbys_after(old, &zones)
        };
        Self {
            standbys,
            fingerprint: fingerprint_of(&self.members, &zones),
            zones,
            ..self
        }
    }

    /// If a slot keeps its owner and its standby remains a member, only the joiners can displace that standby.
    fn standbys_after(&self, old: Option<&Self>, zones: &[Option<ZoneId>]) -> Box<[MemberIndex]> {
        let change = old.map(|old| (old, MemberChange::between(old, &self.members)));
        let change = change.filter(|(old, change)| {
            let keeps_zone = |index| {
                change
                    .new_index(index)
                    .is_none_or(|new| zones.get(new.index()) == Some(&old.zone(index)))
            };
            indexed(&old.members).all(|(index, _)| keeps_zone(index))
        });
        let contenders = |slot: SlotId, owner: MemberIndex| {
            let (old, change) = change.as_ref()?;
            let standby = change.new_index(old.standby(slot)?)?;
            let indexes = change.joiners.iter().copied().chain([standby]);
            let members = indexes.filter_map(|it| Some((it, self.weighted.get(it.index())?)));
            (change.new_index(old.owner(slot)?)? == owner).then_some(members)
        };
        let standby =
            |(slot, ranks): (u16, &Ranks)| match contenders(SlotId::new(slot), ranks.owner) {
                Some(contenders) => standby_of(contenders, zones, slot, *ranks),
                None => standby_of(indexed(&self.weighted), zones, slot, *ranks),
            };
        (0..=u16::MAX).zip(&self.ranks).map(standby).collect()
    }

    /// Whether [`with_zones`](Self::with_zones) would change nothing.
    pub(super) fn zones_match(&self, zone_of: impl Fn(&NodeId) -> Option<ZoneId>) -> bool {
        effective_zones(&self.members, zone_of) == self.zones
    }

    /// The zone that this placement uses for a member; `None` if zones make no difference.
    #[must_use]
    pub fn zone(&self, member: MemberIndex) -> Option<ZoneId> {
        *self.zones.get(member.index())?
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

    /// Whether a member keeps a replica of a slot. The successor does, so that it can take over at once.
    #[must_use]
    #[inline]
    pub fn is_replica(&self, slot: SlotId, member: MemberIndex) -> bool {
        self.standby(slot) == Some(member) || self.successor(slot) == Some(member)
    }
}

/// The zones of those `members` that have one.
pub(super) fn zones_in_use<'a>(members: &[&'a Identity]) -> BTreeMap<&'a NodeId, ZoneId> {
    members
        .iter()
        .filter_map(|it| Some((&it.node, it.zone()?)))
        .collect()
}

/// The standby of `slot`, by the rule above. `zones` is empty or has one entry per member. The lower index wins a tie.
pub(super) fn standby_of<'a>(
    contenders: impl Iterator<Item = (MemberIndex, &'a Weighted)>,
    zones: &[Option<ZoneId>],
    slot: u16,
    ranks: Ranks,
) -> MemberIndex {
    let zone = |member: MemberIndex| zones.get(member.index()).copied().flatten();
    let owner_zone = zone(ranks.owner);
    if owner_zone.is_none() || zone(ranks.successor) != owner_zone {
        return ranks.successor;
    }
    let hashed_slot = HashedSlot::of(slot);
    let outside = contenders.filter(|(index, _)| zone(*index) != owner_zone);
    outside
        .max_by_key(|(index, member)| (member.score(&hashed_slot), Reverse(*index)))
        .map_or(ranks.successor, |(index, _)| index)
}

/// Each member's zone. Empty if zones cannot change any standby: all members are in one zone, or no two share one.
fn effective_zones(
    members: &[Member],
    zone_of: impl Fn(&NodeId) -> Option<ZoneId>,
) -> Vec<Option<ZoneId>> {
    let zones: Vec<_> = members.iter().map(|it| zone_of(&it.node)).collect();
    let mut seen = BTreeSet::new();
    let is_shared = zones.iter().flatten().any(|zone| !seen.insert(zone));
    let differ = zones.iter().any(|zone| Some(zone) != zones.first());
    if is_shared && differ {
        zones
    } else {
        Vec::new()
    }
}

//! Zones (failure domains), and the rule that keeps a slot's *standby* (its replica) outside its owner's zone.
//!
//! The standby is the member with the best rendezvous score outside the owner's zone. If the owner has no zone, or no
//! member is outside it, the standby is the successor: the second-best member overall. Zones never change the owner.
//!
//! A *slot* is a partition of the keys. A member without a zone counts as outside every zone.

use std::{cmp::Reverse, collections::BTreeSet, fmt, hash::Hasher as _};

use siphasher::sip::SipHasher13;
use tollgate_limit::NodeId;
use tollgate_wire::identity::ZoneId;

use super::{
    Member, MemberIndex, indexed,
    rendezvous::{HashedSlot, Ranks, Weighted},
};

/// The first version of the peer protocol whose members place standbys by zone.
pub(crate) const ZONES_VERSION: u8 = 3;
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

/// The standby of `slot`, by the rule above. `zones` is empty or has one entry per member. The lower index wins a tie.
pub(super) fn standby_of(
    members: &[Weighted],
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
    let outside = indexed(members).filter(|(index, _)| zone(*index) != owner_zone);
    outside
        .max_by_key(|(index, member)| (member.score(&hashed_slot), Reverse(*index)))
        .map_or(ranks.successor, |(index, _)| index)
}

/// Each member's zone. Empty if zones cannot change any standby: all members are in one zone, or no two share one.
pub(super) fn effective_zones(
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

//! Finds the two members with the highest rendezvous scores for a *slot* (a partition of the keys): its *owner* and its
//! *successor*.
//!
//! Scoring every member for every slot is slow in a large cluster. So after a change of members, a slot's owner and
//! successor are compared only with the members that joined, unless one of the two has left.
//!
//! Invariant: both ways give the same result. The lower index, and so the smaller node id, wins a tie.

use std::cmp::Reverse;

use super::{
    Member, MemberIndex, indexed,
    score::{HashedSlot, Weighted},
};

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
    // The slot's part of the hash input, which is computed once for all members.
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

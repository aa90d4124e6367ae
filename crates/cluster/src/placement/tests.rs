//! Tests of placement: balance, minimal movement, zones and determinism.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tollgate_limit::{NodeId, SLOT_COUNT, SlotId};

use super::{
    HashedSlot, MAX_MEMBERS, Member, MemberIndex, Placement, Ranks, Weighted, Zone, all_slots,
    rank_all, rank_joiners,
};
use crate::testing::{equal_members, nth_node as node};

/// The placement of `count` members of equal weight.
fn plain(count: usize) -> Placement {
    Placement::new(&equal_members(count))
}

fn owner_name(placement: &Placement, slot: SlotId) -> &NodeId {
    placement.member(placement.owner(slot).unwrap()).unwrap()
}

fn standby_name(placement: &Placement, slot: SlotId) -> &NodeId {
    placement.member(placement.standby(slot).unwrap()).unwrap()
}

#[track_caller]
fn assert_same(one: &Placement, other: &Placement) {
    assert_eq!(one.members(), other.members());
    assert_eq!(one.fingerprint(), other.fingerprint());
    assert!(one.ranks == other.ranks, "the tables differ");
    assert_eq!(one.slots_owned, other.slots_owned);
}

#[test]
fn an_empty_cluster_has_no_owners() {
    let placement = Placement::new(&[]);
    assert_eq!(placement.owner(SlotId::new(0)), None);
    assert_eq!(placement.standby(SlotId::new(u16::MAX)), None);
    assert_same(&placement, &plain(1).without_member(&node(0)));
}

#[test]
fn a_single_member_owns_all_slots_and_has_no_standby() {
    let placement = plain(1);
    let own = placement.index_of(&node(0)).unwrap();
    assert!(all_slots().all(|slot| placement.owner(slot) == Some(own)));
    assert!(all_slots().all(|slot| placement.standby(slot).is_none()));
    assert_eq!(placement.slots_owned(own), SLOT_COUNT);
}

#[test]
fn slots_are_shared_evenly_and_each_has_a_standby() {
    for count in [2, 3, 5, 10] {
        let placement = plain(count);
        let mean = SLOT_COUNT / count;
        let mut standby_slots = vec![0; count];
        for slot in all_slots() {
            let (owner, standby) = (placement.owner(slot), placement.standby(slot));
            assert_ne!(owner, standby);
            standby_slots[standby.unwrap().index()] += 1;
        }
        for (index, standby_slots) in standby_slots.into_iter().enumerate() {
            for share in [placement.slots_owned(MemberIndex::at(index)), standby_slots] {
                assert!(
                    share.abs_diff(mean) * 20 < mean,
                    "{share} of {mean} at {count}"
                );
            }
        }
    }
}

#[test]
fn a_share_is_proportional_to_its_weight() {
    let members = [(node(0), 1), (node(1), 2), (node(2), 5), (node(3), 200)];
    let placement = Placement::new(&members);
    for (name, weight) in members {
        let owned = placement.slots_owned(placement.index_of(&name).unwrap());
        let expected = SLOT_COUNT * usize::from(weight) / 208;
        let slack = 3 * expected.isqrt() + expected / 50;
        assert!(owned.abs_diff(expected) < slack, "{owned} of {expected}");
    }
}

#[test]
fn similar_node_ids_are_placed_independently() {
    let names = ["a", "b", "a.a", "aa", "node-1", "node-10"];
    let members = names.map(|name| (NodeId::new(name).unwrap(), 1));
    let placement = Placement::new(&members);
    let mut pairs = BTreeMap::new();
    for slot in all_slots() {
        let pair = (placement.owner(slot), placement.standby(slot));
        *pairs.entry(pair).or_insert(0_usize) += 1;
    }
    assert_eq!(pairs.len(), 30, "every pair of owner and standby occurs");
    let mean = SLOT_COUNT / 30;
    assert!(pairs.values().all(|count| count.abs_diff(mean) * 8 < mean));
}

#[test]
fn a_leave_moves_only_that_members_slots_to_their_standbys() {
    let before = plain(5);
    let after = before.without_member(&node(2));
    for slot in all_slots() {
        let expected = match owner_name(&before, slot) {
            owner if *owner == node(2) => standby_name(&before, slot),
            owner => owner,
        };
        assert_eq!(owner_name(&after, slot), expected);
    }
}

#[test]
fn a_join_moves_only_the_new_members_share() {
    let before = plain(4);
    let after = before.with_member(&node(9), 1);
    let mut taken = 0;
    for slot in all_slots() {
        let owner = owner_name(&after, slot);
        if *owner == node(9) {
            taken += 1;
            assert_eq!(standby_name(&after, slot), owner_name(&before, slot));
        } else {
            assert_eq!(owner, owner_name(&before, slot));
        }
    }
    assert!(taken > SLOT_COUNT / 5 * 9 / 10 && taken < SLOT_COUNT / 5 * 11 / 10);
}

/// Two releases that disagreed here would both own a slot, so these values must never change.
#[test]
fn the_placement_never_changes_between_releases() {
    let placement = Placement::new(&[(node(1), 1), (node(2), 1), (node(3), 3)]);
    let owners: Vec<_> = [0, 1, 2, 1_000, 65_535]
        .map(|slot| placement.owner(SlotId::new(slot)).unwrap().index())
        .into();
    assert_eq!(owners, [2, 0, 2, 2, 1]);
    assert_eq!(placement.fingerprint(), 10_058_427_131_998_220_775);
}

#[test]
fn a_heavy_members_draws_are_made_once_and_give_the_same_scores() {
    let first = Placement::new(&[(node(2), 9), (node(3), 255)]);
    let later = first.with_member(&node(1), 1);
    assert!(later.weighted[0].best_draws.is_none());
    for cached in &later.weighted[1..] {
        let uncached = Weighted {
            best_draws: None,
            ..cached.clone()
        };
        let best_draws = cached.best_draws.as_ref().unwrap();
        for slot in 0..=u16::MAX {
            best_draws.get_or_find(slot, || panic!("the first placement made these draws"));
            let slot = HashedSlot::of(slot);
            assert_eq!(cached.score(&slot), uncached.score(&slot));
        }
    }
    let with_new_weight = later.with_member(&node(3), 20);
    let from_scratch = Placement::new(&[(node(1), 1), (node(2), 9), (node(3), 20)]);
    assert_same(&with_new_weight, &from_scratch);
}

#[test]
fn the_member_list_is_sorted_cleaned_and_bounded() {
    let twice = Placement::new(&[(node(2), 1), (node(1), 0), (node(2), 7)]);
    assert_eq!(twice.weights(), [(node(1), 1), (node(2), 1)]);

    let full = plain(MAX_MEMBERS + 5);
    assert_eq!(full.members().len(), MAX_MEMBERS);
    assert_eq!(full.index_of(&node(99_999)), None);
    assert_same(&full.with_member(&node(99_999), 1), &full);
}

#[test]
fn different_member_sets_have_different_fingerprints() {
    let name = |text| NodeId::new(text).unwrap();
    let sets: [&[(NodeId, u8)]; 6] = [
        &[],
        &[(name("a"), 1)],
        &[(name("a"), 2)],
        &[(name("b"), 1)],
        &[(name("a"), 1), (name("b"), 1)],
        &[(name("ab"), 1)],
    ];
    let mut fingerprints: Vec<_> = sets.map(|set| Placement::new(set).fingerprint()).into();
    fingerprints.sort_unstable();
    fingerprints.dedup();
    assert_eq!(fingerprints.len(), sets.len());
}

/// Node k is in the zone with the k-th letter; `-` is no zone.
fn zoned(letters: &str) -> Placement {
    plain(letters.len()).with_zones(|node| {
        let number: usize = node.as_str()[1..].parse().unwrap();
        let letter = &letters[number..=number];
        (letter != "-").then(|| Zone::new(letter).unwrap().id())
    })
}

#[test]
fn zones_move_standbys_and_no_owners() {
    for letters in ["aaabbbccc", "aaaab", "aa-"] {
        let (plain, zoned) = (plain(letters.len()), zoned(letters));
        assert_ne!(zoned.fingerprint(), plain.fingerprint());
        let zone = |member: Option<MemberIndex>| letters.as_bytes()[member.unwrap().index()];
        for slot in all_slots() {
            let home = zone(plain.owner(slot));
            assert_eq!(zoned.owner(slot), plain.owner(slot));
            assert_eq!(zoned.successor(slot), plain.standby(slot));
            assert_ne!(zone(zoned.standby(slot)), home);
            if zone(plain.standby(slot)) != home {
                assert_eq!(zoned.standby(slot), plain.standby(slot));
            }
        }
    }
}

#[test]
fn the_standby_owns_the_slot_after_the_loss_of_the_owners_zone() {
    let (before, survivors) = (zoned("bbbcccaaa"), zoned("bbbccc"));
    for slot in all_slots().filter(|slot| before.owner(*slot).unwrap().index() >= 6) {
        assert_eq!(owner_name(&survivors, slot), standby_name(&before, slot));
    }
}

#[test]
fn zones_that_make_no_difference_keep_the_fingerprint() {
    for letters in ["aaa", "abc", "---", "a--"] {
        assert_same(&zoned(letters), &plain(3));
    }
}

/// Members that hash a name differently would disagree about standbys.
#[test]
fn the_id_of_a_zone_never_changes() {
    assert_eq!(
        Zone::new("eu-west-1a").unwrap().id().hash(),
        8_758_498_658_605_062_558
    );
    for name in ["", "two words", "\u{1b}[31m", &"z".repeat(254)] {
        assert_eq!(Zone::new(name), None);
    }
}

/// Ties do not occur in practice, but full and incremental builds must still break them alike.
#[test]
fn equal_scores_rank_by_node_id() {
    let member = Member {
        node: node(1),
        weight: 1,
    };
    let equals = [&member; 3].map(Weighted::from);
    let ranks = |owner, successor| Ranks {
        owner: MemberIndex(owner),
        successor: MemberIndex(successor),
    };
    assert_eq!(rank_all(&equals, 7), ranks(0, 1));
    for (before, joiner) in [(ranks(1, 2), 0), (ranks(0, 2), 1), (ranks(0, 1), 2)] {
        assert_eq!(
            rank_joiners(&equals, 7, before, &[MemberIndex(joiner)]),
            ranks(0, 1)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn several_changes_at_once_equal_a_full_build(
        before in prop::collection::vec((0_usize..12, 1_u8..3), 0..16),
        after in prop::collection::vec((0_usize..12, 1_u8..3), 0..16),
    ) {
        let named = |(number, weight)| (node(number), weight);
        let before: Vec<_> = before.into_iter().map(named).collect();
        let after: Vec<_> = after.into_iter().map(named).collect();
        assert_same(&Placement::new(&before).with_members(&after), &Placement::new(&after));
    }

    /// INV-SAME-PLACEMENT: only the final set of members matters, not the order of joins and leaves.
    #[test]
    fn the_placement_does_not_depend_on_the_order_of_events(
        events in prop::collection::vec((0_usize..12, prop::option::of(1_u8..4)), 1..24),
    ) {
        let mut set = BTreeMap::new();
        let mut placement = Placement::new(&[]);
        for (number, weight) in events {
            let name = node(number);
            placement = match weight {
                Some(weight) => {
                    set.insert(name.clone(), weight);
                    placement.with_member(&name, weight)
                }
                None => {
                    set.remove(&name);
                    placement.without_member(&name)
                }
            };
        }
        let mut members: Vec<_> = set.into_iter().collect();
        assert_same(&placement, &Placement::new(&members));
        members.reverse();
        assert_same(&placement, &Placement::new(&members));
    }
}

#[test]
fn the_slots_that_a_member_inherits_depend_on_weights_and_zones() {
    // Each member's weight and zone, and the first member's slots after the worst loss, in percent of those before.
    for (layout, percent) in [
        (&[(1, 0), (1, 0)][..], 100),
        (&[(1, 0), (1, 0), (1, 0)], 150),
        (&[(1, 0), (1, 0), (1, 0), (1, 0)], 133),
        (&[(1, 0), (1, 0), (1, 1), (1, 1)], 171),
        (&[(1, 0), (1, 1), (1, 1)], 100),
        (&[(1, 0), (2, 0), (2, 0)], 214),
    ] {
        let members: Vec<_> = (0..layout.len())
            .map(|it| (node(it), layout[it].0))
            .collect();
        let zone_of = |node: &NodeId| {
            let number = members.iter().position(|it| it.0 == *node)?;
            Zone::new(&format!("z{}", layout[number].1)).map(|it| it.id())
        };
        let placement = Placement::new(&members).with_zones(zone_of);
        let first = placement.index_of(&node(0)).unwrap();
        let kept = placement.slots_kept(first);
        let after = kept + placement.most_slots_inherited(first);
        assert!(
            (after * 100 / kept).abs_diff(percent) <= 3,
            "{layout:?}: {kept} to {after}"
        );
    }
}

#[test]
fn standbys_that_are_updated_equal_those_that_are_computed_anew() {
    // A character is a member's zone, `-` a member without one, and a space no member.
    let steps = [
        "aa",
        "aab",
        "aabbc",
        "aabbcc-a",
        "a bbcc-a",
        " abb c-ab",
        " bbb c-ab",
        " bbb",
        "abbb",
    ];
    let mut placement = plain(0);
    for step in steps {
        let listed = equal_members(step.len()).into_iter().zip(step.chars());
        let (members, zones): (Vec<_>, Vec<_>) = listed.filter(|(_, zone)| *zone != ' ').unzip();
        let zone_of = |node: &NodeId| {
            let zone = zones[members.iter().position(|(it, _)| it == node)?];
            (zone != '-').then(|| Zone::new(&zone.to_string()).unwrap().id())
        };
        placement = placement
            .with_members(&members)
            .with_zones_after(Some(&placement), zone_of);
        let anew = Placement::new(&members).with_zones(zone_of);
        assert!(placement.standbys == anew.standbys, "{step}");
    }
}

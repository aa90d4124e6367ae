//! Tests of the operator state's merging, expiry and digests.

use std::sync::Arc;

use proptest::{prelude::*, test_runner::RngSeed};
use tollgate_limit::{Override, OverrideId};
use tollgate_wire::peer::{StateEntry, StateValue};

use super::{Author, StateMap};

fn block(id: u64, expires_at_ms: Option<u64>) -> StateValue {
    let mut value = Override::new(OverrideId::new(id));
    value.expires_at_ms = expires_at_ms;
    StateValue::Override(Arc::new(value))
}

/// Pulls into `to` at a time, and returns the number of entries sent.
fn pull(to: &mut StateMap, from: &StateMap, unix_ms: u64) -> usize {
    let buckets = (0..=u8::MAX).zip(to.bucket_digests());
    let missing = buckets.flat_map(|(bucket, digest)| from.missing_from(bucket, *digest));
    let missing: Vec<_> = missing.collect();
    for entry in &missing {
        to.merge(unix_ms, Arc::clone(entry));
    }
    missing.len()
}

fn entries(map: &StateMap) -> Vec<Arc<StateEntry>> {
    map.entries_after(None).cloned().collect()
}

#[test]
fn a_peer_that_is_behind_receives_only_the_later_changes() {
    let (mut one, mut other) = (StateMap::default(), StateMap::default());
    for id in 1_000..2_000 {
        one.write(5, Author::new("a", 1), id, block(id, None));
    }
    assert_eq!(pull(&mut other, &one, 5), 1_000);
    one.write(6, Author::new("a", 1), 1_500, StateValue::Tombstone);
    one.write(6, Author::new("a", 1), 3_000, block(3_000, None));
    assert_eq!(pull(&mut other, &one, 6), 2);
    assert_eq!(pull(&mut other, &one, 6), 0);
    assert_eq!(
        (other.override_count(), other.tombstone_count()),
        (1_000, 1)
    );
    assert_eq!(other.digest(), one.digest());
}

#[test]
fn a_write_replaces_one_from_a_clock_that_is_ahead() {
    let (mut ahead, mut other) = (StateMap::default(), StateMap::default());
    ahead.write(9_000, Author::new("z", 1), 300, block(300, None));
    pull(&mut other, &ahead, 5);
    other.write(5, Author::new("a", 2), 300, StateValue::Tombstone);
    pull(&mut ahead, &other, 9_000);
    assert_eq!((ahead.override_count(), other.override_count()), (0, 0));
}

#[test]
fn a_clock_that_is_ahead_expires_an_override_only_on_its_own_node() {
    let (mut right, mut ahead) = (StateMap::default(), StateMap::default());
    right.write(5, Author::new("a", 1), 300, block(300, Some(100)));
    pull(&mut ahead, &right, 9_000);
    pull(&mut right, &ahead, 6);
    assert_eq!((right.override_count(), ahead.override_count()), (1, 0));
    pull(&mut ahead, &right, 7);
    assert_eq!(ahead.override_count(), 1, "its clock was corrected");
}

#[test]
fn an_expired_override_keeps_its_permanent_predecessor_away() {
    let (mut live, mut old) = (StateMap::default(), StateMap::default());
    live.write(5, Author::new("a", 1), 300, block(300, None));
    pull(&mut old, &live, 5);
    live.write(6, Author::new("a", 1), 300, block(300, Some(100)));
    assert!(live.poll_expired(99).is_none());
    assert!(live.poll_expired(100).is_some() && live.poll_expired(100).is_none());
    pull(&mut live, &old, u64::MAX);
    pull(&mut old, &live, u64::MAX);
    assert_eq!((live.override_count(), old.override_count()), (0, 0));
}

#[test]
fn nodes_keep_the_same_newest_tombstones() {
    let small = || StateMap {
        max_tombstones: 3,
        ..StateMap::default()
    };
    let (mut one, mut other) = (small(), small());
    for id in 300..310 {
        let map = if id % 2 == 0 { &mut one } else { &mut other };
        map.write(id, Author::new("a", 1), id, StateValue::Tombstone);
    }
    pull(&mut one, &other, 0);
    pull(&mut other, &one, 0);
    let ids: Vec<_> = entries(&one).iter().map(|it| it.id).collect();
    assert_eq!(ids, [307, 308, 309]);
    assert_eq!(one.digest(), other.digest());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

    /// INV-STATE-CONVERGES, with a skewed clock at every step.
    #[test]
    fn nodes_converge_on_the_greatest_version(
        steps in prop::collection::vec((0_usize..3, 0_usize..3, 0_u64..6, 0_u8..5, 0_u64..50), 0..60),
    ) {
        let mut maps: [StateMap; 3] = Default::default();
        let mut all = StateMap::default();
        let pull_at = |maps: &mut [StateMap; 3], to: usize, from: usize, now| {
            if let Ok([to, from]) = maps.get_disjoint_mut([to, from]) {
                pull(to, from, now);
            }
        };
        for (node, peer, id, kind, now) in steps {
            let id = 300 + id + ((id % 2) << 60);
            let value = match kind {
                0 => block(id, None),
                1 => block(id, Some(now + 10)),
                2 => StateValue::Tombstone,
                _ => {
                    maps[node].poll_expired(now);
                    pull_at(&mut maps, node, peer, now);
                    continue;
                }
            };
            let change = maps[node].write(now, Author::new("n", u64::try_from(node).unwrap()), id, value.clone()).unwrap();
            prop_assert_eq!(&change.new.value, &value, "a write applies at once");
            all.merge(100, change.new);
        }
        for map in &mut maps {
            while map.poll_expired(100).is_some() {}
        }
        for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            pull_at(&mut maps, to, from, 100);
        }
        for map in &maps {
            prop_assert_eq!(entries(map), entries(&all));
            prop_assert_eq!((map.digest(), map.override_count()), (all.digest(), all.override_count()));
        }
    }
}

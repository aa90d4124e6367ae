//! A delayed copy cannot restore the counts that a reset or a ban has deleted.

use super::*;

#[test]
fn a_delayed_copy_does_not_undo_a_reset() {
    for algorithm in every_algorithm(20, 60_000) {
        let (owner, standby) = (store_of(1), store_of(2));
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        standby.decide(NOW, &ask, Mode::Consume);
        let reported = exported(&standby, NOW, &slots);
        merge_all(&owner, NOW, &reported);
        owner.decide(NOW, &ask, Mode::Consume);
        let copied = exported(&owner, NOW, &slots);
        owner.adjust(NOW, &ask, Change::Reset);
        assert_eq!(used(&owner, &ask), 0);
        assert_eq!((owner.stats().keys, owner.stats().voids), (0, 2));
        assert!(owner.has_urgent(), "a reset is sent at once");
        let sent = due(&owner, NOW);
        assert_eq!(sent.len(), 2);
        for late in [&reported, &copied] {
            merge_all(&owner, NOW, late);
            assert_eq!(used(&owner, &ask), 0, "{algorithm:?}");
        }
        // The tombstones also delete the standby's own series.
        merge_all(&standby, NOW, &copied);
        assert_eq!(used(&standby, &ask), 2);
        merge_all(&standby, NOW, &sent);
        merge_all(&standby, NOW, &copied);
        assert_eq!(used(&standby, &ask), 0, "{algorithm:?}");
        // Later charges count normally.
        owner.decide(NOW, &ask, Mode::Consume);
        standby.decide(NOW, &ask, Mode::Consume);
        let third = store_of(3);
        for series in [
            exported(&owner, NOW, &slots),
            exported(&standby, NOW, &slots),
        ] {
            merge_all(&third, NOW, &copied);
            merge_all(&third, NOW, &series);
        }
        assert_eq!(used(&third, &ask), 2, "{algorithm:?}");
    }
}

/// A tombstone covers only earlier versions. Other stores also accept the writer's later charges.
#[test]
fn charges_after_a_reset_survive_a_round_trip() {
    for algorithm in every_algorithm(20, 60_000) {
        let (owner, standby, third) = (store_of(1), store_of(2), store_of(3));
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        let slots = slot_of(&ask(1));
        owner.decide(NOW, &ask(1), Mode::Consume);
        owner.adjust(NOW, &ask(1), Change::Reset);
        let reset = exported(&owner, NOW, &slots);
        let now = later(1);
        for _ in 0..10 {
            owner.decide(now, &ask(1), Mode::Consume);
        }
        merge_all(&standby, now, &exported(&owner, now, &slots));
        // This gives the standby a total, of which little is its own.
        standby.decide(now, &ask(1), Mode::Consume);
        let sent = exported(&standby, now, &slots);
        merge_all(&owner, now, &sent);
        assert_eq!(used_at(&owner, now, &ask(1)), 11, "{algorithm:?}");
        for round in 0..2 {
            merge_all(&third, now, &reset);
            merge_all(&third, now, &sent);
            merge_all(&third, now, &exported(&owner, now, &slots));
            assert_eq!(used_at(&third, now, &ask(1)), 11 + round, "{algorithm:?}");
            third.decide(now, &ask(1), Mode::Consume);
        }
    }
}

/// A series that has grown beyond the deleted version survives whole, because its old and new
/// charges cannot be separated.
#[test]
fn a_reset_deletes_only_the_versions_that_the_owner_has() {
    let (owner, standby) = (store_of(1), store_of(2));
    let ask = ask(key(1), per_minute(20), 1);
    let slots = slot_of(&ask);
    standby.decide(NOW, &ask, Mode::Consume);
    merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
    standby.decide(NOW, &ask, Mode::Consume);
    owner.adjust(NOW, &ask, Change::Reset);
    assert_eq!(
        merge_all(&standby, NOW, &due(&owner, NOW)),
        [MergeOutcome::Own]
    );
    assert_eq!(used(&standby, &ask), 2);
    merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
    assert_eq!(used(&owner, &ask), 2);
}

#[test]
fn a_ban_deletes_the_charges_and_failures_that_caused_it() {
    let (owner, standby) = (store_of(1), store_of(2));
    let rule = Rule {
        ban: Some(Ban {
            length: Nanos::from_millis(10_000),
            escalation: 1000,
            longest: Nanos::from_millis(10_000),
        }),
        ..per_minute(3)
    };
    let ask = ask(key(1), rule, 1);
    let slots = slot_of(&ask);
    owner.decide(NOW, &ask, Mode::Consume);
    owner.adjust(NOW, &ask, Change::Failure);
    let copied = exported(&owner, NOW, &slots);
    merge_all(&standby, NOW, &copied);
    for _ in 0..2 {
        owner.adjust(NOW, &ask, Change::Failure);
    }
    merge_all(&standby, NOW, &due(&owner, NOW));
    merge_all(&standby, NOW, &copied);
    assert!(!standby.decide(NOW, &ask, Mode::Consume).is_allowed());
    let after = later(11);
    assert!(standby.decide(after, &ask, Mode::Consume).is_allowed());
    assert_eq!(used_at(&standby, after, &ask), 1);
    for _ in 0..2 {
        standby.adjust(after, &ask, Change::Failure);
    }
    assert!(standby.decide(after, &ask, Mode::Consume).is_allowed());
}

#[test]
fn a_tombstone_expires_after_every_copy_of_its_series() {
    let store = store_of(1);
    let ask = ask(key(1), per_minute(20), 1);
    store.decide(NOW, &ask, Mode::Consume);
    store.adjust(NOW, &ask, Change::Reset);
    assert_eq!(store.sweep(later(66), SHARD_COUNT), 0);
    assert_eq!(store.stats().voids, 1);
    assert_eq!(store.sweep(later(121), SHARD_COUNT), 1);
    assert_eq!(store.stats().voids, 0);
}

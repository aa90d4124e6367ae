//! Examples of merging buckets.

use super::{Foreign, Node, START, UNIT, cost, leaky_bucket, merge_all, token_bucket};
use crate::{
    counter::{merge, refund_by_position},
    rule::Rule,
    units::Nanos,
};

fn nodes(rule: Rule) -> [Node; 3] {
    [0, 1, 2].map(|number| Node::new(rule, number, 1000 * number as u64))
}

/// The worked example of decision 8, with [`UNIT`] as its second.
#[test]
fn a_healed_partition_matches_the_documented_example() {
    let rule = token_bucket();
    for (healed, levels, merged, single) in [(5, [11, 8], 14, 14), (12, [4, 1], 5, 7)] {
        let [mut a, mut b, mut reference] = nodes(rule);
        a.charge(START, 10, 0);
        reference.charge(START, 10, 0);
        merge_all(&mut b, START, &a);
        let apart = START + 2 * UNIT;
        a.charge(apart, 6, 0);
        b.charge(apart, 4, 0);
        reference.charge(apart, 6 + 4, 0);
        for node in [&mut b, &mut reference] {
            node.refund(apart, 1, Nanos::ZERO);
        }
        assert_eq!([a.used(apart), b.used(apart)], [14, 11]);

        let now = START + healed * UNIT;
        assert_eq!([a.used(now), b.used(now)], levels);
        let a_before = a.clone();
        merge_all(&mut a, now, &b);
        merge_all(&mut b, now, &a_before);
        assert_eq!([a.used(now), b.used(now)], [merged; 2]);
        assert_eq!(reference.used(now), single);
    }
}

#[test]
fn a_replica_takes_the_highest_level_and_drains() {
    for rule in [token_bucket(), leaky_bucket()] {
        let [mut first, mut second, mut copy] = nodes(rule);
        first.charge(START, 20, 0);
        merge_all(&mut second, START, &first);
        second.charge(START, 5, 0);
        merge_all(&mut copy, START + UNIT, &first);
        assert_eq!(copy.used(START + UNIT), 19);
        merge_all(&mut copy, START + UNIT, &second);
        assert_eq!(copy.used(START + UNIT), 24);
        assert_eq!(copy.used(START + 25 * UNIT), 0);
    }
}

#[test]
fn unseen_charges_are_added_once_and_only_if_undrained() {
    let [mut owner, mut other, _] = nodes(token_bucket());
    owner.charge(START, 10, 0);
    merge_all(&mut other, START, &owner);
    other.charge(START, 4, 0);
    for _ in 0..3 {
        merge_all(&mut owner, START, &other);
        assert_eq!(owner.used(START), 14);
    }
    other.charge(START + UNIT, 1, 0);
    merge_all(&mut owner, START + UNIT, &other);
    assert_eq!(owner.used(START + UNIT), 14);
    // Older charges have drained.
    let late = START + 100 * UNIT;
    other.charge(late - 3 * UNIT, 5, 0);
    merge_all(&mut owner, late, &other);
    assert_eq!(owner.used(late), 2);
}

#[test]
fn a_recreated_counter_starts_new_totals() {
    let [mut owner, mut other, _] = nodes(token_bucket());
    owner.charge(START, 1, 0);
    other.charge(START, 30, 0);
    merge_all(&mut owner, START, &other);
    assert_eq!(owner.used(START), 31);
    // Everything has drained, and the other node has dropped its counter.
    let late = START + 50 * UNIT;
    (other.total, other.version) = (None, 100);
    other.charge(late, 35, 0);
    merge_all(&mut owner, late, &other);
    assert_eq!(owner.used(late), 35);
}

#[test]
fn a_refund_survives_a_merge_and_spares_merged_charges() {
    let rule = token_bucket();
    let [mut owner, mut other, _] = nodes(rule);
    other.charge(START, 10, 0);
    merge_all(&mut owner, START, &other);
    let position = owner.charge(START, 10, 0);
    owner.refund(START, 12, Nanos::ZERO);
    assert_eq!(owner.used(START), 8);
    other.charge(START, 5, 0);
    merge_all(&mut owner, START, &other);
    assert_eq!(owner.used(START), 13);
    owner.write(START, |counter, at| {
        refund_by_position(&rule, counter, at, (position, Nanos::MAX, cost(10)))
    });
    assert_eq!(owner.used(START), 5);
}

#[test]
fn concurrent_refunds_both_apply() {
    let rule = token_bucket();
    let [mut one, mut other, mut copy] = nodes(rule);
    one.charge(START, 20, 0);
    merge_all(&mut other, START, &one);
    other.charge(START, 10, 0);
    merge_all(&mut one, START, &other);
    for (node, units) in [(&mut one, 5), (&mut other, 7)] {
        node.refund(START, units, Nanos::ZERO);
    }
    let sent = [one.send(START), other.send(START)].concat();
    for node in [&mut one, &mut other, &mut copy] {
        sent.iter().for_each(|sent| node.merge(START, sent));
        assert_eq!(node.used(START), 18, "node {}", node.number);
    }
}

/// A store with too many series compacts two, and other nodes decide on the result.
#[test]
fn compaction_keeps_the_level() {
    let rule = token_bucket();
    let [mut owner, mut other, mut third] = nodes(rule);
    owner.charge(START, 3, 0);
    merge_all(&mut other, START, &owner);
    other.charge(START, 10, 0);
    third.charge(START, 2, 0);
    for node in [&other, &third] {
        merge_all(&mut owner, START, node);
    }
    let both = [1, 2].map(|number| owner.foreign.remove(&number).expect("it was merged"));
    let writers = merge::BucketWriters::new(7, &[]);
    let at = owner.at(START);
    let (updated_at, words) =
        merge::compact(&rule, at, both.each_ref().map(Foreign::as_series), writers);
    let compacted = Foreign {
        writer: 7,
        version: 1,
        updated_at,
        offset: 0,
        words,
    };
    owner.foreign.insert(7, compacted);
    assert_eq!(owner.used(START), 15);
    owner.charge(START, 1, 0);
    let mut new = Node::new(rule, 9, 0);
    merge_all(&mut new, START, &owner);
    assert_eq!(new.used(START), 16);
    new.charge(START, 4, 0);
    merge_all(&mut owner, START, &new);
    assert_eq!(owner.used(START), 20);
}

//! Examples of merging, with expected values worked out in advance.

use tollgate_limit::{Algorithm, MAX_LOG_LIMIT, Mode, Nanos, Rule, series::clock_offset};

use super::{
    Node, Remote, SLICE, START, SeriesRef, UNIT, UNIX_ORIGIN, WINDOW, cost, fixed, leaky_bucket,
    length, log, merge_all, permits, sliding, summed, token_bucket, window,
};
use crate::{
    algorithm::OwnedCounter,
    counter::{ClockReading, decide, merge, refund_by_position},
};

#[test]
fn a_remote_refund_reaches_a_third_node_at_any_clock_offset() {
    for rule in [sliding(), log()] {
        for [second, third] in [[0, 1], [1, 0], [3, 7], [5, 5], [7, 2], [8, 9]] {
            let [second, third] = [second, third].map(|part| part * SLICE / 10 + SLICE);
            let mut nodes = [0, second, third].map(|clock_lead| Node::new(rule, 0, clock_lead));
            (nodes[1].number, nodes[2].number) = (1, 2);
            let [writer, refunder, third] = &mut nodes;
            let charged = START + SLICE / 3;
            writer.charge(charged, 5, 0);
            merge_all(refunder, charged + 1000, writer);
            refunder.refund(charged + 2000, 5, Nanos::ZERO);
            // The third node receives the charge with a longer delay than the refund.
            merge_all(third, charged + 7000, writer);
            assert_eq!(third.used(charged + 7000), 5);
            for sent in refunder.send(charged + 8000) {
                third.merge(charged + 9000, &sent);
            }
            assert_eq!(third.used(charged + 9000), 0, "{rule:?}");
            // The refund also reaches the writer, and survives its next charge.
            merge_all(writer, charged + 9000, refunder);
            assert_eq!(writer.used(charged + 9000), 0, "{rule:?}");
            writer.charge(charged + 10_000, 2, 0);
            merge_all(third, charged + 11_000, writer);
            assert_eq!(third.used(charged + 11_000), 2, "{rule:?}");
            let mut fourth = Node::new(rule, 3, SLICE / 2);
            merge_all(&mut fourth, charged + 12_000, third);
            assert_eq!(fourth.used(charged + 12_000), 2, "{rule:?}");
        }
    }
}

#[test]
fn a_refund_that_arrives_first_waits_for_its_charge() {
    for rule in summed() {
        let mut nodes = [0, 1, 2].map(|number| Node::new(rule, number, 0));
        let [writer, refunder, owner] = &mut nodes;
        let position = writer.charge(START, 5, 7);
        owner.charge(START + SLICE, 1, 8);
        for sent in writer.send(START) {
            refunder.merge_with_offset(START, &sent, 0);
        }
        assert_eq!(refunder.refund_at(START, position, 5), 5);
        let back = refunder.send(START);
        owner.merge_with_offset(START + SLICE, back.last().expect("its own is last"), 0);
        // A fixed window has a single count, so the early refund hides another charge for now.
        let visible = u64::from(!matches!(rule.algorithm, Algorithm::FixedWindow(_)));
        assert_eq!(owner.used(START + SLICE), visible, "{rule:?}");
        let own_before = owner.own_sum(START + SLICE);
        for sent in writer.send(START) {
            owner.merge_with_offset(START + SLICE, &sent, 0);
        }
        assert_eq!(owner.used(START + SLICE), 1, "{rule:?}");
        assert_eq!(
            (own_before, owner.own_sum(START + SLICE)),
            (1, 1),
            "{rule:?}"
        );
    }
}

#[test]
fn a_charge_onto_a_negative_count_reports_the_net_usage() {
    let minus = |units: u64| units.wrapping_neg();
    let slice = START / SLICE % 5;
    let mut slices = vec![0; 5];
    slices[usize::try_from(slice).expect("it fits")] = minus(3);
    let entry = vec![1 << 32, 0, START, minus(3), 0, 0, 0, 0, 0, 0, 0];
    for (rule, words) in [(sliding(), slices), (log(), entry)] {
        let mut node = Node::new(rule, 0, 0);
        let empty = node.current_total(START);
        node.total = Some(OwnedCounter { words, ..empty });
        assert_eq!(node.used(START), 0);
        node.refund(START, 5, Nanos::ZERO);
        for (units, used) in [(2, 0), (4, 3), (1, 4)] {
            let asked = (cost(units), Mode::Consume);
            let verdict = node.write(START, |counter, at| decide(&rule, counter, at, asked, 0));
            assert_eq!((verdict.used, node.used(START)), (used, used), "{rule:?}");
        }
        node.refund(START, 5, Nanos::ZERO);
        assert_eq!((node.used(START), node.own_sum(START)), (0, 0), "{rule:?}");
    }
}

#[test]
fn a_remote_release_persists_and_expires_with_its_permit() {
    let rule = permits();
    let [mut writer, mut other] = [0, 1].map(|number| Node::new(rule, number, number as u64 * 77));
    for number in 1..=3 {
        writer.charge(START, 1, number);
    }
    merge_all(&mut other, START, &writer);
    assert_eq!(other.refund_at(START, 2, 1), 1);
    assert_eq!(other.refund_at(START, 2, 1), 0, "it was released");
    for number in 4..=9 {
        writer.charge(START + 1, 1, number);
        merge_all(&mut other, START + 1, &writer);
    }
    assert_eq!(other.used(START + 1), 8);
    merge_all(&mut writer, START + 2, &other);
    assert_eq!(writer.used(START + 2), 8);
    assert_eq!(
        other.own(START + 2).as_slice(),
        [1 << 32, 0, START + 77, u64::MAX, 2]
    );
    assert_eq!(other.used(START + WINDOW), 6);
    assert_eq!(other.own(START + WINDOW).as_slice(), [0, 0]);
}

#[test]
fn the_latest_fixed_window_wins() {
    let rule = fixed();
    let edge = (START + UNIX_ORIGIN.as_nanos()).next_multiple_of(WINDOW) - UNIX_ORIGIN.as_nanos();
    let [mut old, mut new, mut other] = [0, 1, 2].map(|number| Node::new(rule, number, 0));
    old.charge(edge - 1, 5, 0);
    new.charge(edge, 3, 0);
    let early = new.send(edge);
    merge_all(&mut other, edge - 1, &old);
    assert_eq!(other.used(edge - 1), 5);
    // The new window has begun on one writer's clock, so it counts as current.
    early.iter().for_each(|sent| other.merge(edge - 1, sent));
    assert_eq!(other.used(edge - 1), 3);
    other.charge(edge - 1, 1, 0);
    assert_eq!(other.used(edge + WINDOW - 1), 4);
    assert_eq!(other.used(edge + WINDOW), 0);
    assert_eq!(other.own_sum(edge), 1);
    // A late series of the old window changes nothing.
    old.charge(edge - 1, 1, 0);
    merge_all(&mut other, edge, &old);
    assert_eq!((other.used(edge), other.own_sum(edge)), (4, 1));
}

#[test]
fn nothing_counts_after_the_reported_expiry() {
    for rule in summed().into_iter().chain([token_bucket()]) {
        for clock_lead in [0, 1, SLICE / 3, 9 * WINDOW + 5] {
            let mut writer = Node::new(rule, 0, clock_lead);
            writer.charge(START + 5, 5, 1);
            writer.charge(START + SLICE, 3, 2);
            let mut other = Node::new(rule, 1, 0);
            merge_all(&mut other, START + SLICE, &writer);
            let at = other.at(START + SLICE);
            let end = merge::expires_at(&rule, at, other.remote[&0].as_series()).as_nanos();
            assert!(end > START + SLICE && end <= START + 3 * WINDOW, "{rule:?}");
            assert_eq!(other.used(end), 0, "{rule:?}");
        }
    }
}

#[test]
fn a_full_ring_errs_towards_refusing() {
    let rule = log();
    let most = usize::try_from(MAX_LOG_LIMIT).expect("it fits");
    let mut writers = [0, 1].map(|number| Node::new(rule, number, 0));
    for at in 0..MAX_LOG_LIMIT {
        writers[0].charge(START + 2 * at, 1, 0);
        writers[1].charge(START + 2 * at + 1, 1, 0);
    }
    let mut other = Node::new(rule, 2, 0);
    let now = START + 2 * MAX_LOG_LIMIT;
    writers
        .iter()
        .for_each(|writer| merge_all(&mut other, now, writer));
    other.charge(now, 1, 0);
    assert_eq!(other.used(now), 2 * MAX_LOG_LIMIT + 1);
    // The older half is merged and expires with its youngest entry.
    assert_eq!(
        other.used(START + WINDOW + MAX_LOG_LIMIT / 2),
        2 * MAX_LOG_LIMIT + 1
    );
    assert_eq!(other.used(now + WINDOW), 0);
    let own = other.own(now);
    assert!(merge::is_valid(&rule, &own) && own.len() <= 2 + 3 * most);
}

#[test]
fn malformed_series_are_invalid() {
    let window_words = length(&sliding());
    let (start, span) = (7 * WINDOW, window().span().as_nanos());
    for (rule, words, valid) in [
        (sliding(), vec![u64::MAX; window_words], true),
        (sliding(), vec![0; window_words + 1], false),
        (log(), vec![], false),
        (log(), vec![0, 0], true),
        (log(), vec![1 << 32, 5, 9, 5, 0], true),
        (log(), vec![1 << 32, 0, 9, 5_u64.wrapping_neg(), 0], true),
        (log(), vec![1 << 32, 4, 9, 5, 0], false),
        (log(), vec![1 << 32, 0, 9, 0, 0], false),
        (log(), vec![1 << 32 | 1, 5, 9, 5, 0], false),
        (log(), vec![2 << 32, 5, 9, 5, 0], false),
        (log(), vec![2 << 32, 7, 9, 5, 0, 8, 2, 0], false),
        (permits(), vec![u64::MAX, u64::MAX], false),
        (fixed(), vec![0, 0, 0], true),
        (fixed(), vec![start, start + span, 3], true),
        (fixed(), vec![start, u64::MAX, 3], false),
        (fixed(), vec![start + 1, start + 1 + span, 3], false),
        (token_bucket(), vec![0; length(&token_bucket())], true),
        (token_bucket(), vec![0; length(&token_bucket()) - 1], false),
        (
            token_bucket(),
            vec![u64::MAX; length(&token_bucket())],
            false,
        ),
    ] {
        assert_eq!(merge::is_valid(&rule, &words), valid, "{rule:?} {words:?}");
    }
}

#[test]
fn a_cell_may_be_longer_than_its_series() {
    let mut writer = Node::new(log(), 0, 0);
    writer.charge(START, 5, 0);
    let mut cell = writer.own(START).to_vec();
    let words = cell.len();
    cell.resize(words + 3, 0);
    assert_eq!(merge::words_in_use(&log(), &cell), words);
    assert!(merge::is_valid(&log(), &cell));
}

#[test]
fn a_charge_dated_in_the_future_is_dated_now() {
    let now = Nanos::new(START);
    assert_eq!(clock_offset(now, START, Nanos::new(START - 5)), 0);
    assert_eq!(clock_offset(now, 5, Nanos::ZERO), START - 5);
    // The writer's clock reads 5, but its last charge is dated 9.
    let offset = clock_offset(now, 5, Nanos::new(9));
    let words = [0, 0];
    let source = SeriesRef {
        writer: 1,
        updated_at: Nanos::new(9),
        clock_offset: offset,
        words: &words,
    };
    assert_eq!(source.local_updated_at(Nanos::MAX), now);
    // The writer has run for longer than this store.
    let source = Remote {
        writer: 1,
        version: 0,
        updated_at: Nanos::new(START),
        offset: clock_offset(Nanos::new(3), START + 9, Nanos::new(START)),
        words: words.to_vec().into(),
    };
    assert_eq!(source.as_series().local_updated_at(Nanos::MAX), Nanos::ZERO);
    let at = ClockReading {
        now: Nanos::new(3),
        unix_origin: Nanos::ZERO,
    };
    assert_eq!(
        merge::expires_at(&log(), at, source.as_series()),
        window().span()
    );
}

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

#[test]
fn concurrent_refunds_apply_if_their_writers_have_never_met() {
    let [mut first, mut one, mut other] = nodes(token_bucket());
    first.charge(START, 20, 0);
    for node in [&mut one, &mut other] {
        merge_all(node, START, &first);
        node.charge(START, 10, 0);
        node.refund(START, 18, Nanos::ZERO);
    }
    merge_all(&mut one, START, &other);
    assert_eq!(one.used(START), 4);
}

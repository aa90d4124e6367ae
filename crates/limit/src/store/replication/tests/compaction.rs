//! Series that become one where a counter has too many.

use super::*;
use crate::store::tests::SECOND;

/// As after a cut: both have taken in as many new series as make them fold, and then hear of each other.
#[test]
fn what_two_that_decide_have_folded_counts_once() {
    for algorithm in every_algorithm(20, 30 * 86_400_000) {
        let both = [store_of(1), store_of(2)];
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let take = |store: &Store, writer: u64, now: Nanos| {
            let other = store_of(writer);
            other.decide(now, &ask, Mode::Consume);
            let mut ended = Vec::new();
            other.withdraw(now, &slots, &mut ended);
            merge_all(store, now, &ended);
        };
        for writer in 10..16 {
            both.iter()
                .for_each(|store| take(store, writer, later(writer)));
        }
        let now = later(2 * 3_600);
        for (store, news) in both.iter().zip([20..23, 30..32]) {
            store.decide(now, &ask, Mode::Consume);
            news.for_each(|writer| take(store, writer, now));
            assert!(store.stats().folded > 0);
        }
        for _ in 0..3 {
            let told = both.each_ref().map(|store| exported(store, now, &slots));
            merge_all(&both[0], now, &told[1]);
            merge_all(&both[1], now, &told[0]);
        }
        for store in &both {
            assert_eq!(used_at(store, now, &ask), 6 + 3 + 2 + 2, "{algorithm:?}");
        }
    }
}

/// One whose own counts were folded learns it: they count there no more beside what they were folded into.
#[test]
fn what_was_folded_is_not_counted_by_its_writer_again() {
    for algorithm in every_algorithm(100, 30 * 86_400_000) {
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let (deciding, first) = (store_of(1), store_of(10));
        deciding.decide(NOW, &ask, Mode::Consume);
        first.decide(NOW, &ask, Mode::Consume);
        merge_all(&deciding, NOW, &exported(&first, NOW, &slots));
        let now = later(2 * 3_600);
        for writer in 11..19 {
            let at = if writer == 11 { NOW } else { now };
            let other = store_of(writer);
            other.decide(at, &ask, Mode::Consume);
            merge_all(&deciding, at, &exported(&other, at, &slots));
        }
        assert!(deciding.stats().folded > 0, "{algorithm:?}");
        merge_all(&first, now, &exported(&deciding, now, &slots));
        assert_eq!(used_at(&first, now, &ask), 10, "{algorithm:?}");
    }
}

/// One that counts on before it hears that its series was folded would be counted twice: series that have ended, as those
/// of local shares have, are folded before it.
#[test]
fn who_may_count_on_is_folded_last() {
    for algorithm in every_algorithm(100, 60_000) {
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let (deciding, standby) = (store_of(1), store_of(10));
        for store in [&deciding, &standby] {
            store.decide(NOW, &ask, Mode::Consume);
        }
        merge_all(&deciding, NOW, &exported(&standby, NOW, &slots));
        for writer in 11..50 {
            let share = store_of(writer);
            share.decide(NOW, &ask, Mode::Consume);
            let mut ended = Vec::new();
            share.withdraw(NOW, &slots, &mut ended);
            merge_all(&deciding, NOW, &ended);
        }
        assert!(deciding.stats().folded > 0);
        standby.decide(NOW, &ask, Mode::Consume);
        let mut own = Vec::new();
        standby.export_own(NOW, &slots, &mut own);
        merge_all(&deciding, NOW, &own);
        assert_eq!(used(&deciding, &ask), 42, "{algorithm:?}");
    }
}

/// A quota that outlives its nodes: each owner hands over to the next, with a standby beside it, and hears what others
/// admitted without it.
#[test]
fn counts_outlive_any_number_of_owners() {
    for algorithm in every_algorithm(1_000, 30 * 86_400_000) {
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let nodes = [1, 2, 3].map(store_of);
        nodes.iter().for_each(|node| node.close(&slots));
        let mut sum = 0;
        for round in 0..100_usize {
            let now = later(round as u64);
            let [owner, standby] = [0, 1].map(|ahead| &nodes[(round + ahead) % 3]);
            owner.open(&slots);
            owner.decide(now, &ask, Mode::Consume);
            let share = store_of(10 + round as u64);
            share.decide(now, &ask, Mode::Consume);
            let mut ended = Vec::new();
            share.withdraw(now, &slots, &mut ended);
            merge_all(owner, now, &ended);
            sum += 2;
            assert_eq!(used_at(owner, now, &ask), sum, "{round} {algorithm:?}");
            merge_all(
                standby,
                now,
                &due(owner, now.saturating_add(Nanos::new(SECOND))),
            );
            merge_all(standby, now, &exported(owner, now, &slots));
            owner.close(&slots);
            owner.forget(&slots);
        }
    }
}

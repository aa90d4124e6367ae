//! Set-aside shares, shadow limits, and tiers that share a bucket.

use tollgate_limit::{Ban, Enforcement};

use super::*;
use crate::store::{eviction::class::EvictionClass, shard::Shard};

/// Two of ten units are set aside, so other callers can use eight.
#[test]
fn only_the_named_callers_can_use_the_set_aside_share() {
    for algorithm in every_algorithm(10, 60_000) {
        let store = store(16 * MEBIBYTE);
        let named = Rule::new(algorithm);
        let others = Rule {
            set_aside: 2,
            ..named
        };
        let of = |rule, cost| request(key(1), rule, cost);
        let first = store.decide(NOW, &of(others, 5), Mode::Consume);
        assert_eq!((first.outcome, first.remaining), (Outcome::Allow, 3));
        let second = store.decide(NOW, &of(named, 2), Mode::Consume);
        assert_eq!((second.outcome, second.remaining), (Outcome::Allow, 3));
        // All usage counts against the others' share: seven of eight.
        let two = store.decide(NOW, &of(others, 2), Mode::Consume);
        assert_eq!(
            two.outcome,
            Outcome::Refuse(Reason::SetAside),
            "{algorithm:?}"
        );
        assert_eq!((two.used, two.remaining), (7, 1));
        assert!(
            store
                .decide(NOW, &of(others, 1), Mode::Consume)
                .is_allowed()
        );
        let full = store.decide(NOW, &of(others, 1), Mode::Consume);
        assert_eq!(full.outcome, Outcome::Refuse(Reason::SetAside));
        assert_eq!((full.used, full.remaining), (8, 0));
        assert!(full.retry_after.is_some());
        let rest = store.decide(NOW, &of(named, 2), Mode::Consume);
        assert_eq!(
            (rest.outcome, rest.used, rest.remaining),
            (Outcome::Allow, 10, 0)
        );
        let none = store.decide(NOW, &of(named, 1), Mode::Consume);
        assert!(!none.is_allowed() && none.outcome != Outcome::Refuse(Reason::SetAside));
        // This cost exceeds the others' share, so waiting cannot help.
        let never = store.decide(NOW, &of(others, 9), Mode::Consume);
        assert_eq!(never.outcome, Outcome::Refuse(Reason::SetAside));
        assert_eq!(never.retry_after, None);
        let more = store.decide(NOW, &of(others, 11), Mode::Consume);
        assert_eq!(more.outcome, Outcome::Refuse(Reason::CostExceedsLimit));
    }
}

fn in_shadow(rule: Rule) -> Rule {
    let enforcement = Enforcement::Shadow;
    Rule {
        enforcement,
        ..rule
    }
}

#[test]
fn a_shadow_refusal_neither_blocks_the_check_nor_is_charged() {
    for algorithm in every_algorithm(2, 60_000) {
        let store = store(16 * MEBIBYTE);
        let shadow = request(key(1), in_shadow(Rule::new(algorithm)), 1);
        let enforced = request(key(2), per_minute(10), 1);
        for both in [[shadow, enforced], [enforced, shadow]]
            .iter()
            .cycle()
            .take(2)
        {
            let verdicts = decide_all(&store, both, Mode::Consume);
            assert!(verdicts.iter().all(Verdict::is_allowed));
        }
        for _ in 0..3 {
            let verdicts = decide_all(&store, &[shadow, enforced], Mode::Consume);
            assert!(!verdicts[0].is_allowed() && verdicts[1].is_allowed());
            assert_eq!(verdicts[0].used, 2, "{algorithm:?}");
        }
        assert_eq!((used(&store, &shadow), used(&store, &enforced)), (2, 5));
        let alone = store.decide(NOW, &shadow, Mode::Consume);
        assert!(!alone.is_allowed(), "the verdict shows the refusal");
        assert_eq!(used(&store, &shadow), 2);
    }
}

#[test]
fn an_enforced_refusal_charges_no_shadow_limit() {
    for algorithm in every_algorithm(5, 60_000) {
        let store = store(16 * MEBIBYTE);
        let shadow = request(key(1), in_shadow(Rule::new(algorithm)), 1);
        let enforced = request(key(2), per_minute(1), 1);
        for expected in [true, false, false] {
            let verdicts = decide_all(&store, &[shadow, enforced], Mode::Consume);
            assert!(verdicts[0].is_allowed());
            assert_eq!(verdicts[1].is_allowed(), expected);
        }
        assert_eq!((used(&store, &shadow), used(&store, &enforced)), (1, 1));
    }
}

#[test]
fn a_shadow_ban_does_not_block_the_check() {
    let store = store(16 * MEBIBYTE);
    let hour = minutes(60);
    let ban = Ban {
        length: hour,
        escalation: 1000,
        longest: hour,
    };
    let failures = Rule {
        ban: Some(ban),
        ..in_shadow(per_minute(1))
    };
    let shadow = request(key(1), failures, 1);
    let enforced = request(key(2), per_minute(10), 1);
    let both: [CounterRequest; 2] = [shadow, enforced];
    decide_all(&store, &both, Mode::Consume);
    store.adjust(NOW, &shadow, Change::Failure);
    let verdicts = decide_all(&store, &both, Mode::Consume);
    assert_eq!(verdicts[0].outcome, Outcome::Refuse(Reason::Banned));
    assert!(verdicts[1].is_allowed());
    assert_eq!(used(&store, &enforced), 2);
}

#[test]
fn a_ban_refuses_a_check_of_several_limits_and_charges_none() {
    let store = store(16 * MEBIBYTE);
    let hour = minutes(60);
    let ban = Ban {
        length: hour,
        escalation: 1000,
        longest: hour,
    };
    let banned = request(
        key(1),
        Rule {
            ban: Some(ban),
            ..per_minute(1)
        },
        1,
    );
    let other = request(key(2), per_minute(10), 1);
    store.adjust(NOW, &banned, Change::Failure);
    for mode in [Mode::Consume, Mode::Peek] {
        let verdicts = decide_all(&store, &[other, banned], mode);
        assert!(verdicts[0].is_allowed());
        assert_eq!(verdicts[1].outcome, Outcome::Refuse(Reason::Banned));
    }
    assert_eq!(used(&store, &other), 0);
}

// Each tier is decided by its own limit, and none changes what the others have counted.

/// Both kinds of bucket, for a tier with a rate and burst of `limit` a minute. The largest tier has
/// `ceiling`.
fn tiers(limit: u64, ceiling: u64) -> [Rule; 2] {
    let window = window(60_000);
    [
        Algorithm::TokenBucket(TokenBucket::new(limit, window, limit)),
        Algorithm::LeakyBucket(LeakyBucket::new(limit, window, limit - 1)),
    ]
    .map(|algorithm| Rule::new(algorithm.with_ceiling(ceiling)))
}

fn peek_used(store: &Store, rule: Rule) -> u64 {
    store
        .decide(NOW, &request(key(1), rule, 1), Mode::Peek)
        .used
}

#[test]
fn a_smaller_tier_never_frees_what_a_larger_one_used() {
    for (free, pro) in tiers(60, 6000).into_iter().zip(tiers(6000, 6000)) {
        let store = store(16 * MEBIBYTE);
        let mut admitted = 0;
        for second in 0..10 {
            let now = later(second);
            let seen = store.decide(now, &request(key(1), free, 1), Mode::Consume);
            if second > 0 {
                assert!(!seen.is_allowed());
                assert!(
                    seen.used > 5000,
                    "the smaller tier sees all usage: {}",
                    seen.used
                );
                assert_eq!(seen.remaining, 0);
            }
            while store
                .decide(now, &request(key(1), pro, 100), Mode::Consume)
                .is_allowed()
            {
                admitted += 100;
            }
        }
        assert!(admitted <= 6000 + 100 * 10, "{admitted}");
    }
}

#[test]
fn after_a_downgrade_the_wait_is_one_window_and_exact() {
    for (free, pro) in tiers(60, 6000).into_iter().zip(tiers(6000, 6000)) {
        let store = store(16 * MEBIBYTE);
        store.decide(NOW, &request(key(1), pro, 6000), Mode::Consume);
        let check = |now, rule, mode| store.decide(now, &request(key(1), rule, 1), mode);
        let turn = NOW.saturating_add(Nanos::from_millis(60_400));
        for second in [0, 1, 59, 60] {
            let refused = check(later(second), free, Mode::Consume);
            assert_eq!(
                refused.retry_after,
                Some(turn.saturating_sub(later(second)))
            );
            // Switching back regains nothing.
            assert_eq!(
                check(later(second), pro, Mode::Peek).used,
                6000 - 100 * second
            );
        }
        assert!(!check(turn.saturating_sub(Nanos::new(1)), free, Mode::Consume).is_allowed());
        assert!(check(turn, free, Mode::Consume).is_allowed());
        let next = check(turn, free, Mode::Consume);
        assert_eq!(next.retry_after, Some(Nanos::new(SECOND)));
    }
}

#[test]
fn a_temporary_upgrade_regains_no_capacity() {
    for (free, pro) in tiers(60, 6000).into_iter().zip(tiers(6000, 6000)) {
        let store = store(16 * MEBIBYTE);
        store.decide(NOW, &request(key(1), free, 60), Mode::Consume);
        // Two units drain in two seconds, at the rate under which they were charged.
        let as_pro = store.decide(later(2), &request(key(1), pro, 2), Mode::Consume);
        assert_eq!((as_pro.outcome, as_pro.used), (Outcome::Allow, 60));
        let as_free = store.decide(later(2), &request(key(1), free, 1), Mode::Consume);
        assert_eq!(as_free.retry_after, Some(Nanos::new(SECOND)));
        // From its first charge on, the larger tier has its own rate.
        let peek = store.decide(later(3), &request(key(1), pro, 1), Mode::Peek);
        assert_eq!(peek.used, 0);
    }
}

/// Neither a charge nor a refund under a smaller tier's rule clamps the bucket.
#[test]
fn a_smaller_tier_does_not_clamp_the_bucket() {
    for (free, pro) in tiers(60, 6000).into_iter().zip(tiers(6000, 6000)) {
        let store = store(16 * MEBIBYTE);
        store.decide(NOW, &request(key(1), free, 50), Mode::Consume);
        store.decide(NOW, &request(key(1), pro, 5000), Mode::Consume);
        store.adjust(NOW, &request(key(1), free, 7), Change::Charge);
        assert_eq!(peek_used(&store, pro), 5057);
        store.adjust(NOW, &request(key(1), free, 50), Change::Refund);
        assert_eq!(
            (peek_used(&store, pro), peek_used(&store, free)),
            (5007, 5007)
        );
    }
}

#[test]
fn an_adjustment_under_an_old_rule_changes_neither_capacity_nor_rate() {
    for (old, new) in tiers(60, 60).into_iter().zip(tiers(6000, 6000)) {
        let store = store(16 * MEBIBYTE);
        let slice = store
            .decide(NOW, &request(key(1), old, 1), Mode::Consume)
            .charged_slice;
        assert!(
            store
                .decide(NOW, &request(key(1), new, 5999), Mode::Consume)
                .is_allowed()
        );
        store.adjust(NOW, &request(key(1), old, 1), refund_at(slice));
        assert_eq!(peek_used(&store, new), 5999);
        store.adjust(NOW, &request(key(1), old, 2), Change::Charge);
        store.adjust(NOW, &request(key(1), old, 1), Change::Refund);
        assert_eq!(peek_used(&store, new), 6000);
        // The bucket still drains at the new rate.
        store.adjust(later(1), &request(key(1), old, 1), Change::Refund);
        let peek = store.decide(later(2), &request(key(1), new, 1), Mode::Peek);
        assert_eq!(peek.used, 5799);
    }
}

/// Lowering a policy's limit lowers all its tiers, and so the most that the bucket can hold.
#[test]
fn a_lowered_ceiling_clamps_the_level() {
    for (old, new) in tiers(6000, 6000).into_iter().zip(tiers(60, 60)) {
        let store = store(16 * MEBIBYTE);
        store.decide(NOW, &request(key(1), old, 6000), Mode::Consume);
        assert_eq!(peek_used(&store, new), 60);
        assert!(
            store
                .decide(later(1), &request(key(1), new, 1), Mode::Consume)
                .is_allowed()
        );
        assert!(
            store
                .decide(later(1), &request(key(1), old, 5940), Mode::Peek)
                .is_allowed()
        );
    }
}

/// P7: for eviction, an exhausted tier is at its limit even if a larger tier has room.
#[test]
fn an_exhausted_smaller_tier_is_at_its_limit() {
    for free in tiers(60, 6000) {
        let mut shard = Shard::standalone(64 * 1024, Nanos::ZERO);
        shard.decide(NOW, &request(key(1), free, 60), Mode::Consume, 0);
        let at = shard.clock(NOW);
        let usages: Vec<_> = shard
            .table
            .cells()
            .map(|(_, cell)| EvictionClass::of_total(cell, at))
            .collect();
        let recovers_after = Nanos::new(SECOND);
        assert_eq!(usages, [EvictionClass::AtLimit { recovers_after }]);
    }
}

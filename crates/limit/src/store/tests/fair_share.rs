//! The headroom rule, and the bounds of its tables.

use std::num::NonZeroU32;

use super::{MEBIBYTE, NOW, SECOND, key, split_mix, store, token_bucket};
use crate::{Ask, Cost, Mode, Nanos, Outcome, Reason, SHARD_COUNT, Store, Tenant, Verdict};

fn ask(bucket: u64, burst: u64, cost: u64) -> Ask {
    Ask {
        key: key(bucket),
        rule: token_bucket(600, 60, burst),
        cost: Cost::new(cost).unwrap(),
    }
}

fn tenant(number: u64) -> Tenant {
    Tenant {
        id: key(number).low(),
        weight: NonZeroU32::MIN,
    }
}

fn check(store: &Store, now: Nanos, ask: &Ask, number: u64) -> Verdict {
    store
        .decide_share_if_open(now, ask, tenant(number), Mode::Consume)
        .unwrap()
}

#[test]
fn the_heaviest_tenant_leaves_a_quarter_free() {
    let store = store(16 * MEBIBYTE);
    assert!(check(&store, NOW, &ask(1, 400, 300), 1).is_allowed());
    let refused = check(&store, NOW, &ask(1, 400, 1), 1);
    assert_eq!(
        (refused.outcome, refused.remaining),
        (Outcome::Refuse(Reason::SetAside), 0)
    );
    assert!(check(&store, NOW, &ask(1, 400, 100), 2).is_allowed());
    assert_eq!(
        check(&store, NOW, &ask(1, 400, 1), 1).outcome,
        Outcome::Refuse(Reason::LimitExceeded)
    );
}

/// INV-SHARE-ONLY-REFUSES and P5, over hours. The paths for one limit and for several must agree.
#[test]
fn the_rule_only_adds_refusals_whose_retries_succeed() {
    let [single, grouped, plain] = [(); 3].map(|()| store(16 * MEBIBYTE));
    let mut state = 1;
    let mut now = NOW;
    let mut refusals = 0;
    for _ in 0..10_000 {
        let mut ask = ask(1, 400, 1 + split_mix(&mut state) % 120);
        ask.rule.set_aside = split_mix(&mut state) % 2 * 80;
        let number = split_mix(&mut state) % 5;
        let both = |now| {
            let mut verdicts = Vec::new();
            grouped.decide_shared(
                now,
                &[ask],
                &[Some(tenant(number))],
                Mode::Consume,
                &mut verdicts,
            );
            assert_eq!(verdicts, [check(&single, now, &ask, number)]);
            verdicts[0]
        };
        let verdict = both(now);
        if !verdict.is_allowed() {
            refusals += u32::from(plain.decide(now, &ask, Mode::Peek).is_allowed());
            now = now.saturating_add(verdict.retry_after.unwrap());
            assert!(!both(now.saturating_sub(Nanos::new(1))).is_allowed());
            assert!(both(now).is_allowed());
        }
        assert!(plain.decide(now, &ask, Mode::Consume).is_allowed());
    }
    assert!(refusals > 500, "{refusals}");
}

#[test]
fn a_million_tenants_take_one_table_which_keeps_the_heaviest() {
    let store = store(16 * MEBIBYTE);
    check(&store, NOW, &ask(1, 8_000_000, 5_000_000), 0);
    for number in 1..=1_000_000 {
        assert!(check(&store, NOW, &ask(1, 8_000_000, 1), number).is_allowed());
    }
    assert!(store.share_bytes() <= 51 << 10, "{}", store.share_bytes());
    assert!(!check(&store, NOW, &ask(1, 8_000_000, 1), 0).is_allowed());
    assert_eq!(store.shares_exhausted_at(), None);
}

#[test]
fn a_flood_of_keys_stays_within_the_cap_and_expires() {
    let store = store(64 * MEBIBYTE);
    for number in 1..40_000 {
        check(&store, NOW, &ask(number, 400, 1), number);
    }
    // Barely used buckets leave room for a contended one.
    check(&store, NOW, &ask(0, 400, 300), 0);
    assert_eq!(store.shares_exhausted_at(), None);
    for number in 1..40_000 {
        check(&store, NOW, &ask(number, 400, 300), 0);
    }
    assert!(!check(&store, NOW, &ask(0, 400, 1), 0).is_allowed());
    assert!(store.share_bytes() <= 8 << 20);
    assert_eq!(store.shares_exhausted_at(), Some(NOW));
    store.sweep(NOW.saturating_add(Nanos::new(61 * SECOND)), SHARD_COUNT);
    assert_eq!(store.share_bytes(), 0);
}

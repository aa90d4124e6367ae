//! Tests of the bucket: worked examples, and random calls compared with exact fractions.

use proptest::prelude::*;
use tollgate_limit::{Cost, MAX_UNITS, Nanos, Window};

use super::{
    BucketParams, BucketUsage, Position, WORDS, charge,
    refund::{self, Charge},
};
use crate::algorithm::{OwnedCounter, admission::Usage as _};

const SECOND: u64 = 1_000_000_000;

fn params(limit: u64, seconds: u64, capacity: u64) -> BucketParams {
    BucketParams {
        limit,
        window: Window::new(Nanos::new(seconds * SECOND)).expect("a valid window"),
        capacity,
        ceiling: capacity,
    }
}

fn cost(units: u64) -> Cost {
    Cost::new(units).expect("a valid cost")
}

#[derive(Clone, Debug)]
struct Bucket {
    params: BucketParams,
    state: OwnedCounter,
}

impl Bucket {
    fn new(params: BucketParams) -> Self {
        let state = OwnedCounter::zeroed(WORDS, params.capacity);
        Self { params, state }
    }

    fn read(&self, now: u64) -> BucketUsage {
        BucketUsage::at(self.params, self.state.view(), Nanos::new(now))
    }

    fn used(&self, now: u64) -> u64 {
        self.read(now).used()
    }

    fn charge(&mut self, now: u64, units: u64) -> u64 {
        let position = charge(self.params, self.state.edit(), Nanos::new(now), units);
        self.state.recorded_capacity = self.params.ceiling;
        position
    }

    /// Refunds a charge that may be as old as the bucket.
    fn refund_at(&mut self, now: u64, position: u64, units: u64) -> bool {
        let now = Nanos::new(now);
        let charge = Charge {
            cost: cost(units),
            max_age: now,
        };
        let wrote = refund::by_position(
            self.params,
            self.state.edit(),
            now,
            charge,
            Position(position),
        );
        if wrote {
            self.state.recorded_capacity = self.params.ceiling;
        }
        wrote
    }
}

#[test]
fn the_drain_is_exact_to_the_nanosecond() {
    // Three units in ten seconds: a unit in 3.33 s.
    let mut bucket = Bucket::new(params(3, 10, 5));
    bucket.charge(0, 5);
    let third = 10 * SECOND / 3;
    assert_eq!((bucket.used(0), bucket.used(third)), (5, 5));
    assert_eq!(bucket.used(third + 1), 4);
    let usage = bucket.read(0);
    assert_eq!(usage.wait_until_within(4), Nanos::new(third + 1));
    assert_eq!(usage.wait_until_within(2), Nanos::new(10 * SECOND));
    assert_eq!(usage.wait_until_empty(), Nanos::new(50 * SECOND / 3 + 1));
    assert_eq!(usage.backlog(Cost::ZERO), usage.wait_until_empty());
    assert_eq!(
        usage.backlog(Cost::ONE),
        Nanos::new(20 * SECOND),
        "behind one that comes first"
    );
}

#[test]
fn frequent_charges_lose_no_fractions() {
    let mut bucket = Bucket::new(params(7, 11, 1000));
    for step in 0..100_000 {
        bucket.charge(step * 1_571_429, 1);
    }
    // 100 000 units were charged, and 7 · 99 999 · 1 571 429 / (11 · 10^9) drained.
    let went = 7 * 99_999 * 1_571_429_u128;
    let left = 100_000 * 11 * u128::from(SECOND) - went;
    let left = left.div_ceil(11 * u128::from(SECOND));
    assert_eq!(u128::from(bucket.used(99_999 * 1_571_429)), left);
}

#[test]
fn a_lowered_capacity_clamps_the_level_and_a_debt_stays() {
    let mut bucket = Bucket::new(params(60, 60, 100));
    bucket.charge(0, 90);
    bucket.params.ceiling = 10;
    assert_eq!(bucket.used(0), 10);
    assert_eq!(bucket.used(SECOND), 9, "and drains from there");
    bucket.charge(SECOND, 1);
    assert_eq!(bucket.used(SECOND), 10);
    bucket.params.ceiling = 100;
    assert_eq!(bucket.used(SECOND), 10, "raised: all the rest is free");
    bucket.charge(SECOND, 120);
    assert_eq!(bucket.used(SECOND), 130);
    bucket.params.ceiling = 10;
    assert_eq!(bucket.used(SECOND), 40, "30 of debt on top of 10");
}

#[test]
fn a_refund_excludes_what_has_drained() {
    let mut bucket = Bucket::new(params(60, 60, 100));
    let position = bucket.charge(5 * SECOND, 20);
    let mut late = bucket.clone();
    assert!(bucket.refund_at(5 * SECOND, position, 20));
    assert_eq!(bucket.used(5 * SECOND), 0);
    assert!(
        !bucket.refund_at(5 * SECOND, position, 20),
        "there is nothing"
    );
    late.charge(10 * SECOND, 10);
    assert_eq!(late.used(10 * SECOND), 25);
    assert!(
        late.refund_at(10 * SECOND, position, 20),
        "15 of it are left"
    );
    assert_eq!(late.used(10 * SECOND), 10);
    assert!(
        !late.refund_at(30 * SECOND, position, 20),
        "all has drained"
    );
    let charge = Charge {
        cost: cost(4),
        max_age: Nanos::ZERO,
    };
    let now = Nanos::new(10 * SECOND);
    assert!(refund::by_age(late.params, late.state.edit(), now, charge));
    assert_eq!(late.used(10 * SECOND), 6);
}

#[test]
fn refunded_later_charges_do_not_reduce_a_refund() {
    let mut bucket = Bucket::new(params(6000, 60, 1000));
    let [first, second, _] = [(); 3].map(|()| bucket.charge(5 * SECOND, 100));
    assert!(bucket.refund_at(5 * SECOND, second, 100));
    assert!(bucket.refund_at(5 * SECOND, first, 100));
    assert_eq!(bucket.used(5 * SECOND), 100);
}

#[test]
fn history_from_another_rate_is_not_used() {
    let mut bucket = Bucket::new(params(60, 60, 1000));
    let first = bucket.charge(0, 10);
    // The first charge has drained before the next ones, of which four units remain.
    bucket.charge(10 * SECOND, 10);
    bucket.charge(18 * SECOND, 1);
    bucket.params.limit = 6000;
    bucket.charge(18 * SECOND, 1);
    assert_eq!(bucket.used(18 * SECOND), 4);
    assert!(!bucket.refund_at(18 * SECOND, first, 10));
}

#[test]
fn a_backward_clock_step_is_clamped() {
    let mut bucket = Bucket::new(params(60, 60, 10));
    bucket.charge(10 * SECOND, 4);
    assert_eq!(bucket.used(3 * SECOND), 4);
    let wait = bucket.read(3 * SECOND).wait_until_within(3);
    assert_eq!(wait, Nanos::new(8 * SECOND), "until 11 s");
    bucket.charge(3 * SECOND, 1);
    assert_eq!(bucket.state.updated_at, Nanos::new(10 * SECOND));
    assert_eq!(bucket.used(11 * SECOND), 4);
}

/// A literal implementation of the definition, with the level in parts.
struct Model {
    parts: i128,
    at: u64,
}

impl Model {
    fn drain(&mut self, params: BucketParams, now: u64) {
        let passed = now.saturating_sub(self.at);
        self.parts = (self.parts - i128::from(params.limit) * i128::from(passed)).max(0);
        self.at = self.at.max(now);
    }

    fn used(&self, params: BucketParams) -> u128 {
        let unit = u128::from(params.window.span().as_nanos());
        self.parts.unsigned_abs().div_ceil(unit)
    }
}

fn any_numbers() -> impl Strategy<Value = BucketParams> {
    let limit = prop_oneof![1_u64..100, 1..=MAX_UNITS, Just(MAX_UNITS)];
    let (shortest, longest) = (Window::MIN.as_nanos(), Window::MAX.as_nanos());
    let window = prop_oneof![shortest..=longest, Just(shortest), Just(longest)];
    let capacity = prop_oneof![1_u64..100, 1..=MAX_UNITS, Just(MAX_UNITS)];
    (limit, window, capacity).prop_map(|(limit, window, capacity)| BucketParams {
        limit,
        window: Window::new(Nanos::new(window)).expect("a valid window"),
        capacity,
        ceiling: capacity,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn arbitrary_parameters_match_the_model(
        params in any_numbers(),
        charges in prop::collection::vec((0_u64..3000, 0_u64..1200), 1..20),
    ) {
        let part = |whole: u64, thousandths: u64| {
            (u128::from(whole) * u128::from(thousandths) / 1000) as u64
        };
        let mut bucket = Bucket::new(params);
        let mut model = Model { parts: 0, at: 0 };
        let fill = u128::from(params.window.span().as_nanos()) * u128::from(params.capacity)
            / u128::from(params.limit);
        let fill = u64::try_from(fill).unwrap_or(u64::MAX).min(u64::MAX / 100);
        let mut now = 0_u64;
        for (step, share) in charges {
            now += part(fill, step);
            let units = part(params.capacity, share).max(1);
            model.drain(params, now);
            prop_assert_eq!(u128::from(bucket.used(now)), model.used(params));
            bucket.charge(now, units);
            model.parts += i128::from(units) * i128::from(params.window.span().as_nanos());
            prop_assert_eq!(u128::from(bucket.used(now)), model.used(params));
            for room in [0, params.capacity / 2, params.capacity - 1, params.capacity] {
                let wait = bucket.read(now).wait_until_within(room).as_nanos();
                if wait < u64::MAX / 2 {
                    prop_assert!(bucket.used(now + wait) <= room);
                    prop_assert!(wait == 0 || bucket.used(now + wait - 1) > room);
                }
            }
        }
    }

    /// After a refund, a bucket is never below one that never had the charge.
    #[test]
    fn a_refund_never_exceeds_the_charge(
        charges in prop::collection::vec((0_u64..9, 1_u64..9), 1..30),
        which in any::<prop::sample::Index>(),
    ) {
        let params = params(1, 1, 1000);
        let (mut with, mut without) = (Bucket::new(params), Bucket::new(params));
        let which = which.index(charges.len());
        let mut now = 0;
        let mut given = None;
        for (at, (step, units)) in charges.into_iter().enumerate() {
            now += step * SECOND / 2;
            let position = with.charge(now, units);
            if at == which {
                given = Some((position, units));
            } else {
                without.charge(now, units);
            }
        }
        let (position, units) = given.expect("one of them");
        let before = with.used(now);
        with.refund_at(now, position, units);
        prop_assert!(with.used(now) >= without.used(now));
        prop_assert!(before - with.used(now) <= units);
    }
}

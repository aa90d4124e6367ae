//! Tests of the store through its public interface, and helpers shared by all its tests.

mod adjustments;
mod algorithms;
mod bans;
mod definitions;
mod direct_counters;
mod fair_share;
mod key_floods;
mod memory_shares;
pub(super) mod properties;
mod rule_options;
mod specs;
mod switching_tiers;

use std::{sync::mpsc, thread, time::Duration};

use tollgate_limit::{
    Algorithm, Alignment, Change, Concurrency, Cost, CounterRequest, FixedWindow, KeyHash,
    LeakyBucket, Mode, Nanos, Outcome, Reason, Rule, SHARD_COUNT, SlidingLog, SlidingWindow,
    SlotSet, TokenBucket, Verdict, Window,
    series::{MergeOutcome, Series},
};

use super::{Store, StoreConfig};
use crate::Slots;

pub(super) const SECOND: u64 = 1_000_000_000;
pub(super) const NOW: Nanos = Nanos::new(1000 * SECOND);
pub(super) const MEBIBYTE: u64 = 1024 * 1024;
/// The budget of a small shard, for tests without a store.
pub(super) const BUDGET: usize = 12 * 1024;

pub(super) fn store(max_bytes: u64) -> Store {
    Store::new(&StoreConfig {
        max_bytes,
        ..StoreConfig::default()
    })
}

/// A store whose writer ids and permit numbers overlap with those of no other `writer`.
pub(super) fn store_of(writer: u64) -> Store {
    sized_store_of(writer, 1024 * MEBIBYTE)
}

pub(super) fn sized_store_of(writer: u64, max_bytes: u64) -> Store {
    let config = StoreConfig {
        max_bytes,
        ..StoreConfig::default()
    };
    configured_store_of(writer, config)
}

/// A store in a cluster of this release.
pub(super) fn configured_store_of(writer: u64, config: StoreConfig) -> Store {
    let store = Store::new(&StoreConfig {
        writer: writer << 32,
        first_permit: writer << 32,
        ..config
    });
    store.allow_folds(true);
    store
}

pub(super) fn sliding_log(limit: u64, seconds: u64) -> Rule {
    let window = window(seconds * 1000);
    Rule::new(Algorithm::SlidingLog(SlidingLog { limit, window }))
}

pub(super) fn token_bucket(limit: u64, seconds: u64, burst: u64) -> Rule {
    Rule::new(Algorithm::TokenBucket(TokenBucket::new(
        limit,
        window(seconds * 1000),
        burst,
    )))
}

/// A sliding window.
pub(super) fn rule(limit: u64, seconds: u64, slices: u8) -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window: window(seconds * 1000),
        slices,
    }))
}

pub(super) fn window(milliseconds: u64) -> Window {
    Window::new(Nanos::from_millis(milliseconds)).expect("a valid window")
}

/// The default algorithm with a window of one minute.
pub(super) fn per_minute(limit: u64) -> Rule {
    rule(limit, 60, 10)
}

/// A key derived from a number, distributed like a real hash.
pub(super) fn key(number: u64) -> KeyHash {
    let mut state = number;
    KeyHash::from_halves(split_mix(&mut state), split_mix(&mut state))
}

/// A key derived from a number, in the given shard.
pub(super) fn key_in_shard(shard: u64, number: u64) -> KeyHash {
    let spread = key(number);
    KeyHash::from_halves((shard << 54) | (spread.high() >> 10), spread.low())
}

/// One step of `SplitMix64`.
fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

pub(super) fn request(key: KeyHash, rule: Rule, cost: u64) -> CounterRequest {
    let cost = Cost::new(cost).expect("a valid cost");
    CounterRequest { key, rule, cost }
}

/// A request for one unit.
pub(super) fn one(key: KeyHash, rule: Rule) -> CounterRequest {
    request(key, rule, 1)
}

/// A store whose monotonic clock started at the given Unix time.
pub(super) fn store_since(unix_origin: Nanos) -> Store {
    Store::new(&StoreConfig {
        unix_origin,
        ..StoreConfig::default()
    })
}

/// Every algorithm, configured to admit `limit` at once and `limit` per window.
pub(super) fn every_algorithm(limit: u64, milliseconds: u64) -> Vec<Algorithm> {
    let window = window(milliseconds);
    let sliding = |slices| {
        Algorithm::SlidingWindow(SlidingWindow {
            limit,
            window,
            slices,
        })
    };
    let alignment = Alignment::Epoch(window);
    vec![
        sliding(1),
        sliding(2),
        sliding(10),
        sliding(60),
        Algorithm::SlidingLog(SlidingLog { limit, window }),
        Algorithm::FixedWindow(FixedWindow::new(limit, alignment)),
        Algorithm::TokenBucket(TokenBucket::new(limit, window, limit)),
        Algorithm::LeakyBucket(LeakyBucket::new(limit, window, limit.saturating_sub(1))),
        Algorithm::Concurrency(Concurrency { limit, ttl: window }),
    ]
}

/// Refunds a charge of unknown age from its slice.
pub(super) const fn refund_at(slice: u64) -> Change {
    let age = Nanos::MAX;
    Change::Rollback { slice, age }
}

pub(super) const fn is_bucket(algorithm: &Algorithm) -> bool {
    matches!(
        algorithm,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
    )
}

fn minutes(minutes: u64) -> Nanos {
    Nanos::new(minutes * 60 * SECOND)
}

pub(super) fn later(seconds: u64) -> Nanos {
    NOW.saturating_add(Nanos::new(seconds * SECOND))
}

fn decide_all(store: &Store, requests: &[CounterRequest], mode: Mode) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    store.decide_all(NOW, requests, mode, &mut verdicts);
    verdicts
}

pub(super) fn used(store: &Store, request: &CounterRequest) -> u64 {
    used_at(store, NOW, request)
}

pub(super) fn used_at(store: &Store, now: Nanos, request: &CounterRequest) -> u64 {
    let read = store.read(now, request.key, &request.rule);
    read.map_or(0, |verdict| verdict.used)
}

pub(super) fn slot_of(request: &CounterRequest) -> SlotSet {
    [request.key.slot()].into_iter().collect()
}

pub(super) fn exported(store: &Store, now: Nanos, slots: &SlotSet) -> Vec<Series> {
    let mut out = Vec::new();
    store.export(now, slots, &mut out);
    out
}

pub(super) fn due(store: &Store, now: Nanos) -> Vec<Series> {
    let mut out = Vec::new();
    while store.take_due(now, 1000, &mut out) {}
    out
}

pub(super) fn merge_all(store: &Store, now: Nanos, series: &[Series]) -> Vec<MergeOutcome> {
    series
        .iter()
        .map(|series| store.merge(now, series))
        .collect()
}

pub(super) fn exported_local(store: &Store, now: Nanos, slots: &SlotSet) -> Vec<Series> {
    let mut out = Vec::new();
    store.export_local(now, slots, &mut out);
    out
}

pub(super) fn drained(store: &Store, now: Nanos, slots: &SlotSet) -> Vec<Series> {
    let mut out = Vec::new();
    store.drain_local_series(now, slots, &mut out);
    out
}

#[test]
fn a_key_is_counted_until_its_limit() {
    let store = store(16 * MEBIBYTE);
    let request = request(key(1), per_minute(3), 1);
    for left in [2, 1, 0] {
        let verdict = store.decide(NOW, &request, Mode::Consume);
        assert_eq!((verdict.outcome, verdict.remaining), (Outcome::Allow, left));
    }
    let refused = store.decide(NOW, &request, Mode::Consume);
    assert_eq!(refused.outcome, Outcome::Refuse(Reason::LimitExceeded));
    assert_eq!(used(&store, &request), 3);
}

#[test]
fn only_a_charge_creates_a_counter() {
    let store = store(16 * MEBIBYTE);
    store.decide(NOW, &request(key(1), per_minute(3), 1), Mode::Peek);
    store.decide(NOW, &request(key(1), per_minute(3), 4), Mode::Consume);
    store.decide(NOW, &request(key(1), per_minute(0), 1), Mode::Consume);
    store.decide(NOW, &request(key(1), per_minute(3), 0), Mode::Consume);
    for change in [refund_at(0), Change::Refund, Change::Failure, Change::Reset] {
        store.adjust(NOW, &request(key(1), per_minute(3), 1), change);
    }
    store.adjust(NOW, &request(key(1), per_minute(3), 0), Change::Charge);
    store.set_baseline(NOW, key(1), &per_minute(3), 0);
    assert_eq!(store.stats().keys, 0);
    assert_eq!(store.read(NOW, key(1), &per_minute(3)), None);
}

#[test]
fn a_refusal_by_one_limit_charges_none() {
    let store = store(16 * MEBIBYTE);
    for (first, second) in [
        (key_in_shard(7, 1), key_in_shard(3, 2)),
        (key_in_shard(7, 3), key_in_shard(7, 4)),
    ] {
        let wide = request(first, per_minute(10), 1);
        let narrow = request(second, per_minute(1), 1);
        let both = [wide, narrow];
        let verdicts = decide_all(&store, &both, Mode::Consume);
        assert!(verdicts.iter().all(Verdict::is_allowed));
        let verdicts = decide_all(&store, &both, Mode::Consume);
        let [admits, refuses] = verdicts[..] else {
            panic!("one verdict for each ask, got {verdicts:?}");
        };
        assert_eq!(
            (admits.outcome, admits.used, admits.remaining),
            (Outcome::Allow, 1, 9)
        );
        assert_eq!(refuses.outcome, Outcome::Refuse(Reason::LimitExceeded));
        assert_eq!((used(&store, &wide), used(&store, &narrow)), (1, 1));
        let fresh = [request(key(90), per_minute(5), 1), narrow];
        decide_all(&store, &fresh, Mode::Consume);
        assert_eq!(store.read(NOW, key(90), &per_minute(5)), None);
    }
}

#[test]
fn costs_for_the_same_counter_add_up() {
    let store = store(16 * MEBIBYTE);
    let three = request(key(1), per_minute(5), 3);
    let verdicts = decide_all(&store, &[three, three], Mode::Consume);
    assert!(verdicts[0].is_allowed());
    assert_eq!(
        verdicts[1].outcome,
        Outcome::Refuse(Reason::CostExceedsLimit)
    );
    assert_eq!(used(&store, &three), 0);
    let two = request(key(1), per_minute(5), 2);
    let verdicts = decide_all(&store, &[two, two], Mode::Peek);
    assert!(verdicts.iter().all(Verdict::is_allowed));
    assert_eq!(used(&store, &two), 0);
    let verdicts = decide_all(&store, &[two, two], Mode::Consume);
    assert_eq!((verdicts[0].used, verdicts[1].used), (2, 4));
    let verdicts = decide_all(
        &store,
        &[request(key(1), per_minute(5), 1), two],
        Mode::Consume,
    );
    assert!(verdicts[0].is_allowed());
    let wait = verdicts[1].retry_after.expect("a retry can succeed");
    let later = NOW.saturating_add(wait);
    let fits = |now| {
        store
            .decide(now, &request(key(1), per_minute(5), 3), Mode::Peek)
            .is_allowed()
    };
    assert!(fits(later) && !fits(later.saturating_sub(Nanos::new(1))));
}

#[test]
fn decide_all_accepts_zero_requests_or_one() {
    let store = store(16 * MEBIBYTE);
    assert_eq!(decide_all(&store, &[], Mode::Consume), []);
    let alone = request(key(1), per_minute(5), 2);
    let verdicts = decide_all(&store, &[alone], Mode::Consume);
    assert_eq!(verdicts.len(), 1);
    assert_eq!(used(&store, &alone), 2);
}

#[test]
fn a_refund_applies_only_to_the_charged_slice() {
    let store = store(16 * MEBIBYTE);
    let request = request(key(1), per_minute(5), 5);
    let slice = store.decide(NOW, &request, Mode::Consume).charged_slice;
    let two = CounterRequest {
        cost: Cost::new(2).expect("a valid cost"),
        ..request
    };
    store.adjust(NOW, &two, refund_at(slice + 1));
    assert_eq!(used(&store, &request), 5);
    store.adjust(NOW, &two, refund_at(slice));
    assert_eq!(used(&store, &request), 3);
    store.adjust(NOW, &request, refund_at(slice));
    assert_eq!(used(&store, &request), 0);
}

#[test]
fn a_baseline_sets_an_unknown_key_only() {
    let store = store(16 * MEBIBYTE);
    let request = request(key(1), per_minute(5), 1);
    store.set_baseline(NOW, request.key, &request.rule, 4);
    assert_eq!(used(&store, &request), 4);
    store.set_baseline(NOW, request.key, &request.rule, 1);
    assert_eq!((used(&store, &request), store.stats().keys), (4, 1));
    assert!(store.decide(NOW, &request, Mode::Consume).is_allowed());
    assert!(!store.decide(NOW, &request, Mode::Consume).is_allowed());
}

#[test]
fn a_later_count_replaces_a_baseline_until_the_first_charge() {
    let at = |millis| NOW.saturating_add(Nanos::from_millis(millis));
    for rule in [per_minute(9), sliding_log(9, 60), token_bucket(9, 3600, 9)] {
        let (store, request) = (store(16 * MEBIBYTE), request(key(1), rule, 1));
        let renew = |now, used, counted_at, mode| {
            store.renew_baseline(at(now), request.key, &rule, used, at(counted_at));
            store.decide(at(now), &request, mode).used
        };
        assert_eq!(renew(10, 4, 0, Mode::Peek), 4);
        assert_eq!(renew(20, 1, 5, Mode::Peek), 4);
        assert_eq!(renew(30, 6, 15, Mode::Consume), 7);
        assert_eq!(renew(40, 2, 35, Mode::Peek), 7);
    }
}

#[test]
fn another_window_of_a_key_is_another_counter() {
    let store = store(16 * MEBIBYTE);
    let minute = request(key(1), per_minute(5), 5);
    let hour = request(key(1), rule(5, 3600, 10), 5);
    let coarse = request(key(1), rule(5, 60, 1), 5);
    for request in [minute, hour, coarse] {
        assert!(store.decide(NOW, &request, Mode::Consume).is_allowed());
    }
    assert_eq!(store.stats().keys, 3);
    assert!(store.remove(key(1)));
    assert_eq!(store.stats().keys, 0);
    assert!(!store.remove(key(1)));
}

#[test]
fn sweeps_drop_empty_counters_and_wrap_around() {
    let store = store(16 * MEBIBYTE);
    let keys = 3000;
    for number in 0..keys {
        store.decide(NOW, &request(key(number), per_minute(5), 1), Mode::Consume);
    }
    let live = request(key(keys), rule(5, 3600, 10), 5);
    store.decide(NOW, &live, Mode::Consume);
    assert_eq!(store.sweep(NOW, SHARD_COUNT), 0);
    let before = store.stats().bytes;
    let later = NOW.saturating_add(Nanos::new(67 * SECOND));
    let dropped: usize = (0..8).map(|_| store.sweep(later, SHARD_COUNT / 8)).sum();
    assert_eq!(dropped, 3000);
    let stats = store.stats();
    assert_eq!((stats.keys, stats.expired), (1, keys));
    assert!(
        stats.bytes < before / 2,
        "{} of {before} bytes left",
        stats.bytes
    );
    assert_eq!(store.sweep(later, usize::MAX), 0);
    assert!(!store.decide(later, &live, Mode::Consume).is_allowed());
}

#[test]
fn clearing_forgets_everything() {
    let store = store(16 * MEBIBYTE);
    let empty = store.stats();
    for number in 0..3000 {
        store.decide(NOW, &request(key(number), per_minute(5), 1), Mode::Consume);
    }
    store.clear();
    assert_eq!(store.stats(), empty);
}

#[test]
fn the_shard_is_the_top_ten_bits_of_the_slot() {
    for shard in [0, 1, 511, 1023] {
        let in_shard = key_in_shard(shard, 9);
        assert_eq!(super::shard_of(in_shard) as u64, shard);
    }
}

/// Runs `work` on eight threads and sums the results. Aborts if they take more than a minute.
fn on_eight_threads(work: impl Fn(u64) -> u64 + Sync) -> u64 {
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for thread in 0..8 {
            let (sender, work) = (sender.clone(), &work);
            scope.spawn(move || {
                let result = work(thread);
                sender.send(result).expect("the receiver is alive");
            });
        }
        let next = || match receiver.recv_timeout(Duration::from_secs(60)) {
            Ok(result) => result,
            // A scope waits for its threads: only an abort ends a deadlock.
            Err(_) => std::process::abort(),
        };
        (0..8).map(|_| next()).sum()
    })
}

/// P1: no lost update.
#[test]
fn concurrent_checks_of_one_key_admit_exactly_its_limit() {
    let store = store(16 * MEBIBYTE);
    let one = request(key(1), per_minute(50_000), 1);
    let admitted = on_eight_threads(|_| {
        let admitted = |_: &u32| store.decide(NOW, &one, Mode::Consume).is_allowed();
        (0..10_000).filter(admitted).count() as u64
    });
    assert_eq!(admitted, 50_000);
    assert_eq!(used(&store, &one), 50_000);
}

fn consume_all(store: &Store, requests: &[CounterRequest]) -> bool {
    let mut verdicts: Vec<Verdict> = Vec::new();
    store.decide_all(NOW, requests, Mode::Consume, &mut verdicts);
    verdicts.iter().all(Verdict::is_allowed)
}

/// `INV-LOCK-ORDER`, and atomicity: every key is charged exactly for the admitted checks.
#[test]
fn overlapping_checks_neither_deadlock_nor_lose_charges() {
    let store = store(16 * MEBIBYTE);
    let limits: Vec<CounterRequest> = (0..6)
        .map(|number| request(key(number), per_minute(20_000), 1))
        .collect();
    let narrow = request(key(99), per_minute(9000), 1);
    let admitted = on_eight_threads(|thread| {
        let mut state = thread;
        let mut admitted = 0;
        for _ in 0..3000 {
            let mut requests = limits.clone();
            requests.push(narrow);
            for at in (1..requests.len()).rev() {
                requests.swap(at, split_mix(&mut state) as usize % (at + 1));
            }
            admitted += u64::from(consume_all(&store, &requests));
        }
        admitted
    });
    assert_eq!(admitted, 9000, "the narrow limit decides");
    for limit in &limits {
        assert_eq!(used(&store, limit), 9000);
    }
}

/// Short forms for checks without tenants.
impl Store {
    pub(super) fn decide_all(
        &self,
        now: Nanos,
        requests: &[CounterRequest],
        mode: Mode,
        out: &mut impl Extend<Verdict>,
    ) {
        self.decide_group(now, requests, &[], mode, Slots::Any, out);
    }

    pub(super) fn decide_if_open(
        &self,
        now: Nanos,
        request: &CounterRequest,
        mode: Mode,
    ) -> Option<Verdict> {
        self.decide_one(now, request, None, mode, Slots::Open)
    }

    pub(super) fn decide_all_if_open(
        &self,
        now: Nanos,
        requests: &[CounterRequest],
        mode: Mode,
        out: &mut impl Extend<Verdict>,
    ) -> bool {
        self.decide_group(now, requests, &[], mode, Slots::Open, out)
    }
}

//! `INV-DISJOINT`: stores that merge, continue and fold in any order never count a unit twice.
//!
//! No store is told the truth: each may believe at any time that it holds the key, and that the cluster has settled.

use proptest::prelude::*;
use tollgate_limit::series::{Body, span::Span};

use super::*;
use crate::{
    sabotage::{self, Sabotage},
    store::ClusterState,
};

const STORES: usize = 5;
const OPENING_USAGE: u64 = 6_000;

#[derive(Clone, Debug)]
enum Step {
    Charge(u64),
    /// Receives this many series of fallbacks, a tick apart.
    ReceiveFallbacks(u8),
    SendTo(usize),
    /// Receives the series that a mask selects from any earlier export, as from a stale disk or a delayed packet.
    Replay(prop::sample::Index, u64),
    Open,
    Close,
    HandOffTo(usize),
    Compact(ClusterState),
    Sweep,
    Forget,
    /// Restarts with no counts, and a wall clock that is this many seconds ahead.
    Restart(u64),
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Step> {
    let states = [
        ClusterState::CutOff,
        ClusterState::Unsettled,
        ClusterState::Settled,
        ClusterState::Alone,
    ];
    let mask = prop_oneof![Just(u64::MAX), any::<u64>()];
    prop_oneof![
        6 => prop_oneof![3 => 1_u64..4, 1 => Just(5_000)].prop_map(Step::Charge),
        2 => prop_oneof![4 => 1_u8..4, 1 => 4_u8..30].prop_map(Step::ReceiveFallbacks),
        6 => (0..STORES).prop_map(Step::SendTo),
        4 => (any::<prop::sample::Index>(), mask).prop_map(|(at, mask)| Step::Replay(at, mask)),
        2 => Just(Step::Open),
        1 => Just(Step::Close),
        1 => (0..STORES).prop_map(Step::HandOffTo),
        5 => prop::sample::select(states.to_vec()).prop_map(Step::Compact),
        1 => Just(Step::Sweep),
        1 => Just(Step::Forget),
        1 => (0_u64..120).prop_map(Step::Restart),
        4 => prop::sample::select(vec![1, 3, 15, 70, 4_000]).prop_map(Step::Wait),
    ]
}

struct Cluster {
    request: CounterRequest,
    stores: Vec<Store>,
    /// The ledger: one store that makes every charge.
    reference: Store,
    exports: Vec<(Nanos, Vec<Series>)>,
    next_writer: u64,
    now: Nanos,
}

impl Cluster {
    /// Every store has the opening usage, and the first wrote it.
    fn new(algorithm: Algorithm) -> Self {
        let mut cluster = Self {
            request: request(key_in_shard(0, 1), algorithm.into(), 1),
            stores: Vec::new(),
            reference: store_at(1, 0),
            exports: Vec::new(),
            next_writer: 2,
            now: NOW,
        };
        cluster.stores = (0..STORES).map(|_| cluster.new_store(0)).collect();
        cluster.step(0, &Step::Charge(OPENING_USAGE));
        (0..STORES).for_each(|to| cluster.step(0, &Step::SendTo(to)));
        cluster.step(0, &Step::Wait(5));
        cluster
    }

    fn new_store(&mut self, clock_ahead: u64) -> Store {
        self.next_writer += 1;
        store_at(self.next_writer, clock_ahead)
    }

    fn step(&mut self, number: usize, step: &Step) {
        let (now, slots, store) = (self.now, slot_of(&self.request), &self.stores[number]);
        match *step {
            Step::Charge(cost) => self.charge(store, cost),
            Step::ReceiveFallbacks(count) => {
                let fallback = self.new_store(0);
                for _ in 0..count {
                    self.charge(&fallback, 1);
                    let series = drained(&fallback, self.now, &slots);
                    merge_all(&self.stores[number], self.now, &series);
                    self.step(number, &Step::Wait(2));
                }
            }
            Step::SendTo(to) => {
                due(store, now);
                let series = exported(store, now, &slots);
                series.iter().for_each(|series| self.merge(to, series));
                self.exports.push((now, series));
            }
            Step::Replay(at, mask) => self.replay(number, at.index(self.exports.len()), mask),
            Step::Open => store.open(&slots),
            Step::Close => store.close(&slots),
            Step::HandOffTo(to) => {
                store.close(&slots);
                self.step(number, &Step::SendTo(to));
                let released = self.stores[number].release_exclusive(&slots);
                self.stores[to].accept_exclusive(&slots, &released);
                self.stores[to].open(&slots);
            }
            Step::Compact(state) => store.compact(now, SHARD_COUNT, state),
            Step::Sweep => _ = store.sweep(now, SHARD_COUNT),
            Step::Forget => _ = store.forget(&slots),
            Step::Restart(clock_ahead) => self.stores[number] = self.new_store(clock_ahead),
            Step::Wait(seconds) => self.now = now.saturating_add(Nanos::new(seconds * SECOND)),
        }
    }

    fn charge(&self, store: &Store, cost: u64) {
        let request = request(self.request.key, self.request.rule, cost);
        if store.decide(self.now, &request, Mode::Consume).is_allowed() {
            self.reference.decide(self.now, &request, Mode::Consume);
        }
    }

    /// A node that reads its disk accounts for the time since it saved.
    fn replay(&self, number: usize, export: usize, mask: u64) {
        let (exported_at, all) = &self.exports[export];
        let age = self.now.saturating_sub(*exported_at).as_nanos();
        for (position, series) in all.iter().enumerate() {
            if mask >> (position % 64) & 1 == 1 {
                let mut series = series.clone();
                series.clock += age;
                self.merge(number, &series);
            }
        }
    }

    /// A check may come between any two series of an update.
    fn merge(&self, number: usize, series: &Series) {
        if self.stores[number].merge(self.now, series) == MergeOutcome::Taken {
            self.assert_nothing_invented(number);
        }
    }

    fn assert_nothing_invented(&self, number: usize) {
        let [used, admitted] = [&self.stores[number], &self.reference].map(|it| self.used(it));
        assert!(used <= admitted, "{used} of {admitted}");
    }

    fn used(&self, store: &Store) -> u64 {
        used_at(store, self.now, &self.request)
    }
}

fn store_at(writer: u64, clock_ahead: u64) -> Store {
    // In 2027.
    let unix_origin = Nanos::new((1_800_000_000 + clock_ahead) * SECOND);
    let config = StoreConfig {
        unix_origin,
        ..StoreConfig::default()
    };
    configured_store_of(writer, config)
}

/// A bucket drains less than a unit in a test's time.
fn lasting_algorithms() -> impl Strategy<Value = Algorithm> {
    let mut algorithms = every_algorithm(1_000_000, 3_650 * DAY * 1_000);
    for algorithm in &mut algorithms {
        match algorithm {
            Algorithm::TokenBucket(bucket) => bucket.limit = 100,
            Algorithm::LeakyBucket(bucket) => bucket.limit = 100,
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::Concurrency(_) => {}
        }
    }
    // Only a bucket's series also holds the units of others.
    let buckets = Vec::from_iter(algorithms.iter().copied().filter(is_bucket));
    prop_oneof![
        prop::sample::select(algorithms),
        prop::sample::select(buckets)
    ]
}

fn check_random_histories(cases: u32) {
    let history = prop::collection::vec((0..STORES, steps()), 1..100);
    proptest!(ProptestConfig::with_cases(cases), |(algorithm in lasting_algorithms(), steps in history)| {
        let mut cluster = Cluster::new(algorithm);
        for (number, step) in &steps {
            cluster.step(*number, step);
            cluster.assert_nothing_invented(*number);
        }
        // Every copy that was ever made returns.
        (0..STORES).for_each(|number| cluster.step(number, &Step::SendTo(0)));
        for export in 0..cluster.exports.len() {
            cluster.replay(0, export, u64::MAX);
        }
        prop_assert!(cluster.used(&cluster.stores[0]) >= OPENING_USAGE);
    });
}

#[test]
fn no_order_of_merges_and_compactions_invents_a_unit_or_loses_the_opening_usage() {
    check_random_histories(48);
}

#[test]
#[ignore = "long tier"]
fn nor_do_two_thousand_other_orders() {
    check_random_histories(2_000);
}

/// An owner that has a series from before a standby's and one from after it.
fn owner_without_the_standbys_series(standby: &Store, request: &CounterRequest) -> Store {
    let (owner, fallback, slots) = (store_at(1, 0), store_at(3, 0), slot_of(request));
    owner.decide(NOW, request, Mode::Consume);
    standby.close(&slots);
    standby.decide(later(6), request, Mode::Consume);
    fallback.decide(later(10), request, Mode::Consume);
    merge_all(&owner, later(10), &drained(&fallback, later(10), &slots));
    owner.set_cluster_state(later(10), ClusterState::Alone);
    owner
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_fold_waits_for_a_member_that_is_cut_off() {
    for (mutant, expected) in [(None, 3), (Some(Sabotage::FoldIgnoresPartition), 2)] {
        let (standby, request) = (
            store_at(2, 0),
            request(key(1), every_algorithm(20, 3_600_000)[0].into(), 1),
        );
        let owner = owner_without_the_standbys_series(&standby, &request);
        sabotage::set(mutant);
        owner.compact(later(30), SHARD_COUNT, ClusterState::Unsettled);
        sabotage::set(None);
        merge_all(
            &owner,
            later(30),
            &exported(&standby, later(30), &slot_of(&request)),
        );
        assert_eq!(used_at(&owner, later(30), &request), expected);
    }
}

/// A crash or a full counter can lose any one series of an update.
#[test]
fn a_replica_that_misses_a_sum_keeps_its_parts() {
    let request = request(key(1), every_algorithm(20, 3_600_000)[0].into(), 1);
    let (owner, replica) = (
        owner_without_the_standbys_series(&store_at(2, 0), &request),
        store_at(4, 0),
    );
    merge_all(
        &replica,
        later(10),
        &exported(&owner, later(10), &slot_of(&request)),
    );
    owner.compact(later(30), SHARD_COUNT, ClusterState::Alone);
    let (sums, others): (Vec<_>, Vec<_>) = exported(&owner, later(30), &slot_of(&request))
        .into_iter()
        .partition(|series| Span::of(series.writer.number()).is_sum());
    merge_all(&replica, later(30), &others);
    assert_eq!((sums.len(), used_at(&replica, later(30), &request)), (1, 2));
}

/// The oldest ids are from slow clocks. Another owner's sum of some of those must not replace the opening usage.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_full_counter_spares_its_largest_series() {
    let used_after_folds = |mutant| {
        let algorithm = every_algorithm(10_000, 3_600_000)[0];
        let (one, opening) = (
            request(key(1), algorithm.into(), 1),
            request(key(1), algorithm.into(), OPENING_USAGE),
        );
        let series = |writer, clock_ahead, request| {
            let store = store_at(writer, clock_ahead);
            store.decide(NOW, request, Mode::Consume);
            drained(&store, NOW, &slot_of(&one))
        };
        let owner = store_at(1, 100);
        sabotage::set(mutant);
        merge_all(&owner, NOW, &series(2, 50, &opening));
        merge_all(&owner, NOW, &series(3, 10, &one));
        for future in 0..23 {
            merge_all(&owner, NOW, &series(4 + future, 200 + 10 * future, &one));
        }
        sabotage::set(None);
        let other = store_at(40, 100);
        for (writer, clock_ahead) in [(41, 0), (3, 10)] {
            merge_all(&other, NOW, &series(writer, clock_ahead, &one));
        }
        other.compact(NOW, SHARD_COUNT, ClusterState::Alone);
        merge_all(&owner, NOW, &exported(&other, NOW, &slot_of(&one)));
        used_at(&owner, NOW, &one)
    };
    assert_eq!(used_after_folds(None), OPENING_USAGE + 25);
    assert_eq!(used_after_folds(Some(Sabotage::FoldSparesOnlyOldest)), 25);
}

#[test]
fn a_full_counter_that_missed_a_reset_keeps_nothing_from_before_it() {
    let request = request(key(1), every_algorithm(100, 3_600_000)[0].into(), 1);
    let (owner, stale, slots) = (store_at(1, 500), store_at(2, 500), slot_of(&request));
    for number in 0..24 {
        let fallback = store_at(3 + number, 10 * number);
        fallback.decide(NOW, &request, Mode::Consume);
        let series = drained(&fallback, NOW, &slots);
        merge_all(&owner, NOW, &series);
        merge_all(&stale, NOW, &series);
    }
    owner.adjust(NOW, &request, Change::Reset);
    owner.decide(NOW, &request, Mode::Consume);
    merge_all(&stale, NOW, &exported(&owner, NOW, &slots));
    assert_eq!(used_at(&stale, NOW, &request), 1);
}

#[test]
fn the_tombstones_that_0_11_0_leaves_for_parts_follow_their_sum() {
    let request = request(key(1), every_algorithm(20, 3_600_000)[0].into(), 1);
    let (owner, slots) = (
        owner_without_the_standbys_series(&store_at(2, 0), &request),
        slot_of(&request),
    );
    let parts = exported(&owner, later(10), &slots);
    owner.compact(later(30), SHARD_COUNT, ClusterState::Alone);
    let tombstones = Vec::from_iter(parts.iter().map(|part| Series {
        body: Body::Tombstone,
        ..part.clone()
    }));
    merge_all(&owner, later(30), &tombstones);
    let (replica, update) = (store_at(4, 0), exported(&owner, later(30), &slots));
    merge_all(&replica, later(30), &parts);
    assert_eq!(update.len(), 3);
    // A crash can cut the update off after any series.
    for series in update {
        merge_all(&replica, later(30), &[series]);
        assert_eq!(used_at(&replica, later(30), &request), 2);
    }
}

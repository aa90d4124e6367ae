//! Shares a store's memory budget among its shards, and decides in which order they give memory back.
//!
//! Any shard may use any free memory, and records its size here after it allocates or frees. The last 1/64 of the
//! budget is *headroom*. Once that is in use, the next write first *reclaims* it: it visits the shards in rotation, and
//! each evicts the least used counters of the account that `accounts` chooses. The write itself then allocates from
//! the headroom, under one lock.
//!
//! Evicting a counter at its rate limit unblocks its key. Such counters are spared until their account is *saturated*:
//! [`SATURATED_AFTER`] shards in a row held no others of it. Keys spread evenly, so those shards are a fair sample.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use tollgate_limit::SHARD_COUNT;

use super::{accounts::Accounts, cell::Account, used_receipts::ReceiptBudget};

const HEADROOM_DIVISOR: usize = 64;
const SATURATED_AFTER: usize = 64;

#[derive(Debug)]
pub(super) struct Budget {
    max: usize,
    /// `max` without the headroom.
    reclaim_above: usize,
    used: AtomicUsize,
    next_shard: AtomicUsize,
    /// Whether the account of the latest eviction is saturated.
    is_saturated: AtomicBool,
    /// Whether the accounts have streaks, which describe the counters of a full store.
    has_streaks: AtomicBool,
    /// Whether series may be replaced with their sum. Here because all shards share the budget.
    may_fold: AtomicBool,
    pub(super) accounts: Arc<Accounts>,
    pub(super) receipts: ReceiptBudget,
}

/// Which counters an eviction may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    /// Empty ones, and those that have used a single unit.
    SingleUse,
    /// Empty ones, and those below their limit.
    BelowLimit,
    /// Also those at their limit, if there are no others.
    Any,
}

/// What a visit to a shard says about saturation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReclaimOutcome {
    /// The shard had no such counters, or freed memory without evicting.
    Inconclusive,
    EvictedBelowLimit,
    /// The shard had only counters at their limit.
    AllAtLimit,
}

/// How much a write matters when memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Required,
    /// The store can do without the write. In a saturated store, such a write may not use the headroom, because freeing
    /// the headroom again would evict counters at their limit.
    Optional,
}

impl Budget {
    pub(super) fn new(max: usize) -> Self {
        Self {
            max,
            reclaim_above: max.saturating_sub(max / HEADROOM_DIVISOR),
            used: AtomicUsize::new(0),
            next_shard: AtomicUsize::new(0),
            is_saturated: AtomicBool::new(false),
            has_streaks: AtomicBool::new(false),
            may_fold: AtomicBool::new(false),
            accounts: Arc::default(),
            receipts: ReceiptBudget::default(),
        }
    }

    pub(super) fn may_fold(&self) -> bool {
        self.may_fold.load(Relaxed)
    }

    pub(super) fn allow_folds(&self, may_fold: bool) {
        self.may_fold.store(may_fold, Relaxed);
    }

    pub(super) const fn max_bytes(&self) -> usize {
        self.max
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// The size to which a shard may grow, given the size that it last recorded.
    pub(super) fn available_to(&self, recorded: usize, priority: Priority) -> usize {
        let max = match priority {
            Priority::Optional if self.is_saturated() => self.reclaim_above,
            Priority::Optional | Priority::Required => self.max,
        };
        max.saturating_sub(self.used().saturating_sub(recorded))
    }

    /// Records that a shard's size has changed.
    pub(super) fn record(&self, before: usize, after: usize) {
        if before == after {
            return;
        }
        // Adding the wrapped difference subtracts if the shard has shrunk.
        let used_before = self.used.fetch_add(after.wrapping_sub(before), Relaxed);
        // The streaks end if more than twice the headroom was free before this change.
        if self.has_streaks.load(Relaxed)
            && used_before.saturating_add(self.headroom()) < self.reclaim_above
        {
            self.reset_streaks();
        }
    }

    /// Whether this many bytes are free besides the headroom.
    pub(super) fn has_free(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.reclaim_above
    }

    #[inline]
    pub(super) fn needs_reclaim(&self) -> bool {
        self.used() > self.reclaim_above
    }

    /// Whether less than twice the headroom is free.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.used().saturating_add(self.headroom()) > self.reclaim_above
    }

    /// Calls `evict` with the next shards until the headroom is free, for at most one rotation.
    #[cold]
    pub(super) fn reclaim(&self, mut evict: impl FnMut(usize, Account, Victims) -> ReclaimOutcome) {
        self.has_streaks.store(true, Relaxed);
        for _ in (0..SHARD_COUNT).take_while(|_| self.needs_reclaim()) {
            let shard = self.next_shard.fetch_add(1, Relaxed) % SHARD_COUNT;
            if let Some(quota) = self.accounts.next_single_use_quota() {
                if evict(shard, quota, Victims::SingleUse) == ReclaimOutcome::EvictedBelowLimit {
                    self.accounts.update(quota, |balance| {
                        balance.single_use_streak = 0;
                        balance.all_at_limit_streak = 0;
                    });
                    self.is_saturated.store(false, Relaxed);
                }
                continue;
            }
            let (account, balance) = self.accounts.payer();
            let victims = match balance.all_at_limit_streak {
                ..SATURATED_AFTER => Victims::BelowLimit,
                _ => Victims::Any,
            };
            let streak = match evict(shard, account, victims) {
                ReclaimOutcome::Inconclusive => continue,
                ReclaimOutcome::EvictedBelowLimit => 0,
                ReclaimOutcome::AllAtLimit => balance.all_at_limit_streak.saturating_add(1),
            };
            self.accounts
                .update(account, |balance| balance.all_at_limit_streak = streak);
            self.is_saturated.store(streak >= SATURATED_AFTER, Relaxed);
        }
    }

    const fn headroom(&self) -> usize {
        self.max / HEADROOM_DIVISOR
    }

    fn reset_streaks(&self) {
        self.has_streaks.store(false, Relaxed);
        self.is_saturated.store(false, Relaxed);
        self.accounts.reset_streaks();
    }

    fn is_saturated(&self) -> bool {
        self.is_saturated.load(Relaxed)
    }
}

/// One budget for all shards: counts are exact while memory is free, and a copy fits where its original did.
#[cfg(test)]
mod tests {
    use tollgate_limit::{KeyHash, Mode, Nanos, Rule, SHARD_COUNT, SlotSet, series::MergeOutcome};

    use crate::store::{Store, StoreConfig, tests::*};

    /// Checks the keys in turn, each time at a new instant, and returns how often each was admitted.
    fn admissions(store: &Store, keys: &[KeyHash], rule: Rule, rounds: u64) -> Vec<u64> {
        let mut admitted = vec![0; keys.len()];
        for round in 0..rounds {
            let now = NOW.saturating_add(Nanos::new(round));
            for (key, admitted) in keys.iter().zip(&mut admitted) {
                let verdict = store.decide(now, &one(*key, rule), Mode::Consume);
                *admitted += u64::from(verdict.is_allowed());
            }
        }
        admitted
    }

    fn copy_of(original: &Store, max_bytes: u64) -> Store {
        let copy = sized_store_of(1, max_bytes);
        for series in &exported(original, NOW, &SlotSet::all()) {
            assert_eq!(copy.merge(NOW, series), MergeOutcome::Taken);
        }
        copy
    }

    #[test]
    fn long_logs_are_exact_within_the_default_budget() {
        let store = Store::new(&StoreConfig::default());
        // Three in each shard: more than an equal share of the budget would hold.
        let keys: Vec<_> = (0..120).map(|it| key_in_shard(it % 40, it)).collect();
        let admitted = admissions(&store, &keys, sliding_log(10_000, 3600), 10_010);
        assert_eq!(admitted, [10_000; 120]);
        let stats = store.stats();
        assert_eq!((stats.evicted, stats.evicted_at_limit), (0, 0));
        // No entries were merged: the first 5,000 expire on time.
        let half_expired = later(3600).saturating_add(Nanos::new(4_999));
        for key in keys {
            let request = one(key, sliding_log(10_000, 3600));
            assert_eq!(used_at(&store, half_expired, &request), 5_000);
        }
    }

    #[test]
    fn nothing_is_evicted_until_the_budget_is_nearly_used() {
        for shards in [3, 1024] {
            let (store, mut most_bytes) = (store(16 * MEBIBYTE), 0);
            for number in 0..125_000 {
                let key = key_in_shard(number % shards, number);
                store.decide(NOW, &one(key, per_minute(20)), Mode::Consume);
                if number % 1000 == 0 {
                    let stats = store.stats();
                    assert_eq!(stats.bytes, store.used_bytes());
                    most_bytes = stats.bytes.max(most_bytes);
                    assert!(stats.evicted == 0 || most_bytes > stats.max_bytes / 100 * 97);
                }
            }
            assert!(store.stats().evicted > 0 && most_bytes <= 16 * MEBIBYTE);
        }
    }

    /// P7: the shard with the most memory is not the one that must give it back.
    #[test]
    fn a_flood_spares_a_shard_full_of_exhausted_logs() {
        let store = store(16 * MEBIBYTE);
        let keys: Vec<_> = (0..20).map(|it| key_in_shard(0, it)).collect();
        admissions(&store, &keys, sliding_log(1000, 3600), 1000);
        for number in 0..150_000 {
            let key = key_in_shard(1 + number % 1023, number);
            store.decide(later(1), &one(key, per_minute(20)), Mode::Consume);
        }
        let stats = store.stats();
        assert!(stats.evicted > 0 && stats.evicted_at_limit == 0);
        for key in keys {
            assert_eq!(
                used_at(&store, later(1), &one(key, sliding_log(1000, 3600))),
                1000
            );
        }
    }

    #[test]
    fn a_copy_takes_no_more_memory_than_its_original() {
        for algorithm in every_algorithm(100, 60_000) {
            let original = store(16 * MEBIBYTE);
            let keys: Vec<_> = (0..300).map(|it| key_in_shard(0, it)).collect();
            admissions(&original, &keys, algorithm.into(), 12);
            let copy = copy_of(&original, 16 * MEBIBYTE);
            let [copy, original] = [copy, original].map(|store| {
                let shard = store.lock(0);
                let cells = shard.table.cells();
                cells.map(|(_, cell)| cell.len()).sum::<usize>()
            });
            assert_eq!(copy, original, "{algorithm:?}");
        }
    }

    #[test]
    fn a_copy_keeps_any_window_and_limit() {
        let limits = [1, (1 << 37) - 1, 1 << 37, 1 << 52];
        for (limit, milliseconds) in limits.into_iter().flat_map(|it| [(it, 2_500), (it, 3_000)]) {
            for algorithm in every_algorithm(limit, milliseconds) {
                let (original, request) = (store(0), request(key(1), algorithm.into(), 1));
                original.decide(NOW, &request, Mode::Consume);
                let copy = copy_of(&original, 0);
                let [mut sent, mut passed_on] = [Vec::new(), Vec::new()];
                let slot = [request.key.slot()].into_iter().collect();
                original.export(NOW, &slot, &mut sent);
                copy.export(NOW, &slot, &mut passed_on);
                assert_eq!(passed_on, sent);
                assert_eq!(used(&copy, &request), 1, "{algorithm:?}");
            }
        }
    }

    #[test]
    fn owned_keys_include_received_counters_once() {
        let original = store(0);
        let requests = [0, 1, 2].map(|it| one(key_in_shard(it, it), per_minute(20)));
        for request in &requests {
            original.decide(NOW, request, Mode::Consume);
        }
        let copy = copy_of(&original, 0);
        assert_eq!(copy.owned_keys(), 3);
        copy.decide(NOW, &requests[0], Mode::Consume);
        copy.decide(NOW, &one(key_in_shard(0, 9), per_minute(20)), Mode::Consume);
        assert_eq!(copy.owned_keys(), 4);
        copy.close(&[requests[1].key.slot()].into_iter().collect());
        assert_eq!(copy.owned_keys(), 3, "a replica is not owned");
        copy.adjust(NOW, &requests[0], tollgate_limit::Change::Reset);
        assert_eq!(copy.owned_keys(), 2);
        copy.sweep(later(3600), SHARD_COUNT);
        assert_eq!(copy.owned_keys(), 0);
    }
}

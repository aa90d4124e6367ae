//! Evaluates each limit at half and at twice its size, in the same pass as the policy itself.
//!
//! An *alternative* is the whole policy with one limit scaled. Its result equals that of a second backtest with the
//! edited file, but it has its own counters only for the scaled limit, and shares the others with the real run.
//!
//! When an alternative and the real run disagree on a request, for example because only one admits it, they charge
//! the request's other counters differently. The alternative then *forks* those keys: it copies them, and uses its
//! copies from then on. It decides only the requests that use one of its own counters.
//!
//! Invariant: a shared key of an enforced limit is in the state that the second backtest would give it.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    iter,
};

use tollgate_limit::{
    Algorithm, KeyHash, MAX_LIMITS_PER_POLICY, MAX_LOG_LIMIT, MAX_UNITS, Mode, Nanos, Rule,
};
use tollgate_store::{Slots, Store, StoreStats};

use super::{
    decision::{LoggedCheck, Refuser, decide},
    engine::{STORE_BYTES, counted_rule, new_store},
};

/// The most bytes of an entry in [`Alternatives::forks`], whose nodes may be half empty.
const FORKED_KEY_BYTES: usize = 104;
/// The forked keys that fit in 32 MiB.
pub(super) const MAX_FORKED_KEYS: usize = (32 << 20) / FORKED_KEY_BYTES;

/// Some alternatives of one policy, each as its [`Alternative::bit`].
type AlternativeSet = u128;
const _: () = assert!(Scale::ALL.len() * MAX_LIMITS_PER_POLICY <= AlternativeSet::BITS as usize);

/// The counters in which the alternatives of all policies differ from the real run.
#[derive(Debug)]
pub(super) struct Alternatives {
    store: Store,
    /// For a key of the real run, the alternatives that have forked it.
    forks: RefCell<BTreeMap<KeyHash, AlternativeSet>>,
    max_forked_keys: usize,
    evicted_forks: Cell<u64>,
}

impl Alternatives {
    /// The list of forked keys takes its memory from [`STORE_BYTES`].
    pub(super) fn new(max_forked_keys: usize) -> Self {
        Self {
            store: new_store(STORE_BYTES - (max_forked_keys * FORKED_KEY_BYTES) as u64),
            forks: RefCell::default(),
            max_forked_keys,
            evicted_forks: Cell::new(0),
        }
    }

    /// Decides a request in the alternatives, before `real` decides it. Returns for each check whether its limit
    /// refuses the request at each size in [`Scale::ALL`].
    pub(super) fn decide(
        &self,
        real: &Store,
        now: Nanos,
        checks: &[LoggedCheck<'_>],
    ) -> Vec<[bool; 2]> {
        self.make_room(real, now);
        let parts = Vec::from_iter(checks.iter().map(|check| {
            let verdict =
                real.decide_one(now, &check.request, check.tenant, Mode::Peek, Slots::Any);
            Part {
                check,
                real_refuser: verdict
                    .map(|verdict| check.refuser(&verdict))
                    .unwrap_or_default(),
                owners: self.owners(real, now, check),
            }
        }));
        let real_refuser = parts
            .iter()
            .map(|part| part.real_refuser)
            .max()
            .unwrap_or_default();
        let affected = parts.iter().fold(0, |set, part| set | part.owners);
        let mut refused = vec![[false; 2]; checks.len()];
        let mut copies = Vec::with_capacity(checks.len());
        for alternative in Alternative::each_in(affected) {
            let is_own = |part: &&Part<'_>| part.owners & alternative.bit() != 0;
            let own = || parts.iter().filter(is_own);
            let shared = || parts.iter().filter(|part| !is_own(part));
            let mut refuser = shared()
                .map(|part| part.real_refuser)
                .max()
                .unwrap_or_default();

            copies.clear();
            copies.extend(own().map(|part| alternative.check(part.check)));
            for (check, verdict) in copies
                .iter()
                .zip(decide(&self.store, now, &copies, refuser))
            {
                refuser = refuser.max(check.refuser(&verdict));
                if check.number == alternative.limit
                    && let Some(index) = checks.iter().position(|real| real.number == check.number)
                {
                    refused[index][alternative.scale as usize] = !verdict.is_allowed();
                }
            }

            if refuser != real_refuser {
                copies.clear();
                // A shadow limit affects no other limit, so only its own alternatives need its counters.
                for part in shared().filter(|part| part.check.request.rule.is_enforced()) {
                    self.fork(real, now, part.check, alternative.bit());
                    copies.push(alternative.check(part.check));
                }
                decide(&self.store, now, &copies, refuser);
            }
        }
        refused
    }

    /// The alternatives that decide a check on their own counters.
    fn owners(&self, real: &Store, now: Nanos, check: &LoggedCheck<'_>) -> AlternativeSet {
        let forks_of = |key| self.forks.borrow().get(&key).copied();
        let forked = check
            .keys()
            .filter_map(forks_of)
            .fold(0, |set, more| set | more);
        if forked != 0 && check.marker.is_some() {
            // A counter and its marker change together, so an alternative that has forked one needs both.
            self.fork(real, now, check, forked);
        }
        let limit = check.number;
        let scales = Scale::ALL
            .into_iter()
            .filter(|_| counted_rule(check.limit).is_some());
        scales.fold(forked, |set, scale| {
            set | Alternative { limit, scale }.bit()
        })
    }

    /// Gives each of `alternatives` a copy of the keys of a check, unless it has one.
    fn fork(
        &self,
        real: &Store,
        now: Nanos,
        check: &LoggedCheck<'_>,
        alternatives: AlternativeSet,
    ) {
        let mut forks = self.forks.borrow_mut();
        for key in check.keys() {
            let forked = forks.entry(key).or_default();
            for alternative in Alternative::each_in(alternatives & !*forked) {
                self.store.copy_key(now, real, key, alternative.key(key));
            }
            *forked |= alternatives;
        }
    }

    /// Frees an eighth of a full list of forked keys, by evicting if too few are idle.
    fn make_room(&self, real: &Store, now: Nanos) {
        if self.forks.borrow().len() <= self.max_forked_keys {
            return;
        }
        self.drop_idle_forks(real, now);
        let mut forks = self.forks.borrow_mut();
        while forks.len() > self.max_forked_keys / 8 * 7 {
            forks.pop_first();
            self.evicted_forks.set(self.evicted_forks.get() + 1);
        }
    }

    /// Shares a key again if it is idle both in the real run and in an alternative, which loses nothing.
    pub(super) fn drop_idle_forks(&self, real: &Store, now: Nanos) {
        self.forks.borrow_mut().retain(|key, forked| {
            if real.is_idle(now, *key) {
                for alternative in Alternative::each_in(*forked) {
                    if self.store.is_idle(now, alternative.key(*key)) {
                        *forked &= !alternative.bit();
                    }
                }
            }
            *forked != 0
        });
    }

    /// An evicted fork counts as an evicted counter.
    pub(super) fn stats(&self) -> StoreStats {
        let mut stats = self.store.stats();
        stats.evicted += self.evicted_forks.get();
        stats
    }
}

/// One limit's part of a request, before the request is decided.
struct Part<'a> {
    check: &'a LoggedCheck<'a>,
    real_refuser: Refuser,
    /// The alternatives that have their own counter for it.
    owners: AlternativeSet,
}

/// A policy with one limit scaled.
#[derive(Clone, Copy)]
struct Alternative {
    /// The index of the limit in its policy.
    limit: usize,
    scale: Scale,
}

impl Alternative {
    fn each_in(mut set: AlternativeSet) -> impl Iterator<Item = Self> {
        iter::from_fn(move || {
            let number = set.trailing_zeros() as usize;
            set &= set.checked_sub(1)?;
            Some(Self {
                limit: number / 2,
                scale: Scale::ALL[number % 2],
            })
        })
    }

    const fn number(self) -> usize {
        self.limit * 2 + self.scale as usize
    }

    const fn bit(self) -> AlternativeSet {
        1 << self.number()
    }

    /// The key of its copy of a counter. The odd multiplier spreads the copies over the store's tables.
    const fn key(self, key: KeyHash) -> KeyHash {
        let mask = (self.number() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        KeyHash::from_halves(key.high() ^ mask, key.low() ^ mask).with_limit(key.limit())
    }

    /// A check of the real run, on its own counters and with its own rule.
    fn check<'a>(self, real: &LoggedCheck<'a>) -> LoggedCheck<'a> {
        let mut check = *real;
        check.request.key = self.key(check.request.key);
        if let Some(marker) = &mut check.marker {
            marker.key = self.key(marker.key);
        }
        if check.number == self.limit {
            check.request.rule = self.scale.rule(check.request.rule);
        }
        check
    }
}

/// The factor by which an alternative changes a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Scale {
    Half,
    Twice,
}

impl Scale {
    pub(super) const ALL: [Self; 2] = [Self::Half, Self::Twice];

    /// The rule with its limit, burst, queue and reserved share scaled.
    pub(super) fn rule(self, mut rule: Rule) -> Rule {
        let scale = |units: &mut u64| *units = self.units(*units);
        match &mut rule.algorithm {
            Algorithm::SlidingWindow(it) => scale(&mut it.limit),
            Algorithm::SlidingLog(it) => it.limit = self.units(it.limit).min(MAX_LOG_LIMIT),
            Algorithm::FixedWindow(it) => scale(&mut it.limit),
            Algorithm::TokenBucket(it) => {
                scale(&mut it.limit);
                scale(&mut it.burst);
                scale(&mut it.ceiling);
            }
            Algorithm::LeakyBucket(it) => {
                scale(&mut it.limit);
                it.queue = self.units(it.queue.saturating_add(1)) - 1;
                scale(&mut it.ceiling);
            }
            Algorithm::Concurrency(_) => {}
        }
        rule.set_aside = self.units(rule.set_aside).min(rule.capacity());
        rule
    }

    /// Halves are rounded up, so that no limit becomes a block.
    fn units(self, units: u64) -> u64 {
        match self {
            Self::Half => units.div_ceil(2),
            Self::Twice => units.saturating_mul(2).min(MAX_UNITS),
        }
    }
}

/// The `limit` of a rule as the policy file gives it. For a bucket this is the rate, not the capacity.
pub(super) const fn units_per_window(rule: &Rule) -> u64 {
    match &rule.algorithm {
        Algorithm::TokenBucket(bucket) => bucket.limit,
        Algorithm::LeakyBucket(bucket) => bucket.limit,
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::Concurrency(_) => rule.capacity(),
    }
}

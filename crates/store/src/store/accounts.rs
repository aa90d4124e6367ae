//! Records how much of a store's memory each limit holds, and chooses whose counters a full store evicts (guarantee P7).
//!
//! A limit has one [`Account`] for each kind of counter. The first of these that exists pays:
//!
//! 1. The largest account of a limit in shadow mode, or that of the values which `distinct` has seen.
//! 2. The counters with a single unit used, in a quota that is larger than the account of step 3. Invented keys would
//!    otherwise be protected like customers.
//! 3. The largest account that is not *lasting*. Bans are lasting, and so are quotas, unless their worth is low.
//! 4. Once lasting accounts hold [`LASTING_PERCENT`] of all bytes, the largest account.
//!
//! Used receipts have a budget of their own, and never take part in that choice.

use std::{
    collections::BTreeMap,
    panic::RefUnwindSafe,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use parking_lot::Mutex;
use tollgate_limit::{LimitId, LimitWorth};

use super::cell::{Account, AccountKind};

/// The rest of the memory keeps short limits working.
const LASTING_PERCENT: usize = 90;
/// A shadow account below this fraction of all bytes is absent from too many shards to be worth a scan of each.
const MIN_SHADOW_DIVISOR: usize = 256;
/// Step 2 is skipped once this many shards in a row had too few such counters.
const SINGLE_USE_MISSES: usize = 9;
/// It is then tried in one of this many shards, because each try is a scan. An odd number varies the sample.
const SINGLE_USE_SAMPLE: usize = 63;

/// The memory of one limit's counters in a store, including replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitMemory {
    /// The bytes of its cells, without indexes and spare capacity.
    pub bytes: usize,
    /// The live counters that it has lost to eviction.
    pub evicted: u64,
    /// The bytes that those counters held.
    pub evicted_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Balance {
    pub(super) memory: LimitMemory,
    /// How many visits of the evictor in a row found all its counters in a shard exhausted.
    pub(super) all_at_limit_streak: usize,
    /// How often step 2 has applied to it since that step last evicted.
    pub(super) single_use_streak: usize,
}

/// Shared by the tables of all shards. Take its lock last.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    state: Mutex<State>,
    receipt_cell_bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    /// The accounts that hold memory or have lost counters.
    balances: BTreeMap<Account, Balance>,
    worths: BTreeMap<LimitId, LimitWorth>,
}

// Keeps `Store` unwind safe. Nothing panics while it holds the lock.
impl RefUnwindSafe for Accounts {}

impl Accounts {
    pub(super) fn set_worths(&self, worths: BTreeMap<LimitId, LimitWorth>) {
        self.state.lock().worths = worths;
    }

    /// Accounts for the same limits, without any memory.
    pub(super) fn emptied(&self) -> Self {
        let accounts = Self::default();
        accounts.set_worths(self.state.lock().worths.clone());
        accounts
    }

    /// Adds to an account's bytes, or subtracts if `change` is negative.
    pub(super) fn record(&self, account: Account, change: isize) {
        if account.limit == LimitId::USED_RECEIPTS {
            self.receipt_cell_bytes
                .fetch_add(change.cast_unsigned(), Relaxed);
        } else {
            self.update(account, |Balance { memory, .. }| {
                memory.bytes = memory.bytes.saturating_add_signed(change);
            });
        }
    }

    pub(super) fn update(&self, account: Account, change: impl FnOnce(&mut Balance)) {
        let balances = &mut self.state.lock().balances;
        let balance = balances.entry(account).or_default();
        change(balance);
        if balance.memory.bytes == 0 && balance.memory.evicted == 0 {
            balances.remove(&account);
        }
    }

    pub(super) fn has_quotas(&self) -> bool {
        let state = self.state.lock();
        let is_quota =
            |account: Account| account.kind == AccountKind::Quota && state.is_lasting(account);
        state.sizes(is_quota).any(|bytes| bytes > 0)
    }

    /// The account of step 1, 3 or 4.
    pub(super) fn payer(&self) -> (Account, Balance) {
        let state = self.state.lock();
        let is_exposed = state.is_lasting_exposed();
        let other = || state.largest(|account| is_exposed || !state.is_lasting(account));
        state.largest_shadow().or_else(other).unwrap_or_default()
    }

    /// The quota in which to try step 2 at the next visit to a shard, if any.
    pub(super) fn next_single_use_quota(&self) -> Option<Account> {
        let mut state = self.state.lock();
        if state.largest_shadow().is_some() {
            return None;
        }
        let rival = state.largest(|account| !state.is_lasting(account));
        let rival_bytes = rival.map_or(0, |(_, balance)| balance.memory.bytes);
        // A smaller quota cannot fill a batch.
        let rival_bytes = rival_bytes.max(state.sizes(|_| true).sum::<usize>() / 32);
        state.balances.iter_mut().find_map(|(account, balance)| {
            if account.kind != AccountKind::Quota || balance.memory.bytes <= rival_bytes {
                return None;
            }
            let streak = balance.single_use_streak;
            balance.single_use_streak = streak.wrapping_add(1);
            (streak < SINGLE_USE_MISSES || streak.is_multiple_of(SINGLE_USE_SAMPLE))
                .then_some(*account)
        })
    }

    /// Whether the store makes room at another account's cost: it has begun to evict, and this one is protected as
    /// lasting, or is below an equal share of those that are not protected.
    pub(super) fn is_spared(&self, account: Account) -> bool {
        let state = self.state.lock();
        let is_exposed = state.is_lasting_exposed();
        let may_pay = |account: Account| is_exposed || !state.is_lasting(account);
        let own = state.sizes(|other| other == account).sum::<usize>();
        let is_small =
            own.saturating_mul(state.sizes(may_pay).count()) < state.sizes(may_pay).sum();
        (is_small || !may_pay(account))
            && state
                .balances
                .values()
                .any(|balance| balance.memory.evicted > 0)
    }

    pub(super) fn reset_streaks(&self) {
        for balance in self.state.lock().balances.values_mut() {
            balance.all_at_limit_streak = 0;
            balance.single_use_streak = 0;
        }
    }

    pub(super) fn by_limit(&self) -> BTreeMap<LimitId, LimitMemory> {
        let mut limits = BTreeMap::<_, LimitMemory>::new();
        for (account, Balance { memory, .. }) in &self.state.lock().balances {
            let sum = limits.entry(account.limit).or_default();
            sum.bytes = sum.bytes.saturating_add(memory.bytes);
            sum.evicted = sum.evicted.saturating_add(memory.evicted);
            sum.evicted_bytes = sum.evicted_bytes.saturating_add(memory.evicted_bytes);
        }
        limits
    }

    pub(super) fn lasting_bytes(&self) -> usize {
        self.state.lock().lasting_bytes()
    }

    pub(super) fn receipt_cell_bytes(&self) -> usize {
        self.receipt_cell_bytes.load(Relaxed)
    }
}

impl State {
    fn worth(&self, account: Account) -> LimitWorth {
        match self.worths.get(&account.limit) {
            Some(worth) => *worth,
            None if account.limit == LimitId::DISTINCT_VALUES => LimitWorth::Shadow,
            // It is not evicted first, because other members may have loaded it before this one.
            None if account.limit.is_configured() && !self.worths.is_empty() => LimitWorth::Low,
            None => LimitWorth::Full,
        }
    }

    fn is_lasting(&self, account: Account) -> bool {
        match account.kind {
            AccountKind::Short | AccountKind::Permits => false,
            AccountKind::Quota => self.worth(account) == LimitWorth::Full,
            AccountKind::Bans => self.worth(account) != LimitWorth::Shadow,
        }
    }

    fn lasting_bytes(&self) -> usize {
        self.sizes(|account| self.is_lasting(account)).sum()
    }

    /// Whether step 4 applies.
    fn is_lasting_exposed(&self) -> bool {
        let all: usize = self.sizes(|_| true).sum();
        self.lasting_bytes().saturating_mul(100) >= all.saturating_mul(LASTING_PERCENT)
    }

    fn largest_shadow(&self) -> Option<(Account, Balance)> {
        let largest = self.largest(|account| self.worth(account) == LimitWorth::Shadow)?;
        let all: usize = self.sizes(|_| true).sum();
        (largest.1.memory.bytes > all / MIN_SHADOW_DIVISOR).then_some(largest)
    }

    fn largest(&self, is_eligible: impl Fn(Account) -> bool) -> Option<(Account, Balance)> {
        let all = self
            .balances
            .iter()
            .map(|(account, balance)| (*account, *balance));
        all.filter(|(account, _)| is_eligible(*account))
            .max_by_key(|(_, balance)| balance.memory.bytes)
    }

    /// The bytes of each eligible account that has any.
    fn sizes(&self, is_eligible: impl Fn(Account) -> bool) -> impl Iterator<Item = usize> {
        let eligible = self
            .balances
            .iter()
            .filter(move |(account, _)| is_eligible(**account));
        eligible
            .map(|(_, balance)| balance.memory.bytes)
            .filter(|bytes| *bytes > 0)
    }
}

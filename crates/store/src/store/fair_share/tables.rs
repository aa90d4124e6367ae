//! Remembers each tenant's recent use of the shared buckets in one shard, within a budget for the whole store.
//!
//! Use fades exponentially. Instead of fading every entry, a table gives later charges a growing factor (forward
//! decay). The ratio of two entries then needs no clock.
//!
//! A full table holds 1,792 tenants in 51 KiB, and then drops the lighter half. With far more greedy tenants, a bucket
//! becomes first come, first served. The budget is in addition to the counters' memory, and the cluster warns when it
//! is exhausted.

#![expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    clippy::float_arithmetic,
    reason = "recent use is an estimate, on which no count depends"
)]

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
};

use hashbrown::HashTable;
use tollgate_limit::{
    CounterRequest, KeyHash, Mode, Nanos, Rule, Tenant, TenantShare, UseCorrection,
};

/// The most bytes in all tables of a store.
const MAX_BYTES: usize = 8 << 20;
/// A table's entry in a half-empty node of the map.
const TABLE_BYTES: usize = 2 * size_of::<(KeyHash, Table)>();
/// The room for tenants in a new table, and in a full one. They fill hash tables of 8 and 2,048 buckets.
const FIRST_TENANTS: usize = 7;
const MAX_TENANTS: usize = 1_792;
/// With a shorter memory, many tenants cannot be told apart.
const MIN_MEMORY: Nanos = Nanos::from_millis(15_000);
/// A table is dropped after this many times its memory without a charge. Little of its use is then left.
const IDLE_MEMORIES: f64 = 4.0;
/// Use fades in this many steps per memory, so that most charges compute no exponential.
const STEPS_PER_MEMORY: u64 = 128;
/// A table is rescaled when its factor passes this.
const MAX_FACTOR: f64 = 1e7;
/// The full headroom holds this many of the largest checks, so that a greedy tenant's charge leaves room for others.
const HEADROOM_CHECKS: f64 = 4.0;
/// The largest cost fades this many times more slowly than use, because a quiet tenant's checks are far apart.
const COST_MEMORIES: f64 = 40.0;
/// Use fades more slowly while the busiest tenant's is less than this many of the largest checks. Otherwise one check
/// would make a quiet tenant the heaviest, and a greedy tenant would look quiet between its turns.
const REMEMBERED_CHECKS: f64 = 8.0;
const MAX_SLOWDOWN: f64 = 8.0;

#[derive(Debug, Default)]
pub(in crate::store) struct ShareTables(BTreeMap<KeyHash, Table>);

impl ShareTables {
    /// The units that `tenant` must leave free. Also records the cost, which may never fit until the headroom has grown.
    pub(super) fn headroom(&mut self, request: &CounterRequest, tenant: Tenant, mode: Mode) -> u64 {
        let Some(table) = self.0.get_mut(&request.key) else {
            return 0;
        };
        table.rule = request.rule;
        let capacity = request.rule.open_capacity() as f64;
        let cost = request.cost.units() as f64;
        let largest_cost = table.largest_cost.max(cost);
        if mode != Mode::Peek && cost <= capacity {
            table.largest_cost = largest_cost;
        }
        let full = (HEADROOM_CHECKS * largest_cost).clamp(capacity / 4.0, capacity * (2.0 / 3.0));
        (full * table.relative_use(tenant).unwrap_or(0.0)) as u64
    }

    /// Records an admitted check, after which the bucket holds `used` units.
    pub(super) fn charge(
        &mut self,
        budget: &ShareBudget,
        now: Nanos,
        request: &CounterRequest,
        tenant: Tenant,
        used: u64,
    ) {
        let units = request.cost.units() as f64;
        if let Some(table) = self.0.get_mut(&request.key) {
            return table.add(budget, now, tenant, units);
        }
        // The second half of the budget is for contended buckets, so that a flood of keys does not take it.
        if budget.used() > MAX_BYTES / 2 {
            if used < request.rule.open_capacity() / 2 {
                return;
            }
            self.remove_idle(budget, now);
        }
        let mut table = Table::new(now, request.rule);
        if budget.try_take(now, table.bytes()) {
            table.add(budget, now, tenant, units);
            self.0.insert(request.key, table);
        }
    }

    pub(super) fn correct(&mut self, budget: &ShareBudget, now: Nanos, correction: &UseCorrection) {
        if let Some(table) = self.0.get_mut(&correction.key) {
            table.add(budget, now, correction.tenant, correction.units as f64);
        }
    }

    /// Forgets the use of a bucket's tenants.
    pub(in crate::store) fn reset(&mut self, key: KeyHash) {
        if let Some(table) = self.0.get_mut(&key) {
            table.entries.clear();
            table.highest = 0.0;
            table.most_units = 0.0;
            table.largest_cost = 0.0;
        }
    }

    pub(in crate::store) fn contains(&self, key: KeyHash) -> bool {
        self.0.contains_key(&key)
    }

    pub(in crate::store) fn copy_of(&self, key: KeyHash) -> Option<Table> {
        self.0.get(&key).cloned()
    }

    /// Drops a bucket's table, and gives the bucket `table` if that fits the budget.
    pub(in crate::store) fn replace(
        &mut self,
        budget: &ShareBudget,
        now: Nanos,
        key: KeyHash,
        table: Option<Table>,
    ) {
        if let Some(old) = self.0.remove(&key) {
            budget.release(old.bytes());
        }
        if let Some(table) = table
            && budget.try_take(now, table.bytes())
        {
            self.0.insert(key, table);
        }
    }

    pub(in crate::store) fn remove_idle(&mut self, budget: &ShareBudget, now: Nanos) {
        self.0.retain(|_, table| {
            let is_idle = table.unfaded_memories(now) > IDLE_MEMORIES;
            if is_idle {
                budget.release(table.bytes());
            }
            !is_idle
        });
    }

    /// Each bucket with the faded sum of its charges.
    pub(super) fn recent_units(&self, now: Nanos) -> impl Iterator<Item = (KeyHash, f64)> {
        self.0.iter().map(move |(key, table)| {
            (
                *key,
                table.units() / (table.factor * table.unfaded_memories(now).exp()),
            )
        })
    }

    /// The rule of a bucket's last check, and its recent use in units per minute.
    pub(super) fn rule_and_rate(&self, now: Nanos, key: KeyHash) -> Option<(Rule, u64)> {
        let table = self.0.get(&key)?;
        let memories = table.elapsed + table.factor * table.unfaded_memories(now).exp_m1();
        let minutes = memories * table.memory.as_nanos() as f64 / 60e9;
        Some((table.rule, (table.units() / minutes).round() as u64))
    }

    pub(super) fn heaviest(&self, key: KeyHash, count: usize) -> Vec<TenantShare> {
        let Some(table) = self.0.get(&key) else {
            return Vec::new();
        };
        let total = table.units();
        let shares = table.entries.iter().map(|entry| TenantShare {
            key,
            tenant: entry.tenant,
            millionths: (entry.units() / total * 1e6) as u32,
        });
        let mut shares: Vec<_> = shares.filter(|share| share.millionths > 0).collect();
        shares.sort_by_key(|share| std::cmp::Reverse(share.millionths));
        shares.truncate(count);
        shares
    }
}

/// The tenants of one bucket.
#[derive(Clone, Debug)]
pub(in crate::store) struct Table {
    entries: HashTable<Entry>,
    /// The highest use so far. A refund does not lower it.
    highest: f64,
    /// As `highest`, but not divided by the weight.
    most_units: f64,
    largest_cost: f64,
    /// The time in which use fades to 1/e.
    memory: Nanos,
    /// What a unit adds to an entry since `faded_at`.
    factor: f64,
    faded_at: Nanos,
    /// The time until `faded_at`, in memories, and faded as use is. Dividing use by it gives a rate.
    elapsed: f64,
    rule: Rule,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    tenant: Tenant,
    use_per_weight: f64,
}

impl Entry {
    const fn id(&self) -> u64 {
        self.tenant.id
    }

    fn units(&self) -> f64 {
        self.use_per_weight * f64::from(self.tenant.weight.get())
    }
}

impl Table {
    fn new(now: Nanos, rule: Rule) -> Self {
        Self {
            entries: HashTable::with_capacity(FIRST_TENANTS),
            highest: 0.0,
            most_units: 0.0,
            largest_cost: 0.0,
            memory: Nanos::new(rule.window().span().as_nanos() / 4).max(MIN_MEMORY),
            factor: 1.0,
            faded_at: now,
            elapsed: 1.0,
            rule,
        }
    }

    /// The tenant's use as a fraction of the highest.
    fn relative_use(&self, tenant: Tenant) -> Option<f64> {
        let entry = self
            .entries
            .find(tenant.id, |entry| entry.id() == tenant.id)?;
        (self.highest > 0.0).then(|| entry.use_per_weight / self.highest)
    }

    /// A refund is not faded first, because that would penalise high estimates.
    fn add(&mut self, budget: &ShareBudget, now: Nanos, tenant: Tenant, units: f64) {
        if now.saturating_sub(self.faded_at).as_nanos() >= self.memory.as_nanos() / STEPS_PER_MEMORY
        {
            self.fade(now);
        }
        let mut entry = Entry {
            tenant,
            use_per_weight: units * self.factor / f64::from(tenant.weight.get()),
        };
        if let Some(known) = self
            .entries
            .find_mut(tenant.id, |known| known.id() == tenant.id)
        {
            entry.use_per_weight = (known.use_per_weight + entry.use_per_weight).max(0.0);
            *known = entry;
        } else if units > 0.0 {
            if self.entries.len() == self.entries.capacity() {
                self.make_room(budget, now);
            }
            self.entries.insert_unique(tenant.id, entry, Entry::id);
        }
        self.highest = self.highest.max(entry.use_per_weight);
        self.most_units = self.most_units.max(entry.units());
        self.largest_cost = self.largest_cost.max(units);
    }

    /// Grows a full table. One that cannot grow drops the lighter half of its tenants.
    #[cold]
    fn make_room(&mut self, budget: &ShareBudget, now: Nanos) {
        let mut entries: Vec<_> = self.entries.drain().collect();
        let count = entries.len();
        let larger =
            (count < MAX_TENANTS).then(|| HashTable::with_capacity(count.saturating_mul(2)));
        if let Some(larger) = larger
            && budget.try_take(
                now,
                larger
                    .allocation_size()
                    .saturating_sub(self.entries.allocation_size()),
            )
        {
            self.entries = larger;
        } else {
            entries.select_nth_unstable_by(count / 2, |one, other| {
                other.use_per_weight.total_cmp(&one.use_per_weight)
            });
            entries.truncate(count / 2);
        }
        for entry in entries {
            self.entries.insert_unique(entry.id(), entry, Entry::id);
        }
    }

    #[cold]
    fn fade(&mut self, now: Nanos) {
        // An idle table may not have been swept yet, and its factor must stay finite.
        let elapsed = self.unfaded_memories(now).min(COST_MEMORIES);
        self.faded_at = now;
        self.largest_cost *= (-elapsed / COST_MEMORIES).exp();
        let usual = self.factor * elapsed.exp();
        let slowest = self.factor * (elapsed / MAX_SLOWDOWN).exp();
        let remembering = self.most_units / (REMEMBERED_CHECKS * self.largest_cost.max(1.0));
        let factor = usual.min(remembering).max(slowest);
        self.elapsed += elapsed * (factor - self.factor) / (factor / self.factor).ln();
        self.factor = factor;
        if self.factor > MAX_FACTOR {
            for entry in &mut self.entries {
                entry.use_per_weight /= self.factor;
            }
            self.highest /= self.factor;
            self.most_units /= self.factor;
            self.elapsed /= self.factor;
            self.factor = 1.0;
        }
    }

    /// The time since use last faded, as a multiple of the memory.
    fn unfaded_memories(&self, now: Nanos) -> f64 {
        now.saturating_sub(self.faded_at).as_nanos() as f64 / self.memory.as_nanos() as f64
    }

    fn units(&self) -> f64 {
        self.entries.iter().map(Entry::units).sum()
    }

    fn bytes(&self) -> usize {
        self.entries.allocation_size().saturating_add(TABLE_BYTES)
    }
}

/// The memory that the tables of all shards share.
#[derive(Debug, Default)]
pub(in crate::store) struct ShareBudget {
    used: AtomicUsize,
    /// In nanoseconds; 0 if the budget was never exhausted.
    exhausted_at: AtomicU64,
}

impl ShareBudget {
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn exhausted_at(&self) -> Option<Nanos> {
        let nanos = self.exhausted_at.load(Ordering::Relaxed);
        (nanos > 0).then_some(Nanos::new(nanos))
    }

    fn try_take(&self, now: Nanos, bytes: usize) -> bool {
        let fits = self
            .used
            .fetch_add(bytes, Ordering::Relaxed)
            .saturating_add(bytes)
            <= MAX_BYTES;
        if !fits {
            self.release(bytes);
            self.exhausted_at
                .store(now.as_nanos().max(1), Ordering::Relaxed);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

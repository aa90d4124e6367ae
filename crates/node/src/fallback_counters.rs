//! Decides a check on this node's fallback counters when neither the key's owner nor its standby can.
//!
//! Say that node A cannot reach a key's owner B, nor the key's standby. A must still answer its client, so A counts the
//! key by itself. When B is reachable again, A takes those counts out and backfills them to B.
//!
//! A limit also falls back when all nodes are stopping, so that no key has an owner. And it can be set to fall back on
//! the minority side of a partition. In each case, the limit's [`Fallback`] setting says how to decide:
//!
//! | Setting | The fallback counter | The client gets |
//! | --- | --- | --- |
//! | `LocalFull` | has the whole limit | the counter's verdict |
//! | `LocalFair` | has the limit divided by the number of members | the counter's verdict |
//! | `Allow` | is charged even over the limit | an admission |
//! | `Deny` | does not exist | a refusal |
//!
//! A new counter that started at zero would admit the whole limit a second time. So it starts from the first of these
//! counts that is available:
//!
//! 1. For `LocalFull` and `LocalFair`, a count that this node has in its main store.
//! 2. For `LocalFull` only, what is left of the count in the owner's last answer to this node.
//!
//! The counters have a store of their own, so that they are never mistaken for an owner's counts. That store has a
//! fixed budget, above which the least used counters are evicted.
//!
//! That matters because this node may become the owner a second later. The admissions, without the starting value, form
//! a series of their own, which is resent until the owner acknowledges it. Once the owner responds again, the counter
//! is discarded, and the next one starts from the newer response.

use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, Substitute, sabotage::NodeMutant, substitute_for};
use tollgate_limit::{
    Change, CounterKind, CounterRequest, Fallback, KeyHash, LimitCheck, Mode, Nanos, Rule, Series,
    SlotSet, Verdict,
};
use tollgate_store::{Slots, Store, StoreConfig};
use tollgate_wire::identity::BootId;

/// Stands in for the process that made a charge, if it reached the key's owner from a fallback counter or from credit.
/// No process has this id, so a rollback that names it goes to the owner, which subtracts the cost.
pub(crate) const FALLBACK_BOOT: BootId = BootId(0);

const MAX_STORE_BYTES: u64 = 16 * 1024 * 1024;

#[derive(Debug)]
pub(crate) struct FallbackCounters {
    counters: Store,
    /// Set by the first fallback, so that a healthy node never scans the store.
    in_use: AtomicBool,
}

impl FallbackCounters {
    /// `config` is that of the node's main store.
    pub(crate) fn new(config: StoreConfig) -> Self {
        Self {
            counters: Store::new(&StoreConfig {
                max_bytes: MAX_STORE_BYTES,
                // Owners merge counts by the id of the store that wrote them, so this id differs from the main store's.
                writer: config.writer.wrapping_add(u64::MAX / 2),
                // So do its permits' ids, of which the lower 48 bits count. Otherwise a release could free two permits.
                first_permit: config.first_permit.wrapping_add(1 << 47),
                ..config
            }),
            in_use: AtomicBool::new(false),
        }
    }

    pub(crate) fn reset(&self, key: KeyHash) {
        self.counters.remove(key);
    }

    /// Applies a later change to a counter, and returns what the owner must get. That is the part of a refund whose
    /// charge has been backfilled, or a failure, because only the owner imposes bans.
    pub(crate) fn adjust(&self, now: Nanos, mut adjustment: Adjustment) -> Option<Adjustment> {
        let Adjustment { request, change } = &mut adjustment;
        if matches!(change, Change::Charge | Change::Failure) {
            self.counters.adjust(now, request, *change);
            return (*change == Change::Failure).then_some(adjustment);
        }
        if self.in_use.load(Ordering::Relaxed) {
            request.cost = self.counters.refund_local(now, request, *change);
        }
        (request.cost.units() > 0).then_some(adjustment)
    }

    /// Takes the counters in `slots` out of the store, so that the caller can backfill them to their owner or save them.
    /// Appends one [`Series`] per counter to `out`.
    ///
    /// The store is emptied one shard at a time. Once `out` has gained `max_series` entries, the remaining slots are
    /// skipped. Returns the skipped slots.
    pub(crate) fn withdraw(
        &self,
        now: Nanos,
        slots: &SlotSet,
        max_series: usize,
        out: &mut Vec<Series>,
    ) -> SlotSet {
        let mut skipped = SlotSet::new();
        if !self.in_use.load(Ordering::Relaxed) || NodeMutant::FallbackNotBackfilled.is_active() {
            return skipped;
        }
        let end = out.len().saturating_add(max_series);
        for shard in slots.shards() {
            let mut part = SlotSet::new();
            part.set_shard(shard, slots.shard_bits(shard));
            if out.len() < end {
                let mut series: Vec<Series> = Vec::new();
                self.counters.drain_local_series(now, &part, &mut series);
                // Failed requests, which count towards a ban, are sent to the owner separately. Leave them out here.
                out.extend(series.into_iter().filter(|series| {
                    !matches!(series.counter, CounterKind::Failures(_))
                        || NodeMutant::FailuresBackfilledTwice.is_active()
                }));
            } else {
                skipped.extend(&part);
            }
        }
        skipped
    }

    /// Removes expired counters from the next `shards` shards.
    pub(crate) fn sweep(&self, now: Nanos, shards: usize) {
        if self.in_use.load(Ordering::Relaxed) {
            self.counters.sweep(now, shards);
        }
    }

    pub(crate) fn set_unix_origin(&self, now: Nanos, origin: Nanos) {
        self.counters.set_unix_origin(now, origin);
    }

    /// Whether this process has ever decided a check here.
    pub(crate) fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::Relaxed)
    }

    pub(crate) fn keys(&self) -> u64 {
        if self.in_use.load(Ordering::Relaxed) {
            self.counters.stats().keys
        } else {
            0
        }
    }

    /// Starts a counter at the units that were `used` at the time `as_of`, unless it has charges or started after that.
    /// A `LocalFair` counter starts at one member's share of them. Call this before [`decide`](Self::decide).
    pub(crate) fn start_from(
        &self,
        now: Nanos,
        limit_check: &LimitCheck,
        used: u64,
        as_of: Nanos,
        members: usize,
    ) {
        let fallback = limit_check.limit.fallback();
        // Only `LocalFull` and `LocalFair` give `Decide`, with the rule of their counter.
        if let Substitute::Decide(rule) = substitute_for(&limit_check.rule, fallback, members) {
            let parts = if fallback == Fallback::LocalFair {
                members.max(1)
            } else {
                1
            };
            self.counters.renew_baseline(
                now,
                limit_check.key,
                &rule,
                used.div_ceil(parts as u64),
                as_of,
            );
        }
    }

    /// Charges the cost even if it does not fit, and returns the counter's own verdict.
    fn force_charge(&self, now: Nanos, request: &CounterRequest, mode: Mode) -> Verdict {
        self.in_use.store(true, Ordering::Relaxed);
        let mut verdict = self.counters.decide(now, request, mode);
        if mode == Mode::Consume && !verdict.is_allowed() {
            verdict.charged_slice = self.counters.force_charge(now, request);
        }
        verdict
    }

    /// Decides the `limits` of one check by their fallbacks, and charges all or none. Returns one verdict per limit.
    ///
    /// `members` is the number of nodes among which `LocalFair` divides a limit.
    pub(crate) fn decide(
        &self,
        now: Nanos,
        limits: &[&LimitCheck],
        mode: Mode,
        members: usize,
    ) -> FallbackVerdicts {
        // A `Substitute` is a limit's fallback setting, with the rule or the fixed verdict that follows from it.
        let substitutes: SmallVec<Substitute, 2> = limits
            .iter()
            .map(|limit_check| {
                substitute_for(&limit_check.rule, limit_check.limit.fallback(), members)
            })
            .collect();
        // A refused check must charge nothing. So the limits that can refuse go first, and a refusal changes the mode
        // to `Peek`, which only reads the counters.

        // 1. `Deny` limits.
        let refuses =
            |it: &Substitute| matches!(it, Substitute::Fixed(verdict) if !verdict.is_allowed());
        let is_denied = substitutes.iter().any(refuses);
        let mut mode = if is_denied { Mode::Peek } else { mode };

        // 2. `LocalFull` and `LocalFair` limits. The store charges all of them or none.
        let requests = limits
            .iter()
            .zip(&substitutes)
            .filter_map(|(limit_check, substitute)| match substitute {
                Substitute::Decide(rule) => Some(with_rule(limit_check, *rule)),
                Substitute::Count(..) | Substitute::Fixed(_) => None,
            });
        let requests: SmallVec<CounterRequest, 2> = requests.collect();
        let mut local_verdicts = SmallVec::<Verdict, 2>::new();
        if !requests.is_empty() {
            self.in_use.store(true, Ordering::Relaxed);
            self.counters
                .decide_group(now, &requests, &[], mode, Slots::Any, &mut local_verdicts);
        }
        let mut decided = requests.iter().zip(&local_verdicts);
        if decided.any(|(request, verdict)| request.rule.is_enforced() && !verdict.is_allowed()) {
            mode = Mode::Peek;
        }

        // 3. Charge the `Allow` limits, and collect all verdicts in the order of `limits`.
        let mut local_verdicts = local_verdicts.into_iter();
        let mut verdicts = SmallVec::new();
        for (limit_check, substitute) in limits.iter().zip(&substitutes) {
            let counter_verdict = match substitute {
                // `LocalFull` or `LocalFair`. Step 2 made one verdict for each such limit, in this same order.
                Substitute::Decide(_) => local_verdicts.next(),
                // `Allow`.
                Substitute::Count(rule, _admission) => {
                    Some(self.force_charge(now, &with_rule(limit_check, *rule), mode))
                }
                // `Deny`.
                Substitute::Fixed(_refusal) => None,
            };
            // `verdict` returns the fixed admission or refusal if there is one, and otherwise the counter's verdict.
            let client_verdict = substitute.verdict(counter_verdict);
            verdicts.extend(client_verdict);
        }
        FallbackVerdicts {
            verdicts,
            is_charged: mode == Mode::Consume,
        }
    }
}

pub(crate) struct FallbackVerdicts {
    pub(crate) verdicts: SmallVec<Verdict, 2>,
    /// Whether the counters now hold counts that must be backfilled to the owners.
    pub(crate) is_charged: bool,
}

/// The key and cost of a check's limit, under the rule of its counter.
fn with_rule(limit_check: &LimitCheck, rule: Rule) -> CounterRequest {
    let CounterRequest { key, cost, .. } = limit_check.request();
    CounterRequest { key, rule, cost }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Algorithm, Concurrency, Cost, Window};

    use super::*;

    #[test]
    fn the_release_of_a_fallback_permit_frees_none_of_the_main_store() {
        let config = StoreConfig::default();
        let (main, fallback) = (Store::new(&config), FallbackCounters::new(config));
        let ttl = Window::new(Nanos::from_millis(60_000)).unwrap();
        let request = CounterRequest {
            key: KeyHash::from_halves(1, 1),
            rule: Rule::new(Algorithm::Concurrency(Concurrency { limit: 5, ttl })),
            cost: Cost::ONE,
        };
        let (now, age) = (Nanos::from_millis(100_000), Nanos::ZERO);
        let permits = [
            fallback.force_charge(now, &request, Mode::Consume),
            main.decide(now, &request, Mode::Consume),
        ];
        let release = |slice| main.adjust(now, &request, Change::Rollback { slice, age });
        assert_eq!(permits.map(|it| release(it.charged_slice)), [false, true]);
    }
}

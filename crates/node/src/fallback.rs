//! Fallback counters, on which a node decides a check when the key's owner cannot. Their counts go to the owner later.
//!
//! A limit falls back in three cases: neither the owner nor its standby (replica) responds; all nodes are stopping, so
//! that no key has an owner; or this node is on the minority side of a partition and the limit is set to fall back
//! there. The limit's [`Fallback`] setting selects a [`Substitute`], which says how to decide:
//!
//! | Setting | Substitute | The counter | The client gets |
//! | --- | --- | --- | --- |
//! | `LocalFull` | `Decide` | has the whole limit, and starts from the owner's last count | the counter's verdict |
//! | `LocalFair` | `Decide` | has the limit divided by the number of members | the counter's verdict |
//! | `Allow` | `Count` | is charged even over the limit | an admission |
//! | `Deny` | `Say` | does not exist | a refusal |
//!
//! The counters have a store of their own, so that they are never mistaken for an owner's counts. It has a fixed
//! budget, above which the least used are evicted. A [`NodeMutant`] is a bug that only tests switch on.

use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, LastAnswers, Substitute, sabotage::NodeMutant, substitute_for};
use tollgate_limit::{
    AppliedLimit, Ask, Change, CounterKind, Fallback, KeyHash, Mode, Nanos, Rule, Series, SlotSet,
    Store, StoreConfig, Verdict,
};

const MAX_STORE_BYTES: u64 = 16 * 1024 * 1024;

/// The fallback counters, and the owners' last responses, from which new ones start.
#[derive(Debug)]
pub(crate) struct FallbackCounters {
    counters: Store,
    last_answers: LastAnswers,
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
                ..config
            }),
            last_answers: LastAnswers::new(),
            in_use: AtomicBool::new(false),
        }
    }

    /// Records an owner's count as the starting value of a future counter. An existing counter keeps its own count.
    pub(crate) fn record_owner_usage(&self, now: Nanos, ask: &Ask, used: u64) {
        self.last_answers
            .record(now, ask.key, used, ask.rule.window());
    }

    pub(crate) fn reset(&self, key: KeyHash) {
        self.last_answers.forget(key);
        self.counters.remove(key);
    }

    /// Applies a refund, rollback or other adjustment. Returns `false` if no counter has the charge,
    /// for example because it has been reported to the owner.
    pub(crate) fn adjust(&self, now: Nanos, adjustment: &Adjustment) -> bool {
        let ask = &adjustment.ask;
        if self.counters.adjust(now, ask, adjustment.change) {
            return true;
        }
        // A rollback names the time slice that was charged. `force_charge` cannot name one when it charges
        // over the limit, so a `Refund`, which only subtracts the cost, undoes that charge.
        adjustment.is_rollback() && self.counters.adjust(now, ask, Change::Refund)
    }

    /// Moves the counters in `slots` (partitions of the keys) to `out`, one [`Series`] each, to be reported or saved.
    ///
    /// The store is emptied one shard (a group of slots under one lock) at a time. Once `out` has gained `max_series`,
    /// the remaining slots are skipped and returned.
    pub(crate) fn withdraw(
        &self,
        now: Nanos,
        slots: &SlotSet,
        max_series: usize,
        out: &mut Vec<Series>,
    ) -> SlotSet {
        let mut skipped = SlotSet::new();
        if !self.in_use.load(Ordering::Relaxed) || NodeMutant::FallbackNotReported.is_active() {
            return skipped;
        }
        let end = out.len().saturating_add(max_series);
        for shard in slots.shards() {
            let mut part = SlotSet::new();
            part.set_shard(shard, slots.shard_bits(shard));
            if out.len() < end {
                let mut series: Vec<Series> = Vec::new();
                self.counters.drain_local_series(now, &part, &mut series);
                // Failures that count towards a ban reach the owner as adjustments, so do not report them twice.
                out.extend(series.into_iter().filter(|series| {
                    !matches!(series.counter, CounterKind::Failures(_))
                        || NodeMutant::FailuresReportedTwice.is_active()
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

    /// Removes the responses that are older than their window.
    pub(crate) fn sweep_answers(&self, now: Nanos) {
        self.last_answers.sweep(now);
    }

    #[cfg(test)]
    pub(crate) fn last_answers(&self) -> usize {
        self.last_answers.len()
    }

    pub(crate) fn keys(&self) -> u64 {
        if self.in_use.load(Ordering::Relaxed) {
            self.counters.stats().keys
        } else {
            0
        }
    }

    /// Starts a new counter at `used` units, of which a `LocalFair` counter takes one member's part.
    ///
    /// In a minority or while all nodes are stopping, this node may have the key's count itself, as its owner or
    /// standby. The caller passes that count, so that the counter does not start from zero.
    pub(crate) fn start_from(&self, now: Nanos, applied: &AppliedLimit, used: u64, members: usize) {
        let fallback = applied.limit.fallback();
        if let Substitute::Decide(rule) = substitute_for(&applied.rule, fallback, members) {
            let parts = if fallback == Fallback::LocalFair {
                members.max(1)
            } else {
                1
            };
            self.counters
                .set_baseline(now, applied.key, &rule, used.div_ceil(parts as u64));
        }
    }

    /// Starts a `LocalFull` counter from the owner's last response, unless that was about an earlier fixed window.
    fn start_from_last_answer(&self, now: Nanos, ask: &Ask) {
        // When the fixed window of that response ends. Windows follow Unix time, whereas `at` and `now` are monotonic.
        let window_end = self.last_answers.answered_at(ask.key).and_then(|at| {
            let unix = self.counters.unix_origin().saturating_add(at);
            Some(at.saturating_add(ask.rule.window_left(unix)?))
        });
        if window_end.is_some_and(|end| end <= now) {
            return;
        }
        if let Some(used) = self.last_answers.used(now, ask.key) {
            self.counters.set_baseline(now, ask.key, &ask.rule, used);
        }
    }

    /// Charges the cost even if it does not fit, and returns the counter's own verdict.
    fn force_charge(&self, now: Nanos, ask: &Ask, mode: Mode) -> Verdict {
        self.in_use.store(true, Ordering::Relaxed);
        let verdict = self.counters.decide(now, ask, mode);
        if mode == Mode::Consume && !verdict.is_allowed() {
            self.counters.adjust(now, ask, Change::Charge);
        }
        verdict
    }

    /// Decides the `limits` of one check by their fallbacks, and charges all or none. Returns one verdict per limit.
    ///
    /// `members` is the number of nodes among which `LocalFair` divides a limit.
    pub(crate) fn decide(
        &self,
        now: Nanos,
        limits: &[&AppliedLimit],
        mode: Mode,
        members: usize,
    ) -> FallbackVerdicts {
        let substitutes: SmallVec<[Substitute; 2]> = limits
            .iter()
            .map(|applied| substitute_for(&applied.rule, applied.limit.fallback(), members))
            .collect();
        // The limits that can refuse go first. After a refusal, the remaining ones are read but not charged.
        let mode_after = |is_refused| if is_refused { Mode::Peek } else { mode };
        let mut is_refused = substitutes.iter().any(always_refuses);

        let asks = self.prepare_counters(now, limits, &substitutes);
        let mut counter_verdicts = SmallVec::<[Verdict; 2]>::new();
        if !asks.is_empty() {
            self.in_use.store(true, Ordering::Relaxed);
            self.counters
                .decide_all(now, &asks, mode_after(is_refused), &mut counter_verdicts);
        }
        for (ask, verdict) in asks.iter().zip(&counter_verdicts) {
            is_refused |= ask.rule.is_enforced() && !verdict.is_allowed();
        }

        let mode = mode_after(is_refused);
        let mut counter_verdicts = counter_verdicts.into_iter();
        let mut verdicts = SmallVec::new();
        for (applied, substitute) in limits.iter().zip(&substitutes) {
            let counter_verdict = match substitute {
                Substitute::Decide(_) => counter_verdicts.next(),
                Substitute::Count(rule, _) => {
                    Some(self.force_charge(now, &with_rule(applied, *rule), mode))
                }
                Substitute::Say(_) => None,
            };
            let client_verdict = substitute.said(counter_verdict);
            verdicts.extend(client_verdict);
        }
        FallbackVerdicts {
            verdicts,
            is_charged: mode == Mode::Consume,
        }
    }

    /// Lists the `LocalFull` and `LocalFair` limits, whose counters decide, and gives new counters their start value.
    fn prepare_counters(
        &self,
        now: Nanos,
        limits: &[&AppliedLimit],
        substitutes: &[Substitute],
    ) -> SmallVec<[Ask; 2]> {
        let mut asks = SmallVec::new();
        for (applied, substitute) in limits.iter().zip(substitutes) {
            if let Substitute::Decide(rule) = substitute {
                let ask = with_rule(applied, *rule);
                if applied.limit.fallback() == Fallback::LocalFull {
                    self.start_from_last_answer(now, &ask);
                }
                asks.push(ask);
            }
        }
        asks
    }
}

pub(crate) struct FallbackVerdicts {
    pub(crate) verdicts: SmallVec<[Verdict; 2]>,
    /// Whether the counters now hold counts that must be reported to the owners.
    pub(crate) is_charged: bool,
}

/// The key and cost of a check's limit, under the rule of its counter.
fn with_rule(applied: &AppliedLimit, rule: Rule) -> Ask {
    let Ask { key, cost, .. } = applied.ask();
    Ask { key, rule, cost }
}

fn always_refuses(substitute: &Substitute) -> bool {
    match substitute {
        Substitute::Say(verdict) => !verdict.is_allowed(),
        Substitute::Decide(_) | Substitute::Count(..) => false,
    }
}

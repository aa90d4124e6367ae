//! Deciding without the owner: the limit's fallback.
//!
//! Local shares count in a store of their own, apart from what this node owns, so that they can never
//! be taken for the owner's counts. It has a fixed budget; above it the least used go (P7).

use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;
use tollgate_cluster::{Amendment, LastAnswers, Substitute, sabotage::NodeMutant, substitute_for};
use tollgate_limit::{
    Applied, Ask, Change, Counter, Fallback, KeyHash, Mode, Nanos, Rule, Series, SlotSet, Store,
    StoreConfig, Verdict,
};

/// The memory of local shares, in bytes.
const SHARES_BYTES: u64 = 16 * 1024 * 1024;

/// What this node admitted without the owners, and the last answers that it had from them.
#[derive(Debug)]
pub(crate) struct LocalShares {
    counters: Store,
    last_answers: LastAnswers,
    in_use: AtomicBool,
}

impl LocalShares {
    /// No share yet; `config` but for the memory is that of the node's own store.
    pub(crate) fn new(config: StoreConfig) -> Self {
        Self {
            counters: Store::new(&StoreConfig {
                max_bytes: SHARES_BYTES,
                // Far from those of the node's own store.
                writer: config.writer.wrapping_add(u64::MAX / 2),
                ..config
            }),
            last_answers: LastAnswers::new(),
            in_use: AtomicBool::new(false),
        }
    }

    /// The owner answered: a share that starts later starts from this. One that there is stays until it is
    /// reported.
    pub(crate) fn handle_answer(&self, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
        // What the share has counted stays until it is reported: then it starts from this.
        self.last_answers.record(now, key, used, rule.window());
    }

    /// Forgets a share, and the last answer.
    pub(crate) fn reset(&self, key: KeyHash) {
        self.last_answers.forget(key);
        self.counters.remove(key);
    }

    /// Changes a counter of a share. Returns false if nothing was there to be given back: it was reported.
    pub(crate) fn amend(&self, now: Nanos, amendment: &Amendment) -> bool {
        let Amendment { ask, change } = amendment;
        // A charge that was counted though the share was full has no place to be found at: any units do.
        let gives_back = matches!(change, Change::GiveBack { .. });
        self.counters.amend(now, ask, *change)
            || gives_back && self.counters.amend(now, ask, Change::Refund)
    }

    /// Takes out what was counted in these slots, a shard at a time, until there are that many series; the slots
    /// that were not come to are told.
    pub(crate) fn withdraw(
        &self,
        now: Nanos,
        slots: &SlotSet,
        most: usize,
        out: &mut Vec<Series>,
    ) -> SlotSet {
        let mut left = SlotSet::new();
        if !self.in_use.load(Ordering::Relaxed) || NodeMutant::FallbackNotReported.is_active() {
            return left;
        }
        let end = out.len().saturating_add(most);
        for shard in slots.shards() {
            let mut part = SlotSet::new();
            part.set_shard(shard, slots.of_shard(shard));
            if out.len() < end {
                let mut series: Vec<Series> = Vec::new();
                self.counters.withdraw(now, &part, &mut series);
                // The owner is sent each failure as an adjustment; a share counts it only to ban locally.
                out.extend(series.into_iter().filter(|series| {
                    !matches!(series.counter, Counter::Failures(_))
                        || NodeMutant::FailuresReportedTwice.is_active()
                }));
            } else {
                left.extend(&part);
            }
        }
        left
    }

    /// Forgets what has expired in the next `shards` shards.
    pub(crate) fn sweep(&self, now: Nanos, shards: usize) {
        if self.in_use.load(Ordering::Relaxed) {
            self.counters.sweep(now, shards);
        }
    }

    /// Follows a corrected wall clock.
    pub(crate) fn set_unix_origin(&self, now: Nanos, origin: Nanos) {
        self.counters.set_unix_origin(now, origin);
    }

    /// Forgets the answers that are older than their window.
    pub(crate) fn sweep_answers(&self, now: Nanos) {
        self.last_answers.sweep(now);
    }

    /// Keys whose last answer is known.
    #[cfg(test)]
    pub(crate) fn last_answers(&self) -> usize {
        self.last_answers.len()
    }

    /// Counters of local shares.
    pub(crate) fn keys(&self) -> u64 {
        if self.in_use.load(Ordering::Relaxed) {
            self.counters.stats().keys
        } else {
            0
        }
    }

    /// Starts a new share from its part of the `used` units that this node holds as owner or standby.
    pub(crate) fn seed(&self, now: Nanos, applied: &Applied, used: u64, members: usize) {
        let fallback = applied.limit.fallback();
        if let Substitute::Decide(rule) = substitute_for(&applied.rule, fallback, members) {
            let parts = if fallback == Fallback::LocalFair {
                members.max(1)
            } else {
                1
            };
            self.counters
                .seed(now, applied.key, &rule, used.div_ceil(parts as u64));
        }
    }

    /// A full share starts from the last answer that this node had from the owner, unless that was about an
    /// earlier fixed window.
    fn start_from_last_answer(&self, now: Nanos, ask: &Ask) {
        let window_end = self.last_answers.answered_at(ask.key).and_then(|at| {
            let unix = self.counters.unix_origin().saturating_add(at);
            Some(at.saturating_add(ask.rule.window_left(unix)?))
        });
        if window_end.is_some_and(|end| end <= now) {
            return;
        }
        if let Some(used) = self.last_answers.used(now, ask.key) {
            self.counters.seed(now, ask.key, &ask.rule, used);
        }
    }

    fn decide(&self, now: Nanos, asks: &[Ask], mode: Mode, verdicts: &mut SmallVec<[Verdict; 2]>) {
        self.in_use.store(true, Ordering::Relaxed);
        self.counters.decide_all(now, asks, mode, verdicts);
    }

    /// Counts what is admitted in any case; what the counter itself says.
    fn count(&self, now: Nanos, ask: &Ask, mode: Mode) -> Verdict {
        self.in_use.store(true, Ordering::Relaxed);
        let verdict = self.counters.decide(now, ask, mode);
        if mode == Mode::Consume && !verdict.is_allowed() {
            self.counters.amend(now, ask, Change::Charge);
        }
        verdict
    }

    /// Decides `limits` by their fallbacks in one step, in a cluster of `members` active nodes.
    pub(crate) fn fall_back(
        &self,
        now: Nanos,
        limits: &[&Applied],
        mode: Mode,
        members: usize,
    ) -> FallbackVerdicts {
        let substitutes: SmallVec<[Substitute; 2]> = limits
            .iter()
            .map(|applied| substitute_for(&applied.rule, applied.limit.fallback(), members))
            .collect();
        let places = || limits.iter().zip(&substitutes);
        // A refusal consumes nothing, also where it is the fallback that refuses.
        let mode = match substitutes.iter().any(denies) {
            true => Mode::Peek,
            false => mode,
        };
        let mut asks = SmallVec::<[Ask; 2]>::new();
        for (applied, substitute) in places() {
            let Substitute::Decide(rule) = substitute else {
                continue;
            };
            let ask = Ask {
                rule: *rule,
                ..applied.ask()
            };
            if applied.limit.fallback() == Fallback::LocalFull {
                self.start_from_last_answer(now, &ask);
            }
            asks.push(ask);
        }
        let mut decided = SmallVec::<[Verdict; 2]>::new();
        if !asks.is_empty() {
            self.decide(now, &asks, mode, &mut decided);
        }
        let refuses =
            |(ask, verdict): (&Ask, &Verdict)| ask.rule.is_enforced() && !verdict.is_allowed();
        let mode = match asks.iter().zip(&decided).any(refuses) {
            true => Mode::Peek,
            false => mode,
        };
        let mut decided = decided.into_iter();
        let verdicts: SmallVec<[Verdict; 2]> = places()
            .filter_map(|(applied, substitute)| {
                let decided = match substitute {
                    Substitute::Decide(_) => decided.next(),
                    Substitute::Count(rule, _) => {
                        let ask = Ask {
                            rule: *rule,
                            ..applied.ask()
                        };
                        Some(self.count(now, &ask, mode))
                    }
                    Substitute::Say(_) => None,
                };
                substitute.said(decided)
            })
            .collect();
        FallbackVerdicts {
            verdicts,
            is_charged: mode == Mode::Consume,
        }
    }
}

/// The result of [`LocalShares::fall_back`].
pub(crate) struct FallbackVerdicts {
    pub(crate) verdicts: SmallVec<[Verdict; 2]>,
    /// Whether the shares now hold counts that must be reported to the owners.
    pub(crate) is_charged: bool,
}

fn denies(substitute: &Substitute) -> bool {
    match substitute {
        Substitute::Say(verdict) => !verdict.is_allowed(),
        Substitute::Decide(_) | Substitute::Count(..) => false,
    }
}

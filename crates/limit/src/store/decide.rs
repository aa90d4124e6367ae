//! Runs checks and adjustments (refunds, forced charges, resets, failures that start a ban) on one shard.
//!
//! Several stores may have charged the same key. The algorithm therefore decides on the *total*: a stored cell that
//! sums this store's counts and the *foreign* ones of other stores. Only a charge creates a counter.
//!
//! Every write starts with `retire_if_pending`. If this store has handed the key off, the new owner now writes the
//! counts that this store began. That call turns them into foreign counts here, so that the two stores never overwrite
//! each other.
//!
//! A total has its own clock, a fixed time ahead of the store's. A sliding window that was taken over from another
//! store thus keeps that store's slice boundaries. For every other total, the two clocks are equal.
//!
//! A rule with a ban gives a key two more counters: its reported failures and its ban. A ban refuses every check.
//!
//! Below, `permit` is the number that a concurrency limit gives to a new permit, and `pending` is the cost that earlier
//! limits of the same check will charge to the same counter.
//!
//! Invariant: a refusal or a peek changes no count (P4 in `docs/guarantees.md`).

use super::{
    Ask, Change, ban,
    cell::{self, CounterId, Part, Written},
    replication::{continuation, outbox::Urgency, seed, tombstone, total},
    shard::{Shard, slot_bit},
    table::Lookup,
};
use crate::{
    algorithm::{admission::Usage as _, fixed_window},
    counter::{self, ClockReading, CounterMut, CounterRef, CounterUsage},
    key::KeyHash,
    rule::{Algorithm, Ban, Rule},
    units::{Cost, Nanos},
    verdict::{Mode, Outcome, Reason, Verdict},
};

impl Shard {
    /// Decides one limit, and charges it if the check is admitted and consumes.
    #[inline]
    pub(super) fn decide(&mut self, now: Nanos, ask: &Ask, mode: Mode, permit: u64) -> Verdict {
        let at = self.moment(now);
        if let Some(refusal) = self.refusal_if_banned(at, ask, Cost::ZERO) {
            return refusal;
        }
        self.retire_if_pending(now, slot_bit(ask.key));
        let id = CounterId::new(ask.key, &ask.rule, Part::Charges);
        let found = self.table.look_up(id);
        // A former replica has only foreign counts. They must be summed into a total before it can be charged.
        if found == Lookup::ForeignOnly && mode == Mode::Consume {
            total::materialize(self, at, id, &ask.rule);
            return self.decide_unbanned(at, ask, mode, (permit, self.table.look_up(id)));
        }
        self.decide_unbanned(at, ask, mode, (permit, found))
    }

    #[inline]
    fn decide_unbanned(
        &mut self,
        at: ClockReading,
        ask: &Ask,
        mode: Mode,
        (permit, mut found): (u64, Lookup),
    ) -> Verdict {
        let Ask { key, rule, cost } = ask;
        let id = CounterId::new(*key, rule, Part::Charges);
        // A *ring* lists the entries of a sliding log or a concurrency limit. It grows only for a check that will be
        // charged. Growing moves its cell, so the lookup is repeated.
        if cell::uses_ring(rule) && matches!(found, Lookup::Total(_)) {
            let outcome = self.outcome(at, ask, Cost::ZERO);
            if counter::should_charge(outcome, *cost, mode) {
                self.grow_ring_if_full(at, id, rule);
                found = self.table.look_up(id);
            }
        }
        if self.widen_for(id, rule.recorded_capacity()) {
            found = self.table.look_up(id);
        }
        if let Lookup::Total(handle) = found
            && let Some(cell) = self.table.cell_mut(handle)
        {
            let (verdict, urgency) = decide_cell(cell, rule, at, (*cost, mode), permit);
            if counter::should_charge(verdict.outcome, *cost, mode) {
                self.note_write(at.now, *key);
                self.schedule_send(at.now, *key, urgency);
            }
            return verdict;
        }
        let preview = self.preview_unbanned(at, ask, Cost::ZERO);
        if !counter::should_charge(preview.outcome, *cost, mode) {
            return preview;
        }
        let cell = self.insert_counter(at.now, id, rule);
        let (verdict, urgency) = decide_cell(cell, rule, at, (*cost, mode), permit);
        self.note_write(at.now, *key);
        self.schedule_send(at.now, *key, urgency);
        verdict
    }

    /// The verdict that one limit would give, without charging it.
    pub(super) fn preview(&self, now: Nanos, ask: &Ask, pending: Cost) -> Verdict {
        let at = self.moment(now);
        let refusal = self.refusal_if_banned(at, ask, pending);
        refusal.unwrap_or_else(|| self.preview_unbanned(at, ask, pending))
    }

    /// Whether one limit would admit a check. Cheaper than `preview`: it computes no wait times.
    pub(super) fn would_admit(&self, now: Nanos, ask: &Ask, pending: Cost) -> bool {
        let at = self.moment(now);
        let is_banned = ask.rule.ban.is_some() && self.ban_remaining(now, ask.key) > Nanos::ZERO;
        !is_banned && self.outcome(at, ask, pending) == Outcome::Allow
    }

    fn outcome(&self, at: ClockReading, ask: &Ask, pending: Cost) -> Outcome {
        total::with_total(&self.table, at, ask.key, &ask.rule, |state, at| {
            let state = state.unwrap_or_else(|| CounterRef::empty(&ask.rule, at.now));
            counter::outcome(&ask.rule, state, at, (ask.cost, pending))
        })
    }

    fn preview_unbanned(&self, at: ClockReading, ask: &Ask, pending: Cost) -> Verdict {
        total::with_total(&self.table, at, ask.key, &ask.rule, |state, at| {
            let state = state.unwrap_or_else(|| CounterRef::empty(&ask.rule, at.now));
            counter::peek(&ask.rule, state, at, (ask.cost, pending))
        })
    }

    /// The verdict of a peek for one unit, or `None` if the key has no usage and no ban.
    pub(super) fn read(&self, now: Nanos, key: KeyHash, rule: &Rule) -> Option<Verdict> {
        let at = self.moment(now);
        let one = Ask {
            key,
            rule: *rule,
            cost: Cost::ONE,
        };
        if let Some(refusal) = self.refusal_if_banned(at, &one, Cost::ZERO) {
            return Some(refusal);
        }
        let verdict = total::with_total(&self.table, at, key, rule, |state, at| {
            state.map(|state| counter::peek(rule, state, at, (Cost::ONE, Cost::ZERO)))
        });
        verdict.filter(|verdict| verdict.used > 0)
    }

    // Adjustments.

    /// Applies an adjustment. Returns false if a refund found nothing to subtract.
    pub(super) fn adjust(&mut self, now: Nanos, ask: &Ask, change: Change, permit: u64) -> bool {
        let Ask { key, rule, cost } = ask;
        let at = self.moment(now);
        let id = CounterId::new(*key, rule, Part::Charges);
        self.retire_if_pending(now, slot_bit(*key));
        match change {
            // This store made the charge, and finds it at the position that its verdict reported.
            Change::GiveBack {
                slice: position,
                age,
            } if !self.may_have_moved(now, ask, age) => {
                return self.refund(at, id, ask, |state, at| {
                    counter::refund_by_position(rule, state, at, (position, age, *cost))
                });
            }
            // Another store made the charge, or it has moved, so only its age is known. A window subtracts from its
            // oldest counts, and a bucket subtracts what cannot have drained in `age`.
            Change::RefundOf { age } | Change::GiveBack { age, .. } => {
                return self.refund(at, id, ask, |state, at| {
                    counter::refund_without_position(rule, state, at, (*cost, age))
                });
            }
            // The refund is not of any particular charge, so the whole cost is subtracted.
            Change::Refund => {
                return self.refund(at, id, ask, |state, at| {
                    counter::refund_without_position(rule, state, at, (*cost, Nanos::ZERO))
                });
            }
            Change::Charge => self.force_charge(at, id, rule, (cost.units(), permit)),
            Change::Failure => self.record_failure(at, *key, rule, *cost),
            Change::Reset => tombstone::delete_key(self, at, *key),
        }
        true
    }

    /// Whether a charge that is at most `age` old may have left the position that its verdict reported. Positions are
    /// relative to one total, and a handoff or a failover replaces the total. An expired charge does not count as
    /// moved, so that its refund finds nothing, rather than subtract from newer charges.
    fn may_have_moved(&self, now: Nanos, ask: &Ask, age: Nanos) -> bool {
        let may_still_count = match ask.rule.algorithm {
            // These positions are Unix times and permit numbers, which mean the same everywhere.
            Algorithm::FixedWindow(_) | Algorithm::Concurrency(_) => return false,
            Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) => {
                age < ask.rule.window().span()
            }
            Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => true,
        };
        may_still_count
            && (self.tenure).may_have_moved_since(slot_bit(ask.key), now.saturating_sub(age))
    }

    /// Starts a missing counter at `used` units, for a node that must decide without the key's owner. The units count
    /// here, but are never sent, because the owner already has them.
    pub(super) fn seed(&mut self, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
        let id = CounterId::new(key, rule, Part::Charges);
        if self.table.look_up(id) == Lookup::Missing {
            self.force_charge(self.moment(now), id, rule, (used, 0));
            seed::mark_as_seed(self, now, id);
        }
    }

    /// Charges units without checking the limit.
    fn force_charge(
        &mut self,
        at: ClockReading,
        id: CounterId,
        rule: &Rule,
        (units, permit): (u64, u64),
    ) {
        if units == 0 {
            return;
        }
        total::materialize(self, at, id, rule);
        if cell::uses_ring(rule) {
            self.grow_ring_if_full(at, id, rule);
        }
        let is_new = self.table.total(id).is_none();
        if is_new {
            self.insert_counter(at.now, id, rule);
        }
        self.write_total(at.now, id, rule, |state, at| {
            // An adjustment may carry an outdated rule, so it must not overwrite the limit that the counter has stored.
            // The exceptions are a new counter, which has none yet, and a failure counter, which no check ever updates.
            if is_new || id.identity.part() == Part::Failures {
                counter::charge(rule, state, at, (units, permit));
                return Written::Charge(units);
            }
            counter::charge_adjustment(rule, state, at, (units, permit));
            Written::Adjustment(units)
        });
    }

    /// Runs `subtract` on a counter, if it exists. Returns whether anything was subtracted.
    fn refund(
        &mut self,
        at: ClockReading,
        id: CounterId,
        ask: &Ask,
        subtract: impl FnOnce(CounterMut<'_>, ClockReading) -> bool,
    ) -> bool {
        let mut subtracted = false;
        total::materialize(self, at, id, &ask.rule);
        self.write_total(at.now, id, &ask.rule, |state, at| {
            subtracted = subtract(state, at);
            if subtracted {
                Written::Adjustment(ask.cost.units())
            } else {
                Written::Nothing
            }
        });
        subtracted
    }

    // Bans.

    /// Counts a reported failure, and bans the key if its failures reach the limit. Failures during a ban are ignored.
    fn record_failure(&mut self, at: ClockReading, key: KeyHash, rule: &Rule, cost: Cost) {
        let Some(terms) = rule.ban else { return };
        if self.ban_remaining(at.now, key) > Nanos::ZERO {
            return;
        }
        let id = CounterId::new(key, rule, Part::Failures);
        self.force_charge(at, id, rule, (cost.units(), 0));
        let total = self.table.total(id).unwrap_or_default();
        let used = |state| CounterUsage::at(rule, state, cell::on_clock_of(total, at)).used();
        let failures = cell::read(total).map_or(0, used);
        if failures >= rule.capacity() {
            self.begin_ban(at, key, rule, &terms);
        }
    }

    /// Deletes a key's charges and failures and bans it, escalating from its bans in any store.
    fn begin_ban(&mut self, at: ClockReading, key: KeyHash, rule: &Rule, terms: &Ban) {
        for part in [Part::Charges, Part::Failures] {
            tombstone::delete_counter(self, at, CounterId::new(key, rule, part));
        }
        let (now, id) = (at.now, CounterId::ban(key));
        let earlier = ban::of_key(&self.table, now, key).unwrap_or_default();
        if self.table.total(id).is_none() {
            self.insert_total(now, id, (rule.capacity(), now), ban::WORDS);
        }
        self.write_total(now, id, rule, |state, _| {
            if let Some(words) = state.words.get_mut(..ban::WORDS) {
                words.copy_from_slice(&earlier);
            }
            ban::begin(state.words, terms, now);
            *state.updated_at = now.max(*state.updated_at);
            // The largest amount makes the write urgent, so the ban is sent at once.
            Written::Charge(u64::MAX)
        });
    }

    /// The verdict for a banned key: nothing remains, and every wait lasts at least until the ban ends.
    #[inline]
    fn refusal_if_banned(&self, at: ClockReading, ask: &Ask, pending: Cost) -> Option<Verdict> {
        ask.rule.ban?;
        let ban = self.ban_remaining(at.now, ask.key);
        (ban > Nanos::ZERO).then(|| {
            // A wait may outlast the ban: the cost may never fit, or forced charges may have exceeded the limit.
            let unbanned = self.preview_unbanned(at, ask, pending);
            // `more_after` is the wait until `remaining` grows. If units are left, that happens as the ban ends.
            let more_after = match unbanned.remaining {
                0 => unbanned.more_after,
                1.. => Nanos::ZERO,
            };
            Verdict {
                outcome: Outcome::Refuse(Reason::Banned),
                used: unbanned.used.max(ask.rule.capacity()),
                remaining: 0,
                retry_after: unbanned.retry_after.map(|wait| wait.max(ban)),
                more_after: more_after.max(ban),
                reset_after: unbanned.reset_after.max(ban),
                delay: Nanos::ZERO,
                charged_slice: 0,
            }
        })
    }

    fn ban_remaining(&self, now: Nanos, key: KeyHash) -> Nanos {
        let ban = ban::of_key(&self.table, now, key);
        ban.map_or(Nanos::ZERO, |words| ban::remaining(&words, now))
    }

    // Writing totals.

    /// Changes a total, if it exists, and schedules its replication. `change` gets `now` on the total's clock.
    fn write_total(
        &mut self,
        now: Nanos,
        id: CounterId,
        rule: &Rule,
        change: impl FnOnce(CounterMut<'_>, ClockReading) -> Written,
    ) {
        let at = self.moment(now);
        self.widen_for(id, rule.recorded_capacity());
        if let Some(cell) = self.table.total_mut(id) {
            let at = cell::on_clock_of(cell, at);
            let written = cell::write(cell, rule, |state| ((), change(state, at)));
            let urgency = written.map_or(Urgency::None, |((), urgency)| urgency);
            self.note_write(now, id.key);
            self.schedule_send(now, id.key, urgency);
        }
    }

    fn grow_ring_if_full(&mut self, at: ClockReading, id: CounterId, rule: &Rule) {
        let Some(state) = self.table.total(id).and_then(cell::read) else {
            return;
        };
        if let Some(words) = CounterUsage::at(rule, state, at).words_to_grow() {
            self.grow_ring(at.now, id, words);
        }
    }

    fn insert_counter(&mut self, now: Nanos, id: CounterId, rule: &Rule) -> &mut [u64] {
        let words = counter::word_count(&rule.algorithm);
        // If the wall clock has stepped back into the previous fixed window, the key may have used
        // that window up already. Its new counter then starts in the window that the clock left.
        let window = self.corrections.window_after_rewind(self.moment(now), rule);
        let cell = continuation::insert_new_total(self, now, id, (rule.recorded_capacity(), words));
        if let Some(window) = window {
            fixed_window::set_window(cell::counter_words(cell), window);
        }
        cell
    }
}

/// Decides on a stored total. Returns the verdict, and how soon the change must be replicated.
#[inline]
fn decide_cell(
    cell: &mut [u64],
    rule: &Rule,
    at: ClockReading,
    (cost, mode): (Cost, Mode),
    permit: u64,
) -> (Verdict, Urgency) {
    let at = cell::on_clock_of(cell, at);
    let decided = cell::write(cell, rule, |state| {
        let verdict = counter::decide(rule, state, at, (cost, mode), permit);
        let written = if counter::should_charge(verdict.outcome, cost, mode) {
            Written::Charge(cost.units())
        } else {
            Written::Nothing
        };
        (verdict, written)
    });
    decided.unwrap_or_else(|| {
        let empty = CounterRef::empty(rule, at.now);
        let verdict = counter::peek(rule, empty, at, (cost, Cost::ZERO));
        (verdict, Urgency::None)
    })
}

//! Decides one limit of a check on one *shard* (one lock's part of the store).
//!
//! Several nodes may have charged the same key. If this store has charged 4 units and has received 5 from store B, the
//! algorithm must see 9. That sum is the counter's *total*, which is stored in a *cell*, a slice of words.
//!
//! [`Shard::decide`] is the only entry point that charges. It takes these steps:
//!
//! 1. If the key is banned, refuse.
//! 2. If the key has just moved to another node, make the counts that were handed over read-only.
//! 3. Find the total, and make it ready for a write.
//! 4. Run the algorithm on the total. If there is no total, create one only if the check charges.
//! 5. After a charge, queue the key for replication.
//!
//! The other entry points only read. A check with several limits first asks each limit whether it
//! [`would_admit`](Shard::would_admit). If one refuses, [`preview`](Shard::preview) supplies the verdicts.
//! [`read`](Shard::read) reports a key's usage outside any check.
//!
//! Invariant: a check that is refused, or that only peeks, changes no count.

use super::{
    Ask, ban,
    cell::{
        CounterId, Part, length,
        total::{self, Written},
    },
    replication::{outbox::Urgency, retirement, sum},
    shard::{Shard, insert},
    slot_mask::SlotMask,
    table::Lookup,
    write,
};
use crate::{
    counter::{self, ClockReading, CounterRef},
    key::KeyHash,
    rule::Rule,
    units::{Cost, Nanos},
    verdict::{Mode, Outcome, Reason, Verdict},
};

/// Says that no earlier limit of the same check is about to charge the same counter.
const NOTHING_PENDING: Cost = Cost::ZERO;

impl Shard {
    /// Decides one limit, and charges it if the check is admitted and consumes. A concurrency limit gives the number
    /// `permit` to the permit that it grants.
    #[inline]
    pub(super) fn decide(&mut self, now: Nanos, ask: &Ask, mode: Mode, permit: u64) -> Verdict {
        // `at` is `now` together with the offset to Unix time, which fixed windows need.
        let at = self.clock(now);
        if let Some(refusal) = self.refusal_if_banned(at, ask, NOTHING_PENDING) {
            return refusal;
        }
        // When keys move to another node, that node takes over their counts and adds to them. This store must then
        // *retire* its copies: make them read-only. It puts that work off until its next write, which may be this one.
        retirement::run_if_pending(self, now, SlotMask::of(ask.key));

        // A key may also have counters for failures and for a ban. A check uses the counter of charges.
        let id = CounterId::new(ask.key, &ask.rule, Part::Charges);
        if let Lookup::Total(handle) = self.prepare_total(at, id, ask, mode)
            && let Some(cell) = self.table.cell_mut(handle)
        {
            let (verdict, urgency) = decide_on_total(cell, at, ask, mode, permit);
            if counter::should_charge(verdict.outcome, ask.cost, mode) {
                write::notify_evictor_and_replicas(self, now, ask.key, urgency);
            }
            return verdict;
        }

        // The counter has no total yet. Only a charge creates one.
        let preview = self.verdict_ignoring_ban(at, ask, NOTHING_PENDING);
        if !counter::should_charge(preview.outcome, ask.cost, mode) {
            return preview;
        }
        let cell = write::create_counter(self, now, id, &ask.rule);
        let (verdict, urgency) = decide_on_total(cell, at, ask, mode, permit);
        write::notify_evictor_and_replicas(self, now, ask.key, urgency);
        verdict
    }

    /// Looks up a counter, and makes its total ready for the check. Each step may move the total, and so repeats the
    /// lookup. Most checks need none of them.
    #[inline]
    fn prepare_total(&mut self, at: ClockReading, id: CounterId, ask: &Ask, mode: Mode) -> Lookup {
        let mut found = self.table.look_up(id);
        // If this store has only received counts for the key, it has no total yet. Add them up to create the total.
        if found == Lookup::ForeignOnly && mode == Mode::Consume {
            sum::materialize(self, at, id, &ask.rule);
            found = self.table.look_up(id);
        }
        // A sliding log or a concurrency limit keeps its entries in a ring buffer. A full ring grows only for a charge.
        if length::uses_ring(&ask.rule) && matches!(found, Lookup::Total(_)) {
            let outcome = self.outcome_ignoring_ban(at, ask, NOTHING_PENDING);
            if counter::should_charge(outcome, ask.cost, mode) {
                write::grow_ring_if_full(self, at, id, &ask.rule);
                found = self.table.look_up(id);
            }
        }
        // A charge records the rule's capacity in the cell. A capacity above 137 billion may need a longer cell.
        if insert::widen_for(self, id, ask.rule.recorded_capacity()) {
            found = self.table.look_up(id);
        }
        found
    }

    /// The verdict that one limit would give, without charging it.
    pub(super) fn preview(&self, now: Nanos, ask: &Ask, pending: Cost) -> Verdict {
        let at = self.clock(now);
        let refusal = self.refusal_if_banned(at, ask, pending);
        refusal.unwrap_or_else(|| self.verdict_ignoring_ban(at, ask, pending))
    }

    /// Whether one limit would admit a check. Cheaper than `preview`: it computes no wait times.
    pub(super) fn would_admit(&self, now: Nanos, ask: &Ask, pending: Cost) -> bool {
        let is_banned = ask.rule.ban.is_some()
            && ban::remaining_for_key(&self.table, now, ask.key) > Nanos::ZERO;
        !is_banned && self.outcome_ignoring_ban(self.clock(now), ask, pending) == Outcome::Allow
    }

    /// The verdict of a peek for one unit, or `None` if the key has no usage and no ban.
    pub(super) fn read(&self, now: Nanos, key: KeyHash, rule: &Rule) -> Option<Verdict> {
        let at = self.clock(now);
        let one = Ask {
            key,
            rule: *rule,
            cost: Cost::ONE,
        };
        if let Some(refusal) = self.refusal_if_banned(at, &one, NOTHING_PENDING) {
            return Some(refusal);
        }
        let verdict = sum::with_total(&self.table, at, key, rule, |state, at| {
            state.map(|state| counter::peek(rule, state, at, (Cost::ONE, NOTHING_PENDING)))
        });
        verdict.filter(|verdict| verdict.used > 0)
    }

    /// Only whether the algorithm would admit the check, without the usage and wait times of a full verdict.
    fn outcome_ignoring_ban(&self, at: ClockReading, ask: &Ask, pending: Cost) -> Outcome {
        sum::with_total(&self.table, at, ask.key, &ask.rule, |state, at| {
            let state = state.unwrap_or_else(|| CounterRef::empty(&ask.rule, at.now));
            counter::outcome(&ask.rule, state, at, (ask.cost, pending))
        })
    }

    /// The verdict that the algorithm would give. `sum::with_total` supplies the stored total, or else a temporary sum
    /// of the received counts.
    fn verdict_ignoring_ban(&self, at: ClockReading, ask: &Ask, pending: Cost) -> Verdict {
        sum::with_total(&self.table, at, ask.key, &ask.rule, |state, at| {
            let state = state.unwrap_or_else(|| CounterRef::empty(&ask.rule, at.now));
            counter::peek(&ask.rule, state, at, (ask.cost, pending))
        })
    }

    /// The verdict for a banned key: nothing remains, and every wait lasts at least until the ban ends.
    #[inline]
    fn refusal_if_banned(&self, at: ClockReading, ask: &Ask, pending: Cost) -> Option<Verdict> {
        // Only a rule with a ban looks for one.
        ask.rule.ban?;
        let ban_left = ban::remaining_for_key(&self.table, at.now, ask.key);
        (ban_left > Nanos::ZERO).then(|| {
            // The counter itself may demand a longer wait than the ban, for example if it is over its limit.
            let unbanned = self.verdict_ignoring_ban(at, ask, pending);
            // `more_after` is the wait until `remaining` grows. If units are left, that happens as the ban ends.
            let more_after = match unbanned.remaining {
                0 => unbanned.more_after,
                1.. => Nanos::ZERO,
            };
            Verdict {
                outcome: Outcome::Refuse(Reason::Banned),
                used: unbanned.used.max(ask.rule.capacity()),
                remaining: 0,
                retry_after: unbanned.retry_after.map(|wait| wait.max(ban_left)),
                more_after: more_after.max(ban_left),
                reset_after: unbanned.reset_after.max(ban_left),
                delay: Nanos::ZERO,
                // This tells a refund where the charge went, and nothing was charged.
                charged_slice: 0,
            }
        })
    }
}

/// Runs the algorithm on a stored total. Returns the verdict, and how soon the change must be replicated.
#[inline]
fn decide_on_total(
    cell: &mut [u64],
    store_clock: ClockReading,
    ask: &Ask,
    mode: Mode,
    permit: u64,
) -> (Verdict, Urgency) {
    let (rule, cost) = (&ask.rule, ask.cost);
    // A sliding window that came from another store runs on a shifted clock, which preserves its slice boundaries.
    let at = total::clock(cell, store_clock);
    let decided = total::write(cell, rule, |state| {
        let verdict = counter::decide(rule, state, at, (cost, mode), permit);
        let written = if counter::should_charge(verdict.outcome, cost, mode) {
            Written::Charge(cost.units())
        } else {
            Written::Nothing
        };
        (verdict, written)
    });
    // Only a malformed cell cannot be written.
    decided.unwrap_or_else(|| {
        let empty = CounterRef::empty(rule, at.now);
        let verdict = counter::peek(rule, empty, at, (cost, NOTHING_PENDING));
        (verdict, Urgency::None)
    })
}

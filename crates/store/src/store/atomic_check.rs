//! Decides a check: charges all of its limits or none (guarantee P4).
//!
//! [`Store::decide_group`] locks the shards of all limits, and asks each limit whether it
//! [`would_admit`](Shard::would_admit). If one refuses, [`preview`](Shard::preview) supplies the verdicts.
//!
//! Only [`Shard::decide`] charges. It takes these steps for one limit:
//!
//! 1. If the key is banned or paused, refuse.
//! 2. If the key has just moved to another node, make the counts that were handed over read-only.
//! 3. Find the total, and make it ready for a write.
//! 4. Run the algorithm on the total. If there is no total, create one only if the check charges.
//! 5. After a charge, queue the key for replication.
//!
//! Invariant: a check that is refused, or that only peeks, changes no count.

use parking_lot::MutexGuard;
use smallvec::SmallVec;
use tollgate_limit::{
    Cost, CounterRequest, KeyHash, MAX_UNITS, Mode, Nanos, Outcome, Rule, Tenant, Verdict,
};

use super::{
    Slots, Store, ban,
    cell::{
        self, CounterId, Identity, Part, length,
        total::{self, Written},
    },
    replication::{retirement, sum, urgency::Urgency},
    shard::{Shard, insert},
    shard_of,
    slot_mask::SlotMask,
    table::Lookup,
    used_receipts, write,
};
use crate::counter::{self, ClockReading, CounterRef};

/// A check of up to this many limits is decided without allocating.
const INLINE_REQUESTS: usize = 4;
/// Says that no earlier limit of the same check is about to charge the same counter.
const NOTHING_PENDING: Cost = Cost::ZERO;

fn share_counter(one: &CounterRequest, other: &CounterRequest) -> bool {
    let identity = |request: &CounterRequest| Identity::of(&request.rule.algorithm, Part::Charges);
    one.key == other.key && identity(one) == identity(other)
}

/// The units that the requests before `requests[index]` will charge to the same counter.
fn pending_before(requests: &[CounterRequest], index: usize) -> Cost {
    let Some((before, [request, ..])) = requests.split_at_checked(index) else {
        return Cost::ZERO;
    };
    let same = before.iter().filter(|other| share_counter(other, request));
    let units = same.fold(0_u64, |sum, other| sum.saturating_add(other.cost.units()));
    // No limit exceeds `MAX_UNITS`, so clamping cannot change the outcome. `Cost::new` accepts any clamped value.
    Cost::new(units.min(MAX_UNITS)).unwrap_or(Cost::ZERO)
}

impl Store {
    /// Decides one limit. A refusal or a peek charges nothing, and reports the current usage.
    pub fn decide(&self, now: Nanos, request: &CounterRequest, mode: Mode) -> Verdict {
        let permit = self.issue_permit(&request.rule);
        let mut shard = self.lock_to_write(now, request.key);
        shard.decide(now, request, mode, permit)
    }

    /// As [`decide`](Self::decide), with the tenant of a shared bucket. `None` if `slots` lacks the key.
    pub fn decide_one(
        &self,
        now: Nanos,
        request: &CounterRequest,
        tenant: Option<Tenant>,
        mode: Mode,
        slots: Slots,
    ) -> Option<Verdict> {
        let permit = self.issue_permit(&request.rule);
        let mut shard = self.lock_to_write(now, request.key);
        if slots == Slots::Open && !shard.slots.is_open(request.key) {
            return None;
        }
        Some(match tenant {
            None => shard.decide(now, request, mode, permit),
            Some(tenant) => self.decide_share(&mut shard, now, request, tenant, mode),
        })
    }

    /// Decides all limits of one check atomically, and appends one verdict for each request, in order. `tenants` has an
    /// entry for each request, or is empty. Does nothing and returns false if `slots` lacks a key.
    ///
    /// If an enforced limit refuses, nothing is charged. A shadow limit that refuses skips only its own charge.
    #[expect(
        clippy::too_many_arguments,
        reason = "one method for every kind of group"
    )]
    pub fn decide_group(
        &self,
        now: Nanos,
        requests: &[CounterRequest],
        tenants: &[Option<Tenant>],
        mode: Mode,
        slots: Slots,
        out: &mut impl Extend<Verdict>,
    ) -> bool {
        // One key needs neither lock ordering nor a dry run.
        if let [request] = requests {
            let verdict = self.decide_one(
                now,
                request,
                tenants.first().copied().flatten(),
                mode,
                slots,
            );
            out.extend(verdict);
            return verdict.is_some();
        }
        let mut locked = LockedShards::new(self, now, requests);
        if slots == Slots::Open && !locked.are_open(requests) {
            return false;
        }
        match tenants {
            [] => self.decide_locked(&mut locked, now, requests, mode, out),
            _ => out.extend(self.decide_shares(&mut locked, now, requests, tenants, mode)),
        }
        true
    }

    /// Two passes: the first tests whether every enforced limit admits, and the second charges them or only previews.
    pub(super) fn decide_locked(
        &self,
        locked: &mut LockedShards<'_>,
        now: Nanos,
        requests: &[CounterRequest],
        mode: Mode,
        out: &mut impl Extend<Verdict>,
    ) {
        let admits = |(index, request): (usize, &CounterRequest)| {
            // Earlier asks of this check may be for the same counter. This ask must fit on top of their cost.
            let pending = pending_before(requests, index);
            let shard = locked.shard(request.key);
            !request.rule.is_enforced()
                || shard.is_some_and(|shard| shard.would_admit(now, request, pending))
        };
        let should_charge = mode == Mode::Consume && requests.iter().enumerate().all(admits);
        for (index, request) in requests.iter().enumerate() {
            let permit = self.issue_permit(&request.rule);
            let Some(shard) = locked.shard_mut(request.key) else {
                continue;
            };
            let verdict = if should_charge {
                shard.decide(now, request, mode, permit)
            } else {
                shard.preview(now, request, pending_before(requests, index))
            };
            out.extend([verdict]);
        }
    }
}

/// The locks on all shards that one check needs. `INV-LOCK-ORDER`: each shard is locked once, in ascending order, so
/// that checks which share several shards cannot deadlock.
pub(super) struct LockedShards<'a> {
    guards: SmallVec<(usize, MutexGuard<'a, Shard>), INLINE_REQUESTS>,
}

impl<'a> LockedShards<'a> {
    pub(super) fn new(store: &'a Store, now: Nanos, requests: &[CounterRequest]) -> Self {
        store.reclaim(now);
        let mut shards: SmallVec<usize, INLINE_REQUESTS> = requests
            .iter()
            .map(|request| shard_of(request.key))
            .collect();
        shards.sort_unstable();
        shards.dedup();
        let guards = shards.into_iter().map(|shard| (shard, store.lock(shard)));
        Self {
            guards: guards.collect(),
        }
    }

    pub(super) fn shard(&self, key: KeyHash) -> Option<&Shard> {
        let (_, guard) = self.guards.get(self.position(key)?)?;
        Some(guard)
    }

    fn are_open(&self, requests: &[CounterRequest]) -> bool {
        requests.iter().all(|request| {
            self.shard(request.key)
                .is_some_and(|shard| shard.slots.is_open(request.key))
        })
    }

    pub(super) fn shard_mut(&mut self, key: KeyHash) -> Option<&mut Shard> {
        let position = self.position(key)?;
        let (_, guard) = self.guards.get_mut(position)?;
        Some(guard)
    }

    fn position(&self, key: KeyHash) -> Option<usize> {
        let wanted = shard_of(key);
        self.guards.iter().position(|(shard, _)| *shard == wanted)
    }
}

impl Shard {
    /// Decides one limit, and charges it if the check is admitted and consumes. A concurrency limit gives the number
    /// `permit` to the permit that it grants.
    #[inline]
    pub(super) fn decide(
        &mut self,
        now: Nanos,
        request: &CounterRequest,
        mode: Mode,
        permit: u64,
    ) -> Verdict {
        if used_receipts::is_claim_of(request.key, &request.rule.algorithm) {
            return used_receipts::claim(self, now, request, |shard, request| {
                shard.decide_on_counter(now, request, mode, permit)
            });
        }
        self.decide_on_counter(now, request, mode, permit)
    }

    #[inline]
    fn decide_on_counter(
        &mut self,
        now: Nanos,
        request: &CounterRequest,
        mode: Mode,
        permit: u64,
    ) -> Verdict {
        // `at` is `now` together with the offset to Unix time, which fixed windows need.
        let at = self.clock(now);
        if let Some(refusal) = ban::refusal(self, at, request, NOTHING_PENDING) {
            return refusal;
        }
        // When keys move to another node, that node takes over their counts and adds to them. This store must then
        // *retire* its copies: make them read-only. It puts that work off until its next write, which may be this one.
        retirement::run_if_pending(self, now, SlotMask::of(request.key));

        // A key may also have counters for failures and for a ban. A check uses the counter of charges.
        let mut id = CounterId::new(request.key, &request.rule, Part::Charges);
        let found = self.table.look_up(id);
        if !matches!(found, Lookup::Total(_)) || length::uses_ring(&request.rule) {
            // The check may add or replace a cell.
            id.key = self.table.share_limit(id.key);
        }
        let must_send = self.must_send(id.key);
        if let Lookup::Total(handle) = self.prepare_total(at, id, found, request, mode)
            && let Some(cell) = self.table.cell_mut(handle)
        {
            let (verdict, mut urgency) = decide_on_total(cell, at, request, mode, permit);
            if !must_send && urgency != Urgency::None {
                // `schedule_send` would have to look the cell up again for this.
                cell::mark_sent(cell);
                urgency = Urgency::None;
            }
            if cell::limit_of(cell) != id.key.limit() {
                id.key = self.table.share_limit(id.key);
            }
            if counter::should_charge(verdict.outcome, request.cost, mode) {
                write::notify_evictor_and_replicas(self, now, id.key, urgency);
            }
            return verdict;
        }

        // The counter has no total yet. Only a charge creates one.
        let preview = self.verdict_ignoring_ban(at, request, NOTHING_PENDING);
        if !counter::should_charge(preview.outcome, request.cost, mode) {
            return preview;
        }
        let cell = write::create_counter(self, now, id, &request.rule);
        let (verdict, urgency) = decide_on_total(cell, at, request, mode, permit);
        write::notify_evictor_and_replicas(self, now, id.key, urgency);
        verdict
    }

    /// Makes the total that a lookup has `found` ready for the check. Each step may move the total, and so repeats the
    /// lookup. Most checks need none of them.
    #[inline]
    fn prepare_total(
        &mut self,
        at: ClockReading,
        id: CounterId,
        mut found: Lookup,
        request: &CounterRequest,
        mode: Mode,
    ) -> Lookup {
        // If this store has only received counts for the key, it has no total yet. Add them up to create the total.
        if found == Lookup::RemoteOnly && mode == Mode::Consume {
            sum::materialize(self, at, id, &request.rule);
            found = self.table.look_up(id);
        }
        // A sliding log or a concurrency limit keeps its entries in a ring buffer. A full ring grows only for a charge.
        if length::uses_ring(&request.rule) && matches!(found, Lookup::Total(_)) {
            let outcome = self.outcome_ignoring_ban(at, request, NOTHING_PENDING);
            if counter::should_charge(outcome, request.cost, mode) {
                write::grow_ring_if_full(self, at, id, &request.rule);
                found = self.table.look_up(id);
            }
        }
        // A charge records the rule's capacity in the cell. A capacity above 137 billion may need a longer cell.
        if insert::widen_for(self, id, request.rule.recorded_capacity()) {
            found = self.table.look_up(id);
        }
        found
    }

    /// The verdict that one limit would give, without charging it.
    pub(super) fn preview(&self, now: Nanos, request: &CounterRequest, pending: Cost) -> Verdict {
        let at = self.clock(now);
        let refusal = ban::refusal(self, at, request, pending);
        refusal.unwrap_or_else(|| self.verdict_ignoring_ban(at, request, pending))
    }

    /// Whether one limit would admit a check. Cheaper than `preview`: it computes no wait times.
    pub(super) fn would_admit(&self, now: Nanos, request: &CounterRequest, pending: Cost) -> bool {
        let at = self.clock(now);
        ban::refusal(self, at, request, pending).is_none()
            && self.outcome_ignoring_ban(at, request, pending) == Outcome::Allow
    }

    /// The verdict of a peek for one unit, or `None` if the key has no usage and no ban.
    pub(super) fn read(&self, now: Nanos, key: KeyHash, rule: &Rule) -> Option<Verdict> {
        let at = self.clock(now);
        let one = CounterRequest {
            key,
            rule: *rule,
            cost: Cost::ONE,
        };
        if let Some(refusal) = ban::refusal(self, at, &one, NOTHING_PENDING) {
            return Some(refusal);
        }
        let verdict = sum::with_total(&self.table, at, key, rule, |state, at| {
            state.map(|state| counter::peek(rule, state, at, (Cost::ONE, NOTHING_PENDING)))
        });
        verdict.filter(|verdict| verdict.used > 0)
    }

    /// Only whether the algorithm would admit the check, without the usage and wait times of a full verdict.
    fn outcome_ignoring_ban(
        &self,
        at: ClockReading,
        request: &CounterRequest,
        pending: Cost,
    ) -> Outcome {
        sum::with_total(&self.table, at, request.key, &request.rule, |state, at| {
            let state = state.unwrap_or_else(|| CounterRef::empty(&request.rule, at.now));
            counter::outcome(&request.rule, state, at, (request.cost, pending))
        })
    }

    /// The verdict that the algorithm would give. `sum::with_total` supplies the stored total, or else a temporary sum
    /// of the received counts.
    pub(super) fn verdict_ignoring_ban(
        &self,
        at: ClockReading,
        request: &CounterRequest,
        pending: Cost,
    ) -> Verdict {
        sum::with_total(&self.table, at, request.key, &request.rule, |state, at| {
            let state = state.unwrap_or_else(|| CounterRef::empty(&request.rule, at.now));
            counter::peek(&request.rule, state, at, (request.cost, pending))
        })
    }
}

/// Runs the algorithm on a stored total. Returns the verdict, and how soon the change must be replicated.
#[inline]
fn decide_on_total(
    cell: &mut [u64],
    store_clock: ClockReading,
    request: &CounterRequest,
    mode: Mode,
    permit: u64,
) -> (Verdict, Urgency) {
    let (rule, cost) = (&request.rule, request.cost);
    // A sliding window that came from another store runs on a shifted clock, which preserves its slice boundaries.
    let at = total::clock(cell, store_clock);
    let decided = total::write(cell, rule, |state| {
        let verdict = counter::decide(rule, state, at, (cost, mode), permit);
        let written = match counter::should_charge(verdict.outcome, cost, mode) {
            true if verdict.remaining == 0 => Written::LastCharge(cost.units()),
            true => Written::Charge(cost.units()),
            false => Written::Nothing,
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

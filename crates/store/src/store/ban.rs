//! Decides when reported failures ban a key, and how its checks are then refused.
//!
//! A ban is stored and replicated as three `u64` *words*. [`state`] defines them, and decides how long
//! each ban lasts.
//!
//! A rule in shadow mode stores its bans under a second key in the same slot. An enforced rule never reads that key, so
//! such a ban refuses no check after the limit goes live.

mod state;

use tollgate_limit::{Ban, Cost, CounterRequest, KeyHash, Nanos, Rule, Verdict};

use self::state::begin;
pub(super) use self::state::{
    WORDS, end, extend, is_valid, level, level_zero_at, merge, remaining,
};
use super::{
    adjust::{self, NO_PERMIT},
    cell::{
        self, CounterId, Part, Role, remote,
        total::{self, NewTotal, Written},
    },
    pause,
    replication::{sum, tombstones},
    shard::{Shard, insert},
    table::Table,
    write,
};
use crate::{
    algorithm::admission::Usage as _,
    counter::{ClockReading, CounterUsage},
};

/// The verdict for a banned or paused key, whatever its count.
/// `pending` is what earlier limits of the same check will charge to the counter.
#[inline]
pub(super) fn refusal(
    shard: &Shard,
    at: ClockReading,
    request: &CounterRequest,
    pending: Cost,
) -> Option<Verdict> {
    if !shard.table.has_bans() {
        return None;
    }
    // Only a rule with a ban looks for one.
    let ban_left = request.rule.ban.map_or(Nanos::ZERO, |_| {
        remaining_under_rule(&shard.table, at.now, request)
    });
    let left = ban_left.max(pause::remaining(&shard.table, at.now, request.key));
    (left > Nanos::ZERO).then(|| {
        let mut verdict = shard
            .verdict_ignoring_ban(at, request, pending)
            .banned_for(left);
        if ban_left > Nanos::ZERO {
            verdict.used = verdict.used.max(request.rule.capacity());
        }
        verdict
    })
}

/// Counts a reported failure, and bans the key if its failures reach the limit. Failures during a ban are ignored.
/// A key's charges, its failures and its ban are three separate counters.
pub(super) fn record_failure(shard: &mut Shard, clock: ClockReading, request: &CounterRequest) {
    let (key, rule) = (request.key, &request.rule);
    let Some(terms) = rule.ban else { return };
    if remaining_under_rule(&shard.table, clock.now, request) > Nanos::ZERO {
        return;
    }
    let is_banned = match Failure::of(request) {
        Failure::BanIfExhausted => is_exhausted(shard, clock, request),
        Failure::Ban => true,
        Failure::Count(units) => {
            let id = CounterId::new(key, rule, Part::Failures);
            adjust::force_charge(shard, clock, id, rule, units, NO_PERMIT);
            let cell = shard.table.total(id).unwrap_or_default();
            let failures = total::read(cell).map_or(0, |state| {
                CounterUsage::at(rule, state, total::clock(cell, clock)).used()
            });
            failures >= rule.capacity()
        }
    };
    if is_banned {
        begin_ban(shard, clock, key, rule, &terms);
    }
}

/// What a [`Change::Failure`](tollgate_limit::Change::Failure) asks for. The wire has only its cost.
enum Failure {
    /// Bans the key if its charges have exhausted the limit.
    BanIfExhausted,
    /// Enough failures for a ban at once.
    Ban,
    Count(u64),
}

impl Failure {
    fn of(request: &CounterRequest) -> Self {
        match request.cost.units() {
            0 => Self::BanIfExhausted,
            units if units >= request.rule.capacity() => Self::Ban,
            units => Self::Count(units),
        }
    }
}

/// Whether a key's charges have reached both the request's limit and the one that admitted the last of them. A key that
/// stayed within an override, or within a limit that has been lowered since, has not earned a ban.
fn is_exhausted(shard: &Shard, clock: ClockReading, request: &CounterRequest) -> bool {
    sum::with_total(
        &shard.table,
        clock,
        request.key,
        &request.rule,
        |state, at| {
            state.is_some_and(|state| {
                let capacity = state.recorded_capacity.max(request.rule.capacity());
                CounterUsage::at(&request.rule, state, at).used() >= capacity
            })
        },
    )
}

/// Deletes a key's charges and failures and bans it, escalating from its earlier bans in any store.
fn begin_ban(shard: &mut Shard, clock: ClockReading, key: KeyHash, rule: &Rule, terms: &Ban) {
    for part in [Part::Charges, Part::Failures] {
        tombstones::delete_counter(shard, clock, CounterId::new(key, rule, part));
    }
    let key = match rule.is_enforced() {
        true => key,
        false => shard.table.share_limit(shadow_key(key)),
    };
    write(shard, clock.now, key, rule, |words| {
        begin(words, terms, clock.now);
    });
}

/// The key under which the shadow bans of `key` are stored.
pub(super) const fn shadow_key(key: KeyHash) -> KeyHash {
    KeyHash::from_halves(key.high(), key.low() ^ 0x5555_5555_5555_5555).with_limit(key.limit())
}

/// The time until the bans that the request's rule reads have ended.
fn remaining_under_rule(table: &Table, now: Nanos, request: &CounterRequest) -> Nanos {
    let enforced = remaining_for_key(table, now, request.key);
    match request.rule.is_enforced() {
        true => enforced,
        false => enforced.max(remaining_for_key(table, now, shadow_key(request.key))),
    }
}

/// Stores the words that `change` makes of a key's bans in all stores.
pub(super) fn write(
    shard: &mut Shard,
    now: Nanos,
    key: KeyHash,
    rule: &Rule,
    change: impl Fn(&mut [u64]),
) {
    let id = CounterId::ban(key);
    let earlier_bans = of_key(&shard.table, now, key).unwrap_or_default();
    if shard.table.total(id).is_none() {
        let new = NewTotal {
            id,
            recorded_capacity: rule.capacity(),
            updated_at: now,
            body_len: WORDS,
            explicit_writer: shard.new_writer(now, id),
        };
        insert::empty_total(shard, now, new);
    }
    write::update_total(shard, now, id, rule, |state, _| {
        if let Some(words) = state.words.get_mut(..WORDS) {
            words.copy_from_slice(&earlier_bans);
        }
        change(state.words);
        *state.updated_at = now.max(*state.updated_at);
        // A large charge is sent to the other stores at once, so report the largest. No count changes.
        Written::Charge(u64::MAX)
    });
}

/// Like [`remaining`], for the bans of a key in all stores.
pub(super) fn remaining_for_key(table: &Table, now: Nanos, key: KeyHash) -> Nanos {
    of_key(table, now, key).map_or(Nanos::ZERO, |words| remaining(&words, now))
}

/// The three words of a key's ban, or `None` if it has none. A ban is stored like a counter: this store's own ban has
/// the role `Total`, and bans received from other stores have the role `Remote`. This combines them all.
#[inline]
fn of_key(table: &Table, now: Nanos, key: KeyHash) -> Option<[u64; WORDS]> {
    let mut combined = None;
    table.visit_counter(CounterId::ban(key), |_, cell| match cell::role(cell) {
        Role::Total => {
            let local = total::read(cell).map_or(&[][..], |state| state.words);
            merge(combined.get_or_insert([0; WORDS]), now, local, 0);
        }
        Role::Remote => {
            if let Some(series) = remote::read(cell) {
                let words = combined.get_or_insert([0; WORDS]);
                merge(words, now, series.words, series.clock_offset);
            }
        }
        Role::Tombstone => {}
    });
    combined
}

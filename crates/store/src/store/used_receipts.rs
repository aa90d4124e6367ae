//! Remembers used receipts within a budget of their own, an eighth of the counters' budget.
//!
//! A *claim* marks a receipt as used by charging a counter with a limit of one. The record then has three stages:
//!
//! 1. As a counter, it is replicated, saved and rolled back like any other, and every release understands it.
//! 2. When such counters take too much memory, each store *packs* its own into [`Fingerprints`] of seven bytes. Those
//!    travel only in full copies of a slot, because the replicas and the disk have already received the counters.
//! 3. When the fingerprints fill the budget, the store *forgets* the oldest. The verdict of a later claim then has a
//!    shorter `reset_after`, which says how far back the slot remembers. The entry node rejects older receipts.
//!
//! Invariant: a second claim of a receipt is refused, or its `reset_after` is below the time since the first.

mod fingerprints;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use tollgate_limit::{
    Algorithm, CounterRequest, KeyHash, LimitId, Nanos, Outcome, Reason, SlidingWindow, Verdict,
    series::{BASELINE_WRITER, Body, CounterKind, MergeOutcome, Series, WriterId},
};

pub(super) use self::fingerprints::Fingerprints;
use super::{
    SLOTS_PER_SHARD, Store,
    cell::{self, CounterId, remote, total},
    shard::Shard,
    slot_mask::SlotMask,
};

/// A receipt's lifetime is rounded up to one of these, so that three rules cover all claims.
pub const RECEIPT_LIFETIMES: [Nanos; 3] = [
    Nanos::from_millis(60_000),
    Nanos::from_millis(600_000),
    Nanos::from_millis(3_600_000),
];
/// A claim's window exceeds the receipt's lifetime by this, to allow for clock skew between nodes.
pub const RECEIPT_CLOCK_SKEW: Nanos = Nanos::from_millis(60_000);

const BUDGET_DIVISOR: usize = 8;
/// The most that receipts add to the counters' budget. A larger store gives them the rest only while it is free.
const MAX_EXTRA_BYTES: usize = 16 << 20;
/// Claims stay counters while they take less than this part of the receipts' budget.
const UNPACKED_DIVISOR: usize = 16;
/// A younger claim may still be rolled back, so it is packed only if the budget is full.
const PACK_AFTER: Nanos = Nanos::from_millis(15_000);
const FINGERPRINTS_PER_SERIES: usize = 4_096;

/// The used receipts in a store, including replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceiptMemory {
    pub bytes: usize,
    pub max_bytes: usize,
    /// The uses that were forgotten before their receipts expired.
    pub forgotten: u64,
}

/// The state that the shards share.
#[derive(Debug, Default)]
pub(super) struct ReceiptBudget {
    packed_bytes: AtomicUsize,
    forgotten: AtomicU64,
}

impl Store {
    #[must_use]
    pub fn receipt_memory(&self) -> ReceiptMemory {
        memory(&self.lock(0))
    }
}

/// Whether a series has the fingerprints of one slot's used receipts. No counts are ever sent under its writer id.
#[must_use]
pub fn is_packed_receipts(series: &Series) -> bool {
    series.writer.number() == BASELINE_WRITER
        && matches!(&series.counter, CounterKind::Charges(algorithm) if is_claim(algorithm))
}

/// Whether a counter records a claim. A claim arrives without a limit id, so its algorithm identifies it.
#[inline]
pub(super) fn is_claim_of(key: KeyHash, algorithm: &Algorithm) -> bool {
    matches!(key.limit(), LimitId::UNKNOWN | LimitId::USED_RECEIPTS) && is_claim(algorithm)
}

/// Whether claims use this algorithm.
#[inline]
pub(super) fn is_claim(algorithm: &Algorithm) -> bool {
    let Algorithm::SlidingWindow(SlidingWindow {
        limit: 1,
        slices: 1,
        window,
    }) = algorithm
    else {
        return false;
    };
    RECEIPT_LIFETIMES.contains(&window.span().saturating_sub(RECEIPT_CLOCK_SKEW))
}

/// Decides a claim. `decide_on_counter` handles one whose receipt has no fingerprint.
#[cold]
pub(super) fn claim(
    shard: &mut Shard,
    now: Nanos,
    request: &CounterRequest,
    decide_on_counter: impl FnOnce(&mut Shard, &CounterRequest) -> Verdict,
) -> Verdict {
    pack_if_full(shard, now);
    let mut lists = shard.used_receipts.iter();
    let list = lists.find(|list| list.algorithm == request.rule.algorithm);
    if let Some(left) = list.and_then(|list| list.time_left(now, request.key)) {
        return Verdict {
            outcome: Outcome::Refuse(Reason::LimitExceeded),
            used: 1,
            ..Verdict::UNCOUNTED.banned_for(left)
        };
    }
    let retention = list.and_then(|list| list.shortened_retention(now, request.key));
    let key = request.key.with_limit(LimitId::USED_RECEIPTS);
    let mut verdict = decide_on_counter(shard, &CounterRequest { key, ..*request });
    if let Some(retention) = retention {
        // The entry node takes the receipt's age from two wall clocks.
        let skew = RECEIPT_CLOCK_SKEW.min(Nanos::new(retention.as_nanos() / 2));
        verdict.reset_after = retention.saturating_sub(skew);
    }
    verdict
}

/// Rolls back a claim that has been packed. Returns false if there is none.
pub(super) fn roll_back(shard: &mut Shard, now: Nanos, request: &CounterRequest) -> bool {
    is_claim(&request.rule.algorithm)
        && edit_list(shard, now, request.rule.algorithm, |list| {
            list.remove(request.key)
        })
}

/// Call this before adding a claim to the shard.
pub(super) fn pack_if_full(shard: &mut Shard, now: Nanos) {
    let ReceiptMemory {
        bytes, max_bytes, ..
    } = memory(shard);
    if bytes <= max_bytes {
        return;
    }
    pack(shard, now, now);
    // New claims need the last eighth.
    let max_packed_bytes = max_bytes.saturating_sub(max_bytes / 8);
    if shard.budget.receipts.packed_bytes.load(Relaxed) > max_packed_bytes {
        let forgotten = edit(shard, now, |lists| {
            let largest = lists.iter_mut().max_by_key(|list| list.bytes());
            largest.map_or(0, |list| list.forget_oldest(now))
        });
        let receipts = &shard.budget.receipts;
        receipts.forgotten.fetch_add(forgotten, Relaxed);
    }
}

/// Drops expired fingerprints, and packs the claims that need not stay counters.
pub(super) fn sweep(shard: &mut Shard, now: Nanos) {
    edit(shard, now, |_| ());
    let budget = &shard.budget;
    if budget.accounts.receipt_cell_bytes() > memory(shard).max_bytes / UNPACKED_DIVISOR {
        pack(shard, now, now.saturating_sub(PACK_AFTER));
    }
    pack_if_full(shard, now);
}

/// Replaces the counters of the claims that were made by `cutoff`, and have been sent, with fingerprints.
fn pack(shard: &mut Shard, now: Nanos, cutoff: Nanos) {
    let claims = shard.table.claims();
    for &id in &claims {
        let Some(rule) = shard.table.newest_rule(now, id) else {
            continue;
        };
        let claimed_at = sent_claim_time(shard, now, id);
        let Some(claimed_at) = claimed_at.filter(|at| *at <= cutoff && is_claim(&rule.algorithm))
        else {
            continue;
        };
        // A claim that was rolled back has no usage.
        if shard.read(now, id.key, &rule).is_some() {
            edit_list(shard, now, rule.algorithm, |list| {
                list.insert(claimed_at, id.key);
            });
        }
        shard.table.remove_key(id.key);
    }
    if !claims.is_empty() {
        shard.trim();
    }
}

/// When a claim was made; `None` if the replicas and the disk have yet to receive it.
fn sent_claim_time(shard: &Shard, now: Nanos, id: CounterId) -> Option<Nanos> {
    let mut latest = None;
    let mut is_sent = true;
    shard.table.visit_counter(id, |_, cell| {
        is_sent &= !cell::is_unsent(cell);
        latest = latest.max(match remote::read(cell) {
            Some(series) => Some(series.local_updated_at(now)),
            None => total::read(cell).map(|state| {
                let clock_lead = Nanos::new(total::clock_lead(cell));
                state.updated_at.saturating_sub(clock_lead).min(now)
            }),
        });
    });
    latest.filter(|_| is_sent)
}

/// Exports the fingerprints in `slots` of the shard with this number.
pub(super) fn export(
    shard: &Shard,
    number: usize,
    now: Nanos,
    slots: SlotMask,
    out: &mut Vec<Series>,
) {
    let first_slot = number.saturating_mul(SLOTS_PER_SHARD);
    for list in &shard.used_receipts {
        for slot in (first_slot..).take(SLOTS_PER_SHARD) {
            let key = KeyHash::from_halves(u64::try_from(slot).unwrap_or(0) << 48, 0);
            if !slots.contains(key) {
                continue;
            }
            let (epoch, words) = list.export(key);
            out.extend(words.chunks(FINGERPRINTS_PER_SERIES).map(|words| Series {
                key,
                counter: CounterKind::Charges(list.algorithm),
                writer: WriterId::new(BASELINE_WRITER),
                version: 0,
                clock: now.as_nanos(),
                body: Body::Counts {
                    seen: 1,
                    latest: epoch,
                    words: words.into(),
                },
            }));
        }
    }
}

/// Adds the fingerprints of a series that [`export`] made.
pub(super) fn merge(shard: &mut Shard, now: Nanos, series: &Series) -> MergeOutcome {
    let (CounterKind::Charges(algorithm), Body::Counts { latest, words, .. }) =
        (series.counter, &series.body)
    else {
        return MergeOutcome::Refused;
    };
    let age = Nanos::new(series.clock).saturating_sub(*latest);
    let import = |list: &mut Fingerprints| list.import(now, series.key, age, words);
    match edit_list(shard, now, algorithm, import) {
        true => MergeOutcome::Taken,
        false => MergeOutcome::Known,
    }
}

pub(super) fn remove_slots(shard: &mut Shard, slots: SlotMask) {
    edit(shard, Nanos::ZERO, |lists| {
        lists.iter_mut().for_each(|list| list.remove_slots(slots));
    });
}

fn memory(shard: &Shard) -> ReceiptMemory {
    let budget = &shard.budget;
    let packed_bytes = budget.receipts.packed_bytes.load(Relaxed);
    let free = budget.max_bytes().saturating_sub(budget.used());
    ReceiptMemory {
        bytes: packed_bytes.saturating_add(budget.accounts.receipt_cell_bytes()),
        max_bytes: (budget.max_bytes() / BUDGET_DIVISOR).min(free.saturating_add(MAX_EXTRA_BYTES)),
        forgotten: budget.receipts.forgotten.load(Relaxed),
    }
}

fn edit_list<T>(
    shard: &mut Shard,
    now: Nanos,
    algorithm: Algorithm,
    change: impl FnOnce(&mut Fingerprints) -> T,
) -> T {
    edit(shard, now, |lists| {
        match lists.iter_mut().find(|list| list.algorithm == algorithm) {
            Some(list) => change(list),
            None => change(lists.push_mut(Fingerprints::new(now, algorithm))),
        }
    })
}

/// Drops a shard's expired fingerprints, runs `change` on the others, and records their new size.
fn edit<T>(shard: &mut Shard, now: Nanos, change: impl FnOnce(&mut Vec<Fingerprints>) -> T) -> T {
    let bytes = |lists: &[Fingerprints]| lists.iter().map(Fingerprints::bytes).sum::<usize>();
    let lists = &mut shard.used_receipts;
    let before = bytes(lists);
    lists.iter_mut().for_each(|list| list.expire(now));
    let result = change(lists);
    lists.retain(|list| !list.is_empty());
    lists.shrink_to_fit();
    // Adding the wrapped difference subtracts if the lists have shrunk.
    let growth = bytes(lists).wrapping_sub(before);
    let receipts = &shard.budget.receipts;
    receipts.packed_bytes.fetch_add(growth, Relaxed);
    result
}

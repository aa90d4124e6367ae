//! Adds up log entries from several nodes, and cancels refunds against their charges.
//!
//! An entry is a charge of a sliding log, or a permit of a concurrency limit. If one node refunds another node's
//! entry, it records a negative entry, which must cancel the original when the two meet:
//!
//! - Permits have unique numbers, so they match exactly.
//! - Charges have only their instant. An instant from another node is converted to the local clock, with an error that
//!   depends on the network delay. So +5 at 1,000 ms may meet its refund as -5 at 1,003 ms. A refund without an exact
//!   match lowers the nearest older charges, then the nearest newer ones, within [`REFUND_TOLERANCE`].
//!
//! Invariant: an unmatched refund is kept, and counts as zero, until its charge arrives.

use smallvec::SmallVec;

use crate::{
    algorithm::log::entries_of,
    series::SeriesRef,
    units::{Nanos, Window},
};

/// How far apart a refund and its charge may be dated: the assumed maximum difference between two network delays.
const REFUND_TOLERANCE: Nanos = Nanos::from_millis(250);
/// How many entries on each side of a refund are searched for its charge.
const MAX_SEARCH: usize = 64;

/// What a log's entries are, and how long they count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Charges(Window),
    Permits(Window),
}

impl EntryKind {
    pub(super) const fn lifetime(self) -> Nanos {
        let (Self::Charges(window) | Self::Permits(window)) = self;
        window.span()
    }

    pub(super) const fn matches_by_instant(self) -> bool {
        matches!(self, Self::Charges(_))
    }
}

/// An entry on the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LocalEntry {
    pub(super) instant: u64,
    /// The permit's number, or zero for a charge.
    pub(super) number: u64,
    /// Negative for the refund of a charge or the release of a permit.
    pub(super) cost: i64,
    /// Whether a clock conversion may have shifted the instant, so that a refund may cancel nearby charges.
    pub(super) is_approximate: bool,
}

pub(super) type Entries = SmallVec<[LocalEntry; 4]>;

/// The entries of one node's log on the local clock, none dated later than `now`.
pub(super) fn to_local(
    kind: EntryKind,
    source: SeriesRef<'_>,
    now: Nanos,
) -> impl Iterator<Item = LocalEntry> {
    entries_of(source.words).map(move |entry| LocalEntry {
        instant: source.local_time(entry.instant, now),
        number: match kind {
            EntryKind::Charges(_) => 0,
            EntryKind::Permits(_) => entry.number,
        },
        cost: entry.cost.cast_signed(),
        is_approximate: source.clock_offset != 0,
    })
}

/// Cancels exact matches, then nearby ones. The result is sorted by time.
pub(super) fn net(kind: EntryKind, entries: Entries) -> Entries {
    let mut entries = net_exact(entries);
    if kind.matches_by_instant() {
        cancel_nearby(&mut entries);
    }
    entries
}

/// Adds up the entries of the same permit or instant, drops those that cancel out, and sorts the rest by time.
pub(super) fn net_exact(mut entries: Entries) -> Entries {
    entries.sort_unstable_by_key(|entry| (entry.number, entry.instant));
    entries.dedup_by(|entry, sum| {
        let is_permit = entry.number != 0;
        if entry.number != sum.number || (!is_permit && entry.instant != sum.instant) {
            return false;
        }
        // The sum takes the later instant, except that a release must not extend its permit's life.
        let releases_permit = entry.cost <= 0 && sum.cost >= 0;
        if !releases_permit {
            sum.instant = entry.instant;
        }
        sum.cost = sum.cost.saturating_add(entry.cost);
        sum.is_approximate |= entry.is_approximate;
        true
    });
    entries.retain(|entry| entry.cost != 0);
    entries.sort_unstable_by_key(|entry| (entry.instant, entry.number));
    entries
}

/// Cancels approximately dated refunds against nearby charges, oldest refund first.
fn cancel_nearby(entries: &mut Entries) {
    for at in 0..entries.len() {
        let (older, [refund, newer @ ..]) = entries.split_at_mut(at) else {
            break;
        };
        if refund.cost > 0 || !refund.is_approximate {
            continue;
        }
        let older = older.iter_mut().rev().take(MAX_SEARCH);
        for charge in older.chain(newer.iter_mut().take(MAX_SEARCH)) {
            let distance = Nanos::new(charge.instant.abs_diff(refund.instant));
            if charge.cost > 0 && distance <= REFUND_TOLERANCE {
                let cancelled = charge.cost.min(refund.cost.saturating_neg());
                charge.cost = charge.cost.saturating_sub(cancelled);
                refund.cost = refund.cost.saturating_add(cancelled);
            }
        }
    }
    entries.retain(|entry| entry.cost != 0);
}

pub(super) fn drop_expired(kind: EntryKind, now: Nanos, entries: &mut Entries) {
    entries.retain(|entry| now.saturating_sub(Nanos::new(entry.instant)) < kind.lifetime());
}

/// Cuts the list to `max_entries`: drops the oldest refunds, then merges the oldest charges into one. Dropping a refund
/// is an exception to the invariant, but it can only make the count too high.
pub(super) fn truncate(entries: &mut Entries, max_entries: usize) {
    let mut surplus = entries.len().saturating_sub(max_entries);
    entries.retain(|entry| {
        let is_dropped = surplus > 0 && entry.cost < 0;
        surplus = surplus.saturating_sub(usize::from(is_dropped));
        !is_dropped
    });
    let removed = entries.drain(..surplus.min(entries.len()));
    let removed_cost = removed.fold(0_i64, |sum, entry| sum.saturating_add(entry.cost));
    if let Some(oldest) = entries.first_mut() {
        oldest.cost = oldest.cost.saturating_add(removed_cost);
    }
}

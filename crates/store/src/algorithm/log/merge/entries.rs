//! Adds and subtracts the log entries of several nodes, and cancels refunds against their charges.
//!
//! An entry is a charge of a sliding log, or a permit of a concurrency limit. Each node dates its entries by its own
//! clock. After a key has moved, its new node may refund a charge, or release a permit, that the old node made. It
//! records that *refund* as a negative entry, which must cancel the original when the two meet.
//!
//! Permits have unique ids, so they match exactly. Charges have only their instant. An instant from another node is
//! converted to the local clock on each delivery, with an error that depends on the network delay. Two rules make up
//! for that:
//!
//! 1. If a new delivery shifts a charge from 1,000 ms to 1,040 ms, this node's refund of it moves to 1,040 ms too.
//! 2. A refund that finds no charge at its own instant may be *approximate*: +5 at 1,000 ms can meet its refund as -5
//!    at 1,003 ms. It then lowers the nearest older charges, then the nearest newer ones, within [`REFUND_TOLERANCE`].
//!
//! Invariant: an unmatched refund is kept until its charge arrives, or until it expires as that charge would.

use std::num::NonZeroU64;

use smallvec::SmallVec;
use tollgate_limit::{
    Nanos, Window,
    series::{SeriesRef, SeriesUpdate},
};

use crate::algorithm::log::ring::{Entry, Ring};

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

    const fn matches_by_instant(self) -> bool {
        matches!(self, Self::Charges(_))
    }
}

/// Entries of any nodes, all on the local clock.
///
/// [`Self::sum_of`], [`Self::add`] and [`Self::subtract`] leave the list sorted by time. [`Self::read`] and
/// [`Self::realign_refunds`] do not, so their result must go through an addition or a subtraction next.
#[derive(Debug)]
pub(super) struct Entries {
    kind: EntryKind,
    list: SmallVec<MergeEntry, 4>,
}

impl Entries {
    /// The entries of all `series`, none dated later than `now`. Nothing is cancelled yet.
    pub(super) fn read<'a>(
        kind: EntryKind,
        series: impl Iterator<Item = SeriesRef<'a>>,
        now: Nanos,
    ) -> Self {
        let mut list = SmallVec::new();
        for source in series {
            list.extend(Ring::new(source.words).entries().map(|entry| MergeEntry {
                instant: source.local_time(entry.instant, now),
                permit_id: match kind {
                    EntryKind::Charges(_) => None,
                    EntryKind::Permits(_) => entry.permit_id,
                },
                cost: entry.cost,
                is_approximate: !source.is_on_local_clock(),
            }));
        }
        Self { kind, list }
    }

    /// The sum of `series`. Expired entries are kept, because a refund may still match them.
    pub(super) fn sum_of<'a>(
        kind: EntryKind,
        series: impl Iterator<Item = SeriesRef<'a>>,
        now: Nanos,
    ) -> Self {
        let mut entries = Self::read(kind, series, now);
        entries.cancel_refunds();
        entries
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Entry> {
        self.list.iter().map(|entry| Entry {
            instant: entry.instant,
            cost: entry.cost,
            permit_id: entry.permit_id,
        })
    }

    pub(super) fn newest_instant(&self) -> Option<Nanos> {
        self.list.last().map(|entry| entry.instant)
    }

    pub(super) fn add(&mut self, other: Self) {
        self.list.extend(other.list);
        self.cancel_refunds();
    }

    /// Subtracts the same version of a series that was added before, so the instants match exactly.
    pub(super) fn subtract(&mut self, other: Self) {
        let negated = other.list.into_iter().map(|entry| MergeEntry {
            cost: entry.cost.saturating_neg(),
            is_approximate: false,
            ..entry
        });
        self.list.extend(negated);
        self.add_up_exact_matches();
    }

    pub(super) fn drop_expired(&mut self, now: Nanos) {
        let lifetime = self.kind.lifetime();
        self.list
            .retain(|entry| now.saturating_sub(entry.instant) < lifetime);
    }

    /// Prepares this node's own entries for being added to the other nodes' series after `update`, in which the charges
    /// that it has refunded may have other instants. The list must be sorted.
    pub(super) fn realign_refunds(&mut self, update: SeriesUpdate<'_>, now: Nanos) {
        // Rule 1 applies if the update replaces one version of a series with another.
        if let (Some(old), Some(new)) = (update.old, update.new) {
            self.move_refunds_with_charges(old, new, now);
        }
        // Rule 2 covers any other shift. It is needed only if some instants are converted.
        let converts_instants = update.after().any(|series| !series.is_on_local_clock());
        if converts_instants {
            for refund in self.list.iter_mut().filter(|entry| entry.is_refund()) {
                refund.is_approximate = true;
            }
        }
    }

    /// Moves this node's refunds from their charges' instants in `old` to those in `new`. Left behind, a refund could
    /// cancel a different charge, or none.
    fn move_refunds_with_charges(&mut self, old: SeriesRef<'_>, new: SeriesRef<'_>, now: Nanos) {
        // Permits match by id, wherever they are. With an equal clock offset, no charge has shifted.
        if !self.kind.matches_by_instant() || old.clock_offset == new.clock_offset {
            return;
        }
        let mut new_charges: SmallVec<Entry, 4> = Ring::new(new.words).entries().collect();
        new_charges.sort_unstable_by_key(|charge| charge.instant);
        let mut moved: SmallVec<MergeEntry, 4> = SmallVec::new();
        for old_charge in Ring::new(old.words).entries() {
            // On the clock of the node that made it, the charge has the same instant in both versions.
            let remote_instant = old_charge.instant;
            let Some(new_charge) = find_charge(&new_charges, remote_instant) else {
                continue;
            };
            let Some(refund) = self.entry_at(old.local_time(remote_instant, now)) else {
                continue;
            };
            // Move no more than the charge has in both versions, and no more than was refunded. Nothing moves if the
            // remote entry is itself a refund, or if the local entry is a charge.
            let charged_in_both = old_charge.cost.min(new_charge.cost);
            let refunded = refund.cost.saturating_neg();
            let units = charged_in_both.min(refunded).max(0);
            refund.cost = refund.cost.saturating_add(units);
            // The moved refund has exactly the instant of its charge in `new`.
            moved.push(MergeEntry {
                instant: new.local_time(remote_instant, now),
                permit_id: None,
                cost: units.saturating_neg(),
                is_approximate: false,
            });
        }
        self.list.extend(moved);
    }

    /// Cuts the list to `max_entries`: drops the oldest refunds, then adds the oldest charges to the first entry that
    /// stays. Dropping a refund is an exception to the invariant, but it can only make the count too high.
    pub(super) fn shrink_to(&mut self, max_entries: usize) {
        let mut surplus = self.len().saturating_sub(max_entries);
        self.list.retain(|entry| {
            let is_dropped = surplus > 0 && entry.is_refund();
            if is_dropped {
                surplus = surplus.saturating_sub(1);
            }
            !is_dropped
        });
        let removed = self.list.drain(..surplus.min(self.len()));
        let removed_cost = removed.fold(0_i64, |sum, entry| sum.saturating_add(entry.cost));
        if let Some(oldest) = self.list.first_mut() {
            oldest.cost = oldest.cost.saturating_add(removed_cost);
        }
    }

    /// The entry with exactly this instant. The list must be sorted.
    fn entry_at(&mut self, instant: Nanos) -> Option<&mut MergeEntry> {
        let found = self.list.binary_search_by_key(&instant, |it| it.instant);
        self.list.get_mut(found.ok()?)
    }

    fn cancel_refunds(&mut self) {
        self.add_up_exact_matches();
        if self.kind.matches_by_instant() {
            self.cancel_nearby_charges();
        }
    }

    /// Adds up the entries of the same permit or instant, drops those that cancel out, and sorts the rest by time.
    fn add_up_exact_matches(&mut self) {
        let list = &mut self.list;
        list.sort_unstable_by_key(|entry| (entry.permit_id, entry.instant));
        list.dedup_by(|next, kept| {
            let is_match = kept.matches_exactly(next);
            if is_match {
                kept.absorb(next);
            }
            is_match
        });
        list.retain(|entry| entry.cost != 0);
        list.sort_unstable_by_key(|entry| (entry.instant, entry.permit_id));
    }

    /// Cancels approximate refunds against nearby charges, oldest refund first.
    fn cancel_nearby_charges(&mut self) {
        for index in 0..self.len() {
            let (older, [entry, newer @ ..]) = self.list.split_at_mut(index) else {
                break;
            };
            if entry.is_refund() && entry.is_approximate {
                let nearest_older = older.iter_mut().rev().take(MAX_SEARCH);
                let nearest_newer = newer.iter_mut().take(MAX_SEARCH);
                for neighbour in nearest_older.chain(nearest_newer) {
                    cancel_if_near(entry, neighbour);
                }
            }
        }
        self.list.retain(|entry| entry.cost != 0);
    }
}

/// An [`Entry`] of any node, converted to the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MergeEntry {
    instant: Nanos,
    permit_id: Option<NonZeroU64>,
    /// Negative for the refund of a charge or the release of a permit.
    cost: i64,
    /// Whether a clock conversion may have shifted the instant, so that a refund may cancel nearby charges.
    is_approximate: bool,
}

impl MergeEntry {
    const fn is_charge(&self) -> bool {
        self.cost > 0
    }

    const fn is_refund(&self) -> bool {
        self.cost < 0
    }

    fn matches_exactly(&self, other: &Self) -> bool {
        let is_permit = self.permit_id.is_some();
        self.permit_id == other.permit_id && (is_permit || self.instant == other.instant)
    }

    /// Adds a matching entry, which is dated no earlier than this one.
    const fn absorb(&mut self, later: &Self) {
        // Only a permit's entries can differ in their instants. The later instant is the safe one, because the permit
        // then counts for longer. But a release must not extend the permit's life.
        let later_releases_this = self.cost >= 0 && later.cost <= 0;
        if !later_releases_this {
            self.instant = later.instant;
        }
        self.cost = self.cost.saturating_add(later.cost);
        self.is_approximate |= later.is_approximate;
    }
}

fn cancel_if_near(refund: &mut MergeEntry, neighbour: &mut MergeEntry) {
    let distance = u64::abs_diff(neighbour.instant.as_nanos(), refund.instant.as_nanos());
    if neighbour.is_charge() && Nanos::new(distance) <= REFUND_TOLERANCE {
        let cancelled = neighbour.cost.min(refund.cost.saturating_neg());
        neighbour.cost = neighbour.cost.saturating_sub(cancelled);
        refund.cost = refund.cost.saturating_add(cancelled);
    }
}

fn find_charge(sorted: &[Entry], instant: Nanos) -> Option<&Entry> {
    let found = sorted.binary_search_by_key(&instant, |it| it.instant);
    sorted.get(found.ok()?)
}

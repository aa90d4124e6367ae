//! Merges the levels (used capacity) that several writers report for one bucket.
//!
//! A *writer* is a node that charges the bucket. Its *estimate* is its level, and each writer's running totals of
//! charges and refunds that this level includes. Levels overlap, so they cannot be summed. Instead each is corrected by
//! what it has not seen, which gives an upper bound, and the smallest bound is the result. For example, if A reports 10
//! and B reports 13, of which A has not seen 3, the result is 13, not 23.
//!
//! Invariants: a charge that an estimate has not seen is added to it once, however many other estimates
//! report it. If a writer's counter was dropped and recreated, the later totals supersede the earlier ones.

use smallvec::SmallVec;

use super::{BucketState, TOTALS_WORDS, parts_per_unit};
use crate::{
    algorithm::bucket::{REFUND_SCALE, WORDS},
    series::SeriesRef,
    units::{Nanos, Window},
};

/// One writer's running totals of charges and refunds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriterTotals {
    pub(super) writer: u64,
    /// When the totals started. A later time means that the counter was recreated.
    pub(super) started_at: u64,
    /// In units.
    pub(super) charged: u64,
    /// In `1 / REFUND_SCALE` of a unit.
    pub(super) refunded: u64,
}

/// Charges and refunds that a level has not seen, in the units of [`WriterTotals`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Unseen {
    pub(super) charged: u64,
    pub(super) refunded: u64,
}

impl Unseen {
    pub(super) const fn plus(self, other: Self) -> Self {
        Self {
            charged: self.charged.saturating_add(other.charged),
            refunded: self.refunded.saturating_add(other.refunded),
        }
    }
}

impl WriterTotals {
    pub(super) fn of(words: &[u64]) -> Option<Self> {
        let [writer, started_at, charged, refunded] = *words else {
            return None;
        };
        Some(Self {
            writer,
            started_at,
            charged,
            refunded,
        })
    }

    pub(super) const fn words(self) -> [u64; 4] {
        [self.writer, self.started_at, self.charged, self.refunded]
    }

    /// The charges and refunds since `old`, an earlier state of the same writer.
    fn growth_since(self, old: Self) -> Unseen {
        match self.started_at.cmp(&old.started_at) {
            std::cmp::Ordering::Less => Unseen::default(),
            std::cmp::Ordering::Equal => Unseen {
                charged: growth(self.charged, old.charged),
                refunded: growth(self.refunded, old.refunded),
            },
            std::cmp::Ordering::Greater => self.as_unseen(),
        }
    }

    /// What a level lacks if it has never seen this writer. Refunds are left out: their charges may have drained.
    const fn as_unseen(self) -> Unseen {
        Unseen {
            charged: self.charged,
            refunded: 0,
        }
    }
}

/// The growth of a wrapping total; zero if `new` is the older value.
fn growth(new: u64, old: u64) -> u64 {
    new.wrapping_sub(old).cast_signed().max(0).unsigned_abs()
}

/// The totals that a level includes, one for each writer.
#[derive(Clone, Debug, Default)]
pub(super) struct Included(SmallVec<[WriterTotals; 4]>);

impl Included {
    pub(super) fn of(own: WriterTotals, others: &[WriterTotals]) -> Self {
        let mut included = Self::default();
        for totals in others.iter().chain([&own]) {
            included.include(*totals);
        }
        included
    }

    /// In order of first inclusion.
    pub(super) fn all(&self) -> &[WriterTotals] {
        &self.0
    }

    /// Includes a writer's totals and returns the part that was not included before.
    pub(super) fn include(&mut self, totals: WriterTotals) -> Unseen {
        let Some(included) = self.0.iter_mut().find(|it| it.writer == totals.writer) else {
            self.0.push(totals);
            return totals.as_unseen();
        };
        let unseen = totals.growth_since(*included);
        if unseen != Unseen::default() || totals.started_at > included.started_at {
            *included = totals;
        }
        unseen
    }
}

/// One writer's level, in [`parts_per_unit`] parts to a unit, with the totals that it includes.
#[derive(Clone, Debug)]
pub(super) struct Estimate {
    pub(super) level: u128,
    pub(super) own: WriterTotals,
    pub(super) others: SmallVec<[WriterTotals; 2]>,
}

impl Estimate {
    /// The estimate of `source` at `now`, drained at no more than `max_limit`.
    pub(super) fn of(source: SeriesRef<'_>, now: Nanos, max_limit: u64) -> Self {
        let bucket = BucketState::at(source, now, max_limit);
        let totals = source.words.get(WORDS..).unwrap_or_default();
        Self {
            level: bucket.level,
            own: bucket.totals_of(source.writer),
            others: totals
                .chunks_exact(TOTALS_WORDS)
                .filter_map(WriterTotals::of)
                .collect(),
        }
    }
}

/// The estimates of one bucket, and the writers whose replicated counts were reset or compacted (`tombstoned`).
pub(super) struct Estimates<'a> {
    fullest_first: SmallVec<[Estimate; 2]>,
    tombstoned: &'a [u64],
    window: Window,
}

impl<'a> Estimates<'a> {
    pub(super) fn new(
        window: Window,
        mut estimates: SmallVec<[Estimate; 2]>,
        tombstoned: &'a [u64],
    ) -> Self {
        estimates.sort_by_key(|estimate| (std::cmp::Reverse(estimate.level), estimate.own.writer));
        Self {
            fullest_first: estimates,
            tombstoned,
            window,
        }
    }

    /// The charged units, drained or not, that `included` lacks.
    pub(super) fn unseen_units(&self, mut included: Included) -> u64 {
        let all = self
            .fullest_first
            .iter()
            .map(|estimate| self.include(&mut included, estimate));
        all.fold(0, |sum, unseen| sum.saturating_add(unseen.charged))
    }

    /// Adds an estimate's totals to `included` and returns the part that was new.
    fn include(&self, included: &mut Included, estimate: &Estimate) -> Unseen {
        let mut unseen = included.include(estimate.own);
        // A third writer's copy of a tombstoned writer's totals may predate the tombstone, so it is ignored.
        let others = estimate.others.iter();
        for other in others.filter(|it| !self.tombstoned.contains(&it.writer)) {
            unseen = unseen.plus(included.include(*other));
        }
        unseen
    }

    /// An upper bound on the true level: `level` plus the charges and minus the refunds that `included` lacks.
    pub(super) fn bound(&self, level: u128, mut included: Included) -> u128 {
        let unit = parts_per_unit(self.window);
        let (mut charged, mut refunded, mut undrained) = (0_u128, 0_u128, 0_u128);
        for estimate in &self.fullest_first {
            let unseen = self.include(&mut included, estimate);
            let unseen_parts = unit.saturating_mul(u128::from(unseen.charged));
            charged = charged.saturating_add(unseen_parts);
            refunded = refunded.saturating_add(unit.saturating_mul(u128::from(unseen.refunded)));
            // The part of these charges that may not have drained: at most the level of the estimate that reports them.
            undrained = undrained.saturating_add(unseen_parts.min(estimate.level));
        }
        let refunded = refunded.checked_div(u128::from(REFUND_SCALE)).unwrap_or(0);
        let net = level.saturating_add(charged).saturating_sub(refunded);
        // Refunds cannot take it below `undrained`, which estimates still hold. Charges beyond that part have drained.
        net.max(undrained).min(level.saturating_add(undrained))
    }

    fn bound_of(&self, estimate: &Estimate) -> u128 {
        self.bound(estimate.level, Included::of(estimate.own, &estimate.others))
    }

    /// The merged level: the smallest of the estimates' upper bounds.
    pub(super) fn total(&self) -> u128 {
        let estimates = self.fullest_first.iter();
        let least = estimates.map(|estimate| self.bound_of(estimate)).min();
        if self.tombstoned.is_empty() {
            return least.unwrap_or(0);
        }
        // A level may still contain deleted charges, so cap it at a bound that is built from live writers only.
        let charged = self.bound(0, Included::default());
        least.map_or(charged, |least| least.min(charged))
    }
}

//! Tracks which charges and refunds a bucket's *level* (its used capacity) includes, in the manner of a version vector.
//!
//! Each *writer* (a node that charges the bucket) keeps running totals of its own charges and refunds, which only grow.
//! A level comes with the totals of every writer that contributed to it. If a level includes writer B up to 7 charged
//! units, and B now reports 10, the level is *missing* 3 units. Once those are included, a second report of 10 adds 0.

use std::cmp::Ordering;

use smallvec::SmallVec;

/// One writer's running totals. They wrap on overflow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriterTotals {
    pub(super) writer: u64,
    /// When the totals started from zero. They start again if the writer drops its counter and later recreates it.
    pub(super) started_at: u64,
    /// In units.
    pub(super) charged: u64,
    /// In `1 / REFUND_SCALE` of a unit.
    pub(super) refunded: u64,
}

impl WriterTotals {
    /// The encoded length, in `u64` words.
    pub(super) const WORDS: usize = 4;

    pub(super) const fn decode([writer, started_at, charged, refunded]: [u64; 4]) -> Self {
        Self {
            writer,
            started_at,
            charged,
            refunded,
        }
    }

    pub(super) const fn encode(self) -> [u64; 4] {
        [self.writer, self.started_at, self.charged, self.refunded]
    }
}

/// Charges and refunds that a level does not include, in the units of [`WriterTotals`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Missing {
    pub(super) charged: u64,
    pub(super) refunded: u64,
}

/// The totals that a level includes, one for each writer, in order of first inclusion.
#[derive(Clone, Debug, Default)]
pub(super) struct IncludedTotals(SmallVec<[WriterTotals; 4]>);

impl IncludedTotals {
    pub(super) fn iter(&self) -> impl Iterator<Item = WriterTotals> {
        self.0.iter().copied()
    }

    /// Includes each of the `reported` totals, and returns the sum of what was missing.
    pub(super) fn include_missing(
        &mut self,
        reported: impl Iterator<Item = WriterTotals>,
    ) -> Missing {
        let missing = reported.map(|totals| self.include(totals));
        missing.fold(Missing::default(), |sum, missing| Missing {
            charged: sum.charged.saturating_add(missing.charged),
            refunded: sum.refunded.saturating_add(missing.refunded),
        })
    }

    fn include(&mut self, reported: WriterTotals) -> Missing {
        // Of totals that are entirely new, only the charges count. Subtracting the refunds could under-count, because
        // the charges that they cancel may have drained already.
        let all_charges = Missing {
            charged: reported.charged,
            refunded: 0,
        };
        let Some(included) = self.0.iter_mut().find(|it| it.writer == reported.writer) else {
            self.0.push(reported);
            return all_charges;
        };
        let missing = match reported.started_at.cmp(&included.started_at) {
            // The report is of a counter that the writer has since dropped.
            Ordering::Less => return Missing::default(),
            Ordering::Equal => Missing {
                charged: growth(reported.charged, included.charged),
                refunded: growth(reported.refunded, included.refunded),
            },
            Ordering::Greater => all_charges,
        };
        if missing != Missing::default() || reported.started_at > included.started_at {
            *included = reported;
        }
        missing
    }
}

/// The growth of a wrapping total; zero if `new` is the older value.
fn growth(new: u64, old: u64) -> u64 {
    new.wrapping_sub(old).cast_signed().max(0).unsigned_abs()
}

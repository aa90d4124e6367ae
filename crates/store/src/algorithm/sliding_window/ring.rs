//! Changes the counts of a sliding window together with their hints.

use tollgate_limit::{Nanos, SlidingWindow};

use super::hints::{Hint, HintedUnits, Hints};
use crate::algorithm::grid::{Cursor, Grid, units_at};

pub(super) fn grid_of(params: &SlidingWindow) -> Grid {
    Grid::new(params.window.span(), params.slices)
}

/// Splits a window's words into its counts and its hints.
#[inline]
pub(super) fn read(grid: Grid, words: &[u64]) -> (&[u64], Hints<&[u64]>) {
    let (counts, hints) = words.split_at(counts_in(grid, words));
    (counts, Hints::new(grid, hints))
}

fn counts_in(grid: Grid, words: &[u64]) -> usize {
    let slices = usize::try_from(grid.slices_per_window).unwrap_or(usize::MAX);
    slices.saturating_add(1).min(words.len())
}

/// A window's words, borrowed for writing.
pub(super) struct Ring<'a> {
    pub(super) counts: &'a mut [u64],
    pub(super) hints: Hints<&'a mut [u64]>,
}

impl<'a> Ring<'a> {
    #[inline]
    pub(super) fn new(grid: Grid, words: &'a mut [u64]) -> Self {
        let (counts, hints) = words.split_at_mut(counts_in(grid, words));
        Self {
            counts,
            hints: Hints::new(grid, hints),
        }
    }

    /// `None` if the slice was never charged.
    #[inline]
    pub(super) fn slice(&self, slice: u64) -> Option<HintedUnits> {
        let units = units_at(self.counts, slice);
        let hint = self.hints.of(slice, units)?;
        Some(HintedUnits { units, hint })
    }

    /// Clears the slices that began since the last charge. Returns the cursor of the advanced ring.
    #[inline]
    pub(super) fn advance(&mut self, cursor: Cursor) -> Cursor {
        self.hints.advance(cursor);
        cursor.advance(self.counts)
    }

    /// Adds `units` to the current slice of a ring that was last charged at `updated_at`. Returns the new cursor.
    #[inline]
    pub(super) fn charge(
        &mut self,
        cursor: Cursor,
        updated_at: Nanos,
        limit: u64,
        units: u64,
    ) -> Cursor {
        let grid = cursor.grid;
        let offset = grid.offset_in(cursor.current_slice, cursor.clamped_now);
        // `updated_at` has ended the oldest slice a little before its rounded hint does. That must outlast the charge.
        let newest = cursor.last_charged_slice;
        if newest.saturating_add(grid.slices_per_window) == cursor.current_slice
            && grid.offset_in(newest, updated_at) <= offset
            && let Some(HintedUnits { hint, .. }) = self.slice(newest)
        {
            let ended = Hint { last: 0, ..hint };
            self.hints.set(newest, Some(ended.flattened()));
        }

        let cursor = self.advance(cursor);
        self.hints.adopt_limit(limit);
        let mut sum = HintedUnits {
            units,
            hint: Hint::at(offset),
        };
        if let Some(earlier) = self.slice(cursor.current_slice) {
            sum = earlier.join(sum, self.hints.rate());
        }
        self.hints.set(cursor.current_slice, Some(sum.hint));
        cursor.charge(self.counts, units)
    }

    /// Refunds up to `units` from `slice`, if it is live. Returns the units taken.
    pub(super) fn refund(&mut self, cursor: Cursor, slice: u64, units: u64) -> u64 {
        let taken = cursor.take_from_slice(self.counts, slice, units);
        if taken > 0 {
            self.record_refund(slice, taken);
        }
        taken
    }

    /// Corrects the hint of a slice whose count has fallen by a refund.
    pub(super) fn record_refund(&mut self, slice: u64, units: u64) {
        let rate = self.hints.rate();
        let hint = self.slice(slice).map(|rest| rest.hint);
        let hint = hint.map(|hint| hint.without(units, rate).with_refund());
        self.hints.set(slice, hint);
    }
}

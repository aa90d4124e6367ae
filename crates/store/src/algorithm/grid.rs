//! Counts units per *slice* of time, in a ring. The sliding window and a bucket's history are built on this.
//!
//! A [`Grid`] cuts a window into slices of equal width, numbered from the clock's origin. A ring has one count for each
//! slice of the window, and one for the slice in progress. Slice `n` uses the count at index `n mod length`.
//!
//! For example, a 60 s window has six slices and a ring of seven counts. At 93 s the current slice is 9, and the oldest
//! is 3. The ring is only cleared when it is charged. If that was last done in slice 7, the counts of slices 8 and 9
//! still hold those of the expired slices 1 and 2. A [`Cursor`] holds the current slice and the last charged
//! slice, and so knows which counts are live.
//!
//! A count is an `i64` in a `u64` word. It is negative if another node's refund was replicated before its charge.

use std::num::NonZeroU64;

use tollgate_limit::Nanos;

use super::{to_u64, units_in};

/// How a window is cut into slices.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grid {
    /// The length of a slice, in nanoseconds.
    pub(super) width: NonZeroU64,
    pub(super) slices_per_window: u64,
}

impl Grid {
    pub(super) fn new(window: Nanos, slices_per_window: u8) -> Self {
        let slices_per_window = u64::from(slices_per_window);
        let width = window.as_nanos().div_ceil(slices_per_window.max(1));
        Self {
            width: NonZeroU64::new(width).unwrap_or(NonZeroU64::MIN),
            slices_per_window,
        }
    }

    pub(super) fn slice_at(self, time: Nanos) -> u64 {
        time.as_nanos() / self.width
    }

    pub(super) const fn start_of(self, slice: u64) -> Nanos {
        Nanos::new(slice.saturating_mul(self.width.get()))
    }

    /// The nanoseconds from the start of `slice` to `time`; zero if `time` is earlier.
    pub(super) const fn offset_in(self, slice: u64, time: Nanos) -> u64 {
        time.saturating_sub(self.start_of(slice)).as_nanos()
    }

    /// When `slice` has wholly left the window.
    pub(super) const fn expiry_of(self, slice: u64) -> Nanos {
        let last_slice_with_it = slice.saturating_add(self.slices_per_window);
        self.start_of(last_slice_with_it.saturating_add(1))
    }

    /// The cursor at `now` of a ring that was last charged at `updated_at`.
    pub(super) fn cursor(self, updated_at: Nanos, now: Nanos) -> Cursor {
        let clamped_now = now.max(updated_at);
        let current_slice = self.slice_at(clamped_now);
        // Most charges fall in the same slice as the previous one, which saves a division.
        let last_charged_slice = if updated_at >= self.start_of(current_slice) {
            current_slice
        } else {
            self.slice_at(updated_at)
        };
        Cursor {
            grid: self,
            now,
            clamped_now,
            current_slice,
            last_charged_slice,
        }
    }
}

/// The current time and a ring's last charge, located on the grid.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    pub(super) grid: Grid,
    pub(super) now: Nanos,
    /// `now`, or the time of the last charge if the clock has gone back since. A new charge is dated to this time.
    pub(super) clamped_now: Nanos,
    /// The slice of `clamped_now`, so never before `last_charged_slice`.
    pub(super) current_slice: u64,
    pub(super) last_charged_slice: u64,
}

impl Cursor {
    /// The slice in which the window begins.
    pub(super) const fn oldest_slice(self) -> u64 {
        self.current_slice
            .saturating_sub(self.grid.slices_per_window)
    }

    /// The counts from the oldest slice to the last charged one, in two runs because the ring wraps.
    pub(super) fn live_counts(self, ring: &[u64]) -> LiveCounts<'_> {
        let after_newest = index_of(self.last_charged_slice, ring.len()).saturating_add(1);
        let (newer, older) = ring.split_at_checked(after_newest).unwrap_or((ring, &[]));
        // Each slice that has begun since the last charge has expired one count, starting with the oldest.
        let expired = self.current_slice.saturating_sub(self.last_charged_slice);
        let expired = usize::try_from(expired).unwrap_or(usize::MAX);
        let expired_in_newer = expired.saturating_sub(older.len());
        LiveCounts {
            older: older.get(expired..).unwrap_or_default(),
            newer: newer.get(expired_in_newer..).unwrap_or_default(),
        }
    }

    /// Clears the counts of the slices that began since the last charge. Returns the cursor of the advanced ring.
    pub(super) fn advance(self, ring: &mut [u64]) -> Self {
        if self.current_slice.saturating_sub(self.last_charged_slice) >= to_u64(ring.len()) {
            ring.fill(0);
        } else {
            for begun in self.last_charged_slice.saturating_add(1)..=self.current_slice {
                update_count(ring, begun, |_| 0);
            }
        }
        Self {
            last_charged_slice: self.current_slice,
            ..self
        }
    }

    /// Advances the ring and adds `units` to the current slice. Returns the cursor of the charged ring.
    pub(super) fn charge(self, ring: &mut [u64], units: u64) -> Self {
        let advanced = self.advance(ring);
        update_count(ring, self.current_slice, |count| {
            count.saturating_add_unsigned(units)
        });
        advanced
    }

    /// Takes up to `units` from `slice`, if it is live. Returns the units taken.
    pub(super) fn take_from_slice(self, ring: &mut [u64], slice: u64, units: u64) -> u64 {
        if slice < self.oldest_slice() || slice > self.last_charged_slice {
            return 0;
        }
        let taken = units.min(units_at(ring, slice));
        update_count(ring, slice, |count| count.wrapping_sub_unsigned(taken));
        taken
    }

    /// Takes up to `units` from the live slices, beginning with `first_slice`. Returns the units taken.
    pub(super) fn take_oldest_first(self, ring: &mut [u64], first_slice: u64, units: u64) -> u64 {
        let mut remaining = units;
        for slice in first_slice.max(self.oldest_slice())..=self.last_charged_slice {
            remaining = remaining.saturating_sub(self.take_from_slice(ring, slice, remaining));
        }
        units.saturating_sub(remaining)
    }
}

/// The counts that are still in the window. Each run is in order of time.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveCounts<'a> {
    pub(super) older: &'a [u64],
    pub(super) newer: &'a [u64],
}

pub(super) fn count_at(ring: &[u64], slice: u64) -> i64 {
    let word = ring.get(index_of(slice, ring.len()));
    word.map_or(0, |word| word.cast_signed())
}

/// Like [`count_at`], but zero for a negative count.
pub(super) fn units_at(ring: &[u64], slice: u64) -> u64 {
    units_in(count_at(ring, slice))
}

pub(super) fn update_count(ring: &mut [u64], slice: u64, change: impl FnOnce(i64) -> i64) {
    if let Some(word) = ring.get_mut(index_of(slice, ring.len())) {
        *word = change(word.cast_signed()).cast_unsigned();
    }
}

fn index_of(slice: u64, ring_length: usize) -> usize {
    let length = NonZeroU64::new(to_u64(ring_length)).unwrap_or(NonZeroU64::MIN);
    usize::try_from(slice % length).unwrap_or(0)
}

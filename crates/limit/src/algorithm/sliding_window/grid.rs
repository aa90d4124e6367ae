//! Arithmetic on a sliding window's time slices: their numbers, their ring indices and the weight of the oldest.
//!
//! Time `t` is in slice `t / width`, whose counter is at index `slice mod (slices + 1)`. The oldest slice is only
//! partly inside the window. If weighted, it counts as `ceil(count * (width - t mod width) / width)`. For example,
//! slices are 10 s wide and `t` is 63 s. Then 7 s of the oldest slice remain, so its 20 units count as 14.
//!
//! Invariant: the time is clamped to that of the last charge. So the current slice is never before the
//! slice of the last charge.

use std::num::NonZeroU64;

use crate::{
    rule::{OldestSlice, SlidingWindow},
    units::Nanos,
};

/// The current time and the last charge, located on the grid.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    /// The caller's time, from which waits are measured.
    requested: u64,
    /// The later of `requested` and the time of the last charge.
    effective: u64,
    width: NonZeroU64,
    /// The slice of `effective`.
    pub(super) current: u64,
    /// The slice of the last charge.
    pub(super) last_charged: u64,
}

impl Cursor {
    pub(super) fn new(rule: &SlidingWindow, latest: Nanos, now: Nanos) -> Self {
        let span = rule.window.span().as_nanos();
        let width = span.div_ceil(u64::from(rule.slices).max(1));
        let width = NonZeroU64::new(width).unwrap_or(NonZeroU64::MIN);
        let effective = now.as_nanos().max(latest.as_nanos());
        let slice = effective / width;
        // Most charges fall in the same slice as the previous one, which saves a division.
        let start = slice.saturating_mul(width.get());
        let last_charged = if latest.as_nanos() >= start {
            slice
        } else {
            latest.as_nanos() / width
        };
        Self {
            requested: now.as_nanos(),
            effective,
            width,
            current: slice,
            last_charged,
        }
    }

    pub(super) const fn width(self) -> u64 {
        self.width.get()
    }

    /// Clears the slices that began since the last charge, and adds `units` to the current one.
    pub(super) fn charge(self, counters: &mut [u64], latest: &mut Nanos, units: u64) -> Self {
        let length = counters.len();
        if self.current.saturating_sub(self.last_charged) >= to_u64(length) {
            counters.fill(0);
        } else {
            for skipped in self.last_charged.saturating_add(1)..=self.current {
                if let Some(counter) = counters.get_mut(index_of(skipped, length)) {
                    *counter = 0;
                }
            }
        }
        if let Some(counter) = counters.get_mut(index_of(self.current, length)) {
            let sum = counter.cast_signed().saturating_add_unsigned(units);
            *counter = sum.cast_unsigned();
        }
        *latest = Nanos::new(self.effective);
        Self {
            last_charged: self.current,
            ..self
        }
    }

    /// Moves the ring on to the current slice without adding anything.
    pub(super) fn advance(self, counters: &mut [u64], latest: &mut Nanos) {
        self.charge(counters, latest, 0);
    }

    /// The share of the oldest slice's `count` that is still in the window, rounded up.
    pub(super) fn oldest_share(self, count: u64, oldest: OldestSlice) -> u64 {
        match oldest {
            OldestSlice::Full => count,
            OldestSlice::Weighted if count == 0 => 0,
            OldestSlice::Weighted => {
                let elapsed = self.effective % self.width;
                let remaining = self.width.get().saturating_sub(elapsed);
                scale(count, remaining, self.width, Rounding::Up)
            }
        }
    }

    /// For a retry delay: how far into a slice the weight of the oldest slice's `count` has shrunk to `room` units.
    /// `None` if that does not happen within the slice.
    pub(super) fn time_until_weight_fits(
        self,
        count: u64,
        room: u64,
        oldest: OldestSlice,
    ) -> Option<u64> {
        if count <= room {
            return Some(0);
        }
        match oldest {
            OldestSlice::Full => None,
            // ceil(count · remaining / width) <= room  ⇔  remaining <= floor(room · width / count)
            OldestSlice::Weighted => {
                let count = NonZeroU64::new(count)?;
                let remaining = scale(room, self.width.get(), count, Rounding::Down);
                (remaining > 0).then(|| self.width.get().saturating_sub(remaining))
            }
        }
    }

    /// The time from `requested` to `offset` within `slice`, or to the effective time if that is later.
    pub(super) fn wait_until(self, slice: u64, offset: u64) -> Nanos {
        let start = slice.saturating_mul(self.width.get());
        let instant = start.saturating_add(offset).max(self.effective);
        Nanos::new(instant.saturating_sub(self.requested))
    }
}

/// The counts still in the window, from `current - slices` to `last_charged`, in two runs because the ring wraps.
pub(super) fn live_counts(counters: &[u64], cursor: Cursor) -> [&[u64]; 2] {
    let head = index_of(cursor.last_charged, counters.len());
    let (younger, older) = match counters.split_at_checked(head.saturating_add(1)) {
        Some(runs) => runs,
        None => (counters, [].as_slice()),
    };
    let expired = cursor.current.saturating_sub(cursor.last_charged);
    let expired = usize::try_from(expired).unwrap_or(usize::MAX);
    let expired_younger = expired.saturating_sub(older.len());
    [
        older.get(expired..).unwrap_or_default(),
        younger.get(expired_younger..).unwrap_or_default(),
    ]
}

#[derive(Clone, Copy)]
enum Rounding {
    Up,
    Down,
}

/// `value · numerator / denominator`, exact, at most `u64::MAX`.
fn scale(value: u64, numerator: u64, denominator: NonZeroU64, rounding: Rounding) -> u64 {
    if let Some(product) = value.checked_mul(numerator) {
        return match rounding {
            Rounding::Up => product.div_ceil(denominator.get()),
            Rounding::Down => product / denominator,
        };
    }
    let product = u128::from(value).saturating_mul(u128::from(numerator));
    let denominator = u128::from(denominator.get());
    let scaled = match rounding {
        Rounding::Up => product.div_ceil(denominator),
        Rounding::Down => product.checked_div(denominator).unwrap_or(u128::MAX),
    };
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// A counter's value, or zero if it is negative because a refund was replicated before its charge.
pub(super) const fn units_of(counter: u64) -> u64 {
    if counter.cast_signed() < 0 {
        0
    } else {
        counter
    }
}

pub(super) fn index_of(slice: u64, length: usize) -> usize {
    let length = NonZeroU64::new(to_u64(length)).unwrap_or(NonZeroU64::MIN);
    usize::try_from(slice % length).unwrap_or(0)
}

pub(crate) fn to_u64(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

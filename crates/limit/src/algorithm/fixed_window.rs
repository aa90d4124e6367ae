//! The fixed window: one count that restarts with each window of wall time.
//!
//! The state is three `u64` words: the start and end of the last charge's window, in Unix time, and the count. By
//! design, up to twice the limit can be admitted around a boundary.
//!
//! A counter stays in its window until that ends. This holds even for a window that has not yet begun locally, which a
//! node with a faster clock can replicate here. `store::wall_clock` handles clock corrections.

pub(crate) mod merge;

use crate::{
    algorithm::admission::{self, Usage as _},
    rule::FixedWindow,
    units::{Cost, Nanos},
};

pub(crate) const WORDS: usize = 3;

/// A fixed window's usage at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FixedUsage {
    /// The current window, in Unix time.
    start: Nanos,
    end: Nanos,
    /// Negative if another node's refund was replicated before its charge.
    counted: i64,
    /// The caller's Unix time, from which waits are measured.
    requested: Nanos,
}

impl FixedUsage {
    /// Reads a counter that was last charged at `latest`. Both times are Unix times.
    pub(crate) fn at(rule: &FixedWindow, words: &[u64], latest: Nanos, requested: Nanos) -> Self {
        let unix = requested.max(latest);
        if let [start, end, used] = *words
            // A window from a clock that is ahead counts as current. The last representable window never ends.
            && (unix.as_nanos() < end || end == u64::MAX)
        {
            return Self {
                start: Nanos::new(start),
                end: Nanos::new(end),
                counted: used.cast_signed(),
                requested,
            };
        }
        let (start, end) = rule.window_at(unix);
        Self {
            start,
            end,
            counted: 0,
            requested,
        }
    }

    /// The start of the window, which identifies it in a receipt.
    pub(crate) const fn start(&self) -> u64 {
        self.start.as_nanos()
    }
}

impl admission::Usage for FixedUsage {
    fn used(&self) -> u64 {
        self.counted.max(0).unsigned_abs()
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        if self.used() <= room {
            return Nanos::ZERO;
        }
        self.end.saturating_sub(self.requested)
    }

    fn wait_until_empty(&self) -> Nanos {
        self.wait_until_within(0)
    }
}

/// Adds `units` without checking the limit.
pub(crate) fn charge(words: &mut [u64], usage: &FixedUsage, units: u64) {
    if let [start, end, used] = words {
        *start = usage.start.as_nanos();
        *end = usage.end.as_nanos();
        let counted = usage.counted.saturating_add_unsigned(units);
        *used = counted.cast_unsigned();
    }
}

/// Puts a new counter into the window with these bounds, in Unix time.
pub(crate) const fn set_window(words: &mut [u64], (start, end): (Nanos, Nanos)) {
    if let [stored_start, stored_end, _] = words {
        (*stored_start, *stored_end) = (start.as_nanos(), end.as_nanos());
    }
}

/// Refunds a charge if its window, identified by `start`, is still current. Returns whether the state changed.
pub(crate) fn refund_at(words: &mut [u64], usage: &FixedUsage, start: u64, cost: Cost) -> bool {
    if usage.start() != start {
        return false;
    }
    refund(words, usage, cost)
}

/// Refunds from the current window, down to zero. Returns whether the state changed.
pub(crate) fn refund(words: &mut [u64], usage: &FixedUsage, cost: Cost) -> bool {
    match words {
        [start, _, used] if *start == usage.start() => {
            let taken = cost.units().min(usage.used());
            *used = used.wrapping_sub(taken);
            taken > 0
        }
        _ => false,
    }
}

//! Reads and charges a fixed window: one count that restarts with each window of wall time.
//!
//! The state is a [`WindowCount`]: the window of the last charge, and its count. By design, up to twice the limit can
//! be admitted around a boundary.
//!
//! A counter stays in its window until that ends. This holds even for a window that has not yet begun locally, which a
//! node with a faster clock can replicate here. `store::clock_steps` handles clock corrections.

pub(crate) mod merge;

use tollgate_limit::{Cost, FixedWindow, Nanos};

use super::{admission::Usage, units_in};

pub(crate) const WORDS: usize = 3;

/// The state of a counter, which is stored as three `u64` words.
#[derive(Clone, Copy, Debug, Default)]
struct WindowCount {
    /// The window's bounds, in Unix time.
    start: Nanos,
    end: Nanos,
    /// Negative if another node's refund was replicated before its charge.
    count: i64,
}

impl WindowCount {
    const fn decode(words: &[u64]) -> Option<Self> {
        let [start, end, count] = *words else {
            return None;
        };
        Some(Self {
            start: Nanos::new(start),
            end: Nanos::new(end),
            count: count.cast_signed(),
        })
    }

    const fn encode(self) -> [u64; WORDS] {
        let (start, end) = (self.start.as_nanos(), self.end.as_nanos());
        [start, end, self.count.cast_unsigned()]
    }

    const fn write_to(self, words: &mut [u64]) {
        if words.len() == WORDS {
            words.copy_from_slice(&self.encode());
        }
    }

    const fn bounds(self) -> (Nanos, Nanos) {
        (self.start, self.end)
    }

    /// The last representable window never ends.
    fn is_endless(self) -> bool {
        self.end == Nanos::MAX
    }
}

/// A fixed window's usage at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FixedUsage {
    current: WindowCount,
    /// In Unix time.
    now: Nanos,
}

impl FixedUsage {
    /// Reads a counter that was last charged at `updated_at`. Both times are Unix times.
    pub(crate) fn at(params: &FixedWindow, words: &[u64], updated_at: Nanos, now: Nanos) -> Self {
        // If the clock has gone back, stay in the window of the last charge. Waits still count from the real `now`.
        let clamped_now = now.max(updated_at);
        let current = match WindowCount::decode(words) {
            Some(stored) if clamped_now < stored.end || stored.is_endless() => stored,
            Some(_) | None => {
                let (start, end) = params.window_at(clamped_now);
                WindowCount {
                    start,
                    end,
                    count: 0,
                }
            }
        };
        Self { current, now }
    }

    /// The start of the window, which identifies it in a receipt.
    pub(crate) const fn start(&self) -> u64 {
        self.current.start.as_nanos()
    }
}

impl Usage for FixedUsage {
    fn used(&self) -> u64 {
        units_in(self.current.count)
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        if self.used() <= room {
            return Nanos::ZERO;
        }
        self.current.end.saturating_sub(self.now)
    }

    fn wait_until_empty(&self) -> Nanos {
        self.wait_until_within(0)
    }
}

/// Adds `units` without checking the limit.
pub(crate) fn charge(words: &mut [u64], usage: &FixedUsage, units: u64) {
    let mut charged = usage.current;
    charged.count = charged.count.saturating_add_unsigned(units);
    charged.write_to(words);
}

/// Sets the bounds of a counter's window, in Unix time, and leaves its count. The store uses this on a new counter.
pub(crate) const fn set_window(words: &mut [u64], (start, end): (Nanos, Nanos)) {
    if let Some(WindowCount { count, .. }) = WindowCount::decode(words) {
        WindowCount { start, end, count }.write_to(words);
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
    match WindowCount::decode(words) {
        Some(mut stored) if stored.start == usage.current.start => {
            let taken = cost.units().min(usage.used());
            stored.count = stored.count.wrapping_sub_unsigned(taken);
            stored.write_to(words);
            taken > 0
        }
        Some(_) | None => false,
    }
}

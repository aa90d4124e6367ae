//! Stores a *clock lead* in 32 bits: how far the clock of one sliding window runs ahead of the store's.
//!
//! Each store cuts time into slices by its own clock. A store that takes over another's counts uses a lead to keep that
//! store's slice boundaries. Otherwise, each change of owner would delay the counts by up to a slice.
//!
//! Invariant: a lead is rounded down. The window's clock is then slightly slow, so counts never expire early. They are
//! late by less than one unit: 1 ms for a lead of up to 12 days, and at most a hundred-millionth of a longer lead.

/// The upper two bits select a unit, in nanoseconds. The last reaches 34 years, which exceeds any window.
const UNITS: [u64; 4] = [1_000_000, 10_000_000, 100_000_000, 1_000_000_000];
const COUNT_BITS: u32 = 30;
const MAX_COUNT: u64 = (1 << COUNT_BITS) - 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) struct ClockLead {
    /// Only the lower 32 bits are used.
    pub(super) bits: u64,
}

impl ClockLead {
    /// Rounds `nanos` down to the finest unit in which it fits. A value beyond 34 years becomes zero.
    pub(in crate::store) fn at_most(nanos: u64) -> Self {
        let bits = (0_u64..).zip(UNITS).find_map(|(selector, unit)| {
            let count = nanos.checked_div(unit)?;
            (count <= MAX_COUNT).then_some(selector << COUNT_BITS | count)
        });
        bits.map_or_else(Self::default, |bits| Self { bits })
    }

    #[inline]
    pub(in crate::store) fn as_nanos(self) -> u64 {
        let selector = usize::try_from(self.bits >> COUNT_BITS).unwrap_or(0);
        let unit = UNITS.get(selector).copied().unwrap_or(0);
        (self.bits & MAX_COUNT).saturating_mul(unit)
    }
}

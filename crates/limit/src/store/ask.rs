//! What a caller can ask of the store: to charge a counter if its limit allows, or to change a counter afterwards.

use super::cell::{Identity, Part};
use crate::{
    key::KeyHash,
    rule::Rule,
    units::{Cost, MAX_UNITS, Nanos},
};

/// A request to charge one counter. A check has one ask for each limit that applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ask {
    /// The counter's key.
    pub key: KeyHash,
    /// The algorithm and its parameters.
    pub rule: Rule,
    /// The units to charge. A check of [`Cost::ZERO`] is admitted and not counted.
    pub cost: Cost,
}

impl Ask {
    fn shares_counter_with(&self, other: &Self) -> bool {
        let identity = |ask: &Self| Identity::of(&ask.rule.algorithm, Part::Charges);
        self.key == other.key && identity(self) == identity(other)
    }
}

/// The units that the asks before `asks[index]` will charge to the same counter.
pub(super) fn pending_before(asks: &[Ask], index: usize) -> Cost {
    let Some((before, [ask, ..])) = asks.split_at_checked(index) else {
        return Cost::ZERO;
    };
    let same = before.iter().filter(|other| other.shares_counter_with(ask));
    let units = same.fold(0_u64, |sum, other| sum.saturating_add(other.cost.units()));
    // No limit exceeds `MAX_UNITS`, so clamping cannot change the outcome. `Cost::new` accepts any clamped value.
    Cost::new(units.min(MAX_UNITS)).unwrap_or(Cost::ZERO)
}

/// An *adjustment*: a change to a counter other than a check. [`Store::adjust`](crate::Store::adjust) applies it.
///
/// A refund should return only what its charge still adds to the counter. Say that a charge of 10 goes into an empty
/// bucket that drains 1 unit per second. After 4 s only 6 are left, and refunding 10 could erase later charges. The
/// three refunds differ in how much the caller knows about the charge:
///
/// | Variant | The caller knows |
/// | --- | --- |
/// | `GiveBack` | That this store made the charge, where in the counter it went, and how long ago |
/// | `RefundOf` | Only how long ago the charge was made |
/// | `Refund` | Nothing, so the whole cost is subtracted |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Rolls back one charge of this store, down to zero, or releases a *permit* (a unit of a concurrency limit). Does
    /// nothing once the charge has expired.
    ///
    /// A bucket refunds only the part of the charge that has not drained; older charges drain first. Where it cannot
    /// tell that part exactly, it refunds less, but at least the cost minus what can drain in `age`.
    GiveBack {
        /// Where in the counter the charge went, such as a window's time slice: its
        /// [`Verdict::charged_slice`](crate::Verdict::charged_slice).
        slice: u64,
        /// An upper bound on the time since the charge.
        age: Nanos,
    },
    /// Refunds the cost from the oldest counts, down to zero. Releases no permit.
    Refund,
    /// Like `Refund`, for a charge that another store made, whose `charged_slice` means nothing here.
    ///
    /// A bucket refunds the cost minus what can drain in `age`: possibly too little, never too much.
    RefundOf {
        /// The time since the charge.
        age: Nanos,
    },
    /// Charges the cost even if that exceeds the limit.
    Charge,
    /// Counts the cost as failures. If the rule has a ban, reaching the limit bans the key.
    Failure,
    /// Deletes all counts of the key, and its ban.
    Reset,
}

//! Refunds a charge from a bucket, whose level may have drained since.
//!
//! Only what the charge still adds to the level may be refunded. That amount is not stored, but there are three lower
//! bounds on it. The largest is refunded, and never more than the charge's cost:
//!
//! 1. The cost, minus all that can have drained since the charge.
//! 2. The level, minus all later charges, because older charges drain first.
//! 3. The level, minus what it would be if the bucket had received only the later charges that were not refunded.
//!
//! Say 1 unit drains per second, and the bucket is charged 10 at 0 s and 5 at 2 s. At 12 s its level is 3, and the 10
//! are refunded. The first two bounds are 0. Without the 10, the bucket would be empty, so the third bound is 3.
//!
//! The bucket keeps two records for this purpose. The *charge sum* is a running sum of all charges. The *history* adds
//! up the recent charges per slice. Each charge is given a *position*: one number that holds the charge's slice, and
//! the charge sum just after the charge. A refund that presents the position can use all three bounds. A refund that
//! knows only the charge's age cannot use the second.
//!
//! Invariant: a refund leaves the level where it would be without the charge, or higher if that cannot be determined.
//! It never removes a later charge, so unrefunded admissions stay within the limit.

use tollgate_limit::{Cost, Nanos};

use super::{
    BucketParams, Position, StartingPoint, charge_sum, history::History, layout, params::Parts,
};
use crate::algorithm::CounterMut;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Charge {
    pub(crate) cost: Cost,
    /// The charge is no older than this.
    pub(crate) max_age: Nanos,
}

/// Refunds the charge that was given this `position`. Returns whether the level fell.
pub(crate) fn by_position(
    params: BucketParams,
    counter: CounterMut<'_>,
    now: Nanos,
    charge: Charge,
    position: Position,
) -> bool {
    let mut refund = Refund::new(params, counter, now, charge);
    let charged_later = position.charged_later(refund.counter.words);
    let mut refundable = refund.level_minus_later_charges(charged_later);
    // The charge may belong to an earlier bucket of the key, which was dropped. The second bound then counts all of
    // this bucket's charges as later, and so spares them. The other two need the charge to be in this bucket.
    if position.is_from_this_bucket(refund.counter.words) {
        refundable = refundable.max(refund.cost_minus_drain());
        let date = refund.start.date;
        if let Some(slice) = refund.history().remove_by_position(charge, position, date) {
            refundable = refundable.max(refund.level_minus_history_since(slice));
        }
    }
    if charged_later == 0 && refundable >= refund.cost() {
        charge_sum::remove_newest(refund.counter.words, charge.cost.units());
    }
    refund.lower_level(refundable)
}

/// Refunds a charge that is known only by its age, so without the second bound. Returns whether the level fell.
pub(crate) fn by_age(
    params: BucketParams,
    counter: CounterMut<'_>,
    now: Nanos,
    charge: Charge,
) -> bool {
    let mut refund = Refund::new(params, counter, now, charge);
    let date = refund.start.date;
    let mut refundable = refund.cost_minus_drain();
    // If the first bound already covers the cost, the history is not needed. The charge then stays in the history,
    // which can only make later refunds smaller.
    if refundable < refund.cost()
        && let Some(slice) = refund.history().remove_by_age(charge, date)
    {
        refundable = refundable.max(refund.level_minus_history_since(slice));
    }
    refund.lower_level(refundable)
}

struct Refund<'a> {
    counter: CounterMut<'a>,
    /// The bucket's level and parameters before the refund, and the `date` under which the refund is written.
    start: StartingPoint,
    charge: Charge,
}

impl<'a> Refund<'a> {
    fn new(params: BucketParams, counter: CounterMut<'a>, now: Nanos, charge: Charge) -> Self {
        Self {
            start: StartingPoint::for_adjustment(params, counter.view(), now, 0),
            counter,
            charge,
        }
    }

    fn cost(&self) -> Parts {
        self.start.params.to_parts(self.charge.cost.units())
    }

    fn history(&mut self) -> History<'_> {
        History::new(self.counter.words, *self.counter.updated_at)
    }

    /// The first bound.
    fn cost_minus_drain(&self) -> Parts {
        let drained = self.start.params.drained_in(self.charge.max_age);
        self.cost().saturating_sub(drained)
    }

    /// The second bound.
    fn level_minus_later_charges(&self, charged_later: u64) -> Parts {
        let charged_later = self.start.params.to_parts(charged_later);
        self.start.level.saturating_sub(charged_later)
    }

    /// The third bound, once the charge has been removed from `slice` of the history. Zero if that slice has expired.
    fn level_minus_history_since(&mut self, slice: u64) -> Parts {
        let start = self.start;
        let history = self.history();
        let from_later = history.level_from_charges_since(slice, &start.params, start.date);
        from_later.map_or(Parts::ZERO, |later| start.level.saturating_sub(later))
    }

    /// Lowers the level by `refundable`, or by the cost if that is less. Returns whether the level fell.
    fn lower_level(mut self, refundable: Parts) -> bool {
        let StartingPoint {
            params,
            level,
            date,
        } = self.start;
        let refunded = refundable.min(self.cost()).min(level);
        if refunded == Parts::ZERO {
            return false;
        }
        // `updated_at` is the time of the counter's last write. The history takes its newest slice from that time, so
        // the two must advance together.
        let updated_at = date.max(*self.counter.updated_at);
        self.history().advance(params.window, updated_at);
        *self.counter.updated_at = updated_at;

        let words = self.counter.words;
        layout::set_level(words, level.saturating_sub(refunded));
        // Store the limit and capacity with which the level was read.
        layout::set_tier(words, params.tier());
        // Replicas learn of the refund from this node's running total.
        layout::record_own_refund(words, refunded, params.window);
        charge_sum::record_first_write(words, date);
        true
    }
}

//! Chooses a rule's *ceiling*, and uses it to tell why the rule of a token or leaky bucket has changed.
//!
//! A limit can have several tiers, each with its own rate and capacity. Each check hands the bucket the rule of its
//! tier. That rule can differ from the previous check's for two reasons:
//!
//! - A *switch*: the caller has changed tiers. The bucket then drains the old usage so that switching gains nothing.
//! - An *edit*: an operator has changed the limit. The bucket then applies the new numbers at once, and forgets any
//!   usage above a lowered ceiling.
//!
//! The bucket is not told the reason, so [`is_switch`] infers it. For that, all tiers of a limit have the same ceiling,
//! which is the capacity of its *top tier*: the one tier that is larger than all others. If tiers with different rates
//! tie for the largest capacity, the limit has no top tier, and its ceiling is one above that capacity.
//!
//! | Tiers | Ceiling | Top tier |
//! | --- | --- | --- |
//! | One, which holds 60 | 60 | That one |
//! | `free` holds 60, and `pro` holds 600 | 600 | `pro` |
//! | Both hold 600, at different rates | 601 | None |

use super::Rule;
use crate::units::MAX_UNITS;

/// The ceiling for all these rules of one limit.
pub(crate) fn for_rules<'a>(rules: impl Iterator<Item = &'a Rule> + Clone) -> u64 {
    let largest = rules.clone().map(Rule::capacity).max().unwrap_or(0);
    let largest_rules = rules.filter(|rule| rule.capacity() == largest);
    let rates = largest_rules.map(|rule| rule.algorithm.units_per_window());
    for_largest_capacity(largest, rates.clone().min() != rates.max())
}

/// The ceiling for a limit's largest capacity. Like any number in a rule, it never exceeds [`MAX_UNITS`].
pub(crate) fn for_largest_capacity(capacity: u64, has_several_rates: bool) -> u64 {
    if has_several_rates {
        capacity.saturating_add(1).min(MAX_UNITS)
    } else {
        capacity
    }
}

/// The numbers that a bucket compares between one check's rule and the next.
#[derive(Clone, Copy, Debug)]
pub struct BucketRule {
    pub rate: u64,
    pub capacity: u64,
    pub ceiling: u64,
}

impl BucketRule {
    const fn is_top_tier(self) -> bool {
        self.capacity >= self.ceiling
    }
}

/// Whether a bucket must drain as after a switch from `last` to `current`.
///
/// The numbers cannot always tell. An edit of a tier below the top can pass for a switch, and an upgrade that coincides
/// with a new ceiling passes for an edit. Either affects only how the usage from before the change drains.
#[inline]
pub const fn is_switch(last: BucketRule, current: BucketRule) -> bool {
    if current.capacity < last.capacity {
        // A downgrade never ends in the top tier, so a smaller top tier comes from an edit.
        return !current.is_top_tier();
    }
    // An upgrade never starts from the top tier, and never changes the ceiling.
    let may_be_upgrade = !last.is_top_tier() && current.ceiling == last.ceiling;
    // At an unchanged rate, an upgrade drains just as an edit does.
    may_be_upgrade && current.rate != last.rate
}

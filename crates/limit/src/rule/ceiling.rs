//! Chooses the *ceiling* of a limit's rules. A token or leaky bucket uses that number to tell why its rule has changed.
//!
//! Each check hands the bucket a rule: a rate, a capacity and a ceiling. The rule can differ from the previous check's
//! for two reasons:
//!
//! - A *switch*: the limit has several rules, such as one for each plan, and the user has changed plans. The bucket
//!   then drains the old usage so that the user gains nothing by switching.
//! - An *edit*: an operator has changed the limit. The bucket then applies the new numbers to the old usage at once.
//!
//! The bucket is not told the reason, and infers it. So the ceiling must meet two requirements:
//!
//! 1. All rules of a limit have the same ceiling, at least as large as any of their capacities. A bucket takes a lower
//!    ceiling for an edit, and forgets the usage above it. If the free plan had a ceiling of 60 and the paid plan one
//!    of 600, a single free check would cut a usage of 600 down to 60.
//! 2. At most one rate has a capacity that equals the ceiling. If the rate changes while the capacity stays equal to
//!    the ceiling, a bucket takes that for an edit too. So if two plans have different rates and both have a capacity
//!    of 100, their ceiling is 101.

use crate::{rule::Rule, units::MAX_UNITS};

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

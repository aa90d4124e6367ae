//! Keeps fixed windows correct when the wall clock is set back.
//!
//! Fixed windows are aligned to Unix time, which is `unix_origin` plus the monotonic `now`. A *step* of the wall clock
//! changes that origin. Take a limit per minute. A step back causes one of two problems, depending on its size.
//!
//! **A small step, from 12:01:10 to 12:00:50,** would give keys the allowance of 12:00 a second time. So keys stay in
//! the 12:01 window until that ends. An existing counter stays there by itself, and [`ClockSteps::later_window`] starts
//! new counters there.
//!
//! **A large step, from 12:05:10 to 12:00:20,** would lock a key at its limit out for over five minutes. So
//! [`ClockSteps::apply`] moves the key's count from the 12:05 window to the 12:00 window. If a second step undoes the
//! first, the count moves to the 12:05 window again. Otherwise it would expire, and the key would start from zero.

use super::{
    cell::{
        self, Role,
        total::{self, Written},
    },
    replication::outbox::Urgency,
    table::Table,
};
use crate::{
    counter::ClockReading,
    key::KeyHash,
    rule::{Algorithm, Rule},
    units::Nanos,
};

/// What a shard (one lock's part of the store) remembers about the steps of the wall clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockSteps {
    /// The latest step back. Both of its times are zero if there was none.
    last_step_back: Step,
    /// The shard had no counters before this Unix time. Only steps need the value, so each step brings it up to date.
    counting_since: Nanos,
}

/// The Unix times just before and just after a step.
#[derive(Clone, Copy, Debug)]
struct Step {
    from: Nanos,
    to: Nanos,
}

impl ClockSteps {
    pub(super) const NONE: Self = Self {
        last_step_back: Step {
            from: Nanos::ZERO,
            to: Nanos::ZERO,
        },
        counting_since: Nanos::MAX,
    };

    /// The start and end of the window in which a new counter begins after a small step back: 12:01 in the example.
    /// Returns `None` if the counter begins in the current window, as usual.
    pub(super) fn later_window(&self, clock: ClockReading, rule: &Rule) -> Option<(Nanos, Nanos)> {
        let Algorithm::FixedWindow(rule) = &rule.algorithm else {
            return None;
        };
        let has_caught_up = clock.unix_origin.saturating_add(clock.now) >= self.last_step_back.from;
        if has_caught_up {
            return None;
        }
        let (_, earlier_end) = rule.window_at(self.last_step_back.to);
        let (later_start, later_end) = rule.window_at(self.last_step_back.from);
        let is_small_step = later_start == earlier_end;
        // A key without a counter may have used up 12:00, because that counter expired at 12:01. The key cannot have
        // used 12:01, or it would still have a counter. If the shard began counting after 12:01, no key used 12:00.
        let may_have_used_earlier = self.counting_since < earlier_end;
        (is_small_step && may_have_used_earlier).then_some((later_start, later_end))
    }

    /// Records a step from `old_origin` to `clock.unix_origin`, and moves counts to the current window where necessary.
    /// Returns the keys that must be sent to the replicas again.
    ///
    /// `first_counted_at` is the monotonic time at which the shard created its first counter.
    pub(super) fn apply(
        &mut self,
        table: &mut Table,
        clock: ClockReading,
        old_origin: Nanos,
        first_counted_at: Option<Nanos>,
    ) -> Vec<(KeyHash, Urgency)> {
        let step = Step {
            from: old_origin.saturating_add(clock.now),
            to: clock.unix_origin.saturating_add(clock.now),
        };
        if let Some(first) = first_counted_at {
            self.counting_since = self.counting_since.min(old_origin.saturating_add(first));
        }
        if clock.unix_origin < old_origin {
            self.last_step_back = step;
        }
        let mut to_send = Vec::new();
        if self.last_step_back.from == Nanos::ZERO {
            // The clock has only ever stepped forward, which just ends windows early.
            return to_send;
        }
        // A *cell* is one stored record. It holds this store's counter, or a copy of another store's counts.
        let handles: Vec<_> = table.cells().map(|(handle, _)| handle).collect();
        for handle in handles {
            if let Some(cell) = table.cell_mut(handle)
                && let Some(rule) = cell::rule_of(cell)
                && self.move_count(cell, &rule, step)
            {
                to_send.extend(mark_for_sending(cell, &rule));
            }
        }
        to_send
    }

    /// Moves a fixed window's count to the current window, if `step` requires that. Returns whether the count moved.
    fn move_count(&self, cell: &mut [u64], rule: &Rule, step: Step) -> bool {
        let Algorithm::FixedWindow(fixed) = &rule.algorithm else {
            return false;
        };
        let [start, end, _count] = cell::body_mut(cell) else {
            return false;
        };
        let stored = Nanos::new(*start)..Nanos::new(*end);
        let (current_start, current_end) = fixed.window_at(step.to);

        // `step` is a large step back: the count is in 12:05, and the current window is 12:00.
        let is_too_far_ahead = stored.start > current_end;

        // Or `step` undoes an earlier step back: the clock returns to 12:05, the window that it had left.
        let undoes_step_back = (current_start..current_end).contains(&self.last_step_back.from);
        // The count is in 12:00. That window had not ended before this step, and has ended after it.
        let expires_by_step = step.from < stored.end && stored.end <= current_start;

        let must_move = is_too_far_ahead || (undoes_step_back && expires_by_step);
        if must_move {
            (*start, *end) = (current_start.as_nanos(), current_end.as_nanos());
        }
        must_move
    }
}

/// Marks this store's counter (its *total*) as changed. Returns `None` for a copy of another store's counts.
fn mark_for_sending(cell: &mut [u64], rule: &Rule) -> Option<(KeyHash, Urgency)> {
    if cell::role(cell) != Role::Total {
        return None;
    }
    // The closure changes no count. Reporting a write raises the version, so that the replicas accept the counter.
    let urgency = total::update(cell, rule, |_| Written::Adjustment(1))?;
    Some((cell::key_of(cell)?, urgency))
}

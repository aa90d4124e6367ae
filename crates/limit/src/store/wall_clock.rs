//! Keeps fixed windows correct when the wall clock is set back.
//!
//! Fixed windows are aligned to Unix time, which is `unix_origin` plus the monotonic `now`. A *correction* changes that
//! origin, and a *step back* or *rewind* lowers it. For a limit per minute:
//!
//! - After a step from 12:01:10 to 12:00:50, keys stay in the 12:01 window, so none gets the allowance of 12:00 again.
//! - After a step to before the previous window, waiting for the clock could lock keys out for days. Their counts move
//!   into the current window instead, and move back if a later correction undoes the step.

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

/// What a shard (one lock's part of the store) remembers of clock corrections, in Unix time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Corrections {
    /// The earliest time at which the shard may have counted. Only a correction sets this, and only if the shard has
    /// counted by then. Until that happens, it is `Nanos::MAX`.
    counting_since: Nanos,
    /// The time just before the latest step back, or zero if there was none.
    rewound_from: Nanos,
    /// The time just after that step.
    rewound_to: Nanos,
}

impl Corrections {
    pub(super) const NONE: Self = Self {
        counting_since: Nanos::MAX,
        rewound_from: Nanos::ZERO,
        rewound_to: Nanos::ZERO,
    };

    /// Records that the clock's origin has changed from `old_origin` to `at.unix_origin`. `first_counted_at` is the
    /// monotonic time at which the shard created its first counter.
    pub(super) fn record(
        &mut self,
        at: ClockReading,
        old_origin: Nanos,
        first_counted_at: Option<Nanos>,
    ) {
        if let Some(first) = first_counted_at {
            self.counting_since = self.counting_since.min(old_origin.saturating_add(first));
        }
        if at.unix_origin < old_origin {
            self.rewound_from = old_origin.saturating_add(at.now);
            self.rewound_to = at.unix_origin.saturating_add(at.now);
        }
    }

    /// The start and end of the window in which a new counter must begin, or `None` for the current one. After a step
    /// into the previous window, a key may have used that window already and its counter may have expired. Until the
    /// clock catches up, new counters therefore begin in the later window.
    pub(super) fn window_after_rewind(
        &self,
        at: ClockReading,
        rule: &Rule,
    ) -> Option<(Nanos, Nanos)> {
        let Algorithm::FixedWindow(rule) = &rule.algorithm else {
            return None;
        };
        if at.unix_origin.saturating_add(at.now) >= self.rewound_from {
            return None;
        }
        let (_, earlier_end) = rule.window_at(self.rewound_to);
        let (later_start, later_end) = rule.window_at(self.rewound_from);
        // A step further back is left to `carry_counts`.
        let are_adjacent = later_start == earlier_end;
        let may_have_used_earlier = self.counting_since < earlier_end;
        (are_adjacent && may_have_used_earlier).then_some((later_start, later_end))
    }

    /// Moves counts into the current window, if a correction has *stranded* them: left them in a window that is far
    /// ahead, or that was skipped. Returns the keys to replicate.
    pub(super) fn carry_counts(
        &self,
        table: &mut Table,
        at: ClockReading,
        old_origin: Nanos,
    ) -> Vec<(KeyHash, Urgency)> {
        let mut changed = Vec::new();
        if self.rewound_from == Nanos::ZERO {
            return changed;
        }
        let step = Step {
            from: old_origin.saturating_add(at.now),
            to: at.unix_origin.saturating_add(at.now),
        };
        let handles: Vec<_> = table.cells().map(|(handle, _)| handle).collect();
        for handle in handles {
            let Some(cell) = table.cell_mut(handle) else {
                continue;
            };
            let Some(rule) = cell::rule_of(cell) else {
                continue;
            };
            let has_moved = self.move_window(cell, &rule, step);
            // Counts received from other stores move too, but this store sends only a *total*, the counter that it
            // writes. Recording a write of one unit changes no count. It raises the version and gets the total sent.
            if has_moved
                && cell::role(cell) == Role::Total
                && let Some(urgency) = total::update(cell, &rule, |_| Written::Adjustment(1))
                && let Some(key) = cell::key_of(cell)
            {
                changed.push((key, urgency));
            }
        }
        changed
    }

    /// Moves a stored fixed window to the current one, if `step` has stranded its count. Returns whether it did.
    fn move_window(&self, cell: &mut [u64], rule: &Rule, step: Step) -> bool {
        let Algorithm::FixedWindow(fixed) = &rule.algorithm else {
            return false;
        };
        let [start, end, _count] = cell::body_mut(cell) else {
            return false;
        };
        let (stored_start, stored_end) = (Nanos::new(*start), Nanos::new(*end));
        let (current_start, current_end) = fixed.window_at(step.to);

        // For a minute window, a step from 12:05 back to 12:00 leaves a count more than one window ahead.
        let is_too_far_ahead = stored_start > current_end;
        // A step forward to 12:05 undoes that and skips the rest of the 12:00 window, so the count would expire early.
        let undoes_rewind = (current_start..current_end).contains(&self.rewound_from);
        let was_cut_short = step.from < stored_end && stored_end <= current_start;

        let must_move = is_too_far_ahead || (undoes_rewind && was_cut_short);
        if must_move {
            (*start, *end) = (current_start.as_nanos(), current_end.as_nanos());
        }
        must_move
    }
}

/// The Unix times just before and just after a correction.
#[derive(Clone, Copy, Debug)]
struct Step {
    from: Nanos,
    to: Nanos,
}

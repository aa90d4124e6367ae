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

use tollgate_limit::{Algorithm, KeyHash, Nanos, Rule};

use super::{
    cell::{
        self, Role,
        total::{self, Written},
    },
    replication::urgency::Urgency,
    table::Table,
};
use crate::counter::ClockReading;

/// What a shard remembers about the steps of the wall clock.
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
        // A cell holds this store's counter, or a copy of another store's counts.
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

/// Marks this store's counter (its total) as changed. Returns `None` for a copy of another store's counts.
fn mark_for_sending(cell: &mut [u64], rule: &Rule) -> Option<(KeyHash, Urgency)> {
    if cell::role(cell) != Role::Total {
        return None;
    }
    // The closure changes no count. Reporting a write raises the version, so that the replicas accept the counter.
    let urgency = total::update(cell, rule, |_| Written::Adjustment(1))?;
    Some((cell::key_of(cell)?, urgency))
}

/// Fixed windows when the wall clock is corrected.
#[cfg(test)]
mod tests {
    use tollgate_limit::{
        Algorithm, Alignment, CalendarUnit, FixedWindow, Mode, Nanos, Rule, SHARD_COUNT, SlotSet,
        TimeZone,
    };

    use crate::{
        Store, StoreConfig,
        store::tests::{SECOND, key, per_minute, request, store_since, window},
    };

    const HOUR: u64 = 3600;
    /// A whole hour of Unix time.
    const ORIGIN: u64 = 500_000 * HOUR;

    const fn seconds(seconds: u64) -> Nanos {
        Nanos::new(seconds * SECOND)
    }

    /// Runs a scenario with ten units an hour, by the epoch and by the calendar.
    fn hourly(scenario: impl Fn(&Store, Rule)) {
        for alignment in [
            Alignment::Epoch(window(HOUR * 1000)),
            Alignment::Calendar(
                CalendarUnit::Hour,
                TimeZone::named("Europe/Berlin").unwrap(),
            ),
        ] {
            let rule = Rule::new(Algorithm::FixedWindow(FixedWindow::new(10, alignment)));
            scenario(&store_since(seconds(ORIGIN)), rule);
        }
    }

    /// The units used afterwards, and the seconds until the window ends.
    fn charge(store: &Store, second: u64, rule: Rule, cost: u64) -> (u64, u64) {
        let verdict = store.decide(seconds(second), &request(key(1), rule, cost), Mode::Consume);
        (verdict.used, verdict.reset_after.ceil_seconds())
    }

    #[test]
    fn a_step_within_the_window_moves_its_end_and_keeps_the_count() {
        hourly(|store, rule| {
            assert_eq!(charge(store, 600, rule, 4), (4, 3000));
            store.set_unix_origin(seconds(600), seconds(ORIGIN + 100));
            assert_eq!(charge(store, 600, rule, 1), (5, 2900));
            store.set_unix_origin(seconds(600), seconds(ORIGIN - 100));
            assert_eq!(charge(store, 600, rule, 1), (6, 3100));
        });
    }

    #[test]
    fn a_suspend_ends_fixed_windows_only() {
        hourly(|store, rule| {
            charge(store, 600, rule, 10);
            charge(store, 600, per_minute(10), 4);
            store.set_unix_origin(seconds(600), seconds(ORIGIN + 8 * HOUR));
            assert_eq!(charge(store, 600, rule, 1), (1, 3000));
            assert_eq!(charge(store, 600, per_minute(10), 1).0, 5);
        });
    }

    #[test]
    fn a_step_back_across_a_boundary_grants_neither_window_again() {
        for used in [0, 3] {
            hourly(|store, rule| {
                charge(store, 600, rule, 10);
                assert_eq!(store.sweep(seconds(HOUR + 10), SHARD_COUNT), 1);
                charge(store, HOUR + 10, rule, used);
                store.set_unix_origin(seconds(HOUR + 10), seconds(ORIGIN - 30));
                assert_eq!(charge(store, HOUR + 10, rule, 1), (used + 1, HOUR + 20));
                assert_eq!(charge(store, HOUR + 40, rule, 1), (used + 2, HOUR - 10));
                assert_eq!(charge(store, 2 * HOUR + 30, rule, 1), (1, HOUR));
            });
        }
    }

    #[test]
    fn a_window_that_was_never_served_is_available_after_a_step_back() {
        hourly(|store, rule| {
            charge(store, 10, per_minute(10), 1);
            store.set_unix_origin(seconds(10), seconds(ORIGIN - 30));
            assert_eq!(charge(store, 10, rule, 1), (1, 20));
        });
    }

    #[test]
    fn a_long_step_back_carries_the_count_into_the_current_window() {
        hourly(|owner, rule| {
            let (now, corrected) = (seconds(600), seconds(ORIGIN - 48 * HOUR));
            let [right, wrong] = [corrected, seconds(ORIGIN)].map(|unix_origin| {
                Store::new(&StoreConfig {
                    unix_origin,
                    writer: 99,
                    ..StoreConfig::default()
                })
            });
            charge(owner, 600, rule, 4);
            let mut series = Vec::new();
            owner.take_due(now, 10, &mut series);
            for standby in [&right, &wrong] {
                standby.close(&SlotSet::all());
                standby.merge(now, &series[0]);
            }
            // One standby corrects its own copy; the other, whose clock was right, is sent a new one.
            wrong.set_unix_origin(now, corrected);
            owner.set_unix_origin(now, corrected);
            owner.take_due(now, 10, &mut series);
            right.merge(now, &series[1]);
            for store in [owner, &right, &wrong] {
                assert_eq!(charge(store, 600, rule, 1), (5, 3000));
                assert_eq!(charge(store, HOUR, rule, 1), (1, HOUR));
            }
        });
    }

    #[test]
    fn undoing_a_long_step_back_does_not_grant_the_window_again() {
        hourly(|store, rule| {
            charge(store, 600, rule, 4);
            store.set_unix_origin(seconds(600), seconds(ORIGIN - 2 * HOUR));
            charge(store, 601, rule, 1);
            store.set_unix_origin(seconds(602), seconds(ORIGIN));
            assert_eq!(charge(store, 602, rule, 1), (6, 2998));
            store.set_unix_origin(seconds(603), seconds(ORIGIN + HOUR));
            assert_eq!(charge(store, 603, rule, 1), (1, 2997));
        });
    }
}

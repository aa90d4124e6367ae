//! Keeps fixed windows sound when the wall clock is set back.
//!
//! After a step into the previous window, keys stay in the later one, so neither is granted twice.
//! After a longer step, waiting for the clock to catch up could lock keys out for days, so their
//! counts move into the current window instead, and back again if the step is undone.

use super::{
    cell::{self, Role, Wrote},
    shard::Shard,
};
use crate::{
    rule::{Algorithm, Rule},
    units::Nanos,
};

/// What a shard remembers of clock corrections, in Unix time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Corrections {
    /// The earliest time at which the shard may have counted.
    counting_since: Nanos,
    /// The time just before the latest step back.
    rewound_from: Nanos,
    /// The time just after it.
    rewound_to: Nanos,
}

impl Corrections {
    pub(super) const NONE: Self = Self {
        counting_since: Nanos::MAX,
        rewound_from: Nanos::ZERO,
        rewound_to: Nanos::ZERO,
    };
}

impl Shard {
    pub(super) fn set_unix_origin(&mut self, now: Nanos, origin: Nanos) {
        let before = std::mem::replace(&mut self.unix_origin, origin);
        let corrections = &mut self.corrections;
        if let Some(first) = self.first_total {
            let first = before.saturating_add(first);
            corrections.counting_since = corrections.counting_since.min(first);
        }
        // Its victims were ranked by when their windows end.
        self.standoff = None;
        if origin < before {
            corrections.rewound_from = before.saturating_add(now);
            corrections.rewound_to = origin.saturating_add(now);
        }
        if corrections.rewound_from > Nanos::ZERO {
            self.carry_counts(now, before.saturating_add(now));
        }
    }

    /// The window in which a new counter must start, if not the current one: that one has already
    /// ended once, so the key's count in it may have been dropped.
    pub(super) fn window_after_rewind(&self, now: Nanos, rule: &Rule) -> Option<(Nanos, Nanos)> {
        let Algorithm::FixedWindow(rule) = &rule.algorithm else {
            return None;
        };
        let (unix, corrections) = (self.unix_origin.saturating_add(now), &self.corrections);
        if unix >= corrections.rewound_from {
            return None;
        }
        let (_, end) = rule.window_at(corrections.rewound_to);
        let later = rule.window_at(corrections.rewound_from);
        (later.0 == end && corrections.counting_since < end).then_some(later)
    }

    /// Moves counts into the current window after a step from the Unix time `before`: those of windows
    /// beyond the next one, and all live ones if the clock has returned to the window that it was set back from.
    fn carry_counts(&mut self, now: Nanos, before: Nanos) {
        let rewound_from = self.corrections.rewound_from;
        let unix = self.unix_origin.saturating_add(now);
        let handles: Vec<_> = self.cells().map(|(handle, _)| handle).collect();
        let mut written = Vec::new();
        for handle in handles {
            let Some(cell) = self.cell_mut(handle) else {
                continue;
            };
            let Some(rule) = cell::rule_of(cell) else {
                continue;
            };
            let Algorithm::FixedWindow(fixed) = &rule.algorithm else {
                continue;
            };
            let current = fixed.window_at(unix);
            let has_returned = (current.0..current.1).contains(&rewound_from);
            let was_cut_short = |end| before < end && end <= current.0;
            match cell::counter_words(cell) {
                [start, end, _]
                    if *start > current.1.as_nanos()
                        || has_returned && was_cut_short(Nanos::new(*end)) =>
                {
                    (*start, *end) = (current.0.as_nanos(), current.1.as_nanos());
                }
                _ => continue,
            }
            // A new version replaces the standby's copy.
            if cell::role(cell) == Role::Total {
                let change = cell::change(cell, &rule, |_| ((), Wrote::Amended(1)));
                written.extend(cell::key_of(cell).zip(change));
            }
        }
        for (key, ((), urge)) in written {
            self.note_urge(now, key, urge);
        }
    }
}

//! Decides when an entry node that refuses a check by itself asks the owners of the check's other limits.
//!
//! Say that a limit per second refuses here, and that another node has the spent limit per hour. Only a peek at that
//! node reveals the right wait. A flood must not be forwarded, so one peek serves all equal checks for up to a second,
//! and a refused key gets at most [`MAX_PEEKS`] in that time.

use tollgate_limit::{KeyHash, Nanos};

use super::{
    key_map::KeyMap,
    negative_cache::{MAX_CACHED_REFUSALS, MAX_REFUSAL_TTL},
};

/// The most peeks for one refused key in [`MAX_REFUSAL_TTL`]. Only checks whose other keys vary need several.
const MAX_PEEKS: u8 = 4;

/// Identifies the checks that one peek serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeekId {
    /// The key that has refused.
    pub refused: KeyHash,
    /// A hash of the keys and costs of the other limits.
    pub others: u64,
}

/// What a refused check does about its other limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeekTurn {
    /// Peek, and then call [`PeekBudget::finish`].
    Peek,
    /// Wait for the peek of an equal check.
    Wait,
    /// Respond with what this node knows.
    Skip,
}

/// The recent peeks for each refused key. Shared by all threads.
#[derive(Debug)]
pub struct PeekBudget {
    entries: KeyMap<Entry>,
}

impl PeekBudget {
    /// Decides for a check with this `deadline`. `wait` is that of its refusal: after it, the other limits may be
    /// charged again.
    pub fn begin(&self, now: Nanos, deadline: Nanos, id: PeekId, wait: Nanos) -> PeekTurn {
        let begin = |entry: &mut Entry| entry.begin(now, deadline, id.others, wait);
        let turn = self.entries.update(id.refused, begin).or_else(|| {
            self.entries.set(id.refused, Entry::default(), |_, _| None);
            self.entries.update(id.refused, begin)
        });
        turn.unwrap_or(PeekTurn::Skip)
    }

    /// Ends a peek, whether or not the owners have responded.
    pub fn finish(&self, id: PeekId) {
        self.entries.update(id.refused, |entry| {
            if entry.others == id.others {
                entry.in_flight_until = Nanos::ZERO;
            }
        });
    }

    /// Whether the peek has yet to end.
    #[must_use]
    pub fn is_in_flight(&self, now: Nanos, id: PeekId) -> bool {
        let is_in_flight = |it: &Entry| it.others == id.others && now < it.in_flight_until;
        self.entries.read(id.refused, is_in_flight) == Some(true)
    }

    /// Removes the keys without a recent peek.
    pub fn sweep(&self, now: Nanos) {
        self.entries
            .retain(|entry| now < entry.period_end.max(entry.valid_until));
    }
}

impl Default for PeekBudget {
    fn default() -> Self {
        Self {
            entries: KeyMap::new(MAX_CACHED_REFUSALS),
        }
    }
}

/// The latest peek for a key, and the number of peeks in the current period.
#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    others: u64,
    in_flight_until: Nanos,
    valid_until: Nanos,
    peeks: u8,
    period_end: Nanos,
}

impl Entry {
    fn begin(&mut self, now: Nanos, deadline: Nanos, others: u64, wait: Nanos) -> PeekTurn {
        if others == self.others && now < self.in_flight_until {
            return PeekTurn::Wait;
        }
        if now >= self.period_end {
            self.period_end = now.saturating_add(MAX_REFUSAL_TTL);
            self.peeks = 0;
        }
        if self.peeks == MAX_PEEKS || (others == self.others && now < self.valid_until) {
            return PeekTurn::Skip;
        }
        self.peeks = self.peeks.saturating_add(1);
        self.others = others;
        self.in_flight_until = deadline;
        self.valid_until = now.saturating_add(wait.min(MAX_REFUSAL_TTL));
        PeekTurn::Peek
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    const fn id(others: u64) -> PeekId {
        PeekId {
            refused: KeyHash::from_halves(1, 1),
            others,
        }
    }

    #[test]
    fn one_peek_serves_equal_checks_until_the_refusal_ends_or_for_a_second() {
        for (wait, valid) in [(300, 300), (9_000, 1_000)] {
            let budget = PeekBudget::default();
            let turn = |millis| budget.begin(at(millis), at(millis + 50), id(7), at(wait));
            assert_eq!([turn(0), turn(1)], [PeekTurn::Peek, PeekTurn::Wait]);
            assert!(budget.is_in_flight(at(1), id(7)) && !budget.is_in_flight(at(50), id(7)));
            budget.finish(id(7));
            assert_eq!([turn(2), turn(valid - 1)], [PeekTurn::Skip; 2]);
            assert_eq!(turn(valid), PeekTurn::Peek);
        }
    }

    #[test]
    fn a_flood_with_varying_other_keys_gets_four_peeks_a_second() {
        let budget = PeekBudget::default();
        let turn = |millis| budget.begin(at(millis), at(millis + 50), id(millis), at(9_000));
        let peeks = (0..3_000).filter(|millis| turn(*millis) == PeekTurn::Peek);
        assert_eq!(peeks.count(), 12);
        budget.sweep(at(3_100));
        assert!(budget.entries.is_empty());
    }
}

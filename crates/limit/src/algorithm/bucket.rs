//! The bucket: a level that rises by what is admitted and drains at `limit / window`.
//!
//! The token bucket and the leaky bucket are the same level: the first says how much of it may rise at
//! once, the second how long what is on top must wait to flow out evenly (the two views of the generic
//! cell rate algorithm, ITU-T I.371). Pure functions on borrowed words: the level in parts of
//! `1 / window in nanoseconds` of a unit, as a number of 128 bits, the limit and the capacity seen last,
//! the mark: the units charged so far, from the instant of the first charge on; the units that were charged
//! here, whatever was given back, the instant from which on that counts, and what was given back here. Behind them
//! is what was charged lately, by slices of time.
//!
//! A charge that goes back leaves the level as high as if it had never been, or higher where that cannot be known. Two
//! rules tell: what was charged later lies on top, and what flows out was charged first, so that there is left what the
//! level holds below that; and what [`history`] says, whatever went back of later charges.
//!
//! Of two series of one key the one is the level, and what the other was charged that the
//! one does not know, the growth of its running total, is charged on top, as what it gave back is taken off:
//! levels that each drained at the whole rate must never be summed.
//!
//! Knows nothing of keys, tables or locks. Invariants: exact, since a unit is `window` parts and a
//! nanosecond drains `limit` of them; the state is what was used: a changed limit drains from the last
//! charge on, a lowered ceiling clamps the level, a debt above the ceiling stays one; after a give-back the
//! level is at least what was charged after the charge, so that what stands never exceeds the promise.

mod history;
pub(crate) mod merge;

use crate::{
    algorithm::admission,
    units::{Cost, Nanos, Window},
};

/// Words of a counter.
pub(crate) const WORDS: usize = history::END;
/// The word of the mark.
const MARK: usize = 4;
/// The word of the units charged here.
const CHARGED: usize = 5;
/// The word of the instant from which on they count: another one if the counter went and came again.
const BEGUN: usize = 6;
/// The word of what was given back here, whoever had charged it, in parts of `1 / GIVEN_PARTS` of a unit.
const GIVEN: usize = 7;
/// Of what has flowed out in part, so much of a unit may stay at another store that hears of a give-back.
const GIVEN_PARTS: u64 = 1024;

/// The numbers of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Numbers {
    /// Units that drain in a window.
    pub(crate) limit: u64,
    pub(crate) window: Window,
    pub(crate) capacity: u64,
    /// The largest capacity of all that share the bucket.
    pub(crate) ceiling: u64,
}

impl Numbers {
    /// The numbers that an amendment reads by: what the bucket saw last, for it is no word of a rule.
    pub(crate) fn as_seen(self, words: &[u64], seen: u64) -> Self {
        Self {
            limit: limit_of(words),
            capacity: capacity_of(words),
            ceiling: self.ceiling.max(seen),
            ..self
        }
    }

    /// Parts of a unit.
    fn parts(&self) -> u128 {
        u128::from(self.window.span().as_nanos())
    }

    fn parts_of(&self, units: u64) -> u128 {
        self.parts().saturating_mul(u128::from(units))
    }

    /// Units of which so many parts are, rounded up.
    fn units_of(&self, parts: u128) -> u64 {
        u64::try_from(parts.div_ceil(self.parts().max(1))).unwrap_or(u64::MAX)
    }

    /// What drains in a time.
    fn drained(&self, time: Nanos) -> u128 {
        u128::from(self.limit).saturating_mul(u128::from(time.as_nanos()))
    }

    /// The time in which so many parts drain, rounded up; for ever where nothing drains.
    fn time_to_drain(&self, parts: u128) -> Nanos {
        if parts == 0 {
            return Nanos::ZERO;
        }
        match self.limit {
            0 => Nanos::MAX,
            limit => {
                let nanos = parts.div_ceil(u128::from(limit));
                Nanos::new(u64::try_from(nanos).unwrap_or(u64::MAX))
            }
        }
    }
}

/// A bucket as it stands at an instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketUsage {
    numbers: Numbers,
    /// Parts in it.
    level: u128,
    /// The last charge.
    latest: Nanos,
    /// How far the clock has gone back behind that.
    behind: Nanos,
}

impl BucketUsage {
    /// Reads a bucket that was charged last at `latest`, when its ceiling was `seen`.
    pub(crate) fn at(
        numbers: Numbers,
        words: &[u64],
        (seen, latest): (u64, Nanos),
        now: Nanos,
    ) -> Self {
        let stored = match words {
            [high, low, ..] => (u128::from(*high).unbounded_shl(u64::BITS)) | u128::from(*low),
            _ => 0,
        };
        // A lowered ceiling clamps the level; what was a debt stays one.
        let lowered = seen.saturating_sub(numbers.ceiling);
        let stored = match lowered {
            0 => stored,
            _ => {
                let full = numbers.parts_of(numbers.ceiling);
                let debt = stored.saturating_sub(numbers.parts_of(seen));
                stored.min(full.saturating_add(debt))
            }
        };
        let passed = now.saturating_sub(latest);
        Self {
            numbers,
            level: stored.saturating_sub(numbers.drained(passed)),
            latest,
            behind: latest.saturating_sub(now),
        }
    }

    /// How long it takes until what is in it, and what is pending, has flowed out.
    pub(crate) fn backlog(&self, pending: Cost) -> Nanos {
        let pending = self.numbers.parts_of(pending.units());
        let backlog = self.level.saturating_add(pending);
        self.numbers
            .time_to_drain(backlog)
            .saturating_add(self.behind)
    }

    fn wait_until_parts(&self, parts: u128) -> Nanos {
        let surplus = self.level.saturating_sub(parts);
        if surplus == 0 {
            return Nanos::ZERO;
        }
        let wait = self.numbers.time_to_drain(surplus);
        wait.saturating_add(self.behind)
    }
}

impl admission::Usage for BucketUsage {
    fn used(&self) -> u64 {
        self.numbers.units_of(self.level)
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        self.wait_until_parts(self.numbers.parts_of(room))
    }

    fn wait_until_empty(&self) -> Nanos {
        self.wait_until_parts(0)
    }
}

/// Adds units at an instant without asking whether they fit. Returns their place.
pub(crate) fn charge(words: &mut [u64], reading: &BucketUsage, now: Nanos, units: u64) -> u64 {
    let level = reading
        .level
        .saturating_add(reading.numbers.parts_of(units));
    let slice = history::charge(words, reading, now, units);
    store(words, reading, level);
    note_charged(words, now, units);
    history::place(slice, raise_mark(words, now, units))
}

/// Counts units as charged here.
fn note_charged(words: &mut [u64], now: Nanos, units: u64) {
    if let Some([mark, charged, begun]) = words.get_mut(MARK..=BEGUN) {
        begin((mark, begun), now);
        *charged = charged.wrapping_add(units);
    }
}

/// Counts parts of the level as given back here.
fn note_given(words: &mut [u64], now: Nanos, numbers: &Numbers, parts: u128) {
    if let Some([mark, _, begun, given]) = words.get_mut(MARK..=GIVEN) {
        begin((mark, begun), now);
        let more = parts.saturating_mul(u128::from(GIVEN_PARTS));
        let more = more.checked_div(numbers.parts()).unwrap_or(0);
        *given = given.wrapping_add(u64::try_from(more).unwrap_or(u64::MAX));
    }
}

/// Begins to count what is charged and given back here. What others charged may have raised the mark before: a place
/// of a counter that went must lie below.
fn begin((mark, begun): (&mut u64, &mut u64), now: Nanos) {
    if *begun == 0 {
        *begun = now.as_nanos();
        *mark = (*mark).max(*begun);
    }
}

/// Puts units on top. Returns the mark.
fn raise_mark(words: &mut [u64], now: Nanos, units: u64) -> u64 {
    let Some(mark) = words.get_mut(MARK) else {
        return 0;
    };
    if *mark == 0 {
        // Above the places of a counter of this key that went before.
        *mark = now.as_nanos();
    }
    *mark = mark.wrapping_add(units);
    *mark
}

/// Takes back what a charge still adds to the level, for all that is known. Returns whether a word changed.
///
/// It lies under what was charged later, and has flowed out for so long at most: each of these, as what was charged
/// lately, says how much is left at least.
pub(crate) fn refund_at(
    words: &mut [u64],
    reading: &BucketUsage,
    now: Nanos,
    (place, age, cost): (u64, Nanos, Cost),
) -> bool {
    let mark = words.get(MARK).copied().unwrap_or(0);
    let begun = words.get(BEGUN).copied().unwrap_or(0);
    // A place that was never made is after all: then more lies on top than there is.
    let charged_after = history::charged_after(place, mark);
    let on_top = reading.numbers.parts_of(charged_after);
    let given = reading.numbers.parts_of(cost.units());
    let mut left = reading.level.saturating_sub(on_top);
    // A place of a counter that went lies before this one has begun.
    if begun > 0 && charged_after <= mark.wrapping_sub(begun) {
        left = left.max(given.saturating_sub(reading.numbers.drained(age)));
        let which = history::Which::Place(place, age);
        if let Some(floor) = history::take_out(words, reading, now, (which, cost)) {
            left = left.max(reading.level.saturating_sub(floor));
        }
    }
    if charged_after == 0
        && given <= left
        && let Some(mark) = words.get_mut(MARK)
    {
        // The last charge goes as if it had never been: it must not lie on those before.
        *mark = mark.wrapping_sub(cost.units());
    }
    take(words, reading, now, given.min(left))
}

/// Takes back what a charge that is so old at most still adds to the level, for all that is known, at most down to
/// nothing. Returns whether a word changed.
pub(crate) fn refund(
    words: &mut [u64],
    reading: &BucketUsage,
    now: Nanos,
    (cost, age): (Cost, Nanos),
) -> bool {
    let given = reading.numbers.parts_of(cost.units());
    let mut left = given.saturating_sub(reading.numbers.drained(age));
    if left < given {
        let which = history::Which::Age(age);
        if let Some(floor) = history::take_out(words, reading, now, (which, cost)) {
            left = left.max(reading.level.saturating_sub(floor));
        }
    }
    take(words, reading, now, given.min(left))
}

/// The capacity that a bucket saw last.
pub(crate) fn capacity_of(words: &[u64]) -> u64 {
    words.get(3).copied().unwrap_or(0)
}

/// The limit that a bucket saw last.
pub(crate) fn limit_of(words: &[u64]) -> u64 {
    words.get(2).copied().unwrap_or(0)
}

fn take(words: &mut [u64], reading: &BucketUsage, now: Nanos, parts: u128) -> bool {
    let level = reading.level.saturating_sub(parts);
    if level == reading.level {
        return false;
    }
    let taken = reading.level.saturating_sub(level);
    let instants = (reading.latest, now.max(reading.latest));
    history::note(words, reading.numbers.window, instants, 0);
    store(words, reading, level);
    note_given(words, now, &reading.numbers, taken);
    true
}

fn store(words: &mut [u64], reading: &BucketUsage, parts: u128) {
    if let [high, low, limit, capacity, ..] = words {
        *high = u64::try_from(parts >> u64::BITS).unwrap_or(u64::MAX);
        *low = u64::try_from(parts & u128::from(u64::MAX)).unwrap_or(u64::MAX);
        *limit = reading.numbers.limit;
        *capacity = reading.numbers.capacity;
    }
}

#[cfg(test)]
mod tests;

//! Many series of one counter: the two oldest become one, if nobody has written them for an hour or there are too many.
//!
//! Nobody writes that one. Its number is made of theirs, and so is what it says: two stores that both decide, as after
//! a cut, fold the same two into the same one, and it counts once when they hear of each other. Had each taken them into
//! its own series, both would tell of them.
//!
//! Knows nothing of links. Invariants: nothing is counted that neither said; who only keeps copies folds nothing.

use super::merge::void_end;
use crate::{
    counter::{Moment, merge},
    key::KeyHash,
    series::{SEED, SeriesWords, Writers},
    store::{
        ban,
        cell::{self, Foreign, Identity, Role, Standing},
        replication::total::{FEW_SERIES, MAX_COPIED, MAX_SERIES},
        shard::Shard,
    },
    units::Nanos,
};

/// A series that nobody has written for so long is settled: its writer counts on no more, and all that hold it know the
/// same of it.
const SETTLED_AFTER: Nanos = Nanos::from_millis(3_600_000);

/// A series of another writer, in the order in which they are folded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Found {
    is_recent: bool,
    /// Whether its writer may count on: what it says after it was folded counts beside it.
    may_grow: bool,
    latest: Nanos,
    writer: u64,
}

impl Shard {
    /// Makes a place for one more series of a counter; false if there is none.
    pub(in crate::store) fn make_place(&mut self, at: Moment, name: (KeyHash, Identity)) -> bool {
        let decides = self.is_open(name.0);
        let (few, most) = match (decides, name.1.is_bucket()) {
            (true, true) => (FEW_SERIES, FEW_SERIES),
            (true, false) => (FEW_SERIES, MAX_SERIES),
            (false, _) => (MAX_COPIED, MAX_COPIED),
        };
        // The own series is one of them: what this store tells of a counter must find its place in another.
        let own = usize::from(self.find(name.0, name.1).is_some());
        let held = self.count_series(name).saturating_add(own);
        if held < few {
            return true;
        }
        let (mut series, over) = self.series_of(at, name);
        for writer in &over {
            self.remove_series(name, *writer);
        }
        if !over.is_empty() || !decides {
            return !over.is_empty();
        }
        series.sort_unstable();
        match *series.as_slice() {
            // Where two decide, each may know of recent ones that the other does not.
            [_, other, ..] if other.is_recent && held < most => true,
            [one, other, ..] => self.fold(at, name, [one.writer, other.writer]),
            _ => held < most,
        }
    }

    fn count_series(&self, name: (KeyHash, Identity)) -> usize {
        let mut series = 0_usize;
        self.each_cell_of_counter(name, |_, cell| {
            series = series.saturating_add(usize::from(cell::role(cell) == Role::Foreign));
        });
        series
    }

    /// The series of others that can be folded, and the writers of those that are over.
    fn series_of(&self, at: Moment, name: (KeyHash, Identity)) -> (Vec<Found>, Vec<u64>) {
        let (mut series, mut over) = (Vec::new(), Vec::new());
        self.each_cell_of_counter(name, |_, cell| {
            let Some(kept) = cell::kept(cell).filter(|_| cell::role(cell) == Role::Foreign) else {
                return;
            };
            if cell::standing_of_foreign(cell, at) == Standing::Empty {
                over.push(kept.writer);
            } else if kept.writer != SEED {
                let latest = kept.local_latest(at.now);
                let is_recent = latest.saturating_add(SETTLED_AFTER) > at.now;
                series.push(Found {
                    is_recent,
                    may_grow: is_recent && cell::version(cell) < cell::MOST_VERSION,
                    latest,
                    writer: kept.writer,
                });
            }
        });
        (series, over)
    }

    /// Puts one series in the place of two; false if one of them is not there.
    fn fold(&mut self, at: Moment, name: (KeyHash, Identity), both: [u64; 2]) -> bool {
        let [Some(one), Some(other)] = both.map(|writer| self.known(name, writer)) else {
            return false;
        };
        let (Some(first), Some(second)) = (one.kept(), other.kept()) else {
            return false;
        };
        let newest = self.handle_of(name, other.writer);
        let newest = newest.and_then(|handle| self.cell(handle));
        let (rule, seen) = newest.map_or((None, 0), |cell| (cell::rule_of(cell), cell::seen(cell)));
        let writer = folded(both);
        let (latest, words) = if let Some(rule) = &rule {
            let void = self.void_of(name);
            let writers = Writers {
                own: writer,
                tombstoned: &void,
                was_tombstoned: &void,
            };
            merge::compact(rule, at, [first, second], writers)
        } else {
            let mut words = SeriesWords::from_elem(0, ban::WORDS);
            for kept in [first, second] {
                ban::mix(&mut words, at.now, kept.words, kept.offset);
            }
            (
                first.local_latest(at.now).max(second.local_latest(at.now)),
                words,
            )
        };
        for known in [&one, &other] {
            let end = void_end(at, rule.as_ref(), known.kept());
            self.insert_void(at, name, (known.writer, known.version), (seen, end));
        }
        let foreign = Foreign {
            writer,
            version: cell::MOST_VERSION,
            seen,
            is_full: rule.is_some_and(|rule| cell::is_full(&rule.algorithm)),
        };
        self.insert_foreign(at.now, name, &foreign, (latest, 0), &words);
        self.tally.folded = self.tally.folded.saturating_add(1);
        true
    }
}

/// The number of what two series are folded into, the same in any order: their numbers mixed as `SplitMix64` does
/// (Steele, Lea, Flood: Fast Splittable Pseudorandom Number Generators, 2014).
fn folded([one, other]: [u64; 2]) -> u64 {
    let mixed = mix(one.min(other)).wrapping_add(one.max(other));
    mix(mixed).min(SEED.saturating_sub(1))
}

const fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

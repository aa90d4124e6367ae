//! Totals: what is decided on, made of what each writer has counted.
//!
//! A store that only keeps copies has no total; the first check or change makes it. Knows nothing of messages.
//! Invariant: a total with series beside it is marked, and what it holds of each is what its cell says.

use smallvec::SmallVec;

use crate::store::{
    ban,
    cell::{self, Foreign, Identity, Part, Role},
    decide::is_of_entries,
    handle::Handle,
    shard::{Found, Shard},
};
use crate::{
    algorithm::{bucket, log},
    counter::{self, CounterMut, CounterRef, Moment, merge},
    key::KeyHash,
    rule::{MAX_LOG_LIMIT, Rule},
    series::{SEED, SeriesRef, SeriesWords},
    units::Nanos,
};

/// Series of a counter, the own one included, from which on a store that decides folds those that are settled.
pub(in crate::store) const FEW_SERIES: usize = 8;
/// And that it holds at most. Of a bucket it holds the few: each of its series tells of all others.
pub(in crate::store) const MAX_SERIES: usize = 24;
/// And where it only keeps copies: what a store that decides holds, and what that has held lately and folded
/// since. Copies are never folded: who decides does that.
pub(in crate::store) const MAX_COPIED: usize = 32;
/// The longest ring of entries: what the largest limit needs.
pub(in crate::store) const MOST_ENTRY_WORDS: usize = log::words_for(MAX_LOG_ENTRIES);
const MAX_LOG_ENTRIES: usize = 10_000;
const _: () = assert!(
    FEW_SERIES <= bucket::merge::MAX_OTHER_WRITERS,
    "a series of a store that decides tells of all that it holds"
);
const _: () = assert!(
    MAX_LOG_LIMIT == 10_000,
    "the longest ring fits the largest limit"
);

/// A total that has no cell.
struct Gathered {
    /// What it notes of a rule.
    seen: u64,
    latest: Nanos,
    words: Vec<u64>,
}

impl Shard {
    /// Looks at what checks have charged: at the total, or at what that would be; `None` if there is nothing.
    #[inline]
    pub(in crate::store) fn with_held<T>(
        &self,
        at: Moment,
        (key, rule): (KeyHash, &Rule),
        look: impl FnOnce(Option<CounterRef<'_>>) -> T,
    ) -> T {
        let identity = Identity::of(&rule.algorithm, Part::Charges);
        match self.look_up(key, identity) {
            Found::Total(handle) => look(self.cell(handle).and_then(cell::held)),
            Found::Nothing => look(None),
            Found::Others => {
                let total = self.gathered(at, (key, identity), rule);
                let Gathered {
                    seen,
                    latest,
                    words,
                } = total;
                look(Some(CounterRef {
                    seen,
                    latest,
                    words: &words,
                }))
            }
        }
    }

    /// Makes the total of a counter of which only others' series are held.
    pub(in crate::store) fn gather(&mut self, at: Moment, name: (KeyHash, Identity), rule: &Rule) {
        if self.look_up(name.0, name.1) != Found::Others {
            return;
        }
        let Gathered {
            seen,
            latest,
            words,
        } = self.gathered(at, name, rule);
        let cell = self.insert(at.now, name, (seen, latest), words.len());
        if let Some(own) = cell.get_mut(cell::HEADER_WORDS..) {
            copy_words(rule, &words, own);
        }
        cell::mark(cell);
        // With its own there may be one too many.
        if self.kept_of(name).len() >= FEW_SERIES {
            self.make_place(at, name);
        }
    }

    fn gathered(&self, at: Moment, name: (KeyHash, Identity), rule: &Rule) -> Gathered {
        let kept: SmallVec<[SeriesRef<'_>; FEW_SERIES]> = self.kept_of(name);
        let words = if is_of_entries(rule) {
            ring_words(merge::words_needed(rule, None, &kept))
        } else {
            counter::word_count(&rule.algorithm)
        };
        let (mut latest, mut words) = (Nanos::ZERO, vec![0; words]);
        let total = CounterMut {
            seen: rule.recorded_capacity(),
            latest: &mut latest,
            words: &mut words,
        };
        merge::combine(rule, total, at, &kept, &self.void_of(name));
        let seen = self.noted_last(at.now, name, &kept);
        Gathered {
            seen: seen.unwrap_or_else(|| rule.recorded_capacity()),
            latest,
            words,
        }
    }

    /// What a bucket noted of its rule at the last charge: how much a lower ceiling of now takes away.
    fn noted_last(
        &self,
        now: Nanos,
        name: (KeyHash, Identity),
        kept: &[SeriesRef<'_>],
    ) -> Option<u64> {
        let all = kept.iter().copied().filter(|_| name.1.is_bucket());
        let newest = bucket::merge::newest(all, now)?;
        self.cell(self.handle_of(name, newest.writer)?)
            .map(cell::seen)
    }

    /// What is held of others' series of a counter.
    pub(in crate::store) fn kept_of(
        &self,
        name: (KeyHash, Identity),
    ) -> SmallVec<[SeriesRef<'_>; FEW_SERIES]> {
        let handles = self.handles_of(name);
        let cells = handles.iter().filter_map(|handle| self.cell(*handle));
        cells
            .filter(|cell| cell::role(cell) == Role::Foreign)
            .filter_map(cell::kept)
            .collect()
    }

    /// Where all cells of a counter lie.
    pub(in crate::store) fn handles_of(
        &self,
        name: (KeyHash, Identity),
    ) -> SmallVec<[Handle; FEW_SERIES]> {
        let mut handles = SmallVec::new();
        self.each_cell_of_counter(name, |handle, _| handles.push(handle));
        handles
    }

    /// The ban of a key, of all writers.
    #[inline]
    pub(in crate::store) fn ban(&self, now: Nanos, key: KeyHash) -> Option<[u64; ban::WORDS]> {
        let mut words = None;
        self.each_cell_of_counter((key, Identity::BAN), |_, cell| match cell::role(cell) {
            Role::Total => {
                let own = cell::held(cell).map_or(&[][..], |held| held.words);
                ban::mix(words.get_or_insert([0; ban::WORDS]), now, own, 0);
            }
            Role::Foreign => {
                if let Some(kept) = cell::kept(cell) {
                    let known = words.get_or_insert([0; ban::WORDS]);
                    ban::mix(known, now, kept.words, kept.offset);
                }
            }
            Role::Void => {}
        });
        words
    }

    /// Says of all that a new counter has that another has counted it.
    pub(in crate::store) fn set_seed(&mut self, now: Nanos, (key, identity): (KeyHash, Identity)) {
        let Some(cell) = self.find_mut(key, identity) else {
            return;
        };
        cell::set_sent(cell);
        cell::mark(cell);
        let Some(held) = cell::held(cell) else { return };
        let (seen, latest) = (held.seen, held.latest);
        let words = SeriesWords::from_slice(held.words);
        if let Some(rule) = cell::rule_of(cell) {
            cell::mix(cell, |held| merge::clear_local_charges(&rule, held.words));
        }
        let seed = Foreign {
            writer: SEED,
            version: 1,
            seen,
            is_full: false,
        };
        self.insert_foreign(now, (key, identity), &seed, (latest, 0), &words);
    }

    /// Adds a cell for another writer's series.
    pub(in crate::store) fn insert_foreign(
        &mut self,
        now: Nanos,
        name: (KeyHash, Identity),
        foreign: &Foreign,
        (latest, offset): (Nanos, u64),
        words: &[u64],
    ) {
        // The offset goes before the words.
        let own_words = words.len().saturating_add(1);
        self.insert_other(now, name.0, own_words, |cell| {
            cell::start_foreign(cell, name, foreign, (latest, offset));
            let own = cell.get_mut(cell::HEADER_WORDS.saturating_add(1)..);
            if let Some(own) = own.and_then(|own| own.get_mut(..words.len())) {
                own.copy_from_slice(words);
            }
        });
    }

    /// Gives a ring of entries that many words, unless the budget or counters at their limit leave no room.
    pub(in crate::store) fn lengthen_to(
        &mut self,
        at: Moment,
        name: (KeyHash, Identity),
        words: usize,
    ) {
        let words = words.min(MOST_ENTRY_WORDS);
        let Some(cell) = self.find(name.0, name.1) else {
            return;
        };
        let Some(held) = cell::held(cell) else { return };
        if words <= held.words.len() || !self.could_hold(words) {
            return;
        }
        let mut copy = vec![0; words];
        log::copy_to(held.words, &mut copy);
        let (seen, latest, before) = (held.seen, held.latest, held.words.len());
        let state = cell::state(cell);
        self.remove_one(name.0, name.1);
        // No limit is forgotten for a longer ring: without room the two oldest entries become one.
        let fits = self.make_spare_room(at.now, cell::length(words));
        let words = if fits { words } else { before };
        let cell = self.insert(at.now, name, (seen, latest), words);
        cell::set_state(cell, state);
        if let Some(own) = cell.get_mut(cell::HEADER_WORDS..) {
            log::copy_to(&copy, own);
        }
    }
}

/// Words of a ring that holds as much as one of so many: few lengths, so that there are few arenas.
pub(in crate::store) fn ring_words(words: usize) -> usize {
    let mut longer = log::MIN_WORDS;
    let mut entries = FEWEST_ENTRIES;
    while longer < words && longer < MOST_ENTRY_WORDS {
        entries = entries.saturating_mul(2);
        longer = log::words_for(entries).min(MOST_ENTRY_WORDS);
    }
    longer
}

const FEWEST_ENTRIES: usize = 3;
const _: () = assert!(
    log::words_for(FEWEST_ENTRIES) == log::MIN_WORDS,
    "the smallest ring has three entries"
);

/// Copies a counter's words into a cell that may have more.
pub(in crate::store) fn copy_words(rule: &Rule, words: &[u64], own: &mut [u64]) {
    if is_of_entries(rule) {
        log::copy_to(words, own);
    } else if let Some(own) = own.get_mut(..words.len()) {
        own.copy_from_slice(words);
    }
}

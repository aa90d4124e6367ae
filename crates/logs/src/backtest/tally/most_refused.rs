//! Finds the most refused keys with the Space-Saving algorithm.
//!
//! Counts are exact until the sketch is full. After that, a new key replaces the key with the fewest refusals
//! and inherits its count as a possible overcount. Any key with more than `total / capacity` refusals is kept.

use std::collections::{BTreeSet, HashMap};

use tollgate_limit::KeyHash;

use crate::format::printable;

/// Longer attribute values are truncated, which bounds the memory per key.
const MAX_SHOWN: usize = 64;

/// A Space-Saving sketch of refusals per key.
#[derive(Debug)]
pub(crate) struct MostRefused {
    capacity: usize,
    keys: HashMap<KeyHash, Entry>,
    /// The same keys, ordered by count.
    by_count: BTreeSet<(u64, KeyHash)>,
    exact: bool,
}

#[derive(Debug)]
struct Entry {
    count: u64,
    too_high_by: u64,
    values: Vec<String>,
}

/// A key and how often it was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RefusedKey {
    /// The values of the key's attributes.
    pub(crate) values: Vec<String>,
    pub(crate) refused: u64,
    /// The largest possible overcount in `refused`.
    pub(crate) too_high_by: u64,
}

impl MostRefused {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity: capacity.max(1),
            keys: HashMap::new(),
            by_count: BTreeSet::new(),
            exact: true,
        }
    }

    /// Whether no key has been replaced, so that all counts are exact.
    pub(crate) const fn is_exact(&self) -> bool {
        self.exact
    }

    /// Counts a refusal. `values` are the key's attribute values, for display.
    pub(crate) fn count(&mut self, key: KeyHash, values: impl Iterator<Item = impl AsRef<str>>) {
        if let Some(entry) = self.keys.get_mut(&key) {
            self.by_count.remove(&(entry.count, key));
            entry.count = entry.count.saturating_add(1);
            self.by_count.insert((entry.count, key));
            return;
        }
        let mut inherited = 0;
        if self.keys.len() >= self.capacity
            && let Some((least, evicted)) = self.by_count.pop_first()
        {
            self.keys.remove(&evicted);
            self.exact = false;
            inherited = least;
        }
        let count = inherited.saturating_add(1);
        self.by_count.insert((count, key));
        let entry = Entry {
            count,
            too_high_by: inherited,
            values: values
                .map(|value| printable(&truncate(value.as_ref())))
                .collect(),
        };
        self.keys.insert(key, entry);
    }

    /// The `wanted` most refused keys, in descending order. Ties are ordered by their values.
    pub(crate) fn top(&self, wanted: usize) -> Vec<RefusedKey> {
        let mut all: Vec<_> = self.keys.values().collect();
        all.sort_unstable_by(|one, other| {
            let more = other.count.cmp(&one.count);
            more.then_with(|| one.values.cmp(&other.values))
        });
        let first = all.into_iter().take(wanted).map(|entry| RefusedKey {
            values: entry.values.clone(),
            refused: entry.count,
            too_high_by: entry.too_high_by,
        });
        first.collect()
    }
}

fn truncate(value: &str) -> String {
    match value.char_indices().nth(MAX_SHOWN) {
        Some((end, _)) => format!("{}…", value.get(..end).unwrap_or_default()),
        None => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::KeyHash;

    use super::{MAX_SHOWN, MostRefused};

    fn refused(sketch: &mut MostRefused, number: u64) {
        let text = number.to_string();
        sketch.count(
            KeyHash::from_halves(number, number),
            [text.as_str()].into_iter(),
        );
    }

    fn first(sketch: &MostRefused, wanted: usize) -> Vec<(String, u64, u64)> {
        let first = sketch.top(wanted).into_iter();
        first
            .map(|key| (key.values.concat(), key.refused, key.too_high_by))
            .collect()
    }

    #[test]
    fn few_keys_are_counted_exactly() {
        let mut sketch = MostRefused::new(3);
        for number in [5, 7, 5, 9, 7, 5] {
            refused(&mut sketch, number);
        }
        assert!(sketch.is_exact());
        let wanted = [("5", 3, 0), ("7", 2, 0), ("9", 1, 0)];
        assert_eq!(
            first(&sketch, 10),
            wanted.map(|(key, n, high)| (key.to_owned(), n, high))
        );
        assert_eq!(first(&sketch, 1).len(), 1);
    }

    #[test]
    fn a_key_that_is_refused_often_is_found_among_many() {
        let mut sketch = MostRefused::new(20);
        for number in 1000..3000 {
            refused(&mut sketch, number);
            if number % 4 == 0 {
                refused(&mut sketch, 1);
            }
        }
        assert!(!sketch.is_exact());
        assert_eq!((sketch.keys.len(), sketch.by_count.len()), (20, 20));
        let (key, count, too_high_by) = first(&sketch, 1).remove(0);
        assert_eq!(key, "1");
        assert!(
            count - too_high_by <= 500 && 500 <= count,
            "{count} - {too_high_by}"
        );
    }

    #[test]
    fn a_long_value_is_cut_off() {
        let mut sketch = MostRefused::new(1);
        let long = "é".repeat(MAX_SHOWN + 1);
        sketch.count(KeyHash::from_halves(1, 1), [long.as_str()].into_iter());
        assert_eq!(
            first(&sketch, 1)[0].0,
            format!("{}…", "é".repeat(MAX_SHOWN))
        );
    }
}

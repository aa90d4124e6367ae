//! Finds the most refused keys in fixed memory.

use std::cmp::Reverse;

use tollgate_limit::{KeyHash, SpaceSaving, text::shorten};

use super::request_groups::RequestGroups;
use crate::format::printable;

/// Longer attribute values are truncated, which bounds the memory per key.
const MAX_SHOWN: usize = 64;

/// The refusals of each key, with the values of its attributes and what it asked for.
#[derive(Debug)]
pub(crate) struct MostRefused(SpaceSaving<(Vec<String>, RequestGroups)>);

/// A key and how often it was refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RefusedKey {
    /// The values of the key's attributes.
    pub(crate) values: Vec<String>,
    pub(crate) refused: u64,
    /// The largest possible overcount in `refused`.
    pub(crate) too_high_by: u64,
    pub(crate) requests: RequestGroups,
}

impl MostRefused {
    pub(crate) fn new(capacity: usize) -> Self {
        Self(SpaceSaving::new(capacity))
    }

    /// Whether no key has been replaced, so that all counts are exact.
    pub(crate) fn is_exact(&self) -> bool {
        self.0.iter().all(|key| key.inherited == 0)
    }

    /// Counts a refusal, and returns the key's requests. `values` are the key's attribute values, for display.
    pub(crate) fn count(
        &mut self,
        key: KeyHash,
        values: impl Iterator<Item = impl AsRef<str>>,
    ) -> &mut RequestGroups {
        let shown = values.map(|value| printable(&shorten(value.as_ref(), MAX_SHOWN)));
        let (_, requests) = self
            .0
            .add(key, 1, || (shown.collect(), RequestGroups::default()));
        requests
    }

    /// The `wanted` most refused keys, in descending order. Ties are ordered by their values.
    pub(crate) fn top(&self, wanted: usize) -> Vec<RefusedKey> {
        let mut all: Vec<_> = self.0.iter().collect();
        all.sort_by_key(|key| (Reverse(key.count), &key.value.0));
        let first = all.into_iter().take(wanted).map(|key| RefusedKey {
            values: key.value.0.clone(),
            requests: key.value.1.clone(),
            refused: key.count,
            too_high_by: key.inherited,
        });
        first.collect()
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
        assert_eq!(sketch.top(100).len(), 20);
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

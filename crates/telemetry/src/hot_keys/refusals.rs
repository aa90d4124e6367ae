//! Finds the most refused keys of the last hour or day, in bounded memory.
//!
//! The sketch of the most frequent keys cannot supply them: under load it evicts a key that is always refused but has
//! a small share of all checks. So each slice of time has a Space-Saving summary of the sampled refusals alone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use tollgate_limit::{KeyHash, Nanos, SpaceSaving};

use super::key_name::KeyName;
use crate::retention::{DAY, RETENTION};

/// How a record divides its time into slices.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slicing {
    length: Nanos,
    retention: Nanos,
    /// The most keys of the current slice. A key with more than one in this many refusals is certain to be among them.
    capacity: usize,
    /// The most keys that are kept of a slice that has ended.
    kept: usize,
}

pub(super) const LAST_HOUR: Slicing = Slicing {
    length: Nanos::from_millis(60_000),
    retention: RETENTION,
    capacity: 64,
    kept: 24,
};
pub(super) const LAST_DAY: Slicing = Slicing {
    length: Nanos::from_millis(3_600_000),
    retention: DAY,
    capacity: 256,
    kept: 64,
};

#[derive(Debug)]
pub(super) struct Refusals {
    slicing: Slicing,

    /// A slice begins with a refusal, so idle time takes no memory.
    current: Option<Slice<SpaceSaving<Entry>>>,
    /// Oldest first.
    ended: VecDeque<Slice<Vec<Entry>>>,
}

#[derive(Debug)]
struct Slice<T> {
    started_at: Nanos,
    entries: T,
}

#[derive(Clone, Debug)]
struct Entry {
    key: KeyHash,
    refused: u64,
    first_at: Nanos,
    last_at: Nanos,
    description: Arc<Description>,
}

/// A refused key, as its first sampled check in a slice showed it.
#[derive(Clone, Debug)]
pub(super) struct Description {
    pub(super) policy: Box<str>,
    /// Only the name, because the limit would keep each replaced file of networks in memory.
    pub(super) limit: Box<str>,
    pub(super) name: Arc<KeyName>,
    /// The key attributes of the check's other limits, as far as all later refusals had them too.
    pub(super) seen_with: Vec<(String, String)>,
}

impl Description {
    /// Keeps only those of `seen_with` that another refusal `has`, so that a shared key blames no one caller.
    pub(super) fn narrow(this: &mut Arc<Self>, has: impl Fn(&(String, String)) -> bool) {
        if !this.seen_with.iter().all(&has) {
            Arc::make_mut(this).seen_with.retain(has);
        }
    }
}

/// The refusals of one key in a span of time.
pub(super) struct Total {
    pub(super) refused: u64,
    pub(super) last_at: Nanos,
    pub(super) description: Arc<Description>,
}

impl Refusals {
    pub(super) const fn new(slicing: Slicing) -> Self {
        Self {
            slicing,
            current: None,
            ended: VecDeque::new(),
        }
    }

    /// Counts `weight` refusals of a key. Calls `describe` only if the current slice lacks the key.
    pub(super) fn add(
        &mut self,
        now: Nanos,
        key: KeyHash,
        weight: u64,
        describe: impl FnOnce() -> Description,
    ) -> &mut Arc<Description> {
        self.expire(now);
        let slice = self.current.get_or_insert_with(|| Slice {
            started_at: now,
            entries: SpaceSaving::new(self.slicing.capacity),
        });
        let entry = slice.entries.add(key, weight, || Entry {
            key,
            refused: 0,
            first_at: now,
            last_at: now,
            description: Arc::new(describe()),
        });
        entry.refused = entry.refused.saturating_add(weight);
        entry.last_at = entry.last_at.max(now);
        &mut entry.description
    }

    /// Ends the current slice if it is over, and drops the slices that no snapshot can cover.
    pub(super) fn expire(&mut self, now: Nanos) {
        if let Some(Slice {
            started_at,
            entries,
        }) = self
            .current
            .take_if(|slice| now.saturating_sub(slice.started_at) >= self.slicing.length)
        {
            let mut entries: Vec<_> = entries.iter().map(|key| key.value.clone()).collect();
            entries.sort_by_key(|entry| Reverse(entry.refused));
            entries.truncate(self.slicing.kept);
            entries.shrink_to_fit();
            self.ended.push_back(Slice {
                started_at,
                entries,
            });
        }
        let max_age = self.slicing.retention.saturating_add(self.slicing.length);
        while self
            .ended
            .pop_front_if(|slice| now.saturating_sub(slice.started_at) > max_age)
            .is_some()
        {}
    }

    fn newest_first(&self) -> impl Iterator<Item = &Entry> {
        let current = self.current.iter().flat_map(|slice| slice.entries.iter());
        let ended = self.ended.iter().rev().flat_map(|slice| &slice.entries);
        current.map(|key| &key.value).chain(ended)
    }

    /// The keys that these records have since `start`, most refused first.
    pub(super) fn since(records: &[&Self], start: Nanos) -> Vec<Total> {
        let mut totals = BTreeMap::<KeyHash, Total>::new();
        let entries = records.iter().flat_map(|record| record.newest_first());
        for entry in entries.filter(|it| it.last_at >= start) {
            let total = totals.entry(entry.key).or_insert_with(|| Total {
                refused: 0,
                last_at: entry.last_at,
                description: Arc::clone(&entry.description),
            });
            total.last_at = total.last_at.max(entry.last_at);
            total.refused = total.refused.saturating_add(entry.refused_since(start));
            Description::narrow(&mut total.description, |pair| {
                entry.description.seen_with.contains(pair)
            });
        }
        let mut totals: Vec<_> = totals.into_values().collect();
        totals.sort_by_key(|it| Reverse(it.refused));
        totals
    }
}

impl Entry {
    /// Its refusals since a time that is not after the last one. They count as evenly spread.
    fn refused_since(&self, start: Nanos) -> u64 {
        if start <= self.first_at {
            return self.refused;
        }
        let [part, whole] =
            [start, self.first_at].map(|it| u128::from(self.last_at.saturating_sub(it).as_nanos()));
        let share = u128::from(self.refused) * part / whole.max(1);
        u64::try_from(share).unwrap_or(self.refused).max(1)
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{KeyHash, Nanos};

    use super::{Description, KeyName, LAST_DAY, LAST_HOUR, Refusals};

    fn seconds(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1_000)
    }

    fn refuse(refusals: &mut Refusals, second: u64, key: u64) {
        refusals.add(seconds(second), KeyHash::from_halves(key, 0), 1, || {
            Description {
                policy: "default".into(),
                limit: "user".into(),
                name: KeyName {
                    text: key.to_string(),
                    ..KeyName::default()
                }
                .into(),
                seen_with: Vec::new(),
            }
        });
    }

    fn since(refusals: &Refusals, second: u64) -> Vec<(u64, u64)> {
        let totals = Refusals::since(&[refusals], seconds(second)).into_iter();
        totals
            .map(|it| (it.description.name.text.parse().unwrap(), it.refused))
            .collect()
    }

    #[test]
    fn a_burst_is_known_for_a_day_among_other_keys() {
        let mut refusals = Refusals::new(LAST_DAY);
        (0..50).for_each(|_| refuse(&mut refusals, 0, 0));
        (1..8_640).for_each(|key| refuse(&mut refusals, key * 10, key));
        assert_eq!(since(&refusals, 0)[0], (0, 50));
        assert!(refusals.newest_first().count() <= 25 * LAST_DAY.kept + LAST_DAY.capacity);
        refusals.expire(seconds(90_001));
        assert_eq!(since(&refusals, 0)[0].1, 1);
    }

    #[test]
    fn a_span_has_the_refusals_within_it() {
        let mut refusals = Refusals::new(LAST_HOUR);
        (0..600).for_each(|second| refuse(&mut refusals, second, 1));
        (0..7).for_each(|_| refuse(&mut refusals, 1_200, 2));
        assert_eq!(since(&refusals, 0), [(1, 600), (2, 7)]);
        assert_eq!(since(&refusals, 510), [(1, 89), (2, 7)]);
        assert_eq!(since(&refusals, 600), [(2, 7)]);
        assert_eq!(since(&refusals, 1_201), []);
    }

    #[test]
    fn a_steady_key_stands_out_of_a_flood_of_others_in_bounded_memory() {
        let mut refusals = Refusals::new(LAST_HOUR);
        for second in 0..7_200 {
            refuse(&mut refusals, second, 0);
            (1..4).for_each(|other| refuse(&mut refusals, second, second * 4 + other));
        }
        assert_eq!(since(&refusals, 3_600)[0], (0, 3_600));
        let entries: usize = refusals.ended.iter().map(|it| it.entries.len()).sum();
        assert!(entries <= 62 * LAST_HOUR.kept, "{entries}");
        refusals.expire(seconds(11_000));
        assert!(refusals.ended.is_empty() && refusals.current.is_none());
    }
}

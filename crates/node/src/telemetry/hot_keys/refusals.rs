//! Finds the most refused keys of the last hour, in bounded memory.
//!
//! The sketch of the most frequent keys cannot supply them: under load it evicts a key that is always refused but has
//! a small share of all checks. So each minute has a Space-Saving summary of the sampled refusals alone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use tollgate_limit::{KeyHash, Limit, Nanos, SpaceSaving};

use super::key_name::KeyName;
use crate::telemetry::traffic::RETENTION;

const MINUTE: Nanos = Nanos::from_millis(60_000);
/// The most keys of the current minute. A key with more than one in this many refusals is certain to be among them.
const CAPACITY: usize = 64;
/// The most keys that are kept of a minute that has ended.
const KEPT: usize = 24;

#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// A minute begins with a refusal, so idle time takes no memory.
    current: Option<Minute<SpaceSaving<Entry>>>,
    /// Oldest first.
    ended: VecDeque<Minute<Vec<Entry>>>,
}

#[derive(Debug)]
struct Minute<T> {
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

/// A refused key, as its first sampled check in a minute showed it.
#[derive(Clone, Debug)]
pub(super) struct Description {
    pub(super) limit: Arc<Limit>,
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
    /// Counts `weight` refusals of a key. Calls `describe` only if the current minute lacks the key.
    pub(super) fn add(
        &mut self,
        now: Nanos,
        key: KeyHash,
        weight: u64,
        describe: impl FnOnce() -> Description,
    ) -> &mut Arc<Description> {
        self.expire(now);
        let minute = self.current.get_or_insert_with(|| Minute {
            started_at: now,
            entries: SpaceSaving::new(CAPACITY),
        });
        let entry = minute.entries.add(key, weight, || Entry {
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

    /// Ends the current minute if it is over, and drops the minutes that no report can cover.
    pub(super) fn expire(&mut self, now: Nanos) {
        if let Some(Minute {
            started_at,
            entries,
        }) = self
            .current
            .take_if(|minute| now.saturating_sub(minute.started_at) >= MINUTE)
        {
            let mut entries: Vec<_> = entries.iter().map(|key| key.value.clone()).collect();
            entries.sort_by_key(|entry| Reverse(entry.refused));
            entries.truncate(KEPT);
            entries.shrink_to_fit();
            self.ended.push_back(Minute {
                started_at,
                entries,
            });
        }
        let max_age = RETENTION.saturating_add(MINUTE);
        while self
            .ended
            .pop_front_if(|minute| now.saturating_sub(minute.started_at) > max_age)
            .is_some()
        {}
    }

    /// The keys that were refused since `start`, most refused first.
    pub(super) fn since(&self, start: Nanos) -> Vec<Total> {
        let mut totals = BTreeMap::<KeyHash, Total>::new();
        let current = self.current.iter().flat_map(|minute| minute.entries.iter());
        let ended = self.ended.iter().rev().flat_map(|minute| &minute.entries);
        let newest_first = current.map(|key| &key.value).chain(ended);
        for entry in newest_first.filter(|it| it.last_at >= start) {
            let total = totals.entry(entry.key).or_insert_with(|| Total {
                refused: 0,
                last_at: entry.last_at,
                description: Arc::clone(&entry.description),
            });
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
    use std::sync::Arc;

    use tollgate_limit::{Fallback, HashKey, KeyHash, Limit, Nanos};

    use super::{Description, KEPT, KeyName, Refusals};
    use crate::node::tests::cluster::limit;

    fn seconds(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1_000)
    }

    fn refuse(refusals: &mut Refusals, second: u64, key: u64) {
        refusals.add(seconds(second), KeyHash::from_halves(key, 0), 1, || {
            let spec = limit("user", 1, Fallback::Deny);
            Description {
                limit: Arc::new(Limit::new("default", spec, &HashKey::new([1; 16])).unwrap()),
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
        let totals = refusals.since(seconds(second)).into_iter();
        totals
            .map(|it| (it.description.name.text.parse().unwrap(), it.refused))
            .collect()
    }

    #[test]
    fn a_span_has_the_refusals_within_it() {
        let mut refusals = Refusals::default();
        (0..600).for_each(|second| refuse(&mut refusals, second, 1));
        (0..7).for_each(|_| refuse(&mut refusals, 1_200, 2));
        assert_eq!(since(&refusals, 0), [(1, 600), (2, 7)]);
        assert_eq!(since(&refusals, 510), [(1, 89), (2, 7)]);
        assert_eq!(since(&refusals, 600), [(2, 7)]);
        assert_eq!(since(&refusals, 1_201), []);
    }

    #[test]
    fn a_steady_key_stands_out_of_a_flood_of_others_in_bounded_memory() {
        let mut refusals = Refusals::default();
        for second in 0..7_200 {
            refuse(&mut refusals, second, 0);
            (1..4).for_each(|other| refuse(&mut refusals, second, second * 4 + other));
        }
        assert_eq!(since(&refusals, 3_600)[0], (0, 3_600));
        let entries: usize = refusals.ended.iter().map(|it| it.entries.len()).sum();
        assert!(entries <= 62 * KEPT, "{entries}");
        refusals.expire(seconds(11_000));
        assert!(refusals.ended.is_empty() && refusals.current.is_none());
    }
}

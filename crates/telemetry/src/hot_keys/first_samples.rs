//! Holds the first sample of each recent key by its hash alone, so that a key which never recurs needs no name.
//!
//! The table is set-associative and never evicts a live entry. If a key's set is full, the caller counts the sample in
//! the sketch instead, so every sample counts exactly once.

use tollgate_limit::{KeyHash, Nanos};

/// With [`WAYS`], room for the samples of two periods, in 192 KiB.
const SETS: u16 = 2_048;
const WAYS: usize = 4;

#[derive(Debug)]
pub(super) struct FirstSamples {
    sets: Box<[[Entry; WAYS]]>,
    /// Entries of earlier periods have expired.
    oldest_period: Nanos,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// The half of the key's hash that does not select the set.
    tag: u64,
    /// The start of the sample's period.
    period: Nanos,
    /// Zero if the entry was never used.
    weight: u64,
}

impl Entry {
    fn is_live(&self, oldest_period: Nanos) -> bool {
        self.weight > 0 && self.period >= oldest_period
    }
}

impl Default for FirstSamples {
    fn default() -> Self {
        Self {
            sets: vec![[Entry::default(); WAYS]; SETS.into()].into(),
            oldest_period: Nanos::ZERO,
        }
    }
}

impl FirstSamples {
    /// Returns false, and changes nothing, if the key already has a sample or there is no room.
    pub(super) fn insert(&mut self, key: KeyHash, period: Nanos, weight: u64) -> bool {
        if self.weight_of(key) > 0 {
            return false;
        }
        let mut set = self.sets[set_of(key)].iter_mut();
        let Some(free) = set.find(|entry| !entry.is_live(self.oldest_period)) else {
            return false;
        };
        *free = Entry {
            tag: key.high(),
            period,
            weight,
        };
        true
    }

    /// The number of checks that the key's sample represents, or zero if it has none.
    pub(super) fn weight_of(&self, key: KeyHash) -> u64 {
        let mut set = self.sets[set_of(key)].iter();
        set.find(|entry| entry.tag == key.high() && entry.is_live(self.oldest_period))
            .map_or(0, |entry| entry.weight)
    }

    pub(super) const fn expire_before(&mut self, period: Nanos) {
        self.oldest_period = period;
    }
}

fn set_of(key: KeyHash) -> usize {
    usize::try_from(key.low() % u64::from(SETS)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{KeyHash, Nanos};

    use super::FirstSamples;

    #[test]
    fn a_full_set_keeps_its_samples_until_they_expire() {
        let mut samples = FirstSamples::default();
        let keys = [1, 2, 3, 4, 5].map(|tag| KeyHash::from_halves(tag, 0));
        let inserted = keys.map(|key| samples.insert(key, Nanos::ZERO, 8));
        assert_eq!(inserted, [true, true, true, true, false]);
        assert_eq!(keys.map(|key| samples.weight_of(key)), [8, 8, 8, 8, 0]);
        let later = Nanos::from_millis(20_000);
        samples.expire_before(later);
        assert!(samples.insert(keys[4], later, 1));
        assert!(!samples.insert(keys[4], later, 2));
        assert_eq!(keys.map(|key| samples.weight_of(key)), [0, 0, 0, 0, 1]);
    }
}

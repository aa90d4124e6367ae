//! Tracks each key's peak demand per epoch-aligned period, and computes percentiles over the keys.
//!
//! Demand includes refused requests. When there are too many keys, the sample is halved by key hash, as often
//! as needed. A key that remains has been tracked since its first request, so its peak is exact, and the
//! percentiles are those of a uniform sample.

use std::collections::{BTreeSet, HashMap};

use tollgate_limit::{KeyHash, Nanos};

/// The peak demand of a sample of keys.
#[derive(Debug)]
pub(crate) struct Peaks {
    period: Nanos,
    max_keys: usize,
    keys: HashMap<KeyHash, Peak>,
    /// A key is in the sample if its hash ends in this many zero bits.
    sample_bits: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Peak {
    /// The index of the period that `units` belongs to.
    period: u64,
    units: u64,
    most: u64,
}

/// The distribution of peak demand over keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeakSummary {
    pub(crate) period: Nanos,
    /// The number of keys; an estimate unless `exact`.
    pub(crate) keys: u64,
    /// Whether the sample holds every key.
    pub(crate) exact: bool,
    /// The 90th percentile of the peaks.
    pub(crate) p90: u64,
    /// The 99th percentile of the peaks.
    pub(crate) p99: u64,
    /// The 99.9th percentile of the peaks.
    pub(crate) p999: u64,
    /// The highest peak in the sample.
    pub(crate) most: u64,
    /// The sampled peaks, from the lowest bucket in use to the highest.
    pub(crate) histogram: Vec<Bucket>,
}

/// The number of keys whose peak is from `low` to `high`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bucket {
    pub(crate) low: u64,
    pub(crate) high: u64,
    pub(crate) keys: u64,
}

impl Peaks {
    pub(crate) fn new(period: Nanos, max_keys: usize) -> Self {
        Self {
            period,
            max_keys: max_keys.max(1),
            keys: HashMap::new(),
            sample_bits: 0,
        }
    }

    pub(crate) const fn period(&self) -> Nanos {
        self.period
    }

    /// The number of keys; an estimate if they are sampled.
    pub(crate) fn keys(&self) -> u64 {
        let kept = self.keys.len() as u64;
        kept.checked_shl(self.sample_bits).unwrap_or(u64::MAX)
    }

    /// The sampled keys with their peaks, in any order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (KeyHash, u64)> {
        self.keys.iter().map(|(key, peak)| (*key, peak.most))
    }

    /// Adds to a key's demand. `now` must not decrease.
    pub(crate) fn count(&mut self, now: Nanos, key: KeyHash, units: u64) {
        if !is_sampled(key, self.sample_bits) {
            return;
        }
        let number = now.as_nanos() / self.period.as_nanos().max(1);
        let peak = self.keys.entry(key).or_default();
        if peak.period != number {
            (peak.period, peak.units) = (number, 0);
        }
        peak.units = peak.units.saturating_add(units);
        peak.most = peak.most.max(peak.units);
        while self.keys.len() > self.max_keys && self.sample_bits < u64::BITS {
            self.sample_bits = self.sample_bits.saturating_add(1);
            let sample_bits = self.sample_bits;
            self.keys.retain(|key, _| is_sampled(*key, sample_bits));
        }
    }

    /// Returns `None` if no key was counted. No bucket of the histogram straddles `limit`.
    pub(crate) fn summary(&self, limit: Option<u64>) -> Option<PeakSummary> {
        let mut peaks: Vec<u64> = self.keys.values().map(|peak| peak.most).collect();
        peaks.sort_unstable();
        let most = *peaks.last()?;
        Some(PeakSummary {
            period: self.period,
            keys: self.keys(),
            exact: self.sample_bits == 0,
            p90: quantile(&peaks, 900),
            p99: quantile(&peaks, 990),
            p999: quantile(&peaks, 999),
            most,
            histogram: histogram(&peaks, limit),
        })
    }
}

/// Counts sorted values in the buckets 0, 1, 2-3, 4-7 and so on. The bucket that holds `limit` is split after it.
fn histogram(sorted: &[u64], limit: Option<u64>) -> Vec<Bucket> {
    let ends = (0..=u64::BITS).map(|bits| u64::MAX.checked_shr(bits).unwrap_or(0));
    let ends: BTreeSet<u64> = ends.chain(limit).collect();
    let (mut buckets, mut low, mut rest) = (Vec::new(), 0, sorted);
    for high in ends {
        let (within, above) = rest.split_at(rest.partition_point(|value| *value <= high));
        if !rest.is_empty() && above.len() < sorted.len() {
            let keys = within.len() as u64;
            buckets.push(Bucket { low, high, keys });
        }
        (low, rest) = (high.saturating_add(1), above);
    }
    buckets
}

fn is_sampled(key: KeyHash, sample_bits: u32) -> bool {
    key.low().trailing_zeros() >= sample_bits
}

/// The nearest-rank quantile of sorted values, given in thousandths.
fn quantile(sorted: &[u64], thousandths: usize) -> u64 {
    let rank = sorted.len().saturating_mul(thousandths).div_ceil(1000);
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{HashKey, KeyHash, KeyHasher, Nanos};

    use super::Peaks;

    const MINUTE: Nanos = Nanos::from_millis(60_000);

    fn key(number: u64) -> KeyHash {
        let mut hasher = KeyHasher::new(&HashKey::new([0; 16]));
        hasher.part(&number.to_le_bytes());
        hasher.finish()
    }

    #[test]
    fn a_peak_covers_one_aligned_minute() {
        let mut peaks = Peaks::new(MINUTE, 10);
        assert_eq!(peaks.summary(None), None);
        for (millis, units) in [(0, 2), (59_999, 3), (60_000, 4), (120_000, 1)] {
            peaks.count(Nanos::from_millis(millis), key(1), units);
        }
        peaks.count(Nanos::from_millis(120_000), key(2), 1);
        let summary = peaks.summary(None).unwrap();
        assert_eq!((summary.keys, summary.exact, summary.most), (2, true, 5));
        let buckets = peaks.summary(Some(4)).unwrap().histogram;
        let buckets: Vec<_> = buckets
            .iter()
            .map(|it| (it.low, it.high, it.keys))
            .collect();
        assert_eq!(buckets, [(1, 1, 1), (2, 3, 0), (4, 4, 0), (5, 7, 1)]);
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let mut peaks = Peaks::new(MINUTE, 1000);
        for number in 1..=1000 {
            peaks.count(Nanos::ZERO, key(number), number);
        }
        let summary = peaks.summary(None).unwrap();
        assert_eq!((summary.p99, summary.p999, summary.most), (990, 999, 1000));
    }

    #[test]
    fn too_many_keys_are_sampled_uniformly() {
        let mut peaks = Peaks::new(MINUTE, 1000);
        for request in 0..10 {
            for number in 1..=20_000 {
                let units = u64::from(request < number % 10);
                peaks.count(Nanos::from_millis(request), key(number), units);
            }
        }
        let summary = peaks.summary(None).unwrap();
        assert!(!summary.exact);
        assert!(peaks.keys.len() <= 1000, "{}", peaks.keys.len());
        assert!((16_000..25_000).contains(&summary.keys), "{}", summary.keys);
        assert_eq!(
            (summary.p99, summary.most),
            (9, 9),
            "sampled peaks are exact"
        );
    }
}

//! Counts every refusal of the last hour by counter, for the look-up of one customer.
//!
//! The ranking of hot keys cannot do this: it samples, and keeps only the most refused keys. A look-up supplies the
//! counter's hash, so this history needs no names, and a record takes 16 bytes.
//!
//! Each shard has one table for every five minutes with refusals. A full shard drops its oldest table, so the history
//! is always complete from a known time on.

use std::collections::VecDeque;

use hashbrown::HashTable;
use parking_lot::Mutex;
use tollgate_limit::{KeyHash, Nanos};
use tollgate_wire::peer::KeyRefusals;

const RETENTION: Nanos = Nanos::from_millis(3_600_000);
const INTERVAL: Nanos = Nanos::from_millis(300_000);
const SHARDS: usize = 16;
/// Fills a table of 2,048 buckets. The next interval then starts early.
const INTERVAL_RECORDS: usize = 1_792;
/// Bounds all shards to 114,688 records, which take under 5 MiB.
const SHARD_RECORDS: usize = 4 * INTERVAL_RECORDS;

#[derive(Debug)]
pub(crate) struct RefusalHistory([Mutex<Shard>; SHARDS]);

#[derive(Debug)]
struct Shard {
    /// Oldest first.
    intervals: VecDeque<Interval>,
    complete_since: Nanos,
}

#[derive(Debug)]
struct Interval {
    start: Nanos,
    records: HashTable<Record>,
}

#[derive(Debug)]
struct Record {
    /// Half of the counter's key, which is a keyed hash.
    hash: u64,
    count: u32,
    /// From the interval's start to the last refusal.
    last_ms: u32,
}

impl RefusalHistory {
    pub(crate) fn new(now: Nanos) -> Self {
        Self(std::array::from_fn(|_| {
            Mutex::new(Shard {
                intervals: VecDeque::new(),
                complete_since: now,
            })
        }))
    }

    pub(crate) fn record(&self, now: Nanos, key: KeyHash) {
        let mut shard = self.shard(key).lock();
        match shard.intervals.back_mut() {
            Some(interval) if interval.is_open(now) => interval.record(now, key.low()),
            Some(_) | None => shard.start_interval(now, key.low()),
        }
    }

    /// The count includes all of an interval whose last refusal was within the hour.
    pub(crate) fn read(&self, now: Nanos, key: KeyHash) -> KeyRefusals {
        let shard = self.shard(key).lock();
        let covered = now.saturating_sub(shard.complete_since).min(RETENTION);
        let mut found = KeyRefusals {
            count: 0,
            idle_ms: None,
            covered_ms: covered.ceil_millis(),
        };
        for Interval { start, records } in &shard.intervals {
            if let Some(record) = records.find(key.low(), |record| record.hash == key.low()) {
                let last = start.saturating_add(Nanos::from_millis(record.last_ms.into()));
                let idle = now.saturating_sub(last);
                if idle <= RETENTION {
                    found.count += u64::from(record.count);
                    found.idle_ms = Some(idle.ceil_millis());
                }
            }
        }
        found
    }

    fn shard(&self, key: KeyHash) -> &Mutex<Shard> {
        &self.0[usize::from(key.high().to_le_bytes()[0]) % SHARDS]
    }
}

impl Shard {
    /// Drops the expired intervals, and as many more as the new one may need room for.
    #[cold]
    fn start_interval(&mut self, now: Nanos, hash: u64) {
        let mut records: usize = self
            .intervals
            .iter()
            .map(|interval| interval.records.len())
            .sum();
        while let Some(oldest) = self.intervals.front() {
            let next_start = self.intervals.get(1).map_or(now, |next| next.start);
            let end = oldest.start.saturating_add(INTERVAL).min(next_start);
            if now.saturating_sub(end) < RETENTION && records + INTERVAL_RECORDS <= SHARD_RECORDS {
                break;
            }
            records -= oldest.records.len();
            self.complete_since = end;
            self.intervals.pop_front();
        }
        let mut interval = Interval {
            start: now,
            records: HashTable::new(),
        };
        interval.record(now, hash);
        self.intervals.push_back(interval);
    }
}

impl Interval {
    fn is_open(&self, now: Nanos) -> bool {
        now.saturating_sub(self.start) < INTERVAL && self.records.len() < INTERVAL_RECORDS
    }

    #[inline]
    fn record(&mut self, now: Nanos, hash: u64) {
        let last_ms =
            u32::try_from(now.saturating_sub(self.start).ceil_millis()).unwrap_or(u32::MAX);
        if let Some(record) = self.records.find_mut(hash, |record| record.hash == hash) {
            record.count = record.count.saturating_add(1);
            record.last_ms = record.last_ms.max(last_ms);
        } else {
            let record = Record {
                hash,
                count: 1,
                last_ms,
            };
            self.records
                .insert_unique(hash, record, |record| record.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{KeyHash, Nanos};

    use super::RefusalHistory;

    fn minutes(count: u64) -> Nanos {
        Nanos::from_millis(count * 60_000)
    }

    fn key(number: u64) -> KeyHash {
        KeyHash::from_halves(
            number,
            number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32),
        )
    }

    #[test]
    fn two_refusals_outlast_an_hour_of_5000_noisier_keys() {
        let history = RefusalHistory::new(minutes(0));
        history.record(minutes(1), key(0));
        history.record(minutes(2), key(0));
        for minute in (2..62).step_by(3) {
            (1..=5_000).for_each(|other| history.record(minutes(minute), key(other)));
        }
        let found = history.read(minutes(61), key(0));
        assert_eq!(
            (found.count, found.idle_ms, found.covered_ms),
            (2, Some(59 * 60_000), 3_600_000)
        );
        assert_eq!(history.read(minutes(61), key(7)).count, 20);
        assert_eq!(history.read(minutes(63), key(0)).idle_ms, None);
    }

    #[test]
    fn a_flood_of_keys_shortens_the_stated_reach_in_bounded_memory() {
        let history = RefusalHistory::new(minutes(0));
        let end = 300_000;
        (0..end).for_each(|number| history.record(Nanos::from_millis(number), key(number)));
        for number in (0..end).step_by(97) {
            let found = history.read(Nanos::from_millis(end), key(number));
            assert!((86_000..=114_688).contains(&found.covered_ms));
            assert_eq!(found.count, u64::from(end - number <= found.covered_ms));
        }
        let mut bytes = 0;
        for shard in &history.0 {
            for interval in &shard.lock().intervals {
                bytes += interval.records.allocation_size();
            }
        }
        assert!(bytes < 5 << 20, "{bytes}");
    }
}

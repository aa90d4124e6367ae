//! Rebuilds saved counters from the log, by merging each record into an empty store at the time it was made.
//!
//! Ages come from *log time*, a monotonic clock that continues across restarts. The wall clock only measures the
//! downtime: log time resumes at that of the last record plus the wall time since then.

use tollgate_limit::{Nanos, SHARD_COUNT, SlotSet, Store, StoreConfig};
use tollgate_wire::replica::saved::{Departure, Record, Timestamp};

use super::membership::RosterReader;

/// The log also has counters that later expired, so the replay may exceed the memory budget by a
/// *slack*: a quarter of the budget, up to this.
const MAX_SLACK_BYTES: u64 = 64 << 20;
/// The assumed size of a series (one node's part of a counter), to estimate when the slack is full.
const BYTES_PER_SERIES: u64 = 512;
/// The least log time between two sweeps, as on a running node.
const SWEEP_INTERVAL: Nanos = Nanos::from_millis(10_000);

/// The state in a log, built from its blocks in order.
#[derive(Debug)]
pub struct Replay {
    pub(super) store: Store,
    /// The slots that may have counters.
    pub(super) slots: SlotSet,
    pub(super) roster: RosterReader,
    pub(super) departures: Vec<Departure>,
    pub(super) is_damaged: bool,
    pub(super) last: Option<Timestamp>,
    max_bytes: u64,
    swept_at: Nanos,
    series_since_sweep: u64,
}

impl Replay {
    /// The state of an empty log. Counters well beyond `max_bytes` are evicted as in the live store.
    #[must_use]
    pub fn new(max_bytes: u64) -> Self {
        let max_bytes = max_bytes.clamp(StoreConfig::MIN_BYTES, StoreConfig::MAX_BYTES);
        let store = Store::new(&StoreConfig {
            max_bytes: max_bytes + slack(max_bytes),
            ..StoreConfig::default()
        });
        // Only owners may compact several nodes' counts into one. Closing the slots prevents that.
        store.close(&SlotSet::all());
        Self {
            store,
            slots: SlotSet::new(),
            roster: RosterReader::default(),
            departures: Vec::new(),
            is_damaged: false,
            last: None,
            max_bytes,
            swept_at: Nanos::ZERO,
            series_since_sweep: 0,
        }
    }

    /// Applies a block, and returns whether all of it could be decoded.
    pub fn apply(&mut self, mut block: &[u8]) -> bool {
        while !block.is_empty() {
            let Ok((at, record)) = Record::take(&mut block) else {
                return false;
            };
            if self.last.is_none_or(|last| last.log <= at.log) {
                self.advance(at);
            }
            match record {
                Record::Series(batch) => {
                    self.sweep_if_full(at.log, batch.len());
                    for series in &*batch {
                        self.slots.insert(series.key.slot());
                    }
                    self.store.load(at.log, &batch);
                }
                Record::Forget(slots) => {
                    self.store.forget(&slots);
                    self.slots.subtract(&slots);
                }
                Record::Manifest(manifest) => self.roster.read(manifest.into_owned()),
                Record::Departures(departures) => self.departures = departures.into_owned(),
            }
        }
        true
    }

    /// Records that some blocks were lost, so that recovery does not announce this node's state as restored.
    pub const fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// Ages the counters by the downtime. Returns the offset of log time from `now`, this process's monotonic time.
    pub(super) fn resume(&mut self, now: Nanos, unix_origin: Nanos) -> Nanos {
        let Some(last) = self.last else {
            return Nanos::ZERO;
        };
        let unix = unix_origin.saturating_add(now);
        let log = last
            .log
            .saturating_add(unix.saturating_sub(last.unix))
            .max(now);
        self.advance(Timestamp { log, unix });
        // Recovery needs the time of the last record.
        self.last = Some(last);
        self.store.sweep(log, SHARD_COUNT);
        log.saturating_sub(now)
    }

    /// Sweeps expired counters before `series` more are merged, so that they evict no live ones.
    /// Runs only near the budget, after a slack's worth of series, and once per `SWEEP_INTERVAL`.
    fn sweep_if_full(&mut self, now: Nanos, series: usize) {
        self.series_since_sweep += series as u64;
        if self.store.used_bytes() > self.max_bytes - self.max_bytes / 32
            && self.series_since_sweep > slack(self.max_bytes) / BYTES_PER_SERIES
            && now >= self.swept_at.saturating_add(SWEEP_INTERVAL)
        {
            self.store.sweep(now, SHARD_COUNT);
            (self.swept_at, self.series_since_sweep) = (now, 0);
        }
    }

    fn advance(&mut self, to: Timestamp) {
        let origin = to.unix.saturating_sub(to.log);
        if origin != self.store.unix_origin() {
            // Windows that have ended must not be revived by a clock that was set back.
            self.store.sweep(to.log, SHARD_COUNT);
            self.store.set_unix_origin(to.log, origin);
        }
        self.last = Some(to);
    }
}

fn slack(max_bytes: u64) -> u64 {
    (max_bytes / 4).min(MAX_SLACK_BYTES)
}

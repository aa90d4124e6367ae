//! Rebuilds saved counters from the log, by merging each record into an empty store at the time it was made.
//!
//! Ages come from *log time*, a monotonic clock that continues across restarts. The wall clock only measures the
//! downtime: log time resumes at that of the last record plus the wall time since then.

use tollgate_limit::{Nanos, SHARD_COUNT, SlotSet, Store, StoreConfig};
use tollgate_wire::replica::saved::{Departure, Record, Timestamp};

use super::membership::RosterReader;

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
}

impl Replay {
    /// The state of an empty log. Counters beyond `max_bytes` are evicted as in the live store.
    #[must_use]
    pub fn new(max_bytes: u64) -> Self {
        let store = Store::new(&StoreConfig {
            max_bytes,
            ..StoreConfig::default()
        });
        // Only owners may compact the counts of several writers into one, and closed slots never do.
        store.close(&SlotSet::all());
        Self {
            store,
            slots: SlotSet::new(),
            roster: RosterReader::default(),
            departures: Vec::new(),
            is_damaged: false,
            last: None,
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
                    for series in &*batch {
                        self.slots.insert(series.key.slot());
                        self.store.merge(at.log, series);
                    }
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

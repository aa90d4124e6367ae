//! Decides which changes are saved, and buffers them for the disk.
//!
//! The journal takes bans, used receipts, and counters whose window is at least `min_window`, but no permits. If the
//! disk falls behind, changes are dropped and a snapshot replaces them.
//!
//! The journal is fed by replication, which already exports every changed counter, so a check does
//! no extra work. A write is due one save interval after the start of the oldest change's round. By default that is just
//! after the end of that round, so a round takes one write. The journal's lock is never held during I/O.

use std::{
    borrow::Cow,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tollgate_limit::{Algorithm, CounterKind, Nanos, Rule, Series};
use tollgate_store::Rounds;
use tollgate_wire::replica::saved::{Record, Timestamp};
use tracing::error;

use crate::clock::TokioClock;

/// A block is closed at this size, so that it usually fits into a page of 64 KiB.
const BLOCK_BYTES: usize = 56 << 10;
const SERIES_PER_RECORD: usize = 48;
/// Once this much is pending, the writer does not wait for the save interval.
const BATCH_BYTES: usize = 2 << 20;
/// Beyond this, changes are dropped, and a snapshot replaces them.
const MAX_BYTES: usize = 32 << 20;

/// A buffer of records, filled by replication and drained by the writer.
#[derive(Debug)]
pub(crate) struct Journal {
    filter: SaveFilter,
    /// Wakes the writer, the task that saves the records to the log on disk.
    pub(crate) wake: Notify,
    clock: TokioClock,
    rounds: Rounds,
    /// Records are stamped with *log time*, a clock that continues across restarts. This is how far log time is ahead
    /// of this process's clock. Zero until [`Self::resume`].
    offset: AtomicU64,
    pending: Mutex<Pending>,
}

/// Which counters are saved, besides bans.
#[derive(Debug)]
struct SaveFilter {
    min_window: Nanos,
    /// A special counter marks a receipt as used. These are the algorithms of those counters, which are saved however
    /// short their window is, or a restart would allow a second refund.
    receipts: Vec<Algorithm>,
}

#[derive(Debug, Default)]
pub(crate) struct Pending {
    pub(crate) blocks: Vec<Vec<u8>>,
    pub(crate) bytes: usize,
    /// The start of the round in which the oldest change was made.
    since: Option<Nanos>,
    /// Whether changes were dropped, so that the log needs a snapshot.
    pub(crate) has_overflowed: bool,
}

impl SaveFilter {
    fn includes(&self, algorithm: &Algorithm) -> bool {
        // A saved permit would outlive a release that came during the restart.
        let is_permit = matches!(algorithm, Algorithm::Concurrency(_));
        (algorithm.window().span() >= self.min_window && !is_permit)
            || self.receipts.contains(algorithm)
    }
}

impl Journal {
    pub(crate) fn new(
        min_window: Nanos,
        receipt_rules: &[Rule],
        clock: TokioClock,
        rounds: Rounds,
    ) -> Self {
        let receipts = receipt_rules.iter().map(|rule| rule.algorithm).collect();
        Self {
            filter: SaveFilter {
                min_window,
                receipts,
            },
            wake: Notify::new(),
            clock,
            rounds,
            offset: AtomicU64::new(0),
            pending: Mutex::default(),
        }
    }

    /// Whether anything of this rule is saved. Bans always are.
    pub(crate) fn saves(&self, rule: &Rule) -> bool {
        self.filter.includes(&rule.algorithm) || rule.ban.is_some()
    }

    /// Sets the offset of log time, which is known once the old log has been read, and corrects the earlier records.
    pub(crate) fn resume(&self, offset: Nanos) {
        let mut pending = self.pending.lock();
        self.offset.store(offset.as_nanos(), Ordering::Relaxed);
        let early = std::mem::take(&mut pending.blocks);
        drop(pending);
        let mut blocks = Vec::new();
        for block in early {
            let (mut rest, mut corrected) = (block.as_slice(), Vec::new());
            while let Ok((mut at, record)) = Record::take(&mut rest) {
                at.log = at.log.saturating_add(offset);
                encode(&record, at, &mut corrected);
            }
            blocks.push(corrected);
        }
        self.pending.lock().blocks.splice(..0, blocks);
    }

    /// Records series that have changed since `changed_after`, unless [`MAX_BYTES`] are pending.
    pub(crate) fn push_changes(&self, now: Nanos, changed_after: Nanos, series: &[Series]) {
        if series.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        if pending.bytes >= MAX_BYTES {
            pending.has_overflowed = true;
            return;
        }
        drop(pending);
        self.push_saved(now, changed_after, series);
    }

    /// Records those of the series, exported at `now`, that [`SaveFilter`] includes. Ignores [`MAX_BYTES`], because
    /// a snapshot and the last write before a shutdown must be complete.
    pub(crate) fn push_series(&self, now: Nanos, series: &[Series]) {
        self.push_saved(now, now, series);
    }

    fn push_saved(&self, now: Nanos, changed_after: Nanos, series: &[Series]) {
        let is_selected = |series: &Series| match &series.counter {
            CounterKind::Charges(it) | CounterKind::Failures(it) => self.filter.includes(it),
            CounterKind::Ban => true,
        };
        for chunk in series.chunks(SERIES_PER_RECORD) {
            // A record has the series of one limit. The sort is stable, which keeps those of a counter in order.
            let limit = |series: &Series| series.key.limit();
            let mut selected = Cow::Borrowed(chunk);
            if !chunk.iter().all(is_selected) || !chunk.is_sorted_by_key(limit) {
                selected = chunk.iter().filter(|it| is_selected(it)).cloned().collect();
                selected.to_mut().sort_by_key(limit);
            }
            for of_limit in selected.chunk_by(|one, next| limit(one) == limit(next)) {
                self.push_record(now, changed_after, &Record::Series(of_limit.into()));
            }
        }
    }

    pub(crate) fn push(&self, now: Nanos, record: &Record<'_>) {
        self.push_record(now, now, record);
    }

    fn push_record(&self, now: Nanos, changed_after: Nanos, record: &Record<'_>) {
        let mut pending = self.pending.lock();
        let at = Timestamp {
            log: now.saturating_add(Nanos::new(self.offset.load(Ordering::Relaxed))),
            unix: now.saturating_add(self.clock.unix_origin()),
        };
        let mut block = pending
            .blocks
            .pop_if(|it| it.len() < BLOCK_BYTES)
            .unwrap_or_default();
        let start = block.len();
        encode(record, at, &mut block);
        pending.bytes += block.len() - start;
        pending.blocks.push(block);
        let since = self.rounds.start(changed_after);
        let is_oldest = pending.since.is_none_or(|oldest| since < oldest);
        if is_oldest {
            pending.since = Some(since);
        }
        if is_oldest || pending.bytes >= BATCH_BYTES {
            self.wake.notify_one();
        }
    }

    /// When the pending records must be written, if each change may wait for `delay`.
    pub(crate) fn due(&self, delay: Nanos) -> Option<Nanos> {
        let pending = self.pending.lock();
        let delay = if pending.bytes < BATCH_BYTES {
            delay
        } else {
            Nanos::ZERO
        };
        Some(pending.since?.saturating_add(delay))
    }

    pub(crate) fn take(&self) -> Pending {
        std::mem::take(&mut *self.pending.lock())
    }
}

fn encode(record: &Record<'_>, at: Timestamp, block: &mut Vec<u8>) {
    let start = block.len();
    if let Err(error) = record.put(block, at) {
        error!(%error, "cannot encode a record");
        block.truncate(start);
    }
}

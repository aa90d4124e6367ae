//! Saves the usage that the destinations do not have yet, so that the next process can write it after a crash.
//!
//! Blocks hold absolute counts and name their batch, so replaying one twice changes nothing. A snapshot repeats what is
//! still needed in a new segment, and deletes the older ones.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io, mem,
    path::Path,
    sync::{Arc, Weak},
};

use serde::{Deserialize, Serialize};
use tollgate_disk::{Log, OpenError};
use tracing::warn;

use crate::{
    batch::{Batch, Checkpoint, Head, State},
    meter::{Counts, Entry, Meter},
};

const MAX_DISK_BYTES: u64 = 1 << 30;
/// A snapshot follows this many bytes of changes.
const SNAPSHOT_AFTER_BYTES: usize = 64 << 20;
const TRANSACTION_BYTES: usize = 2 << 20;
const BLOCK_ENTRIES: usize = 256;

#[derive(Debug)]
pub(crate) struct Journal {
    log: Log,
    /// The outboxes drop a batch once they have written it.
    undelivered: Vec<Weak<Batch>>,
    /// Blocks for the next transaction.
    blocks: Vec<Vec<u8>>,
    bytes_since_snapshot: usize,
    /// Whether the log lacks something, as after a failed write.
    needs_snapshot: bool,
}

/// What earlier processes have left.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) last_boot: Option<u64>,
    /// By the start of the process, its boot and the serial number.
    batches: BTreeMap<[u64; 3], SavedBatch>,
}

#[derive(Debug)]
struct SavedBatch {
    head: Head,
    checkpoint: Option<Checkpoint>,
    entries: BTreeMap<usize, Entry>,
}

/// The stored format, as JSON.
#[derive(Deserialize, Serialize)]
enum Block<'a> {
    Usage {
        head: Cow<'a, Head>,
        entries: Cow<'a, [Entry]>,
        counts: Cow<'a, [(usize, Counts)]>,
    },
    /// Ends a batch.
    Checkpoint(Cow<'a, Head>, Cow<'a, Checkpoint>),
    LastBoot(u64),
}

impl Journal {
    pub(crate) fn open(folder: &Path) -> Result<(Self, Recovered), OpenError> {
        // Usage stays valid in another cluster, so the segments name none.
        let log = Log::open(folder, 0, MAX_DISK_BYTES)?.with_two_phase_commits();
        let mut recovered = Recovered::default();
        for damage in log.replay(&mut |bytes| recovered.add_encoded(bytes))? {
            warn!(
                file = %damage.kept_at.display(),
                cause = %damage.cause,
                "the usage journal is damaged; some usage may be missing, so check the disk of \
                 data_dir"
            );
            recovered.handle_damage();
        }
        let journal = Self {
            log,
            undelivered: Vec::new(),
            blocks: Vec::new(),
            bytes_since_snapshot: 0,
            needs_snapshot: true,
        };
        Ok((journal, recovered))
    }

    /// Saves the `new` batches, and the meter's changes as the `open` interval.
    pub(crate) fn save(
        &mut self,
        new: &[Arc<Batch>],
        open: Option<&Head>,
        meter: &Meter,
        last_boot: u64,
    ) -> io::Result<()> {
        let before = self.undelivered.len();
        self.undelivered.retain(|batch| batch.strong_count() > 0);
        let has_delivered = self.undelivered.len() < before;
        let is_obsolete = has_delivered && self.undelivered.is_empty() && self.needs_snapshot;
        self.undelivered.extend(new.iter().map(Arc::downgrade));
        let result = if self.needs_snapshot
            || has_delivered
            || self.bytes_since_snapshot > SNAPSHOT_AFTER_BYTES
        {
            self.snapshot(open, meter, last_boot)
        } else {
            self.write(new, open, meter, false)
        };
        self.needs_snapshot = result.is_err();
        if result.is_err() && is_obsolete {
            // The log shows an interval as open whose numbers have been used since. The next snapshot tries again.
            drop(self.log.trim());
        }
        result
    }

    fn snapshot(&mut self, open: Option<&Head>, meter: &Meter, last_boot: u64) -> io::Result<()> {
        self.log.rotate();
        self.push(&Block::LastBoot(last_boot))?;
        let batches = Vec::from_iter(self.undelivered.iter().filter_map(Weak::upgrade));
        self.write(&batches, open, meter, true)?;
        self.bytes_since_snapshot = 0;
        self.log.trim()
    }

    fn write(
        &mut self,
        batches: &[Arc<Batch>],
        open: Option<&Head>,
        meter: &Meter,
        is_snapshot: bool,
    ) -> io::Result<()> {
        for batch in batches {
            for entries in batch.usage.entries.chunks(BLOCK_ENTRIES) {
                self.push_usage(&batch.head, entries, &[])?;
            }
            self.push(&Block::Checkpoint(
                Cow::Borrowed(&batch.head),
                Cow::Borrowed(&batch.checkpoint),
            ))?;
        }
        if let Some(head) = open {
            // An open interval, even an empty one, tells the next process of a crash.
            if is_snapshot || !batches.is_empty() {
                self.push_usage(head, &[], &[])?;
            }
            for changes in meter.changes(is_snapshot) {
                self.push_usage(head, &changes.entries, &changes.counts)?;
            }
        }
        self.commit()
    }

    fn push_usage(
        &mut self,
        head: &Head,
        entries: &[Entry],
        counts: &[(usize, Counts)],
    ) -> io::Result<()> {
        self.push(&Block::Usage {
            head: Cow::Borrowed(head),
            entries: entries.into(),
            counts: counts.into(),
        })
    }

    fn push(&mut self, block: &Block<'_>) -> io::Result<()> {
        let bytes = serde_json::to_vec(block)?;
        self.bytes_since_snapshot += bytes.len();
        self.blocks.push(bytes);
        match self.blocks.iter().map(Vec::len).sum::<usize>() < TRANSACTION_BYTES {
            true => Ok(()),
            false => self.commit(),
        }
    }

    fn commit(&mut self) -> io::Result<()> {
        match self.blocks.is_empty() {
            true => Ok(()),
            false => self.log.append(&mem::take(&mut self.blocks)),
        }
    }
}

impl Recovered {
    /// Reads the journal of a node that may be running, and changes no file.
    #[cfg(feature = "usage")]
    pub(crate) fn inspect(folder: &Path) -> Result<Self, OpenError> {
        /// The node's writes can make a segment vanish or seem damaged for a moment.
        const RETRIES: usize = 3;
        let read = || {
            let mut recovered = Self::default();
            let log = Log::open(folder, 0, MAX_DISK_BYTES)?;
            let is_intact = log.inspect(&mut |bytes| recovered.add_encoded(bytes))?;
            if !is_intact {
                recovered.handle_damage();
            }
            Ok::<_, OpenError>((recovered, is_intact))
        };
        let intact = (0..RETRIES).find_map(|_| read().ok().filter(|(_, is_intact)| *is_intact));
        Ok(intact.map_or_else(read, Ok)?.0)
    }

    /// Extends the last interval, if it is open, to a time up to which the journal is known to be complete.
    #[cfg(feature = "usage")]
    pub(crate) fn extend_to(&mut self, until: u64) {
        let batches = self.batches.values_mut();
        if let Some(open) = batches.rev().find(|batch| batch.checkpoint.is_none()) {
            open.head.until = open.head.until.max(until);
        }
    }

    /// Returns whether the block is valid.
    fn add_encoded(&mut self, bytes: &[u8]) -> bool {
        serde_json::from_slice(bytes)
            .map(|block| self.add(block))
            .is_ok()
    }

    /// A batch that lacks an entry would give the numbers of written records to others.
    fn handle_damage(&mut self) {
        for batch in self.batches.values_mut() {
            batch.checkpoint = None;
        }
    }

    fn add(&mut self, block: Block<'_>) {
        match block {
            Block::LastBoot(boot) => self.last_boot = Some(boot),
            Block::Checkpoint(head, checkpoint) => {
                self.batch(&head).checkpoint = Some(checkpoint.into_owned());
            }
            Block::Usage {
                head,
                entries,
                counts,
            } => {
                let saved = &mut self.batch(&head).entries;
                saved.extend(entries.iter().map(|entry| (entry.id, entry.clone())));
                for (id, counts) in &*counts {
                    saved.entry(*id).and_modify(|entry| entry.counts = *counts);
                }
            }
        }
    }

    fn batch(&mut self, head: &Head) -> &mut SavedBatch {
        let batch = self
            .batches
            .entry([head.process.started, head.process.boot, head.serial]);
        let batch = batch.and_modify(|batch| batch.head.clone_from(head));
        batch.or_insert_with(|| SavedBatch {
            head: head.clone(),
            checkpoint: None,
            entries: BTreeMap::new(),
        })
    }

    /// Ends each open interval with a checkpoint of this state at `now`.
    pub(crate) fn into_batches(self, meter: &Meter, state: State, now: u64) -> Vec<Arc<Batch>> {
        let batches = self.batches.into_values().map(|saved| Batch {
            head: saved.head,
            checkpoint: saved
                .checkpoint
                .unwrap_or_else(|| Checkpoint::new(state, now)),
            usage: meter.close(saved.entries.into_values().collect()),
        });
        batches.map(Arc::new).collect()
    }
}

//! Chooses between the records of a process and those that a later process recovered from its journal.
//!
//! A *replay* is an interval that the journal showed as open. After a crash it is the only record of that interval.
//! After a restored backup or a cloned data directory, the process may have ended the interval itself, under the same
//! numbers. Replays are therefore held back until all files are read, so that their order does not matter.

use std::collections::BTreeMap;

use super::completeness::{Checkpoint, Completeness};

/// By boot, the start of the interval, and the time up to which the journal had it.
#[derive(Debug)]
pub(super) struct Replays<R>(BTreeMap<(String, i64), BTreeMap<i64, Replay<R>>>);

#[derive(Debug)]
struct Replay<R> {
    node: String,
    /// By number.
    records: BTreeMap<u64, R>,
    /// With the time at which the journal was opened.
    checkpoint: Option<(i64, Checkpoint)>,
}

impl<R> Replays<R> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(super) fn add_record(
        &mut self,
        boot: &str,
        node: &str,
        interval: [i64; 2],
        number: u64,
        record: R,
    ) {
        self.replay(boot, node, interval)
            .records
            .insert(number, record);
    }

    pub(super) fn add_checkpoint(&mut self, node: &str, time: i64, checkpoint: Checkpoint) {
        let interval = [checkpoint.since.0, checkpoint.until.0];
        let replay = self.replay(&checkpoint.boot, node, interval);
        if replay
            .checkpoint
            .as_ref()
            .is_none_or(|(known, _)| *known < time)
        {
            replay.checkpoint = Some((time, checkpoint));
        }
    }

    fn replay(&mut self, boot: &str, node: &str, [since, until]: [i64; 2]) -> &mut Replay<R> {
        let copies = self.0.entry((boot.to_owned(), since)).or_default();
        copies.entry(until).or_insert_with(|| Replay {
            node: node.to_owned(),
            records: BTreeMap::new(),
            checkpoint: None,
        })
    }

    /// Returns the records to sum: the latest replay of each interval that its own process did not end.
    pub(super) fn resolve(self, completeness: &mut Completeness) -> Vec<R> {
        let mut accepted = Vec::new();
        for ((boot, since), mut copies) in self.0 {
            if let Some(latest) = copies.last_entry()
                && !completeness.has_written(&boot, latest.get().first_number())
            {
                let Replay {
                    node,
                    records,
                    checkpoint,
                } = latest.remove();
                for (number, record) in records {
                    completeness.add_record(&boot, &node, number, since);
                    accepted.push(record);
                }
                if let Some((time, checkpoint)) = checkpoint {
                    completeness.add_checkpoint(&node, time, &checkpoint);
                }
            }
            // 0.5.0 did not mark recovered records, so they have been taken for the originals or for repeats.
            let mut discarded = copies.into_values().filter_map(|replay| replay.checkpoint);
            if let Some((time, _)) = discarded.find(|(_, checkpoint)| checkpoint.is_of_0_5_0()) {
                completeness.add_conflict(&boot, since..time);
            }
        }
        accepted
    }
}

impl<R> Replay<R> {
    fn first_number(&self) -> u64 {
        let checkpoint = self
            .checkpoint
            .as_ref()
            .map(|(_, checkpoint)| checkpoint.number);
        self.records
            .keys()
            .next()
            .copied()
            .or(checkpoint)
            .unwrap_or(0)
    }
}

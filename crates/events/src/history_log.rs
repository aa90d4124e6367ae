//! Saves a node's [`History`] in its data directory, in a log like the usage journal's.
//!
//! Each block is one [`Record`] as JSON. A snapshot repeats the history in a new segment, and deletes the older ones.
//! That is also how expired and erased values leave the disk.

use std::{
    io, mem,
    path::{Path, PathBuf},
    sync::Arc,
};

use tollgate_disk::{Log, OpenError};
use tollgate_telemetry::{History, Record, Save};
use tracing::warn;

const FOLDER: &str = "history";
/// Each of the two segments that exist during a snapshot may take half.
const MAX_DISK_BYTES: u64 = 256 << 20;
/// A snapshot follows this many bytes of changes.
const SNAPSHOT_AFTER_BYTES: usize = 16 << 20;
const TRANSACTION_BYTES: usize = 2 << 20;

#[derive(Debug)]
pub struct HistoryLog {
    history: Arc<History>,
    log: Log,
    bytes_since_snapshot: usize,
    /// Whether the log lacks something, as after a failed write.
    needs_snapshot: bool,
}

impl HistoryLog {
    /// Restores `history` from what earlier processes have saved, and writes nothing.
    pub fn open(data_dir: &Path, history: Arc<History>, unix_ms: u64) -> Result<Self, OpenError> {
        let log = Self::open_log(data_dir)?.with_two_phase_commits();
        // Unlike a replay, this keeps no copy of a damaged file, which would never expire.
        let is_intact = log.inspect(&mut |bytes| {
            let record = serde_json::from_slice::<Record>(bytes);
            record.map(|record| history.restore(record)).is_ok()
        })?;
        if !is_intact {
            warn!(
                folder = %folder(data_dir).display(),
                "the saved history is damaged; earlier refusals may be missing, so check the disk"
            );
        }
        history.finish_restore(unix_ms, is_intact);
        Ok(Self {
            history,
            log,
            bytes_since_snapshot: 0,
            needs_snapshot: true,
        })
    }

    /// The error that [`Self::open`] would give.
    pub fn check(data_dir: &Path) -> Result<(), OpenError> {
        match Self::open_log(data_dir) {
            // The running node has just deleted a segment.
            Err(OpenError::Io(_, error)) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened.map(drop),
        }
    }

    /// Deletes what a node has saved before its history was turned off. Other files in the folder stay.
    pub fn delete(data_dir: &Path) -> Result<(), OpenError> {
        Log::delete(&folder(data_dir), 0)
    }

    fn open_log(data_dir: &Path) -> Result<Log, OpenError> {
        Log::open(&folder(data_dir), 0, MAX_DISK_BYTES)
    }

    /// Writes what is due.
    pub fn save(&mut self, unix_ms: u64) -> io::Result<()> {
        let is_obsolete = self.history.take_removals()
            || self.needs_snapshot
            || self.bytes_since_snapshot > SNAPSHOT_AFTER_BYTES;
        let result = match is_obsolete {
            true => Arc::clone(&self.history).replace_records(|| self.snapshot(unix_ms)),
            false => self.write(unix_ms, Save::Due),
        };
        self.needs_snapshot = result.is_err();
        result
    }

    /// Writes everything that is left.
    pub fn close(mut self, unix_ms: u64) -> io::Result<()> {
        self.save(unix_ms)?;
        self.write(unix_ms, Save::Last)
    }

    fn snapshot(&mut self, unix_ms: u64) -> io::Result<()> {
        self.log.rotate();
        self.write(unix_ms, Save::Snapshot)?;
        self.bytes_since_snapshot = 0;
        self.log.trim()
    }

    fn write(&mut self, unix_ms: u64, save: Save) -> io::Result<()> {
        let (mut blocks, mut bytes) = (Vec::new(), 0);
        self.history.save(unix_ms, save, |record| {
            let block = serde_json::to_vec(record)?;
            bytes += block.len();
            self.bytes_since_snapshot += block.len();
            blocks.push(block);
            if bytes < TRANSACTION_BYTES {
                return Ok(());
            }
            bytes = 0;
            self.log.append(&mem::take(&mut blocks))
        })?;
        match blocks.is_empty() {
            true => Ok(()),
            false => self.log.append(&blocks),
        }
    }
}

fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join(FOLDER)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn deleting_the_history_keeps_other_files_in_its_folder() {
        let data_dir = std::env::temp_dir().join(format!("history-{}", std::process::id()));
        let history = Arc::new(History::new(History::DEFAULT_RETENTION, 0));
        let mut log = HistoryLog::open(&data_dir, history, 0).unwrap();
        log.save(0).unwrap();
        fs::write(folder(&data_dir).join("own.txt"), "own").unwrap();
        // A crash during the creation of a segment leaves this file.
        fs::write(folder(&data_dir).join("segment.new"), "").unwrap();
        HistoryLog::delete(&data_dir).unwrap();
        let entries = fs::read_dir(folder(&data_dir)).unwrap();
        let names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name()));
        fs::remove_dir_all(data_dir).unwrap();
        assert_eq!(names, ["own.txt"]);
    }
}

//! A file that redb can open without locking or changing it.
//!
//! redb writes to a database when it opens it, and repairs it after a crash. Those few writes stay in memory here, so
//! a full disk or another process's lock cannot make an intact segment look damaged.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    sync::{Mutex, MutexGuard, PoisonError},
};

use redb::{BackendError, StorageBackend};

#[derive(Debug)]
pub(crate) struct ReadOnlyFile {
    file: File,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    len: u64,
    /// How much of the file has not been truncated. The rest reads as zeros.
    file_len: u64,
    /// Offsets and data, oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

impl ReadOnlyFile {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        let changes = Mutex::new(Changes {
            len,
            file_len: len,
            writes: Vec::new(),
        });
        Ok(Self { file, changes })
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StorageBackend for ReadOnlyFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes();
        if distance(offset, changes.len) < out.len() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let (stored, zeros) = out.split_at_mut(distance(offset, changes.file_len).min(out.len()));
        self.file.read_exact_at(stored, offset)?;
        zeros.fill(0);
        for (start, data) in &changes.writes {
            let target = out.get_mut(distance(offset, *start)..);
            if let Some((target, source)) = target.zip(data.get(distance(*start, offset)..)) {
                let overlap = target.len().min(source.len());
                target[..overlap].copy_from_slice(&source[..overlap]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changes = self.changes();
        (changes.len, changes.file_len) = (len, changes.file_len.min(len));
        for (start, data) in &mut changes.writes {
            data.truncate(distance(*start, len));
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.changes().writes.push((offset, data.to_vec()));
        Ok(())
    }
}

/// The bytes from one offset to a later one, or zero if it is not later.
fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}

//! A file for redb that refuses to grow beyond a limit.

use std::{fs::File, io, os::unix::fs::FileExt as _};

use redb::{BackendError, StorageBackend};

#[derive(Debug)]
pub(crate) struct CappedFile {
    pub(crate) file: File,
    pub(crate) max_bytes: u64,
}

impl StorageBackend for CappedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        if len > self.max_bytes {
            return Err(io::Error::other("the file would exceed half of max_disk_mb").into());
        }
        Ok(self.file.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write_all_at(data, offset)?)
    }
}

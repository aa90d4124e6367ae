//! One redb database, with a table from sequence numbers to blocks.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt as _,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
};

use redb::{Builder, Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};

use crate::{UNFINISHED, block, capped_file::CappedFile, read_only_file::ReadOnlyFile};

const BLOCKS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("blocks");
/// Appending touches only the right edge of the tree.
const CACHE_BYTES: usize = 512 << 10;

#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) path: PathBuf,
    database: Database,
    next: u64,
}

impl Segment {
    /// The file gets its name only once it is a valid database.
    pub(crate) fn create(path: PathBuf, max_bytes: u64) -> io::Result<Self> {
        let temporary = path.with_file_name(UNFINISHED);
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600);
        let file = options.open(&temporary)?;
        let database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(CappedFile { file, max_bytes })
            .map_err(io::Error::other)?;
        let mut segment = Self {
            path,
            database,
            next: 0,
        };
        segment.append(&[], false)?;
        fs::rename(temporary, &segment.path)?;
        Ok(segment)
    }

    pub(crate) fn append(&mut self, blocks: &[Vec<u8>], is_two_phase: bool) -> io::Result<()> {
        guarded(|| {
            let mut transaction = self.database.begin_write()?;
            transaction.set_two_phase_commit(is_two_phase);
            let mut table = transaction.open_table(BLOCKS)?;
            for payload in blocks {
                table.insert(self.next, block::seal(self.next, payload).as_slice())?;
                self.next += 1;
            }
            drop(table);
            Ok(transaction.commit()?)
        })
    }

    /// Writes to a removed file succeed, but the next start would not find them.
    pub(crate) fn check_exists(&self) -> io::Result<()> {
        if self.path.try_exists()? {
            return Ok(());
        }
        let cause = format!("{} was removed", self.path.display());
        Err(io::Error::new(io::ErrorKind::NotFound, cause))
    }
}

/// Visits the committed blocks in order.
pub(crate) fn read(file: ReadOnlyFile, visit: &mut dyn FnMut(&[u8]) -> bool) -> io::Result<()> {
    guarded(|| {
        let database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(file)?;
        let table = database.begin_read()?.open_table(BLOCKS)?;
        for entry in table.iter()? {
            let (number, sealed) = entry?;
            if !block::unseal(sealed.value()).is_some_and(|(_, payload)| visit(payload)) {
                let cause = format!("block {} is invalid", number.value());
                return Err(redb::Error::Corrupted(cause));
            }
        }
        Ok(())
    })
}

/// redb asserts some properties of its file, so corruption can surface as a panic.
fn guarded(work: impl FnOnce() -> Result<(), redb::Error>) -> io::Result<()> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_panic| io::Error::other("the database is inconsistent"))?
        .map_err(io::Error::other)
}

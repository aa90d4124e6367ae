//! A durable log of opaque blocks, kept in a directory of redb databases called segments.
//!
//! Independent of counting and async: every call blocks. A segment's name holds the format version
//! and the cluster, so that incompatible data is refused without being opened.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod block;
mod capped_file;
mod read_only_file;
mod segment;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use thiserror::Error;

use self::{read_only_file::ReadOnlyFile, segment::Segment};

/// The version of the segments and of the records in their blocks.
pub const FORMAT_VERSION: u32 = 1;

const LIVE: &str = "redb";
const DAMAGED: &str = "damaged";
/// The name of a segment while it is being created.
const UNFINISHED: &str = "segment.new";
/// The prefix of the directories that [`Log::keep`] creates.
const KEPT: &str = "kept-";
/// The prefix of an empty marker file. `trimmed-7` says that the segments up to number 7 were deleted. The number is in
/// the name, so that copying a backup into the directory does not overwrite it.
const TRIMMED: &str = "trimmed-";

/// The log of one node. The caller keeps other processes out of its directory.
#[derive(Debug)]
pub struct Log {
    directory: PathBuf,
    cluster: u64,
    max_segment_bytes: u64,
    last_number: u64,
    has_older_segments: bool,
    is_two_phase: bool,
    /// Oldest first.
    closed: Vec<PathBuf>,
    current: Option<Segment>,
}

/// Saved state that this node must not use. No file was changed.
#[derive(Debug, Error)]
pub enum OpenError {
    /// A later release wrote it.
    #[error(
        "{} has format version {version}, but this release reads version {FORMAT_VERSION}; \
         run the newer release, or move the directory away to start empty", path.display()
    )]
    NewerFormat {
        /// The segment.
        path: PathBuf,
        /// Its version.
        version: u32,
    },
    /// Its keys would mean nothing in this cluster.
    #[error(
        "{} belongs to another cluster (the name or hash key differs); \
         use the original secret or cluster file, or move the directory away to start empty", .0.display()
    )]
    OtherCluster(PathBuf),
    /// The operating system refused access.
    #[error("cannot access {}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
}

/// A segment that is corrupted, or has unreadable sectors.
#[derive(Debug)]
pub struct Damage {
    /// Where it is kept from now on.
    pub kept_at: PathBuf,
    /// What is wrong with it.
    pub cause: io::Error,
    /// How many of its blocks were intact.
    pub salvaged: usize,
}

/// The result of [`Log::keep`].
#[derive(Debug)]
pub struct Kept {
    /// The directory with the new copy.
    pub directory: PathBuf,
    /// The directories of earlier copies that were deleted to make room.
    pub deleted: Vec<PathBuf>,
}

impl Log {
    /// Lists the segments, and writes nothing. Each new segment may use half of `max_bytes`.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(directory: &Path, cluster: u64, max_bytes: u64) -> Result<Self, OpenError> {
        let failed = |error| OpenError::Io(directory.to_owned(), error);
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            listed => Some(listed.map_err(failed)?),
        };
        let (mut closed, mut last_number) = (Vec::new(), 0);
        let (mut first_live, mut last_trimmed) = (u64::MAX, 0);
        for entry in entries.into_iter().flatten() {
            let path = entry.map_err(failed)?.path();
            last_trimmed = last_trimmed.max(trimmed_number(&path).unwrap_or(0));
            let Some((version, rest)) = split_version(&path) else {
                continue;
            };
            if version > FORMAT_VERSION {
                return Err(OpenError::NewerFormat { path, version });
            }
            let Some((owner, number)) = cluster_and_number(rest) else {
                continue;
            };
            last_number = last_number.max(number);
            if path.extension().is_some_and(|it| it == LIVE) {
                if owner != cluster {
                    return Err(OpenError::OtherCluster(path));
                }
                File::open(&path).map_err(|error| OpenError::Io(path.clone(), error))?;
                first_live = first_live.min(number);
                closed.push(path);
            }
        }
        closed.sort();
        Ok(Self {
            directory: directory.to_owned(),
            cluster,
            max_segment_bytes: max_bytes / 2,
            last_number: last_number.max(last_trimmed),
            has_older_segments: first_live <= last_trimmed && last_trimmed < last_number,
            is_two_phase: false,
            closed,
            current: None,
        })
    }

    /// Makes each append sync twice. Otherwise damage to the last one looks like a torn write, and goes unreported.
    #[must_use]
    pub const fn with_two_phase_commits(mut self) -> Self {
        self.is_two_phase = true;
        self
    }

    /// Whether a directory has segments, of any version or cluster.
    #[must_use]
    pub fn exists(directory: &Path) -> bool {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).any(|path| {
            split_version(&path).is_some() && path.extension().is_some_and(|it| it == LIVE)
        })
    }

    /// Deletes the log of `cluster`, and then its directory unless that has other files.
    ///
    /// # Errors
    /// [`OpenError::Io`] if a file cannot be deleted.
    pub fn delete(directory: &Path, cluster: u64) -> Result<(), OpenError> {
        let segments = format!("v{FORMAT_VERSION}-{cluster:016x}-");
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(&segments) || name.starts_with(TRIMMED) || name == UNFINISHED {
                let path = entry.path();
                fs::remove_file(&path).map_err(|error| OpenError::Io(path, error))?;
            }
        }
        // This fails if the directory is missing, or has other files.
        drop(fs::remove_dir(directory));
        Ok(())
    }

    /// Whether segments that this log had deleted were back beside newer ones when it was opened, as after copying a
    /// backup into the directory.
    #[must_use]
    pub const fn has_older_segments(&self) -> bool {
        self.has_older_segments
    }

    /// Visits every intact block, oldest first. `visit` returns whether it understood the block.
    /// The blocks of a damaged segment may be visited twice. No segment is locked or written to.
    ///
    /// # Errors
    /// [`OpenError::Io`] if a segment cannot be accessed, or cannot be set aside.
    pub fn replay(&self, visit: &mut dyn FnMut(&[u8]) -> bool) -> Result<Vec<Damage>, OpenError> {
        let mut damaged = Vec::new();
        for path in &self.closed {
            let failed = |error| OpenError::Io(path.clone(), error);
            let Some((cause, salvaged)) = read_segment(path, visit).map_err(failed)? else {
                continue;
            };
            // The segment also stays in the log until a snapshot holds what was salvaged.
            let kept_at = path.with_extension(DAMAGED);
            if !kept_at.exists() {
                link_or_copy(path, &kept_at).map_err(failed)?;
            }
            damaged.push(Damage {
                kept_at,
                cause,
                salvaged,
            });
        }
        Ok(damaged)
    }

    /// As [`replay`](Self::replay), for a directory of another process, which stays unchanged. Returns whether all
    /// segments were intact.
    ///
    /// # Errors
    /// [`OpenError::Io`] if a segment cannot be accessed, as when that process has just deleted it.
    pub fn inspect(&self, visit: &mut dyn FnMut(&[u8]) -> bool) -> Result<bool, OpenError> {
        let mut is_intact = true;
        for path in &self.closed {
            let damage = read_segment(path, visit);
            is_intact &= damage
                .map_err(|error| OpenError::Io(path.clone(), error))?
                .is_none();
        }
        Ok(is_intact)
    }

    /// Appends blocks in one durable transaction.
    ///
    /// # Errors
    /// The disk failed, or the segment is at its cap or gone. The next call starts a new segment. Unless the
    /// failed one is the only segment it is removed, so that retries do not fill the disk.
    pub fn append(&mut self, blocks: &[Vec<u8>]) -> io::Result<()> {
        let mut segment = match self.current.take() {
            Some(segment) => segment,
            None => self.create_segment()?,
        };
        let result = segment.append(blocks, self.is_two_phase);
        let result = result.and_then(|()| segment.check_exists());
        if result.is_ok() {
            self.current = Some(segment);
        } else if self.closed.is_empty() || fs::remove_file(&segment.path).is_err() {
            self.closed.push(segment.path);
        }
        result
    }

    /// Makes the next append start a new segment.
    pub fn rotate(&mut self) {
        self.closed.extend(self.current.take().map(|it| it.path));
    }

    /// Keeps a copy of the segments from before the last rotation in a new subdirectory.
    ///
    /// Three such copies remain: the two newest, and the oldest. If several starts in a row drop counters, only the
    /// oldest copy has those that the first start dropped.
    ///
    /// # Errors
    /// The disk failed.
    pub fn keep(&self) -> io::Result<Kept> {
        let name = format!("{KEPT}{:012}", self.last_number);
        let directory = self.directory.join(name);
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&directory)?;
        for path in &self.closed {
            let copy = directory.join(path.file_name().unwrap_or_default());
            if path.exists() && !copy.exists() {
                link_or_copy(path, &copy)?;
            }
        }
        File::open(&directory)?.sync_all()?;
        let mut older = self.entries_named(KEPT)?;
        older.retain(|it| *it != directory);
        // The first of the older copies stays, and so does the last.
        older.pop();
        let deleted: Vec<_> = older.into_iter().skip(1).collect();
        deleted.iter().try_for_each(fs::remove_dir_all)?;
        Ok(Kept { directory, deleted })
    }

    /// Deletes everything from before the last rotation.
    ///
    /// # Errors
    /// A segment could not be deleted.
    pub fn trim(&mut self) -> io::Result<()> {
        for path in &self.closed {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        self.closed.clear();
        File::open(&self.directory)?.sync_all()?;
        // The marker only enables a warning, so the log works without it.
        drop(self.mark_trimmed());
        Ok(())
    }

    /// The combined length of the segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let paths = self
            .closed
            .iter()
            .chain(self.current.as_ref().map(|it| &it.path));
        paths
            .filter_map(|path| path.metadata().ok())
            .map(|it| it.len())
            .sum()
    }

    /// Whether a segment has been removed behind this log's back, so that the next start would not find its blocks.
    #[must_use]
    pub fn has_lost_segments(&self) -> bool {
        let current = self.current.as_ref().map(|it| &it.path);
        self.closed.iter().chain(current).any(|path| !path.exists())
    }

    /// A damaged segment that this run or an earlier one set aside, and that the operator has not deleted yet.
    #[must_use]
    pub fn damaged_file(&self) -> Option<PathBuf> {
        let mut segments = self.entries_named("v").ok()?.into_iter();
        segments.find(|path| path.extension().is_some_and(|it| it == DAMAGED))
    }

    /// Replaces the [`TRIMMED`] marker. Every segment but the current one has been deleted.
    fn mark_trimmed(&self) -> io::Result<()> {
        let number = match self.current {
            Some(_) => self.last_number.saturating_sub(1),
            None => self.last_number,
        };
        let old_markers = self.entries_named(TRIMMED)?;
        old_markers.iter().try_for_each(fs::remove_file)?;
        let marker = self.directory.join(format!("{TRIMMED}{number:012}"));
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(marker)
            .map(drop)
    }

    /// The files and subdirectories whose names start with `prefix`, sorted by name.
    fn entries_named(&self, prefix: &str) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                paths.push(entry.path());
            }
        }
        paths.sort();
        Ok(paths)
    }

    fn create_segment(&mut self) -> io::Result<Segment> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        File::open(self.directory.join(".."))?.sync_all()?;
        let (cluster, number) = (self.cluster, self.last_number.saturating_add(1));
        let name = format!("v{FORMAT_VERSION}-{cluster:016x}-{number:012}.{LIVE}");
        let segment = Segment::create(self.directory.join(name), self.max_segment_bytes)?;
        File::open(&self.directory)?.sync_all()?;
        self.last_number = number;
        Ok(segment)
    }
}

/// Visits the intact blocks of a segment. If it is damaged, returns the cause and how many blocks were salvaged.
fn read_segment(
    path: &Path,
    visit: &mut dyn FnMut(&[u8]) -> bool,
) -> io::Result<Option<(io::Error, usize)>> {
    let file = File::open(path)?;
    match segment::read(ReadOnlyFile::new(file.try_clone()?)?, visit) {
        Ok(()) => Ok(None),
        Err(cause) => Ok(Some((cause, block::salvage(&file, visit)?))),
    }
}

/// Copies only if the file system has no hard links. An incomplete copy never gets the name `to`.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_unsupported| {
        let temporary = to.with_file_name("copy.new");
        fs::copy(from, &temporary)?;
        File::open(&temporary)?.sync_all()?;
        fs::rename(temporary, to)
    })
}

fn trimmed_number(path: &Path) -> Option<u64> {
    path.file_name()?
        .to_str()?
        .strip_prefix(TRIMMED)?
        .parse()
        .ok()
}

fn split_version(path: &Path) -> Option<(u32, &str)> {
    let (version, rest) = path
        .file_stem()?
        .to_str()?
        .strip_prefix('v')?
        .split_once('-')?;
    Some((version.parse().ok()?, rest))
}

fn cluster_and_number(name: &str) -> Option<(u64, u64)> {
    let (cluster, number) = name.split_once('-')?;
    Some((u64::from_str_radix(cluster, 16).ok()?, number.parse().ok()?))
}

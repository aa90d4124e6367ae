//! Tells from metadata that a set of files is unchanged, so that a poll need not read them.
//!
//! The content of one file decides which others are read. So each function that reads a watched file or folder calls
//! [`track`], and [`ChangeDetector::read`] collects those paths from its thread.
//!
//! Timestamps are coarse: a second write within one tick leaves the same metadata. The detector therefore trusts
//! metadata only after a read that came [`SETTLE_TIME`] later has found it again. It never compares a file's time with
//! a clock, because a file server has its own.

use std::{
    cell::RefCell,
    ffi::OsStr,
    fs::{self, Metadata},
    io,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::fs::MetadataExt as _,
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::fs::{CWD, Mode, OFlags};

/// The longest tick of a file system's timestamps, which is FAT's.
const SETTLE_TIME: Duration = Duration::from_secs(2);

type Versions = Vec<(PathBuf, Version)>;

thread_local! {
    /// What this thread has read within [`ChangeDetector::read`]. `None` outside of it, and after [`stop_tracking`].
    static TRACKED: RefCell<Option<Versions>> = const { RefCell::new(None) };
}

/// Remembers the metadata of the files and folders that were last read together.
#[derive(Debug, Default)]
pub struct ChangeDetector {
    versions: Option<Versions>,
    /// When a read first found `versions` again.
    repeated_at: Option<Instant>,
    /// Set once `versions` can be trusted.
    is_settled: bool,
}

impl ChangeDetector {
    /// Calls `read`, and remembers which files and folders it has read through this crate.
    pub fn read<T>(&mut self, now: Instant, read: impl FnOnce() -> T) -> T {
        TRACKED.set(Some(Vec::new()));
        let content = read();
        let versions = TRACKED.take();
        if versions.is_none() || versions != self.versions {
            *self = Self {
                versions,
                ..Self::default()
            };
        } else if now >= *self.repeated_at.get_or_insert(now) + SETTLE_TIME {
            self.is_settled = true;
        }
        content
    }

    /// Whether another read would return the same as the last. False while any of the files is missing or unreadable.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        let (Some(versions), true) = (&self.versions, self.is_settled) else {
            return false;
        };
        let mut folders = versions.chunk_by(|(one, _), (next, _)| one.parent() == next.parent());
        folders.all(|files| are_unchanged(files).unwrap_or(false))
    }
}

/// Looks the files of one folder up from that folder, so that its path is walked only once.
fn are_unchanged(files: &[(PathBuf, Version)]) -> Option<bool> {
    let (first, version) = files.first()?;
    if files.len() == 1 {
        return Some(Version::fresh(CWD, first.as_os_str())? == *version);
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let parent = Path::new(".").join(first.parent()?);
    let folder = rustix::fs::open(parent, flags, Mode::empty()).ok()?;
    let current = |path: &Path| Version::fresh(folder.as_fd(), path.file_name()?);
    Some(
        files
            .iter()
            .all(|(path, version)| current(path) == Some(*version)),
    )
}

/// Calls `read`, whose result must depend only on the file or folder at `path`.
pub(super) fn track<T>(path: &Path, read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    // The version precedes the read, so that a write during the read counts as a change.
    TRACKED.with_borrow_mut(|tracked| {
        *tracked = tracked.take().and_then(|mut versions| {
            versions.push((path.to_owned(), Version::of(fs::metadata(path))?));
            Some(versions)
        });
    });
    // An error can end without a change to the file, as when the process has run out of descriptors.
    read().inspect_err(|_| stop_tracking())
}

/// Makes the next poll read all files again. Call it when a path is rejected without [`track`].
pub(super) fn stop_tracking() {
    TRACKED.set(None);
}

/// The metadata that changes with the content of a file, or with the entries of a folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    device: u64,
    inode: u64,
    length: u64,
    modified: (i64, i64),
    /// Unlike `modified`, a program cannot set it.
    changed: (i64, i64),
}

impl Version {
    /// `None` after an error, and for a pipe or a device, whose metadata says nothing about its content.
    fn of(metadata: io::Result<Metadata>) -> Option<Self> {
        let metadata = metadata.ok()?;
        (metadata.is_file() || metadata.is_dir()).then(|| Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            length: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    /// NFS may answer a plain `stat` from its cache.
    #[cfg(target_os = "linux")]
    fn fresh(folder: BorrowedFd<'_>, name: &OsStr) -> Option<Self> {
        use rustix::fs::{AtFlags, StatxFlags, makedev, statx};
        let wanted = StatxFlags::INO | StatxFlags::SIZE | StatxFlags::MTIME | StatxFlags::CTIME;
        let found = statx(folder, name, AtFlags::STATX_FORCE_SYNC, wanted).ok()?;
        Some(Self {
            device: makedev(found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
            length: found.stx_size,
            modified: (found.stx_mtime.tv_sec, found.stx_mtime.tv_nsec.into()),
            changed: (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec.into()),
        })
    }

    /// NFS may answer `stat` from its cache until the file is opened. A pipe in its place must not block.
    #[cfg(not(target_os = "linux"))]
    fn fresh(folder: BorrowedFd<'_>, name: &OsStr) -> Option<Self> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::openat(folder, name, flags, Mode::empty()).ok()?;
        Self::of(fs::File::from(file).metadata())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        io::{self, Write as _},
        os::unix::fs::symlink,
        path::Path,
        process::Command,
        time::{Duration, Instant},
    };

    use tempfile::{TempDir, tempdir, tempfile};

    use super::{ChangeDetector, SETTLE_TIME, Version, track};
    use crate::{FolderTexts, PolicyText, SecretFile, check_no_pipe, source::read_text};

    const POLICIES: &str =
        "[[limit]]\nname = 'listed'\nmatch.ip.file = 'list.txt'\nlimit = 0\nwindow = '1m'\n";

    #[expect(clippy::disallowed_methods, reason = "only an origin")]
    fn origin() -> Instant {
        Instant::now()
    }

    /// A detector that has polled for long enough to trust what `read` reads.
    fn settled<T>(read: impl Fn() -> T) -> ChangeDetector {
        let mut detector = ChangeDetector::default();
        let start = origin();
        for now in [start, start, start + SETTLE_TIME] {
            detector.read(now, &read);
        }
        // That time has not really passed, so make sure that the next write gets a new timestamp.
        let mut scratch = tempfile().unwrap();
        let mut write = || {
            scratch.write_all(b".").unwrap();
            Version::of(scratch.metadata()).unwrap().changed
        };
        let first = write();
        while write() == first {}
        detector
    }

    #[track_caller]
    fn assert_detects<T>(read: impl Fn() -> T, change: impl FnOnce() -> io::Result<()>) {
        let detector = settled(read);
        assert!(detector.is_unchanged());
        change().unwrap();
        assert!(!detector.is_unchanged());
    }

    fn policy_folder() -> TempDir {
        let folder = tempdir().unwrap();
        fs::write(folder.path().join("a.toml"), POLICIES).unwrap();
        fs::write(folder.path().join("list.txt"), "192.0.2.1\n").unwrap();
        folder
    }

    fn make_pipe(path: &Path) -> io::Result<()> {
        fs::remove_file(path)?;
        assert!(Command::new("mkfifo").arg(path).status()?.success());
        Ok(())
    }

    #[test]
    fn metadata_is_trusted_only_after_it_has_lasted_a_tick() {
        let folder = policy_folder();
        let file = folder.path().join("list.txt");
        let mut detector = ChangeDetector::default();
        let start = origin();
        let mut is_trusted_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            detector.read(now, || read_text(&file)).unwrap();
            detector.is_unchanged()
        };
        let expected = [false, false, false, true];
        assert_eq!([0, 5, 6, 7].map(&mut is_trusted_at), expected);
        fs::write(&file, "").unwrap();
        assert_eq!([10, 15, 16, 17].map(&mut is_trusted_at), expected);
    }

    #[test]
    fn an_edit_that_keeps_the_length_and_the_modification_time_is_a_change() {
        let folder = policy_folder();
        let list = folder.path().join("list.txt");
        let read = || PolicyText::read(&folder.path().join("a.toml"));
        assert_detects(read, || {
            let mut file = File::options().write(true).open(&list)?;
            let modified = file.metadata()?.modified()?;
            file.write_all(b"192.0.2.2\n")?;
            file.set_modified(modified)
        });
    }

    #[test]
    fn a_swapped_link_above_a_file_is_a_change() {
        let [old, new, mount] = [policy_folder(), policy_folder(), tempdir().unwrap()];
        let path = |name| mount.path().join(name);
        symlink(old.path(), path("..data")).unwrap();
        symlink("..data/a.toml", path("a.toml")).unwrap();
        assert_detects(
            || read_text(&path("a.toml")),
            || {
                symlink(new.path(), path("..data_tmp"))?;
                fs::rename(path("..data_tmp"), path("..data"))
            },
        );
    }

    #[test]
    fn a_file_that_is_added_to_a_folder_or_removed_is_a_change() {
        let folder = policy_folder();
        let read = || FolderTexts::read(folder.path());
        let added = folder.path().join("b.toml");
        assert_detects(read, || fs::write(&added, ""));
        assert_detects(read, || fs::remove_file(&added));
    }

    #[cfg(feature = "envoy")]
    #[test]
    fn envoys_subfolders_are_tracked_also_through_a_second_link() {
        let [folder, outside, other] = [(); 3].map(|()| tempdir().unwrap());
        let read = || crate::EnvoyTexts::read(folder.path());
        let subfolder = folder.path().join("a");
        let link = outside.path().join("link");
        fs::create_dir(&subfolder).unwrap();
        symlink(&subfolder, &link).unwrap();
        symlink(&link, folder.path().join("b")).unwrap();
        assert_detects(read, || fs::write(subfolder.join("new.yaml"), ""));
        assert_detects(read, || {
            fs::remove_file(&link)?;
            symlink(other.path(), &link)
        });
    }

    #[test]
    fn the_secret_file_is_tracked() {
        let folder = policy_folder();
        let file = folder.path().join("list.txt");
        assert_detects(|| SecretFile::read(&file), || fs::write(&file, ""));
    }

    #[test]
    fn a_missing_or_unreadable_file_is_read_at_every_poll() {
        let folder = policy_folder();
        let file = folder.path().join("a.toml");
        let list = folder.path().join("list.txt");
        let failing = || track(&file, || Err::<(), _>(io::Error::other("no descriptors")));
        assert!(!settled(failing).is_unchanged());
        let read = || PolicyText::read(&file);
        assert_detects(read, || fs::remove_file(&list));
        assert!(!settled(read).is_unchanged());
        fs::create_dir(&list).unwrap();
        assert!(!settled(read).is_unchanged());
    }

    #[test]
    fn a_pipe_in_place_of_a_file_does_not_block() {
        let folder = policy_folder();
        let file = folder.path().join("a.toml");
        let read = || check_no_pipe(&file).and_then(|()| read_text(&file));
        let detector = settled(read);
        assert!(detector.is_unchanged());
        make_pipe(&file).unwrap();
        assert!(!detector.is_unchanged());
        assert!(!settled(read).is_unchanged());
    }
}

//! A node's data directory: its generated id, secret and token, its last generation, whether it had peers or was active,
//! its long limits, and the last good version of its policies.
//!
//! A lock admits one process at a time. Files are replaced atomically, so a crash leaves the old or the new
//! content.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read as _, Write as _},
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use thiserror::Error;
use tollgate_limit::NodeId;
use tollgate_node::certificates::ClusterSecret;

use crate::writable::{check_writable_file, check_writable_folder};

/// A node's data directory, locked until dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
}

/// The node that has locked a directory.
pub(crate) struct Holder {
    pub(crate) address: SocketAddr,
    /// The user id of the lock's owner.
    pub(crate) owner: u32,
}

/// The data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("data directory {}: {step} failed: {source}", path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operation.
        step: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error("data directory {}: in use by another node; give each its own with --data-dir", path.display())]
    InUse {
        /// The folder.
        path: PathBuf,
    },
    /// A file has invalid content.
    #[error("{}: {wrong}; delete the file to have it regenerated", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        wrong: &'static str,
    },
}

const LOCK: &str = "lock";
const MAX_ADDRESS_BYTES: u64 = 128;
const NODE_ID: &str = "node_id";
const SECRET: &str = "secret";
const GENERATION: &str = "generation";
const HAD_PEERS: &str = "had_peers";
const WAS_ACTIVE: &str = "was_active";
const LONG_LIMITS: &str = "long_limits";
/// Everything that a node writes. The directory may also hold files that belong in the repository.
const GIT_RULES: &str = "/.gitignore\n/events/\n/generation\n/had_peers\n/history/\n/last_good_*\n/lock\n/long_limits\n/node_id\n\
                         /secret\n/spool/\n/state/\n/token\n/usage/\n/was_active\n/*.new\n";

/// Generations start at the Unix time in milliseconds and only increase, so a stored one must leave room to
/// grow.
const MAX_GENERATION: u64 = u64::MAX / 2;

impl DataDir {
    /// Creates the directory if needed, and locks it.
    ///
    /// # Errors
    /// The directory is in use or not writable. It may have been created.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        fs::create_dir_all(path).map_err(|error| failed(path, "create", error))?;
        let file = path.join(LOCK);
        let lock = File::options().append(true).create(true).open(&file);
        let lock = lock.map_err(|error| failed(&file, "open", error))?;
        match lock.try_lock() {
            Ok(()) => {
                require_writable(path)?;
                // A full disk must not keep a node from starting.
                drop(ignore_in_git(path));
                lock.set_len(0)
                    .map_err(|error| failed(&file, "write", error))?;
                Ok(Self {
                    path: path.to_owned(),
                    lock,
                })
            }
            Err(TryLockError::WouldBlock) => Err(DataDirError::InUse {
                path: path.to_owned(),
            }),
            Err(TryLockError::Error(error)) => Err(failed(&file, "lock", error)),
        }
    }

    /// Finds what would stop a start in this directory, apart from its lock, and changes nothing. Returns the generated
    /// id, if there is one.
    ///
    /// # Errors
    /// The directory is not writable, or a file in it is invalid.
    pub fn inspect(path: &Path) -> Result<Option<NodeId>, DataDirError> {
        let step = if path.is_dir() { "write" } else { "create" };
        check_writable_folder(path).map_err(|error| failed(path, step, error))?;
        let lock = path.join(LOCK);
        check_writable_file(&lock).map_err(|error| failed(&lock, "open", error))?;
        read_generation(path)?;
        read_node_id(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the node's HTTP address into the lock, which no other account may then open and hold.
    pub(crate) fn announce(&self, address: SocketAddr) -> Result<(), DataDirError> {
        let private = self.lock.set_permissions(fs::Permissions::from_mode(0o600));
        let written = private.and_then(|()| writeln!(&self.lock, "{address}"));
        written.map_err(|error| failed(&self.path.join(LOCK), "write", error))
    }

    /// The running node that holds a directory, if it has [announced](Self::announce) its address.
    pub(crate) fn holder(path: &Path) -> Option<Holder> {
        let lock = File::open(Some(path.join(LOCK)).filter(|it| it.is_file())?).ok()?;
        let mut text = String::new();
        (&lock)
            .take(MAX_ADDRESS_BYTES)
            .read_to_string(&mut text)
            .ok()?;
        matches!(lock.try_lock(), Err(TryLockError::WouldBlock)).then_some(Holder {
            address: text.trim().parse().ok()?,
            owner: lock.metadata().ok()?.uid(),
        })
    }

    /// Whether a node has ever had this directory.
    pub(crate) fn was_used(path: &Path) -> bool {
        path.join(LOCK).exists()
    }

    /// Whether a process holds the directory's lock. A missing directory is not locked.
    #[must_use]
    pub fn is_held(path: &Path) -> bool {
        let held = |lock: File| matches!(lock.try_lock(), Err(TryLockError::WouldBlock));
        File::open(path.join(LOCK)).is_ok_and(held)
    }

    /// The node's generated id. The first call derives it from `random` and stores it.
    ///
    /// # Errors
    /// The id cannot be read or written, or the stored one is invalid.
    pub fn node_id(&self, random: u64) -> Result<NodeId, DataDirError> {
        if let Some(name) = read_node_id(&self.path)? {
            return Ok(name);
        }
        let name = Self::generated_id(random).ok_or_else(|| invalid_node_id(&self.path))?;
        self.write(NODE_ID, name.as_str())?;
        Ok(name)
    }

    #[must_use]
    pub fn generated_id(random: u64) -> Option<NodeId> {
        NodeId::new(&format!("node-{random:016x}"))
    }

    /// The node's last saved generation; 0 if there is none.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn last_generation(&self) -> Result<u64, DataDirError> {
        read_generation(&self.path)
    }

    /// Saves the node's latest generation.
    ///
    /// # Errors
    /// The file cannot be written. The previous generation stays saved.
    pub fn keep_generation(&self, generation: u64) -> Result<(), DataDirError> {
        self.write(GENERATION, &generation.to_string())
    }

    /// Whether a node without seeds was in a cluster when it last ran. An unreadable file counts as yes.
    pub fn had_peers(&self) -> bool {
        let text = self.read(HAD_PEERS);
        text.map_or(true, |text| text.is_some_and(|it| it.trim() != "false"))
    }

    pub fn set_had_peers(&self, had_peers: bool) -> Result<(), DataDirError> {
        self.write(HAD_PEERS, &had_peers.to_string())
    }

    /// Whether a run has [recorded](Self::set_was_active) that it was an active member.
    pub fn was_active(&self) -> bool {
        self.path.join(WAS_ACTIVE).exists()
    }

    pub fn set_was_active(&self) -> Result<(), DataDirError> {
        self.write(WAS_ACTIVE, "true")
    }

    /// The saved list of the limits with a long window; `None` if it is missing or unreadable.
    pub fn long_limits(&self) -> Option<String> {
        self.read(LONG_LIMITS).ok()?
    }

    pub fn set_long_limits(&self, list: &str) -> Result<(), DataDirError> {
        self.write(LONG_LIMITS, list)
    }

    /// Where a single node stores its generated secret.
    pub(super) fn secret_path(data_dir: &Path) -> PathBuf {
        data_dir.join(SECRET)
    }

    /// Stores the secret of a single node, whose counters depend on it.
    pub fn keep_secret(&self, secret: &ClusterSecret) -> Result<(), DataDirError> {
        self.write(SECRET, &secret.reveal())
    }

    pub(crate) fn read(&self, name: &str) -> Result<Option<String>, DataDirError> {
        read(&self.path, name)
    }

    /// Replaces a file atomically, by writing a temporary file and renaming it.
    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        let temporary = self.path.join(format!("{name}.new"));
        let write = || -> io::Result<()> {
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&temporary)?;
            writeln!(file, "{text}")?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            File::open(&self.path)?.sync_all()
        };
        write().map_err(|error| failed(&path, "write", error))
    }
}

fn read(directory: &Path, name: &str) -> Result<Option<String>, DataDirError> {
    let path = directory.join(name);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(&path, "read", error)),
    }
}

fn read_node_id(directory: &Path) -> Result<Option<NodeId>, DataDirError> {
    let parse = |text: String| NodeId::new(text.trim()).ok_or_else(|| invalid_node_id(directory));
    read(directory, NODE_ID)?.map(parse).transpose()
}

fn invalid_node_id(directory: &Path) -> DataDirError {
    DataDirError::Damaged {
        path: directory.join(NODE_ID),
        wrong: "invalid node id",
    }
}

fn read_generation(directory: &Path) -> Result<u64, DataDirError> {
    let Some(text) = read(directory, GENERATION)? else {
        return Ok(0);
    };
    let generation = text.trim().parse().ok();
    let possible = generation.filter(|generation| *generation <= MAX_GENERATION);
    possible.ok_or_else(|| DataDirError::Damaged {
        path: directory.join(GENERATION),
        wrong: "invalid generation number",
    })
}

/// A full disk passes, because it must not keep a node from starting.
fn require_writable(directory: &Path) -> Result<(), DataDirError> {
    let probe = directory.join(format!("{LOCK}.new"));
    match File::create(&probe).and_then(|_| fs::remove_file(&probe)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(failed(directory, "write", error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Keeps the node's secrets and counters out of a Git repository, unless the directory has rules of its own.
fn ignore_in_git(directory: &Path) -> io::Result<()> {
    let file = directory.join(".gitignore");
    if fs::metadata(&file).is_ok_and(|found| found.len() > 0) {
        return Ok(());
    }
    fs::write(file, GIT_RULES)
}

fn failed(path: &Path, step: &'static str, source: io::Error) -> DataDirError {
    DataDirError::Io {
        path: path.to_owned(),
        step,
        source,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{DataDir, DataDirError};

    #[test]
    fn a_generated_id_and_the_generation_survive_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let first = DataDir::open(folder.path()).unwrap();
        assert_eq!(first.last_generation().unwrap(), 0);
        let name = first.node_id(7).unwrap();
        first.keep_generation(41).unwrap();
        first.keep_generation(42).unwrap();
        drop(first);
        let second = DataDir::open(folder.path()).unwrap();
        assert_eq!(second.node_id(8).unwrap(), name);
        assert_eq!(second.last_generation().unwrap(), 42);
    }

    #[test]
    fn a_directory_keeps_its_own_rules_for_git() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(".gitignore"), "own").unwrap();
        let data = DataDir::open(folder.path()).unwrap();
        assert_eq!(data.read(".gitignore").unwrap().as_deref(), Some("own"));
    }

    #[test]
    fn one_process_holds_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        let first = DataDir::open(folder.path()).unwrap();
        let second = DataDir::open(folder.path());
        assert_matches!(second, Err(DataDirError::InUse { .. }));
        assert!(DataDir::is_held(folder.path()));
        drop(first);
        assert!(!DataDir::is_held(folder.path()));
        assert!(!DataDir::is_held(&folder.path().join("none")));
    }

    #[test]
    fn a_damaged_file_is_reported_and_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let opened = DataDir::open(folder.path()).unwrap();
        for damaged in ["many", "-1", "", "18446744073709551615"] {
            std::fs::write(folder.path().join("generation"), damaged).unwrap();
            assert_matches!(opened.last_generation(), Err(DataDirError::Damaged { .. }));
        }
    }
}

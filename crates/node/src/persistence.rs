//! Saves a node's counters to a [`Storage`], and restores them after a restart.
//!
//! This file has the public settings and types; [`Persister`] runs the parts below.
//!
//! While the node runs:
//!
//! - `writer` appends changed counters to a log on disk, and compacts that log with snapshots.
//! - `writer_health` deals with a disk that hangs or fails.
//! - `roster` and `stale_disk` record changes of membership, from which a later start tells which counters are stale.
//!
//! At the next start, while the node already serves checks:
//!
//! 1. `replay` reads the log into a [`Replay`].
//! 2. `stale_disk` finds the members that kept running, and so have newer counters.
//! 3. `recovery` discards the saved counters that those members held, and sends the rest to their owners.
//! 4. `missing_nodes` decides how long to wait for the saved counters of the other members.
//!
//! Invariant: the log of the previous run is kept until the current owners have had time to save its counters.

mod missing_nodes;
mod persister;
mod recovery;
mod replay;
mod roster;
mod stale_disk;
mod writer;
mod writer_health;

use std::{io, path::PathBuf, pin::Pin, sync::Arc, time::Duration};

use tollgate_wire::peer::StateEntry;

pub(crate) use self::persister::Persister;
pub use self::replay::Replay;
use crate::config::BlockingHost;

/// A durable log of blocks. With [`BlockingHost::OwnThread`] it gets a thread and may block.
pub trait Storage: Send + Sync + std::fmt::Debug + 'static {
    /// Applies the stored blocks to `replay`, oldest first. Called only for [`Persistence::deferred`], before any other
    /// method, and again after a failure.
    fn read<'a>(
        &'a mut self,
        _replay: &'a mut Replay,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Appends blocks durably.
    ///
    /// A failure must leave a complete log behind. During a snapshot, that is the blocks from before `rotate`. Once
    /// `trim` has deleted those, it is the blocks that were appended successfully after `rotate`.
    fn append(
        &mut self,
        blocks: Vec<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>>;

    /// Marks the start of a snapshot.
    fn rotate(&mut self);

    /// Backs up the blocks from before the last rotation. Called before `trim` if some of their counters did not fit in
    /// memory, and so are missing from the snapshot. Returns the backup's path, or `None` if this storage makes none.
    ///
    /// # Errors
    /// The disk failed.
    fn keep(&mut self) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Deletes the blocks from before the last rotation.
    ///
    /// # Errors
    /// The disk failed.
    fn trim(&mut self) -> io::Result<()>;

    /// The space in use.
    fn bytes(&self) -> u64;

    /// Whether stored blocks have disappeared, as when the operator removes the files of a running node.
    fn has_lost_blocks(&self) -> bool {
        false
    }

    /// A damaged file that was set aside, until the operator deletes it.
    fn damaged_file(&self) -> Option<PathBuf> {
        None
    }
}

/// What a node needs to save and restore its counters.
#[derive(Debug)]
pub struct Persistence {
    /// Where the counters are saved.
    pub storage: Box<dyn Storage>,
    /// The contents of the storage when the process started.
    pub replay: Replay,
    /// The longest that a change waits for its write to start; at least 100 ms.
    pub interval: Duration,
    /// Counters with shorter windows are not saved; at least 2 s.
    pub min_window: Duration,
    /// Where operators' run-time changes (overrides of limits, and cluster-wide switches) are saved, if they are.
    pub operator_state: Option<SavedOperatorState>,
    /// Whether `replay` has yet to be read from the storage.
    is_deferred: bool,
}

impl Persistence {
    /// The default [`interval`](Self::interval): one second.
    pub const INTERVAL: Duration = Duration::from_secs(1);
    /// The default [`min_window`](Self::min_window): one minute.
    pub const MIN_WINDOW: Duration = Duration::from_secs(60);

    /// Persistence with the default settings.
    #[must_use]
    pub fn new(storage: Box<dyn Storage>, replay: Replay) -> Self {
        Self {
            storage,
            replay,
            interval: Self::INTERVAL,
            min_window: Self::MIN_WINDOW,
            operator_state: None,
            is_deferred: false,
        }
    }

    /// Like [`new`](Self::new), but the node starts first and then calls [`Storage::read`]. Its responses for saved
    /// limits are degraded meanwhile. `max_bytes` is the node's memory budget.
    #[must_use]
    pub fn deferred(storage: Box<dyn Storage>, max_bytes: u64) -> Self {
        Self {
            is_deferred: true,
            ..Self::new(storage, Replay::new(max_bytes))
        }
    }
}

/// The log of the overrides and switches, and its contents at the start.
#[derive(Debug)]
pub struct SavedOperatorState {
    pub(crate) storage: Box<dyn Storage>,
    pub(crate) entries: Vec<Arc<StateEntry>>,
}

impl SavedOperatorState {
    /// A log with these entries, which [`StateEntry::from_block`] reads from its blocks.
    #[must_use]
    pub const fn new(storage: Box<dyn Storage>, entries: Vec<Arc<StateEntry>>) -> Self {
        Self { storage, entries }
    }
}

/// Runs a task that writes to a [`Storage`].
pub(crate) fn spawn_writer(
    host: BlockingHost,
    run: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    match host {
        BlockingHost::Shared => drop(crate::task::spawn_boxed(run)),
        BlockingHost::OwnThread => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()?;
            let thread = std::thread::Builder::new().name("tollgate-disk".to_owned());
            thread.spawn(move || runtime.block_on(run))?;
        }
    }
    Ok(())
}

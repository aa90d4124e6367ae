//! Opens the logs of saved counters and operator state in `data_dir`, and gives them to the node as its storage.

use std::{io, path::PathBuf, pin::Pin};

use tollgate_cluster::cluster_fingerprint;
use tollgate_config::NodeSettings;
use tollgate_disk::{Log, OpenError};
use tollgate_node::{NodeConfig, Persistence, Replay, SavedOperatorState, Storage};
use tollgate_wire::peer::StateEntry;
use tracing::{error, warn};

use crate::StartError;

const DIRECTORY: &str = "state";
/// The log of overrides and switches, inside [`DIRECTORY`].
const OPERATOR_DIRECTORY: &str = "operator";

pub(super) fn load(
    file: &NodeSettings,
    config: &NodeConfig,
) -> Result<Option<Persistence>, StartError> {
    let Some((data_dir, settings)) = file.data_dir.as_ref().zip(file.persistence) else {
        return Ok(None);
    };
    let directory = data_dir.join(DIRECTORY);
    let cluster = cluster_fingerprint(&config.cluster, &config.hash_key);
    let log = Log::open(&directory, cluster, settings.max_disk_bytes).map_err(refusal)?;
    if log.has_older_segments() {
        warn!(
            "found older state files beside newer ones; the newer counts apply; to go back to a \
             backup, remove the data directory first"
        );
    }
    let (disk, max_bytes) = (Box::new(Disk(log)), config.max_memory_bytes);
    let mut persistence = match Log::exists(&directory) {
        true => Persistence::deferred(disk, max_bytes),
        false => Persistence::new(disk, Replay::new(max_bytes)),
    };
    (persistence.interval, persistence.min_window) = (settings.interval, settings.min_window);
    let operator_directory = directory.join(OPERATOR_DIRECTORY);
    let log = Log::open(&operator_directory, cluster, settings.max_disk_bytes).map_err(refusal)?;
    let log = log.with_two_phase_commits();
    // Unlike the counters, this is read before the node starts. Peers repair what a damaged file has lost.
    let mut entries = Vec::new();
    read(&log, &mut |block| {
        StateEntry::from_block(block)
            .map(|it| entries.extend(it))
            .is_ok()
    })
    .map_err(refusal)?;
    persistence.operator_state = Some(SavedOperatorState::new(Box::new(Disk(log)), entries));
    Ok(Some(persistence))
}

/// The error that [`load`] would give. It changes nothing.
pub(super) fn check(file: &NodeSettings) -> Result<(), StartError> {
    let Some((data_dir, settings)) = file.data_dir.as_ref().zip(file.persistence) else {
        return Ok(());
    };
    let cluster = cluster_fingerprint(&file.cluster.name, &file.cluster.hash_key);
    let directory = data_dir.join(DIRECTORY);
    for directory in [&directory, &directory.join(OPERATOR_DIRECTORY)] {
        match Log::open(directory, cluster, settings.max_disk_bytes) {
            // The running node has just deleted a segment.
            Err(OpenError::Io(_, error)) if error.kind() == io::ErrorKind::NotFound => {}
            opened => drop(opened.map_err(refusal)?),
        }
    }
    Ok(())
}

/// Whether an earlier run has saved counters.
pub(super) fn exists(file: &NodeSettings) -> bool {
    file.data_dir
        .as_ref()
        .is_some_and(|path| Log::exists(&path.join(DIRECTORY)))
}

/// Visits the intact blocks of a log. Returns whether all were intact.
fn read(log: &Log, visit: &mut dyn FnMut(&[u8]) -> bool) -> Result<bool, OpenError> {
    let damaged = log.replay(visit)?;
    for damage in &damaged {
        error!(
            file = %damage.kept_at.display(),
            error = %damage.cause,
            salvaged_blocks = damage.salvaged,
            "set aside a damaged state file; its intact blocks were restored, so check the disk \
             and then delete the file"
        );
    }
    Ok(damaged.is_empty())
}

/// Incompatible data exits like a configuration error, because a restart would not fix it.
fn refusal(error: OpenError) -> StartError {
    if matches!(error, OpenError::Io(..)) {
        StartError::system(error)
    } else {
        StartError::Invalid(error.to_string())
    }
}

/// Blocks the node's disk thread.
#[derive(Debug)]
struct Disk(Log);

impl Storage for Disk {
    fn read<'a>(
        &'a mut self,
        replay: &'a mut Replay,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>> {
        Box::pin(async move {
            let is_intact = read(&self.0, &mut |block| replay.apply(block));
            if !is_intact.map_err(io::Error::other)? {
                replay.mark_damaged();
            }
            Ok(())
        })
    }

    fn append(
        &mut self,
        blocks: Vec<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>> {
        Box::pin(std::future::ready(self.0.append(&blocks)))
    }

    fn rotate(&mut self) {
        self.0.rotate();
    }

    fn keep(&mut self) -> io::Result<Option<PathBuf>> {
        let kept = self.0.keep()?;
        for directory in kept.deleted {
            warn!(
                directory = %directory.display(),
                "deleted a kept copy of saved counters; raise max_memory_mb, so that starts stop \
                 dropping counters"
            );
        }
        Ok(Some(kept.directory))
    }

    fn trim(&mut self) -> io::Result<()> {
        self.0.trim()
    }

    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn has_lost_blocks(&self) -> bool {
        self.0.has_lost_segments()
    }

    fn damaged_file(&self) -> Option<PathBuf> {
        self.0.damaged_file()
    }
}

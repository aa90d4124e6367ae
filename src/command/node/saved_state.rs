//! Reads the saved counters in `data_dir`, and gives the node their log as its storage.

use std::{io, pin::Pin};

use tollgate_cluster::cluster_fingerprint;
use tollgate_node::{NodeConfig, Persistence, Replay, Storage};
use tollgate_storage::{Log, OpenError};
use tracing::error;

use crate::{command::Failure, config::NodeFile};

const DIRECTORY: &str = "state";

pub(super) fn load(file: &NodeFile, config: &NodeConfig) -> Result<Option<Persistence>, Failure> {
    let Some(settings) = file.persistence else {
        return Ok(None);
    };
    let cluster = cluster_fingerprint(&config.cluster, &config.hash_key);
    let log = Log::open(
        &file.data_dir.join(DIRECTORY),
        cluster,
        settings.max_disk_bytes,
    )
    .map_err(refusal)?;
    let mut replay = Replay::new(config.max_memory_bytes);
    for damage in log
        .replay(&mut |block| replay.apply(block))
        .map_err(refusal)?
    {
        error!(file = %damage.kept_at.display(), error = %damage.cause, salvaged_blocks = damage.salvaged,
            "set aside a damaged state file");
        replay.mark_damaged();
    }
    let mut persistence = Persistence::new(Box::new(Disk(log)), replay);
    (persistence.interval, persistence.min_window) = (settings.interval, settings.min_window);
    Ok(Some(persistence))
}

/// Incompatible data exits like a configuration error, because a restart would not fix it.
fn refusal(error: OpenError) -> Failure {
    if matches!(error, OpenError::Io(..)) {
        Failure::Runtime(error.to_string())
    } else {
        Failure::Usage(error.to_string())
    }
}

/// Blocks the node's disk thread.
#[derive(Debug)]
struct Disk(Log);

impl Storage for Disk {
    fn append(
        &mut self,
        blocks: Vec<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>> {
        Box::pin(std::future::ready(self.0.append(&blocks)))
    }

    fn rotate(&mut self) {
        self.0.rotate();
    }

    fn trim(&mut self) -> io::Result<()> {
        self.0.trim()
    }

    fn bytes(&self) -> u64 {
        self.0.bytes()
    }
}

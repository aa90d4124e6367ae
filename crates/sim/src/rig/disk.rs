//! A simulated disk. A write takes time, and is lost if its node crashes before it completes.

use std::{io, pin::Pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;
use tollgate_node::{Persistence, Replay, SavedOperatorState, Storage};
use tollgate_wire::peer::StateEntry;

/// The disk of one seat. Clones are handles to the same disk.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<State>>);

/// How a disk misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Writes fail with this error.
    Fail(io::ErrorKind),
    /// Writes do not complete.
    Hang,
}

#[derive(Debug, Default)]
struct State {
    blocks: Vec<Vec<u8>>,
    /// Only the latest mount can write.
    mounts: u64,
    fault: Option<DiskFault>,
    read_time: Duration,
    operator_log: Option<Disk>,
}

impl Disk {
    /// How long a write takes.
    pub const LATENCY: Duration = Duration::from_millis(40);

    /// Starts or ends a fault.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.0.lock().fault = fault;
    }

    /// Sets how long a starting node takes to read the disk. Default: no time.
    pub fn set_read_time(&self, time: Duration) {
        self.0.lock().read_time = time;
    }

    /// The durable blocks.
    #[must_use]
    pub fn contents(&self) -> Vec<Vec<u8>> {
        self.0.lock().blocks.clone()
    }

    /// Replaces them while the node is stopped.
    pub fn restore(&self, blocks: Vec<Vec<u8>>) {
        self.0.lock().blocks = blocks;
    }

    /// The separate log of the overrides and switches, with its own contents and faults.
    #[must_use]
    pub fn operator_log(&self) -> Self {
        self.0.lock().operator_log.get_or_insert_default().clone()
    }

    pub(super) fn mount(&self, memory_bytes: u64) -> Persistence {
        self.unmount();
        let is_empty = self.0.lock().blocks.is_empty();
        let mut persistence = match is_empty {
            true => Persistence::new(self.storage(), Replay::new(memory_bytes)),
            false => Persistence::deferred(self.storage(), memory_bytes),
        };
        let log = self.operator_log();
        let blocks = log.contents();
        let entries = blocks.iter().flat_map(|it| StateEntry::from_block(it));
        let saved = SavedOperatorState::new(log.storage(), entries.flatten().collect());
        persistence.operator_state = Some(saved);
        persistence
    }

    fn storage(&self) -> Box<dyn Storage> {
        let state = self.0.lock();
        Box::new(Mount {
            disk: self.clone(),
            number: state.mounts,
            rotated_at: state.blocks.len(),
        })
    }

    pub(super) fn unmount(&self) {
        self.0.lock().mounts += 1;
        self.operator_log().0.lock().mounts += 1;
    }
}

#[derive(Debug)]
struct Mount {
    disk: Disk,
    number: u64,
    rotated_at: usize,
}

impl Storage for Mount {
    fn read<'a>(
        &'a mut self,
        replay: &'a mut Replay,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>> {
        Box::pin(async move {
            let read_time = self.disk.0.lock().read_time;
            sleep(read_time).await;
            if !self.disk.contents().iter().all(|block| replay.apply(block)) {
                replay.mark_damaged();
            }
            Ok(())
        })
    }

    fn append(
        &mut self,
        blocks: Vec<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>> {
        Box::pin(async move {
            loop {
                sleep(Disk::LATENCY).await;
                let mut state = self.disk.0.lock();
                match state.fault {
                    _ if state.mounts != self.number => {
                        return Err(io::ErrorKind::NotConnected.into());
                    }
                    Some(DiskFault::Fail(kind)) => return Err(kind.into()),
                    Some(DiskFault::Hang) => {}
                    None => {
                        state.blocks.extend(blocks);
                        return Ok(());
                    }
                }
            }
        })
    }

    fn rotate(&mut self) {
        self.rotated_at = self.disk.0.lock().blocks.len();
    }

    fn trim(&mut self) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        if state.mounts == self.number {
            state.blocks.drain(..std::mem::take(&mut self.rotated_at));
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.disk
            .0
            .lock()
            .blocks
            .iter()
            .map(|block| block.len() as u64)
            .sum()
    }
}

//! A simulated disk. A write takes time, and is lost if its node crashes before it completes.

use std::{io, pin::Pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;
use tollgate_node::{Persistence, Replay, Storage};

/// The disk of one seat. Clones are handles to the same disk.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<State>>);

/// How a disk misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
}

impl Disk {
    /// How long a write takes.
    pub const LATENCY: Duration = Duration::from_millis(40);

    /// Starts or ends a fault.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.0.lock().fault = fault;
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

    pub(super) fn mount(&self, memory_bytes: u64) -> Persistence {
        self.unmount();
        let (state, mut replay) = (self.0.lock(), Replay::new(memory_bytes));
        if !state.blocks.iter().all(|block| replay.apply(block)) {
            replay.mark_damaged();
        }
        let mount = Mount {
            disk: self.clone(),
            number: state.mounts,
            rotated_at: state.blocks.len(),
        };
        Persistence::new(Box::new(mount), replay)
    }

    pub(super) fn unmount(&self) {
        self.0.lock().mounts += 1;
    }
}

#[derive(Debug)]
struct Mount {
    disk: Disk,
    number: u64,
    rotated_at: usize,
}

impl Storage for Mount {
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

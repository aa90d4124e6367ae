//! The tokio runtimes of a node.
//!
//! The main thread runs gossip, replication and handoff, and a pool of workers serves all connections. With `workers = 1`
//! there is no pool and the main thread does both.

use std::{io, time::Duration};

use tokio::runtime::{Builder, Handle, Runtime};

/// The threads of a node, apart from those of its files.
#[derive(Debug)]
pub struct Runtimes {
    main: Runtime,
    pool: Option<Runtime>,
}

impl Runtimes {
    pub fn new(workers: u8) -> io::Result<Self> {
        let pool = (workers > 1).then(|| {
            Builder::new_multi_thread()
                .worker_threads(workers.into())
                .thread_name("worker")
                .enable_all()
                .build()
        });
        Ok(Self {
            main: Builder::new_current_thread().enable_all().build()?,
            pool: pool.transpose()?,
        })
    }

    pub fn workers(&self) -> &Handle {
        self.pool.as_ref().unwrap_or(&self.main).handle()
    }

    /// Makes the calling thread the node's main thread.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.main.block_on(work)
    }

    /// Waits up to `timeout` for the threads of each runtime.
    pub fn shut_down(self, timeout: Duration) {
        for runtime in self.pool.into_iter().chain([self.main]) {
            runtime.shutdown_timeout(timeout);
        }
    }
}

//! Simulates a process that can stall, as under `SIGSTOP`: its tasks and timers stop, and its datagrams wait.
//!
//! The process has a paused runtime of its own, which takes turns with the scenario's runtime, one [`STEP`] at a time.
//! During a stall it gets no turns, and afterwards its clock jumps ahead.

use std::{cell::Cell, time::Duration};

use tokio::{
    runtime::{Handle, Runtime},
    time::{advance, sleep},
};

/// The resolution of tokio's timers.
pub(crate) const STEP: Duration = Duration::from_millis(1);

/// A process that a scenario can stall.
#[derive(Debug)]
pub struct Process {
    runtime: Runtime,
    is_stalled: Cell<bool>,
    /// How far its clock is behind the scenario's.
    missed: Cell<Duration>,
}

impl Process {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            is_stalled: Cell::default(),
            missed: Cell::default(),
        }
    }

    /// The process's runtime. Start its node there, and run there every call that reads the node's clock.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// Stalls the process, and returns when it resumes.
    pub async fn stall(&self, length: Duration) {
        self.is_stalled.set(true);
        sleep(length).await;
        self.is_stalled.set(false);
    }

    pub(crate) fn step(&self) {
        if self.is_stalled.get() {
            return self.missed.set(self.missed.get() + STEP);
        }
        self.runtime.block_on(async {
            if !self.missed.get().is_zero() {
                advance(self.missed.take()).await;
            }
            sleep(STEP).await;
        });
    }
}

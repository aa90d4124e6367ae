//! Runs one scenario on this thread, with a paused runtime and a seeded network.

use std::{hash::Hasher, io, pin::pin, time::Duration};

use siphasher::sip::SipHasher13;
use thiserror::Error;
use tokio::{
    runtime::{Builder, Runtime},
    time::{sleep, timeout},
};

use crate::{
    network::{Network, Trace},
    process::{Process, STEP},
};

/// The default timeout of a scenario, in virtual time.
pub const MAX_VIRTUAL_TIME: Duration = Duration::from_secs(600);

/// One run of one scenario.
#[derive(Debug)]
pub struct Simulation {
    seed: u64,
    network: Network,
}

/// The result of a scenario that finished.
#[derive(Clone, Debug)]
pub struct Finished<T> {
    /// What the scenario returned.
    pub output: T,
    /// Every datagram of the run.
    pub trace: Trace,
}

/// A run did not finish.
#[derive(Debug, Error)]
pub enum RunError {
    /// The operating system failed to provide a runtime.
    #[error("the runtime could not be built")]
    Runtime(#[source] io::Error),
    /// The scenario timed out: a bug in the scenario or in the code under test.
    #[error("seed {seed}: not finished after {longest:?} of virtual time")]
    Stuck {
        /// The timeout, in virtual time.
        longest: Duration,
        /// The seed of the run.
        seed: u64,
    },
}

impl Simulation {
    /// Runs a scenario from virtual time 0, on a new runtime on this thread. Tasks that outlive the scenario are
    /// dropped.
    ///
    /// # Errors
    /// [`RunError`].
    pub fn run<T>(
        seed: u64,
        scenario: impl AsyncFnOnce(&Self) -> T,
    ) -> Result<Finished<T>, RunError> {
        Self::run_for(seed, MAX_VIRTUAL_TIME, scenario)
    }

    /// Like [`run`](Self::run), with a timeout of `longest` in virtual time.
    ///
    /// # Errors
    /// [`RunError`].
    pub fn run_for<T>(
        seed: u64,
        longest: Duration,
        scenario: impl AsyncFnOnce(&Self) -> T,
    ) -> Result<Finished<T>, RunError> {
        paused_runtime()?.block_on(Self::play(seed, longest, scenario))
    }

    /// Like [`run`](Self::run), with a process that the scenario can stall.
    ///
    /// # Errors
    /// [`RunError`].
    pub fn run_with_process<T>(
        seed: u64,
        scenario: impl AsyncFnOnce(&Self, &Process) -> T,
    ) -> Result<Finished<T>, RunError> {
        let runtime = paused_runtime()?;
        let process = Process::new(paused_runtime()?);
        let scenario = async |simulation: &Self| scenario(simulation, &process).await;
        let mut playing = pin!(Self::play(seed, MAX_VIRTUAL_TIME, scenario));
        loop {
            // The step must end without a poll of the scenario, because `block_on` drops the wakers that it defers.
            let step = async {
                tokio::select! {
                    biased;
                    () = sleep(STEP) => None,
                    finished = &mut playing => Some(finished),
                }
            };
            match runtime.block_on(step) {
                Some(finished) => return finished,
                None => process.step(),
            }
        }
    }

    async fn play<T>(
        seed: u64,
        longest: Duration,
        scenario: impl AsyncFnOnce(&Self) -> T,
    ) -> Result<Finished<T>, RunError> {
        let simulation = Self {
            seed,
            network: Network::new(seed),
        };
        tokio::spawn(simulation.network.clone().deliver());
        let output = timeout(longest, scenario(&simulation)).await;
        Ok(Finished {
            output: output.map_err(|_elapsed| RunError::Stuck { seed, longest })?,
            trace: simulation.network.trace(),
        })
    }

    /// The network.
    #[must_use]
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// The seed.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// Derives an independent seed for a numbered part of the scenario, such as a node or a client.
    #[must_use]
    pub fn seed_of_part(&self, part: u64) -> u64 {
        part_seed(self.seed, part)
    }
}

fn paused_runtime() -> Result<Runtime, RunError> {
    let mut builder = Builder::new_current_thread();
    // quinn wakes a listener for a random share of undecryptable packets. Counting those polls would reorder others.
    builder.event_interval(u32::MAX);
    let runtime = builder.enable_time().start_paused(true).build();
    runtime.map_err(RunError::Runtime)
}

/// [`Simulation::seed_of_part`] for callers that cannot borrow the simulation.
pub(crate) fn part_seed(seed: u64, part: u64) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(seed, part);
    hasher.write_u64(part);
    hasher.finish()
}

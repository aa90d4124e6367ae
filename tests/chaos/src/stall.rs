//! Measures the host's scheduling stalls.
//!
//! A hypervisor can stall each CPU separately, for 100 ms or more. One thread therefore sleeps on each CPU
//! and measures how late it wakes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::wait::now;

/// The sampling interval.
pub(crate) const BEAT: Duration = Duration::from_millis(5);

/// The longest stall so far.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    micros: AtomicU64,
    is_over: AtomicBool,
}

impl Stall {
    #[cfg(target_os = "linux")]
    pub(crate) fn start() -> Arc<Self> {
        let stall = Arc::<Self>::default();
        let all = sched_getaffinity(None).unwrap();
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)) {
            let stall = Arc::clone(&stall);
            thread::spawn(move || {
                let mut only = CpuSet::new();
                only.set(cpu);
                sched_setaffinity(None, &only).unwrap();
                stall.sample();
            });
        }
        stall
    }

    /// Other systems cannot pin a thread to a CPU, so one thread samples the whole host.
    #[cfg(not(target_os = "linux"))]
    pub(crate) fn start() -> Arc<Self> {
        let stall = Arc::<Self>::default();
        let sampled = Arc::clone(&stall);
        thread::spawn(move || sampled.sample());
        stall
    }

    #[expect(clippy::disallowed_methods, reason = "how late it ends is looked at")]
    fn sample(&self) {
        while !self.is_over.load(Ordering::Relaxed) {
            let before = now();
            thread::sleep(BEAT);
            self.note(before.elapsed());
        }
    }

    /// Records the actual duration of a sleep of [`BEAT`].
    pub(crate) fn note(&self, lasted: Duration) {
        let late = lasted.saturating_sub(BEAT).as_micros();
        self.micros
            .fetch_max(u64::try_from(late).unwrap(), Ordering::Relaxed);
    }

    pub(crate) fn longest(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    pub(crate) fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

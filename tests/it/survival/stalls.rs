//! Detects the host's scheduling stalls, so that tests can subtract them from latencies.
//!
//! Threads repeatedly sleep for a millisecond, and record when they wake late.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crate::harness::{Sent, now};

/// Enough threads that each CPU usually has one.
const WATCHERS: usize = 6;
const BEAT: Duration = Duration::from_millis(1);
/// Waking this late counts as a stall.
const LATE: Duration = Duration::from_micros(500);

#[derive(Debug)]
pub(super) struct StallWatch {
    stop: Arc<AtomicBool>,
    watchers: Vec<JoinHandle<Vec<Stall>>>,
}

/// An interval in which a runnable thread did not run.
type Stall = (Instant, Instant);

impl StallWatch {
    pub(super) fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let watchers = (0..WATCHERS).map(|_| {
            let stop = Arc::clone(&stop);
            thread::spawn(move || watch(&stop))
        });
        Self {
            watchers: watchers.collect(),
            stop,
        }
    }

    /// Stops watching, and returns the stalls as sorted, disjoint intervals.
    pub(super) fn end(mut self) -> Stalls {
        self.stop.store(true, Ordering::Relaxed);
        let each = self.watchers.drain(..).flat_map(|one| one.join().unwrap());
        let mut all: Vec<Stall> = each.collect();
        all.sort_unstable();
        let mut apart = Vec::<Stall>::new();
        for (since, until) in all {
            match apart.last_mut() {
                Some(last) if since <= last.1 => last.1 = last.1.max(until),
                Some(_) | None => apart.push((since, until)),
            }
        }
        Stalls(apart)
    }
}

impl Drop for StallWatch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "how long a sleep takes is what is measured"
)]
fn watch(stop: &AtomicBool) -> Vec<Stall> {
    let mut stalls = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let due = now() + BEAT;
        thread::sleep(BEAT);
        let woken = now();
        if woken > due + LATE {
            stalls.push((due, woken));
        }
    }
    stalls
}

#[derive(Debug)]
pub(super) struct Stalls(Vec<Stall>);

impl Stalls {
    /// A check's latency, excluding stalls.
    pub(super) fn took_without(&self, sent: &Sent) -> Duration {
        let (from, to) = (sent.at, sent.at + sent.took);
        let first = self.0.partition_point(|(_, until)| *until <= from);
        let during = self.0[first..].iter().take_while(|(since, _)| *since < to);
        let late = during.map(|(since, until)| (*until).min(to) - (*since).max(from));
        sent.took.saturating_sub(late.sum())
    }

    pub(super) fn sum(&self) -> Duration {
        self.0.iter().map(|(since, until)| *until - *since).sum()
    }
}

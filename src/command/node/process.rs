//! Tunes the process for a node: its limit on open files, and its allocator.

use std::{sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{runtime::Handle, time::sleep};
use tracing::debug;

/// The soft limit on open files where there is no hard one, as on macOS, which may reject a higher value.
const OPEN_MAX: u64 = 10_240;
/// Half of the time for which mimalloc keeps unused pages.
const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
/// The workers collect less often than the main thread, because waking them all costs an idle node more.
const COLLECTIONS_PER_WAKE: u32 = 5;
/// Workers that did more than this between two wakes are left alone, so that no check waits for a rendezvous.
const MAX_IDLE_WORK: Duration = Duration::from_millis(500);
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_millis(5);

/// Returns unused memory to the system, for as long as the node runs.
///
/// mimalloc does so only in the course of many allocations, so an idle node would keep the memory of its last peak.
/// A collection covers only the calling thread's pages.
pub(super) async fn release_unused_memory(workers: Handle) {
    let metrics = workers.metrics();
    let busy_time = || -> Duration {
        let all = 0..metrics.num_workers();
        all.map(|worker| metrics.worker_total_busy_duration(worker))
            .sum()
    };
    // Without `force`, recently freed pages stay, so a busy node reuses them without page faults.
    let collect = || mimalloc::collect(false);
    loop {
        let busy_before = busy_time();
        for _ in 0..COLLECTIONS_PER_WAKE {
            sleep(COLLECT_INTERVAL).await;
            collect();
        }
        if metrics.num_workers() > 1 && busy_time() < busy_before + MAX_IDLE_WORK {
            on_each_worker(&workers, RENDEZVOUS_TIMEOUT, collect);
        }
    }
}

/// Runs `work` once on each worker that is free within `timeout`. Tokio cannot address a worker, so each task blocks
/// its own until all have started.
fn on_each_worker(workers: &Handle, timeout: Duration, work: impl Fn() + Clone + Send + 'static) {
    let count = workers.metrics().num_workers();
    let rendezvous = Arc::new((Mutex::new(count), Condvar::new()));
    for _ in 0..count {
        let rendezvous = Arc::clone(&rendezvous);
        let work = work.clone();
        workers.spawn(async move {
            let (missing, changed) = &*rendezvous;
            let mut missing = missing.lock();
            *missing = missing.saturating_sub(1);
            changed.wait_while_for(&mut missing, |missing| *missing > 0, timeout);
            *missing = 0;
            changed.notify_all();
            drop(missing);
            work();
        });
    }
}

/// Raises the soft limit on open files to the hard limit, if permitted.
///
/// Each connection needs a file descriptor, and shells and service managers often set a soft limit of 1024.
pub(super) fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let maximum = limit.maximum.unwrap_or(OPEN_MAX);
    if limit.current.is_none_or(|current| current >= maximum) {
        return;
    }
    let raised = Rlimit {
        current: Some(maximum),
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        debug!(%error, "cannot raise the limit on open files");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_worker_collects() {
        let mut pool = tokio::runtime::Builder::new_multi_thread();
        let pool = pool.worker_threads(4).build().unwrap();
        let (sender, threads) = std::sync::mpsc::channel();
        on_each_worker(pool.handle(), Duration::from_secs(60), move || {
            sender.send(std::thread::current().id()).unwrap();
        });
        assert_eq!(std::collections::HashSet::<_>::from_iter(threads).len(), 4);
    }

    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        let limit = getrlimit(Resource::Nofile);
        let maximum = limit.maximum.unwrap_or(OPEN_MAX);
        // Lower it by only one, because other tests in this process open files concurrently.
        let lower = Rlimit {
            current: Some(maximum - 1),
            ..limit
        };
        setrlimit(Resource::Nofile, lower).unwrap();
        raise_open_file_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, Some(maximum));
    }
}

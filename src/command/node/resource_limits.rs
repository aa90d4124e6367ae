//! Adapts the node to the process's limits on memory and open files.

use std::{fs, path::Path, sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{runtime::Handle, time::sleep};
use tracing::{debug, warn};

const MIB: u64 = 1 << 20;
/// Recommended memory for everything but the counters.
const HEADROOM_BYTES: u64 = 128 * MIB;
/// File descriptors that clients cannot take: for listeners, saved counters, reloads and DNS.
const RESERVED_DESCRIPTORS: u64 = 128;
/// The soft limit on open files where there is no hard one, as on macOS, which may reject a higher value.
const OPEN_MAX: u64 = 10_240;
/// Half of the time for which mimalloc keeps unused pages.
const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
/// The workers collect less often than the main thread, because waking them all costs an idle node more.
const COLLECTIONS_PER_WAKE: u32 = 5;
/// Workers that did more than this between two wakes are left alone, so that no check waits for a rendezvous.
const MAX_IDLE_WORK: Duration = Duration::from_millis(500);
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_millis(5);

/// Returns the bytes that counters may use, and warns if the configured budget is too large for the cgroup.
///
/// The store evicts counters only when it reaches its budget. With a budget above the cgroup's limit, the
/// kernel would stall or kill the node first.
pub(super) fn counter_budget(configured: u64) -> u64 {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let Some(limit) = cgroup_limit(Path::new("/sys/fs/cgroup"), &membership) else {
        return configured;
    };
    let budget = fit(configured, limit);
    let (max_memory_mb, limit_mb) = (configured / MIB, limit / MIB);
    if budget < configured {
        warn!(
            max_memory_mb,
            limit_mb,
            budget_mb = budget / MIB,
            "max_memory_mb does not fit in the cgroup memory limit; using a smaller budget"
        );
    } else if limit.saturating_sub(budget) < HEADROOM_BYTES {
        warn!(
            max_memory_mb,
            limit_mb, "max_memory_mb is less than 128 MiB below the cgroup memory limit"
        );
    }
    budget
}

/// Lowers a budget only if it cannot possibly fit. A tight one may be deliberate.
fn fit(configured: u64, limit: u64) -> u64 {
    if configured < limit {
        configured
    } else {
        limit.saturating_sub(HEADROOM_BYTES).max(limit / 3)
    }
}

/// The lowest limit of the process's cgroup and its ancestors, in cgroup v1 or v2. Above `memory.high`
/// the kernel throttles the process, so that counts as a limit too.
///
/// In a container the mount's root may be the cgroup itself, while `membership` shows the path on
/// the host. Visiting the ancestors covers that case too.
fn cgroup_limit(mount: &Path, membership: &str) -> Option<u64> {
    let limits = membership.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (root, files): (_, &[&str]) = if controllers.is_empty() {
            (mount.to_owned(), &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|name| name == "memory") {
            (mount.join("memory"), &["memory.limit_in_bytes"])
        } else {
            return None;
        };
        Path::new(group)
            .ancestors()
            .flat_map(|group| files.iter().map(move |file| group.join(file)))
            .filter_map(|file| fs::read_to_string(root.join(file)).ok())
            .filter_map(|text| text.trim().parse::<u64>().ok())
            .min()
    });
    limits.min()
}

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

/// The file descriptors that the connections of all listeners may take together.
pub(super) fn descriptors_for_clients() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit - RESERVED_DESCRIPTORS.min(limit / 2)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowers_only_a_budget_that_cannot_fit() {
        for (configured, limit, budget) in [
            (256, 512, 256),
            (256, 257, 256),
            (256, 256, 128),
            (2048, 512, 384),
            (256, 48, 16),
        ] {
            assert_eq!(fit(configured * MIB, limit * MIB), budget * MIB);
        }
    }

    #[test]
    fn reads_the_lowest_limit_of_either_cgroup_version() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pod/memory.max", "500\n"),
            ("pod/small/memory.max", "300\n"),
            ("pod/large/memory.max", "900\n"),
            ("pod/large/memory.high", "max\n"),
            ("pod/throttled/memory.max", "450\n"),
            ("pod/throttled/memory.high", "400\n"),
            ("unlimited/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "700\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        for (membership, limit) in [
            ("0::/pod/small\n", Some(300)),
            ("0::/pod/large\n", Some(500)),
            ("0::/pod/throttled\n", Some(400)),
            ("0::/unlimited\n", None),
            ("5:cpu:/pod\n4:memory:/docker/abc\n0::/\n", Some(700)),
            ("", None),
        ] {
            assert_eq!(
                cgroup_limit(mount.path(), membership),
                limit,
                "{membership}"
            );
        }
        assert_eq!(cgroup_limit(&mount.path().join("pod"), "0::/\n"), Some(500));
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
}

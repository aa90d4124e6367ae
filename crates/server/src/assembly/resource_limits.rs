//! Adapts the node to the process's limits on memory and open files.

use std::{fs, path::PathBuf};

use tracing::warn;

use crate::cgroup;

const MIB: u64 = 1 << 20;
/// Recommended memory for everything but the counters.
const HEADROOM_BYTES: u64 = 128 * MIB;

/// Returns the bytes that counters may use, and warns if the configured budget is too large for the cgroup.
///
/// The store evicts counters only when it reaches its budget. With a budget above the cgroup's limit, the
/// kernel would stall or kill the node first.
pub(super) fn counter_budget(configured: u64) -> u64 {
    let Some(limit) = memory_limit(&cgroup::own_directories("memory")) else {
        return configured;
    };
    let budget = fit(configured, limit);
    let (max_memory_mb, limit_mb) = (configured / MIB, limit / MIB);
    if budget < configured {
        warn!(
            max_memory_mb,
            limit_mb,
            budget_mb = budget / MIB,
            "max_memory_mb does not fit in the cgroup memory limit; using a smaller budget; lower \
             it, or raise the container's limit"
        );
    } else if limit.saturating_sub(budget) < HEADROOM_BYTES {
        warn!(
            max_memory_mb,
            limit_mb,
            "max_memory_mb is less than 128 MiB below the cgroup memory limit; lower it, or raise \
             the container's limit"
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
fn memory_limit(directories: &[PathBuf]) -> Option<u64> {
    let files = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    directories
        .iter()
        .flat_map(|directory| files.map(|file| directory.join(file)))
        .filter_map(|file| fs::read_to_string(file).ok())
        .filter_map(|text| text.trim().parse::<u64>().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn cgroup_limit(mount: &Path, membership: &str) -> Option<u64> {
        memory_limit(&cgroup::directories(mount, membership, "memory"))
    }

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
}

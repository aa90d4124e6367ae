//! Finds the process's cgroups, in cgroup v1 or v2.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The directories that may hold limits of `controller` for this process.
pub(crate) fn own_directories(controller: &str) -> Vec<PathBuf> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    directories(Path::new("/sys/fs/cgroup"), &membership, controller)
}

/// The directories of the cgroups in `membership` and of their ancestors. Some may not exist.
///
/// In a container the mount's root may be the cgroup itself, while `membership` shows the path on
/// the host. Visiting the ancestors covers that case too.
pub(crate) fn directories(mount: &Path, membership: &str, controller: &str) -> Vec<PathBuf> {
    let hierarchies = membership.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let root = if controllers.is_empty() {
            mount.to_owned()
        } else if controllers.split(',').any(|name| name == controller) {
            mount.join(controller)
        } else {
            return None;
        };
        Some(
            Path::new(group)
                .ancestors()
                .map(move |group| root.join(group)),
        )
    });
    hierarchies.flatten().collect()
}

//! Reads whether a cgroup's CPU limit throttles this process, and warns if it keeps doing so.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use tollgate_limit::Nanos;
use tollgate_node::CpuLimit;
use tollgate_wire::peer::health::{Finding, MEMBERS, WarningKind};

/// How often the limits are read. They can change while the process runs.
const RELOAD_INTERVAL: Nanos = Nanos::from_millis(5_000);
const WARNING_WINDOW: Nanos = Nanos::from_millis(10_000);
/// A warning takes this many throttled samples in its window, so that a start or a scrape causes none.
const WARNING_SAMPLES: usize = 3;

#[derive(Debug)]
pub(crate) struct CgroupCpu(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    groups: Vec<Group>,
    own_time: Option<ThrottledTime>,
    next_reload: Nanos,
    /// The latest samples that showed throttling, newest first, each with the exhausted quota if that is visible.
    throttled: [Option<(Nanos, Option<Quota>)>; WARNING_SAMPLES],
}

#[derive(Debug)]
struct Group {
    directory: PathBuf,
    quota: Option<Quota>,
    throttled_periods: u64,
}

/// The `cpu.stat.local` of the process's own group, from Linux 6.6. Unlike `cpu.stat`, it includes throttling by the
/// ancestors that a container cannot see, such as its pod or ECS task.
#[derive(Debug)]
struct ThrottledTime {
    file: File,
    total: u64,
}

#[derive(Clone, Copy, Debug)]
struct Quota {
    millicores: u64,
    period_ms: u64,
}

impl CgroupCpu {
    pub(crate) fn new(directories: Vec<PathBuf>) -> Self {
        let own_time = directories
            .iter()
            .find_map(|directory| ThrottledTime::open(directory));
        let groups = directories.into_iter().map(|directory| Group {
            quota: None,
            throttled_periods: throttled_periods(&directory).unwrap_or(0),
            directory,
        });
        Self(Mutex::new(State {
            groups: groups.collect(),
            own_time,
            ..State::default()
        }))
    }

    /// The lowest limit that was read last.
    #[cfg(feature = "events")]
    pub(crate) fn millicores(&self) -> Option<u64> {
        let state = self.0.lock();
        let quotas = state.groups.iter().filter_map(|group| group.quota);
        quotas.map(|quota| quota.millicores).min()
    }

    pub(crate) fn warning(&self, now: Nanos) -> Option<Finding> {
        let samples @ [.., oldest] = self.0.lock().throttled;
        oldest.filter(|(at, _)| now.saturating_sub(*at) < WARNING_WINDOW)?;
        let quota = samples.iter().flatten().find_map(|(_, quota)| *quota);
        let Some(Quota {
            millicores,
            period_ms,
        }) = quota
        else {
            return Some(WarningKind::CpuLimit.finding(format!(
                "a CPU limit of a parent cgroup, such as a pod's or an ECS task's, throttled {MEMBERS} in the last \
                 10 s, so checks wait or fail over; raise or remove the limit"
            )));
        };
        Some(WarningKind::CpuLimit.finding(format!(
            "a CPU limit of {millicores} millicores throttled {MEMBERS} in the last 10 s, for up to \
             {period_ms} ms at a time, so checks wait or fail over; raise or remove the limit"
        )))
    }
}

impl CpuLimit for CgroupCpu {
    fn was_throttled(&self, now: Nanos) -> bool {
        let state = &mut *self.0.lock();
        if now >= state.next_reload {
            state.next_reload = now.saturating_add(RELOAD_INTERVAL);
            for group in &mut state.groups {
                group.quota = quota(&group.directory);
            }
        }
        let exhausted = state.groups.iter_mut().filter_map(Group::sample);
        let quota = exhausted.min_by_key(|quota| quota.millicores);
        let has_risen = state.own_time.as_mut().and_then(ThrottledTime::sample);
        if quota.is_none() && has_risen != Some(true) {
            return false;
        }
        state.throttled.rotate_right(1);
        state.throttled[0] = Some((now, quota));
        true
    }
}

impl Group {
    /// The quota, if it has run out since the previous call.
    fn sample(&mut self) -> Option<Quota> {
        let quota = self.quota?;
        let periods = throttled_periods(&self.directory)?;
        (std::mem::replace(&mut self.throttled_periods, periods) < periods).then_some(quota)
    }
}

impl ThrottledTime {
    /// The file is empty in a group without the CPU controller.
    fn open(directory: &Path) -> Option<Self> {
        let file = File::open(directory.join("cpu.stat.local")).ok()?;
        let mut time = Self { file, total: 0 };
        time.sample().map(|_| time)
    }

    /// Whether it has risen since the previous call.
    fn sample(&mut self) -> Option<bool> {
        let mut buffer = [0; 256];
        let length = self.file.read_at(&mut buffer, 0).ok()?;
        let mut words = str::from_utf8(buffer.get(..length)?)
            .ok()?
            .split_whitespace();
        words.find(|word| matches!(*word, "throttled_usec" | "throttled_time"))?;
        let total = words.next()?.parse().ok()?;
        Some(std::mem::replace(&mut self.total, total) < total)
    }
}

/// A group without a limit has the quota `max` in v2, and -1 in v1.
fn quota(directory: &Path) -> Option<Quota> {
    let read = |file| fs::read_to_string(directory.join(file)).ok();
    let v1 = || Some([read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?].join(" "));
    let text = read("cpu.max").or_else(v1)?;
    let mut micros = text.split_whitespace().map(str::parse::<u64>);
    let quota = micros.next()?.ok()?;
    let period = micros.next()?.ok()?;
    Some(Quota {
        millicores: quota.saturating_mul(1000).checked_div(period)?,
        period_ms: period / 1000,
    })
}

fn throttled_periods(directory: &Path) -> Option<u64> {
    let text = fs::read_to_string(directory.join("cpu.stat")).ok()?;
    let count = text
        .lines()
        .find_map(|line| line.strip_prefix("nr_throttled "));
    count?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::cgroup;

    fn write(mount: &TempDir, file: &str, text: &str) {
        let path = mount.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn throttle(mount: &TempDir, group: &str, periods: u64) {
        let text = format!("nr_periods 900\nnr_throttled {periods}\nnr_bursts 0\n");
        write(mount, &format!("{group}/cpu.stat"), &text);
    }

    fn at(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1000)
    }

    #[test]
    fn lasting_throttling_names_the_limit_in_either_cgroup_version() {
        for (membership, group, limit) in [
            ("0::/pod/small\n", "pod/small", "100 millicores"),
            ("0::/pod/unlimited\n", "pod", "2000 millicores"),
            (
                "3:cpuset:/\n2:cpu,cpuacct:/docker/abc\n0::/\n",
                "cpu",
                "250 millicores",
            ),
        ] {
            let mount = tempfile::tempdir().unwrap();
            write(&mount, "pod/cpu.max", "100000 50000\n");
            write(&mount, "pod/small/cpu.max", "10000 100000\n");
            write(&mount, "pod/unlimited/cpu.max", "max 100000\n");
            write(&mount, "cpu/cpu.cfs_quota_us", "25000\n");
            write(&mount, "cpu/cpu.cfs_period_us", "100000\n");
            throttle(&mount, group, 7);
            let cpu = CgroupCpu::new(cgroup::directories(mount.path(), membership, "cpu"));
            assert!(!cpu.was_throttled(at(0)), "that was before the start");
            for second in 1..=3 {
                assert_eq!(cpu.warning(at(second)), None);
                throttle(&mount, group, 7 + second);
                assert!(cpu.was_throttled(at(second)), "{membership}");
                assert!(!cpu.was_throttled(at(second)));
            }
            assert!(cpu.warning(at(10)).unwrap().text.contains(limit));
            assert_eq!(cpu.warning(at(11)), None);
        }
    }

    #[test]
    fn throttling_by_an_unseen_parent_is_found() {
        for (field, own_limit) in [("throttled_usec", "25000 100000"), ("throttled_time", "")] {
            let mount = tempfile::tempdir().unwrap();
            write(&mount, "cpu.max", own_limit);
            throttle(&mount, ".", 0);
            write(&mount, "cpu.stat.local", &format!("{field} 5\n"));
            let cpu = CgroupCpu::new(vec![mount.path().to_owned()]);
            for second in 1..=3 {
                assert!(!cpu.was_throttled(at(second)));
                write(&mount, "cpu.stat.local", &format!("{field} {second}0\n"));
                assert!(cpu.was_throttled(at(second)));
            }
            assert!(cpu.warning(at(3)).unwrap().text.contains("parent cgroup"));
        }
    }

    #[test]
    fn a_limit_that_is_set_later_is_found() {
        for no_limit in ["max 100000\n", "-1 100000\n", "1 0\n", ""] {
            let mount = tempfile::tempdir().unwrap();
            write(&mount, "cpu.max", no_limit);
            let cpu = CgroupCpu::new(vec![mount.path().to_owned()]);
            throttle(&mount, ".", 1);
            assert!(!cpu.was_throttled(at(0)));
            write(&mount, "cpu.max", "10000 100000\n");
            assert!(cpu.was_throttled(RELOAD_INTERVAL));
        }
    }
}

//! Saved counters, with real processes and files. The simulator's tests cover time and membership.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use flate2::read::GzDecoder;
use serde_json::{Value, json};
use tollgate_disk::Log;
use tollgate_limit::{CounterKind, Rule};
use tollgate_store::{Store, StoreConfig};
use tollgate_wire::replica::saved::Record;

use crate::harness::{
    Dev, DevOptions, PATIENT, Signal, copy_live_folder, is_node, run, send_signal, text, until,
};

const POLICIES: &str = "[[limit]]\nname = 'quota'\nkey = ['user']\nlimit = 100\nwindow = '30d'\n";
const PATIENCE: Duration = Duration::from_secs(60);

fn start(nodes: u16) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: POLICIES,
        more: &PATIENT,
    })
}

/// Charges ten units to each of twenty users, who must then have `remaining`.
fn charge(dev: &Dev, remaining: u64) {
    let mut node = dev.node(0);
    for user in 0..20 {
        let body = json!({"attributes": {"user": format!("customer-{user}")}, "cost": 10});
        let answer = node.post("/v1/check", body.to_string()).unwrap();
        assert_eq!(answer.limit()["remaining"], remaining, "{}", answer.text);
    }
}

fn signal_all(dev: &Dev, signal: Signal) {
    dev.nodes
        .iter()
        .for_each(|node| send_signal(node.pid, signal));
    until("all nodes exit", PATIENCE, || {
        (!dev.nodes.iter().any(is_node)).then_some(())
    });
}

fn until_status(dev: &Dev, what: &str, is_so: impl Fn(&Value) -> bool) {
    until(what, PATIENCE, || {
        let has_status = |number| {
            dev.node(number)
                .get("/v1/cluster")
                .is_ok_and(|it| is_so(&it.body))
        };
        (0..dev.nodes.len()).all(has_status).then_some(())
    });
}

fn restart_all(dev: &mut Dev) {
    (0..dev.nodes.len())
        .rev()
        .for_each(|number| dev.restart(number));
    until_formed(dev);
}

fn until_ready(dev: &Dev, number: usize) {
    until("it is ready", PATIENCE, || {
        dev.node(number)
            .get("/readyz")
            .ok()
            .filter(|it| it.status == 200)
    });
}

fn until_formed(dev: &Dev) {
    let numbers = 0..dev.nodes.len();
    for number in numbers.clone() {
        dev.until_seen(number, "all are active", PATIENCE, |seen| {
            seen.active().len() == numbers.len()
        });
        until_ready(dev, number);
    }
    until_status(dev, "no slot moves", |it| {
        it["motion"]["slots_in"] == 0 && it["motion"]["slots_out"] == 0
    });
}

fn files(dev: &Dev) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dev.folder.join("n1/state"))
        .unwrap()
        .map(|it| it.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

fn status(dev: &Dev) -> String {
    text(&run(&["status", "--to", &dev.nodes[0].http]).stdout)
}

fn assert_refused(dev: &Dev, cause: &str) {
    let before = files(dev);
    let config = dev.nodes[0].config.to_str().unwrap();
    let output = run(&["node", "--until-stdin-ends", "--config", config]);
    assert!(text(&output.stderr).contains(cause), "{output:?}");
    assert_eq!(output.status.code(), Some(2));
    assert!(files(dev) == before, "the files changed");
}

#[test]
fn five_nodes_keep_their_counts_through_sigterm() {
    let mut dev = start(5);
    charge(&dev, 90);
    signal_all(&dev, Signal::Terminate);
    restart_all(&mut dev);
    until_status(&dev, "all is restored", |it| {
        it["persistence"]["incomplete"] == false
    });
    charge(&dev, 80);
}

#[test]
fn refunds_and_releases_through_the_first_node_to_start_are_kept() {
    let permits = "[[limit]]\nname = 'jobs'\nkey = ['user']\nalgorithm = 'concurrency'\nlimit = 100\nttl = '1h'\n";
    let mut dev = Dev::start(&DevOptions {
        nodes: 3,
        policies: &format!("{POLICIES}{permits}"),
        more: &PATIENT,
    });
    let acquire = |dev: &Dev, user: u32| {
        // This exhausts both limits.
        let body = json!({"attributes": {"user": user.to_string()}, "cost": 100});
        dev.node(0).post("/v1/acquire", body.to_string()).unwrap()
    };
    let mut calls = Vec::new();
    for user in 0..40 {
        let answer = acquire(&dev, user);
        assert_eq!(answer.status, 200, "{}", answer.text);
        for (path, field) in [("/v1/refund", "id"), ("/v1/release", "permit_id")] {
            calls.push((path, json!({field: answer.body[field]}).to_string()));
        }
    }
    until_status(&dev, "the first snapshot is written", |it| {
        it["persistence"]["disk_bytes"].as_u64() > Some(0)
    });
    // The node that stops first takes over no slots, so its disk lacks a third of the counters.
    for number in [2, 1, 0] {
        dev.stop(number);
    }
    dev.restart(2);
    until_ready(&dev, 2);
    calls.retain(|(path, body)| {
        let answer = dev.node(2).post(path, body.clone()).unwrap();
        assert!(
            [200, 503].contains(&answer.status.as_u16()),
            "{}",
            answer.text
        );
        answer.status == 503
    });
    dev.restart(0);
    dev.restart(1);
    until_formed(&dev);
    until_status(&dev, "all is restored", |it| {
        it["persistence"]["incomplete"] == false
    });
    for (path, body) in calls {
        let answer = dev.node(2).post(path, body).unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text);
    }
    for user in 0..40 {
        until("the quota and the permit are free", PATIENCE, || {
            (acquire(&dev, user).status == 200).then_some(())
        });
    }
}

#[test]
fn a_failing_disk_is_reported_and_catches_up_before_a_kill() {
    let mut dev = start(1);
    charge(&dev, 90);
    dev.stop(0);
    let obstacle = dev.folder.join("n1/state/segment.new");
    fs::create_dir(&obstacle).unwrap();
    restart_all(&mut dev);
    charge(&dev, 80);
    dev.until_logged(0, "cannot save counters", 1);
    assert!(status(&dev).contains("warning: cannot save counters"));
    assert_eq!(dev.node(0).metric("tollgate_persistence_failing "), 1);

    fs::remove_dir(obstacle).unwrap();
    dev.until_logged(0, "saving counters again", 1);
    assert!(status(&dev).contains("counters last saved"));
    assert!(
        dev.node(0)
            .get("/metrics")
            .unwrap()
            .text
            .contains("\ntollgate_persistence_last_write_age_seconds ")
    );
    signal_all(&dev, Signal::Kill);
    restart_all(&mut dev);
    charge(&dev, 70);
}

#[test]
fn state_that_is_removed_from_a_running_node_is_written_again() {
    let mut dev = start(1);
    until_status(&dev, "the first snapshot is written", |it| {
        it["persistence"]["disk_bytes"].as_u64() > Some(0)
    });
    charge(&dev, 90);
    fs::remove_dir_all(dev.folder.join("n1/state")).unwrap();
    charge(&dev, 80);
    dev.until_logged(0, "saving counters again", 1);
    assert!(dev.log(0).contains(".redb was removed"));
    dev.stop(0);
    restart_all(&mut dev);
    charge(&dev, 70);
}

#[test]
fn a_corrupted_file_is_salvaged_reported_and_kept() {
    let mut dev = start(1);
    charge(&dev, 90);
    dev.stop(0);
    let (path, mut bytes) = files(&dev).pop_last().unwrap();
    assert!(!text(&bytes).contains("customer-"), "a raw key was saved");
    bytes[..512].fill(0xff);
    fs::write(&path, &bytes).unwrap();
    restart_all(&mut dev);
    charge(&dev, 80);
    dev.until_logged(0, "set aside a damaged state file", 1);
    assert!(status(&dev).contains("warning: a damaged state file"));
    until("a snapshot replaces it", PATIENCE, || {
        (!path.exists()).then_some(())
    });
    assert!(fs::read(path.with_extension("damaged")).unwrap() == bytes);
}

#[test]
fn incompatible_state_and_invalid_settings_are_refused() {
    let mut dev = start(1);
    dev.stop(0);
    let config = fs::read_to_string(&dev.nodes[0].config).unwrap();
    for (key, value) in [
        ("interval", "'10ms'"),
        ("min_window", "'1s'"),
        ("max_disk_mb", "1"),
    ] {
        let changed = config.replace("[persistence]", &format!("[persistence]\n{key} = {value}"));
        fs::write(&dev.nodes[0].config, changed).unwrap();
        assert_refused(&dev, &format!("persistence.{key}"));
    }
    fs::write(&dev.nodes[0].config, config).unwrap();

    let newer = dev.folder.join("n1/state/v2-anything");
    fs::write(&newer, "new").unwrap();
    assert_refused(&dev, "has format version 2");
    fs::remove_file(newer).unwrap();
    fs::write(dev.folder.join("hash.key"), "0123456789abcdef".repeat(2)).unwrap();
    assert_refused(&dev, "belongs to another cluster");
}

#[test]
fn without_persistence_the_files_are_neither_read_nor_written() {
    let mut dev = start(1);
    charge(&dev, 90);
    dev.stop(0);
    let config = fs::read_to_string(&dev.nodes[0].config).unwrap();
    fs::write(
        &dev.nodes[0].config,
        format!(
            "persistence = false\n{}",
            config.replace("[persistence]", "")
        ),
    )
    .unwrap();
    let before = files(&dev);
    restart_all(&mut dev);
    charge(&dev, 90);
    dev.stop(0);
    assert!(files(&dev) == before, "the files changed");
}

#[test]
fn a_start_warns_if_a_changed_limit_discards_saved_counts() {
    let mut dev = start(1);
    charge(&dev, 90);
    let (policies, list) = (
        dev.folder.join("policies.toml"),
        dev.folder.join("n1/long_limits"),
    );
    until("the limits are saved", PATIENCE, || {
        list.exists().then_some(())
    });
    dev.stop(0);
    let warning = "the saved counts of default/quota no longer apply";
    fs::write(&policies, POLICIES.replace("30d", "31d")).unwrap();
    restart_all(&mut dev);
    dev.until_logged(0, "the start discards the saved counts", 1);
    assert!(status(&dev).contains(warning));

    fs::write(&policies, POLICIES).unwrap();
    dev.until_logged(0, "new policies are in force", 1);
    assert!(!status(&dev).contains(warning));
    charge(&dev, 80);
    dev.stop(0);
    fs::write(&policies, POLICIES.replace("100", "200")).unwrap();
    restart_all(&mut dev);
    assert!(!status(&dev).contains(warning));
}

/// 27,000 counters of 544 bytes take about 90% of the smallest budget.
const LARGE_COUNTERS: &str =
    "[[limit]]\nname = 'quota'\nkey = ['user']\nlimit = 100\nwindow = '30d'\nslices = 60\n";

fn start_with_large_counters(memory_mb: &str, keys: u64) -> Dev {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: LARGE_COUNTERS,
        more: &[&["--max-memory-mb", memory_mb], &PATIENT[..]].concat(),
    });
    let mut node = dev.node(0);
    for first in (0..keys).step_by(1000) {
        let checks =
            (first..first + 1000).map(|it| json!({"attributes": {"user": it.to_string()}}));
        let body = json!({"checks": checks.collect::<Vec<_>>()}).to_string();
        assert_eq!(node.post("/v1/checks", body).unwrap().status, 200);
    }
    dev
}

fn keys(dev: &Dev) -> u64 {
    dev.node(0).metric("tollgate_store_keys ")
}

fn replace_setting(dev: &Dev, old: &str, new: &str) {
    let config = fs::read_to_string(&dev.nodes[0].config).unwrap();
    fs::write(&dev.nodes[0].config, config.replace(old, new)).unwrap();
}

#[test]
fn a_nearly_full_node_warns_and_restores_every_counter() {
    let mut dev = start_with_large_counters("16", 22_000);
    dev.until_logged(0, "counter memory is nearly full", 1);
    assert!(status(&dev).contains("warning: counter memory is"));
    dev.stop(0);
    restart_all(&mut dev);
    assert_eq!(keys(&dev), 22_000);
    assert!(!status(&dev).contains("evicted,"));
}

#[test]
fn the_log_reports_every_eviction_by_the_time_the_node_stops() {
    let mut dev = start_with_large_counters("16", 40_000);
    dev.until_logged(0, "evicted live counters", 1);
    charge(&dev, 90);
    let evicted = 40_020 - keys(&dev);
    dev.stop(0);
    let log = dev.until_logged(0, "the node has left", 1);
    let fields = log
        .lines()
        .filter(|line| line.contains("evicted live counters"))
        .map(|line| line.split_once(" counters=").unwrap().1);
    let counts = fields.map(|it| it.split(' ').next().unwrap().parse::<u64>().unwrap());
    assert_eq!(counts.sum::<u64>(), evicted, "{log}");
}

#[test]
#[ignore = "slow"]
fn a_lowered_budget_reports_what_it_drops_and_keeps_the_old_file() {
    let mut dev = start_with_large_counters("32", 40_000);
    dev.stop(0);
    replace_setting(&dev, "max_memory_mb = 32", "max_memory_mb = 16");
    restart_all(&mut dev);
    dev.until_logged(0, "evicted live counters", 1);
    let log = dev.until_logged(0, "saved counters do not fit in max_memory_mb", 1);
    let live = "tollgate_store_evictions_total{kind=\"live\"} ";
    let dropped = dev.node(0).metric(live);
    // A batch that arrived during a snapshot is in the log twice, so its counters can be evicted twice.
    let total = keys(&dev) + dropped;
    assert!((40_000..=41_000).contains(&total), "{total}");
    let metrics = dev.node(0).get("/metrics").unwrap().text;
    let mut by_limit = metrics
        .lines()
        .filter(|line| line.starts_with("tollgate_limit_evictions_total"));
    assert!(by_limit.any(|line| line.ends_with(&format!(" {dropped}"))));
    assert!(status(&dev).contains(&format!("warning: {dropped} saved counters did not fit")));
    dev.stop(0);

    let state = dev.folder.join("n1/state");
    let paths = |directory: &Path| {
        fs::read_dir(directory)
            .unwrap()
            .map(|it| it.unwrap().path())
    };
    let kept = paths(&state).find(|it| it.is_dir()).unwrap();
    assert!(log.contains(kept.file_name().unwrap().to_str().unwrap()));
    for path in paths(&kept) {
        fs::rename(&path, state.join(path.file_name().unwrap())).unwrap();
    }
    replace_setting(&dev, "max_memory_mb = 16", "max_memory_mb = 32");
    restart_all(&mut dev);
    assert_eq!(keys(&dev), 40_000);
    dev.until_logged(0, "found older state files beside newer ones", 1);
}

#[test]
fn a_copy_of_a_running_nodes_files_is_a_backup() {
    let mut dev = start(1);
    charge(&dev, 90);
    dev.stop(0);
    let (previous, _) = files(&dev).pop_last().unwrap();
    restart_all(&mut dev);
    until("a snapshot is written", PATIENCE, || {
        (!previous.exists()).then_some(())
    });
    let (state, backup) = (dev.folder.join("n1/state"), dev.folder.join("backup"));
    copy_live_folder(&state, &backup);
    charge(&dev, 80);
    dev.stop(0);
    fs::remove_dir_all(&state).unwrap();
    fs::rename(backup, state).unwrap();
    restart_all(&mut dev);
    charge(&dev, 80);
}

/// The fixture has one counter of each algorithm, with 3 units used. It is read at the time it was written.
#[test]
fn format_version_1_stays_readable() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/state-v1.redb.gz");
    let directory = tempfile::tempdir().unwrap();
    let mut segment = File::create(
        directory
            .path()
            .join("v1-0000000000000007-000000000001.redb"),
    )
    .unwrap();
    std::io::copy(
        &mut GzDecoder::new(File::open(fixture).unwrap()),
        &mut segment,
    )
    .unwrap();
    let (store, mut used, mut members) = (
        Store::new(&StoreConfig::default()),
        HashMap::new(),
        Vec::new(),
    );
    let damage = Log::open(directory.path(), 7, 0)
        .unwrap()
        .replay(&mut |mut block| {
            while !block.is_empty() {
                match Record::take(&mut block).unwrap() {
                    (at, Record::Series(batch)) => {
                        store.set_unix_origin(at.log, at.unix.saturating_sub(at.log));
                        for series in &*batch {
                            let CounterKind::Charges(algorithm) = series.counter else {
                                continue;
                            };
                            store.merge(at.log, series);
                            let verdict = store.read(at.log, series.key, &Rule::new(algorithm));
                            used.insert(std::mem::discriminant(&algorithm), verdict.unwrap().used);
                        }
                    }
                    (_, Record::Manifest(manifest)) => members.clone_from(&manifest.members),
                    (_, Record::Forget(_) | Record::Departures(_)) => {}
                }
            }
            true
        });
    assert!(damage.unwrap().is_empty());
    assert_eq!(used.into_values().collect::<Vec<_>>(), [3; 6]);
    assert_eq!(members[0].node.as_str(), "n1");
}

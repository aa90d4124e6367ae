//! Damage, caps and kills, on real files.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::PermissionsExt as _,
    process::{Command, Stdio},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::tempdir;

use super::*;

const CAP: u64 = 16 << 20;
const CHILD_DIRECTORY: &str = "TOLLGATE_TEST_LOG";

fn open(directory: &Path) -> Log {
    Log::open(directory, 7, CAP).unwrap()
}

fn payload(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(700)
}

fn replay(log: &Log) -> (BTreeSet<u64>, Vec<Damage>) {
    let mut numbers = BTreeSet::new();
    let damage = log.replay(&mut |block| {
        let number = u64::from_le_bytes(*block.first_chunk().unwrap());
        numbers.insert(if block == payload(number) {
            number
        } else {
            u64::MAX
        });
        true
    });
    assert!(
        !numbers.contains(&u64::MAX),
        "a corrupted block was replayed"
    );
    (numbers, damage.unwrap())
}

fn write_segment(directory: &Path) -> PathBuf {
    let mut log = open(directory);
    log.append(&(0..20).map(payload).collect::<Vec<_>>())
        .unwrap();
    log.current.unwrap().path
}

#[test]
fn files_are_private_and_trimming_keeps_only_the_current_segment() {
    let parent = tempdir().unwrap();
    let directory = parent.path().join("state");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode(&write_segment(&directory)), mode(&directory)),
        (0o600, 0o700)
    );
    let mut log = open(&directory);
    assert_eq!(replay(&log).0, (0..20).collect());
    log.append(&[payload(20)]).unwrap();
    log.rotate();
    log.append(&[payload(21)]).unwrap();
    log.trim().unwrap();
    drop(log);
    assert_eq!(replay(&open(&directory)).0, [21].into());
}

#[test]
fn a_damaged_segment_yields_its_intact_blocks_and_is_kept() {
    let position =
        |bytes: &[u8], number| memchr::memmem::find(bytes, &block::seal(number, &payload(number)));
    for case in 0..5 {
        let directory = tempdir().unwrap();
        let path = write_segment(directory.path());
        let mut bytes = fs::read(&path).unwrap();
        let middle = position(&bytes, 10).unwrap() + 100;
        match case {
            0 => bytes.clear(),
            1 => bytes.truncate(100),
            2 => bytes.truncate(middle),
            3 => bytes[..4096].fill(0xaa),
            _ => bytes[middle] ^= 1,
        }
        fs::write(&path, &bytes).unwrap();
        let mut log = open(directory.path());
        let (numbers, damage) = replay(&log);
        let intact = (0..20).filter(|number| position(&bytes, *number).is_some());
        assert_eq!(numbers, intact.collect(), "case {case}");
        log.append(&[payload(99)]).unwrap();
        log.trim().unwrap();
        drop(log);
        let kept = fs::read(&damage[0].kept_at).unwrap();
        assert!(kept.get(4096..) == bytes.get(4096..), "case {case}");
        assert_eq!(replay(&open(directory.path())).0, [99].into());
    }
}

#[test]
fn a_segment_is_read_despite_a_lock_and_without_a_write() {
    let directory = tempdir().unwrap();
    let mut log = open(directory.path());
    log.append(&[payload(1)]).unwrap();
    // Still open, so it needs the same repair as after a crash.
    let path = log.current.as_ref().unwrap().path.clone();
    let (before, reader) = (fs::read(&path).unwrap(), File::open(&path).unwrap());
    reader.lock().unwrap();
    let (numbers, damage) = replay(&open(directory.path()));
    assert!(damage.is_empty(), "{damage:?}");
    assert_eq!(numbers, [1].into());
    assert!(fs::read(&path).unwrap() == before, "the file changed");
}

#[test]
fn the_oldest_and_the_two_newest_kept_logs_survive_and_deletions_are_reported() {
    let directory = tempdir().unwrap();
    let (mut log, mut kept, mut deleted) = (open(directory.path()), Vec::new(), Vec::new());
    for number in 0..5 {
        log.append(&[payload(number)]).unwrap();
        log.rotate();
        let copy = log.keep().unwrap();
        kept.push(copy.directory);
        deleted.extend(copy.deleted);
        log.trim().unwrap();
    }
    assert_eq!(deleted, kept[1..3]);
    assert!(!Log::exists(directory.path()) && !deleted.iter().any(|it| it.exists()));
    for number in [0, 3, 4] {
        assert_eq!(replay(&open(&kept[number])).0, [number as u64].into());
    }
}

#[test]
fn a_backup_that_is_copied_over_newer_segments_is_noticed() {
    let (directory, backup) = (tempdir().unwrap(), tempdir().unwrap());
    let (directory, backup) = (directory.path(), backup.path());
    let copy = |from: &Path, to: &Path| {
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    };
    let snapshot = || {
        let mut log = open(directory);
        log.append(&[payload(0)]).unwrap();
        log.trim().unwrap();
    };
    snapshot();
    // A run that ends before it trims leaves two segments.
    write_segment(directory);
    assert!(!open(directory).has_older_segments());
    copy(directory, backup);
    snapshot();
    assert!(!open(directory).has_older_segments());
    copy(backup, directory);
    assert!(open(directory).has_older_segments());
    snapshot();
    assert!(!open(directory).has_older_segments() && !open(backup).has_older_segments());
}

#[test]
fn the_cap_holds_through_retries_and_writing_resumes() {
    let directory = tempdir().unwrap();
    let mut log = open(directory.path());
    log.append(&[payload(1)]).unwrap();
    for _ in 0..3 {
        let error = log.append(&[vec![0; 9 << 20]]).unwrap_err();
        assert!(error.to_string().contains("max_disk_mb"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
    log.append(&[payload(2)]).unwrap();
    assert!(log.bytes() <= CAP);
    drop(log);
    assert_eq!(replay(&open(directory.path())).0, [1, 2].into());
}

/// Appends, rotates and trims, and prints each number once it is durable.
fn write_until_killed(directory: &Path) {
    let mut log = open(directory);
    let first = replay(&log).0.last().map_or(0, |last| last + 1);
    for number in first..first + 10_000 {
        let is_snapshot = number % 4 == 0;
        if is_snapshot {
            log.rotate();
        }
        log.append(&[payload(number)]).unwrap();
        writeln!(io::stderr(), "{number}").unwrap();
        if is_snapshot {
            log.trim().unwrap();
        }
    }
}

#[test]
#[ignore = "long tier"]
fn two_hundred_kills_lose_no_durable_block() {
    if let Some(directory) = std::env::var_os(CHILD_DIRECTORY) {
        return write_until_killed(directory.as_ref());
    }
    let (directory, mut random) = (tempdir().unwrap(), StdRng::seed_from_u64(1));
    for kill in 0..200 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "two_hundred_kills"])
            .env(CHILD_DIRECTORY, directory.path())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let first = lines.next().unwrap();
        std::thread::park_timeout(Duration::from_micros(random.random_range(0..30_000)));
        child.kill().unwrap();
        child.wait().unwrap();
        let durable: u64 = lines.last().unwrap_or(first).unwrap().parse().unwrap();
        let (numbers, damage) = replay(&open(directory.path()));
        assert!(damage.is_empty(), "kill {kill}: {damage:?}");
        let mut since_snapshot = durable / 4 * 4..=durable;
        assert!(
            since_snapshot.all(|it| numbers.contains(&it)),
            "kill {kill}: {numbers:?}"
        );
    }
}

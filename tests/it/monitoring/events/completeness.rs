//! `usage` on the files of a [`World`]: a report equals an independent sum, or says what it lacks.

use std::{collections::BTreeMap, fs};

use jiff::{Timestamp, tz::TimeZone};
use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use serde_json::Value;
use tollgate_events::usage::{Ledger, Period, Query};

use super::{
    cluster_usage::report_of_members,
    world::{HOUR, MONTH_END, World},
};

const DAY: u64 = 24 * HOUR;
const MONTH_START: u64 = MONTH_END - 30 * DAY;
/// The number of a data directory that holds a backup.
const BACKUP: usize = 99;
/// Only the first has a billing period.
const ALGORITHMS: [&str; 2] = ["fixed-window", "sliding-window"];
const ACME: [&str; 2] = ["acme", "pro"];
const INVOICE: Flags = Flags {
    by: Period::Billing,
    from: None,
    to: Some(MONTH_END),
    is_whole: false,
};

/// Units by customer, plan and the first day of the period.
type Sums = BTreeMap<[String; 3], i64>;

#[derive(Clone, Copy, Debug)]
struct Flags {
    by: Period,
    from: Option<u64>,
    to: Option<u64>,
    is_whole: bool,
}

/// What happens in a run, besides restarts, reloads and a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    Scaling,
    Crashes,
    Restores,
    Clones,
    ClockSteps,
    /// Single nodes follow each other on empty disks.
    Succession,
}

const SCENARIOS: [Scenario; 6] = [
    Scenario::Scaling,
    Scenario::Crashes,
    Scenario::Restores,
    Scenario::Clones,
    Scenario::ClockSteps,
    Scenario::Succession,
];

/// Returns the number of crashes too.
fn run(seed: u64, scenario: Scenario) -> (World, usize) {
    let count = if scenario == Scenario::Succession {
        1
    } else {
        1 + usize::try_from(seed).unwrap() / SCENARIOS.len() % 3
    };
    let mut world = World::new(seed, count);
    let mut crashes = 0;
    world.copy(0, BACKUP);
    for unused in count..count + 18 {
        (0..4).for_each(|_| charge(&mut world));
        let running = world.running();
        let number = *running.choose(&mut world.random).unwrap();
        match (world.random.random_range(0..10), scenario) {
            (0..4, Scenario::Crashes) => {
                world.crash(number);
                crashes += 1;
            }
            (0 | 1, Scenario::Scaling) => world.start(unused),
            (2 | 3, Scenario::Scaling) if running.len() > 1 => replace(&mut world, number, None),
            (0..4, Scenario::Succession) => replace(&mut world, number, Some(unused)),
            (0 | 1, Scenario::Restores) => world.copy(0, BACKUP),
            (2 | 3, Scenario::Restores) => restore(&mut world),
            (0 | 1, Scenario::Clones) => {
                world.copy(number, unused);
                world.start(unused);
            }
            (0 | 1, Scenario::ClockSteps) => {
                let minutes = *[-120, -20, 20, 120, 7_200]
                    .choose(&mut world.random)
                    .unwrap();
                world.step_clock(number, minutes * 60_000);
                (0..4).for_each(|_| charge(&mut world));
                world.step_clock(number, -minutes * 60_000);
            }
            (4 | 5, _) => {
                world.stop(number);
                world.start(number);
            }
            (6, _) => {
                let is_metered = world.random.random_bool(0.8);
                let algorithm = ALGORITHMS.choose(&mut world.random).unwrap();
                world.reload(is_metered, algorithm);
            }
            _ => {}
        }
        world.disk.is_full = world.random.random_bool(0.3);
        world.pass(HOUR / 4);
    }
    world.disk.is_full = false;
    (0..6).for_each(|_| world.pass(HOUR / 4));
    if world.random.random() {
        world
            .running()
            .into_iter()
            .for_each(|number| world.stop(number));
    }
    (world, crashes)
}

fn charge(world: &mut World) {
    let number = *world.running().choose(&mut world.random).unwrap();
    let units = world.random.random_range(1..1_000);
    if world.random.random() {
        let names = [["a", "b", "c"], ["free", "pro", "top"]];
        let account = names.map(|names| *names.choose(&mut world.random).unwrap());
        world.reserve(number, account, units);
    } else {
        world.settle(number, units);
    }
}

/// Stops a node for good, once it can write its records.
fn replace(world: &mut World, number: usize, successor: Option<usize>) {
    world.disk.is_full = false;
    world.stop(number);
    if let Some(successor) = successor {
        world.start(successor);
    }
}

fn restore(world: &mut World) {
    replace(world, 0, None);
    world.copy(BACKUP, 0);
    world.start(0);
}

fn query(flags: Flags) -> Query {
    Query {
        by: flags.by,
        time_zone: TimeZone::UTC,
        from: flags.from.map(u64::cast_signed),
        to: flags.to.map(u64::cast_signed),
        is_whole: flags.is_whole,
        over: None,
        local_times: [None; 2],
    }
}

/// Reads the files in any order, some of them twice.
fn report(world: &mut World, files: &[String], flags: Flags) -> Option<Value> {
    let mut files = [files, &files[..files.len() / 4]].concat();
    files.shuffle(&mut world.random);
    let path = world.folder.path().join("all");
    fs::write(&path, files.join("\n")).unwrap();
    let mut ledger = Ledger::new(query(flags));
    ledger.read(&path).unwrap();
    let mut json = Vec::new();
    ledger.report().ok()?.write_json(&mut json).unwrap();
    serde_json::from_slice(&json).unwrap()
}

fn intact(world: &mut World, flags: Flags) -> Value {
    report(world, &world.disk.files.clone(), flags).unwrap()
}

fn expected(world: &World, flags: Flags) -> Sums {
    let day = |time| time / DAY * DAY..time / DAY * DAY + DAY;
    let month = |time| {
        if time < MONTH_END {
            MONTH_START..MONTH_END
        } else {
            MONTH_END..MONTH_END + 31 * DAY
        }
    };
    sums(world.charges.iter().filter_map(|charge| {
        let period = match flags.by {
            Period::Day => day(charge.time),
            Period::Month => month(charge.time),
            Period::Billing if charge.is_daily => day(charge.checked),
            Period::Billing => month(charge.checked),
        };
        let time = if flags.is_whole {
            period.end - 1
        } else {
            charge.time.min(period.end - 1)
        };
        let start = Timestamp::from_millisecond(period.start.cast_signed())
            .unwrap()
            .to_string();
        let [customer, plan] = charge.account.clone();
        let range = flags.from.unwrap_or(0)..flags.to.unwrap_or(u64::MAX);
        range
            .contains(&time)
            .then(|| ([customer, plan, start[..10].to_owned()], charge.units))
    }))
}

fn sums(parts: impl Iterator<Item = ([String; 3], i64)>) -> Sums {
    let mut sums = Sums::new();
    parts.for_each(|(account, units)| *sums.entry(account).or_default() += units);
    sums.retain(|_, units| *units != 0);
    sums
}

fn reported(report: &Value) -> Sums {
    sums(report["rows"].as_array().unwrap().iter().flat_map(|row| {
        let customer = row["attributes"]["customer"].as_str().unwrap_or_default();
        let start = format!("{}-01", row["period"].as_str().unwrap());
        let tiers = row["tiers"].as_object().unwrap().iter();
        tiers.map(move |(plan, units)| {
            (
                [customer, plan, &start[..10]].map(str::to_owned),
                units.as_i64().unwrap(),
            )
        })
    }))
}

fn total(report: &Value) -> i64 {
    reported(report).values().sum()
}

/// Without those of a negative sum, which a cut between a check and its correction rightly causes.
fn warnings(report: &Value) -> String {
    let all = report["warnings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|text| text.as_str().unwrap());
    Vec::from_iter(all.filter(|text| !text.contains("is negative"))).join("\n")
}

fn notes(report: &Value) -> String {
    report["notes"].to_string()
}

fn every_combination() -> Vec<Flags> {
    let mut all = Vec::new();
    for by in [Period::Day, Period::Month, Period::Billing] {
        for from in [
            None,
            Some(MONTH_START),
            Some(MONTH_END - HOUR),
            Some(MONTH_END),
        ] {
            for to in [
                None,
                Some(MONTH_END - HOUR),
                Some(MONTH_END),
                Some(MONTH_END + HOUR),
            ] {
                if to.is_none() || from < to {
                    let wholes = [false, true]
                        .into_iter()
                        .take(1 + usize::from(to.is_some()));
                    all.extend(wholes.map(|is_whole| Flags {
                        by,
                        from,
                        to,
                        is_whole,
                    }));
                }
            }
        }
    }
    all
}

fn check_intact_files(seed: u64, scenario: Scenario, world: &mut World, crashes: usize) {
    for flags in every_combination() {
        let report = intact(world, flags);
        let warnings = warnings(&report);
        let context = format!("seed {seed}, {scenario:?}, {flags:?}: {warnings}");
        let expected = expected(world, flags);
        // A crash can take the only check that names the customer of a correction.
        if format!("{warnings}{}", notes(&report)).contains("but no checks") {
            assert_eq!(total(&report), expected.values().sum::<i64>(), "{context}");
        } else if !warnings.contains("was stepped") {
            assert_eq!(reported(&report), expected, "{context}");
        }
        assert!(
            scenario == Scenario::ClockSteps || warnings.is_empty(),
            "{context}"
        );
        if flags.from.is_none() && flags.to == Some(MONTH_END) {
            let of_members = report_of_members(&world.disk.files, &query(flags));
            assert_eq!(of_members, report, "{context}");
        }
        if flags.from.is_none() && flags.to.is_none() {
            assert_eq!(
                notes(&report).matches("crashed between").count(),
                crashes,
                "{context}"
            );
            let invoices = [(None, Some(MONTH_END)), (Some(MONTH_END), None)]
                .map(|(from, to)| total(&intact(world, Flags { from, to, ..flags })));
            let charged: i64 = world.charges.iter().map(|charge| charge.units).sum();
            assert_eq!(invoices[0] + invoices[1], charged, "{context}");
        }
    }
}

fn check_seeds(seeds: impl Iterator<Item = u64>) {
    let mut unwarned = 0;
    // Without bounds, nothing reveals the loss of the first or the last records.
    let bounded = Vec::from_iter(
        every_combination()
            .into_iter()
            .filter(|flags| flags.from.and(flags.to).is_some()),
    );
    for seed in seeds {
        let scenario = SCENARIOS[usize::try_from(seed).unwrap() % SCENARIOS.len()];
        let (mut world, crashes) = run(seed, scenario);
        check_intact_files(seed, scenario, &mut world, crashes);
        for _ in 0..12 {
            let files = world.damaged();
            let flags = *bounded.choose(&mut world.random).unwrap();
            // Without the original's files, a copy of a data directory can look like a crash.
            let has_copies = [Scenario::Restores, Scenario::Clones].contains(&scenario);
            if let Some(report) = report(&mut world, &files, flags)
                && warnings(&report).is_empty()
                && !(has_copies && notes(&report).contains("restored or cloned"))
                && !notes(&report).contains("but no checks")
            {
                assert_eq!(
                    reported(&report),
                    expected(&world, flags),
                    "seed {seed}, {scenario:?}, {flags:?}"
                );
                unwarned += 1;
            }
        }
    }
    assert!(unwarned > 0);
}

#[test]
fn a_report_is_exact_or_says_what_it_lacks() {
    // Seed 33 loses the files of a clone's original. In seed 97, no process has a known end.
    check_seeds((3..9).chain([33, 97]));
}

#[test]
#[ignore = "long tier"]
fn a_report_is_exact_or_says_what_it_lacks_for_many_seeds() {
    check_seeds(9..300);
}

#[test]
fn a_period_is_whole_once_no_settlement_can_arrive() {
    for algorithm in ALGORITHMS {
        let mut world = World::new(0, 1);
        world.reload(true, algorithm);
        world.pass(2 * HOUR);
        world.pass(HOUR - 1_000);
        world.reserve(0, ACME, 100);
        world.reserve(0, ACME, 50_000);
        world.pass(1_000);
        let early = intact(&mut world, INVOICE);
        assert!(
            warnings(&early).ends_with("final in files that reach 2026-12-01T02:00:00Z"),
            "{early}"
        );
        world.pass(2_000);
        world.settle(0, 600);
        for is_whole in [false, true] {
            world.pass(HOUR);
            let report = intact(&mut world, INVOICE);
            assert_eq!(total(&report), 700);
            assert_eq!(report["rows"][0]["whole_period"], is_whole);
            assert_eq!(warnings(&report).is_empty(), is_whole);
        }
    }
}

#[test]
fn a_backup_that_0_5_0_replayed_is_named_as_a_conflict() {
    let mut world = World::new(0, 1);
    world.reserve(0, ACME, 10);
    world.pass(1_000);
    world.copy(0, BACKUP);
    world.reserve(0, ACME, 990);
    world.reserve(0, ACME, 1);
    restore(&mut world);
    let flags = Flags {
        to: None,
        ..INVOICE
    };
    let report = intact(&mut world, flags);
    assert_eq!((total(&report), &*warnings(&report)), (1_001, ""));
    let lines = world.disk.files.concat();
    let as_0_5_0 = lines.lines().map(|line| {
        let mut event: Value = line.parse().unwrap();
        let data = event["data"].as_object_mut().unwrap();
        let newer = ["recovered", "unchecked", "undelivered", "clock_step"];
        data.retain(|name, _| !newer.contains(&&**name));
        event.to_string()
    });
    let file = Vec::from_iter(as_0_5_0.rev()).join("\n");
    let report = self::report(&mut world, &[file], flags).unwrap();
    let missing = 1_001 - total(&report);
    let doubt = warnings(&report);
    let doubt = doubt
        .split("up to ")
        .nth(1)
        .unwrap()
        .split(' ')
        .next()
        .unwrap();
    assert!((1..=doubt.parse().unwrap()).contains(&missing), "{report}");
}

#[test]
fn a_time_without_a_process_is_named_unless_it_was_a_restart() {
    for (successor, pause_ms, is_named) in [(0, 60_000, false), (0, 61_000, true), (1, 1_000, true)]
    {
        let mut world = World::new(0, 1);
        world.stop(0);
        world.pass(pause_ms);
        world.start(successor);
        let found = warnings(&intact(
            &mut world,
            Flags {
                to: None,
                ..INVOICE
            },
        ));
        let named = "no process in the files ran between 2026-11-30T21:00:00Z and";
        assert_eq!(found.contains(named), is_named, "{found}");
    }
}

#[test]
fn a_clock_step_is_named_if_it_crosses_the_end_of_a_period() {
    for (hours, is_named) in [(2, false), (4, true), (-22, true)] {
        let mut world = World::new(0, 1);
        world.reserve(0, ACME, 10);
        world.step_clock(0, hours * HOUR.cast_signed());
        world.reserve(0, ACME, 1);
        world.step_clock(0, -hours * HOUR.cast_signed());
        (0..5).for_each(|_| world.pass(HOUR));
        let found = warnings(&intact(&mut world, INVOICE));
        assert_eq!(
            found.contains("the clock of n0 was stepped"),
            is_named,
            "{found}"
        );
    }
}

#[test]
fn restoring_the_backup_of_a_stopped_node_causes_no_warning() {
    let mut world = World::new(0, 1);
    for (from, to) in [(0, BACKUP), (BACKUP, 0)] {
        world.reserve(0, ACME, 10);
        world.stop(0);
        world.copy(from, to);
        world.pass(1_000);
        world.start(0);
        world.pass(HOUR / 4);
    }
    let report = intact(
        &mut world,
        Flags {
            to: None,
            ..INVOICE
        },
    );
    assert_eq!((total(&report), &*warnings(&report)), (20, ""));
}

#[test]
fn a_restored_backup_is_no_crash_if_other_members_saw_the_original_go_on() {
    let mut world = World::new(0, 2);
    world.reserve(0, ACME, 10);
    world.pass(1_000);
    world.copy(0, BACKUP);
    let collected = world.disk.files.concat();
    (0..3).for_each(|_| world.pass(HOUR));
    replace(&mut world, 0, None);
    world.pass(1_000);
    let before_restore = world.disk.files.concat();
    world.copy(BACKUP, 0);
    world.start(0);
    world.pass(1_000);
    let all = world.disk.files.concat();
    let is_lost = |line: &&str| {
        line.contains(r#""node":"n0""#)
            && before_restore.contains(line)
            && !collected.contains(line)
    };
    let file = Vec::from_iter(all.lines().filter(|line| !is_lost(line))).join("\n");
    let flags = Flags {
        to: None,
        ..INVOICE
    };
    let report = report(&mut world, &[file], flags).unwrap();
    assert!(
        warnings(&report).contains("but it was a member until"),
        "{report}"
    );
}

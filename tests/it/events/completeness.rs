//! The recorder, its journal and `usage` in virtual time: a report equals an independent sum, or says what it lacks.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc};

use jiff::{Timestamp, tz::TimeZone};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::Value;
use tollgate::config::PolicyFile;
use tollgate_events::{
    Destination, Events, Outbox, Process, Recorder, Step, WriteError,
    usage::{Ledger, Period, Query},
};
use tollgate_limit::{
    Attributes, CallKind, CheckId, Cost, DecidedBy, DecidedCheck, HashKey, LimitDecision,
    MeteredCheck, Nanos, NodeId, Outcome, Policies, Verdict,
};
use tollgate_node::{CorrectionObserver as _, TokioClock};
use tollgate_wire::receipt;

const KEY: HashKey = HashKey::new([7; 16]);
const INTERVAL_MS: u64 = 4_000;

/// Units by customer and plan.
type Sums = BTreeMap<[String; 2], i64>;

struct Node {
    boot: u64,
    events: Arc<Events>,
    outbox: Arc<Outbox>,
    recorder: Recorder,
}

#[derive(Default)]
struct Disk {
    files: Vec<String>,
    is_full: bool,
}

struct Charge {
    time: u64,
    boot: u64,
    account: [String; 2],
    units: i64,
}

struct World {
    random: StdRng,
    folder: tempfile::TempDir,
    now: u64,
    nodes: BTreeMap<usize, Node>,
    disk: Disk,
    policies: Policies,
    /// Open reservations, with their estimates.
    receipts: Vec<(String, [String; 2], i64)>,
    charges: Vec<Charge>,
    crashes: usize,
}

impl Destination for Disk {
    fn append(&mut self, _events: &Events, lines: &str) -> Result<(), WriteError> {
        if self.is_full {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        self.files.push(lines.to_owned());
        Ok(())
    }
}

fn policies(name: &str, is_metered: bool) -> Policies {
    let text = format!(
        "[[limit]]\nname = '{name}'\nkey = ['customer']\nwindow = '1d'\nmeter = {is_metered}\n\
         limit = {{ by = 'plan', values = {{ free = 10, pro = 20, top = 'unlimited' }}, default = 1 }}"
    );
    PolicyFile::parse(Path::new("policies.toml"), &text, &KEY)
        .unwrap()
        .policies
}

impl World {
    fn run(seed: u64) -> Self {
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            folder: tempfile::tempdir().unwrap(),
            now: 1_800_000_000_000,
            nodes: BTreeMap::new(),
            disk: Disk::default(),
            policies: policies("quota", true),
            receipts: Vec::new(),
            charges: Vec::new(),
            crashes: 0,
        };
        let count = world.random.random_range(1..=3);
        (0..count).for_each(|number| world.start(number));
        for _ in 0..12 {
            for _ in 0..6 {
                let number = world.random.random_range(0..count);
                if world.random.random() {
                    world.reserve(number);
                } else {
                    world.settle(number);
                }
            }
            let number = world.random.random_range(0..count);
            match world.random.random_range(0..10) {
                0 | 1 if seed.is_multiple_of(3) => world.crash(number),
                2 | 3 => {
                    world.stop(number);
                    world.start(number);
                }
                4 => {
                    world.policies =
                        policies(&format!("q{}", world.now), world.random.random_bool(0.8));
                }
                _ => {}
            }
            world.disk.is_full = world.random.random_bool(0.3);
            world.now += 1_000;
            (0..count).for_each(|number| world.step(number, Step::Save));
        }
        world.disk.is_full = false;
        for number in 0..count {
            if seed.is_multiple_of(2) {
                world.stop(number);
            } else {
                world.step(number, Step::Save);
            }
        }
        world
    }

    fn start(&mut self, number: usize) {
        let boot = self.random.random();
        let node = format!("n{number}");
        let folder = self.folder.path().join(&node);
        let process = Process {
            cluster: "test".to_owned(),
            node,
            boot,
            started: self.now,
        };
        let outbox = Arc::new(Outbox::for_file());
        let events = Arc::new(Events::new(
            process,
            TokioClock::new(self.now),
            vec![outbox.clone()],
        ));
        events.handle_policies(&policies("quota", true));
        let recorder = Recorder::open(events.clone(), &folder, INTERVAL_MS).unwrap();
        self.nodes.insert(
            number,
            Node {
                boot,
                events,
                outbox,
                recorder,
            },
        );
        for node in self.nodes.values() {
            let others = self
                .nodes
                .iter()
                .filter(|(_, other)| other.boot != node.boot);
            node.events.handle_members(
                others
                    .map(|(number, other)| (other.boot, format!("n{number}")))
                    .collect(),
                false,
            );
        }
        self.step(number, Step::Save);
    }

    fn step(&mut self, number: usize, step: Step) {
        let node = self.nodes.get_mut(&number).unwrap();
        node.recorder.step(self.now, step);
        node.outbox.drain(&node.events, &mut self.disk);
    }

    fn stop(&mut self, number: usize) {
        self.step(number, Step::Stop);
        self.step(number, Step::Stop);
        self.nodes.remove(&number);
    }

    /// Loses exactly the current second.
    fn crash(&mut self, number: usize) {
        let boot = self.nodes.remove(&number).unwrap().boot;
        self.charges
            .retain(|charge| charge.boot != boot || charge.time < self.now);
        self.crashes += 1;
        self.start(number);
    }

    fn reserve(&mut self, number: usize) {
        let node = &self.nodes[&number];
        let account = [["a", "b", "c"], ["free", "pro", "top"]]
            .map(|names| names[self.random.random_range(0..3)]);
        let mut attributes = Attributes::new();
        attributes.insert("customer", account[0]).unwrap();
        attributes.insert("plan", account[1]).unwrap();
        let units: i64 = self.random.random_range(1..1_000);
        let cost = Cost::new(units.unsigned_abs()).unwrap();
        let policy = self.policies.policy("default").unwrap();
        let name = NodeId::new("owner").unwrap();
        let is_killed = self.random.random_bool(0.2);
        let selected = policy.select_for_reservation(&attributes, cost).unwrap();
        let limits = selected.into_iter().map(|applied| LimitDecision {
            limit: applied.limit,
            key: applied.key,
            rule: applied.rule,
            charged: if is_killed { Cost::ZERO } else { cost },
            verdict: ADMITTED,
            decided_by: if is_killed {
                DecidedBy::Switch
            } else {
                DecidedBy::Owner
            },
            node: name.clone(),
            boot: 1,
            degraded: false,
        });
        let id = CheckId { boot: 1, number: 1 };
        let mut decision = DecidedCheck::new(id, limits.map(|limit| (&limit).into()).collect());
        let unix = Nanos::from_millis(self.now);
        let check = MeteredCheck {
            attributes: &attributes,
            cost,
            call: CallKind::Check,
            is_reservation: true,
            unix,
        };
        node.events
            .observe(&check, &mut decision, |_| unreachable!());
        node.events.observe_unlimited(&check, policy, &mut decision);
        if policy.limits()[0].is_metered() {
            let account = account.map(str::to_owned);
            let keep = |text: &str| {
                self.receipts
                    .push((text.to_owned(), account.clone(), units));
            };
            receipt::seal_check(
                &decision,
                receipt::Contents::All,
                self.now / 1000,
                &KEY,
                keep,
            )
            .unwrap();
            self.charges.push(Charge {
                time: self.now,
                boot: node.boot,
                account,
                units,
            });
        }
    }

    fn settle(&mut self, number: usize) {
        let Some((text, account, estimate)) = self.receipts.pop() else {
            return;
        };
        let node = &self.nodes[&number];
        let actual: i64 = self.random.random_range(0..1_000);
        for item in receipt::open_with_terms(&text, &KEY).unwrap().1.usage {
            node.events.correct(
                &item.limit,
                &item.usage,
                Cost::new(actual.unsigned_abs()).unwrap(),
            );
        }
        self.charges.push(Charge {
            time: self.now,
            boot: node.boot,
            account,
            units: actual - estimate,
        });
    }

    /// The files after one to three mishaps.
    fn damaged(&mut self) -> Vec<String> {
        let mut files = self.disk.files.clone();
        for _ in 0..self.random.random_range(1..=3) {
            let position = self.random.random_range(0..files.len());
            let first: Value = files[position]
                .lines()
                .next()
                .and_then(|line| line.parse().ok())
                .unwrap_or_default();
            let mut clear = |from: usize, text: String| {
                files[from..]
                    .iter_mut()
                    .filter(|file| file.contains(&text))
                    .for_each(String::clear);
            };
            match self.random.random_range(0..6) {
                0 => clear(0, format!("\"node\":{}", first["node"])),
                1 => clear(position, format!("\"node\":{}", first["node"])),
                2 => clear(0, format!("\"boot\":{}", first["data"]["boot"])),
                3 => files.truncate(position + 1),
                4 => files[position].clear(),
                _ => {
                    let length = self.random.random_range(0..=files[position].len());
                    files[position].truncate(length);
                }
            }
        }
        files
    }

    /// Reads the files in any order, some of them twice.
    fn report(&mut self, files: &[String], to: Option<u64>) -> Option<Value> {
        let mut files = [files, &files[..files.len() / 4]].concat();
        files.shuffle(&mut self.random);
        let path = self.folder.path().join("all");
        fs::write(&path, files.join("\n")).unwrap();
        let to = to.map(u64::cast_signed);
        let mut ledger = Ledger::new(Query {
            by: Period::Month,
            time_zone: TimeZone::UTC,
            from: None,
            to,
            over: None,
            is_strict: true,
        });
        ledger.read(&path).unwrap();
        let mut json = Vec::new();
        ledger.report().ok()?.write_json(&mut json).unwrap();
        serde_json::from_slice(&json).unwrap()
    }

    fn expected(&self, to: u64) -> Sums {
        let charges = self.charges.iter().filter(|charge| charge.time < to);
        sums(charges.map(|charge| (charge.account.clone(), charge.units)))
    }
}

const ADMITTED: Verdict = Verdict {
    outcome: Outcome::Allow,
    used: 0,
    remaining: 0,
    retry_after: None,
    more_after: Nanos::ZERO,
    reset_after: Nanos::ZERO,
    delay: Nanos::ZERO,
    charged_slice: 0,
};

fn sums(parts: impl Iterator<Item = ([String; 2], i64)>) -> Sums {
    let mut sums = Sums::new();
    parts.for_each(|(account, units)| *sums.entry(account).or_default() += units);
    sums.retain(|_, units| *units != 0);
    sums
}

fn reported(report: &Value) -> Sums {
    sums(report["rows"].as_array().unwrap().iter().flat_map(|row| {
        let customer = row["attributes"]["customer"].as_str().unwrap_or_default();
        let tiers = row["tiers"].as_object().unwrap().iter();
        tiers.map(|(plan, units)| ([customer.to_owned(), plan.clone()], units.as_i64().unwrap()))
    }))
}

fn check_seeds(seeds: std::ops::Range<u64>) {
    let mut unwarned = 0;
    for seed in seeds {
        let mut world = World::run(seed);
        let whole = world.report(&world.disk.files.clone(), None).unwrap();
        let warnings = whole["warnings"].to_string();
        assert_eq!(
            warnings.matches("crashed between").count(),
            world.crashes,
            "seed {seed}: {warnings}"
        );
        assert!(
            world.crashes > 0 || warnings == "[]",
            "seed {seed}: {warnings}"
        );
        let [found, expected] = [reported(&whole), world.expected(u64::MAX)];
        // A crash can take the only check that names the customer of a correction.
        if warnings.contains("but no checks") {
            assert_eq!(
                found.values().sum::<i64>(),
                expected.values().sum::<i64>(),
                "seed {seed}"
            );
        } else {
            assert_eq!(found, expected, "seed {seed}");
        }
        for _ in 0..12 {
            let files = world.damaged();
            let Some(report) = world
                .report(&files, None)
                .filter(|report| report["warnings"][0].is_null())
            else {
                continue;
            };
            let until: Timestamp = report["complete_until"].as_str().unwrap().parse().unwrap();
            let to = until.as_millisecond().unsigned_abs() / INTERVAL_MS * INTERVAL_MS;
            assert_eq!(
                reported(&world.report(&files, Some(to)).unwrap()),
                world.expected(to),
                "seed {seed}"
            );
            unwarned += 1;
        }
    }
    assert!(unwarned > 0);
}

#[test]
fn a_report_is_exact_or_says_what_it_lacks() {
    check_seeds(0..9);
}

#[test]
#[ignore = "long tier"]
fn a_report_is_exact_or_says_what_it_lacks_for_many_seeds() {
    check_seeds(9..300);
}

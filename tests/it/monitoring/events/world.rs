//! Recorders and their journals in virtual time, with an independent list of all charges.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tollgate_config::PolicyFile;
use tollgate_events::{Destination, Events, Outbox, Process, Recorder, Step, WriteError};
use tollgate_limit::{
    Attributes, Call, CheckId, Cost, Decider, Decision, HashKey, LimitCheck, MeteredCheck, Nanos,
    NodeId, Outcome, Policies, Verdict,
};
use tollgate_node::{Clock as _, CorrectionObserver as _, History, TokioClock};
use tollgate_wire::receipt;

const KEY: HashKey = HashKey::new([7; 16]);
pub(crate) const HOUR: u64 = 3_600_000;
/// 2026-12-01T00:00:00Z.
pub(crate) const MONTH_END: u64 = 1_796_083_200_000;

struct Node {
    boot: u64,
    clock: TokioClock,
    /// The error of its wall clock.
    offset_ms: i64,
    events: Arc<Events>,
    outbox: Arc<Outbox>,
    recorder: Recorder,
}

#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) files: Vec<String>,
    pub(super) is_full: bool,
}

#[derive(Clone)]
pub(super) struct Charge {
    pub(super) time: u64,
    /// The time of the check, which is earlier for a correction.
    pub(super) checked: u64,
    /// Whether the limit's billing period is a day. Otherwise it has none.
    pub(super) is_daily: bool,
    /// The customer and the plan.
    pub(super) account: [String; 2],
    pub(super) units: i64,
    boot: u64,
    is_saved: bool,
}

pub(crate) struct World {
    pub(super) random: StdRng,
    pub(super) folder: tempfile::TempDir,
    pub(super) now: u64,
    nodes: BTreeMap<usize, Node>,
    pub(crate) disk: Disk,
    policies: Policies,
    /// Open reservations.
    receipts: Vec<(String, Charge)>,
    pub(super) charges: Vec<Charge>,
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

fn policies(name: &str, is_metered: bool, algorithm: &str) -> Policies {
    let text = format!(
        "[[limit]]\nname = '{name}'\nkey = ['customer']\nwindow = '1d'\nmeter = {is_metered}\n\
         algorithm = '{algorithm}'\n\
         limit = {{ by = 'plan', values = {{ free = 10, pro = 20, top = 'unlimited' }}, default = 1 }}"
    );
    PolicyFile::parse(Path::new("policies.toml"), &text, &KEY)
        .unwrap()
        .policies
}

impl World {
    /// Nodes that have run since October, three hours before the end of November.
    pub(crate) fn new(seed: u64, nodes: usize) -> Self {
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            folder: tempfile::tempdir().unwrap(),
            now: MONTH_END - 31 * 24 * HOUR,
            nodes: BTreeMap::new(),
            disk: Disk::default(),
            policies: policies("quota", true, "fixed-window"),
            receipts: Vec::new(),
            charges: Vec::new(),
        };
        (0..nodes).for_each(|number| world.start(number));
        world.pass(31 * 24 * HOUR - 3 * HOUR);
        world
    }

    /// Lets time pass, and has each node save its usage.
    pub(crate) fn pass(&mut self, millis: u64) {
        self.now += millis;
        for number in self.running() {
            self.step(number, Step::Save);
        }
    }

    pub(super) fn running(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn start(&mut self, number: usize) {
        let boot = self.random.random();
        let process = Process {
            cluster: "test".to_owned(),
            node: format!("n{number}"),
            boot,
            started: self.now,
        };
        let outbox = Arc::new(Outbox::for_file(tollgate_config::EventType::ALL.into()));
        let clock = TokioClock::new(self.now);
        let history = Arc::new(History::new(History::DEFAULT_RETENTION, self.now));
        let events = Arc::new(Events::new(
            process,
            clock.clone(),
            vec![outbox.clone()],
            history,
        ));
        events.handle_policies(&policies("quota", true, "fixed-window"));
        let folder = self.folder.path().join(number.to_string());
        let recorder = Recorder::open(events.clone(), &folder, HOUR).unwrap();
        self.nodes.insert(
            number,
            Node {
                boot,
                clock,
                offset_ms: 0,
                events,
                outbox,
                recorder,
            },
        );
        self.gossip();
        self.pass(0);
    }

    fn gossip(&self) {
        for node in self.nodes.values() {
            let others = self
                .nodes
                .iter()
                .filter(|(_, other)| other.boot != node.boot);
            let others = others.map(|(number, other)| (other.boot, format!("n{number}")));
            node.events.handle_members(others.collect());
        }
    }

    fn time_at(&self, number: usize) -> u64 {
        self.now
            .saturating_add_signed(self.nodes[&number].offset_ms)
    }

    fn step(&mut self, number: usize, step: Step) {
        let now = self.time_at(number);
        let node = self.nodes.get_mut(&number).unwrap();
        node.recorder.step(now, step);
        node.outbox.drain(&node.events, &mut self.disk);
        for charge in &mut self.charges {
            charge.is_saved |= charge.boot == node.boot;
        }
    }

    pub(super) fn stop(&mut self, number: usize) {
        self.step(number, Step::Stop);
        self.step(number, Step::Stop);
        self.nodes.remove(&number);
        self.gossip();
        self.pass(0);
    }

    /// Loses exactly the usage since the last save.
    pub(super) fn crash(&mut self, number: usize) {
        let boot = self.nodes.remove(&number).unwrap().boot;
        self.charges
            .retain(|charge| charge.boot != boot || charge.is_saved);
        self.start(number);
    }

    /// Replaces the data directory `to` with a copy of `from`.
    pub(super) fn copy(&self, from: usize, to: usize) {
        let [from, to] =
            [from, to].map(|number| self.folder.path().join(format!("{number}/usage")));
        drop(fs::remove_dir_all(&to));
        fs::create_dir_all(&to).unwrap();
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }

    pub(super) fn step_clock(&mut self, number: usize, millis: i64) {
        let node = self.nodes.get_mut(&number).unwrap();
        node.offset_ms += millis;
        let unix_ms = node.clock.unix_millis(node.clock.now());
        node.clock
            .set_unix_millis(unix_ms.saturating_add_signed(millis));
        self.step(number, Step::Save);
    }

    pub(super) fn reload(&mut self, is_metered: bool, algorithm: &str) {
        self.policies = policies(&format!("q{}", self.now), is_metered, algorithm);
    }

    pub(crate) fn reserve(&mut self, number: usize, account: [&str; 2], units: i64) {
        let node = &self.nodes[&number];
        let mut attributes = Attributes::new();
        attributes.insert("customer", account[0]).unwrap();
        attributes.insert("plan", account[1]).unwrap();
        let cost = Cost::new(units.unsigned_abs()).unwrap();
        let policy = self.policies.policy("default").unwrap();
        let name = NodeId::new("owner").unwrap();
        let is_killed = self.random.random_bool(0.2);
        let mut limits = Vec::new();
        let admit = |limit: &_, selection| {
            limits.push(LimitCheck {
                charged: if is_killed { Cost::ZERO } else { cost },
                verdict: ADMITTED,
                decider: if is_killed {
                    Decider::KillSwitch
                } else {
                    Decider::Owner
                },
                boot: 1,
                ..LimitCheck::new(limit, selection, &name)
            });
        };
        policy
            .select_each(&attributes, cost, Call::Reserve, admit)
            .unwrap();
        let id = CheckId { boot: 1, number: 1 };
        let mut decision = Decision::new(id, limits);
        let unix = Nanos::from_millis(self.time_at(number));
        let check = MeteredCheck {
            attributes: &attributes,
            cost,
            call: Call::Reserve,
            unix,
        };
        node.events
            .observe(&check, &mut decision, |_| unreachable!());
        node.events
            .observe_unlimited(&check, policy, &name, &mut decision);
        if policy.limits()[0].is_metered() {
            let charge = Charge {
                time: self.now,
                checked: self.now,
                is_daily: policy.limits()[0]
                    .representative_rule()
                    .is_some_and(|rule| {
                        matches!(rule.algorithm, tollgate_limit::Algorithm::FixedWindow(_))
                    }),
                account: account.map(str::to_owned),
                units,
                boot: node.boot,
                is_saved: false,
            };
            let made = self.time_at(number) / 1000;
            let keep = |text: &str| self.receipts.push((text.to_owned(), charge.clone()));
            receipt::seal(&decision, receipt::Contents::All, made, &KEY, keep).unwrap();
            self.charges.push(charge);
        }
    }

    /// Settles the newest reservation, unless its receipt has expired.
    pub(crate) fn settle(&mut self, number: usize, actual: i64) {
        let newest = self.receipts.pop();
        let Some((text, reserved)) = newest.filter(|(_, charge)| self.now <= charge.time + HOUR)
        else {
            return;
        };
        let node = &self.nodes[&number];
        let receipt = receipt::open(&text, &KEY).unwrap();
        for item in receipt.terms.usage {
            let cost = Cost::new(actual.unsigned_abs()).unwrap();
            node.events
                .correct(&item.limit, &item.usage, cost, Some(receipt.made));
        }
        self.charges.push(Charge {
            time: self.now,
            boot: node.boot,
            units: actual - reserved.units,
            ..reserved
        });
    }

    /// The files after one to three mishaps.
    pub(super) fn damaged(&mut self) -> Vec<String> {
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

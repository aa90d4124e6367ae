//! The `full-restart` profile: nodes with disks are all stopped or killed under load, three times.
//!
//! No limit is reached and nothing expires, so each count has a floor and a ceiling. An admission
//! leaves the floor only where `docs/guide/guarantees.md` allows its loss. The same holds for the refunds, settlements and
//! releases that are sent throughout, which [`Reservations`] checks. The run ends with such adjustments
//! while their owner is stalled.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io,
    sync::Arc,
    time::Duration,
};

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use tokio::time::sleep;
use tollgate_limit::{Call, CheckError, Cost, DecidedBy, Decision, Nanos};
use tollgate_node::{Node, Persistence, Timeouts};

use super::{FORM_TIMEOUT, SETTLE, count};
use crate::{
    Report, Simulation,
    rig::{Disk, DiskFault, Reservations, Rig, RigError, Seat, Settings, ask},
};

const ROUNDS: u64 = 3;
/// The keys of each limit that get a reservation in each round.
const RESERVED_KEYS: u64 = 18;
const VALUES: usize = 4;
const WINDOW: Nanos = Nanos::from_millis(300 * 86_400_000);
/// Fallback counts have been reported and saved after this long.
const REST: Duration = Duration::from_secs(5);
/// How far a standby's copy, and so its disk, can be behind the owner's.
const STANDBY_LAG: Duration = Duration::from_secs(1);

struct Run {
    rig: Rig,
    counters: Vec<(String, String)>,
    checks: RefCell<Vec<Check>>,
    reservations: Reservations,
    report: RefCell<Report>,
    /// The floors as of the last restart: a response that shows less must be degraded.
    floors: RefCell<BTreeMap<usize, u64>>,
    is_loaded: Cell<bool>,
}

struct Check {
    counter: usize,
    answered: Duration,
    must_be_counted: bool,
    /// A check that fails over may also have been counted by its owner.
    failed_over: bool,
}

pub(super) async fn scenario(simulation: &Simulation, report: Report) -> Result<Report, RigError> {
    let limits = ask::every_saved_algorithm(1_000, WINDOW);
    let counters = limits
        .iter()
        .flat_map(|it| (0..VALUES).map(|value| (it.name.clone(), value.to_string())))
        .collect();
    let rig = Rig::new(
        simulation,
        Settings {
            limits,
            timeouts: Timeouts::adaptive(),
            spans: None,
        },
    )?;
    let [mut faults, mut load, mut adjustments] =
        [0, 1, 2].map(|part| StdRng::seed_from_u64(simulation.seed_of_part(part)));
    rig.enable_persistence();
    rig.start_all(faults.random_range(1..=5))?;
    rig.settle(FORM_TIMEOUT).await?;
    let run = Run {
        reservations: Reservations::new(&rig),
        rig,
        counters,
        checks: RefCell::default(),
        report: report.into(),
        floors: RefCell::default(),
        is_loaded: Cell::default(),
    };
    for round in 0..ROUNDS {
        if let Some(node) = run.any_entry(&mut adjustments) {
            let keys = round * RESERVED_KEYS..(round + 1) * RESERVED_KEYS;
            run.reservations.reserve(&node, keys).await;
        }
        run.is_loaded.set(true);
        let (restarted, (), ()) = tokio::join!(
            run.restart(&mut faults),
            run.load(&mut load),
            run.adjust(&mut adjustments)
        );
        restarted?;
        let settled = run.rig.settle(SETTLE).await?;
        sleep(REST).await;
        run.verify(settled).await;
    }
    let settled = run.stall_owner(&mut faults).await?;
    run.verify(settled).await;
    Ok(run.report.into_inner())
}

async fn charge(node: &Arc<Node>, limit: &str, value: &str) -> Result<Decision, CheckError> {
    let checked = node.check(
        node.now(),
        &ask::request(Call::Check, &[(limit, value)], Cost::ONE)?,
    )?;
    Ok(checked.resolve().await)
}

impl Run {
    fn any_entry(&self, random: &mut StdRng) -> Option<Arc<Node>> {
        self.rig.node(*self.rig.entries().choose(random)?)
    }

    /// Reserves, stalls a node before it has replicated its charges, and settles at the others meanwhile.
    async fn stall_owner(&self, random: &mut StdRng) -> Result<Duration, RigError> {
        let mut nodes = self.rig.nodes();
        nodes.shuffle(random);
        if let [(stalled, _), (_, entry), (_, other), ..] = &nodes[..] {
            *self
                .report
                .borrow_mut()
                .faults
                .entry("stalled owner")
                .or_default() += 1;
            let first = ROUNDS * RESERVED_KEYS;
            self.reservations
                .reserve(entry, first..first + RESERVED_KEYS)
                .await;
            // A process that resumes rejects the requests that waited for it. A suspended seat would apply them, because
            // its timers have kept running, so the stall is a cut of all its links.
            for (peer, _) in &nodes[1..] {
                self.rig
                    .network()
                    .block_both(stalled.address(), peer.address());
            }
            sleep(Duration::from_millis(random.random_range(0..6_000))).await;
            self.reservations.adjust_all(other).await;
            // Long enough for its streams to close. A paused process would not have written to them meanwhile.
            sleep(Duration::from_millis(random.random_range(9_000..12_000))).await;
            self.rig.network().heal_all();
        }
        let settled = self.rig.settle(SETTLE).await?;
        sleep(REST).await;
        Ok(settled)
    }

    async fn adjust(&self, random: &mut StdRng) {
        while self.is_loaded.get() {
            sleep(Duration::from_millis(random.random_range(0..200))).await;
            if let Some(node) = self.any_entry(random) {
                let index = random.random_range(0..self.reservations.open_count().max(1));
                self.reservations.adjust_one(&node, index).await;
            }
        }
    }

    async fn load(&self, random: &mut StdRng) {
        while self.is_loaded.get() {
            sleep(Duration::from_millis(10)).await;
            let entries = self.rig.entries();
            let Some((seat, node)) = entries
                .choose(random)
                .and_then(|it| Some((*it, self.rig.node(*it)?)))
            else {
                continue;
            };
            let counter = random.random_range(0..self.counters.len());
            let (limit, value) = &self.counters[counter];
            let Ok(decision) = charge(&node, limit, value).await else {
                self.report
                    .borrow_mut()
                    .trouble
                    .push(format!("invalid check of {limit}"));
                continue;
            };
            let is_delivered = self.rig.is_live_node(seat, &node);
            self.checks.borrow_mut().push(Check {
                counter,
                answered: self.rig.network().now(),
                must_be_counted: is_delivered && decision.is_allowed(),
                failed_over: decision.limits[0].decider.reported() != DecidedBy::Owner,
            });
            let mut report = self.report.borrow_mut();
            report.checks += 1;
            report.degraded += u64::from(decision.is_degraded());
            let used = decision.limits[0].verdict.used;
            let floor = self.floors.borrow().get(&counter).copied().unwrap_or(0);
            if is_delivered && !decision.is_degraded() && used <= floor {
                let at = self.rig.network().now();
                report.trouble.push(format!("{limit}/{value} at {at:?}: {used} used after {floor} were saved, and not degraded"));
            }
        }
    }

    async fn restart(&self, random: &mut StdRng) -> Result<(), RigError> {
        sleep(Duration::from_millis(random.random_range(2_500..4_500))).await;
        let mut seats = self.rig.entries();
        seats.shuffle(random);
        let next = seats.iter().map(|it| it.0 + 1).max().unwrap_or(1);
        match random.random_range(0..6) {
            0 | 1 => {
                self.note("stop of all");
                self.rig.leave_all().await;
            }
            2 => {
                self.note("crash of all after lost writes");
                let fault = if random.random() {
                    DiskFault::Hang
                } else {
                    DiskFault::Fail(io::ErrorKind::StorageFull)
                };
                // With one failed disk, the standby's copy bounds the loss.
                let failed = if random.random() {
                    &seats[..1]
                } else {
                    &seats[..]
                };
                let length = Duration::from_millis(random.random_range(0..3_000));
                failed
                    .iter()
                    .for_each(|it| self.rig.disk(*it).set_fault(Some(fault)));
                sleep(length).await;
                self.crash(
                    &seats,
                    if failed.len() == seats.len() {
                        length
                    } else {
                        length.min(STANDBY_LAG)
                    },
                );
            }
            3 if seats.len() > 2 => {
                self.note("crash of all, one does not return");
                self.crash(&seats, STANDBY_LAG);
                seats.pop();
            }
            _ => {
                self.note("crash of all");
                self.crash(&seats, Duration::ZERO);
            }
        }
        if random.random_ratio(1, 4) {
            self.note("join");
            seats.push(Seat(next));
        }
        sleep(Duration::from_secs(1)).await;
        self.floors.replace(
            (0..self.counters.len())
                .map(|it| (it, self.bounds(it).0))
                .collect(),
        );
        let longest_gap = [1, 500, 7_000][random.random_range(0..3)];
        let mut result = Ok(());
        for seat in seats {
            result = result.and_then(|()| self.rig.start(seat).map(drop));
            sleep(Duration::from_millis(random.random_range(0..longest_gap))).await;
        }
        sleep(Duration::from_secs(3)).await;
        self.is_loaded.set(false);
        result
    }

    fn crash(&self, seats: &[Seat], outage: Duration) {
        for seat in seats {
            self.rig.crash(*seat);
            self.rig.disk(*seat).set_fault(None);
        }
        let saved_until = self
            .rig
            .network()
            .now()
            .saturating_sub(Persistence::INTERVAL + Disk::LATENCY + outage);
        self.reservations.handle_crash(saved_until);
        for check in &mut *self.checks.borrow_mut() {
            check.must_be_counted &= check.answered < saved_until;
        }
    }

    fn note(&self, fault: &'static str) {
        *self.report.borrow_mut().faults.entry(fault).or_default() += 1;
    }

    fn bounds(&self, counter: usize) -> (u64, u64) {
        let checks = self.checks.borrow();
        let checks = || checks.iter().filter(|it| it.counter == counter);
        (
            count(checks().filter(|it| it.must_be_counted).count()),
            checks().map(|it| 1 + u64::from(it.failed_over)).sum(),
        )
    }

    async fn verify(&self, settled: Duration) {
        let violations = self.reservations.violations().await;
        self.report.borrow_mut().trouble.extend(violations);
        let reader = self.rig.entries().first().copied().unwrap_or(Seat(1));
        for (counter, (limit, value)) in self.counters.iter().enumerate() {
            let used = self
                .rig
                .read(reader, limit, value)
                .await
                .ok()
                .map(|it| it.used);
            let (floor, ceiling) = self.bounds(counter);
            let mut report = self.report.borrow_mut();
            report.settled = report.settled.max(Some(settled));
            if !used.is_some_and(|used| (floor..=ceiling).contains(&used)) {
                let at = self.rig.network().now();
                report.trouble.push(format!(
                    "{limit}/{value} at {at:?}: {used:?} used, expected {floor} to {ceiling}"
                ));
            }
        }
    }
}

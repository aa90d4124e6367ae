//! The `storm` profile: fifty faults in a row, on keys that have already used most of their limit.
//!
//! No limit is reached and nothing expires. A [`Customer`] keeps the ledger of one key, which bounds its counter from
//! both sides (P16). Each node has its own wall clock, and no skew may inflate a count or lose the opening usage.

mod customer;
mod ledger;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{AlgorithmSpec, Amount, LimitSpec, Nanos};
use tollgate_node::Timeouts;

use self::customer::{Customer, Habit, LIMIT};
use super::{FORM_TIMEOUT, settle};
use crate::{
    LinkConditions, Report, Simulation,
    rig::{Launch, Rig, RigError, Seat, Settings, ask},
};

const FAULTS: usize = 50;
const WINDOW: Nanos = Nanos::from_millis(300 * 86_400_000);
/// The largest difference between clocks that loses no counts, as `docs/guide/guarantees.md` states it.
const SAFE_SKEW_MS: i64 = 5_000;
/// The largest difference between two clocks of a run. Consecutive seeds take each in turn.
const SKEWS_MS: [i64; 4] = [0, SAFE_SKEW_MS, 30_000, 3_600_000];
/// Every change has reached its replicas and their disks after this long.
const SAVED_AFTER: Duration = Duration::from_secs(5);
/// A settled cluster has compacted its counters after this long.
const COMPACTED_AFTER: Duration = Duration::from_secs(50);

/// What the customers know of the faults, so that their ledgers excuse no more than those can have lost.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Weather {
    /// The cluster is settled, and stays so for [`SAVED_AFTER`] after this becomes false.
    is_calm: bool,
    faults: u64,
    crashes: u64,
    /// Crashes that may have taken every copy of a key from memory.
    total_crashes: u64,
    /// Since the last calm, all nodes have crashed and one has got an earlier copy of its disk.
    has_old_disk: bool,
    has_unsafe_skew: bool,
    /// The last fault has ended, or a ledger is broken.
    is_over: bool,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Every node loses all others.
    Blackout,
    /// A node is cut off this many times in a row.
    Flaps(u8),
    Partition,
    HeavyLoss,
    Stall,
    Crash,
    CrashOfAll,
    /// Like `Crash`, but the node returns with an earlier copy of its disk.
    StaleDisk,
    /// Like `CrashOfAll`, and one node returns with an earlier copy of its disk.
    StaleDiskOfAll,
    /// A node's wall clock jumps, within the run's skew.
    ClockStep,
}

impl Fault {
    fn draw(random: &mut StdRng) -> Self {
        match random.random_range(0..13) {
            0..=2 => Self::Blackout,
            3 => Self::Flaps(random.random_range(1..=4)),
            4 => Self::Partition,
            5 => Self::HeavyLoss,
            6 => Self::Stall,
            7 | 8 => Self::Crash,
            9 => Self::CrashOfAll,
            10 => Self::StaleDisk,
            11 => Self::StaleDiskOfAll,
            _ => Self::ClockStep,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Blackout => "isolation of all",
            Self::Flaps(_) => "flapping node",
            Self::Partition => "partition",
            Self::HeavyLoss => "heavy loss",
            Self::Stall => "suspension",
            Self::Crash => "crash",
            Self::CrashOfAll => "crash of all",
            Self::StaleDisk => "crash with a stale disk",
            Self::StaleDiskOfAll => "crash of all, with one stale disk",
            Self::ClockStep => "clock step",
        }
    }
}

struct Storm {
    rig: Rig,
    seats: Vec<Seat>,
    random: StdRng,
    skew_ms: i64,
    weather: Arc<Mutex<Weather>>,
    /// The disks at an earlier time at which the cluster was calm.
    backups: BTreeMap<Seat, Vec<Vec<u8>>>,
    /// No node has crashed since the cluster was last calm.
    has_all_copies: bool,
}

pub(super) async fn scenario(
    simulation: &Simulation,
    mut report: Report,
) -> Result<Report, RigError> {
    let mut storm = Storm::start(simulation).await?;
    let mut opening = JoinSet::new();
    for limit in &storm.rig.settings().limits {
        for habit in Habit::ALL {
            let random = StdRng::seed_from_u64(storm.random.random());
            opening.spawn(Customer::open(&storm.rig, &limit.name, habit, random));
        }
    }
    let customers = opening.join_all().await.into_iter();
    let running: JoinSet<_> = customers
        .map(|customer| customer.run(Arc::clone(&storm.weather)))
        .collect();

    storm.rest(SAVED_AFTER).await;
    storm.back_up();
    for _ in 0..FAULTS {
        let fault = Fault::draw(&mut storm.random);
        *report.faults.entry(fault.name()).or_default() += 1;
        storm.weather.lock().faults += 1;
        storm.inject(fault).await?;
        storm.pause().await;
        if storm.weather.lock().is_over {
            break;
        }
    }
    report.settled = storm.rest(COMPACTED_AFTER).await;
    if report.settled.is_none() {
        report.trouble.push("the cluster did not settle".to_owned());
    }
    storm.weather.lock().is_over = true;
    for customer in running.join_all().await {
        customer.audit(&mut report).await;
    }
    Ok(report)
}

/// One limit of each algorithm. The buckets drain far less than one unit in a run.
fn limits() -> Vec<LimitSpec> {
    let mut limits = ask::every_algorithm(LIMIT, WINDOW);
    for spec in &mut limits {
        if let AlgorithmSpec::TokenBucket { burst, .. } = &mut spec.algorithm {
            *burst = Some(Amount::Fixed(LIMIT));
        }
        if is_bucket(&spec.name) {
            spec.limit = Amount::Fixed(1_000);
        }
    }
    limits
}

fn is_bucket(limit: &str) -> bool {
    matches!(limit, "token" | "leaky")
}

impl Storm {
    async fn start(simulation: &Simulation) -> Result<Self, RigError> {
        let mut random = StdRng::seed_from_u64(simulation.seed_of_part(0));
        let settings = Settings {
            limits: limits(),
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings)?;
        rig.enable_persistence();
        let nodes = *[2, 3, 3, 3, 5, 5, 7].choose(&mut random).unwrap_or(&3);
        let skew_ms = SKEWS_MS[usize::from(simulation.seed().to_le_bytes()[0]) % SKEWS_MS.len()];
        let weather = Weather {
            has_unsafe_skew: skew_ms > SAFE_SKEW_MS,
            ..Weather::default()
        };
        let mut storm = Self {
            rig,
            seats: (1..=nodes).map(Seat).collect(),
            random,
            skew_ms,
            weather: Arc::new(Mutex::new(weather)),
            backups: BTreeMap::new(),
            has_all_copies: true,
        };
        for seat in storm.seats.clone() {
            storm.set_clock(seat);
        }
        storm.boot(&storm.seats)?;
        storm.rig.settle(FORM_TIMEOUT).await?;
        Ok(storm)
    }

    fn boot(&self, seats: &[Seat]) -> Result<(), RigError> {
        for seat in seats {
            self.rig
                .start_with(*seat, Launch::with_seeds(&self.seats))?;
        }
        Ok(())
    }

    /// Half of the clocks are at either end of the range.
    fn set_clock(&mut self, seat: Seat) {
        let half = self.skew_ms / 2;
        let offset = self.random.random_range(-self.skew_ms..=self.skew_ms);
        self.rig.set_clock_offset(seat, offset.clamp(-half, half));
    }

    /// Most faults follow each other before the cluster has recovered.
    async fn pause(&mut self) {
        if self.random.random_ratio(1, 12) {
            if self.random.random() && self.rest(SAVED_AFTER).await.is_some() {
                self.back_up();
            }
            self.rest(COMPACTED_AFTER).await;
        } else {
            self.wait(500..6_000).await;
        }
    }

    /// Lets the cluster settle and then stay calm for `length`. Returns the time that it took to settle.
    async fn rest(&mut self, length: Duration) -> Option<Duration> {
        let settled = settle(&self.rig).await?;
        sleep(SAVED_AFTER).await;
        self.has_all_copies = true;
        self.weather.lock().is_calm = true;
        self.weather.lock().has_old_disk = false;
        sleep(length).await;
        self.weather.lock().is_calm = false;
        sleep(SAVED_AFTER).await;
        Some(settled)
    }

    fn back_up(&mut self) {
        let contents = |seat: &Seat| (*seat, self.rig.disk(*seat).contents());
        self.backups = self.seats.iter().map(contents).collect();
    }

    async fn wait(&mut self, millis: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(millis))).await;
    }

    async fn inject(&mut self, fault: Fault) -> Result<(), RigError> {
        let index = self.random.random_range(..self.seats.len());
        let (one, all) = (self.seats[index], self.seats.clone());
        match fault {
            Fault::Blackout => self.cut(|_, _| true, 3_000..12_000).await,
            Fault::Flaps(times) => {
                for _ in 0..times {
                    self.cut(|from, _| from == one, 1_000..8_000).await;
                    self.wait(1_000..4_000).await;
                }
            }
            Fault::Partition => {
                let is_across = |from, to| from < one && one <= to;
                self.cut(is_across, 3_000..15_000).await;
            }
            Fault::HeavyLoss => {
                let loss = self.random.random_range(300..700);
                let quiet = LinkConditions::default();
                let network = self.rig.network().clone();
                network.set_conditions(quiet.with_loss_per_mille(loss));
                self.wait(5_000..25_000).await;
                network.set_conditions(quiet);
            }
            Fault::Stall => {
                self.rig.suspend(one);
                self.wait(200..5_000).await;
                self.rig.resume(one);
            }
            Fault::ClockStep => self.set_clock(one),
            Fault::Crash => self.crash(&[one], None).await?,
            Fault::CrashOfAll => self.crash(&all, None).await?,
            Fault::StaleDisk => self.crash(&[one], Some(one)).await?,
            Fault::StaleDiskOfAll => self.crash(&all, Some(one)).await?,
        }
        Ok(())
    }

    /// Cuts the link of each pair for which `is_cut` holds in either direction, for a while.
    async fn cut(&mut self, is_cut: impl Fn(Seat, Seat) -> bool, millis: std::ops::Range<u64>) {
        let network = self.rig.network().clone();
        for from in &self.seats {
            for to in self.seats.iter().filter(|to| is_cut(*from, **to)) {
                network.block_both(from.address(), to.address());
            }
        }
        self.wait(millis).await;
        network.heal_all();
    }

    async fn crash(&mut self, seats: &[Seat], stale: Option<Seat>) -> Result<(), RigError> {
        if stale.is_some() {
            // Otherwise the disk that is replaced may have the only copy of a key.
            self.rest(Duration::ZERO).await;
        }
        self.weather.lock().crashes += 1;
        self.weather.lock().total_crashes += u64::from(seats.len() > 1 || !self.has_all_copies);
        self.has_all_copies = false;
        self.weather.lock().has_old_disk |= stale.is_some() && seats.len() > 1;
        for seat in seats {
            self.rig.crash(*seat);
        }
        if let Some(seat) = stale
            && let Some(backup) = self.backups.get(&seat)
        {
            self.rig.disk(seat).restore(backup.clone());
        }
        self.wait(100..6_000).await;
        self.boot(seats)
    }
}

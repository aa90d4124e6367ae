//! Compares every counter and the bill with a ledger of the acknowledged calls, after overlapping jobs around one stall (P11).
//!
//! A job reserves units or takes a permit at one random node. Later it settles, refunds or releases at another, as a
//! client behind a load balancer does. The stalled node takes calls too, which wait for it.

mod wide;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    runtime::Handle,
    task::JoinSet,
    time::{sleep, timeout},
};
use tollgate_cluster::{
    Cause,
    sabotage::{self, NodeMutant},
};
use tollgate_limit::{
    Action, ActionError, AlgorithmSpec, Amount, Cost, LimitSpec, Nanos, Usage, UsageItem,
};
use tollgate_node::{CorrectionObserver, Node, Timeouts};
use tollgate_sim::{
    Network, Process, Simulation,
    rig::{Rig, Seat, Settings},
};

use crate::asking::{HOUR, acquire, ask, limit, permits, receipt, settling, window};

const JOBS: usize = 600;
/// Further jobs, under the last two limits. Their counters expire, so only the bill shows their settlements.
const SHORT_JOBS: usize = 100;
const KEYS_PER_LIMIT: u32 = 8;
const STALL_AT_MS: u64 = 2_000;
/// A call waits for the stall at most.
const PATIENCE: Duration = Duration::from_secs(16);
/// A refund waits this long for its charge.
const LONGEST_REFUND_WAIT: Duration = Duration::from_secs(300);
/// The most changes that wait at a node.
const BACKLOG: usize = 4_096;
/// Long enough for the cluster to compact the series of the failover.
const RECOVERY: Duration = Duration::from_secs(35);

#[test]
fn a_stall_leaves_every_counter_exact() {
    // After the first: a refund whose units were taken, a release that waits long, unread replies, refunds without a
    // position in a fallback's log and bucket, and the refund of a reported charge beside a newer one.
    for seed in [0, 32, 53, 109, 488, 2] {
        assert_ledgers(seed..seed + 1);
    }
}

/// The node's own keys go to its fallback when it resumes. After the longest stall, it has been removed from the members.
#[test]
fn calls_that_waited_through_a_stall_are_settled_and_released_at_another_node() {
    for stall_ms in [1_500, 2_000, 7_000] {
        let run = Simulation::run_with_process(stall_ms, async |simulation, process| {
            let (rig, entries) = start(rig(simulation, limits()), process, 3, 3).await;
            let jobs = (0..60).flat_map(|key| {
                let job = |limit: &str, reserved, actual| Job {
                    counter: Counter {
                        limit: limit.to_owned(),
                        value: key.to_string(),
                    },
                    starts_after: Duration::from_millis(STALL_AT_MS + 100),
                    lasts: Duration::from_millis(key % 3 * 900),
                    charged_at: entries[2].clone(),
                    adjusted_at: entries[usize::from(key % 2 == 0)].clone(),
                    reserved,
                    actual,
                };
                [
                    job("sliding", 1_000, 100),
                    job("fixed", 1_000, 100),
                    job("log", 10, 100),
                    job("permit", 1, 0),
                ]
            });
            let stall = Fault::Stall(process, Duration::from_millis(stall_ms));
            let audit = audit(&rig, &entries, stall, jobs.collect()).await;
            let by_fallback =
                entries[2].node.snapshot().degraded_decisions[Cause::Fallback as usize].1;
            assert!(by_fallback > 0 || stall_ms == 7_000);
            audit
        });
        let audit = run.unwrap().output;
        assert_eq!((audit.wrong_bill, audit.wrong_counters), (None, vec![]));
        assert!(!audit.has_warned && audit.refused == 0);
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_warning_does_not_excuse_a_refund_that_is_billed_twice() {
    sabotage::set_node(Some(NodeMutant::RefundBilledTwice));
    let audit = Simulation::run_with_process(0, run).unwrap().output;
    sabotage::set_node(None);
    assert!(audit.has_bill_warned && audit.beyond_doubt[0].contains("billed [0, 0]"));
}

/// `LEDGER_SEEDS=17..18` repeats one seed.
#[test]
#[ignore = "long tier"]
fn five_hundred_stalls_keep_the_ledger() {
    assert_ledgers(chosen_seeds("0..500"));
}

#[expect(clippy::disallowed_methods, reason = "it only selects the seeds")]
fn chosen_seeds(default: &str) -> Range<u64> {
    let seeds = std::env::var("LEDGER_SEEDS").unwrap_or_else(|_| default.to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}

#[expect(clippy::print_stdout, reason = "the long tier shows its figures")]
fn assert_ledgers(seeds: Range<u64>) {
    let (mut inexact, mut silent, mut warned) = (0, 0, 0);
    for seed in seeds.clone() {
        let audit = Simulation::run_with_process(seed, run).unwrap().output;
        assert_eq!(audit.beyond_doubt, [""; 0], "seed {seed}, {}", audit.fault);
        warned += u64::from(audit.has_warned);
        assert_eq!((audit.wrong_bill, audit.refused), (None, 0), "seed {seed}");
        if !audit.wrong_counters.is_empty() {
            println!("seed {seed}, {}: {:?}", audit.fault, audit.wrong_counters);
            inexact += 1;
            silent += u64::from(!audit.has_warned);
        }
    }
    println!("seeds {seeds:?}: {inexact} inexact, {silent} of them silently; {warned} warned");
    assert_eq!(silent, 0);
    assert!(inexact * 100 <= seeds.end - seeds.start);
}

#[derive(Clone, Copy)]
enum Fault<'a> {
    Stall(&'a Process, Duration),
    /// Cuts this many of the first nodes off from the others. Clients reach both sides.
    Split(u8, Duration),
}

impl Fault<'_> {
    /// Returns a description once the fault has ended.
    async fn inject(self, rig: &Rig) -> String {
        match self {
            Self::Stall(process, length) => {
                process.stall(length).await;
                format!("stall of {length:?}")
            }
            Self::Split(minority, length) => {
                for (other, _) in &rig.nodes()[minority.into()..] {
                    for seat in (1..=minority).map(Seat) {
                        rig.network().block_both(seat.address(), other.address());
                    }
                }
                sleep(length).await;
                rig.network().heal_all();
                format!("split of {length:?}")
            }
        }
    }
}

struct Audit {
    fault: String,
    /// The jobs whose check was refused.
    refused: usize,
    /// The calls that got 503.
    declined: i64,
    wrong_bill: Option<String>,
    has_bill_warned: bool,
    wrong_counters: Vec<String>,
    /// The wrong counts and usage records that no lost response or change explains. No warning excuses them.
    beyond_doubt: Vec<String>,
    has_warned: bool,
}

async fn run(simulation: &Simulation, process: &Process) -> Audit {
    let mut random = StdRng::seed_from_u64(simulation.seed_of_part(0));
    let size = if random.random_ratio(1, 4) { 5 } else { 3 };
    let stalled = random.random_range(1..=size);
    let (rig, entries) = start(rig(simulation, limits()), process, size, stalled).await;
    // Half of the stalls end around the time at which the node is declared down.
    let longest = if random.random() { 4_000 } else { 15_000 };
    let stall_ms = random.random_range(100..=longest);
    let (limits, short) = rig.settings().limits.split_last_chunk::<2>().unwrap();
    let jobs = (0..JOBS + SHORT_JOBS).map(|number| {
        let limits = if number < JOBS { limits } else { short };
        Job::draw(&mut random, limits, &entries, stall_ms)
    });
    let stall = Fault::Stall(process, Duration::from_millis(stall_ms));
    audit(&rig, &entries, stall, jobs.collect()).await
}

/// Runs the jobs around a fault.
async fn audit(rig: &Rig, entries: &[Entry], fault: Fault<'_>, jobs: Vec<Job>) -> Audit {
    let started = rig.network().now();
    let bill = Arc::new(Bill::default());
    for Entry { node, .. } in entries {
        node.enable_events(bill.clone(), Box::new(|_| String::new()));
    }
    let loses_refunds = matches!(fault, Fault::Split(_, length) if length > LONGEST_REFUND_WAIT);
    let run =
        |(number, job): (usize, Job)| job.run(number, rig.network().clone(), Arc::clone(&bill));
    let jobs = JoinSet::from_iter(jobs.into_iter().enumerate().map(run));

    sleep(Duration::from_millis(STALL_AT_MS)).await;
    let fault = fault.inject(rig).await;
    let jobs = jobs.join_all().await;
    sleep(RECOVERY).await;

    let loses_changes = loses_refunds || jobs.iter().filter(|it| it.is_pending).count() > BACKLOG;
    let (mut ledger, mut beyond_doubt) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for job in &jobs {
        let doubt = job.doubt(rig.network(), loses_changes);
        beyond_doubt.extend(bill.check(job, doubt.change > 0));
        ledger
            .entry(&job.counter)
            .or_default()
            .push((job.units, doubt));
    }
    let metered = jobs.iter().filter(|job| !job.counter.is_permit());
    let owed: u64 = metered.filter_map(|job| job.units).sum();
    let (units, pending) = (bill.units.load(Relaxed), bill.pending.load(Relaxed));
    let wrong_bill = (units != owed.cast_signed() || pending != 0)
        .then(|| format!("{units} units and {pending} pending, not {owed} units"));

    let reader = Seat(if entries[0].can_stall { 2 } else { 1 });
    let mut wrong_counters = Vec::new();
    ledger.retain(|counter, _| !counter.expires());
    for (Counter { limit, value }, jobs) in ledger {
        let expected: u64 = jobs.iter().filter_map(|(units, _)| *units).sum();
        let charges: u64 = jobs.iter().map(|(_, doubt)| doubt.charge).sum();
        let changes: u64 = jobs.iter().map(|(_, doubt)| doubt.change).sum();
        let used = rig.read(reader, limit, value).await.unwrap().used;
        // A bucket keeps the fraction of a unit that may have drained before a refund, and a reading rounds it up.
        let rounding = u64::from(matches!(&**limit, "token" | "leaky"));
        // This bucket drains a unit a second on each side of a split. Each refund may leave what
        // can have drained.
        let drained = u64::from(limit == "draining")
            * 2
            * rig.network().now().saturating_sub(started).as_secs();
        let least = expected.saturating_sub(drained);
        let most = expected + rounding + drained * jobs.len() as u64;
        let problem = format!("{limit}/{value} has {used}, not {expected}");
        if !(least.saturating_sub(changes)..=most + charges + changes).contains(&used) {
            beyond_doubt.push(format!(
                "{problem}; in doubt: {charges} charged, {changes} changed"
            ));
        }
        if !(least..=most).contains(&used) {
            wrong_counters.push(problem);
        }
    }
    let has_warned = entries
        .iter()
        .any(|it| it.node.snapshot().lost_adjustments > 0);
    Audit {
        fault,
        refused: jobs.iter().filter(|job| job.units.is_none()).count(),
        declined: bill.declined.load(Relaxed),
        wrong_bill,
        has_bill_warned: bill.abandoned.load(Relaxed) > 0,
        wrong_counters,
        beyond_doubt,
        has_warned,
    }
}

fn rig(simulation: &Simulation, limits: Vec<LimitSpec>) -> Rig {
    let settings = Settings {
        limits,
        timeouts: Timeouts::default(),
        spans: None,
    };
    Rig::new(simulation, settings).unwrap()
}

/// Starts `size` nodes. The one with the number `stalled` runs in `process`.
async fn start(rig: Rig, process: &Process, size: u8, stalled: u8) -> (Rig, Vec<Entry>) {
    let entries = Vec::from_iter((1..=size).map(|number| {
        let runtime = match number == stalled {
            true => process.handle().clone(),
            false => Handle::current(),
        };
        let _context = runtime.enter();
        Entry {
            node: rig.start(Seat(number)).unwrap(),
            runtime: runtime.clone(),
            can_stall: number == stalled,
        }
    }));
    sleep(Duration::from_secs(8)).await;
    for Entry { node, .. } in &entries {
        assert!(node.is_settled() && node.view().placement.members().len() == entries.len());
    }
    (rig, entries)
}

/// No key reaches its limit, only the last two expire, and a bucket drains far less than one unit.
fn limits() -> Vec<LimitSpec> {
    const UNITS: u64 = 10_000;
    let day = Nanos::from_millis(86_400_000);
    let sliding = AlgorithmSpec::SlidingWindow {
        window: Nanos::from_millis(150_000),
        slices: 30,
    };
    let token = AlgorithmSpec::TokenBucket {
        window: day,
        burst: Some(Amount::Fixed(UNITS)),
    };
    let leaky = AlgorithmSpec::LeakyBucket {
        window: day,
        queue: Some(UNITS),
    };
    vec![
        limit("sliding", UNITS, sliding),
        limit("log", UNITS, AlgorithmSpec::SlidingLog { window: HOUR }),
        limit("fixed", UNITS, AlgorithmSpec::FixedWindow { window: HOUR }),
        limit("token", 10, token),
        limit("leaky", 10, leaky),
        limit("permit", 1_000, permits(HOUR)),
        limit("second", UNITS, window(Nanos::from_millis(1_000))),
        limit("seconds", UNITS, window(Nanos::from_millis(5_000))),
    ]
}

/// The usage records of all nodes.
#[derive(Debug, Default)]
struct Bill {
    units: AtomicI64,
    pending: AtomicI64,
    declined: AtomicI64,
    abandoned: AtomicI64,
    /// The corrected costs of each job, by its number.
    corrections: Mutex<BTreeMap<usize, Vec<u64>>>,
}

impl Bill {
    /// A job's change is recorded once. One that is in doubt may be missing.
    fn check(&self, job: &FinishedJob, is_in_doubt: bool) -> Option<String> {
        let recorded = self
            .corrections
            .lock()
            .unwrap()
            .remove(&job.number)
            .unwrap_or_default();
        let expected = job
            .units
            .filter(|units| *units != job.reserved && !job.counter.is_permit());
        let is_right = recorded == expected.as_slice() || (is_in_doubt && recorded.is_empty());
        (!is_right).then(|| {
            format!(
                "job {} is billed {recorded:?}, not {expected:?}",
                job.number
            )
        })
    }
}

impl CorrectionObserver for Bill {
    fn correct(&self, _limit: &str, usage: &Usage, actual: Cost, _made: Option<u64>) {
        let mut corrections = self.corrections.lock().unwrap();
        corrections
            .entry(usage.subject.parse().unwrap())
            .or_default()
            .push(actual.units());
        self.units.fetch_add(
            actual.units().cast_signed() - usage.cost.units().cast_signed(),
            Relaxed,
        );
    }

    fn count_pending(&self, change: i64) {
        self.pending.fetch_add(change, Relaxed);
    }

    fn abandon_pending(&self) {
        self.count_pending(-1);
        self.abandoned.fetch_add(1, Relaxed);
    }
}

/// A node, and the runtime of its process.
#[derive(Clone)]
struct Entry {
    node: Arc<Node>,
    runtime: Handle,
    can_stall: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Counter {
    limit: String,
    value: String,
}

impl Counter {
    fn is_permit(&self) -> bool {
        self.limit.ends_with("permit")
    }

    fn expires(&self) -> bool {
        self.limit.starts_with("second")
    }
}

struct Job {
    counter: Counter,
    starts_after: Duration,
    lasts: Duration,
    charged_at: Entry,
    adjusted_at: Entry,
    reserved: u64,
    actual: u64,
}

struct FinishedJob {
    number: usize,
    counter: Counter,
    reserved: u64,
    /// What the acknowledged calls have left in the counter. `None` if the check was refused.
    units: Option<u64>,
    checked: Range<Duration>,
    /// When its settlement, refund or release was called, and by how many units that changes the counter.
    changed: Option<(Range<Duration>, u64)>,
    is_pending: bool,
}

/// The units that the network's record leaves in doubt.
struct Doubt {
    /// What the owner and the standby may have charged without a response.
    charge: u64,
    /// A change that may be lost, or applied twice.
    change: u64,
}

impl FinishedJob {
    fn doubt(&self, network: &Network, loses_changes: bool) -> Doubt {
        let is_charge_in_doubt = network.is_in_doubt(self.checked.start, self.checked.end);
        let change = self.changed.as_ref().filter(|(call, _)| {
            loses_changes
                || network.is_in_doubt(call.start, call.end)
                || (self.is_pending && network.has_break_near(call.start, call.end))
        });
        Doubt {
            charge: u64::from(is_charge_in_doubt) * 2 * self.reserved,
            change: change.map_or(0, |(_, units)| *units),
        }
    }
}

impl Job {
    fn draw(random: &mut StdRng, limits: &[LimitSpec], entries: &[Entry], stall_ms: u64) -> Self {
        let limit = limits[random.random_range(..limits.len())].name.clone();
        let value = format!("k{}", random.random_range(..KEYS_PER_LIMIT));
        let resumes_at = STALL_AT_MS + stall_ms;
        let start_ms = match random.random_range(0..4) {
            0 => STALL_AT_MS - 500..STALL_AT_MS + 500,
            1 => resumes_at - 500..resumes_at + 1_000,
            _ => 0..resumes_at + 4_000,
        };
        let longest_ms = [50, 1_000, 8_000][random.random_range(..3_usize)];
        let (reserved, actual) = match random.random_range(0..6) {
            kind if limit.ends_with("permit") => (1, u64::from(kind == 0)),
            0 => (40, 40),
            1 => (40, 0),
            2 => (40, random.random_range(43..60)),
            _ => (random.random_range(20..60), random.random_range(3..10)),
        };
        Self {
            counter: Counter { limit, value },
            starts_after: Duration::from_millis(random.random_range(start_ms)),
            lasts: Duration::from_millis(random.random_range(0..longest_ms)),
            charged_at: entries[random.random_range(..entries.len())].clone(),
            adjusted_at: entries[random.random_range(..entries.len())].clone(),
            reserved,
            actual,
        }
    }

    async fn run(self, number: usize, network: Network, bill: Arc<Bill>) -> FinishedJob {
        sleep(self.starts_after).await;
        let asked = network.now();
        let is_permit = self.counter.is_permit();
        let Counter { limit, value } = self.counter.clone();
        let Entry { node, runtime, .. } = self.charged_at;
        let charging = runtime.spawn(async move {
            let decision = match is_permit {
                true => acquire(&node, &[(&limit, &value)]).await,
                false => ask(&node, &[(&limit, &value)], self.reserved).await,
            };
            decision.is_allowed().then(|| receipt(&node, &decision))
        });
        let receipt = timeout(PATIENCE, charging).await.unwrap().unwrap();
        let mut job = FinishedJob {
            number,
            counter: self.counter.clone(),
            reserved: self.reserved,
            units: receipt.as_ref().map(|_| self.reserved),
            checked: asked..network.now(),
            changed: None,
            is_pending: false,
        };
        let Some(mut receipt) = receipt else {
            return job;
        };
        if !is_permit {
            let mut usage = UsageItem::of_charge(&receipt.items[0], Nanos::ZERO);
            usage.usage.subject = number.to_string();
            receipt.terms.usage.push(usage);
            bill.units.fetch_add(self.reserved.cast_signed(), Relaxed);
        }
        let action = match self.actual {
            actual if actual == self.reserved => return job,
            0 if is_permit => Action::Release,
            0 => Action::Refund,
            actual => settling(actual),
        };
        sleep(self.lasts).await;
        let asked = network.now();
        // A client repeats a call that gets 503.
        for Entry { node, runtime, .. } in [self.adjusted_at.clone(), self.adjusted_at] {
            let (receipt, action) = (receipt.clone(), action.clone());
            let acting =
                runtime.spawn(async move { node.actions().act(node.now(), receipt, action).await });
            match timeout(PATIENCE, acting).await.unwrap().unwrap() {
                Ok(limits) => {
                    job.is_pending = limits.iter().any(|it| it.now.is_none());
                    job.units = Some(self.actual);
                    break;
                }
                Err(ActionError::Unreachable) => drop(bill.declined.fetch_add(1, Relaxed)),
                Err(ActionError::Unknown) if self.counter.expires() => break,
                Err(error) => panic!("{error}"),
            }
        }
        job.changed = Some((asked..network.now(), self.reserved.abs_diff(self.actual)));
        job
    }
}

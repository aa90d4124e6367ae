//! Compares every counter and the bill with a ledger of the acknowledged calls, after overlapping jobs around one stall (P11).
//!
//! A job reserves units or takes a permit at one random node. Later it settles, refunds or releases at another, as a
//! client behind a load balancer does. The stalled node takes calls too, which wait for it.

mod wide;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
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
use tollgate_cluster::Cause;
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
/// A call that takes longer than two round trips of the quiet network has waited for a response in vain.
const PROMPT: Duration = Duration::from_millis(10);
/// A refund waits this long for its charge.
const LONGEST_REFUND_WAIT: Duration = Duration::from_secs(300);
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
                entries[2].node.report().degraded_decisions[Cause::Fallback as usize].1;
            assert!(by_fallback > 0 || stall_ms == 7_000);
            audit
        });
        let audit = run.unwrap().output;
        assert_eq!((audit.wrong_bill, audit.wrong_counters), (None, vec![]));
        assert!(!audit.has_warned && audit.refused == 0);
    }
}

/// `LEDGER_SEEDS=17..18` repeats one seed.
#[test]
#[ignore = "long tier"]
fn five_hundred_stalls_leave_no_counter_wrong_in_silence() {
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
        node.enable_events(bill.clone(), Box::new(String::new));
    }
    let loses_refunds = matches!(fault, Fault::Split(_, length) if length > LONGEST_REFUND_WAIT);
    let run = |job: Job| job.run(rig.network().clone(), Arc::clone(&bill), loses_refunds);
    let jobs = JoinSet::from_iter(jobs.into_iter().map(run));

    sleep(Duration::from_millis(STALL_AT_MS)).await;
    let fault = fault.inject(rig).await;
    let (mut ledger, mut refused) = (BTreeMap::<_, Vec<u64>>::new(), 0);
    let mut in_doubt = BTreeMap::<_, u64>::new();
    for job in jobs.join_all().await {
        refused += usize::from(job.units.is_none());
        *in_doubt.entry(job.counter.clone()).or_default() += job.in_doubt;
        ledger.entry(job.counter).or_default().extend(job.units);
    }
    sleep(RECOVERY).await;

    let reader = Seat(if entries[0].can_stall { 2 } else { 1 });
    let mut wrong_counters = Vec::new();
    let metered = ledger.iter().filter(|(counter, _)| !counter.is_permit());
    let owed: u64 = metered.flat_map(|(_, units)| units).sum();
    let is_exact = bill.units.load(Relaxed) == owed.cast_signed();
    let wrong_bill = (!is_exact || bill.pending.load(Relaxed) != 0)
        .then(|| format!("{bill:?}, not {owed} units"));
    ledger.retain(|counter, _| !counter.expires());
    for (counter, jobs) in ledger {
        let in_doubt = in_doubt[&counter];
        let Counter { limit, value } = counter;
        let expected: u64 = jobs.iter().sum();
        let used = rig.read(reader, &limit, &value).await.unwrap().used;
        // A bucket keeps the fraction of a unit that may have drained before a refund, and a reading rounds it up.
        let rounding = u64::from(matches!(&*limit, "token" | "leaky"));
        // This bucket drains a unit a second on each side of a split. Each refund may leave what
        // can have drained.
        let drained = u64::from(limit == "draining")
            * 2
            * rig.network().now().saturating_sub(started).as_secs();
        let most = expected + rounding + drained * jobs.len() as u64;
        // P16: no warning excuses more.
        assert!(
            used <= most + in_doubt,
            "{fault}: {limit}/{value} has {used}, for {expected} and {in_doubt} in doubt"
        );
        if !(expected.saturating_sub(drained)..=most).contains(&used) {
            wrong_counters.push(format!("{limit}/{value} has {used}, not {expected}"));
        }
    }
    let has_warned = entries
        .iter()
        .any(|it| it.node.report().lost_adjustments > 0);
    Audit {
        fault,
        refused,
        declined: bill.declined.load(Relaxed),
        wrong_bill,
        has_bill_warned: bill.abandoned.load(Relaxed) > 0,
        wrong_counters,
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
        hard: false,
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
}

impl CorrectionObserver for Bill {
    fn correct(&self, _limit: &str, usage: &Usage, actual: Cost, _made: Option<u64>) {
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
    counter: Counter,
    /// What the acknowledged calls have left in the counter. `None` if the check was refused.
    units: Option<u64>,
    /// What lost responses and lost refunds may have added.
    in_doubt: u64,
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

    async fn run(self, network: Network, bill: Arc<Bill>, loses_refunds: bool) -> FinishedJob {
        sleep(self.starts_after).await;
        let is_late = |asked| network.now().saturating_sub(asked) > PROMPT;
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
        // The owner and the standby may each have charged it.
        let lost_responses = u64::from(is_late(asked)) * 2 * self.reserved;
        let finish = |units, is_adjustment_in_doubt: bool| FinishedJob {
            counter: self.counter.clone(),
            units,
            in_doubt: lost_responses
                + u64::from(is_adjustment_in_doubt) * self.reserved.abs_diff(self.actual),
        };
        let Some(mut receipt) = receipt else {
            return finish(None, false);
        };
        if !is_permit {
            let usage = UsageItem::of_charge(&receipt.items[0], Nanos::ZERO);
            receipt.terms.usage.push(usage);
            bill.units.fetch_add(self.reserved.cast_signed(), Relaxed);
        }
        let action = match self.actual {
            actual if actual == self.reserved => return finish(Some(actual), false),
            0 if is_permit => Action::Release,
            0 => Action::Refund,
            actual => settling(actual),
        };
        sleep(self.lasts).await;
        let asked = network.now();
        // A client repeats a call that gets 503.
        for Entry { node, runtime, .. } in [self.adjusted_at.clone(), self.adjusted_at] {
            let (receipt, action) = (receipt.clone(), action.clone());
            let acting = runtime.spawn(async move { node.act(node.now(), receipt, action).await });
            match timeout(PATIENCE, acting).await.unwrap().unwrap() {
                Ok(limits) => {
                    let is_pending = limits.iter().any(|it| it.now.is_none());
                    return finish(
                        Some(self.actual),
                        is_pending || is_late(asked) || loses_refunds,
                    );
                }
                Err(ActionError::Unreachable) => drop(bill.declined.fetch_add(1, Relaxed)),
                Err(ActionError::Unknown) if self.counter.expires() => break,
                Err(error) => panic!("{error}"),
            }
        }
        finish(Some(self.reserved), true)
    }
}

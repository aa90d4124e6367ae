//! The ledger with each `fallback`, a tolerance, limits that fill, a bucket that drains, and splits
//! in which a job starts on one side and ends on the other.

use std::{ops::Range, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tollgate_limit::{AlgorithmSpec, Amount, Fallback, LimitSpec, Nanos};
use tollgate_sim::{Process, Simulation};

use super::{Audit, Counter, Entry, Fault, Job, STALL_AT_MS, audit, chosen_seeds, rig, start};
use crate::asking::{HOUR, limit, permits};

const FALLBACKS: [Fallback; 4] = [
    Fallback::LocalFull,
    Fallback::LocalFair,
    Fallback::Allow,
    Fallback::Deny,
];
/// Multiplies the costs in the draining bucket, so that a lost adjustment exceeds all draining.
const DRAINING_SCALE: u64 = 10_000;

#[test]
fn each_fallback_keeps_the_ledger_through_a_stall_and_a_split() {
    // The last two: a release on its way to a standby that is cut off, and a refund in a bucket
    // that drains slowly.
    for seeds in [0..8, 23..24, 51..52] {
        assert_eq!(assert_wide_ledgers(seeds.clone()), seeds.end - seeds.start);
    }
}

/// The node that is cut off grants the permit as an owner. The node that gets the release loses
/// that member a moment before the real owner does.
#[test]
fn a_release_waits_until_the_owner_knows_of_the_split() {
    assert_eq!(assert_wide_ledgers(25..26), 1);
}

#[test]
fn a_claim_whose_response_a_split_has_lost_reaches_the_warnings_of_the_bill() {
    assert_wide_ledgers(153..154);
}

/// `LEDGER_SEEDS=17..18` repeats one seed.
#[test]
#[ignore = "long tier"]
fn two_hundred_stalls_and_splits_keep_the_ledger() {
    assert_wide_ledgers(chosen_seeds("0..200"));
}

/// The node reaches no other, so its fallback admits six jobs under a limit of two.
#[test]
fn what_a_fallback_admits_beyond_the_limit_is_given_back() {
    let algorithms = [
        ("permit", permits(HOUR)),
        ("fixed", AlgorithmSpec::FixedWindow { window: HOUR }),
        ("log", AlgorithmSpec::SlidingLog { window: HOUR }),
    ];
    let limits = algorithms.clone().map(|(name, algorithm)| LimitSpec {
        fallback: Fallback::Allow,
        ..limit(name, 2, algorithm)
    });
    let audit = scripted(limits.into(), 1_500, |entries| {
        let job = |number: usize| {
            let limit = algorithms[number % 3].0;
            let ends_at = &entries[number % 2];
            given_back((limit, number / 18), (&entries[0], 500), (ends_at, 3_000))
        };
        (0..180).map(job).collect()
    });
    assert_exact(&audit);
    assert!(audit.refused < 120, "no job was admitted beyond the limit");
}

#[test]
fn a_quick_refund_at_another_node_follows_its_credit() {
    let audit = scripted(limits(Fallback::LocalFull), 0, |entries| {
        let job = |number: usize| {
            let starts = (&entries[0], 20 * number as u64);
            given_back(("tolerant", number % 5), starts, (&entries[1], 1))
        };
        (0..60).map(job).collect()
    });
    assert_exact(&audit);
}

#[test]
fn permits_and_quotas_are_free_again_after_a_split() {
    for split_ms in [10_000, 90_000] {
        let audit = across_a_split(split_ms);
        assert_exact(&audit);
        assert_eq!(audit.declined, 0);
    }
}

/// The node that is cut off has no copy of a third of these counters. A 503 would leave the charge.
#[test]
fn the_minority_accepts_refunds_of_counters_that_it_lacks() {
    let audit = scripted(limits(Fallback::LocalFull), 20_000, |entries| {
        let job = |key| given_back(("fixed", key), (&entries[1], 8_000), (&entries[0], 500));
        (0..30).map(job).collect()
    });
    assert_exact(&audit);
    assert_eq!(audit.declined, 0);
}

#[test]
fn a_split_beyond_the_longest_wait_raises_the_warning() {
    let audit = across_a_split(330_000);
    assert!(audit.has_warned && !audit.wrong_counters.is_empty());
    assert_eq!((audit.wrong_bill, audit.beyond_doubt), (None, vec![]));
}

/// More refunds cross the split than the backlog has places.
#[test]
fn refunds_that_wait_for_a_split_leave_room_for_others() {
    let audit = scripted(limits(Fallback::LocalFull), 25_000, |entries| {
        let job = |number: usize| {
            // The last jobs stay on one side.
            let charged_at = &entries[usize::from(number >= 4_500)];
            let starts = (charged_at, 8_000 + 2 * number as u64);
            let mut job = given_back(("fixed", number), starts, (&entries[1], 10));
            job.actual = u64::from(number.is_multiple_of(100));
            job
        };
        (0..4_600).map(job).collect()
    });
    assert_eq!(
        (audit.wrong_bill, audit.has_warned, audit.declined),
        (None, true, 0)
    );
}

/// 15 permits and 30 quotas are taken on one side and given back on the other, in both directions.
fn across_a_split(split_ms: u64) -> Audit {
    scripted(limits(Fallback::LocalFull), split_ms, |entries| {
        let job = |number: usize| {
            let limit = if number < 15 { "permit" } else { "fixed" };
            let (from, to) = (&entries[number % 2], &entries[1 - number % 2]);
            given_back((limit, number), (from, 8_000), (to, 500))
        };
        (0..45).map(job).collect()
    })
}

/// Runs jobs on three nodes, of which the first is cut off for `split_ms`.
fn scripted(limits: Vec<LimitSpec>, split_ms: u64, jobs: impl Fn(&[Entry]) -> Vec<Job>) -> Audit {
    let run = Simulation::run_with_process(split_ms, async |simulation, process| {
        let rig = rig(simulation, limits);
        rig.set_tolerance("tolerant", 0.1);
        let (rig, entries) = start(rig, process, 3, 0).await;
        let minority = u8::from(split_ms > 0);
        let split = Fault::Split(minority, Duration::from_millis(split_ms));
        audit(&rig, &entries, split, jobs(&entries)).await
    });
    run.unwrap().output
}

/// A job of one unit that starts `starts_ms` after the fault, and is refunded or released.
fn given_back(
    (limit, key): (&str, usize),
    (charged_at, starts_ms): (&Entry, u64),
    (adjusted_at, lasts_ms): (&Entry, u64),
) -> Job {
    Job {
        counter: Counter {
            limit: limit.to_owned(),
            value: key.to_string(),
        },
        starts_after: Duration::from_millis(STALL_AT_MS + starts_ms),
        lasts: Duration::from_millis(lasts_ms),
        charged_at: charged_at.clone(),
        adjusted_at: adjusted_at.clone(),
        reserved: 1,
        actual: 0,
    }
}

#[track_caller]
fn assert_exact(audit: &Audit) {
    assert_eq!(audit.wrong_counters, [""; 0], "{}", audit.fault);
    assert_eq!((&audit.wrong_bill, audit.has_warned), (&None, false));
}

/// Returns the number of seeds in which every counter and the bill are exact.
#[expect(clippy::print_stdout, reason = "the long tier shows its figures")]
fn assert_wide_ledgers(seeds: Range<u64>) -> u64 {
    let (mut exact, mut warned, mut failed) = (0, 0, Vec::new());
    for seed in seeds.clone() {
        let scenario = async |simulation: &_, process: &_| run(seed, simulation, process).await;
        let finished = Simulation::run_with_process(seed, scenario).unwrap();
        let (audit, trace) = (finished.output, finished.trace.hash());
        let (fault, wrong, has_warned) = (audit.fault, audit.wrong_counters, audit.has_warned);
        println!("seed {seed}, {fault}, trace {trace:x}, warned {has_warned}: {wrong:?}");
        let bill = audit.wrong_bill;
        assert_eq!(
            bill.is_some(),
            audit.has_bill_warned,
            "seed {seed}: {bill:?}"
        );
        assert!(audit.refused > 0, "seed {seed}: no limit has filled");
        exact += u64::from(wrong.is_empty() && bill.is_none());
        warned += u64::from(has_warned);
        if !audit.beyond_doubt.is_empty() || (!wrong.is_empty() && !has_warned) {
            println!("seed {seed} FAILED: {:?}", audit.beyond_doubt);
            failed.push(seed);
        }
    }
    println!("seeds {seeds:?}: {exact} exact; {warned} warned");
    assert_eq!(
        failed, [0; 0],
        "these seeds are wrong beyond doubt, or in silence"
    );
    exact
}

/// Eight consecutive seeds have each fallback with a stall and with a split.
async fn run(seed: u64, simulation: &Simulation, process: &Process) -> Audit {
    let mut random = StdRng::seed_from_u64(simulation.seed_of_part(0));
    let size = if random.random_ratio(1, 4) { 5 } else { 3 };
    let (stalled, fault_ms) = match seed % 2 {
        0 => (random.random_range(1..=size), 100..15_000),
        _ if random.random_ratio(1, 4) => (0, 30_000..90_000),
        _ => (0, 100..15_000),
    };
    let fault_ms = random.random_range(fault_ms);
    let length = Duration::from_millis(fault_ms);
    let fault = match stalled {
        0 => Fault::Split(random.random_range(1..=size / 2), length),
        _ => Fault::Stall(process, length),
    };
    let fallback = FALLBACKS[(seed / 2 % 4) as usize];
    let rig = rig(simulation, limits(fallback));
    // A policy cannot have both.
    if fallback != Fallback::Deny {
        rig.set_tolerance("tolerant", 0.1);
    }
    let (rig, entries) = start(rig, process, size, stalled).await;
    let jobs = (0..800).map(|_| {
        let mut job = Job::draw(&mut random, &rig.settings().limits, &entries, fault_ms);
        if job.counter.limit == "draining" {
            job.reserved *= DRAINING_SCALE;
            job.actual *= DRAINING_SCALE;
        }
        job
    });
    audit(&rig, &entries, fault, jobs.collect()).await
}

fn limits(fallback: Fallback) -> Vec<LimitSpec> {
    let fixed = AlgorithmSpec::FixedWindow { window: HOUR };
    let draining = AlgorithmSpec::TokenBucket {
        window: Nanos::from_millis(1_000),
        burst: Some(Amount::Fixed(10_000 * DRAINING_SCALE)),
    };
    let sliding = AlgorithmSpec::SlidingWindow {
        window: Nanos::from_millis(600_000),
        slices: 60,
    };
    let limits = [
        limit("fixed", 10_000, fixed.clone()),
        limit("sliding", 10_000, sliding),
        limit("permit", 1_000, permits(HOUR)),
        limit("tolerant", 100_000, fixed.clone()),
        limit("draining", 1, draining),
        limit("small_fixed", 120, fixed),
        limit("small_log", 120, AlgorithmSpec::SlidingLog { window: HOUR }),
        limit("small_permit", 2, permits(HOUR)),
    ];
    limits.map(|spec| LimitSpec { fallback, ..spec }).into()
}

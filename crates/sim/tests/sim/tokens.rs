//! Reserve and settle over generated traffic that resembles the token usage of a language model.
//!
//! The results are compared with an independent model of one-minute fixed windows. It admits a reservation that fits
//! into the current minute. A settlement adds the usage beyond the reservation to the minute in which it arrives, even
//! above the limit.

use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::sleep;
use tollgate_limit::{ActionError, AlgorithmSpec, DecidedBy, Nanos, Receipt};
use tollgate_node::{Clock as _, Timeouts};
use tollgate_sim::Simulation;

use crate::{
    asking::{act, ask, limit, receipt, settling, used_in},
    cluster::Cluster,
};

const NODES: u8 = 3;
const OWNER: usize = 1;
/// Tokens per minute. The busiest minutes request more.
const LIMIT: u64 = 500_000;
/// How long after its reservation a request is settled.
const ANSWER_AFTER: Duration = Duration::from_secs(1);
/// One in this many settlements is repeated.
const REPEATED: usize = 7;
const MINUTE_MILLIS: u64 = 60_000;
/// No event starts within this time of the end of a minute. Longer than any event takes.
const EDGE_MILLIS: u64 = 200;
/// The timeout of a run, in virtual time.
const LONGEST: Duration = Duration::from_secs(2 * 3600);

/// A request to the language model: its arrival time, and its tokens of context and of output.
struct Request {
    at: Duration,
    context: u64,
    generated: u64,
}

/// An operation on the request with this index.
enum Event {
    Reserve(usize),
    Settle(usize),
}

/// The model: the tokens used in each minute.
#[derive(Default)]
struct Minutes {
    used: BTreeMap<u64, u64>,
}

impl Minutes {
    fn reserve(&mut self, minute: u64, units: u64) -> bool {
        let used = self.used.entry(minute).or_default();
        let fits = *used + units <= LIMIT;
        *used += if fits { units } else { 0 };
        fits
    }

    fn settle(&mut self, minute: u64, more: u64) {
        *self.used.entry(minute).or_default() += more;
    }
}

#[test]
fn settled_debts_count_against_later_requests() {
    run(Duration::from_secs(100));
}

#[test]
#[ignore = "long tier"]
fn settled_debts_count_against_later_requests_for_an_hour() {
    run(Duration::from_secs(3_600));
}

fn run(length: Duration) {
    let requests = generate(length);
    let run = Simulation::run_for(30, LONGEST, async |simulation| {
        let algorithm = AlgorithmSpec::FixedWindow {
            window: Nanos::from_millis(60_000),
        };
        let limits = [limit("model", LIMIT, algorithm)];
        let timeouts = Timeouts::default();
        let cluster = Cluster::start_limits(simulation, NODES, timeouts, &limits).await;
        replay(&cluster, &requests).await;
    });
    run.unwrap();
}

async fn replay(cluster: &Cluster, requests: &[Request]) {
    let model_name = cluster.value_at(OWNER, "model", 0);
    let values = &[("model", &*model_name)];
    let mut reserved: Vec<Option<Receipt>> = requests.iter().map(|_| None).collect();
    let (mut model, mut without_settling) = (Minutes::default(), Minutes::default());
    let (mut refused, mut refused_for_debt, mut repeated) = (0, 0, 0);
    let started = cluster.nodes[0].now();
    for (at, event) in events(requests) {
        until(cluster, started, at).await;
        let minute = unix_minute(cluster);
        let used = match event {
            Event::Reserve(number) => {
                let context = requests[number].context;
                let entry = &cluster.nodes[number % 3];
                let decision = ask(entry, values, context).await;
                assert!(!decision.is_degraded());
                let fits = model.reserve(minute, context);
                assert_eq!(decision.is_allowed(), fits, "request {number}");
                let would_fit = without_settling.reserve(minute, context);
                refused += u32::from(!fits);
                refused_for_debt += u32::from(!fits && would_fit);
                reserved[number] = fits.then(|| receipt(entry, &decision));
                let [limit] = &*decision.limits else {
                    panic!("{decision:?}")
                };
                // A cached refusal reports the usage at the time of the original refusal.
                if limit.decider.reported() == DecidedBy::Cached {
                    assert!(limit.verdict.used <= model.used[&minute]);
                    continue;
                }
                limit.verdict.used
            }
            Event::Settle(number) => {
                let Some(reserved) = reserved[number].take() else {
                    continue;
                };
                let real = settling(requests[number].context + requests[number].generated);
                let other = &cluster.nodes[(number + 1) % 3];
                let settled = act(other, &reserved, real.clone()).await;
                model.settle(minute, requests[number].generated);
                if number.is_multiple_of(REPEATED) {
                    let again = act(&cluster.nodes[number % 3], &reserved, real).await;
                    assert_eq!(again, Err(ActionError::Used));
                    repeated += 1;
                }
                used_in(&settled)
            }
        };
        assert_eq!(unix_minute(cluster), minute, "across an edge");
        // Compare after every event, so that errors cannot cancel out.
        assert_eq!(used, model.used[&minute], "minute {minute}");
    }
    // The traffic must produce minutes in debt, and requests that are refused only because of a debt.
    assert!(model.used.values().any(|used| *used > LIMIT));
    assert!(refused > refused_for_debt && refused_for_debt > 0);
    assert!(repeated > requests.len() / (2 * REPEATED), "{repeated}");
}

/// Sleeps until `at` after the start. If that is just before the end of a minute, sleeps into the next one.
async fn until(cluster: &Cluster, started: Nanos, at: Duration) {
    let elapsed = Duration::from(cluster.nodes[0].now().saturating_sub(started));
    sleep(at.saturating_sub(elapsed)).await;
    let left = MINUTE_MILLIS - unix_millis(cluster) % MINUTE_MILLIS;
    if left <= EDGE_MILLIS {
        sleep(Duration::from_millis(left)).await;
    }
}

fn unix_millis(cluster: &Cluster) -> u64 {
    let node = &cluster.nodes[0];
    let origin = node.clock().unix_millis_at_origin();
    origin + node.now().as_nanos() / 1_000_000
}

fn unix_minute(cluster: &Cluster) -> u64 {
    unix_millis(cluster) / MINUTE_MILLIS
}

/// Reservations and settlements in the order of time.
fn events(requests: &[Request]) -> Vec<(Duration, Event)> {
    let mut events = Vec::with_capacity(2 * requests.len());
    for (number, request) in requests.iter().enumerate() {
        events.push((request.at, Event::Reserve(number)));
        events.push((request.at + ANSWER_AFTER, Event::Settle(number)));
    }
    events.sort_by_key(|(at, _event)| *at);
    events
}

/// Five requests a second, whose reservations alone slightly exceed the limit.
fn generate(length: Duration) -> Vec<Request> {
    let mut random = StdRng::seed_from_u64(30);
    let (mut requests, mut at) = (Vec::new(), Duration::ZERO);
    while at < length {
        requests.push(Request {
            at,
            context: random.random_range(10..4_000),
            generated: random.random_range(1..800),
        });
        at += Duration::from_millis(random.random_range(0..400));
    }
    requests
}

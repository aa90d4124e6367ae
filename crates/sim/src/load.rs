//! Simulated clients that send checks for a few keys at random times and record the responses.
//!
//! Clients are independent of fault injection. Their requests depend only on the seed and on which nodes are running. A
//! client has one request in flight, and the response of a node that has crashed meanwhile is discarded.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{
    Action, AdjustedCounter, Call, Cost, Decision, Ending, LimitCheck, Mode, Receipt,
};
use tollgate_node::Node;

use crate::{
    rig::{Rig, Seat, ask},
    simulation::part_seed,
};

/// The first number that clients pass to [`part_seed`].
const FIRST_PART: u64 = 1 << 32;

/// The behaviour of a group of clients.
#[derive(Clone, Debug)]
pub struct LoadSpec {
    /// The attribute sets that checks carry, chosen uniformly.
    pub topics: Vec<Vec<(String, String)>>,
    /// How many clients there are.
    pub clients: u64,
    /// The pause between a response and the client's next check, in milliseconds.
    pub pause_ms: Range<u64>,
    /// The cost of a check.
    pub cost: Range<u64>,
    /// Whether the checks consume or only peek.
    pub mode: Mode,
    /// The requests that follow an admitted check within half a second, each with its probability per thousand.
    pub follow_ups: Vec<(FollowUp, u32)>,
    /// The entry nodes to use. If empty, any ready node.
    pub entries: Vec<Seat>,
}

/// A request that a client sends after an admitted check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowUp {
    /// Refunds the check.
    Refund,
    /// Releases its permits.
    Release,
    /// Reports how the attempt ended.
    Report(Ending),
    /// Resets its counters.
    Reset,
}

impl LoadSpec {
    /// The follow-up for a random number below 1,000.
    fn follow_up(&self, draw: u32) -> Option<FollowUp> {
        let mut below: u32 = 0;
        self.follow_ups.iter().find_map(|(follow_up, per_mille)| {
            below += per_mille;
            (draw < below).then_some(*follow_up)
        })
    }
}

/// One check and its answer.
#[derive(Clone, Debug)]
pub struct Answered {
    /// The entry node.
    pub entry: Seat,
    /// The index into [`LoadSpec::topics`].
    pub topic: usize,
    /// What it cost.
    pub cost: u64,
    /// When it was sent, in virtual time.
    pub asked: Duration,
    /// When it was answered.
    pub answered: Duration,
    /// The decisions of its limits. Empty if no response arrived.
    pub heard: Vec<LimitCheck>,
    /// The request that followed it, if any.
    pub follow_up: Option<SentFollowUp>,
}

/// A follow-up and its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentFollowUp {
    /// The request.
    pub request: FollowUp,
    /// When it was sent.
    pub asked: Duration,
    /// When it was acknowledged, if it was.
    pub answered: Option<Duration>,
}

impl Answered {
    /// Whether it was admitted.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        !self.heard.is_empty() && !self.heard.iter().any(LimitCheck::refuses)
    }

    /// The admitted units, net of an acknowledged refund, release or reset.
    #[must_use]
    pub fn kept(&self) -> u64 {
        let is_returned = self.follow_up.is_some_and(|sent| {
            sent.answered.is_some() && sent.request != FollowUp::Report(Ending::Failure)
        });
        if self.is_admitted() && !is_returned {
            self.cost
        } else {
            0
        }
    }

    /// Whether any of its limits was decided degraded.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.heard.iter().any(|limit| limit.degraded)
    }
}

/// Clients that send checks until they are stopped.
#[derive(Debug)]
pub struct Load {
    clients: JoinSet<()>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    rig: Rig,
    spec: LoadSpec,
    stopped: AtomicBool,
    answers: Mutex<Vec<Answered>>,
    /// The running total of [`admitted`] for each topic.
    admitted: Mutex<BTreeMap<usize, u64>>,
}

impl Load {
    /// Starts the clients. Each load of a run needs its own `number`, from which its randomness derives.
    #[must_use]
    pub fn start(rig: &Rig, seed: u64, number: u64, spec: LoadSpec) -> Self {
        let shared = Arc::new(Shared {
            rig: rig.clone(),
            spec,
            stopped: AtomicBool::new(false),
            answers: Mutex::default(),
            admitted: Mutex::default(),
        });
        let mut clients = JoinSet::new();
        for client in 0..shared.spec.clients {
            let part = FIRST_PART | number << 16 | client;
            let random = StdRng::seed_from_u64(part_seed(seed, part));
            clients.spawn(run_client(Arc::clone(&shared), random));
        }
        Self { clients, shared }
    }

    /// The units admitted so far for a topic.
    #[must_use]
    pub fn admitted(&self, topic: usize) -> u64 {
        let admitted = self.shared.admitted.lock();
        admitted.get(&topic).copied().unwrap_or_default()
    }

    /// Makes each client stop after its next check.
    pub(crate) fn signal_stop(&self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }

    /// Waits for each client's last response, and returns all responses in order of arrival.
    pub async fn stop(self) -> Vec<Answered> {
        self.signal_stop();
        let _ended: Vec<()> = self.clients.join_all().await;
        std::mem::take(&mut *self.shared.answers.lock())
    }
}

/// The units admitted for a topic, net of refunds.
#[must_use]
pub fn admitted(answers: &[Answered], topic: usize) -> u64 {
    let of_topic = answers.iter().filter(|one| one.topic == topic);
    of_topic.map(Answered::kept).sum()
}

async fn run_client(shared: Arc<Shared>, mut random: StdRng) {
    while !shared.stopped.load(Ordering::Relaxed) {
        let pause = random.random_range(shared.spec.pause_ms.clone());
        sleep(Duration::from_millis(pause)).await;
        send_one(&shared, &mut random).await;
    }
}

async fn send_one(shared: &Shared, random: &mut StdRng) {
    let (rig, spec) = (&shared.rig, &shared.spec);
    let mut entries = rig.entries();
    entries.retain(|seat| spec.entries.is_empty() || spec.entries.contains(seat));
    // Draw every number even if no node is running, so that a fault does not change later requests.
    let (draw, topic) = (
        random.random::<u32>(),
        random.random_range(0..spec.topics.len()),
    );
    let (cost, follow_up_draw) = (
        random.random_range(spec.cost.clone()),
        random.random_range(0..1000),
    );
    let (wait, next) = (random.random_range(0..500), random.random::<u32>());
    let Some(entry) = pick(&entries, draw) else {
        return;
    };
    let Some((node, values)) = rig.node(entry).zip(spec.topics.get(topic)) else {
        return;
    };
    let values: Vec<_> = values
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    let asked = rig.network().now();
    let extension = node.deadline_extension(node.now());
    if extension.as_nanos() > 0 {
        rig.extensions().lock().insert((entry, asked), extension);
    }
    let decision = send_check(&node, &values, cost, spec.mode).await;
    let mut answered = Answered {
        entry,
        topic,
        cost,
        asked,
        answered: rig.network().now(),
        heard: Vec::new(),
        follow_up: None,
    };
    let is_live = rig.is_live_node(entry, &node);
    if let Some(decision) = decision.filter(|_| is_live) {
        answered.heard = decision.limits.clone();
        if let Some(request) = spec
            .follow_up(follow_up_draw)
            .filter(|_| answered.is_admitted())
        {
            let receipt = ask::receipt(&node, &decision);
            // Holding the node would keep it running after a crash.
            drop(node);
            sleep(Duration::from_millis(wait)).await;
            let mut entries = rig.entries();
            // Only the entry node knows what its fallback charged.
            entries.retain(|seat| *seat == entry || !answered.is_degraded());
            if let Some(seat) = pick(&entries, next) {
                answered.follow_up = follow_up(rig, seat, request, receipt, &values).await;
            }
        }
    }
    *shared.admitted.lock().entry(topic).or_default() += answered.kept();
    shared.answers.lock().push(answered);
}

/// Sends a check. Returns `None` if it is invalid.
async fn send_check(
    node: &Arc<Node>,
    values: ask::Values<'_>,
    cost: u64,
    mode: Mode,
) -> Option<Decision> {
    let mut request = ask::request(Call::Acquire, values, Cost::new(cost).ok()?).ok()?;
    request.mode = mode;
    let checked = node.check(node.now(), &request).ok()?;
    Some(checked.resolve().await)
}

/// Sends a follow-up to a seat's node, if it runs.
async fn follow_up(
    rig: &Rig,
    seat: Seat,
    request: FollowUp,
    receipt: Receipt,
    values: ask::Values<'_>,
) -> Option<SentFollowUp> {
    let node = rig.node(seat)?;
    let asked = rig.network().now();
    let act = |action: Action| node.actions().act(node.now(), receipt, action);
    let record = |limits: Vec<AdjustedCounter>| {
        if limits.iter().any(|limit| limit.now.is_none()) {
            rig.pending_adjustments().lock().push((seat, asked));
        }
    };
    let is_acknowledged = match request {
        FollowUp::Refund => act(Action::Refund).await.map(record).is_ok(),
        FollowUp::Release => act(Action::Release).await.map(record).is_ok(),
        FollowUp::Report(ending) => act(Action::Report(ending)).await.map(record).is_ok(),
        FollowUp::Reset => {
            let mut is_reset = true;
            for (limit, value) in values {
                let (key, rule) = rig.counter(limit, value)?;
                is_reset &= node.actions().reset(key, rule).await.is_ok();
            }
            is_reset
        }
    };
    Some(SentFollowUp {
        request,
        asked,
        answered: is_acknowledged.then(|| rig.network().now()),
    })
}

fn pick(entries: &[Seat], draw: u32) -> Option<Seat> {
    let index = usize::try_from(draw).ok()?.checked_rem(entries.len())?;
    entries.get(index).copied()
}

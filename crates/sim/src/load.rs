//! Clients of a rig: they ask its nodes at random times for a few keys, and write down what they hear.
//!
//! Must not know of faults. Invariants: what is asked, of whom and when is a function of the run's seed and of which nodes run;
//! an answer of a node that was taken away meanwhile was heard by nobody; a client waits for its answer
//! before it asks again.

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
use tollgate_limit::{Action, Call, Cost, Decision, Ending, LimitDecision, Mode, Receipt};
use tollgate_node::Node;

use crate::{
    rig::{Rig, Seat, ask},
    simulation::part_seed,
};

/// Parts of a run's randomness that belong to clients begin here.
const FIRST_PART: u64 = 1 << 32;

/// What clients do.
#[derive(Clone, Debug)]
pub struct LoadSpec {
    /// What they ask for, each as often as the others: attributes and their values.
    pub topics: Vec<Vec<(String, String)>>,
    /// How many clients there are.
    pub clients: u64,
    /// How many milliseconds a client waits between an answer and its next question.
    pub pause_ms: Range<u64>,
    /// The cost of a check.
    pub cost: Range<u64>,
    /// Whether the checks consume or only peek.
    pub mode: Mode,
    /// What follows an admitted check within half a second, and for how many of a thousand.
    pub follow_ups: Vec<(FollowUp, u32)>,
    /// Ask just these nodes; empty: any that runs.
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
    /// The node that was asked.
    pub entry: Seat,
    /// Its number in [`LoadSpec::topics`].
    pub topic: usize,
    /// What it cost.
    pub cost: u64,
    /// When it was asked, in virtual time.
    pub asked: Duration,
    /// When it was answered.
    pub answered: Duration,
    /// What its limits said; empty: nobody heard.
    pub heard: Vec<LimitDecision>,
    /// The request that followed it, if any.
    pub follow_up: Option<SentFollowUp>,
}

/// A follow-up and its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentFollowUp {
    /// The request.
    pub request: FollowUp,
    /// When it was asked for.
    pub asked: Duration,
    /// When it was acknowledged; `None`: nobody did.
    pub answered: Option<Duration>,
}

impl Answered {
    /// Whether it was admitted.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        !self.heard.is_empty() && !self.heard.iter().any(LimitDecision::refuses)
    }

    /// The units that were admitted and not given back.
    #[must_use]
    pub fn kept(&self) -> u64 {
        let is_back = self.follow_up.is_some_and(|sent| {
            sent.answered.is_some() && sent.request != FollowUp::Report(Ending::Failure)
        });
        if self.is_admitted() && !is_back {
            self.cost
        } else {
            0
        }
    }

    /// Whether it was answered without all counts.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.heard.iter().any(|limit| limit.degraded)
    }
}

/// Clients that ask until they are stopped.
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
    /// [`admitted`] of each topic, kept up.
    admitted: Mutex<BTreeMap<usize, u64>>,
}

impl Load {
    /// Starts clients; `number` tells them from those of other loads of the run.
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
            clients.spawn(ask_until_stopped(Arc::clone(&shared), random));
        }
        Self { clients, shared }
    }

    /// The units that were admitted until now of what is asked for under this number.
    #[must_use]
    pub fn admitted(&self, topic: usize) -> u64 {
        let admitted = self.shared.admitted.lock();
        admitted.get(&topic).copied().unwrap_or_default()
    }

    /// Makes each client stop after its next check.
    pub(crate) fn signal_stop(&self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }

    /// Lets every client hear its last answer; all of them, in order of the answers.
    pub async fn stop(self) -> Vec<Answered> {
        self.signal_stop();
        let _ended: Vec<()> = self.clients.join_all().await;
        std::mem::take(&mut *self.shared.answers.lock())
    }
}

/// The units that were admitted of what was asked for under a number, and not given back.
#[must_use]
pub fn admitted(answers: &[Answered], topic: usize) -> u64 {
    let of_topic = answers.iter().filter(|one| one.topic == topic);
    of_topic.map(Answered::kept).sum()
}

async fn ask_until_stopped(shared: Arc<Shared>, mut random: StdRng) {
    while !shared.stopped.load(Ordering::Relaxed) {
        let pause = random.random_range(shared.spec.pause_ms.clone());
        sleep(Duration::from_millis(pause)).await;
        ask_once(&shared, &mut random).await;
    }
}

async fn ask_once(shared: &Shared, random: &mut StdRng) {
    let (rig, spec) = (&shared.rig, &shared.spec);
    let mut entries = rig.entries();
    entries.retain(|seat| spec.entries.is_empty() || spec.entries.contains(seat));
    // Drawn whatever runs, so that a fault does not shift what is asked for later.
    let (which, topic) = (
        random.random::<u32>(),
        random.random_range(0..spec.topics.len()),
    );
    let (cost, luck) = (
        random.random_range(spec.cost.clone()),
        random.random_range(0..1000),
    );
    let (wait, next) = (random.random_range(0..500), random.random::<u32>());
    let Some(entry) = pick(&entries, which) else {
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
    let decision = ask_node(&node, &values, cost, spec.mode).await;
    let mut answered = Answered {
        entry,
        topic,
        cost,
        asked,
        answered: rig.network().now(),
        heard: Vec::new(),
        follow_up: None,
    };
    let is_there = rig.hears(entry, &node);
    if let Some(decision) = decision.filter(|_| is_there) {
        answered.heard = decision.limits.clone();
        if let Some(request) = spec.follow_up(luck).filter(|_| answered.is_admitted()) {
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

/// The answer to a check; `None`: it is wrong.
async fn ask_node(
    node: &Arc<Node>,
    values: ask::Values<'_>,
    cost: u64,
    mode: Mode,
) -> Option<Decision> {
    let mut question = ask::question(Call::Acquire, values, Cost::new(cost).ok()?).ok()?;
    question.mode = mode;
    let checked = node.check(node.now(), &question).ok()?;
    Some(checked.decision().await)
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
    let act = |action: Action| node.act(node.now(), receipt, action);
    let is_acknowledged = match request {
        FollowUp::Refund => act(Action::Refund).await.is_ok(),
        FollowUp::Release => act(Action::Release).await.is_ok(),
        FollowUp::Report(ending) => act(Action::Report(ending)).await.is_ok(),
        FollowUp::Reset => {
            let mut is_reset = true;
            for (limit, value) in values {
                let (key, rule) = rig.counter(limit, value)?;
                is_reset &= node.reset(key, rule).await.is_ok();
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

fn pick(entries: &[Seat], which: u32) -> Option<Seat> {
    let index = usize::try_from(which).ok()?.checked_rem(entries.len())?;
    entries.get(index).copied()
}

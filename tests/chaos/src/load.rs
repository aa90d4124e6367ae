//! Sends checks to all nodes at a steady rate, and records the responses.
//!
//! Each lane is a connection to one node, so the record shows how a fault affects that node's clients. A node
//! that is known to be down gets no checks. Each node has at most [`LANES`] checks in flight, and the total
//! is about [`RATE`] a second.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};
use tollgate::http_client::{Call, CallError, Connection};

use crate::{
    cluster::{Cluster, NODES},
    node::url,
    stall::{BEAT, Stall},
    wait::now,
};

/// Connections to each node, so that one slow check does not block the others.
const LANES: u32 = 8;
/// Checks a second, all nodes together.
const RATE: u32 = 300;
/// The number of clients, each with its own key.
pub(crate) const CLIENTS: u32 = 30;

/// One check that was sent.
#[derive(Clone, Debug)]
pub(crate) struct SentCheck {
    pub(crate) number: u64,
    pub(crate) client: u32,
    pub(crate) entry: usize,
    /// Since the load began.
    pub(crate) at: Duration,
    pub(crate) took: Duration,
    pub(crate) reply: Reply,
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// The limit's result.
    Limit(Value),
    /// A response that is not a decision.
    Wrong(String),
    /// No response.
    Nothing,
}

impl SentCheck {
    /// A string field of the limit's result.
    pub(crate) fn word(&self, name: &str) -> Option<&str> {
        match &self.reply {
            Reply::Limit(limit) => limit[name].as_str(),
            Reply::Wrong(_) | Reply::Nothing => None,
        }
    }

    /// A boolean field of the limit's result.
    pub(crate) fn is(&self, name: &str) -> bool {
        matches!(&self.reply, Reply::Limit(limit) if limit[name] == true)
    }

    pub(crate) fn is_refused(&self) -> bool {
        matches!(&self.reply, Reply::Limit(limit) if limit["allowed"] == false)
    }
}

#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    begun: Instant,
    is_over: AtomicBool,
    is_closed: [AtomicBool; NODES],
    under_way: [AtomicU32; NODES],
    next: AtomicU64,
    asked: Mutex<Vec<SentCheck>>,
    stall: Arc<Stall>,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let shared = Arc::new(Shared {
            begun: now(),
            is_over: AtomicBool::new(false),
            is_closed: Default::default(),
            under_way: Default::default(),
            next: AtomicU64::new(0),
            asked: Mutex::default(),
            stall: Stall::start(),
        });
        let ports: Vec<_> = cluster.nodes.iter().map(|node| node.port).collect();
        let of_thread = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.unwrap().block_on(ask_all(&of_thread, &ports));
        });
        Self {
            shared,
            thread: Some(thread),
        }
    }

    pub(crate) fn begun(&self) -> Instant {
        self.shared.begun
    }

    /// How long it has run.
    pub(crate) fn time(&self) -> Duration {
        self.shared.begun.elapsed()
    }

    /// Stops or resumes the checks to a node.
    pub(crate) fn close(&self, node: usize, is_closed: bool) {
        self.shared.is_closed[node].store(is_closed, Ordering::SeqCst);
    }

    /// Whether the node has no check in flight.
    pub(crate) fn is_idle(&self, node: usize) -> bool {
        self.shared.under_way[node].load(Ordering::SeqCst) == 0
    }

    /// Calls the closure with the checks so far.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&[SentCheck]) -> T) -> T {
        look(&self.shared.asked.lock().unwrap())
    }

    /// The longest scheduling stall during the load.
    pub(crate) fn stall(&self) -> Duration {
        self.shared.stall.longest()
    }

    /// Stops the load, and keeps its records.
    pub(crate) fn end(&mut self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
    }
}

async fn ask_all(shared: &Arc<Shared>, ports: &[u16]) {
    let mut lanes = tokio::task::JoinSet::new();
    for lane in 0..LANES {
        for (entry, port) in ports.iter().enumerate() {
            let (shared, port) = (Arc::clone(shared), *port);
            lanes.spawn(async move {
                let pace = Duration::from_secs(1) * LANES * u32::try_from(NODES).unwrap() / RATE;
                tokio::time::sleep(pace * lane / LANES).await;
                ask_one(&shared, entry, port, pace).await;
            });
        }
    }
    let mut beats = interval(BEAT);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !shared.is_over.load(Ordering::SeqCst) {
        let before = now();
        beats.tick().await;
        shared.stall.note(before.elapsed());
    }
    shared.stall.end();
    lanes.join_all().await;
}

async fn ask_one(shared: &Shared, entry: usize, port: u16, pace: Duration) {
    let mut connection = Connection::new(url(port).parse().unwrap());
    let mut ticks = interval(pace);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if shared.is_over.load(Ordering::SeqCst) {
            return;
        }
        shared.under_way[entry].fetch_add(1, Ordering::SeqCst);
        if !shared.is_closed[entry].load(Ordering::SeqCst) {
            let number = shared.next.fetch_add(1, Ordering::Relaxed);
            let client = u32::try_from(number % u64::from(CLIENTS)).unwrap();
            let body = json!({"attributes": {"ip": address(client)}});
            let at = shared.begun.elapsed();
            let answer = connection
                .call(Call::post("/v1/check", body.to_string().into()))
                .await;
            let took = shared.begun.elapsed() - at;
            let reply = match answer {
                Ok(answer) => reply(&answer.body),
                Err(CallError::Broken { .. } | CallError::Timeout { .. }) => Some(Reply::Nothing),
                // Nothing was sent.
                Err(CallError::Connect { .. }) => None,
            };
            if let Some(reply) = reply {
                let mut asked = shared.asked.lock().unwrap();
                asked.push(SentCheck {
                    number,
                    client,
                    entry,
                    at,
                    took,
                    reply,
                });
            }
        }
        shared.under_way[entry].fetch_sub(1, Ordering::SeqCst);
    }
}

fn reply(body: &[u8]) -> Option<Reply> {
    let answer: Value = serde_json::from_slice(body).unwrap_or(Value::Null);
    Some(match answer["limits"].get(0) {
        Some(limit) => {
            let mut limit = limit.clone();
            limit["reason"] = answer["reason"].clone();
            Reply::Limit(limit)
        }
        None => Reply::Wrong(String::from_utf8_lossy(body).into_owned()),
    })
}

/// The address of a client.
pub(crate) fn address(client: u32) -> String {
    format!("192.0.2.{client}")
}

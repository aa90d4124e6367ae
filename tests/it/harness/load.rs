//! A steady load of checks on a cluster. Each *lane* is a thread that sends one check at a time.

mod client;
mod totals;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use self::client::Client;
pub(crate) use self::totals::{Sent, Totals};
use super::{Dev, Workers, hold, now, until};

/// Enough lanes that a slow check does not delay the others.
const LANES: u64 = 16;
const PATIENCE: Duration = Duration::from_secs(120);

/// Runs until it is finished or dropped.
pub(crate) struct Load {
    workers: Workers,
    totals: Arc<Mutex<Totals>>,
}

/// What a lane does about the checks that became due during a slow response.
#[derive(Clone, Copy)]
enum Backlog {
    Send,
    Skip,
}

impl Load {
    /// Sends up to `rate` checks a second for each of `keys` keys. Each entry is a lane, which stays with that node
    /// and cycles through all keys.
    pub(crate) fn start(
        cluster: &Dev,
        entries: impl IntoIterator<Item = usize>,
        keys: u64,
        rate: u64,
    ) -> Self {
        let client = |entry| Client::new(cluster, &[entry]);
        let clients: Vec<_> = entries.into_iter().map(client).collect();
        let lanes = clients.len() as u64;
        let ip = |key| format!("10.0.{}.{}", key / 256, key % 256);
        let key = move |number| ip((number % lanes * keys / lanes + number / lanes) % keys);
        let totals = Totals::with_keys((0..keys).map(ip));
        Self::run(clients, keys * rate, Backlog::Skip, key, totals)
    }

    /// Sends `rate` checks a second in all, the n-th for the address `key(n)`. A lane moves on to the next entry when
    /// its node refuses connections.
    pub(crate) fn with_failover(
        cluster: &Dev,
        entries: impl IntoIterator<Item = usize>,
        rate: u64,
        key: impl Fn(u64) -> String + Clone + Send + 'static,
    ) -> Self {
        let mut entries: Vec<_> = entries.into_iter().collect();
        let client = |_lane| {
            entries.rotate_left(1);
            Client::new(cluster, &entries)
        };
        let clients = (0..LANES).map(client).collect();
        Self::run(clients, rate, Backlog::Skip, key, Totals::default())
    }

    /// Sends `rate` checks a second in all, the n-th for the address `key(n)`. Each entry is a lane.
    pub(crate) fn with_keys(
        cluster: &Dev,
        entries: impl Iterator<Item = usize>,
        rate: u64,
        key: impl Fn(u64) -> String + Clone + Send + 'static,
    ) -> Self {
        let clients = entries.map(|it| Client::new(cluster, &[it])).collect();
        Self::run(clients, rate, Backlog::Send, key, Totals::default())
    }

    fn run(
        clients: Vec<Client>,
        rate: u64,
        backlog: Backlog,
        key: impl Fn(u64) -> String + Clone + Send + 'static,
        totals: Totals,
    ) -> Self {
        let (mut workers, totals) = (Workers::default(), Arc::new(Mutex::new(totals)));
        let time_for = move |checks| Duration::from_nanos(checks * 1_000_000_000 / rate);
        let lanes = clients.len() as u64;
        for (mut number, mut client) in (0..).zip(clients) {
            let (totals, key) = (Arc::clone(&totals), key.clone());
            let mut due = now() + time_for(number);
            workers.repeat(move || {
                hold(due.saturating_duration_since(now()));
                due = match backlog {
                    Backlog::Send => due + time_for(lanes),
                    Backlog::Skip => now().max(due + time_for(lanes)),
                };
                let sent = client.check(key(number));
                totals.lock().unwrap().record(sent);
                number += lanes;
            });
        }
        Self { workers, totals }
    }

    /// Waits for a condition on the checks so far. The lanes wait while it is evaluated.
    pub(crate) fn until(&self, what: &str, condition: impl Fn(&Totals) -> bool) {
        until(what, PATIENCE, || {
            condition(&self.totals.lock().unwrap()).then_some(())
        });
    }

    /// Waits until every key has had `checks` more decisions.
    pub(crate) fn advance(&self, checks: u64) {
        let least = |totals: &Totals| totals.min(|key| key.decided);
        let target = least(&self.totals.lock().unwrap()) + checks;
        self.until("the load has advanced", |it| least(it) >= target);
    }

    /// Waits until no response of a whole second was degraded.
    pub(crate) fn until_not_degraded(&self, within: Duration) {
        let mut start = now();
        until("degraded responses stop", within, || {
            let totals = self.totals.lock().unwrap();
            if totals.since(start).any(Sent::is_degraded) {
                start = now();
            }
            let has_responses = totals.since(start).next().is_some();
            (has_responses && start.elapsed() >= Duration::from_secs(1)).then_some(())
        });
    }

    pub(crate) fn finish(self) -> Totals {
        drop(self.workers);
        std::mem::take(&mut self.totals.lock().unwrap())
    }
}

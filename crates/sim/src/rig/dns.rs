//! A headless service: one name that lists every node, behind caches that lag.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use tollgate_node::{
    Seed,
    seeds::{LookUp, Resolve},
};

use super::Seat;
use crate::Network;

const HOST: &str = "nodes.sim";
/// Nodes alternate between this many caches, so their answers can differ.
const CACHES: u8 = 2;

/// The records of the name, and its caches. Clones share them.
#[derive(Clone, Debug)]
pub struct Dns {
    network: Network,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    listed: BTreeSet<Seat>,
    /// The answer in each cache, and when it expires.
    caches: BTreeMap<u8, (BTreeSet<Seat>, Duration)>,
    is_down: bool,
    /// The most addresses in one answer, and the generator that chooses them.
    cap: Option<(usize, StdRng)>,
    delay: Duration,
}

impl Dns {
    /// How long an answer is cached, including one without addresses.
    pub const TTL: Duration = Duration::from_secs(30);

    pub(super) fn new(network: Network) -> Self {
        Self {
            network,
            state: Arc::default(),
        }
    }

    /// The name as a seed.
    #[must_use]
    pub fn seed() -> Seed {
        Seed::Name {
            host: HOST.to_owned(),
            port: Seat(1).address().port(),
        }
    }

    /// Adds a seat's address to the name.
    pub fn list(&self, seat: Seat) {
        self.state.lock().listed.insert(seat);
    }

    /// Removes it.
    pub fn delist(&self, seat: Seat) {
        self.state.lock().listed.remove(&seat);
    }

    /// Makes every lookup fail, or work again.
    pub fn set_down(&self, is_down: bool) {
        self.state.lock().is_down = is_down;
    }

    /// Makes every answer a random choice of at most `addresses`, as Consul and Route 53 do.
    pub fn cap_answers(&self, addresses: usize, seed: u64) {
        self.state.lock().cap = Some((addresses, StdRng::seed_from_u64(seed)));
    }

    /// Makes every lookup take this long, as a silent first name server does.
    pub fn set_delay(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    pub(super) fn resolver(&self, seat: Seat) -> Arc<dyn Resolve> {
        Arc::new(Resolver {
            dns: self.clone(),
            cache: seat.0 % CACHES,
        })
    }

    fn answer(&self, cache: u8) -> io::Result<Vec<SocketAddr>> {
        let (now, state) = (self.network.now(), &mut *self.state.lock());
        if state.is_down {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (seats, expires) = state.caches.entry(cache).or_default();
        if *expires <= now {
            (*seats, *expires) = (state.listed.clone(), now + Self::TTL);
        }
        if seats.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        let addresses = seats.iter().map(|seat| seat.address());
        Ok(match &mut state.cap {
            Some((most, random)) => addresses.sample(random, *most),
            None => addresses.collect(),
        })
    }
}

#[derive(Debug)]
struct Resolver {
    dns: Dns,
    cache: u8,
}

impl Resolve for Resolver {
    fn look_up<'a>(&'a self, host: &'a str, _port: u16) -> LookUp<'a> {
        let delay = self.dns.state.lock().delay;
        Box::pin(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            match host {
                HOST => self.dns.answer(self.cache),
                _ => Err(io::ErrorKind::NotFound.into()),
            }
        })
    }
}

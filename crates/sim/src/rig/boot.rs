//! One boot of a node: what it is told, and what it gets from outside.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quinn::TokioRuntime;
use tollgate_limit::HashKey;
use tollgate_node::{
    Clients, ControlHost, InlineLimits, Node, NodeConfig, Seed, Surroundings, TokioClock,
    certificates::Validity,
    credentials::{CredentialPem, Credentials, Holder},
    seeds::{LookUp, Resolve},
};

use super::{Occupant, Rig, RigError, Seat, policies};
use crate::simulation::part_seed;

/// Unix time at virtual time 0, in seconds.
pub(super) const UNIX_SECONDS: u64 = 1_800_000_000;
/// The cluster's secret.
pub(super) const HASH_KEY: HashKey = HashKey::new(*b"sixteen of bytes");
/// Addresses that a node is given to find others at.
const MAX_SEEDS: usize = 3;
/// Each node's memory for counters: enough that no shard evicts a log of some hundred entries.
const MEMORY_BYTES: u64 = 256 << 20;

impl Rig {
    /// Starts the boot of a seat.
    pub(super) fn boot(
        &self,
        seat: Seat,
        occupant: &Occupant,
        seeds: Vec<Seed>,
    ) -> Result<Arc<Node>, RigError> {
        let shared = &*self.shared;
        let config = NodeConfig {
            cluster: shared.cluster.clone(),
            hash_key: HASH_KEY,
            node: seat.node_id()?,
            weight: 1,
            peer_address: seat.address(),
            api_address: SocketAddr::from(([127, 0, 0, 1], 1)),
            seeds,
            last_generation: 0,
            max_memory_bytes: MEMORY_BYTES,
            inline_limits: InlineLimits::Allow,
            clients: Clients::Off,
            timeouts: shared.settings.timeouts,
        };
        let surroundings = Surroundings {
            clock: TokioClock::new(self.unix_millis()),
            socket: shared.network.bind(seat.address())?,
            runtime: Arc::new(TokioRuntime),
            seed: part_seed(shared.seed, u64::from(seat.0) | occupant.boots << 8),
            control: ControlHost::Shared,
            resolver: Arc::new(NoNames),
            spans: shared.settings.spans.clone(),
        };
        let policies = Arc::new(policies(&shared.settings.limits)?);
        let credentials = occupant.credentials.clone();
        let is_persistent = shared.is_persistent.load(Ordering::Relaxed);
        let persistence = is_persistent.then(|| self.disk(seat).mount(MEMORY_BYTES));
        Ok(Node::start_with(
            config,
            credentials,
            policies,
            surroundings,
            persistence,
        )?)
    }

    /// Moves the wall clock of every node, present and future.
    pub fn shift_wall_clock(&self, millis: i64) {
        self.shared
            .clock_shift_ms
            .fetch_add(millis, Ordering::Relaxed);
        for (_, node) in self.nodes() {
            node.clock().set_unix_millis(self.unix_millis());
        }
    }

    fn unix_millis(&self) -> u64 {
        let unshifted = UNIX_SECONDS * 1000 + milliseconds(self.shared.network.now());
        unshifted.saturating_add_signed(self.shared.clock_shift_ms.load(Ordering::Relaxed))
    }

    /// Issues a certificate for a seat that expires `span` after the start of the run.
    ///
    /// # Errors
    /// [`RigError`].
    pub fn credentials(&self, seat: Seat, span: Duration) -> Result<Credentials, RigError> {
        let (cluster, authority) = (&self.shared.cluster, &self.shared.authority);
        let node = &seat.node_id()?;
        let pem = authority.issue_node(node, Validity::new(UNIX_SECONDS, span))?;
        let authority = authority.pem().certificate;
        let pem = CredentialPem {
            authority: &authority,
            certificate: &pem.certificate,
            key: &pem.key,
        };
        let holder = Holder {
            cluster,
            node,
            unix_seconds: UNIX_SECONDS,
        };
        Ok(Credentials::from_pem(&pem, &holder)?)
    }
}

/// Where a seat's node looks for others: at the first that run.
pub(super) fn seeds(seats: &BTreeMap<Seat, Occupant>, seat: Seat) -> Vec<Seed> {
    let others = seats
        .iter()
        .filter(|(other, occupant)| **other != seat && occupant.node.is_some());
    let addresses = others.map(|(other, _)| Seed::Address(other.address()));
    addresses.take(MAX_SEEDS).collect()
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Finds no name: the simulation goes by addresses.
#[derive(Debug)]
struct NoNames;

impl Resolve for NoNames {
    fn look_up<'a>(&'a self, _host: &'a str, _port: u16) -> LookUp<'a> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }
}

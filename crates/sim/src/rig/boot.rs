//! Starts a node with its configuration, credentials, simulated clock and socket.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quinn::TokioRuntime;
use tokio::runtime::Handle;
use tollgate_cluster::Zone;
use tollgate_limit::HashKey;
use tollgate_node::{
    BlockingHost, Clients, History, InlineLimits, Node, NodeConfig, NodeSetup, Seed, Surroundings,
    TokioClock,
    certificates::Validity,
    credentials::{CredentialPem, Credentials, Holder},
};

use super::{Dns, Rig, RigError, Seat, SeatState, policies};
use crate::simulation::part_seed;

/// Unix time at virtual time 0, in seconds.
pub(super) const UNIX_SECONDS: u64 = 1_800_000_000;
/// The cluster's secret.
pub(super) const HASH_KEY: HashKey = HashKey::new(*b"sixteen of bytes");
/// The most seeds that a node gets by default.
const MAX_SEEDS: usize = 3;
/// Each node's memory for counters. Large enough that no shard evicts a log of a few hundred entries.
const MEMORY_BYTES: u64 = 256 << 20;

/// The settings that differ between nodes.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// Its seeds. By default, the first three running nodes.
    pub seeds: Option<Vec<Seed>>,
    pub zone: Option<Zone>,
    /// How old a cached DNS answer for its seeds may be.
    pub dns_ttl: Option<Duration>,
    /// Whether nothing may extend its check deadline.
    pub is_deadline_explicit: bool,
    /// The seat whose id and certificate it uses, if not its own.
    pub clone_of: Option<Seat>,
    /// Its weight. By default, 1.
    pub weight: Option<u8>,
    /// Its memory for counters. By default, 256 MiB.
    pub max_memory_bytes: Option<u64>,
}

impl Launch {
    /// With these nodes as fixed seeds.
    #[must_use]
    pub fn with_seeds(seats: &[Seat]) -> Self {
        Self {
            seeds: Some(seats.iter().map(|it| Seed::Address(it.address())).collect()),
            ..Self::default()
        }
    }

    /// As the Helm chart starts a pod: with the [`Dns`] name and its TTL.
    #[must_use]
    pub fn pod() -> Self {
        Self {
            seeds: Some(vec![Dns::seed()]),
            dns_ttl: Some(Dns::TTL),
            ..Self::default()
        }
    }

    /// Places the node in a zone.
    #[must_use]
    pub fn in_zone(mut self, number: u8) -> Self {
        self.zone = Zone::new(&format!("zone-{number}"));
        self
    }
}

impl Rig {
    /// Starts a new boot of a seat's node.
    pub(super) fn boot(
        &self,
        seat: Seat,
        state: &SeatState,
        launch: Launch,
    ) -> Result<Arc<Node>, RigError> {
        let shared = &*self.shared;
        let max_memory_bytes = launch.max_memory_bytes.unwrap_or(MEMORY_BYTES);
        let config = NodeConfig {
            cluster: shared.cluster.clone(),
            hash_key: HASH_KEY,
            node: launch.clone_of.unwrap_or(seat).node_id()?,
            weight: launch.weight.unwrap_or(1),
            peer_address: seat.address(),
            api_address: SocketAddr::from(([127, 0, 0, 1], 1)),
            seeds: launch.seeds.unwrap_or_default(),
            last_generation: 0,
            max_memory_bytes,
            inline_limits: InlineLimits::Allow,
            clients: Clients::Off,
            timeouts: shared.settings.timeouts,
        };
        let surroundings = Surroundings {
            clock: TokioClock::new(self.unix_millis(seat)),
            socket: shared.network.bind(seat.address())?,
            runtime: Arc::new(TokioRuntime),
            seed: part_seed(shared.seed, u64::from(seat.0) | state.boots << 8),
            blocking: BlockingHost::Shared,
            resolver: shared.dns.resolver(seat),
            spans: shared.settings.spans.clone(),
        };
        let policies = Arc::new(policies(
            &shared.settings.limits,
            &shared.tolerances.lock(),
        )?);
        let credentials = state.credentials.clone();
        let is_persistent = shared.is_persistent.load(Ordering::Relaxed);
        let persistence = is_persistent.then(|| self.disk(seat).mount(max_memory_bytes));
        let setup = NodeSetup {
            config,
            zone: launch.zone,
            dns_ttl: launch.dns_ttl,
            is_deadline_explicit: launch.is_deadline_explicit,
            had_peers: false,
            was_active: false,
            credentials,
            persistence,
            history: Arc::new(History::new(History::DEFAULT_RETENTION, 0)),
            workers: Handle::current(),
            surroundings,
        };
        Ok(Node::start(setup, policies)?)
    }

    /// Moves the wall clock of every node, present and future.
    pub fn shift_wall_clock(&self, millis: i64) {
        self.shared
            .clock_shift_ms
            .fetch_add(millis, Ordering::Relaxed);
        for (seat, node) in self.nodes() {
            node.clock().set_unix_millis(self.unix_millis(seat));
        }
    }

    /// Sets one seat's wall clock this far ahead of the common one, also for its later boots.
    pub fn set_clock_offset(&self, seat: Seat, millis: i64) {
        self.shared.clock_offsets_ms.lock().insert(seat, millis);
        if let Some(node) = self.node(seat) {
            node.clock().set_unix_millis(self.unix_millis(seat));
        }
    }

    fn unix_millis(&self, seat: Seat) -> u64 {
        let shared = &*self.shared;
        let offset = shared.clock_offsets_ms.lock().get(&seat).copied();
        let shift = shared.clock_shift_ms.load(Ordering::Relaxed) + offset.unwrap_or(0);
        (UNIX_SECONDS * 1000 + milliseconds(shared.network.now())).saturating_add_signed(shift)
    }

    /// Issues a certificate for a seat that expires `span` after the start of the run.
    ///
    /// # Errors
    /// [`RigError`].
    pub fn credentials(&self, seat: Seat, span: Duration) -> Result<Credentials, RigError> {
        let (cluster, authority) = (&self.shared.cluster, &self.shared.authority);
        let node = &seat.node_id()?;
        let pem = authority.issue_node(node, validity(span))?;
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

/// From before the slowest clock until `span` after the start of the run.
pub(super) fn validity(span: Duration) -> Validity {
    const BACKDATED: Duration = Duration::from_hours(2);
    Validity::new(UNIX_SECONDS - BACKDATED.as_secs(), BACKDATED + span)
}

/// The default seeds of a seat: the first other nodes that are running.
pub(super) fn seeds(seats: &BTreeMap<Seat, SeatState>, seat: Seat) -> Vec<Seed> {
    let others = seats
        .iter()
        .filter(|(other, state)| **other != seat && state.node.is_some());
    let addresses = others.map(|(other, _)| Seed::Address(other.address()));
    addresses.take(MAX_SEEDS).collect()
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

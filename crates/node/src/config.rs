//! A node's validated settings and its injected environment. The binary parses files and arguments into these.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::mpsc;
use tollgate_cluster::{ClusterName, Zone};
use tollgate_limit::{HashKey, Nanos, NodeId};
use tollgate_wire::peer::Route;

use crate::{clock::TokioClock, seeds::Resolve, telemetry::spans::Span};

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster's name.
    pub cluster: ClusterName,
    /// The secret with which every node hashes rate-limit keys.
    pub hash_key: HashKey,
    /// This node's name, stable over restarts.
    pub node: NodeId,
    /// The node's share of the slots (the partitions of the key space), relative to other nodes. At least 1.
    pub weight: u8,
    /// The address that gossip advertises to peers. The socket itself is in [`Surroundings`].
    pub peer_address: SocketAddr,
    /// The address of the HTTP API that gossip advertises.
    pub api_address: SocketAddr,
    /// The addresses at which to find other members. If it is empty, this node starts a new cluster.
    pub seeds: Vec<Seed>,
    /// The highest generation (version of the gossiped identity) of this node's earlier runs, or 0 if none is known.
    pub last_generation: u64,
    /// The memory limit of the counters, in bytes.
    pub max_memory_bytes: u64,
    /// Whether checks may bring their own limit.
    pub inline_limits: InlineLimits,
    /// Who may use the client protocol over QUIC.
    pub clients: Clients,
    /// The timeouts.
    pub timeouts: Timeouts,
}

/// Optional settings of a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// The node's failure domain. A counter's replica is placed outside its owner's zone.
    pub zone: Option<Zone>,
    /// How old a cached DNS answer for the seeds may be. Set it only if their names list every node. A new node that
    /// meets no peer then waits for a fresh answer before it starts a cluster of its own.
    pub dns_ttl: Option<Duration>,
}

/// An address at which to find another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seed {
    /// An address.
    Address(SocketAddr),
    /// A name that is looked up every few seconds.
    Name {
        /// The host name.
        host: String,
        /// The port.
        port: u16,
    },
}

/// Whether checks may bring their own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InlineLimits {
    /// Inline limits are accepted.
    Allow,
    /// Inline limits are rejected.
    Refuse,
}

/// Who may use the client protocol over QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    /// The protocol is disabled.
    Off,
    /// Holders of a client certificate of this cluster.
    Certificate,
    /// Anyone who reaches the port.
    Open,
}

/// A node's environment: everything that differs between production and the simulator.
#[derive(Debug)]
pub struct Surroundings {
    /// The clock.
    pub clock: TokioClock,
    /// The bound UDP socket.
    pub socket: Arc<dyn quinn::AsyncUdpSocket>,
    /// The runtime for quinn's timers and tasks.
    pub runtime: Arc<dyn quinn::Runtime>,
    /// The seed of the node's random number generators.
    pub seed: u64,
    /// Where the control task runs.
    pub control: ControlHost,
    /// Looks up the names of seeds.
    pub resolver: Arc<dyn Resolve>,
    /// Receives the spans of traced checks. If it is `None`, no spans are created.
    pub spans: Option<mpsc::Sender<Span>>,
}

/// Where the control task (gossip and membership) runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlHost {
    /// On its own thread, so that checks cannot delay it.
    OwnThread,
    /// On the runtime that starts the node, as in the simulator.
    Shared,
}

/// The part of a check's deadline that is reserved for responding, since a timer can fire a millisecond late.
const RESPONSE_RESERVE: Duration = Duration::from_millis(2);
/// What an adaptive timeout adds to the round trips, for timer granularity and processing at both ends.
const MARGIN: Duration = Duration::from_millis(4);
/// Adaptive timeouts stop growing this long before a check's time is up, so that this node can still decide it.
pub(crate) const LOCAL_DECISION_RESERVE: Duration = Duration::from_millis(2);
/// How many round trips an adaptive timeout allows the owner.
const OWNER_ROUND_TRIPS: u32 = 2;
/// A standby needs twice as long, because it first tries to relay the check to the owner.
const STANDBY_ROUND_TRIPS: u32 = 2 * OWNER_ROUND_TRIPS;
/// The least adaptive timeout for the owner.
const OWNER_FLOOR: Duration = Duration::from_millis(20);
/// The least adaptive timeout for the standby: the default 50 ms deadline, less [`RESPONSE_RESERVE`] and
/// [`OWNER_FLOOR`].
const STANDBY_FLOOR: Duration = Duration::from_millis(28);

/// A node's timeouts, and how a check's time is divided among the nodes that can decide it.
///
/// A check is forwarded to its key's *owner*. If that times out, it goes to the *standby*, which
/// has a replica. If that times out too, this node decides. All of it fits in one deadline.
///
/// A fixed 20 ms would always give up on a peer that is 30 ms away. An *adaptive* timeout grows with the round trip
/// instead. For fixed timeouts, a [`TimeoutAdvice`] tells the operator which setting to raise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The maximum time to answer a check.
    pub check_deadline: Duration,
    /// How long to wait for the owner. May be [`Self::ADAPTIVE`].
    pub forward: Duration,
    /// How long to wait for the standby. May be [`Self::ADAPTIVE`].
    pub standby: Duration,
    /// How long a joining node looks for others.
    pub join: Duration,
    /// The maximum age of a connection. Its replacement uses the certificates that are current then.
    pub connection_age: Duration,
}

impl Timeouts {
    /// A value for `forward` and `standby` that makes them follow each peer's measured round trip.
    pub const ADAPTIVE: Duration = Duration::ZERO;

    /// The defaults of the `tollgate` program: as [`Default`], with adaptive timeouts.
    #[must_use]
    pub fn adaptive() -> Self {
        Self {
            forward: Self::ADAPTIVE,
            standby: Self::ADAPTIVE,
            ..Self::default()
        }
    }

    /// How long a check or an adjustment (such as a refund) may wait for other nodes: the deadline less
    /// [`RESPONSE_RESERVE`], but at least three quarters of the deadline.
    pub(crate) fn longest_wait(&self) -> Nanos {
        let reserve = RESPONSE_RESERVE.min(self.check_deadline / 4);
        self.check_deadline.saturating_sub(reserve).into()
    }

    /// How long to wait for the owner or the standby, as `route` says. `budget` is the time for the whole check:
    /// normally [`Self::longest_wait`], but less if the caller set a shorter deadline.
    pub(crate) fn for_route(&self, route: Route, round_trip: Nanos, budget: Nanos) -> Nanos {
        let (configured, floor, round_trips) = match route {
            // A relayed check is one that another node passes on to the owner.
            Route::Owner | Route::Relayed { .. } => (self.forward, OWNER_FLOOR, OWNER_ROUND_TRIPS),
            Route::Standby { .. } => (self.standby, STANDBY_FLOOR, STANDBY_ROUND_TRIPS),
        };
        let budget = Duration::from(budget);
        if configured != Self::ADAPTIVE {
            return shrink_to_budget(configured, self.longest_wait().into(), budget).into();
        }
        // With a 48 ms budget, round trips of 1, 15 and 30 ms give the owner 20 (the floor), 34 and 46 (the ceiling).
        let wanted = Duration::from(round_trip) * round_trips + MARGIN;
        let ceiling = budget.saturating_sub(LOCAL_DECISION_RESERVE);
        let floor = shrink_to_budget(floor, OWNER_FLOOR + STANDBY_FLOOR, budget);
        // If the two bounds conflict, the floor wins.
        wanted.min(ceiling).max(floor).into()
    }

    /// Advice on the first setting that allows less than 1.25 round trips to a peer.
    pub(crate) fn advice(&self, round_trip: Nanos) -> Option<TimeoutAdvice> {
        let round_trip = Duration::from(round_trip);
        let minimum = round_trip + round_trip / 4;
        if Duration::from(self.longest_wait()) < minimum {
            return Some(TimeoutAdvice {
                setting: "check_deadline_ms",
                current: self.check_deadline,
                // The deadline must also leave time for failover.
                needed: advised_timeout(round_trip * STANDBY_ROUND_TRIPS),
            });
        }
        let is_too_short = |timeout| timeout != Self::ADAPTIVE && timeout < minimum;
        let (setting, current) = if is_too_short(self.forward) {
            ("forward_timeout_ms", self.forward)
        } else if is_too_short(self.standby) {
            ("standby_timeout_ms", self.standby)
        } else {
            return None;
        };
        // The configuration would reject a timeout above the deadline.
        let needed = advised_timeout(round_trip * OWNER_ROUND_TRIPS).min(self.check_deadline);
        Some(TimeoutAdvice {
            setting,
            current,
            needed,
        })
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            check_deadline: Duration::from_millis(50),
            forward: Duration::from_millis(20),
            standby: Duration::from_millis(20),
            join: Duration::from_secs(3),
            connection_age: Duration::from_secs(12 * 3600),
        }
    }
}

/// A setting that is too short for a peer's round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeoutAdvice {
    /// Its name in `node.toml`.
    pub setting: &'static str,
    /// Its value.
    pub current: Duration,
    /// A value that covers the round trip.
    pub needed: Duration,
}

/// Shrinks a timeout that was meant for `full_budget`, so that a check with less time can still fail over.
/// For example, 20 ms of 48 ms becomes 5 ms of 12 ms.
fn shrink_to_budget(timeout: Duration, full_budget: Duration, budget: Duration) -> Duration {
    if budget < full_budget {
        timeout.mul_f64(budget.div_duration_f64(full_budget))
    } else {
        timeout
    }
}

/// `network_time` plus the [`MARGIN`], rounded up to a multiple of 10 ms.
fn advised_timeout(network_time: Duration) -> Duration {
    let millis = Nanos::from(network_time + MARGIN).ceil_millis();
    Duration::from_millis(millis.next_multiple_of(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(timeouts: Timeouts, round_trip: u64, budget: u64) -> u64 {
        let ms = Nanos::from_millis;
        timeouts
            .for_route(Route::Owner, ms(round_trip), ms(budget))
            .ceil_millis()
    }

    #[test]
    fn adaptive_timeouts_follow_the_round_trip_within_the_deadline() {
        let waits = [1, 15, 30].map(|round_trip| wait(Timeouts::adaptive(), round_trip, 48));
        assert_eq!(waits, [20, 34, 46]);
    }

    #[test]
    fn an_explicit_timeout_wins_and_is_named_if_it_is_too_short() {
        assert_eq!(wait(Timeouts::default(), 30, 48), 20);
        let advice = Timeouts::default().advice(Nanos::from_millis(30)).unwrap();
        assert_eq!(
            (advice.setting, advice.needed.as_millis()),
            ("forward_timeout_ms", 50)
        );
    }

    #[test]
    fn a_short_deadline_leaves_time_for_the_standby() {
        assert_eq!(wait(Timeouts::adaptive(), 0, 12), 5);
        assert_eq!(wait(Timeouts::default(), 0, 12), 5);
    }
}

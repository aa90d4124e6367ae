//! The cluster as one node sees it, and the warnings that follow from that.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;

/// The upper bounds of the buckets of forwarding latency, in microseconds. A final bucket has no bound.
pub const LATENCY_BOUNDS_MICROS: [u64; 14] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000,
];

/// The cluster as one node sees it, and the health of that node.
#[derive(Clone, Debug, Default)]
pub struct StatusSnapshot {
    /// The fingerprint of the node's placement.
    pub placement: u64,
    /// The fingerprint of its policies.
    pub policies: u64,
    /// This node, and then the others by id.
    pub members: Vec<MemberSnapshot>,
    /// Whether the node cannot reach a majority of the voters.
    pub minority: bool,
    /// The voters whose absence leaves this node or another member in a minority.
    pub missing: Vec<NodeId>,
    /// Whether the node is not a member because its seeds refuse it or its id is in use.
    pub is_refused: bool,
    /// Problems with seeds, credentials, lost slots and memory. Each names the cause and the fix.
    pub problems: Vec<String>,
    pub switches: Switches,
    pub replicas: ReplicaSnapshot,
    /// `None` unless the node saves its counters.
    pub persistence: Option<PersistenceSnapshot>,
    pub overrides: OverridesSnapshot,
}

impl StatusSnapshot {
    /// The members other than this node.
    #[must_use]
    pub fn peers(&self) -> &[MemberSnapshot] {
        self.members.get(1..).unwrap_or_default()
    }

    /// The link to each peer.
    pub fn links(&self) -> impl Iterator<Item = (&NodeId, &LinkSnapshot)> {
        self.peers()
            .iter()
            .map(|peer| (&peer.identity.node, &peer.link))
    }

    /// The `problems`, then those of the partitions and links. A short setting is reported once, for the peer that needs the most.
    #[must_use]
    pub fn connectivity_warnings(&self) -> Vec<String> {
        let mut warnings = self.problems.clone();
        let missing: Vec<_> = self.missing.iter().map(NodeId::as_str).collect();
        let cure = format!(
            "; repair the network or restart {}, or run `tollgate members forget ID` for each node \
             that is gone for good",
            missing.join(", ")
        );
        if self.minority {
            let cure = if missing.is_empty() { "" } else { &cure };
            warnings.push(format!(
                "this node cannot reach a majority of the cluster, so its responses are degraded{cure}"
            ));
        } else if !missing.is_empty() {
            warnings.push(format!(
                "another member cannot reach a majority of the cluster{cure}"
            ));
        }
        let mut worst = BTreeMap::new();
        for (peer, link) in self.links() {
            if let Some(relay) = &link.relayed_by {
                warnings.push(format!(
                    "the direct link to {peer} is down; {relay} relays its traffic; check UDP between the two nodes"
                ));
            }
            if let Some(short) = link.short_timeout {
                let candidate = (short.needed_ms(), short.current_ms(), peer);
                let known = worst.entry(short.setting).or_insert(candidate);
                *known = candidate.max(*known);
            }
        }
        warnings.extend(worst.into_iter().map(|(setting, (needed, current, peer))| {
            format!(
                "{setting} = {current} does not cover the round trip to {peer}, so limits can be exceeded; \
                 set it to at least {needed}"
            )
        }));
        warnings
    }
}

/// A member as one node sees it.
#[derive(Clone, Debug)]
pub struct MemberSnapshot {
    pub identity: Identity,
    /// `None` until the member has connected to this node.
    pub release: Option<String>,
    pub zone: Option<String>,
    /// Whether checks can be sent to it now. If not, its circuit breaker counts as open.
    pub is_reachable: bool,
    /// The number of slots that it owns.
    pub slots: usize,
    /// The fingerprint of its placement, from its latest pong.
    pub placement: Option<u64>,
    /// The fingerprint of its policies, from its latest pong.
    pub policies: Option<u64>,
    /// Empty for the reporting node.
    pub link: LinkSnapshot,
}

/// The link to one peer.
#[derive(Clone, Debug, Default)]
pub struct LinkSnapshot {
    /// The shortest of the last three pings.
    pub round_trip: Option<Duration>,
    /// The member that relays packets because the direct link has failed.
    pub relayed_by: Option<NodeId>,
    /// The setting to raise if checks cannot wait for the round trip.
    pub short_timeout: Option<TimeoutAdvice>,
    /// The times from request to reply.
    pub latencies: LatencyReading,
    /// Requests that timed out.
    pub timeouts: u64,
    pub breaker_openings: u64,
    /// Connections made to the peer.
    pub connects: u64,
    /// `None` if the peer holds no replica of this node's slots.
    pub follower: Option<FollowerSnapshot>,
}

/// A setting that is too short for a peer's round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutAdvice {
    /// Its name in `node.toml`.
    pub setting: &'static str,
    /// Its value.
    pub current: Duration,
    /// A value that covers the round trip.
    pub needed: Duration,
}

impl TimeoutAdvice {
    /// The current value, rounded up.
    #[must_use]
    pub fn current_ms(&self) -> u64 {
        Nanos::from(self.current).ceil_millis()
    }

    /// The needed value, rounded up.
    #[must_use]
    pub fn needed_ms(&self) -> u64 {
        Nanos::from(self.needed).ceil_millis()
    }
}

/// A snapshot of a latency histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencyReading {
    /// Latencies in each bucket of [`LATENCY_BOUNDS_MICROS`], and above the last; not cumulative.
    pub buckets: [u64; LATENCY_BOUNDS_MICROS.len() + 1],
    /// The sum of all latencies, in nanoseconds.
    pub sum_nanos: u64,
}

/// Statistics on the replication backlog of one follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowerSnapshot {
    /// How long the oldest unsent change has waited.
    pub lag: Nanos,
    /// Series that wait to be sent.
    pub waiting_series: usize,
    /// Slots that wait to be copied in full.
    pub slots_to_copy: usize,
}

/// The state of the cluster's switches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Switches {
    /// Admits every check without counting it.
    pub kill: bool,
    /// Counts and decides checks, but refuses none.
    pub shadow: bool,
}

/// Statistics on one node's replication and handoffs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSnapshot {
    /// Slots that this node owns and whose final delta has not arrived.
    pub incoming_slots: usize,
    /// Slots that this node still decides although another node owns them.
    pub outgoing_slots: usize,
    /// While joining: whether this node has replicated all the slots that it will own.
    pub is_warm: bool,
    /// Series sent to the nodes that keep replicas.
    pub sent: u64,
    /// Slots whose final delta was sent to their new owner.
    pub handed_over_slots: u64,
    /// Received series that were new to this node.
    pub taken_in: u64,
    /// The part of `taken_in` that other nodes counted in this node's place, or restored from disk, and then sent here.
    pub reconciled: u64,
    /// Received series that the store could not keep.
    pub lost: u64,
    /// Slots with counts that their owner has not acknowledged.
    pub owed_slots: usize,
}

/// The health of a node's persistence.
#[derive(Clone, Debug, Default)]
pub struct PersistenceSnapshot {
    /// The time since the last successful write. It grows while nothing changes.
    pub last_write_age: Option<Duration>,
    /// Why changes are not being saved.
    pub error: Option<String>,
    /// Failed writes since the start.
    pub failures: u64,
    /// The space in use.
    pub bytes: u64,
    /// Whether part of the saved state was unreadable at the start.
    pub damaged: bool,
    /// Whether the cluster may still lack saved state, so that responses are degraded.
    pub incomplete: bool,
}

impl PersistenceSnapshot {
    /// One sentence for each problem. A node that `is_refused` gets no warning about missing
    /// counters, because the refusal causes that and has its own warning. `awaited` are the stopped
    /// nodes that have those counters.
    #[must_use]
    pub fn warnings(&self, is_refused: bool, awaited: &[NodeId]) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(error) = &self.error {
            warnings.push(format!("cannot save counters: {error}; a restart would lose counts, so check the disk of data_dir"));
        }
        if self.damaged {
            warnings.push("a damaged state file was set aside at startup; see the log".to_owned());
        }
        if self.incomplete && !is_refused {
            let cure = match self.damaged {
                true => {
                    "this ends when another node supplies them, or five minutes after the start"
                }
                false => "start the remaining nodes",
            };
            let awaited: Vec<_> = awaited.iter().map(NodeId::as_str).collect();
            let awaited = match awaited.is_empty() {
                true => String::new(),
                false => format!(
                    "; the restore waits for {}; run `tollgate members forget ID` for each that is gone for good",
                    awaited.join(", ")
                ),
            };
            warnings.push(format!(
                "saved counters may still be missing, so responses are degraded; {cure}{awaited}"
            ));
        }
        warnings
    }
}

/// A node's counts of overrides, and what keeps them from being applied or saved.
#[derive(Clone, Debug, Default)]
pub struct OverridesSnapshot {
    /// Overrides and blocks.
    pub overrides: usize,
    /// Those that do not fit this node's policies, and so do not apply.
    pub inactive: usize,
    /// Those whose mask may no longer match, because a reload changed `ignore_case` or `trim`.
    pub stale_masks: usize,
    /// Removed and expired overrides that the node remembers.
    pub tombstones: usize,
    /// Why changes are not being saved.
    pub save_error: Option<String>,
    /// A damaged file of overrides that was set aside, until the operator deletes it.
    pub damaged_file: Option<PathBuf>,
}

impl OverridesSnapshot {
    /// One sentence for each problem.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.inactive > 0 {
            warnings.push(format!(
                "{} of the overrides do not fit this node's policies; `tollgate overrides list` says why",
                self.inactive
            ));
        }
        if self.stale_masks > 0 {
            warnings.push(format!(
                "{} of the overrides may no longer match their credential after a reload; `tollgate overrides list` shows which",
                self.stale_masks
            ));
        }
        if let Some(file) = &self.damaged_file {
            warnings.push(format!(
                "the saved overrides were damaged, so blocks may be lost unless another member had them; \
                 check `tollgate overrides list`, and then delete {}",
                file.display()
            ));
        }
        let failure = self.save_error.as_ref();
        warnings.extend(failure.map(|error| format!("cannot save overrides and switches: {error}; a restart may lose them, so check the disk of data_dir")));
        warnings
    }
}

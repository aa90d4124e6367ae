//! A node's view of its cluster (members, connectivity and persistence), and the warnings derived from it.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Phase;

use super::Switches;

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// This node.
    pub this: NodeId,
    /// Fingerprint of its placement.
    pub placement: u64,
    /// Fingerprint of its policies.
    pub policies: u64,
    /// Why the last policy reload failed, in one line; `None` if it succeeded.
    pub policies_error: Option<String>,
    /// Why the last certificate reload failed, in one line; `None` if it succeeded.
    pub certificates_error: Option<String>,
    /// Time until the active certificate expires; zero after expiry.
    pub certificate_remaining: Nanos,
    /// The cluster's switches.
    pub switches: Switches,
    /// The progress of this node's handoffs.
    pub motion: HandoffView,
    /// All members, including this node.
    pub members: Vec<MemberView>,
}

/// The progress of one node's handoffs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandoffView {
    /// Slots assigned to the node whose counts have not fully arrived.
    pub incoming: u64,
    /// Slots that the node still serves and is handing off.
    pub outgoing: u64,
    /// `false` while the node is joining and still copying the counts of its future slots.
    pub is_warm: bool,
}

/// A member as one node sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// The member's node id.
    pub id: NodeId,
    /// Identifies the current run of its process.
    pub boot: u64,
    /// Whether it is joining, active or leaving.
    pub phase: Phase,
    /// Whether this node currently forwards checks to it.
    pub reachable: bool,
    /// Its address for peers.
    pub peer: SocketAddr,
    /// The address of its HTTP API.
    pub api: SocketAddr,
    /// Its share of slots, relative to the others'.
    pub weight: u8,
    /// The number of slots that it owns.
    pub slots: usize,
    /// Fingerprint of its placement, if known.
    pub placement: Option<u64>,
    /// Fingerprint of its policies, if known.
    pub policies: Option<u64>,
    /// Age of the oldest change that this node has not yet replicated to it, in milliseconds;
    /// `None` if it holds no replica for this node.
    pub replication_lag_ms: Option<u64>,
}

/// How well a node reaches the rest of its cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ConnectivityView {
    /// Whether the node has lost the majority of the last stable membership.
    pub minority: bool,
    /// The path to each peer.
    pub peers: BTreeMap<NodeId, PathView>,
    /// The voters whose absence leaves the node or another member in a minority.
    pub missing: Vec<NodeId>,
    /// Whether the node is not a member because its seeds refuse it or its id is in use.
    pub is_refused: bool,
    /// Other problems, each as one sentence with its cause and fix.
    pub problems: Vec<String>,
    /// The release of each member that has announced it, this node included.
    pub versions: BTreeMap<NodeId, String>,
    /// The zone of each member that has one.
    pub zones: BTreeMap<NodeId, String>,
}

/// The network path to one peer.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PathView {
    /// The recent minimum round-trip time, once it has been measured.
    pub round_trip: Option<Duration>,
    /// The member that relays packets while the direct link is broken.
    pub relayed_by: Option<NodeId>,
    /// A setting that does not cover the round trip.
    pub short_timeout: Option<ShortTimeout>,
}

/// A timeout setting that is too short for a peer's round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShortTimeout {
    pub(crate) setting: &'static str,
    pub(crate) current_ms: u64,
    pub(crate) needed_ms: u64,
}

impl ShortTimeout {
    /// Takes the setting's name in `node.toml`. Rounds both values up to whole milliseconds.
    #[must_use]
    pub fn new(setting: &'static str, current: Duration, needed: Duration) -> Self {
        Self {
            setting,
            current_ms: Nanos::from(current).ceil_millis(),
            needed_ms: Nanos::from(needed).ceil_millis(),
        }
    }
}

impl ConnectivityView {
    /// One sentence for each problem. A short setting is reported once, for the peer that needs the most.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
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
        for (peer, path) in &self.peers {
            if let Some(relay) = &path.relayed_by {
                warnings.push(format!(
                    "the direct link to {peer} is down; {relay} relays its traffic; check UDP between the two nodes"
                ));
            }
            if let Some(short) = path.short_timeout {
                let candidate = (short.needed_ms, short.current_ms, peer);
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

/// The health of a node's persistence.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PersistenceView {
    /// The time since the last successful write, if there was one.
    pub last_write_age: Option<Duration>,
    /// Why changes are not being saved.
    pub error: Option<String>,
    /// Failed or stalled writes since the start.
    pub failures: u64,
    /// The size of the files in use.
    pub bytes: u64,
    /// Whether a damaged file was set aside at the start.
    pub damaged: bool,
    /// Whether the cluster may still lack saved counters.
    pub incomplete: bool,
    /// The stopped nodes that have those counters.
    pub awaited: Vec<String>,
}

impl PersistenceView {
    /// One sentence for each problem. A node that `is_refused` gets no warning about missing
    /// counters, because the refusal causes that and has its own warning.
    #[must_use]
    pub fn warnings(&self, is_refused: bool) -> Vec<String> {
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
            let awaited = match self.awaited.is_empty() {
                true => String::new(),
                false => format!(
                    "; the restore waits for {}; run `tollgate members forget ID` for each that is gone for good",
                    self.awaited.join(", ")
                ),
            };
            warnings.push(format!(
                "saved counters may still be missing, so responses are degraded; {cure}{awaited}"
            ));
        }
        warnings
    }
}

//! Round trips to peers, and the warnings that follow from them.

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
    /// Why the newest policies are not in force, in one line; `None` if they are.
    pub policies_error: Option<String>,
    /// Why the newest certificates are not in force, in one line; `None` if they are.
    pub certificates_error: Option<String>,
    /// Until the certificate in force expires; zero once it has.
    pub certificate_remaining: Nanos,
    /// The cluster's switches.
    pub switches: Switches,
    /// Slots on their way to and from this node.
    pub motion: MotionView,
    /// All members, this node too.
    pub members: Vec<MemberView>,
}

/// Slots on their way to and from one node, as it sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MotionView {
    /// Slots that are to be its own and whose counts have not all come.
    pub incoming: u64,
    /// Slots that it decides in and that another is to own.
    pub outgoing: u64,
    /// Whether nothing is left to be copied before it can own its share; true but for a node that joins.
    pub is_warm: bool,
}

/// A member as one node sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// Its name.
    pub id: NodeId,
    /// This start of it.
    pub boot: u64,
    /// Where it is in its life.
    pub phase: Phase,
    /// Whether checks can be sent to it now.
    pub reachable: bool,
    /// Where peers reach it.
    pub peer: SocketAddr,
    /// Where its HTTP interface listens.
    pub api: SocketAddr,
    /// Its share of slots, relative to the others'.
    pub weight: u8,
    /// Slots that it owns.
    pub slots: usize,
    /// Fingerprint of its placement, as far as it is known.
    pub placement: Option<u64>,
    /// Fingerprint of its policies, as far as it is known.
    pub policies: Option<u64>,
    /// For how long the oldest change has waited that this node has not told it yet, in milliseconds; `None`
    /// if it follows nothing of this node.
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
    /// Other problems, each as one sentence with its cause and cure.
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
    pub(crate) fn warnings(&self) -> Vec<String> {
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
                    "the direct link to {peer} is down; {relay} relays its traffic"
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

/// How a node with persistence is doing at saving and restoring its counters.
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
}

impl PersistenceView {
    /// A node that `is_refused` lacks counters for that reason, which has its own warning.
    pub(crate) fn warnings(&self, is_refused: bool) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(error) = &self.error {
            warnings.push(format!("cannot save counters: {error}"));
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
            warnings.push(format!(
                "saved counters may still be missing, so responses are degraded; {cure}"
            ));
        }
        warnings
    }
}

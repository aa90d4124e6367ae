//! Checks that nodes did not answer each other in time, as their metrics tell.
//!
//! On a busy machine a node may get its CPU too late for another's check, which then is decided elsewhere: the check
//! may be counted twice, towards refusing. The checker is told of these moments so that it can tell this from counts
//! that nobody asked for.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use tollgate_limit::{Nanos, NodeId};
use tollgate_sim::history::Fault;

use crate::{cluster::Cluster, node::Asker, wait::found};

/// How much earlier a check may have been asked than its timeout was seen.
const BEFORE: Duration = Duration::from_millis(200);
/// What the metric's lines begin with.
const TIMEOUTS: &str = "tollgate_peer_timeouts_total{peer=\"";

/// Looks at the nodes of a cluster until it is ended.
#[derive(Debug)]
pub(crate) struct Watch {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Fault>>,
}

impl Watch {
    /// Begins to look; instants are told since `begun`.
    pub(crate) fn start(cluster: &Cluster, begun: Instant) -> Self {
        let nodes = cluster.nodes.iter().enumerate();
        let nodes = nodes.map(|(number, node)| (node.name.clone(), cluster.asker(number)));
        let mut nodes: Vec<_> = nodes.collect();
        let is_over = Arc::new(AtomicBool::new(false));
        let until_over = Arc::clone(&is_over);
        let thread = thread::spawn(move || {
            let (mut late, mut before) = (Vec::new(), BTreeMap::new());
            let mut since = begun.elapsed();
            found(Duration::MAX, || {
                let from = since.saturating_sub(BEFORE).into();
                since = begun.elapsed();
                for (name, asker) in &mut nodes {
                    look((name, asker), &mut before, |from_node, to_node| {
                        let (from_node, to_node) = (NodeId::new(from_node), NodeId::new(to_node));
                        late.push(Fault::Cut {
                            from: from_node.unwrap(),
                            to: to_node.unwrap(),
                            since: from,
                            until: Nanos::from(begun.elapsed()),
                        });
                    });
                }
                until_over.load(Ordering::SeqCst).then_some(())
            });
            late
        });
        Self { is_over, thread }
    }

    /// When answers of one node to another were late.
    pub(crate) fn end(self) -> Vec<Fault> {
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

/// Tells of each peer of a node that has let more checks time out than `before`.
fn look(
    (name, asker): (&str, &mut Asker),
    before: &mut BTreeMap<(String, String), u64>,
    mut late: impl FnMut(&str, &str),
) {
    let metrics = asker.text("/metrics").unwrap_or_default();
    for line in metrics
        .lines()
        .filter_map(|line| line.strip_prefix(TIMEOUTS))
    {
        let Some((peer, count)) = line.split_once("\"} ") else {
            continue;
        };
        let count = count.parse().unwrap();
        let known = before.insert((name.to_owned(), peer.to_owned()), count);
        // A node that has started again counts from zero.
        if count > 0 && known != Some(count) {
            late(peer, name);
        }
    }
}

//! Records timeouts between nodes, from their metrics.
//!
//! On a busy host, an owner may respond too late, so the check fails over and may be counted twice. The
//! checker needs these intervals to distinguish that from wrong counts.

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

use crate::{cluster::Cluster, node::NodeClient, wait::found};

/// The longest time from sending a check to seeing its timeout in the metrics.
const BEFORE: Duration = Duration::from_millis(200);
const TIMEOUTS: &str = "tollgate_peer_timeouts_total{peer=\"";

/// Polls the metrics of all nodes.
#[derive(Debug)]
pub(crate) struct TimeoutWatch {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Fault>>,
}

impl TimeoutWatch {
    /// Starts polling. Times are relative to `begun`.
    pub(crate) fn start(cluster: &Cluster, begun: Instant) -> Self {
        let nodes = cluster.nodes.iter().enumerate();
        let nodes = nodes.map(|(number, node)| (node.name.clone(), cluster.node_client(number)));
        let mut nodes: Vec<_> = nodes.collect();
        let is_over = Arc::new(AtomicBool::new(false));
        let until_over = Arc::clone(&is_over);
        let thread = thread::spawn(move || {
            let (mut late, mut before) = (Vec::new(), BTreeMap::new());
            let mut since = begun.elapsed();
            found(Duration::MAX, || {
                let from = since.saturating_sub(BEFORE).into();
                since = begun.elapsed();
                for (name, node_client) in &mut nodes {
                    look((name, node_client), &mut before, |from_node, to_node| {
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

    /// Stops polling, and returns the intervals with timeouts.
    pub(crate) fn end(self) -> Vec<Fault> {
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

/// Reports each peer whose timeout count has changed since `before`.
fn look(
    (name, node_client): (&str, &mut NodeClient),
    before: &mut BTreeMap<(String, String), u64>,
    mut late: impl FnMut(&str, &str),
) {
    let metrics = node_client.text("/metrics").unwrap_or_default();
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

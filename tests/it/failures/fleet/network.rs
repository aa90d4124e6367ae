//! A UDP proxy between the nodes that delays or loses packets and breaks links, without root or kernel modules.
//!
//! Each node advertises a socket of the proxy. A packet leaves through its sender's socket, so nodes see only
//! advertised addresses.

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::PATIENCE;
use crate::harness::{Dev, Signal, Workers, hold, is_node, now, send_signal, until};

/// The most packets on their way to one node. Beyond this, the socket's buffer fills and drops them.
const MAX_QUEUED: usize = 4_096;
/// How soon an idle worker notices that the test has ended.
const WAKE_UP: Duration = Duration::from_millis(100);

pub(crate) struct Network {
    faults: Arc<Mutex<Faults>>,
    _workers: Workers,
}

struct Faults {
    /// Pairs of sender and receiver.
    broken: BTreeSet<(usize, usize)>,
    loss_percent: u32,
    random: StdRng,
}

impl Faults {
    fn drops(&mut self, from: usize, to: usize) -> bool {
        self.broken.contains(&(from, to)) || self.random.random_ratio(self.loss_percent, 100)
    }
}

impl Network {
    /// Restarts all nodes of a cluster behind the proxy.
    pub(crate) fn interpose(cluster: &mut Dev) -> Self {
        let network = Self::with_regions(cluster, Duration::ZERO, 1);
        (0..cluster.nodes.len()).for_each(|node| cluster.restart(node));
        network
    }

    /// Kills all nodes of a cluster and configures them to use the proxy.
    /// It adds no delay within each group of `region_size` consecutive nodes.
    pub(crate) fn with_regions(cluster: &Dev, round_trip: Duration, region_size: usize) -> Self {
        let nodes: Arc<[SocketAddr]> = cluster
            .nodes
            .iter()
            .map(|node| node.quic.parse().unwrap())
            .collect();
        let sockets: Arc<[_]> = nodes
            .iter()
            .map(|_| UdpSocket::bind("127.0.0.1:0").unwrap())
            .collect();
        let public: Vec<_> = sockets
            .iter()
            .map(|socket| socket.local_addr().unwrap().to_string())
            .collect();
        let network = Self::start(&nodes, &sockets, round_trip / 2, region_size);
        // Otherwise `dev` reports each exit.
        send_signal(cluster.process_id(), Signal::Stop);
        stop_all(cluster, |node, config| {
            let mut seeds = public.clone();
            let own = seeds.remove(node);
            config
                .replace("\nseeds = ", &format!("\nseeds = {seeds:?} # "))
                .replace("[quic]\n", &format!("[quic]\nadvertise = {own:?}\n"))
        });
        network
    }

    /// Drops all packets between two groups of nodes.
    pub(crate) fn cut(&self, left: &[usize], right: &[usize]) {
        let pairs = left
            .iter()
            .flat_map(|&a| right.iter().flat_map(move |&b| [(a, b), (b, a)]));
        self.faults.lock().unwrap().broken.extend(pairs);
    }

    /// Drops this share of the packets on every link.
    pub(crate) fn lose(&self, percent: u32) {
        self.faults.lock().unwrap().loss_percent = percent;
    }

    pub(crate) fn heal(&self) {
        self.faults.lock().unwrap().broken.clear();
        self.lose(0);
    }

    fn start(
        nodes: &Arc<[SocketAddr]>,
        sockets: &Arc<[UdpSocket]>,
        delay: Duration,
        region_size: usize,
    ) -> Self {
        let faults = Arc::new(Mutex::new(Faults {
            broken: BTreeSet::new(),
            loss_percent: 0,
            random: StdRng::seed_from_u64(1),
        }));
        let mut workers = Workers::default();
        for (to, socket) in sockets.iter().enumerate() {
            let socket = socket.try_clone().unwrap();
            socket.set_read_timeout(Some(WAKE_UP)).unwrap();
            let (queue, queued) = mpsc::sync_channel(MAX_QUEUED);
            let mut buffer = vec![0; usize::from(u16::MAX)];
            let (senders, nodes) = (Arc::clone(sockets), Arc::clone(nodes));
            let (receiver, faults) = (nodes[to], Arc::clone(&faults));
            let deliver = move |from: usize, packet: &[u8]| {
                if !faults.lock().unwrap().drops(from, to) {
                    senders[from].send_to(packet, receiver).unwrap();
                }
            };
            let deliver_now = deliver.clone();
            workers.repeat(move || {
                if let Ok((length, sender)) = socket.recv_from(&mut buffer)
                    && let Some(from) = nodes.iter().position(|node| *node == sender)
                {
                    match from / region_size == to / region_size {
                        true => deliver_now(from, &buffer[..length]),
                        false => drop(queue.send((now() + delay, from, buffer[..length].to_vec()))),
                    }
                }
            });
            workers.repeat(move || {
                if let Ok((due, from, packet)) = queued.recv() {
                    hold(due.saturating_duration_since(now()));
                    deliver(from, &packet);
                }
            });
        }
        Self {
            faults,
            _workers: workers,
        }
    }
}

/// Kills all nodes, edits their configuration files and deletes their saved state. A node that had saved a member list
/// would degrade the whole cluster until those members are back.
pub(super) fn stop_all(cluster: &Dev, edit: impl Fn(usize, String) -> String) {
    for node in &cluster.nodes {
        send_signal(node.pid, Signal::Kill);
        until("the node exits", PATIENCE, || {
            (!is_node(node)).then_some(())
        });
    }
    for (number, node) in cluster.nodes.iter().enumerate() {
        let path = &node.config;
        fs::write(path, edit(number, fs::read_to_string(path).unwrap())).unwrap();
        let state = path.with_extension("").join("state");
        if state.exists() {
            fs::remove_dir_all(state).unwrap();
        }
    }
}

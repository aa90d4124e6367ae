//! Injects faults into a cluster, and records them for the checker.

use std::{process::Command, time::Duration};

use tollgate_limit::{Nanos, NodeId};
use tollgate_sim::history::{Fault, MemberChange};
use tollgate_wire::identity::BootId;

use crate::{
    cluster::{Node, is_alive},
    engine::{docker, run},
    run::{Absence, Boot, Run},
    wait::until,
};

/// The timeout for a node to become ready, or to leave.
const SOON: Duration = Duration::from_secs(30);

impl Run {
    fn name(&self, node: usize) -> NodeId {
        NodeId::new(&self.cluster.nodes[node].name).unwrap()
    }

    /// Kills the nodes with SIGKILL.
    pub(crate) fn kill(&mut self, nodes: &[usize]) {
        let processes = nodes.iter().map(|node| self.cluster.nodes[*node].process());
        let processes: Vec<_> = processes.collect();
        run(Command::new("kill").arg("-KILL").args(&processes));
        let at = self.now();
        for node in nodes {
            let boot = self.boot(*node);
            self.faults.push(Fault::Crash {
                node: self.name(*node),
                boot,
                at,
            });
            self.is_gone(*node, at);
        }
    }

    /// Records a planned join or leave.
    fn changed(&mut self, node: usize) {
        self.changes.push(MemberChange {
            node: Some(self.name(node)),
            at: self.now(),
        });
    }

    /// The last boot of a node.
    fn boot(&self, node: usize) -> BootId {
        let name = &self.cluster.nodes[node].name;
        let mut boots = self.boots.iter().rev();
        BootId(boots.find(|boot| boot.node == *name).unwrap().id)
    }

    /// Records that a node is down, and stops its load.
    pub(crate) fn is_gone(&mut self, node: usize, since: Nanos) {
        self.load.close(node, true);
        self.alive.retain(|other| *other != node);
        self.absences.push(Absence {
            node,
            since: since.into(),
            until: Duration::MAX,
        });
    }

    /// Drains a node's clients, then stops it gracefully.
    pub(crate) fn stop(&mut self, node: usize) {
        self.load.close(node, true);
        until("nothing is under way", SOON, || {
            self.load.is_idle(node).then_some(())
        });
        self.changed(node);
        let container = &self.cluster.nodes[node].container.id;
        docker(&["stop", "--time=15", container]);
        let code = docker(&["inspect", "--format", "{{.State.ExitCode}}", container]);
        assert_eq!(code, "0", "the node did not leave in time");
        self.changed(node);
        self.is_gone(node, self.now());
    }

    /// Stops all nodes at once. The checker treats that as crashes, so the scenario checks the counts itself.
    pub(crate) fn stop_all(&mut self) {
        let all = self.alive.clone();
        let mut stop = vec!["stop", "--time=15"];
        stop.extend(
            all.iter()
                .map(|node| &*self.cluster.nodes[*node].container.id),
        );
        all.iter().for_each(|node| self.load.close(*node, true));
        until("nothing is under way", SOON, || {
            all.iter()
                .all(|node| self.load.is_idle(*node))
                .then_some(())
        });
        docker(&stop);
        let at = self.now();
        for node in all {
            let (name, boot) = (self.name(node), self.boot(node));
            self.faults.push(Fault::Crash {
                node: name,
                boot,
                at,
            });
            self.is_gone(node, at);
        }
    }

    /// Starts stopped nodes, and waits until they are ready.
    pub(crate) fn start_nodes(&mut self, nodes: &[usize]) {
        for node in nodes {
            // Docker does not start a container that it still considers running.
            let container = &self.cluster.nodes[*node].container.id;
            until("Docker knows of its end", SOON, || {
                let running = docker(&["inspect", "--format", "{{.State.Running}}", container]);
                (running == "false").then_some(())
            });
        }
        let since = self.now();
        let mut start = vec!["start"];
        start.extend(
            nodes
                .iter()
                .map(|node| &*self.cluster.nodes[*node].container.id),
        );
        docker(&start);
        for node in nodes {
            let mut node_client = self.cluster.node_client(*node);
            let container = &self.cluster.nodes[*node].container.id;
            let log = format!("docker logs --tail 20 {container} 2>&1");
            assert!(
                is_alive(&mut node_client),
                "a node does not answer: {}\n{}",
                docker(&["inspect", "--format", "{{json .State}}", container]),
                run(Command::new("sh").args(["-c", &log]))
            );
            let name = self.cluster.nodes[*node].name.clone();
            let id = until("the node is active", SOON, || {
                node_client.cluster()?.active.get(&name).copied()
            });
            self.boots.push(Boot {
                node: name,
                id,
                since,
            });
        }
        nodes.iter().for_each(|node| self.changed(*node));
        nodes.iter().for_each(|node| self.is_back(*node));
    }

    /// Replaces a stopped node's container. The node keeps its id, and `address` is its new last octet.
    pub(crate) fn replace(&mut self, node: usize, address: usize, more: &[&str]) {
        let old = self.cluster.nodes.remove(node);
        let (name, port) = (old.name.clone(), old.port);
        drop(old);
        let new = self
            .cluster
            .create(&name, (self.cluster.address(address), port), more);
        self.cluster.nodes.insert(node, new);
    }

    /// Drops a node's incoming peer traffic for `span`. Its outgoing traffic still arrives.
    pub(crate) fn drop_inbound(&mut self, node: usize, span: Duration) {
        let since = self.now();
        let here = &self.cluster.nodes[node];
        here.filter(
            "input",
            &format!("ip saddr {} drop", self.cluster.all_addresses()),
        );
        self.last(span);
        here.unfilter();
        let until = self.now();
        for other in (0..self.cluster.nodes.len()).filter(|other| *other != node) {
            self.cut(other, node, since, until);
        }
    }

    /// Drops `percent` of the packets between all nodes for `span`.
    pub(crate) fn lose(&mut self, percent: u8, span: Duration) {
        let since = self.now();
        let rule = format!(
            "ip saddr {} numgen random mod 100 < {percent} drop",
            self.cluster.all_addresses()
        );
        self.cluster
            .nodes
            .iter()
            .for_each(|node| node.filter("input", &rule));
        self.last(span);
        self.cluster.nodes.iter().for_each(Node::unfilter);
        // Any packet between nodes may have been lost.
        let until = self.now();
        for from in 0..self.cluster.nodes.len() {
            for to in (0..self.cluster.nodes.len()).filter(|to| *to != from) {
                self.cut(from, to, since, until);
            }
        }
    }

    fn is_back(&mut self, node: usize) {
        let now = self.load.time();
        let mut absences = self.absences.iter_mut().rev();
        if let Some(absence) = absences.find(|it| it.node == node) {
            absence.until = now;
        }
        self.alive.push(node);
        self.alive.sort_unstable();
        self.load.close(node, false);
    }

    /// Waits for `span`.
    pub(crate) fn last(&self, span: Duration) {
        let over = self.load.time() + span;
        until("the fault has lasted", span + SOON, || {
            (self.load.time() >= over).then_some(())
        });
    }

    pub(crate) fn pause(&mut self, node: usize, span: Duration) {
        let since = self.now();
        docker(&["pause", &self.cluster.nodes[node].container.id]);
        self.last(span);
        docker(&["unpause", &self.cluster.nodes[node].container.id]);
        let until = self.now();
        // Its connections break.
        self.cut_off(node, since, until);
        self.faults.push(Fault::Pause {
            node: self.name(node),
            since,
            until,
        });
    }

    /// Partitions a node from its peers for `span`. Its clients can still reach it.
    pub(crate) fn disconnect(&mut self, node: usize, span: Duration) {
        let since = self.now();
        self.cluster.disconnect(node);
        self.last(span);
        self.cluster.connect(node);
        let until = self.now();
        self.cut_off(node, since, until);
    }

    /// Records a partition between a node and all others.
    fn cut_off(&mut self, node: usize, since: Nanos, until: Nanos) {
        for other in (0..self.cluster.nodes.len()).filter(|other| *other != node) {
            self.cut(node, other, since, until);
            self.cut(other, node, since, until);
        }
    }

    /// Records a one-way link failure.
    fn cut(&mut self, from: usize, to: usize, since: Nanos, until: Nanos) {
        let (from, to) = (self.name(from), self.name(to));
        self.faults.push(Fault::Cut {
            from,
            to,
            since,
            until,
        });
    }
}

//! Five nodes in containers, each with a fixed address on a private network.
//!
//! Clients use published ports on a second network, so they can reach a partitioned node. The configuration
//! is that of `docker/config`, with hourly limits so that lost counts show.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    process::Command,
    time::Duration,
};

use tempfile::TempDir;

use crate::{
    engine::{Engine, IMAGE, Owned, ROOT, docker, run},
    node::{NodeClient, Seen},
    wait::found,
};

pub(crate) const NODES: usize = 5;
/// The startup timeout, which allows for a busy host.
const START: Duration = Duration::from_secs(60);
/// The values of N to try for 172.31.N.0/24, since some subnets may be in use.
const SUBNETS: std::ops::Range<u8> = 78..96;
/// The DNS name that all nodes share.
const NAME: &str = "tollgate";

/// A running cluster. Its resources are removed in field order.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) token: String,
    /// The first three octets of the nodes' addresses.
    subnet: String,
    own: Owned,
    _front: Owned,
    _secret: Owned,
    folder: TempDir,
    _engine: Engine,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    /// The published HTTP port.
    pub(crate) port: u16,
    /// On the nodes' network.
    pub(crate) address: Ipv4Addr,
    pub(crate) container: Owned,
}

impl Node {
    /// The process id of the node, as this machine sees it.
    pub(crate) fn process(&self) -> String {
        docker(&["inspect", "--format", "{{.State.Pid}}", &self.container.id])
    }

    /// Adds an nftables rule for the node's incoming or outgoing packets.
    pub(crate) fn filter(&self, hook: &str, rule: &str) {
        let chain = format!("add chain ip chaos {hook} {{ type filter hook {hook} priority 0; }}");
        let rule = format!("add rule ip chaos {hook} {rule}");
        self.in_network(&["nft", &format!("add table ip chaos; {chain}; {rule}")]);
    }

    /// Removes all filter rules.
    pub(crate) fn unfilter(&self) {
        self.in_network(&["nft", "delete table ip chaos"]);
    }

    /// Runs a program in the node's network namespace.
    fn in_network(&self, program: &[&str]) -> String {
        let process = self.process();
        run(Command::new("nsenter")
            .args(["--net", "--target", &process, "--"])
            .args(program))
    }
}

impl Cluster {
    /// Starts five nodes with an hourly `limit` per client, and waits until they form a cluster.
    pub(crate) fn start(engine: Engine, limit: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        // The nodes run as a user of their own.
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let node_file = folder.path().join("node.toml");
        fs::copy(format!("{ROOT}/docker/config/node.toml"), node_file).unwrap();
        fs::write(folder.path().join("token"), "the-token-of-operators").unwrap();
        let policies = format!(
            "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = {limit}\nwindow = \"1h\"\nhard = true\n"
        );
        fs::write(folder.path().join("policies.toml"), policies).unwrap();

        let secret = secret();
        let (subnet, own) = own_network();
        // Created second, because Docker might otherwise assign it all of 172.31.0.0/16.
        let front = Owned::network(&[&format!("{}-front", unique())]).unwrap();
        let mut cluster = Self {
            nodes: Vec::new(),
            token: fs::read_to_string(folder.path().join("token"))
                .unwrap()
                .trim()
                .to_owned(),
            subnet,
            own,
            _front: front,
            _secret: secret,
            folder,
            _engine: engine,
        };
        for number in 1..=NODES {
            let address = cluster.address(10 + number);
            let node = cluster.create(&format!("n{number}"), (address, free_port()), &[]);
            docker(&["start", &node.container.id]);
            cluster.nodes.push(node);
        }
        let all: Vec<_> = (0..NODES).collect();
        let formed = found(START, || cluster.settled(&all));
        assert!(
            formed.is_some(),
            "no cluster within {START:?}\n{}",
            cluster.warnings()
        );
        cluster
    }

    /// An address on the nodes' network.
    pub(crate) fn address(&self, last: usize) -> Ipv4Addr {
        format!("{}.{last}", self.subnet).parse().unwrap()
    }

    /// All addresses of the nodes' network.
    pub(crate) fn all_addresses(&self) -> String {
        format!("{}.0/24", self.subnet)
    }

    /// A container for a node that is not started yet.
    pub(crate) fn create(&self, name: &str, at: (Ipv4Addr, u16), more: &[&str]) -> Node {
        let (address, port) = at;
        let (front, own) = (&self._front.id, &self.own.id);
        let config = format!("{}:/etc/tollgate:ro", self.folder.path().display());
        let secret = format!("{}:/run/tollgate:ro", self._secret.id);
        let publish = format!("127.0.0.1:{port}:7600");
        let id = format!("TOLLGATE_NODE_ID={name}");
        let advertise = format!("TOLLGATE_QUIC_ADVERTISE={address}");
        let always = [
            "create",
            "--read-only",
            "--cap-drop=ALL",
            "--network",
            front,
            "--publish",
            &publish,
            "--volume",
            &config,
            "--volume",
            &secret,
            "--env",
            &id,
            "--env",
            &advertise,
            "--env=TOLLGATE_TOKEN_FILE=/etc/tollgate/token",
            "--env=TOLLGATE_REQUIRE_TOKEN=false",
        ];
        let command = [IMAGE, "node", "--config=/etc/tollgate/node.toml"];
        let container = Owned::container(&[&always[..], more, &command].concat());
        let address_text = address.to_string();
        docker(&[
            "network",
            "connect",
            "--ip",
            &address_text,
            "--alias",
            NAME,
            own,
            &container.id,
        ]);
        Node {
            name: name.to_owned(),
            port,
            address,
            container,
        }
    }

    /// Disconnects a node from its peers. Its clients can still reach it.
    pub(crate) fn disconnect(&self, number: usize) {
        docker(&[
            "network",
            "disconnect",
            &self.own.id,
            &self.nodes[number].container.id,
        ]);
    }

    /// Reconnects a node at its previous address.
    pub(crate) fn connect(&self, number: usize) {
        let node = &self.nodes[number];
        let address = node.address.to_string();
        docker(&[
            "network",
            "connect",
            "--ip",
            &address,
            "--alias",
            NAME,
            &self.own.id,
            &node.container.id,
        ]);
    }

    pub(crate) fn node_client(&self, number: usize) -> NodeClient {
        NodeClient::new(self.nodes[number].port, &self.token)
    }

    /// The view of these nodes, if they agree that they are the only members and no handoff is running.
    pub(crate) fn settled(&self, numbers: &[usize]) -> Option<Seen> {
        let mut one: Option<Seen> = None;
        for number in numbers {
            let seen = self.node_client(*number).cluster()?;
            let names = numbers.iter().map(|it| &self.nodes[*it].name);
            let is_so = seen.active.keys().eq(names) && !seen.is_moving;
            if !is_so || one.as_ref().is_some_and(|one| *one != seen) {
                return None;
            }
            one = Some(seen);
        }
        one
    }

    /// The latest warnings of all nodes, for failure messages.
    pub(crate) fn warnings(&self) -> String {
        let mut text = String::new();
        for node in &self.nodes {
            let log = Command::new("docker")
                .args(["logs", "--timestamps", &node.container.id])
                .output();
            let log = String::from_utf8_lossy(&log.unwrap().stderr).into_owned();
            let lines = log.lines().filter(|line| !line.contains(" INFO "));
            let lines: Vec<_> = lines.collect();
            for line in &lines[lines.len().saturating_sub(40)..] {
                text.push_str(&format!("{}: {line}\n", node.name));
            }
        }
        text
    }
}

/// A volume with the cluster secret, made by the image itself.
fn secret() -> Owned {
    let volume = Owned::volume();
    let mount = format!("{}:/run/tollgate", volume.id);
    for name in ["secret", "service-token"] {
        let out = format!("--out=/run/tollgate/{name}");
        docker(&[
            "run",
            "--rm",
            "--network=none",
            "--volume",
            &mount,
            IMAGE,
            "keygen",
            &out,
        ]);
    }
    volume
}

/// The nodes' network, and the first three octets of its addresses.
fn own_network() -> (String, Owned) {
    let name = format!("{}-nodes", unique());
    let mut tried = SUBNETS.filter_map(|third| {
        let subnet = format!("172.31.{third}");
        let option = format!("--subnet={subnet}.0/24");
        Some((subnet, Owned::network(&["--internal", &option, &name])?))
    });
    tried.next().expect("a network of Docker that is free")
}

fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

/// A name that is unique to this run.
fn unique() -> String {
    format!("tollgate-chaos-{}", std::process::id())
}

/// Whether the node responds before a timeout.
pub(crate) fn is_alive(node_client: &mut NodeClient) -> bool {
    found(START, || node_client.get("/livez")).is_some()
}

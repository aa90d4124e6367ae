//! Starts a cluster with `tollgate dev`, and finds the keys that each node owns.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde::Deserialize;
use tollgate::load::{http_request, whole_answer};
use tollgate_ratelimit::{Check, Credentials, Pairs, Subject, Trust};

use crate::{cpu::Cores, server::Server};

/// The policy that is checked. It has one limit, and no load reaches it.
pub(crate) const POLICY: &str = "bench";
/// A policy whose window is too short to be replicated.
pub(crate) const UNREPLICATED: &str = "uncopied";
const POLICIES: &str = r#"[[limit]]
policy = "bench"
name = "per-key"
key = ["key"]
limit = 1000000000000
window = "1m"

[[limit]]
policy = "uncopied"
name = "per-key"
key = ["key"]
limit = 1000000000000
window = "1s"
"#;

/// The name of clusters that `tollgate dev` starts.
const CLUSTER_NAME: &str = "dev";
/// Bounds the search for keys with a given owner.
const MAX_TRIES_PER_KEY: usize = 100;
const KEYS_PER_REQUEST: usize = 1000;

/// A running cluster, which stops when dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) server: Server,
    directory: PathBuf,
    pub(crate) entry: Node,
    pub(crate) others: Vec<Node>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) pid: u32,
    http: String,
    pub(crate) quic: SocketAddr,
}

/// The line that `tollgate dev --json` prints.
#[derive(Debug, Deserialize)]
struct Started {
    dir: PathBuf,
    nodes: Vec<Node>,
}

impl Cluster {
    pub(crate) fn start(
        cores: &Cores,
        program: &Path,
        nodes: usize,
        scratch: &Path,
    ) -> anyhow::Result<Self> {
        let policies = scratch.join("policies.toml");
        fs::write(&policies, POLICIES)?;
        let arguments = [
            "dev".into(),
            format!("--nodes={nodes}").into(),
            "--base-port=0".into(),
            "--json".into(),
            "--policies".into(),
            policies.into(),
        ];
        let (server, line) = Server::start(cores, program, &arguments)?;
        let started: Started = serde_json::from_str(&line)
            .with_context(|| format!("`tollgate dev` printed {line:?}"))?;
        let mut nodes = started.nodes.into_iter();
        Ok(Self {
            server,
            directory: started.dir,
            entry: nodes.next().context("no nodes")?,
            others: nodes.collect(),
        })
    }

    pub(crate) fn quic_config(&self) -> anyhow::Result<quinn::ClientConfig> {
        let read = |name: &str| {
            let path = self.directory.join(name);
            fs::read(&path).with_context(|| format!("reading {}", path.display()))
        };
        let trust = Trust::from_pem(&read("authority.pem")?)?;
        let mut config = tollgate_ratelimit::ClientConfig::new(CLUSTER_NAME, Vec::new(), trust);
        config.credentials = Some(Credentials::from_pem(
            &read("client.pem")?,
            &read("client.key")?,
        )?);
        Ok(config.quic()?)
    }

    /// Finds keys that a node owns, from the deciding node named in each response.
    pub(crate) async fn keys_of(
        &self,
        owner: &Node,
        policy: &str,
        wanted: usize,
    ) -> anyhow::Result<Vec<String>> {
        let entry = self.entry.http()?;
        let mut keys = Vec::with_capacity(wanted);
        for batch in 0..(wanted * MAX_TRIES_PER_KEY).div_ceil(KEYS_PER_REQUEST) {
            let first = batch * KEYS_PER_REQUEST;
            let names: Vec<String> = (first..first + KEYS_PER_REQUEST).map(key).collect();
            let checks: Vec<String> = names.iter().map(|key| check_body(policy, key)).collect();
            let body = format!(r#"{{"checks":[{}]}}"#, checks.join(","));
            let request = http_request("POST", "/v1/checks", &body);
            let (head, body) = whole_answer(entry, &request).await?;
            let response: BatchResponse = serde_json::from_slice(&body)
                .with_context(|| String::from_utf8_lossy(&head).into_owned())?;
            let owned = names.into_iter().zip(&response.results);
            let owned =
                owned.filter(|(_, response)| response.limits.iter().all(|it| it.node == owner.id));
            keys.extend(owned.map(|(key, _)| key).take(wanted - keys.len()));
            if keys.len() == wanted {
                return Ok(keys);
            }
        }
        anyhow::bail!("node {} owns next to no keys", owner.id)
    }
}

impl Node {
    pub(crate) fn http(&self) -> anyhow::Result<SocketAddr> {
        let address = self.http.trim_prefix("http://");
        address
            .parse()
            .with_context(|| format!("node {} listens at {address:?}", self.id))
    }
}

/// The relevant part of a response to `POST /v1/checks`.
#[derive(Debug, Deserialize)]
struct BatchResponse {
    results: Vec<CheckResult>,
}

#[derive(Debug, Deserialize)]
struct CheckResult {
    limits: Vec<LimitResult>,
}

#[derive(Debug, Deserialize)]
struct LimitResult {
    node: String,
}

pub(crate) fn key(number: usize) -> String {
    format!("k{number:06}")
}

fn check_body(policy: &str, key: &str) -> String {
    format!(r#"{{"policy":"{policy}","attributes":{{"key":"{key}"}}}}"#)
}

/// A check of a key over HTTP.
pub(crate) fn http_check(key: &str) -> bytes::Bytes {
    http_request("POST", "/v1/check", &check_body(POLICY, key))
}

/// A check of a key over QUIC: the body of its frame.
pub(crate) fn quic_check(policy: &str, key: &str) -> anyhow::Result<Vec<u8>> {
    let check = Check {
        subject: Subject::Policy {
            name: policy.into(),
            attributes: Pairs::from_iter([("key", key)]),
        },
        cost: 1,
        peek: false,
    };
    let mut body = Vec::new();
    tollgate_wire::client::put_check(&mut body, &check)?;
    Ok(body)
}

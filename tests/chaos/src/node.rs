//! A blocking client for one node's HTTP API.

use std::{collections::BTreeMap, time::Duration};

use serde_json::Value;
use tokio::runtime::Runtime;
use tollgate::http_client::{Call, CallError, Connection};

/// A paused node never responds.
const PATIENCE: Duration = Duration::from_secs(1);

/// A connection to a node.
#[derive(Debug)]
pub(crate) struct NodeClient {
    url: String,
    runtime: Runtime,
    connection: Connection,
    token: String,
}

/// The cluster as a node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) placement: String,
    /// The boot of each active member.
    pub(crate) active: BTreeMap<String, u64>,
    /// Whether a handoff is running.
    pub(crate) is_moving: bool,
}

impl NodeClient {
    pub(crate) fn new(port: u16, token: &str) -> Self {
        Self::at(url(port), token)
    }

    /// A client for a node or service at any URL.
    pub(crate) fn at(url: String, token: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        Self {
            runtime: runtime.unwrap(),
            connection: Connection::new(url.parse().unwrap()),
            url,
            token: token.to_owned(),
        }
    }

    /// The body of a GET response, or `None` unless its status is 200.
    pub(crate) fn text(&mut self, path: &str) -> Option<String> {
        let call = Call::read(path).with_token(Some(&self.token));
        let connection = &mut self.connection;
        let answer = self
            .runtime
            .block_on(async { tokio::time::timeout(PATIENCE, connection.call(call)).await });
        let Ok(Ok(answer)) = answer else {
            self.connection = Connection::new(self.url.parse().unwrap());
            return None;
        };
        let text = || String::from_utf8_lossy(&answer.body).into_owned();
        answer.status.is_success().then(text)
    }

    pub(crate) fn status(&mut self, call: Call<'_>) -> Result<u16, CallError> {
        let answer = self.runtime.block_on(self.connection.call(call))?;
        Ok(answer.status.as_u16())
    }

    /// The body of a 200 response as JSON; null if it is not valid JSON.
    pub(crate) fn get(&mut self, path: &str) -> Option<Value> {
        let text = self.text(path)?;
        Some(serde_json::from_str(&text).unwrap_or(Value::Null))
    }

    /// The cluster as the node sees it; `None` if it does not respond.
    pub(crate) fn cluster(&mut self) -> Option<Seen> {
        let told = self.get("/v1/cluster")?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let members = told["members"].as_array()?.iter();
        let active = members.filter(|it| it["phase"] == "active");
        let boot = |it: &Value| u64::from_str_radix(it["boot"].as_str()?, 16).ok();
        let motion = &told["motion"];
        Some(Seen {
            placement: text(&told["placement"]),
            active: active
                .map(|it| (text(&it["id"]), boot(it).unwrap()))
                .collect(),
            is_moving: motion["slots_in"] != 0
                || motion["slots_out"] != 0
                || motion["warm"] != true,
        })
    }
}

pub(crate) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

//! `tollgate top`: a live view of the members, their check rates and the hottest keys.
//!
//! Gets the member list from one node, then polls every member for its traffic and sums it. A member whose
//! HTTP address leads to another node, such as a sidecar on another machine's loopback, is listed as
//! unreachable.

mod frame;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write as _},
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use tokio::{task::JoinSet, time::timeout};

use self::frame::Frame;
use super::{
    Exit, Failure,
    api_bodies::ClusterResponse,
    operator::{describe_error, read_token},
};
use crate::{
    arguments::TopArguments,
    http_client::{Call, Connection, NodeUrl},
};

/// The timeout of one request, so that a stalled node does not freeze the display.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// ANSI escapes: move to the top left, erase the rest of the line, and erase the rest of the screen.
const CURSOR_HOME: &str = "\x1b[H";
const ERASE_LINE_END: &str = "\x1b[K\n";
const ERASE_BELOW: &str = "\x1b[J";

/// The response to `GET /v1/traffic`.
#[derive(Clone, Debug, Deserialize)]
struct TrafficResponse {
    #[serde(rename = "self")]
    this: String,
    limits: Vec<LimitTotals>,
    counted_ms: u64,
    hottest: Vec<HotKey>,
}

/// One limit's decisions since its node started.
#[derive(Clone, Debug, Deserialize)]
struct LimitTotals {
    policy: String,
    name: String,
    admitted: u64,
    refused: u64,
    by_fallback: u64,
}

/// The recent checks of one key on one node.
#[derive(Clone, Debug, Deserialize)]
struct HotKey {
    limit: String,
    key: String,
    checks: u64,
    refused: u64,
}

/// The traffic of all members at one time.
#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    traffic: BTreeMap<String, TrafficResponse>,
    /// The members that did not respond.
    unreachable: Vec<String>,
}

pub(super) async fn run(arguments: TopArguments) -> Result<Exit, Failure> {
    let token = read_token(arguments.token_file.as_deref())?;
    let token = token.as_deref();
    let mut first = Connection::new(arguments.to);
    let mut members = BTreeMap::new();
    let mut before: Option<Sample> = None;
    let is_terminal = io::stdout().is_terminal();
    let mut ticks = tokio::time::interval(arguments.interval);
    let mut shown = 0_u32;
    while arguments.count.is_none_or(|count| shown < count) {
        ticks.tick().await;
        let cluster: ClusterResponse = match fetch(&mut first, "/v1/cluster", token).await {
            Ok(cluster) => cluster,
            // A node that has responded before may come back. Otherwise the URL is probably wrong.
            Err(error) if before.is_some() => {
                show(is_terminal, &format!("{error}; retrying"))?;
                continue;
            }
            Err(error) => return Err(Failure::Runtime(error)),
        };
        let sample = poll_members(&cluster, &mut members, token).await;
        let frame = Frame::new(&cluster, before.as_ref(), &sample);
        show(is_terminal, &frame.to_string())?;
        before = Some(sample);
        shown = shown.saturating_add(1);
    }
    Ok(Exit::Done)
}

/// Overwrites the previous frame on a terminal, and otherwise appends the frame.
fn show(is_terminal: bool, text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if is_terminal {
        out.write_all(CURSOR_HOME.as_bytes())?;
        for line in text.lines() {
            write!(out, "{line}{ERASE_LINE_END}")?;
        }
        out.write_all(ERASE_BELOW.as_bytes())?;
    } else {
        writeln!(out, "{text}\n")?;
    }
    out.flush()
}

/// Polls all members concurrently.
async fn poll_members(
    cluster: &ClusterResponse,
    connections: &mut BTreeMap<String, Connection>,
    token: Option<&str>,
) -> Sample {
    let mut requests = JoinSet::new();
    let mut unreachable = Vec::new();
    for member in &cluster.members {
        let url = format!("http://{}", member.api).parse::<NodeUrl>();
        let known = connections.remove(&member.id);
        let Some(mut connection) = known.or_else(|| url.ok().map(Connection::new)) else {
            unreachable.push(member.id.clone());
            continue;
        };
        let (id, token) = (member.id.clone(), token.map(str::to_owned));
        requests.spawn(async move {
            let response = fetch(&mut connection, "/v1/traffic", token.as_deref()).await;
            (id, connection, response)
        });
    }
    connections.clear();
    let mut traffic = BTreeMap::new();
    while let Some(Ok((id, connection, response))) = requests.join_next().await {
        match response {
            Ok(response) if TrafficResponse::is_from(&response, &id) => {
                traffic.insert(id.clone(), response);
                connections.insert(id, connection);
            }
            Ok(_) | Err(_) => unreachable.push(id),
        }
    }
    unreachable.sort();
    Sample {
        at: now(),
        traffic,
        unreachable,
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "rates are measured on the viewer's clock"
)]
fn now() -> Instant {
    Instant::now()
}

impl TrafficResponse {
    /// Whether `member` sent this, rather than another node at the same address.
    fn is_from(&self, member: &str) -> bool {
        self.this == member
    }
}

/// Fetches and parses one resource. The error is a message for the user.
async fn fetch<T: DeserializeOwned>(
    node: &mut Connection,
    path: &str,
    token: Option<&str>,
) -> Result<T, String> {
    let call = Call::read(path).with_token(token);
    let response = timeout(REQUEST_TIMEOUT, node.call(call)).await;
    let response = response.map_err(|_elapsed| "the node did not respond".to_owned())?;
    let response = response.map_err(|error| error.to_string())?;
    if !response.status.is_success() {
        return Err(describe_error(&response));
    }
    let parsed = serde_json::from_slice(&response.body);
    parsed.map_err(|error| format!("invalid response from the node: {error}"))
}

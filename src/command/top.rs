//! `tollgate top`: members, checks a second and the hottest keys, live.
//!
//! Asks one node for the members and each member for its traffic, and adds that up. A member whose address leads
//! somewhere else, as that of a sidecar on another machine's loopback does, is named and left out.

mod frame;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write as _},
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use tokio::{task::JoinSet, time::timeout};

use self::frame::Picture;
use super::{Exit, Failure, api_bodies::ClusterAnswer, files};
use crate::{
    arguments::TopArguments,
    http_client::{Call, Connection, NodeUrl},
};

/// How long a node may take to tell: one that stands still does not hold the picture up for longer.
const PATIENCE: Duration = Duration::from_secs(1);
/// To the corner; what is written over ends at each line's end, and below the last one.
const HOME: &str = "\x1b[H";
const TO_LINE_END: &str = "\x1b[K\n";
const TO_END: &str = "\x1b[J";

/// `GET /v1/traffic`.
#[derive(Clone, Debug, Deserialize)]
struct TrafficAnswer {
    #[serde(rename = "self")]
    this: String,
    limits: Vec<LimitTotals>,
    counted_ms: u64,
    hottest: Vec<KeyAnswer>,
}

/// What one limit has said since its node started.
#[derive(Clone, Debug, Deserialize)]
struct LimitTotals {
    policy: String,
    name: String,
    admitted: u64,
    refused: u64,
    by_fallback: u64,
}

/// How often one node was asked for a key.
#[derive(Clone, Debug, Deserialize)]
struct KeyAnswer {
    limit: String,
    key: String,
    checks: u64,
    refused: u64,
}

/// What the members told at one time.
#[derive(Clone, Debug)]
struct Round {
    at: Instant,
    traffic: BTreeMap<String, TrafficAnswer>,
    /// Members that did not tell.
    silent: Vec<String>,
}

pub(super) async fn run(arguments: TopArguments) -> Result<Exit, Failure> {
    let token = arguments
        .token_file
        .as_deref()
        .map(files::read)
        .transpose()?;
    let token = token.as_deref().map(str::trim);
    let mut first = Connection::new(arguments.to);
    let mut members = BTreeMap::new();
    let mut before: Option<Round> = None;
    let is_live = io::stdout().is_terminal();
    let mut ticks = tokio::time::interval(arguments.interval);
    let mut shown = 0_u32;
    while arguments.count.is_none_or(|count| shown < count) {
        ticks.tick().await;
        let cluster: ClusterAnswer = match ask(&mut first, "/v1/cluster", token).await {
            Ok(cluster) => cluster,
            // A node that is gone for a while comes back; one that never answered is named wrongly.
            Err(error) if before.is_some() => {
                show(is_live, &format!("{error}; retrying"))?;
                continue;
            }
            Err(error) => return Err(Failure::Runtime(error)),
        };
        let round = ask_all(&cluster, &mut members, token).await;
        let picture = Picture::new(&cluster, before.as_ref(), &round);
        show(is_live, &picture.to_string())?;
        before = Some(round);
        shown = shown.saturating_add(1);
    }
    Ok(Exit::Done)
}

/// Puts a picture in the place of the last one, or below it where there is no terminal.
fn show(is_live: bool, text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if is_live {
        out.write_all(HOME.as_bytes())?;
        for line in text.lines() {
            write!(out, "{line}{TO_LINE_END}")?;
        }
        out.write_all(TO_END.as_bytes())?;
    } else {
        writeln!(out, "{text}\n")?;
    }
    out.flush()
}

/// Asks every member for its traffic, all at once.
async fn ask_all(
    cluster: &ClusterAnswer,
    connections: &mut BTreeMap<String, Connection>,
    token: Option<&str>,
) -> Round {
    let mut asked = JoinSet::new();
    let mut silent = Vec::new();
    for member in &cluster.members {
        let url = format!("http://{}", member.api).parse::<NodeUrl>();
        let known = connections.remove(&member.id);
        let Some(mut connection) = known.or_else(|| url.ok().map(Connection::new)) else {
            silent.push(member.id.clone());
            continue;
        };
        let (id, token) = (member.id.clone(), token.map(str::to_owned));
        asked.spawn(async move {
            let told = ask(&mut connection, "/v1/traffic", token.as_deref()).await;
            (id, connection, told)
        });
    }
    connections.clear();
    let mut traffic = BTreeMap::new();
    while let Some(Ok((id, connection, told))) = asked.join_next().await {
        match told {
            Ok(told) if TrafficAnswer::is_of(&told, &id) => {
                traffic.insert(id.clone(), told);
                connections.insert(id, connection);
            }
            Ok(_) | Err(_) => silent.push(id),
        }
    }
    silent.sort();
    Round {
        at: now(),
        traffic,
        silent,
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the rates of a picture are over the time of whoever looks at it"
)]
fn now() -> Instant {
    Instant::now()
}

impl TrafficAnswer {
    /// Whether that member told it, and not another one that has its address here.
    fn is_of(&self, member: &str) -> bool {
        self.this == member
    }
}

/// Asks one node; why it did not tell, in one line.
async fn ask<T: DeserializeOwned>(
    node: &mut Connection,
    path: &str,
    token: Option<&str>,
) -> Result<T, String> {
    let call = Call::read(path).with_token(token);
    let answer = timeout(PATIENCE, node.call(call)).await;
    let answer = answer.map_err(|_elapsed| "the node did not respond".to_owned())?;
    let answer = answer.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&answer.body);
    if !answer.status.is_success() {
        return Err(format!("{}: {}", answer.status, text.trim()));
    }
    let understood = serde_json::from_slice(&answer.body);
    understood.map_err(|error| format!("invalid response from the node: {error}"))
}

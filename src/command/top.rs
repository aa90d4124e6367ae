//! `tollgate top`: a live view of the members, their check rates and the hottest keys.
//!
//! It calls only one node, which gathers the traffic of the others.

mod frame;

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use http::StatusCode;
use serde::de::DeserializeOwned;
use tokio::time::{MissedTickBehavior, timeout};

use self::frame::{Frame, Traffic};
use super::{
    Exit, Failure,
    api_bodies::ClusterResponse,
    operator::{describe_error, read_token},
};
use crate::{
    arguments::TopArguments,
    http_client::{Call, Connection},
};

/// The timeout of one request. A node waits at most 4 s for the other members.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// ANSI escapes: move to the top left, erase the rest of the line, and erase the rest of the screen.
const CURSOR_HOME: &str = "\x1b[H";
const ERASE_LINE_END: &str = "\x1b[K\n";
const ERASE_BELOW: &str = "\x1b[J";

pub(super) async fn run(arguments: TopArguments) -> Result<Exit, Failure> {
    let token = read_token(arguments.token_file.as_deref())?;
    let mut node = Connection::new(arguments.to);
    let is_terminal = io::stdout().is_terminal();
    let mut ticks = tokio::time::interval(arguments.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut shown = 0_u32;
    while arguments.count.is_none_or(|count| shown < count) {
        ticks.tick().await;
        match poll(&mut node, token.as_deref()).await {
            Ok(frame) => {
                show(is_terminal, &frame.to_string())?;
                shown = shown.saturating_add(1);
            }
            // A node that has responded before may come back. Otherwise the URL is probably wrong.
            Err(error) if shown > 0 => show(is_terminal, &format!("{error}; retrying"))?,
            Err(error) => return Err(Failure::Runtime(error)),
        }
    }
    Ok(Exit::Done)
}

async fn poll(node: &mut Connection, token: Option<&str>) -> Result<Frame, String> {
    let cluster: ClusterResponse = fetch(node, "/v1/cluster", token).await?;
    let traffic: Traffic = fetch(node, "/v1/cluster/traffic", token).await?;
    Ok(Frame::new(&cluster, &traffic))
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
    if response.status == StatusCode::NOT_FOUND {
        return Err(format!(
            "{path} is not found; --to must name a node of release 0.3.0 or later"
        ));
    }
    if !response.status.is_success() {
        return Err(describe_error(&response));
    }
    let parsed = serde_json::from_slice(&response.body);
    parsed.map_err(|error| format!("invalid response from the node: {error}"))
}

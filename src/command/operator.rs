//! `tollgate keys`, `tollgate members` and `tollgate switch`: the operator endpoints, as commands.

use std::path::Path;

use http::{Method, StatusCode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tollgate_limit::DEFAULT_POLICY;
use tollgate_logs::format::Table;

use super::{Exit, Failure, files};
use crate::{
    arguments::{
        KeyArguments, KeysCommand, MembersCommand, OperatorTarget, SwitchArguments, SwitchName,
        SwitchState,
    },
    http_client::{Answer, Call, Connection},
    output,
};

/// The most characters of an unexpected response that an error quotes.
const MAX_QUOTED: usize = 200;

/// The fields of `GET /v1/keys` in the table, in order.
const KEY_FIELDS: [&str; 14] = [
    "name",
    "algorithm",
    "limit",
    "window_ms",
    "used",
    "remaining",
    "allowed",
    "reason",
    "retry_after_ms",
    "reset_after_ms",
    "shadow",
    "degraded",
    "owner",
    "standby",
];

#[derive(Deserialize, Serialize)]
struct Switches {
    kill: bool,
    shadow: bool,
}

#[derive(Deserialize)]
struct Cluster {
    switches: Switches,
}

pub(super) async fn keys(command: KeysCommand) -> Result<Exit, Failure> {
    match command {
        KeysCommand::Show { key, json } => {
            let counter = parse(&send(&key.target, Call::read(&key_path(&key)?)).await?)?;
            if json {
                output::json(&counter)?;
            } else {
                output::line(key_table(&counter))?;
            }
        }
        KeysCommand::Reset(key) => {
            let path = key_path(&key)?;
            let before = send(&key.target, Call::read(&path)).await;
            let before = before.and_then(|response| parse::<Value>(&response));
            let call = Call {
                method: Method::DELETE,
                ..Call::read(&path)
            };
            send(&key.target, call).await?;
            output::line("reset")?;
            if before.is_ok_and(|counter| counter["used"] == 0 && counter["reason"] != "banned") {
                output::note("warning: this key had no usage and no ban; check its attributes");
            }
        }
    }
    Ok(Exit::Done)
}

pub(super) async fn members(command: MembersCommand) -> Result<Exit, Failure> {
    let MembersCommand::Forget { id, target } = command;
    let path = format!("/v1/members/{id}");
    let call = Call {
        method: Method::DELETE,
        ..Call::read(&path)
    };
    send(&target, call).await?;
    output::line(format_args!("forgot {id}"))?;
    Ok(Exit::Done)
}

pub(super) async fn switch(arguments: SwitchArguments) -> Result<Exit, Failure> {
    let target = &arguments.target;
    let switches = match arguments.switch.zip(arguments.state) {
        Some((switch, state)) => {
            let path = match switch {
                SwitchName::Kill => "/v1/switches/kill",
                SwitchName::Shadow => "/v1/switches/shadow",
            };
            let body = json!({"on": state == SwitchState::On}).to_string();
            let call = Call {
                method: Method::PUT,
                ..Call::post(path, body.into())
            };
            parse(&send(target, call).await?)?
        }
        None => parse::<Cluster>(&send(target, Call::read("/v1/cluster")).await?)?.switches,
    };
    if arguments.json {
        output::json(&switches)?;
    } else {
        let [kill, shadow] =
            [switches.kill, switches.shadow].map(|on| if on { "on" } else { "off" });
        output::line(format_args!("kill: {kill}\nshadow: {shadow}"))?;
    }
    Ok(Exit::Done)
}

fn key_path(key: &KeyArguments) -> Result<String, Failure> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let prefix = if let Some(domain) = &key.domain {
        query.append_pair("domain", domain);
        "entry"
    } else {
        let (policy, limit) = split_limit(&key.policy, key.limit.as_deref().unwrap_or_default())?;
        query.append_pair("policy", policy);
        query.append_pair("limit", limit);
        "attr"
    };
    for (name, value) in &key.attributes {
        query.append_pair(&format!("{prefix}.{name}"), value);
    }
    Ok(format!("/v1/keys?{}", query.finish()))
}

/// The policy and limit that `--policy` and `--limit` name. The latter may be `POLICY/LIMIT`, as reports print it.
fn split_limit<'a>(policy: &'a str, limit: &'a str) -> Result<(&'a str, &'a str), Failure> {
    match limit.split_once('/') {
        None => Ok((policy, limit)),
        Some(names @ (named, _)) if policy == named || policy == DEFAULT_POLICY => Ok(names),
        Some(_) => Err(Failure::Usage(format!(
            "--limit {limit:?} is not in --policy {policy:?}; leave out --policy"
        ))),
    }
}

fn key_table(counter: &Value) -> Table {
    let mut table = Table::default();
    for field in KEY_FIELDS {
        let value = &counter[field];
        if !value.is_null() {
            let text = value.as_str().map_or_else(|| value.to_string(), printable);
            table.row([field, &text]);
        }
    }
    table
}

/// Makes one call. A 4xx response is a usage error, and any other failure a runtime error.
pub(super) async fn send(target: &OperatorTarget, call: Call<'_>) -> Result<Answer, Failure> {
    let token = read_token(target.token_file.as_deref())?;
    let response = Connection::new(target.to.clone())
        .call(call.with_token(token.as_deref()))
        .await
        .map_err(|error| Failure::Runtime(error.to_string()))?;
    let status = response.status;
    if status.is_success() {
        return Ok(response);
    }
    let message = describe_error(&response);
    Err(if status.is_client_error() {
        Failure::Usage(message)
    } else {
        Failure::Runtime(message)
    })
}

/// Reads the token of `--token-file`.
pub(super) fn read_token(file: Option<&Path>) -> Result<Option<String>, Failure> {
    let text = file.map(files::read).transpose()?;
    Ok(text.map(|text| text.trim_start_matches('\u{feff}').trim().to_owned()))
}

/// Describes an error response in one line. A body that is not a problem, such as a proxy's page, is shortened.
pub(super) fn describe_error(response: &Answer) -> String {
    let problem: Value = parse(response).unwrap_or_default();
    let body = String::from_utf8_lossy(&response.body);
    let start = body.trim().lines().next().unwrap_or("no details");
    let start: String = start.chars().take(MAX_QUOTED).collect();
    let detail = printable(problem["detail"].as_str().unwrap_or(&start));
    let advice = match response.status {
        StatusCode::UNAUTHORIZED => "; pass the token with --token-file",
        _ => "",
    };
    format!("{}: {detail}{advice}", response.status)
}

pub(super) fn parse<T: DeserializeOwned>(response: &Answer) -> Result<T, Failure> {
    serde_json::from_slice(&response.body)
        .map_err(|error| Failure::Runtime(format!("invalid response from the node: {error}")))
}

pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

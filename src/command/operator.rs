//! `tollgate keys`, `tollgate members` and `tollgate switch`: the operator endpoints, as commands.

use http::Method;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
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
            let counter = parse(&send(&key.target, Call::read(&key_path(&key))).await?)?;
            if json {
                output::json(&counter)?;
            } else {
                output::line(key_table(&counter))?;
            }
        }
        KeysCommand::Reset(key) => {
            let path = key_path(&key);
            let call = Call {
                method: Method::DELETE,
                ..Call::read(&path)
            };
            send(&key.target, call).await?;
            output::line("reset")?;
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

fn key_path(key: &KeyArguments) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let prefix = if let Some(domain) = &key.domain {
        query.append_pair("domain", domain);
        "entry"
    } else {
        query.append_pair("policy", &key.policy);
        query.append_pair("limit", key.limit.as_deref().unwrap_or_default());
        "attr"
    };
    for (name, value) in &key.attributes {
        query.append_pair(&format!("{prefix}.{name}"), value);
    }
    format!("/v1/keys?{}", query.finish())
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
async fn send(target: &OperatorTarget, call: Call<'_>) -> Result<Answer, Failure> {
    let token = target.token_file.as_deref().map(files::read).transpose()?;
    let token = token
        .as_deref()
        .map(|text| text.trim_start_matches('\u{feff}').trim());
    let response = Connection::new(target.to.clone())
        .call(call.with_token(token))
        .await
        .map_err(|error| Failure::Runtime(error.to_string()))?;
    let status = response.status;
    if status.is_success() {
        return Ok(response);
    }
    let problem: Value = parse(&response).unwrap_or_default();
    let detail = printable(problem["detail"].as_str().unwrap_or("no details"));
    let message = format!("{status}: {detail}");
    Err(match status.as_u16() {
        401 => Failure::Usage(format!("{message}; pass the token with --token-file")),
        400..500 => Failure::Usage(message),
        _ => Failure::Runtime(message),
    })
}

fn parse<T: DeserializeOwned>(response: &Answer) -> Result<T, Failure> {
    serde_json::from_slice(&response.body)
        .map_err(|error| Failure::Runtime(format!("invalid response from the node: {error}")))
}

pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

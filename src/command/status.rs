//! `tollgate status` and `tollgate health`: one node's view of the cluster, and its readiness.

mod expectation;

use std::{iter, time::Duration};

use http::StatusCode;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};
use tollgate_api::{
    ClusterWarnings,
    body::{ClusterBody, MemberBody, PersistenceBody},
};
use tollgate_logs::format::Table;

use self::expectation::Expectation;
use super::{
    Exit, Failure,
    api_bodies::{advice_lines, handoff_lines, pause_lines, warning_lines},
    operator::{Target, describe_error, invalid_response, replace_unprintable},
    policies::running_limits,
};
use crate::{
    arguments::{HealthArguments, StatusArguments},
    http_client::{Call, Connection},
    output,
};

/// The pause between the attempts of `--wait` and of `tollgate wait`. Each one queries every member.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(arguments: StatusArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let token = target.token()?;
    let expected = arguments
        .expect
        .as_deref()
        .map(Expectation::load)
        .transpose()?;
    let mut node = target.connect();
    let holds =
        |it: &Status| it.differences.is_empty() && (!arguments.strict || it.warnings.is_empty());
    let mut deadline = std::pin::pin!(sleep(arguments.wait.unwrap_or_default()));
    let mut is_last = arguments.wait.is_none();
    let status = loop {
        let status = Status::fetch(&mut node, token.as_deref(), expected.as_ref()).await;
        if is_last || status.as_ref().is_ok_and(holds) {
            break status.map_err(Failure::Runtime)?;
        }
        is_last = timeout(RETRY_INTERVAL, &mut deadline).await.is_ok();
    };
    match arguments.json {
        true => output::line(with_warnings(&status.json, &status.list))?,
        false => print(&status, arguments.wide)?,
    }
    if let Some(path) = arguments.expect.as_ref().map(|it| it.display()) {
        output::note(match status.differences.is_empty() {
            true => format!("\nevery member runs the policies of {path}"),
            false => format!("\nthe cluster does not match {path}:"),
        });
        for difference in &status.differences {
            output::note(format_args!("  {}", replace_unprintable(difference)));
        }
    }
    Ok(match holds(&status) {
        true => Exit::Done,
        false => Exit::Refused,
    })
}

/// The cluster at one moment.
struct Status {
    json: String,
    cluster: ClusterBody,
    list: ClusterWarnings,
    warnings: Vec<String>,
    /// Empty without `--expect`.
    differences: Vec<String>,
}

impl Status {
    /// The error is a message for the user.
    async fn fetch(
        node: &mut Connection,
        token: Option<&str>,
        expected: Option<&Expectation>,
    ) -> Result<Self, String> {
        let call = Call::read("/v1/cluster").with_token(token);
        let response = node.call(call).await.map_err(|error| error.to_string())?;
        if !response.status.is_success() {
            return Err(describe_error(&response));
        }
        let mut cluster: ClusterBody =
            serde_json::from_slice(&response.body).map_err(invalid_response)?;
        sort_members(&mut cluster.members);
        let list: ClusterWarnings = fetch_warnings(node, token).await?;
        let mut running = None;
        if expected.is_some() {
            let response = node
                .call(Call::read("/v1/policies").with_token(token))
                .await;
            running = response.ok().and_then(|it| running_limits(it).ok());
        }
        Ok(Self {
            json: String::from_utf8_lossy(&response.body).trim().to_owned(),
            warnings: warning_lines(&list),
            differences: expected.map_or_else(Vec::new, |it| {
                it.differences(&cluster, &list, running.as_deref())
            }),
            cluster,
            list,
        })
    }
}

/// Sorts by id, with a final number compared by value: n2 comes before n10.
pub(super) fn sort_members(members: &mut [MemberBody]) {
    members.sort_by_cached_key(|MemberBody { id, .. }| {
        let stem = id.trim_end_matches(|it: char| it.is_ascii_digit());
        (stem.to_owned(), id.len(), id.clone())
    });
}

/// The warnings of all members. The error is a message for the user.
pub(super) async fn fetch_warnings<T: DeserializeOwned>(
    node: &mut Connection,
    token: Option<&str>,
) -> Result<T, String> {
    let call = Call::read("/v1/cluster/warnings").with_token(token);
    let response = node.call(call).await.map_err(|error| error.to_string())?;
    match response.status {
        StatusCode::OK => serde_json::from_slice(&response.body).map_err(invalid_response),
        _ => Err(describe_error(&response)),
    }
}

/// Appends `cluster_warnings`, `pauses` and `advice` to the node's JSON object, whose members keep their order.
fn with_warnings(object: &str, list: &ClusterWarnings) -> String {
    match object.strip_suffix('}') {
        Some(open) => {
            format!(
                "{open},\"cluster_warnings\":{},\"pauses\":{},\"advice\":{}}}",
                serde_json::json!(list.warnings),
                serde_json::json!(list.pauses),
                serde_json::json!(list.advice)
            )
        }
        None => object.to_owned(),
    }
}

fn print(status: &Status, is_wide: bool) -> Result<(), Failure> {
    let Status {
        cluster,
        warnings,
        list,
        ..
    } = status;
    let summary = format!("as {} sees it: {} active", cluster.this, cluster.active());
    output::line(match is_wide {
        true => format!(
            "{summary}, placement {}, policies {}",
            cluster.placement, cluster.policies
        ),
        false => summary,
    })?;
    output::line(members(cluster, is_wide))?;
    if let Some(persistence) = &cluster.persistence {
        output::line(format_args!("\n{}", last_write(persistence)))?;
    }
    for warning in warnings {
        output::line(format_args!("\nwarning: {warning}"))?;
    }
    for line in pause_lines(list)
        .into_iter()
        .chain(handoff_lines(cluster))
        .chain(advice_lines(list))
    {
        output::line(format_args!("\n{line}"))?;
    }
    Ok(())
}

fn last_write(persistence: &PersistenceBody) -> String {
    let Some(millis) = persistence.last_write_age_ms else {
        return "counters not saved yet".to_owned();
    };
    let seconds = Duration::from_millis(millis).as_secs_f64();
    let mebibytes = persistence.disk_bytes.div_ceil(1 << 20);
    format!("counters last saved {seconds:.1} s ago, {mebibytes} MiB on disk")
}

/// The table's columns, and whether each appears only with `--wide`.
const COLUMNS: [(&str, bool); 13] = [
    ("node", false),
    ("phase", false),
    ("reachable", false),
    ("slots", true),
    ("weight", true),
    ("peer", false),
    ("http", false),
    ("placement", true),
    ("policies", true),
    ("lag", true),
    ("rtt", true),
    ("version", false),
    ("zone", false),
];

fn members(cluster: &ClusterBody, is_wide: bool) -> Table {
    let headings = COLUMNS.map(|(heading, _)| heading.to_owned());
    let mut table = Table::default();
    for row in iter::once(headings).chain(cluster.members.iter().map(cells)) {
        let columns = row.into_iter().zip(COLUMNS);
        let shown = columns.filter(|(_, (_, needs_wide))| is_wide || !needs_wide);
        table.row(shown.map(|(cell, _)| cell));
    }
    table
}

fn cells(member: &MemberBody) -> [String; COLUMNS.len()] {
    let or_unknown = |text: Option<&str>| replace_unprintable(text.unwrap_or("unknown"));
    [
        member.id.clone(),
        member.phase.as_str().to_owned(),
        if member.reachable { "yes" } else { "no" }.to_owned(),
        member.slots.to_string(),
        member.weight.to_string(),
        member.peer.to_string(),
        // An embedded node may have no HTTP listener.
        match member.api.port() {
            0 => "-".to_owned(),
            _ => member.api.to_string(),
        },
        or_unknown(member.placement.as_deref()),
        or_unknown(member.policies.as_deref()),
        lag(member.replication_lag_ms),
        member
            .round_trip_ms
            .map_or_else(|| "-".to_owned(), |millis| format!("{millis:.1}ms")),
        or_unknown(member.version.as_deref()),
        replace_unprintable(member.zone.as_deref().unwrap_or("-")),
    ]
}

/// Formats the age of the oldest change that has not been replicated to a member.
fn lag(millis: Option<u64>) -> String {
    millis.map_or_else(|| "-".to_owned(), |millis| format!("{millis}ms"))
}

/// `tollgate health`: reports through the exit code whether a node is ready.
pub(super) async fn health(arguments: HealthArguments) -> Result<Exit, Failure> {
    let mut node = Target::new(&arguments.connection)?.connect();
    let problem = match node.call(Call::read("/readyz")).await {
        Ok(response) if response.status.is_success() => None,
        Ok(response) => {
            let why = String::from_utf8_lossy(&response.body);
            Some(format!("{} {}", response.status, why.trim()))
        }
        Err(error) => Some(error.to_string()),
    };
    match &problem {
        _ if arguments.json => {
            output::json(&serde_json::json!({"ready": problem.is_none(), "reason": problem}))?;
        }
        None => output::line("ready")?,
        Some(problem) => output::note(format_args!("not ready: {problem}")),
    }
    Ok(problem.map_or(Exit::Done, |_| Exit::Refused))
}

#[cfg(test)]
mod tests {
    use crate::command::api_bodies::tests::cluster;

    #[test]
    fn members_are_sorted_by_their_numbers() {
        let mut members = cluster(&["h10", "h2", "h1"], 1).members;
        super::sort_members(&mut members);
        let ids = Vec::from_iter(members.iter().map(|it| &it.id));
        assert_eq!(ids, ["h1", "h2", "h10"]);
    }

    #[test]
    fn only_the_wide_table_has_slots_and_fingerprints() {
        let words = |is_wide| {
            let table = super::members(&cluster(&["n2"], 7), is_wide).to_string();
            Vec::from_iter(table.split_whitespace()).join(" ")
        };
        assert_eq!(
            words(false),
            "node phase reachable peer http version zone \
             n2 active yes 127.0.0.1:1 127.0.0.1:2 unknown -"
        );
        assert_eq!(
            words(true),
            "node phase reachable slots weight peer http placement policies lag rtt version zone \
             n2 active yes 7 1 127.0.0.1:1 127.0.0.1:2 p a - - unknown -"
        );
    }
}

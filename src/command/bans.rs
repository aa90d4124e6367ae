//! `tollgate bans`: the cluster's banned keys, each with the command that lifts its ban.

use tollgate_api::{BannedKey, ClusterWarnings, WarningKind};
use tollgate_limit::{Nanos, text::format_time};
use tollgate_logs::format::printable;
use tollgate_wire::peer::health::MAX_LISTED_BANS;

use super::{Exit, Failure, operator::Target};
use crate::{arguments::EventsArguments, output};

pub(super) async fn run(arguments: EventsArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let ClusterWarnings {
        bans,
        shadow_bans,
        warnings,
        ..
    } = target.get("/v1/cluster/warnings").await?;
    if arguments.json {
        output::json(&serde_json::json!({"bans": bans, "shadow_bans": shadow_bans}))?;
    } else {
        if bans.is_empty() && shadow_bans.is_empty() {
            output::note("no ban is known");
        }
        for ban in &bans {
            output::line(describe(ban, "is"))?;
            output::line(printable(&format!("  to lift it: {}", reset_command(ban))))?;
        }
        if !shadow_bans.is_empty() {
            output::line("in shadow mode, and not refused:")?;
        }
        for ban in &shadow_bans {
            output::line(format_args!("  {}", describe(ban, "would be")))?;
        }
    }
    output::note(format_args!(
        "this lists up to {MAX_LISTED_BANS} keys; `tollgate keys show` finds any"
    ));
    for silent in warnings
        .iter()
        .filter(|warning| warning.kind == WarningKind::MemberUnreachable.name())
    {
        output::note(printable(&format!(
            "warning: no bans from {}",
            silent.members.join(", ")
        )));
    }
    Ok(Exit::Done)
}

fn describe(ban: &BannedKey, verb: &str) -> String {
    let key = match ban.key.as_str() {
        "" => "every caller",
        key => key,
    };
    let until = format_time(Nanos::from_millis(ban.until_ms));
    printable(&format!(
        "{key} {verb} banned by {}/{} until {until}",
        ban.policy, ban.limit
    ))
}

/// A visitor may have chosen a value, so it is quoted for the shell.
fn reset_command(ban: &BannedKey) -> String {
    let mut command = format!("tollgate keys reset --limit {}/{}", ban.policy, ban.limit);
    for (name, value) in &ban.attributes {
        command.extend([" ", name, "=", &shlex::try_quote(value).unwrap_or_default()]);
    }
    if ban.attributes.is_empty() && !ban.key.is_empty() {
        command.push_str(" NAME=VALUE...");
    }
    command
}

//! `tollgate events`: the cluster's recent thresholds, bans and changes, oldest first.

use tollgate_api::ClusterEvents;
use tollgate_config::ClientTls;
use tollgate_logs::format::printable;

use super::{Exit, Failure, operator};
use crate::{arguments::EventsArguments, http_client::Call, output};

pub(super) async fn run(arguments: EventsArguments, tls: &ClientTls) -> Result<Exit, Failure> {
    let response = operator::send(&arguments.target, Call::read("/v1/cluster/events"), tls).await?;
    let list: ClusterEvents = operator::parse(&response)?;
    if arguments.json {
        output::json(&list)?;
    } else if list.events.is_empty() {
        output::note("no recent events");
    } else {
        for event in list.events.iter().rev() {
            let kind = event.kind.trim_start_matches("tollgate.");
            let line = format!(
                "{}  {}  {kind:9}  {}",
                event.time, event.node, event.summary
            );
            output::line(printable(&line))?;
        }
    }
    for (node, reason) in &list.missing {
        output::note(printable(&format!(
            "warning: no events from {node}: {reason}"
        )));
    }
    Ok(Exit::Done)
}

//! `tollgate events`: the cluster's recent thresholds, bans and changes, oldest first.

use tollgate_api::ClusterEvents;
use tollgate_logs::format::printable;

use super::{Exit, Failure, operator::Target};
use crate::{arguments::EventsArguments, output};

const SHORTEST_FULL_LIST: usize = 100;

pub(super) async fn run(arguments: EventsArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let list: ClusterEvents = target.get("/v1/cluster/events").await?;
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
    if list.events.len() >= SHORTEST_FULL_LIST {
        output::note("this lists up to 1,000 changes, and up to 100 events of each other type");
    }
    for (node, reason) in &list.missing {
        output::note(printable(&format!(
            "warning: no events from {node}: {reason}"
        )));
    }
    Ok(Exit::Done)
}

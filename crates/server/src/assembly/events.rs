//! Opens the destinations of `[events]` and the saved history, and starts their writer.

use std::{io, sync::Arc};

use tollgate_config::NodeSettings;
pub(super) use tollgate_events::Writer;
use tollgate_events::{Events, HistoryLog, Process, usage::reporter::Reporter};
use tollgate_node::{Clock as _, History, Node, TokioClock};

use crate::{StartError, service::Service};

#[derive(Debug)]
pub(super) struct Sinks {
    events: tollgate_events::Sinks,
    history: Option<HistoryLog>,
}

/// Also restores `history`.
pub(super) fn open(
    file: &NodeSettings,
    history: &Arc<History>,
) -> Result<Option<Sinks>, StartError> {
    let Some(data_dir) = &file.data_dir else {
        return Ok(None);
    };
    let events = tollgate_events::Sinks::open(&file.events, data_dir);
    let events = events.map_err(StartError::system)?;
    let unix_ms = TokioClock::system_unix_seconds() * 1000;
    let log = match history.is_on() && file.persistence.is_some() {
        true => HistoryLog::open(data_dir, Arc::clone(history), unix_ms).map(Some),
        false => HistoryLog::delete(data_dir).map(|()| None),
    };
    let history = log.map_err(StartError::system)?;
    Ok(Some(Sinks { events, history }))
}

pub(super) fn check(file: &NodeSettings) -> Result<(), StartError> {
    let Some(data_dir) = &file.data_dir else {
        return Ok(());
    };
    tollgate_events::Sinks::check(&file.events, data_dir).map_err(StartError::system)?;
    HistoryLog::check(data_dir).map_err(StartError::system)
}

pub(super) fn start(sinks: Sinks, node: &Node, service: &Service) -> io::Result<Writer> {
    let clock = node.clock();
    let process = Process {
        cluster: node.config().cluster.to_string(),
        node: node.config().node.to_string(),
        boot: node.view().identity.boot.0,
        started: clock.unix_millis(node.now()),
    };
    let (outboxes, history) = (sinks.events.outboxes(), Arc::clone(node.history()));
    let events = Arc::new(Events::new(process, clock.clone(), outboxes, history));
    let cpu_limit = Arc::clone(&service.cpu_limit);
    let millicores = Box::new(move || cpu_limit.millicores());
    let (source, max_bytes) = (
        sinks.events.usage_source(&events),
        node.config().max_memory_bytes,
    );
    let reporter = Reporter::new(source, max_bytes, clock.clone(), millicores);
    service.enable_events(&events, Box::new(move |poll| reporter.respond(poll)));
    Writer::start(events, sinks.events, sinks.history, node.essential_tasks())
}

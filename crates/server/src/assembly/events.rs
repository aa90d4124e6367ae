//! Opens the destinations of `[events]`, and starts their writer.

use std::{io, sync::Arc};

use tollgate_config::NodeSettings;
use tollgate_events::{Events, Process};
pub(super) use tollgate_events::{Sinks, Writer};
use tollgate_node::{Clock as _, Node};

use crate::{StartError, service::Service};

pub(super) fn open(file: &NodeSettings) -> Result<Option<Sinks>, StartError> {
    let sinks = file
        .data_dir
        .as_ref()
        .map(|directory| Sinks::open(&file.events, directory));
    sinks.transpose().map_err(StartError::system)
}

pub(super) fn check(file: &NodeSettings) -> Result<(), StartError> {
    let checked = file
        .data_dir
        .as_ref()
        .map(|directory| Sinks::check(&file.events, directory));
    checked.unwrap_or(Ok(())).map_err(StartError::system)
}

pub(super) fn start(sinks: Sinks, node: &Node, service: &Service) -> io::Result<Writer> {
    let process = Process {
        cluster: node.config().cluster.to_string(),
        node: node.config().node.to_string(),
        boot: node.view().identity.boot.0,
        started: node.clock().unix_millis(node.now()),
    };
    let events = Events::new(process, node.clock().clone(), sinks.outboxes());
    let events = Arc::new(events);
    service.enable_events(&events);
    Writer::start(events, sinks, node.essential_tasks())
}

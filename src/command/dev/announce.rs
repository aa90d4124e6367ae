//! Telling of a cluster that runs.

use serde::Serialize;

use super::{children::Children, envoy_config, layout::Layout};
use crate::{
    command::Failure,
    output::{self, Table},
};

/// What `--json` prints.
#[derive(Debug, Serialize)]
struct Announcement<'a> {
    dir: String,
    nodes: Vec<AnnouncedNode<'a>>,
}

#[derive(Debug, Serialize)]
struct AnnouncedNode<'a> {
    id: &'a str,
    pid: u32,
    http: String,
    quic: String,
    grpc: String,
    redis: String,
    config: String,
    log: String,
}

/// Prints addresses, process ids and a first check to try.
pub(super) fn announce(layout: &Layout, children: &Children, json: bool) -> Result<(), Failure> {
    let nodes = layout.nodes.iter().zip(children.process_ids());
    let nodes = nodes.map(|(node, process_id)| AnnouncedNode {
        id: &node.id,
        pid: *process_id,
        http: format!("http://{}", node.ports.http),
        quic: node.ports.quic.to_string(),
        grpc: node.ports.grpc.to_string(),
        redis: node.ports.redis.to_string(),
        config: node.config.display().to_string(),
        log: node.log.display().to_string(),
    });
    let announcement = Announcement {
        dir: layout.folder().to_string(),
        nodes: nodes.collect(),
    };
    if json {
        output::json(&announcement)?;
    } else {
        output::line(text(&announcement, layout))?;
    }
    Ok(())
}

fn text(announcement: &Announcement<'_>, layout: &Layout) -> String {
    let mut table = Table::default();
    table.row(["node", "process", "http", "quic", "grpc", "redis", "config"]);
    for node in &announcement.nodes {
        table.row([
            node.id,
            &node.pid.to_string(),
            &node.http,
            &node.quic,
            &node.grpc,
            &node.redis,
            &node.config,
        ]);
    }
    let first = announcement
        .nodes
        .first()
        .map_or("", |node| node.http.as_str());
    let dir = &announcement.dir;
    let envoy = if layout.serves_envoy() {
        let copy = envoy_config::FOLDER;
        format!("The Envoy configuration was copied to {dir}/{copy}; edit it there.\n")
    } else {
        String::new()
    };
    format!(
        "{table}\n\nThe cluster is ready. Send a check:\n\n  \
         curl -i {first}/v1/check -H 'content-type: application/json' \
         -d '{first_check}'\n\n\
         Edit {dir}/policies.toml to change the limits; nodes reload it within two seconds.\n\
         {envoy}Logs are in {dir}/*.log. Press Ctrl-C to stop all nodes.",
        first_check = layout.first_check
    )
}

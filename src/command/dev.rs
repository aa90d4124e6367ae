//! `tollgate dev`: runs a cluster of node processes on this machine.
//!
//! The nodes are child processes, so a user can kill one by its process id. Each shuts down when its standard
//! input closes, so none outlives this process, however it ends. A node that dies is reported and not
//! restarted.

mod first_check;
mod layout;
mod policy_copy;
mod ports;
mod processes;
mod readiness;

use serde::Serialize;
use tollgate_logs::format::Table;

use self::{
    layout::{ENVOY_FOLDER, Layout},
    processes::{Exited, Processes},
    readiness::NotReady,
};
use super::{Exit, Failure, signals::StopSignal};
use crate::{arguments::DevArguments, output};

/// How often the cluster is started. Another process may take a port before a node binds it.
const MAX_ATTEMPTS: u32 = 5;

pub(super) async fn run(arguments: DevArguments) -> Result<Exit, Failure> {
    let mut stop = StopSignal::new(false)?;
    if cfg!(debug_assertions) && !arguments.json {
        output::note(
            "this build is unoptimised; to measure or deploy, use `cargo install --locked --path .`",
        );
    }
    let mut attempt = 1;
    loop {
        let layout = Layout::make(&arguments)?;
        let mut processes = Processes::start(&layout)?;
        if !arguments.json {
            output::note(format_args!(
                "starting a {}-node cluster, files in {}",
                arguments.nodes,
                layout.folder()
            ));
        }
        match wait_for_startup(&layout, &mut processes, &mut stop).await {
            Startup::Ready => {
                announce(&layout, &processes, arguments.json)?;
                return supervise(layout, processes, stop).await;
            }
            Startup::NotReady(reason) => {
                processes.stop().await;
                return Err(failed(layout, &reason.to_string()));
            }
            Startup::Died(exited) if attempt < MAX_ATTEMPTS && !exited.was_misconfigured() => {
                processes.stop().await;
                attempt += 1;
            }
            Startup::Died(exited) => {
                processes.stop().await;
                return Err(died(layout, &exited));
            }
            Startup::Stopped => {
                processes.stop().await;
                return Ok(Exit::Done);
            }
        }
    }
}

/// The outcome of starting a cluster.
#[derive(Debug)]
enum Startup {
    Ready,
    NotReady(NotReady),
    Died(Exited),
    Stopped,
}

async fn wait_for_startup(
    layout: &Layout,
    processes: &mut Processes,
    stop: &mut StopSignal,
) -> Startup {
    tokio::select! {
        ready = readiness::wait(&layout.nodes) => match ready {
            Ok(()) => Startup::Ready,
            Err(reason) => Startup::NotReady(reason),
        },
        Some(exited) = processes.next_exit() => Startup::Died(exited),
        () = stop.received() => Startup::Stopped,
    }
}

/// Reports nodes that exit and follows the policies, until a stop signal arrives or no node is left.
async fn supervise(
    mut layout: Layout,
    mut processes: Processes,
    mut stop: StopSignal,
) -> Result<Exit, Failure> {
    loop {
        tokio::select! {
            exited = processes.next_exit() => match exited {
                Some(exited) => output::note(&exited),
                None => return Err(failed(layout, "all nodes have exited")),
            },
            () = tokio::time::sleep(policy_copy::POLL_INTERVAL) => layout.policies.poll(),
            () = stop.received() => {
                output::note("stopping all nodes; handoff can take up to ten seconds");
                processes.stop().await;
                keep_if_used(layout);
                return Ok(Exit::Done);
            }
        }
    }
}

/// Keeps the cluster's folder if a manually started node still uses it, or if the user edited its limits.
fn keep_if_used(layout: Layout) {
    let running = layout.still_running().join(", ");
    let reason = if !running.is_empty() {
        format!("manually started nodes are still running: {running}")
    } else if layout.policies.is_edited() {
        format!("{} was changed", layout.policies.name)
    } else if layout.has_edited_envoy_config() {
        "the Envoy configuration was changed".to_owned()
    } else {
        return;
    };
    let folder = layout.keep();
    output::note(format_args!(
        "{reason}: keeping the files in {}",
        folder.display()
    ));
}

/// The failure for a node that exited during startup, with the error from its log.
fn died(layout: Layout, exited: &Exited) -> Failure {
    let error = layout.last_error(&exited.id);
    let reason = format!("{exited} while starting: {error}\n");
    if !exited.was_misconfigured() {
        return failed(layout, reason.trim_end());
    }
    let folder = layout.keep();
    Failure::Usage(format!(
        "{reason}the nodes' files are in {}",
        folder.display()
    ))
}

/// A runtime failure. The folder is kept, so that the user can read the logs.
fn failed(layout: Layout, reason: &str) -> Failure {
    let folder = layout.keep();
    Failure::Runtime(format!(
        "{reason}; the nodes' logs are in {}",
        folder.display()
    ))
}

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
fn announce(layout: &Layout, processes: &Processes, json: bool) -> Result<(), Failure> {
    let nodes = layout.nodes.iter().zip(processes.process_ids());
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
    let copy = format!("{dir}/{}", layout.policies.name);
    let policies = match &layout.policies.original {
        Some(original) => format!("{}, or its copy {copy},", original.display()),
        None => copy,
    };
    let envoy = if layout.serves_envoy() {
        format!("The Envoy configuration was copied to {dir}/{ENVOY_FOLDER}; edit it there.\n")
    } else {
        String::new()
    };
    format!(
        "{table}\n\nThe cluster is ready. Send a check:\n\n  \
         curl -i {first}/v1/check -H 'content-type: application/json' \
         -d '{first_check}'\n\n\
         The status page is at {first}/\n\
         Edit {policies} to change the limits; nodes reload it within two seconds.\n\
         {envoy}Logs are in {dir}/*.log. Press Ctrl-C to stop all nodes.",
        first_check = layout.first_check,
    )
}

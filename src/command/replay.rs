//! `tollgate replay`: sends logged requests to a running cluster as checks.
//!
//! One thread reads the logs into a bounded queue, from which [`IN_FLIGHT`] workers send.

mod checks;
mod report;

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, mpsc},
    task::{JoinError, JoinSet},
};
use tollgate_node::{Clock as _, TokioClock};

use self::{
    checks::{Check, CheckReader},
    report::Report,
};
use super::{Exit, Failure, answers::CheckAnswer};
use crate::{
    arguments::ReplayArguments,
    http_client::{Call, Connection, NodeUrl},
    output, progress,
};

/// Concurrent checks, over all nodes.
const IN_FLIGHT: usize = 64;

pub(super) async fn run(arguments: ReplayArguments) -> Result<Exit, Failure> {
    let progress = progress::start("replaying");
    let reader = CheckReader::open(&arguments, &progress)?;
    let clock = TokioClock::system();
    let started = clock.now();
    let (sender, receiver) = mpsc::channel(IN_FLIGHT);
    // A slow pipe must not block the runtime, or checks in flight would time out.
    let reading = tokio::task::spawn_blocking(move || reader.send_to(&sender));
    let queue = Arc::new(Mutex::new(receiver));
    let mut workers: JoinSet<Report> = std::iter::repeat_n(queue, IN_FLIGHT)
        .map(|queue| worker(queue, arguments.to.clone()))
        .collect();
    let crashed = |error: JoinError| Failure::Runtime(format!("the replay failed: {error}"));
    let (mut report, read) = reading.await.map_err(crashed)?;
    while let Some(counted) = workers.join_next().await {
        report.add(counted.map_err(crashed)?);
    }
    progress.finish_and_clear();
    let elapsed = Duration::from(clock.now().saturating_sub(started));
    // Checks that were sent before a read error have been counted, so they are still reported.
    if arguments.json {
        output::json(&report.summary(elapsed))?;
    } else if !report.is_empty() {
        output::line(report.table(elapsed))?;
    }
    read?;
    report.exit()
}

/// Sends one check at a time until the queue closes.
async fn worker(queue: Arc<Mutex<mpsc::Receiver<Check>>>, nodes: Vec<NodeUrl>) -> Report {
    let mut report = Report::default();
    let mut nodes: Vec<Connection> = nodes.into_iter().map(Connection::new).collect();
    loop {
        let Some(Check {
            sequence,
            client,
            body,
        }) = queue.lock().await.recv().await
        else {
            return report;
        };
        let turn = sequence % nodes.len().max(1);
        let Some(node) = nodes.get_mut(turn) else {
            return report;
        };
        match node.call(Call::post("/v1/check", body)).await {
            Ok(response) => match serde_json::from_slice::<CheckAnswer>(&response.body) {
                Ok(parsed) => report.answered(&client, &parsed),
                Err(_) => {
                    let text = String::from_utf8_lossy(&response.body);
                    report.failed(&client, format!("{}: {}", response.status, text.trim()));
                }
            },
            Err(error) => report.failed(&client, error.to_string()),
        }
    }
}

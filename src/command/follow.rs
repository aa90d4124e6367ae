//! `tollgate follow`: reports the responses in a live access log to the limits with `statuses`.
//!
//! A thread reads standard input and never waits for the node, so a proxy that writes to the pipe cannot block. A report
//! is repeated only if the node cannot have counted it.

use std::{collections::BTreeMap, fmt::Display, io, sync::Arc, thread, time::Duration};

use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::sleep,
};
use tollgate_limit::{DEFAULT_POLICY, Nanos, RECIPE_POLICY};
use tollgate_logs::{
    access_log::{
        Lines,
        live::{CountedResponses, DroppedRow, LiveLog, MESSAGE_INTERVAL, ResponseReport},
    },
    format::printable,
};

use super::{
    Exit, Failure,
    operator::{self, Target},
};
use crate::{
    arguments::FollowArguments,
    http_client::{Call, CallError, Connection},
    output,
};

/// A guesser can pad its row: JSON takes up to six bytes for each byte of a head of 64 KiB, and
/// some logs repeat a header.
const MAX_ROW_BYTES: usize = 1 << 20;
const MAX_QUEUED_BYTES: usize = 16 << 20;
const POLICY_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

type Queued = (ResponseReport, OwnedSemaphorePermit);

pub(super) async fn run(arguments: FollowArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let log = LiveLog::new(arguments.options(unix_time()))?;
    let follower = Follower {
        token: Mutex::new(target.token()?),
        arguments,
        target,
        drops: Arc::default(),
        counted: watch::Sender::new(None),
    };
    let counted = follower.counted.subscribe();
    let mut connection = follower.target.connect();
    match follower.load_policy(&mut connection).await {
        Ok(()) => {}
        // The node may still be starting.
        Err(Failure::Runtime(error)) => warn(error),
        Err(mistake) => return Err(mistake),
    }
    let (queue, queued) = mpsc::unbounded_channel();
    let drops = Arc::clone(&follower.drops);
    let reader = thread::spawn(move || read_input(log, counted, &queue, &drops));
    let reported = tokio::select! {
        reported = follower.send_all(queued) => reported,
        never = follower.track_policy(connection) => match never {},
    };
    follower.drops.print(Nanos::MAX);
    reader
        .join()
        .map_err(|_panic| Failure::Runtime("the log's reader failed".to_owned()))??;
    output::note(format_args!(
        "the log has ended; responses reported: {reported}"
    ));
    Ok(Exit::Done)
}

fn read_input(
    mut log: LiveLog,
    mut counted: watch::Receiver<Option<FollowedPolicy>>,
    queue: &mpsc::UnboundedSender<Queued>,
    drops: &Drops,
) -> Result<(), Failure> {
    let room = Arc::new(Semaphore::new(MAX_QUEUED_BYTES));
    let mut lines = Lines::with_max_length(io::stdin().lock(), MAX_ROW_BYTES);
    let mut has_policy = false;
    while let Some((_, line)) = lines
        .next_line()
        .map_err(|error| Failure::Runtime(format!("cannot read the log: {error}")))?
    {
        if counted.has_changed().unwrap_or(false) {
            let latest = counted.borrow_and_update().clone().unwrap_or_default();
            log.set_policy(latest.name, latest.counted)?;
            has_policy = true;
        }
        // `tail` names each of several files in such a line.
        if line.starts_with("==> ") {
            continue;
        }
        match log.read(&line, unix_time()) {
            _ if !has_policy => drops.count("no policy", "the node has not sent the policy yet"),
            Ok(None) => {}
            Ok(Some(report)) => {
                let bytes =
                    u32::try_from(report.body.capacity() + size_of::<Queued>()).unwrap_or(u32::MAX);
                match Arc::clone(&room).try_acquire_many_owned(bytes) {
                    Ok(permit) => drop(queue.send((report, permit))),
                    Err(_full) => drops.count("full", "16 MiB of reports are waiting for the node"),
                }
            }
            // The text of a fault varies with the row.
            Err(cause @ DroppedRow::Unreadable(_)) => drops.count("unreadable", cause),
            Err(cause) => drops.count(&format!("{cause:?}"), cause),
        }
        log.take_warnings(false).into_iter().for_each(warn);
    }
    log.take_warnings(true).into_iter().for_each(warn);
    Ok(())
}

#[derive(Clone, Default, PartialEq)]
struct FollowedPolicy {
    name: String,
    counted: CountedResponses,
}

struct Follower {
    arguments: FollowArguments,
    target: Target,
    token: Mutex<Option<String>>,
    drops: Arc<Drops>,
    counted: watch::Sender<Option<FollowedPolicy>>,
}

impl Follower {
    /// Picks up changes of the policy and the token. After an error, the last good ones stay in use.
    async fn track_policy(&self, mut connection: Connection) -> ! {
        let mut last_error = None;
        loop {
            sleep(POLICY_INTERVAL).await;
            self.drops.print(unix_time());
            // A pipe can be read only once.
            if let Ok(token @ Some(_)) = operator::read_token(
                self.arguments
                    .connection
                    .token_file
                    .as_deref()
                    .filter(|file| file.is_file()),
            ) {
                *self.token.lock() = token;
            }
            let error = self
                .load_policy(&mut connection)
                .await
                .err()
                .map(|error| error.to_string());
            if error != last_error {
                error
                    .as_ref()
                    .map_or_else(|| output::note("the node responds again"), warn);
            }
            last_error = error;
        }
    }

    async fn load_policy(&self, connection: &mut Connection) -> Result<(), Failure> {
        if let Some(name) = &self.arguments.policy {
            return self.load(connection, name).await;
        }
        let followed = self.counted.borrow().as_ref().map(|it| it.name.clone());
        if let Some(name) = followed
            && self.load(connection, &name).await.is_ok()
        {
            return Ok(());
        }
        match self.load(connection, RECIPE_POLICY).await {
            Ok(()) => Ok(()),
            Err(_) => self.load(connection, DEFAULT_POLICY).await,
        }
    }

    async fn load(&self, connection: &mut Connection, policy: &str) -> Result<(), Failure> {
        #[derive(Deserialize)]
        struct Explanation {
            responses: Option<CountedResponses>,
        }
        let token = self.token.lock().clone();
        let call = Call::post(
            "/v1/explain",
            json!({"policy": policy, "attributes": {}})
                .to_string()
                .into(),
        );
        let response = connection.call(call.with_token(token.as_deref())).await;
        let response = operator::require_success(
            response.map_err(|error| Failure::Runtime(error.to_string()))?,
        )?;
        let counted = operator::parse::<Explanation>(&response)?
            .responses
            .ok_or_else(|| {
                Failure::Usage(format!(
                    "no limit of policy `{policy}` has `statuses` on this node"
                ))
            })?;
        let followed = FollowedPolicy {
            name: policy.to_owned(),
            counted: counted.clone(),
        };
        if self.counted.borrow().as_ref() != Some(&followed) {
            self.counted.send_replace(Some(followed));
            output::note(format_args!(
                "policy `{policy}` counts the statuses {:?}",
                counted.statuses
            ));
            for status in counted
                .statuses
                .iter()
                .filter(|status| counted.refusal_statuses.contains(status))
            {
                warn(format_args!(
                    "status {status} is not reported, because Tollgate's own refusals can have it"
                ));
            }
        }
        Ok(())
    }

    /// Returns the number of delivered reports, once the input has ended.
    async fn send_all(&self, mut queued: mpsc::UnboundedReceiver<Queued>) -> u64 {
        let mut connection = self.target.connect();
        let mut reported = 0;
        let mut last_ban = String::new();
        while let Some((report, _room)) = queued.recv().await {
            match self.send(&mut connection, &report).await {
                Ok(decision) => {
                    reported += 1;
                    if let Some(ban) = describe_ban(&report.client, &decision)
                        && ban != last_ban
                    {
                        output::note(printable(&ban));
                        last_ban = ban;
                    }
                }
                Err(error) => self.drops.count("undelivered", error),
            }
        }
        reported
    }

    async fn send(
        &self,
        connection: &mut Connection,
        report: &ResponseReport,
    ) -> Result<Value, Failure> {
        while unix_time() <= report.deadline {
            let token = self.token.lock().clone();
            let call = Call::post("/v1/check-request", report.body.clone().into())
                .with_token(token.as_deref());
            match connection.call(call).await {
                Ok(response) => {
                    let body: Value = operator::parse(&response).unwrap_or_default();
                    if body["reason"] == "invalid_request" {
                        return Err(Failure::Usage(body["message"].to_string()));
                    } else if body["allowed"].is_boolean() {
                        return Ok(body);
                    } else if response.status != StatusCode::SERVICE_UNAVAILABLE
                        || body["detail"].is_null()
                    {
                        return Err(Failure::Runtime(operator::describe_error(&response)));
                    }
                }
                Err(CallError::Connect { .. }) => {}
                Err(error @ (CallError::Broken { .. } | CallError::Timeout { .. })) => {
                    return Err(Failure::Unanswered(error.to_string()));
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(Failure::Runtime(
            "the node did not take the report before it was too old to count".to_owned(),
        ))
    }
}

/// Names the limits that have banned a client, or that would have but for shadow mode.
fn describe_ban(client: &str, decision: &Value) -> Option<String> {
    let names = |is_listed: fn(&Value) -> bool| {
        let limits = decision["limits"].as_array().into_iter().flatten();
        let names = limits.filter(|limit| is_listed(limit));
        Vec::from_iter(names.filter_map(|limit| limit["name"].as_str())).join(", ")
    };
    if decision["reason"] == "banned" {
        let names = names(|limit| limit["allowed"] == false && limit["shadow"] == false);
        return Some(format!("{client} is banned by {names}"));
    }
    let names = names(|limit| limit["would_ban"] == true);
    (!names.is_empty())
        .then(|| format!("{client} would be banned by {names}, which is in shadow mode"))
}

/// The dropped rows, by the kind of their cause. The first of a kind is printed at once, and later ones as sums.
#[derive(Default)]
struct Drops(Mutex<BTreeMap<String, Unprinted>>);

#[derive(Default)]
struct Unprinted {
    rows: u64,
    cause: String,
    due: Nanos,
}

impl Drops {
    fn count(&self, kind: &str, cause: impl Display) {
        let mut kinds = self.0.lock();
        let unprinted = kinds.entry(kind.to_owned()).or_default();
        if unprinted.rows == 0 {
            unprinted.cause = cause.to_string();
        }
        unprinted.rows += 1;
        drop(kinds);
        self.print(unix_time());
    }

    fn print(&self, now: Nanos) {
        for kind in self
            .0
            .lock()
            .values_mut()
            .filter(|kind| kind.rows > 0 && kind.due <= now)
        {
            let noun = if kind.rows == 1 { "row" } else { "rows" };
            warn(format_args!("dropped {} {noun}: {}", kind.rows, kind.cause));
            kind.rows = 0;
            kind.due = now.saturating_add(MESSAGE_INTERVAL);
        }
    }
}

fn warn(text: impl Display) {
    output::note(printable(&format!("warning: {text}")));
}

fn unix_time() -> Nanos {
    Nanos::new(u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0))
}

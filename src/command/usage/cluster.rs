//! Fetches each member's sums of its own usage records, through one node.

use std::{
    cell::Cell,
    hash::{BuildHasher as _, RandomState},
    time::Duration,
};

use futures_util::future::try_join_all;
use http::StatusCode;
use serde_json::Value;
use tokio::time::sleep;
use tollgate_api::body::ClusterBody;
use tollgate_events::usage::{
    Ledger, NumberRun, Query, Totals,
    poll::{Download, Response},
};

use crate::{
    command::{
        Failure,
        operator::{Target, invalid_response, parse, require_success},
    },
    http_client::Call,
    output,
};

/// The pause while a member has no page.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A member is missing after this many polls in a row without its response.
const MAX_FAILED_POLLS: usize = 3;

/// A member whose usage is missing.
pub(super) struct Missing {
    pub(super) member: String,
    pub(super) cause: String,
}

struct Member<'a> {
    target: &'a Target,
    query: &'a Query,
    id: String,
    /// How much of its files it has read.
    percent: Cell<u64>,
}

/// Adds the sums of all members that respond to `ledger`, and returns the others.
pub(super) async fn add_members(
    ledger: &mut Ledger,
    target: &Target,
    query: &Query,
) -> Result<Vec<Missing>, Failure> {
    let mut cluster = target.get::<ClusterBody>("/v1/cluster").await;
    if let Err(Failure::Runtime(message)) = &mut cluster {
        // This command has another name for the flag.
        *message = message.replace("--to", "--node");
    }
    let members = Vec::from_iter(cluster?.members.into_iter().map(|member| Member {
        target,
        query,
        id: member.id,
        percent: Cell::new(0),
    }));
    let work = async {
        let fetched = try_join_all(members.iter().map(|it| it.fetch(Vec::new()))).await?;
        let mut missing = Vec::new();
        for (member, mut totals) in members.iter().zip(fetched) {
            // Two members have the same records if one started on a copy of the other's files.
            let known = totals.as_ref().map(|totals| ledger.known_runs(totals));
            if let Some(known) = known.ok().filter(|runs| !runs.is_empty()) {
                totals = member.fetch(known).await?;
            }
            match totals {
                Ok(totals) => ledger.add_totals(totals),
                Err(cause) => missing.push(Missing {
                    member: member.id.clone(),
                    cause,
                }),
            }
        }
        Ok(missing)
    };
    output::with_spinner(work, || progress(&members)).await
}

fn progress(members: &[Member<'_>]) -> String {
    let slowest = members.iter().min_by_key(|member| member.percent.get());
    slowest.map_or_else(String::new, |Member { id, percent, .. }| {
        let (count, percent) = (members.len(), percent.get());
        format!("{count} members are summing their usage; the slowest, {id}, has read {percent}%")
    })
}

impl Member<'_> {
    /// The outer error is that of the node that the command calls, and the inner one the member's.
    async fn fetch(&self, known: Vec<NumberRun>) -> Result<Result<Totals, String>, Failure> {
        let (mut connection, token) = (self.target.connect(), self.target.token()?);
        let id = RandomState::new().hash_one(&self.id);
        let mut download = Download::new(id, self.query.clone(), known);
        let mut failed_polls = 0;
        let result = loop {
            let poll = serde_json::to_string(download.next_poll());
            let poll = poll.map_err(|error| Failure::Runtime(error.to_string()))?;
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([("member", &self.id), ("poll", &poll)])
                .finish();
            let path = format!("/v1/cluster/usage?{query}");
            let call = Call::read(&path).with_token(token.as_deref());
            let answer = connection.call(call).await;
            let answer = answer.map_err(|error| Failure::Runtime(error.to_string()))?;
            if answer.status == StatusCode::NOT_FOUND {
                let advice = "the node runs a release before 0.12.0; upgrade it, or name the nodes' event files";
                return Err(Failure::Runtime(advice.to_owned()));
            }
            if answer.status == StatusCode::SERVICE_UNAVAILABLE {
                failed_polls += 1;
                if failed_polls == MAX_FAILED_POLLS {
                    let problem: Value = parse(&answer).unwrap_or_default();
                    break Err(problem["detail"]
                        .as_str()
                        .unwrap_or("no response")
                        .to_owned());
                }
                sleep(POLL_INTERVAL).await;
                continue;
            }
            failed_polls = 0;
            // A member without events cannot meter.
            match parse::<Option<_>>(&require_success(answer)?)?.unwrap_or(Response::Done) {
                Response::Pending(percent) => {
                    self.percent.set(percent);
                    sleep(POLL_INTERVAL).await;
                }
                Response::Page(page) => download
                    .add_page(&page)
                    .map_err(|error| Failure::Runtime(invalid_response(error)))?,
                Response::Done => break Ok(download.into_totals()),
                Response::Failed(cause) => break Err(cause),
            }
        };
        self.percent.set(100);
        Ok(result)
    }
}

//! `tollgate check`: sends one check, prints the response and reports the decision as the exit status.
//!
//! Standard output is always the node's JSON, which scripts parse. Sentences for people go to standard error.

use std::{
    collections::HashSet,
    io::{self, IsTerminal as _},
};

use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use super::{
    Exit, Failure,
    api_bodies::{CheckBody, CheckResponse},
    operator::{Target, describe_error, printable},
};
use crate::{
    arguments::CheckArguments,
    http_client::{Answer, Call, Connection},
    output,
};

/// The response to `POST /v1/explain`.
#[derive(Deserialize)]
struct Explanation {
    limits: Vec<LimitExplanation>,
    unused_attributes: Vec<String>,
}

#[derive(Deserialize)]
struct LimitExplanation {
    name: String,
    reason: Option<String>,
}

pub(super) async fn run(arguments: CheckArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let mut names = HashSet::new();
    for (name, _) in &arguments.attributes {
        if !names.insert(name.as_str()) {
            let right = "pass each attribute once";
            return Err(Failure::Usage(format!(
                "duplicate attribute {name:?}; {right}"
            )));
        }
    }
    let mut body = CheckBody::new(&arguments.policy, arguments.attributes);
    body.cost = arguments.cost;
    body.peek = arguments.peek;
    let token = target.token()?;
    let mut node = target.connect();
    let call = Call::post("/v1/check", body.bytes()).with_token(token.as_deref());
    let response = node
        .call(call.clone())
        .await
        .map_err(|error| Failure::Unanswered(error.to_string()))?;
    let Ok(parsed) = serde_json::from_slice::<CheckResponse>(&response.body) else {
        let error = match response.status {
            // The explanation's error also lists the policies.
            StatusCode::NOT_FOUND => explain(&mut node, call).await.filter(blames_policy),
            _ => None,
        };
        return Err(Failure::Unanswered(describe_error(
            &error.unwrap_or(response),
        )));
    };
    let decision = json(&response);
    match arguments.json {
        true => output::json(&decision)?,
        false => output::line(format_args!("{decision:#}"))?,
    }
    if parsed.limits.is_empty() {
        output::note("warning: no limit applied, so nothing was counted");
        let explanation = explain(&mut node, call).await;
        let explanation = explanation.and_then(|it| serde_json::from_slice(&it.body).ok());
        for line in explanation.into_iter().flat_map(Explanation::lines) {
            output::note(format_args!("  {}", printable(&line)));
        }
    } else if io::stderr().is_terminal() {
        output::note(printable(&summary(&decision)));
    }
    match (parsed.allowed, response.status) {
        (true, StatusCode::OK) => Ok(Exit::Done),
        (_, status) if status.is_client_error() || status.is_server_error() => Ok(Exit::Refused),
        (_, status) => Err(Failure::Unanswered(format!("unexpected status {status}"))),
    }
}

/// Asks which limits apply.
async fn explain(node: &mut Connection, check: Call<'_>) -> Option<Answer> {
    let call = Call {
        path: "/v1/explain",
        ..check
    };
    node.call(call).await.ok()
}

fn blames_policy(response: &Answer) -> bool {
    json(response)["field"] == "policy"
}

fn json(response: &Answer) -> Value {
    serde_json::from_slice(&response.body).unwrap_or_default()
}

/// The decision in one line.
fn summary(decision: &Value) -> String {
    if let Some(detail) = decision["detail"].as_str() {
        return format!("Refused. {detail}.");
    }
    let limits = decision["limits"].as_array().into_iter().flatten();
    let limits = limits.map(|it| {
        let name = it["name"].as_str().unwrap_or_default();
        format!("{name} has {} of {} left", it["remaining"], it["limit"])
    });
    format!("Admitted: {}.", Vec::from_iter(limits).join(", "))
}

impl Explanation {
    fn lines(self) -> impl Iterator<Item = String> {
        let limits = self.limits.into_iter();
        let unused = self.unused_attributes.into_iter();
        limits
            .filter_map(|limit| Some(format!("{}: {}", limit.name, limit.reason?)))
            .chain(unused.map(|name| format!("no limit of the policy uses the attribute {name}")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::summary;

    #[test]
    fn a_decision_is_summarised_in_one_line() {
        let limits = json!([
            {"name": "a", "remaining": 19, "limit": 20},
            {"name": "b", "remaining": 0, "limit": 1},
        ]);
        assert_eq!(
            summary(&json!({"limits": limits})),
            "Admitted: a has 19 of 20 left, b has 0 of 1 left."
        );
        assert_eq!(
            summary(&json!({"limits": limits, "detail": "Limit b: Too many requests"})),
            "Refused. Limit b: Too many requests."
        );
    }
}

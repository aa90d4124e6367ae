//! `tollgate check`: sends one check, prints the response and reports the decision as the exit status.
//!
//! Standard output is always the node's JSON, which scripts parse. Sentences for people go to standard error.

use std::{
    collections::HashSet,
    io::{self, IsTerminal as _},
};

use http::StatusCode;
use serde_json::Value;
use tollgate_api::body::ExplanationBody;

use super::{
    Exit, Failure,
    api_bodies::{CheckBody, CheckResponse},
    operator::{Target, describe_error, replace_unprintable},
};
use crate::{
    arguments::CheckArguments,
    http_client::{Answer, Call, Connection},
    output,
};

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
        for line in explanation.into_iter().flat_map(explanation_lines) {
            output::note(format_args!("  {}", replace_unprintable(&line)));
        }
    } else if io::stderr().is_terminal() {
        output::note(replace_unprintable(&summary(&parsed)));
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
fn summary(decision: &CheckResponse) -> String {
    if let Some(detail) = &decision.detail {
        return format!("Refused. {detail}.");
    }
    let limits = decision.limits.iter();
    let limits = limits.map(|it| format!("{} has {} of {} left", it.name, it.remaining, it.limit));
    format!("Admitted: {}.", Vec::from_iter(limits).join(", "))
}

fn explanation_lines(explanation: ExplanationBody) -> impl Iterator<Item = String> {
    let limits = explanation.limits.into_iter();
    let unused = explanation.unused_attributes.into_iter();
    limits
        .filter_map(|limit| Some(format!("{}: {}", limit.name, limit.reason?)))
        .chain(unused.map(|name| format!("no limit of the policy uses the attribute {name}")))
}

#[cfg(test)]
mod tests {
    use super::{CheckResponse, summary};
    use crate::command::api_bodies::LimitResult;

    #[test]
    fn a_decision_is_summarised_in_one_line() {
        let limits = [("a", 19, 20), ("b", 0, 1)].map(|(name, remaining, limit)| LimitResult {
            name: name.to_owned(),
            remaining,
            limit,
            ..LimitResult::default()
        });
        let mut decision = CheckResponse {
            limits: limits.into(),
            ..CheckResponse::default()
        };
        assert_eq!(
            summary(&decision),
            "Admitted: a has 19 of 20 left, b has 0 of 1 left."
        );
        decision.detail = Some("Limit b: Too many requests".to_owned());
        assert_eq!(summary(&decision), "Refused. Limit b: Too many requests.");
    }
}

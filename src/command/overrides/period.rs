//! `--for period`: asks a node when a key's billing period ends.

use serde_json::Value;
use tollgate_api::body::UsageBody;
use tollgate_limit::DEFAULT_POLICY;

use crate::command::{
    Failure,
    operator::{Target, replace_unprintable},
};

/// The end for `change`, which is a body of `POST /v1/overrides`, in Unix milliseconds.
pub(super) async fn end_ms(change: &Value, target: &Target) -> Result<u64, Failure> {
    let unknown = |cause: &str| {
        let advice = "give a duration instead, such as --for 7d";
        Failure::Usage(replace_unprintable(&format!(
            "--for period: {cause}; {advice}"
        )))
    };
    let name = change["limit"]
        .as_str()
        .ok_or_else(|| unknown("a block has no period"))?;
    let key = change["attributes"]
        .as_object()
        .ok_or_else(|| unknown("it needs a key, such as customer=acme"))?;
    let policy = change["policy"].as_str().unwrap_or(DEFAULT_POLICY);
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("policy", policy);
    for (attribute, value) in key {
        query.append_pair(
            &format!("attr.{attribute}"),
            value.as_str().unwrap_or_default(),
        );
    }
    let path = format!("/v1/usage?{}", query.finish());
    let usage: UsageBody = target.get(&path).await?;
    let Some(limit) = usage.limits.iter().find(|limit| limit.name == name) else {
        let skipped = usage.skipped.iter().find(|limit| limit.name == name);
        let reason = skipped.map_or("the policy has no such limit", |limit| &limit.reason);
        return Err(unknown(&format!(
            "cannot look up {policy}/{name}: {reason}"
        )));
    };
    limit.period_end_ms.ok_or_else(|| {
        unknown(&format!(
            "the node knows no period of {policy}/{name}; that needs a fixed \
             window of an hour or more, and some usage if `starts` reads an attribute"
        ))
    })
}

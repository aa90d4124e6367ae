//! The endpoints for what members have recorded: `GET /v1/cluster/usage` sums it, and `DELETE /v1/history` erases it.

use std::{collections::BTreeSet, sync::Arc};

use axum::{Extension, extract::State, response::Response};
use http::{StatusCode, Uri};
use tollgate_limit::{Attributes, NodeId};

use super::{keys::AttributeQuery, overrides::json_response};
use crate::{
    fault::Fault,
    http::{
        Shared,
        audit::{self, Action, Change},
        auth::Caller,
        response::{problem::Problem, to_json},
    },
    limiter::Limiter,
    operator::{ClusterErasure, Operator, refusals::ErasedBody},
};

/// `GET /v1/cluster/usage?member=&poll=`.
pub(super) async fn member_usage<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    uri: Uri,
) -> Response {
    const EXPECTED: &str = "`member` and `poll`, as `tollgate usage` sends them";
    let body = async {
        let [member, poll] = AttributeQuery::parse(&uri, ["member", "poll"], EXPECTED)?.named;
        let member = member.and_then(|id| NodeId::new(&id));
        let member = member.ok_or_else(|| Fault::new("member", "missing or invalid", EXPECTED))?;
        let poll = poll.ok_or_else(|| Fault::new("poll", "missing", EXPECTED))?;
        let response = shared.operator.member_usage(member, poll).await;
        response
            .map(Into::into)
            .map_err(|cause| Problem::new(StatusCode::SERVICE_UNAVAILABLE, cause))
    };
    json_response(body.await)
}

/// `DELETE /v1/history?attr.<name>=`.
pub(super) async fn erase<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    const EXPECTED: &str = "one attribute with a value, such as `attr.customer=acme`";
    let erased = async {
        let given = AttributeQuery::parse(&uri, [], EXPECTED)?.attributes;
        let [(name, value)] = given.as_slice() else {
            return Err(Fault::new("attr", "missing or repeated", EXPECTED).into());
        };
        let mut attributes = Attributes::new();
        attributes.accept_masks();
        attributes
            .insert(name, value)
            .map_err(|error| Fault::attribute("attr", &error))?;
        // Each policy can spell or mask the value in its own way.
        let mut values = BTreeSet::from([(name.clone(), value.clone())]);
        for (_, policy) in shared.limiter.policies().iter() {
            values.extend(policy.key_attributes().of_query(&attributes));
        }
        let ClusterErasure { removed, missing } =
            shared.operator.erase_history(Vec::from_iter(values)).await;
        let mut change = Change::new(Action::EraseHistory, format!("{removed} entries"), 0);
        change.id = Some(name.clone());
        audit::record(&*shared.operator, &caller, &change);
        if missing.is_empty() {
            return Ok(to_json(&ErasedBody { removed }));
        }
        let members = missing.iter().map(|(id, cause)| format!("{id} ({cause})"));
        let members = Vec::from_iter(members).join(", ");
        let detail =
            format!("not erased on {members}, so repeat this; the other members have erased it");
        Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail))
    };
    json_response(erased.await)
}

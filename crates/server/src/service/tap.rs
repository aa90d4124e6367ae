//! Lets the members poll this node's [`Tap`], and polls theirs.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tollgate_api::{Tap, TapQuery, TappedChecks};
use tollgate_limit::{KeySpace, NodeId};
use tollgate_node::{Clock as _, InspectionError, Node};

/// Creates the node's tap, and starts to answer the members' polls.
pub(super) fn start(node: &Node) -> Arc<Tap> {
    let clock = node.clock().clone();
    let tap = Arc::new(Tap::new(
        node.config().node.to_string(),
        Arc::clone(node.direct_counters().limit(KeySpace::Envoy)),
        Box::new(move || {
            let now = clock.now();
            (now, clock.unix_millis(now))
        }),
    ));
    let polled = Arc::clone(&tap);
    node.set_tap_source(Box::new(move |query| {
        let checks = serde_json::from_str(query).map(|query| polled.poll(query));
        let json = checks.and_then(|checks| serde_json::to_string(&checks));
        json.unwrap_or_default()
    }));
    tap
}

/// Polls every member. Returns within about 4 s.
pub(super) async fn poll_cluster(node: &Node, query: &TapQuery) -> TappedChecks {
    let json = serde_json::to_string(query).unwrap_or_default();
    let responses = node.cluster_tap(json).await;
    // Parsing the checks of a large cluster takes longer than a check may wait.
    let merged = spawn_blocking(|| merge(responses)).await;
    let mut tapped = merged.unwrap_or_else(|error| TappedChecks {
        missing: [("any member".to_owned(), error.to_string())].into(),
        ..TappedChecks::default()
    });
    tapped.warnings = query.warnings(&node.policies());
    // The proxies and applications of such a node may be failing open.
    for (member, _) in node.down_members().ages(node.now()) {
        let reason = "it is down".to_owned();
        tapped.missing.insert(member.to_string(), reason);
    }
    tapped
}

fn merge(responses: Vec<(NodeId, Result<String, InspectionError>)>) -> TappedChecks {
    let mut all = TappedChecks::default();
    for (node, response) in responses {
        let reason = match response.map(|json| serde_json::from_str::<TappedChecks>(&json)) {
            Ok(Ok(theirs)) => {
                all.checks.extend(theirs.checks);
                all.left_out = all.left_out.saturating_add(theirs.left_out);
                all.filtered_out = all.filtered_out.saturating_add(theirs.filtered_out);
                all.opened.extend(theirs.opened);
                all.missing.extend(theirs.missing);
                continue;
            }
            Ok(Err(_)) => "invalid response".to_owned(),
            Err(error) => error.to_string(),
        };
        all.missing.insert(node.to_string(), reason);
    }
    all.checks.sort_by_key(|check| check.unix_ms);
    all
}

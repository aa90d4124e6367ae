//! Merges the recent events in the histories of all members.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use tollgate_api::{ClusterEvents, RecentEvent};
use tollgate_config::EventType;
use tollgate_limit::NodeId;
use tollgate_node::InspectionError;
use tollgate_telemetry::Event;

use super::format::type_name;

/// The key that an event's `data` names, by which a customer's events are erased.
pub(super) fn attributes_of(data: &str) -> Vec<(String, String)> {
    #[derive(Default, Deserialize)]
    struct Data {
        #[serde(default)]
        attributes: BTreeMap<String, String>,
        target: Option<String>,
    }
    let Data { attributes, target } = serde_json::from_str(data).unwrap_or_default();
    let mut pairs = Vec::from_iter(attributes);
    // An operator's change has `name=value, ...`, and a value can contain the separator.
    for part in target.iter().flat_map(|target| target.split(", ")) {
        match (part.split_once('='), pairs.last_mut()) {
            (Some((name, value)), _) => pairs.push((name.to_owned(), value.to_owned())),
            (None, Some((_, value))) => value.extend([", ", part]),
            (None, None) => {}
        }
    }
    pairs
}

/// Merges the members' lists. With `policies`, it keeps only the events that name one of them.
pub fn merge(
    responses: Vec<(NodeId, Result<String, InspectionError>)>,
    policies: Option<&BTreeSet<String>>,
) -> ClusterEvents {
    let is_visible = |event: &RecentEvent| {
        // An Envoy domain can have the name of a policy.
        let policy = event.data["policy"]
            .as_str()
            .filter(|_| event.data["envoy"] != true);
        policies.is_none_or(|scope| policy.is_some_and(|it| scope.contains(it)))
    };
    let ClusterEvents {
        mut events,
        mut missing,
    } = ClusterEvents::default();
    for (node, response) in responses {
        let reason = match response.map(|json| serde_json::from_str::<Option<Vec<_>>>(&json)) {
            Ok(Ok(Some(theirs))) => {
                events.extend(theirs.into_iter().filter(is_visible));
                keep_newest(&mut events);
                continue;
            }
            Ok(Ok(None)) => {
                "events are off, because the node has no data directory or lacks the feature `events`"
                    .to_owned()
            }
            Ok(Err(_)) => "invalid response".to_owned(),
            Err(error) => error.to_string(),
        };
        missing.insert(node.to_string(), reason);
    }
    events.reverse();
    for event in &mut events {
        event.summary = summary(event);
    }
    ClusterEvents { events, missing }
}

/// Sorts by time, and keeps the first event of each id and the last of each type.
fn keep_newest(events: &mut Vec<RecentEvent>) {
    events.sort_by(|one, other| one.time.cmp(&other.time));
    let (mut ids, mut counts) = (BTreeSet::new(), BTreeMap::new());
    events.retain(|it| ids.insert(it.id.clone()));
    events.reverse();
    events.retain(|it| {
        let count = counts.entry(it.kind.clone()).or_insert(0);
        *count += 1;
        *count <= Event::max_count(&it.kind)
    });
    events.reverse();
}

/// Rewrites an audited value that ends in `until` and Unix milliseconds.
fn with_date(value: &str) -> Option<String> {
    let (effect, unix_ms) = value.split_once(" until ")?;
    let time = jiff::Timestamp::from_millisecond(unix_ms.parse().ok()?).ok()?;
    Some(format!("{effect} until {time:.0}"))
}

fn summary(RecentEvent { kind, data, .. }: &RecentEvent) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let joined = |parts: &[String], separator| {
        Vec::from_iter(parts.iter().map(String::as_str).filter(|it| !it.is_empty())).join(separator)
    };
    let field = |name: &str| text(&data[name]);
    let limit = joined(&[field("policy"), field("limit")], "/");
    let attributes = data["attributes"].as_object().into_iter().flatten();
    let pairs = Vec::from_iter(attributes.map(|(name, value)| format!("{name}={}", text(value))));
    let key = if pairs.is_empty() {
        "all callers".to_owned()
    } else {
        pairs.join(", ")
    };
    let shadow = if data["shadow"] == true {
        ", in shadow mode"
    } else {
        ""
    };
    if kind == type_name(EventType::Threshold) || kind == type_name(EventType::Cutoff) {
        let percent = (data["threshold"].as_f64().unwrap_or_default() * 1e6).round() / 1e4;
        let share = data["used"]
            .as_f64()
            .zip(data["size"].as_f64())
            .map(|(used, size)| used / size);
        let is_early = data["refused"] == true && share < data["threshold"].as_f64();
        let verb = if is_early {
            "was refused below"
        } else {
            "reached"
        };
        format!(
            "{key} {verb} {percent} % of {limit}: {} of {}{shadow}",
            data["used"], data["size"]
        )
    } else if kind == type_name(EventType::Ban) {
        format!("{limit} banned {key} until {}{shadow}", field("until"))
    } else if kind == type_name(EventType::Pause) {
        format!("{limit} is paused for {key} until {}", field("until"))
    } else if kind == type_name(EventType::Audit) {
        let target = field(if data["target"].is_null() {
            "id"
        } else {
            "target"
        });
        let subject = joined(&[field("action").replace('_', " "), limit, target], " ");
        let [old, new] = ["old", "new"]
            .map(field)
            .map(|value| with_date(&value).unwrap_or(value));
        let change = format!("{subject}: {old} -> {new}");
        joined(
            &[change, joined(&[field("token"), field("address")], " at ")],
            ", by ",
        )
    } else {
        data.to_string()
    }
}

//! Builds the response and its `dynamic_metadata` from a counted plan.

use std::collections::BTreeMap;

use prost_types::{Duration, Struct, Value, value::Kind};
use tollgate_envoy::messages::{Code, Entry, Rate, Request, Response, Status};

use super::{
    plan::{Counted, Item, Plan},
    rule_set::Outcome,
};

pub(super) fn build(plan: &Plan<'_>) -> Response {
    let mut response = Response::default();
    response.set_overall_code(code(plan.is_refused()));
    response.statuses = plan.items.iter().map(status).collect();
    response
}

/// The response under the kill switch.
pub(super) fn without_limits(request: &Request) -> Response {
    let (mut response, mut status) = (Response::default(), Status::default());
    status.set_code(Code::Ok);
    response.set_overall_code(Code::Ok);
    response.statuses = vec![status; request.descriptors.len()];
    response
}

/// Adds the headers that Envoy cannot derive from the statuses.
pub(super) fn add_headers(response: &mut Response, plan: &Plan<'_>) {
    if response.overall_code() == Code::OverLimit
        && let Some(Retry::After { seconds }) = plan.worst(retry)
    {
        response
            .response_headers_to_add
            .push(Entry::new("retry-after", seconds.to_string()));
    }
    if plan.counted().any(Counted::is_degraded) {
        response
            .response_headers_to_add
            .push(Entry::new("tollgate-degraded", "fallback"));
    }
}

fn status(item: &Item<'_>) -> Status {
    let mut status = Status::default();
    status.set_code(code(item.outcome() == Outcome::OverLimit));
    if let Some(counted) = &item.counted {
        let mut rate = Rate::default();
        rate.requests_per_unit = counted.requests_per_unit;
        rate.unit = counted.unit.into();
        rate.name = item
            .limit()
            .map(|limit| limit.name.clone())
            .unwrap_or_default();
        status.current_limit = Some(rate);
        status.limit_remaining = counted.remaining().try_into().unwrap_or(u32::MAX);
        status.duration_until_reset = Some(Duration {
            seconds: counted.seconds_until_reset().cast_signed(),
            nanos: 0,
        });
    } else if item.limit().is_some_and(|limit| limit.unit.is_none()) {
        status.limit_remaining = u32::MAX;
    }
    status
}

const fn code(is_over: bool) -> Code {
    if is_over { Code::OverLimit } else { Code::Ok }
}

/// When the same descriptor would pass, from soonest to latest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Retry {
    Now,
    After { seconds: u64 },
    Never,
}

fn retry(item: &Item<'_>) -> Retry {
    match &item.counted {
        Some(counted) if counted.is_refund || item.is_shadow() => Retry::Now,
        Some(counted) if counted.cost > counted.requests_per_unit.into() => Retry::Never,
        // A limit that this request passed but used up would refuse the retry.
        Some(counted) if counted.is_over() || counted.remaining() < counted.cost => Retry::After {
            seconds: counted.seconds_until_reset(),
        },
        Some(_) | None => Retry::Now,
    }
}

/// Builds `dynamic_metadata` from the request and the metadata of the rules that passed.
pub(super) fn build_metadata(request: &Request, plan: &Plan<'_>) -> Struct {
    let descriptors = request.descriptors.iter().map(|descriptor| {
        let entries: Vec<Value> = descriptor
            .entries
            .iter()
            .map(|entry| entry.to_string().into())
            .collect();
        Value::from(BTreeMap::from([("entries".to_owned(), entries.into())]))
    });
    let mut fields = BTreeMap::from([
        (
            "domain".to_owned(),
            Value::from(&*String::from_utf8_lossy(&request.domain)),
        ),
        (
            "descriptors".to_owned(),
            descriptors.collect::<Vec<_>>().into(),
        ),
    ]);
    if request.hits_addend != 0 {
        fields.insert("hitsAddend".to_owned(), request.hits_addend.into());
    }
    let mut merged = Struct::default();
    for item in &plan.items {
        if let (Some(rule), Outcome::WithinLimit | Outcome::Shadowed) = (item.rule, item.outcome())
        {
            merge(&mut merged, &rule.metadata);
        }
    }
    if !merged.fields.is_empty() {
        fields.insert("metadata".to_owned(), merged.fields.into());
    }
    Struct { fields }
}

/// Merges maps recursively. Any other existing value is kept.
fn merge(target: &mut Struct, source: &Struct) {
    for (name, value) in &source.fields {
        match (
            target
                .fields
                .get_mut(name)
                .map(|existing| &mut existing.kind),
            &value.kind,
        ) {
            (Some(Some(Kind::StructValue(existing))), Some(Kind::StructValue(map))) => {
                merge(existing, map);
            }
            (Some(_), _) => {}
            (None, _) => drop(target.fields.insert(name.clone(), value.clone())),
        }
    }
}

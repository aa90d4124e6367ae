//! Builds the response and its `dynamic_metadata` from a counted plan.

use std::collections::BTreeMap;

use prost_types::{Duration, Struct, Value, value::Kind};
use tollgate_envoy::{
    Unit,
    messages::{Code, Descriptor, Entry, Rate, Request, Response, Status},
};

use super::{
    plan::{Counted, Item, Plan},
    rule_set::Outcome,
};
use crate::envoy_headers::HeaderNames;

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

/// Describes the last ordinary limit that refuses, or else the first with the fewest hits left, as ratelimit does.
pub(super) fn add_limit_headers(response: &mut Response, plan: &Plan<'_>, names: &HeaderNames) {
    let refuses = |item: &&Item<'_>| item.outcome() == Outcome::OverLimit && !item.is_quota();
    let refusing = plan
        .items
        .iter()
        .rfind(refuses)
        .and_then(|item| item.counted.as_ref());
    let Some(counted) = refusing.or_else(|| plan.counted().min_by_key(|it| it.remaining())) else {
        return;
    };
    let headers = [
        (&names.limit, counted.requests_per_unit.into()),
        (&names.remaining, counted.remaining()),
        (&names.reset, counted.seconds_until_reset()),
    ];
    let entries = headers.map(|(name, value)| Entry::new(name.clone(), value.to_string()));
    response.response_headers_to_add.extend(entries);
}

fn status(item: &Item<'_>) -> Status {
    let mut status = Status::default();
    status.set_code(code(item.outcome() == Outcome::OverLimit));
    if let Some(counted) = &item.counted {
        let rate = Rate {
            requests_per_unit: counted.requests_per_unit,
            unit: counted.unit.into(),
            name: item
                .limit()
                .map(|limit| limit.name.clone())
                .unwrap_or_default(),
        };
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
    let descriptors = request.descriptors.iter().map(describe);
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

fn describe(descriptor: &Descriptor) -> Value {
    let entries = descriptor
        .entries
        .iter()
        .map(|entry| Value::from(entry.to_string()));
    let mut fields = BTreeMap::from([(
        "entries".to_owned(),
        Value::from(entries.collect::<Vec<_>>()),
    )]);
    if let Some(limit) = &descriptor.limit {
        // Protobuf's text format, which omits a zero.
        let unit = Unit::try_from(limit.unit).map_or("UNKNOWN", Unit::name);
        let text = match limit.requests_per_unit {
            0 => format!("unit:{unit}"),
            requests => format!("requests_per_unit:{requests} unit:{unit}"),
        };
        fields.insert("limit".to_owned(), text.into());
    }
    if let Some(hits) = descriptor.hits_addend {
        #[expect(
            clippy::cast_precision_loss,
            reason = "a `Struct` has no other numbers"
        )]
        fields.insert("hitsAddend".to_owned(), (hits as f64).into());
    }
    fields.into()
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

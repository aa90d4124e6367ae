//! Builds the response from a counted plan.

use prost_types::Duration;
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

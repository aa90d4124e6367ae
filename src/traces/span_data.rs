//! Converts the node's spans to the OpenTelemetry data model.

use std::time::{Duration, UNIX_EPOCH};

use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState},
};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use tollgate_node::{Did, Span};

pub(super) fn convert(span: &Span) -> SpanData {
    SpanData {
        span_context: SpanContext::new(
            TraceId::from_bytes(span.context.trace),
            SpanId::from(span.context.span.get()),
            TraceFlags::SAMPLED,
            false,
            TraceState::NONE,
        ),
        parent_span_id: SpanId::from(span.parent.get()),
        parent_span_is_remote: true,
        span_kind: SpanKind::Server,
        name: match span.did {
            Did::Answer(_) => "tollgate check".into(),
            Did::Decide(_) => "tollgate decide".into(),
            Did::Relay(_) => "tollgate relay".into(),
        },
        start_time: UNIX_EPOCH + Duration::from_nanos(span.since),
        end_time: UNIX_EPOCH + Duration::from_nanos(span.until),
        attributes: attributes(span),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: Status::Unset,
        instrumentation_scope: InstrumentationScope::builder("tollgate").build(),
    }
}

fn attributes(span: &Span) -> Vec<KeyValue> {
    let mut attributes = vec![KeyValue::new("tollgate.allowed", span.is_allowed)];
    match &span.did {
        Did::Answer(limits) => {
            attributes.extend(limits.iter().map(|(limit, by)| {
                KeyValue::new(format!("tollgate.decided_by.{limit}"), by.as_str())
            }));
        }
        Did::Decide(count) | Did::Relay(count) => {
            let count = i64::try_from(*count).unwrap_or(i64::MAX);
            attributes.push(KeyValue::new("tollgate.limits", count));
        }
    }
    attributes
}

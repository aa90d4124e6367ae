//! Writes events in the JSON format of `CloudEvents` 1.0, one on each line.
//!
//! The meter keeps each key's [`label`] as JSON text, so an event is assembled from lists of object members.

use std::fmt::{self, Display, Write as _};

use jiff::Timestamp;
use serde_json::{Value, json};
use tollgate_config::EventType;
use tollgate_limit::{Algorithm, Alignment, KeyHash, Limit};
use tollgate_telemetry::Event;

/// The `formatversion` of every event. Adding a type or a field does not change it.
pub(crate) const VERSION: u64 = 1;
/// A longer attribute is cut off. Only a proxied request can have one.
const MAX_VALUE_BYTES: usize = 1_024;

pub(crate) const USAGE: &str = "tollgate.usage";
pub(crate) const CHECKPOINT: &str = "tollgate.checkpoint";

/// The members that all events of one node share.
#[derive(Debug)]
pub(crate) struct Envelope(String);

impl Envelope {
    /// The source is the cluster, because receivers recognise a duplicate by `source` and `id` together.
    pub(crate) fn new(cluster: &str, node: &str) -> Self {
        let source = json!(format!("/tollgate/{cluster}"));
        Self(format!(
            r#""specversion":"1.0","formatversion":{VERSION},"source":{source},"node":{}"#,
            json!(node)
        ))
    }

    /// `id` and `time` must need no escaping. `subject` and `data` must be JSON.
    pub(crate) fn line(
        &self,
        kind: &str,
        id: &str,
        time: &str,
        subject: &str,
        data: impl Display,
    ) -> impl Display {
        let shared = &self.0;
        fmt::from_fn(move |f| {
            writeln!(
                f,
                r#"{{"type":"{kind}","id":"{id}","time":"{time}",{shared},"subject":{subject},"data":{data}}}"#
            )
        })
    }
}

pub(crate) const fn type_name(kind: EventType) -> &'static str {
    match kind {
        EventType::Threshold => "tollgate.threshold",
        EventType::Cutoff => "tollgate.cutoff",
        EventType::Ban => "tollgate.ban",
        EventType::Pause => "tollgate.pause",
        EventType::Audit => Event::AUDIT,
        EventType::Usage => USAGE,
    }
}

/// A subject as JSON. It must not be empty, so the key's hash replaces an empty one.
pub(crate) fn subject(text: &str, key: KeyHash) -> String {
    match text {
        "" => format!("\"{}\"", hex(key)),
        _ => json!(text).to_string(),
    }
}

/// The members `policy`, `limit` and `attributes`. The credentials in `key` must be masked.
pub(super) fn label<'a>(limit: &Limit, key: impl Iterator<Item = (&'a str, String)>) -> String {
    let (policy, name) = (json!(limit.policy()), json!(limit.name()));
    let mut label = format!(r#""policy":{policy},"limit":{name},"attributes":{{"#);
    for (at, (name, value)) in key.enumerate() {
        let mut value = limit.recorded_value(name, value);
        value.truncate(value.floor_char_boundary(MAX_VALUE_BYTES));
        let comma = if at == 0 { "" } else { "," };
        let _infallible = write!(label, "{comma}{}:{}", json!(name), Value::String(value));
    }
    label + "}"
}

/// The member that follows the [`label`] of a usage record, if the limit has calendar periods.
pub(super) fn time_zone(limit: &Limit) -> String {
    let algorithm = limit.representative_rule().map(|rule| rule.algorithm);
    if let Some(Algorithm::FixedWindow(window)) = algorithm
        && let Alignment::Calendar(_, zone) = window.alignment
    {
        return format!(r#","time_zone":{}"#, json!(zone.name()));
    }
    String::new()
}

/// Whether different keys can have this value in their [`label`].
pub(crate) fn may_be_shortened(value: &str) -> bool {
    value.ends_with('…')
        || value.starts_with("***")
        || value.len() + size_of::<char>() > MAX_VALUE_BYTES
}

/// The `data` of an event about one key.
pub(super) fn key_data(label: &str, key: KeyHash, members: impl Display) -> impl Display {
    fmt::from_fn(move |f| write!(f, r#"{{{label},"hash":"{}",{members}}}"#, hex(key)))
}

pub(super) fn hex(key: KeyHash) -> impl Display {
    fmt::from_fn(move |f| write!(f, "{:016x}{:016x}", key.high(), key.low()))
}

/// RFC 3339 with a fixed length, so that times sort as text.
pub(super) fn time(unix_ms: u64) -> String {
    let time = Timestamp::from_millisecond(unix_ms.try_into().unwrap_or(i64::MAX));
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

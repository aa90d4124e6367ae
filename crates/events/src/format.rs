//! Writes events in the JSON format of `CloudEvents` 1.0, one on each line.
//!
//! The meter keeps each key's [`label`] as JSON text, so an event is assembled from lists of object members.

use std::{
    fmt::{self, Display, Write as _},
    sync::atomic::{AtomicU64, Ordering},
};

use jiff::Timestamp;
use serde_json::{Value, json};
use tollgate_limit::{Attributes, KeyHash, Limit};

/// The `formatversion` of every event. Adding a type or a field does not change it.
pub(crate) const VERSION: u64 = 1;
/// A longer attribute is cut off. Only a proxied request can have one.
const MAX_VALUE_BYTES: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Threshold,
    Ban,
    Audit,
    Usage,
}

impl Kind {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Threshold => "tollgate.threshold",
            Self::Ban => "tollgate.ban",
            Self::Audit => "tollgate.audit",
            Self::Usage => "tollgate.usage",
        }
    }
}

/// What all events of one process share.
#[derive(Debug)]
pub struct Envelope {
    members: String,
    /// A random number for this run of the process.
    boot: u64,
    next_number: AtomicU64,
}

impl Envelope {
    /// The source is the cluster, because receivers recognise a duplicate by `source` and `id` together.
    pub fn new(cluster: impl Display, node: &str, boot: u64) -> Self {
        let (source, node) = (json!(format!("/tollgate/{cluster}")), json!(node));
        Self {
            members: format!(
                r#""specversion":"1.0","formatversion":{VERSION},"source":{source},"node":{node}"#
            ),
            boot,
            next_number: AtomicU64::new(1),
        }
    }

    pub(super) fn unique_id(&self) -> impl Display {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        fmt::from_fn(move |f| write!(f, "{:016x}-{number}", self.boot))
    }

    /// Appends one line. `id` and `time` must need no escaping, and `data` must be JSON.
    pub(super) fn write(
        &self,
        out: &mut String,
        kind: Kind,
        id: impl Display,
        time: &str,
        data: impl Display,
    ) {
        let (kind, shared) = (kind.name(), &self.members);
        let _infallible = writeln!(
            out,
            r#"{{"type":"{kind}","id":"{id}","time":"{time}",{shared},"data":{data}}}"#
        );
    }
}

/// The members `policy`, `limit` and `attributes`, with credentials masked.
pub(super) fn label(limit: &Limit, attributes: &Attributes<'_>) -> String {
    let (policy, name) = (json!(limit.policy()), json!(limit.name()));
    let mut label = format!(r#""policy":{policy},"limit":{name},"attributes":{{"#);
    for (at, (name, mut value)) in limit.display_key(attributes).enumerate() {
        if value.contains('?') {
            value = limit.display_value(name, &value);
        }
        value.truncate(value.floor_char_boundary(MAX_VALUE_BYTES));
        let comma = if at == 0 { "" } else { "," };
        let _infallible = write!(label, "{comma}{}:{}", json!(name), Value::String(value));
    }
    label + "}"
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

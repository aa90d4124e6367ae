//! A batch: the usage records of one interval, followed by a checkpoint.
//!
//! Invariant: a batch always renders the same events, so repeating it after a failure or a crash adds nothing to a sum.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tollgate_limit::KeyHash;

use crate::{
    format::{self, CHECKPOINT, Envelope, USAGE, time},
    meter::{Closed, Entry},
};

/// Allows for the memory of a checkpoint.
const HEAD_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) head: Head,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) usage: Closed,
}

/// One run of a node. All times in this file are Unix milliseconds.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Process {
    pub cluster: String,
    pub node: String,
    pub boot: u64,
    pub started: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Head {
    pub(crate) process: Process,
    /// The boot that last metered with this data directory.
    pub(crate) previous: Option<u64>,
    /// Identifies the batch within its process.
    pub(crate) serial: u64,
    pub(crate) first_number: u64,
    #[serde(default)]
    pub(crate) interval_ms: u64,
    pub(crate) since: u64,
    /// The process has recorded all usage before this time.
    pub(crate) until: u64,
    pub(crate) unrecorded: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Checkpoint {
    pub(crate) state: State,
    pub(crate) time: u64,
    /// Names, by boot in hexadecimal.
    pub(crate) members: BTreeMap<String, String>,
    pub(crate) left: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    Started,
    Stopped,
    /// Written by the next process, from the journal.
    Crashed,
    #[serde(other)]
    Running,
}

impl Batch {
    /// The number of its events.
    pub(crate) const fn len(&self) -> usize {
        self.usage.entries.len() + 1
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.usage.bytes + HEAD_BYTES
    }

    /// Appends the events from position `first`, until `out` has `bytes`. Returns their number.
    pub(crate) fn render(&self, first: usize, bytes: usize, out: &mut String) -> usize {
        let process = &self.head.process;
        let envelope = Envelope::new(&process.cluster, &process.node);
        let mut times = BTreeMap::new();
        let mut position = first;
        while position < self.len() && out.len() < bytes {
            let number = self.head.first_number + position as u64;
            let id = format!("{:016x}-u{number}", process.boot);
            let _infallible = match self.usage.entries.get(position) {
                Some(Entry { counts, label, .. }) => {
                    let [start, more] = times
                        .entry(label.period)
                        .or_insert_with(|| self.times(label.period));
                    let (subject, members) = label.text.split_once('\n').unwrap_or_default();
                    let key = KeyHash::from_halves(label.key[0], label.key[1]);
                    let rest = fmt::from_fn(|f| write!(f, r#"{counts},{more},"number":{number}"#));
                    let data = format::key_data(members, key, rest);
                    write!(out, "{}", envelope.line(USAGE, &id, start, subject, data))
                }
                None => {
                    let at = time(self.checkpoint.time);
                    let subject = json!(process.node).to_string();
                    write!(
                        out,
                        "{}",
                        envelope.line(CHECKPOINT, &id, &at, &subject, self.checkpoint_data(number))
                    )
                }
            };
            position += 1;
        }
        position - first
    }

    /// The `time` of a period's records, and the members of `data` that they share.
    fn times(&self, period: Option<[u64; 2]>) -> [String; 2] {
        let Head {
            mut since,
            mut until,
            ..
        } = self.head;
        let mut members = String::new();
        if let Some([start, end]) = period {
            since = since.max(start);
            // A correction can follow the end of its period.
            if since < end {
                until = until.min(end);
            }
            members = format!(
                r#""period_start":"{}","period_end":"{}","#,
                time(start),
                time(end)
            );
        }
        let boot = self.head.process.boot;
        [
            time(since),
            format!(
                r#"{members}"until":"{}","boot":"{boot:016x}""#,
                time(until.max(since))
            ),
        ]
    }

    fn checkpoint_data(&self, number: u64) -> serde_json::Value {
        let Self {
            head, checkpoint, ..
        } = self;
        json!({
            "boot": format!("{:016x}", head.process.boot),
            "number": number,
            "state": checkpoint.state,
            "started": time(head.process.started),
            "previous": head.previous.map(|boot| format!("{boot:016x}")),
            "interval_ms": head.interval_ms,
            "since": time(head.since),
            "until": time(head.until),
            "unrecorded": head.unrecorded,
            "members": checkpoint.members,
            "left": checkpoint.left,
        })
    }
}

impl Checkpoint {
    pub(crate) const fn new(state: State, time: u64) -> Self {
        Self {
            state,
            time,
            members: BTreeMap::new(),
            left: BTreeMap::new(),
        }
    }
}

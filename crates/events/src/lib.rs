//! The events of one node: thresholds, bans, usage and operators' changes.
//!
//! Checks add to the meter and to a queue, both in memory. The [`Writer`]'s thread empties them into the event file
//! and the webhook's spool.
//!
//! [`usage`] sums the event files. The crate is only for Tollgate's own use. Its log lines keep their released targets.
//!
//! Invariants: a check never waits for I/O, and every event that is dropped is counted in [`Status`].

#![doc(hidden)]

mod format;
mod meter;
mod notices;
pub mod recent;
mod rotating_file;
mod status;
pub mod usage;
mod webhook;
mod writer;

use std::{borrow::Cow, sync::atomic::AtomicBool};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tollgate_limit::{Attributes, CheckOptions, Decision, KeyHash, Limit, LimitDecision, Nanos};
use tollgate_node::{Clock as _, CorrectionObserver, TokioClock};

pub use self::{
    format::Envelope,
    status::Status,
    writer::{Sinks, Writer},
};
use self::{
    format::Kind,
    meter::{Counts, Fill, Meter, Record},
    notices::Notices,
    recent::Recent,
    status::DropReason,
};

/// The most bytes of events that wait for the writer, apart from usage.
const MAX_QUEUE_BYTES: usize = 8 << 20;
/// The number of locks over which the tables spread their keys.
const SHARDS: usize = 64;

/// The state that checks share with the writer.
#[derive(Debug)]
pub struct Events {
    pub status: Status,
    pub recent: Recent,
    /// Whether there is a file or a webhook. Without one, usage is not metered.
    pub has_sink: bool,
    envelope: Envelope,
    clock: TokioClock,
    meter: Meter,
    notices: Notices,
    /// JSON Lines.
    queue: Mutex<String>,
    /// Wakes the writer.
    has_work: Notify,
    is_flush_due: AtomicBool,
}

impl Events {
    pub fn new(envelope: Envelope, clock: TokioClock, sinks: &Sinks) -> Self {
        Self {
            status: Status::new(clock.clone()),
            recent: Recent::default(),
            has_sink: !sinks.is_empty(),
            envelope,
            clock,
            meter: Meter::new(),
            notices: Notices::new(),
            queue: Mutex::default(),
            has_work: Notify::new(),
            is_flush_due: AtomicBool::new(false),
        }
    }

    /// Whether a check of this limit can cause an event.
    pub fn watches(limit: &Limit) -> bool {
        let can_ban = limit
            .representative_rule()
            .is_some_and(|it| it.ban.is_some());
        can_ban || limit.is_metered() || !limit.notify_at().is_empty()
    }

    /// Records a check that was not a peek.
    #[inline]
    pub fn observe(
        &self,
        now: Nanos,
        attributes: &Attributes<'_>,
        decision: &Decision,
        options: CheckOptions,
    ) {
        let is_admitted = decision.is_allowed();
        // If only other limits refused, this one's charge was rolled back, and its verdict is out of date.
        for one in decision
            .limits
            .iter()
            .filter(|it| is_admitted || it.refuses())
        {
            if one.limit.is_metered() && self.has_sink {
                let label = || format::label(&one.limit, attributes);
                self.add_usage(Record::Checks, one.key, Counts::of(one), label);
            }
            if one.rule.ban.is_some() || !one.limit.notify_at().is_empty() {
                let mut one = Cow::Borrowed(one);
                // An estimate that is settled for less would cause a false notice, and suppress the true one.
                if options.is_reservation {
                    one.to_mut().verdict.used =
                        one.verdict.used.saturating_sub(one.charged.units());
                }
                self.notify(now, attributes, &one);
            }
        }
    }

    fn notify(&self, now: Nanos, attributes: &Attributes<'_>, one: &LimitDecision) {
        let unix_ms = self.clock.unix_millis(now);
        self.notices.find(unix_ms, one, |notice| {
            let data = format::key_data(
                &format::label(&one.limit, attributes),
                one.key,
                &notice.members,
            )
            .to_string();
            self.publish(notice.kind, &notice.id, unix_ms, &data)
        });
    }

    pub fn audit(&self, data: &Value) {
        let id = self.envelope.unique_id().to_string();
        self.publish(Kind::Audit, &id, self.unix_ms(), &data.to_string());
    }

    /// Returns whether the queue had room.
    fn publish(&self, kind: Kind, id: &str, unix_ms: u64, data: &str) -> bool {
        let mut line = String::new();
        self.envelope
            .write(&mut line, kind, id, &format::time(unix_ms), data);
        let mut queue = self.queue.lock();
        if queue.len() + line.len() > MAX_QUEUE_BYTES {
            self.status.count_dropped(DropReason::Memory, 1);
            return false;
        }
        queue.push_str(&line);
        drop(queue);
        self.recent.push(kind, line);
        self.has_work.notify_one();
        true
    }

    #[inline]
    fn add_usage(
        &self,
        record: Record,
        key: KeyHash,
        counts: Counts,
        label: impl FnOnce() -> String,
    ) {
        match self.meter.add(record, key, counts, label) {
            Fill::Low => {}
            Fill::High => self.has_work.notify_one(),
            Fill::Overflowed => self.status.count_dropped(DropReason::Memory, 1),
        }
    }

    fn unix_ms(&self) -> u64 {
        self.clock.unix_millis(self.clock.now())
    }
}

impl CorrectionObserver for Events {
    fn correct(&self, limit: &str, key: KeyHash, units: i64) {
        if self.has_sink {
            let counts = Counts {
                units,
                ..Counts::default()
            };
            let label = || format!(r#""correction":true,"limit":{}"#, json!(limit));
            self.add_usage(Record::Corrections, key, counts, label);
        }
    }
}

#[inline]
fn shard_of(key: KeyHash) -> usize {
    key.slot().index() % SHARDS
}

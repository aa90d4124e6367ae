//! The events of one node: thresholds, bans, pauses, usage and operators' changes.
//!
//! Checks add their usage to the meter. The [`Recorder`] saves it in the journal every second, and turns each interval
//! into a batch of numbered records. Batches and other events wait in one [`Outbox`] for each destination. The
//! [`Writer`] runs the threads for all this, and [`usage`] sums the records.
//!
//! The crate is only for Tollgate's own use. Its log lines keep their released targets.
//!
//! Invariants: a check never waits for I/O, and every event that is dropped is counted in [`Status`].
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![cfg_attr(
    not(all(feature = "files", feature = "writer")),
    allow(dead_code, reason = "the full build reports it")
)]

mod batch;
mod format;
#[cfg(feature = "writer")]
mod history_log;
#[cfg(feature = "writer")]
mod journal;
mod members;
mod meter;
mod notices;
mod outbox;
pub mod recent;
#[cfg(feature = "writer")]
mod recorder;
#[cfg(feature = "writer")]
mod rotating_file;
mod status;
#[cfg(feature = "usage")]
pub mod usage;
#[cfg(feature = "writer")]
mod webhook;
#[cfg(feature = "writer")]
mod writer;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tollgate_config::EventType;
use tollgate_limit::{
    Attributes, Call, Cost, Decider, Decision, KeyHash, Limit, LimitCheck, MeteredCheck, NodeId,
    Policies, Policy, Usage, UsageItem,
};
use tollgate_node::{Clock as _, CorrectionObserver, TokioClock};
use tollgate_telemetry::{Event, History};

pub use self::{
    batch::Process,
    notices::CONFIRMATION_DELAY,
    outbox::{Destination, Outbox, WriteError},
    status::Status,
};
use self::{
    format::Envelope,
    members::Members,
    meter::{Counts, Fill, Meter, Record},
    notices::{Notices, Queued},
    status::DropReason,
};
#[cfg(feature = "writer")]
pub use self::{
    history_log::HistoryLog,
    recorder::{Recorder, Step},
    writer::{OpenError, Sinks, Writer},
};

/// The folder in the data directory that takes usage if no other destination does.
const USAGE_FOLDER: &str = "events";
/// The folder of the journal in the data directory.
const JOURNAL_FOLDER: &str = "usage";
/// The number of locks over which the tables spread their keys.
const SHARDS: usize = 64;
/// In every time zone, a month starts at a multiple of this.
const QUARTER_HOUR_MS: u64 = 900_000;

/// The state that checks share with the writer.
#[derive(Debug)]
pub struct Events {
    pub status: Status,
    history: Arc<History>,
    process: Process,
    envelope: Envelope,
    audits: AtomicU64,
    clock: TokioClock,
    meter: Meter,
    notices: Notices,
    outboxes: Vec<Arc<Outbox>>,
    members: Mutex<Members>,
    /// Whether this process has ever had a metered limit.
    is_metering: AtomicBool,
    meters_unlimited_tier: AtomicBool,
    /// Whether this process has ever had a limit that it [`watches`](Self::watches).
    watches_any: AtomicBool,
    /// Checks and corrections whose units are in no record, since the recorder's last step.
    unrecorded: AtomicU64,
    /// The requests that clients have reported as admitted without a check, since that step.
    unchecked: AtomicU64,
    /// Further such requests, which were reported with a check of a policy without `meter`.
    unmetered: AtomicU64,
    /// The refunds and settlements that clients have reported as given up, since that step.
    undelivered: AtomicU64,
    /// When the open interval began, in Unix milliseconds.
    interval_start: AtomicU64,
    /// The journal has all usage before this time, although an idle node does not write the time there.
    saved_until: Arc<AtomicU64>,
    pending_corrections: AtomicI64,
    /// Wakes the recorder.
    has_work: Notify,
}

impl Events {
    pub fn new(
        process: Process,
        clock: TokioClock,
        outboxes: Vec<Arc<Outbox>>,
        history: Arc<History>,
    ) -> Self {
        Self {
            status: Status::new(clock.clone()),
            history,
            envelope: Envelope::new(&process.cluster, &process.node),
            interval_start: AtomicU64::new(process.started),
            process,
            audits: AtomicU64::new(1),
            clock,
            meter: Meter::new(),
            notices: Notices::new(),
            outboxes,
            members: Mutex::default(),
            is_metering: AtomicBool::new(false),
            meters_unlimited_tier: AtomicBool::new(false),
            watches_any: AtomicBool::new(false),
            unrecorded: AtomicU64::new(0),
            unchecked: AtomicU64::new(0),
            unmetered: AtomicU64::new(0),
            undelivered: AtomicU64::new(0),
            saved_until: Arc::default(),
            pending_corrections: AtomicI64::new(0),
            has_work: Notify::new(),
        }
    }

    /// Whether a check of this limit can cause an event.
    pub fn watches(limit: &Limit) -> bool {
        let can_ban = limit
            .representative_rule()
            .is_some_and(|rule| rule.ban.is_some());
        can_ban || limit.is_metered() || !limit.notify_at().is_empty()
    }

    /// Whether any check can cause an event.
    #[inline]
    pub fn watches_checks(&self) -> bool {
        self.watches_any.load(Ordering::Relaxed)
    }

    /// Call this before the policies decide a check.
    pub fn handle_policies(&self, policies: &Policies) {
        let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        for limit in limits.filter(|limit| Self::watches(limit)) {
            self.watches_any.store(true, Ordering::Relaxed);
            if limit.is_metered() {
                self.is_metering.store(true, Ordering::Relaxed);
                self.meters_unlimited_tier
                    .fetch_or(limit.meters_unlimited_tier(), Ordering::Relaxed);
            }
        }
        self.has_work.notify_one();
    }

    pub fn handle_members(&self, current: BTreeMap<u64, String>) {
        self.members.lock().replace(current);
    }

    /// Records a check that was not a peek, and attaches its usage to the decision.
    ///
    /// `confirm` gets each estimate on credit that reaches a new threshold. After [`CONFIRMATION_DELAY`], it should pass
    /// the owner's verdict to [`notify`](Self::notify).
    #[inline]
    pub fn observe(
        &self,
        check: &MeteredCheck<'_, '_>,
        decision: &mut Decision,
        confirm: impl Fn(&LimitCheck),
    ) {
        let is_admitted = decision.is_allowed();
        let unix_ms = check.unix.ceil_millis();
        // If only other limits refused, this one's charge was rolled back, and its verdict is out of date.
        for decided in decision
            .limits
            .iter_mut()
            .filter(|decided| is_admitted || decided.refuses())
        {
            if decided.decider == Decider::Credit {
                if self.notices.needs_confirmation(unix_ms, decided) {
                    confirm(decided);
                }
            } else if decided.rule.ban.is_some() || !decided.limit.notify_at().is_empty() {
                // An estimate that is settled for less would cause a false notice, and suppress the true one.
                let estimate = if check.call == Call::Reserve {
                    decided.charged.units()
                } else {
                    0
                };
                let used = decided.verdict.used.saturating_sub(estimate);
                self.notify(unix_ms, check.attributes, decided, used);
            }
            if decided.limit.is_metered() {
                let usage = check.usage_of(decided);
                if self.record(check, &decided.limit, &usage, is_admitted) {
                    decided.usage = Some(usage);
                }
            }
        }
    }

    /// Whether checks need [`observe_unlimited`](Self::observe_unlimited).
    #[inline]
    pub fn meters_unlimited_tier(&self) -> bool {
        self.meters_unlimited_tier.load(Ordering::Relaxed)
    }

    /// As [`observe`](Self::observe), for the limits that did not decide because the check's tier is unlimited.
    /// They join the decision, so that its receipt can correct their usage, and a later limiter does not meter them again.
    pub fn observe_unlimited(
        &self,
        check: &MeteredCheck<'_, '_>,
        policy: &Policy,
        entry: &NodeId,
        decision: &mut Decision,
    ) {
        for limit in policy
            .limits()
            .iter()
            .filter(|limit| limit.meters_unlimited_tier())
        {
            if decision
                .limits
                .iter()
                .all(|decided| decided.limit.name() != limit.name())
                && decision.is_allowed()
                && limit.rule_of(check.attributes).is_none()
                && let Some(selection) = check.apply_metered(policy, limit)
            {
                let usage = check.usage_of_selected(limit, selection, false);
                let mut unlimited = LimitCheck::new(limit, selection, entry);
                unlimited.admit_as_unlimited();
                unlimited.usage = self.record(check, limit, &usage, true).then_some(usage);
                unlimited.is_listed = check.attributes.are_proxied();
                decision.limits.push(unlimited);
            }
        }
    }

    /// Returns whether the receipt should carry the usage.
    #[inline]
    fn record(
        &self,
        check: &MeteredCheck<'_, '_>,
        limit: &Limit,
        usage: &Usage,
        is_admitted: bool,
    ) -> bool {
        let counts = Counts {
            refused: (!is_admitted).into(),
            uncounted: (!usage.is_counted).into(),
            ..Counts::of_units(usage, signed(usage.cost))
        };
        self.add_usage(Record::Checks, usage, counts, || {
            format::label(limit, limit.metered_key(check.attributes)) + &format::time_zone(limit)
        });
        is_admitted && !limit.is_concurrency()
    }

    /// Publishes the new thresholds and bans of a key that has `used` this much.
    pub fn notify(
        &self,
        unix_ms: u64,
        attributes: &Attributes<'_>,
        decided: &LimitCheck,
        used: u64,
    ) {
        self.notices.find(unix_ms, decided, used, |notice| {
            let label = format::label(&decided.limit, decided.limit.display_key(attributes));
            let data = format::key_data(&label, decided.key, &notice.members).to_string();
            let subject = format::subject(&decided.limit.subject(attributes), decided.key);
            self.publish(notice.kind, &notice.id, unix_ms, &subject, &data)
        });
    }

    /// Publishes the pause of a key that ends at the Unix millisecond `until`.
    pub fn pause(&self, limit: &Limit, attributes: &Attributes<'_>, key: KeyHash, until: u64) {
        let label = format::label(limit, limit.display_key(attributes));
        let members = format!(r#""until":"{}""#, format::time(until));
        let data = format::key_data(&label, key, members).to_string();
        let subject = format::subject(&limit.subject(attributes), key);
        let id = format!("{}-pause-{}", format::hex(key), until / 1000);
        self.publish(EventType::Pause, &id, self.unix_ms(), &subject, &data);
    }

    /// Takes back the usage of a check whose caller never got the response.
    pub fn abandon(&self, decision: &Decision) {
        for item in UsageItem::all_of(decision) {
            self.correct(&item.limit, &item.usage, Cost::ZERO, None);
        }
    }

    pub fn count_unchecked(&self, requests: u64) {
        self.unchecked.fetch_add(requests, Ordering::Relaxed);
    }

    pub fn count_unmetered(&self, requests: u64) {
        self.unmetered.fetch_add(requests, Ordering::Relaxed);
    }

    pub fn count_undelivered(&self, adjustments: u64) {
        self.undelivered.fetch_add(adjustments, Ordering::Relaxed);
    }

    pub fn audit(&self, data: &Value) {
        let number = self.audits.fetch_add(1, Ordering::Relaxed);
        let id = format!("{:016x}-{number}", self.process.boot);
        let subject = data["action"].to_string();
        self.publish(
            EventType::Audit,
            &id,
            self.unix_ms(),
            &subject,
            &data.to_string(),
        );
    }

    fn publish(
        &self,
        kind: EventType,
        id: &str,
        unix_ms: u64,
        subject: &str,
        data: &str,
    ) -> Queued {
        let time = format::time(unix_ms);
        let line = self
            .envelope
            .line(format::type_name(kind), id, &time, subject, data)
            .to_string();
        let mut queued = Queued::Everywhere;
        for outbox in self.outboxes.iter().filter(|outbox| outbox.takes(kind)) {
            if !outbox.push_line(&line, &self.status) {
                queued = Queued::Partly;
            }
        }
        self.status.created.fetch_add(1, Ordering::Relaxed);
        self.history.add_event(Event {
            kind: format::type_name(kind).to_owned(),
            unix_ms,
            attributes: recent::attributes_of(data),
            json: line,
        });
        queued
    }

    #[inline]
    fn add_usage(
        &self,
        record: Record,
        usage: &Usage,
        counts: Counts,
        label: impl FnOnce() -> String,
    ) {
        match self.meter.add(record, usage, counts, label) {
            Fill::Low => {}
            Fill::High => self.has_work.notify_one(),
            Fill::Overflowed => {
                self.unrecorded.fetch_add(1, Ordering::Relaxed);
                self.status.count_dropped(DropReason::Memory, 1);
            }
        }
    }

    fn unix_ms(&self) -> u64 {
        self.clock.unix_millis(self.clock.now())
    }
}

impl CorrectionObserver for Events {
    fn correct(&self, limit: &str, usage: &Usage, actual: Cost, made: Option<u64>) {
        if actual != usage.cost {
            // The limit may be metered only on the node that issued the receipt.
            self.is_metering.store(true, Ordering::Relaxed);
            let counts = Counts::of_units(usage, signed(actual) - signed(usage.cost));
            // Without a billing period, only the time of its check puts a late correction in the right month.
            let checked = made
                .filter(|_| usage.period.is_none())
                .map(|made| made.saturating_mul(1000) / QUARTER_HOUR_MS * QUARTER_HOUR_MS)
                .filter(|quarter| {
                    quarter + QUARTER_HOUR_MS <= self.interval_start.load(Ordering::Relaxed)
                });
            let label = || {
                let label = format!(r#""correction":true,"limit":{}"#, json!(limit));
                match checked.map(format::time) {
                    Some(time) => format!(r#"{label},"checked":"{time}""#),
                    None => label,
                }
            };
            self.add_usage(Record::Corrections { checked }, usage, counts, label);
        }
    }

    fn abandon_pending(&self) {
        // The limit may be metered only on the node that issued the receipt.
        self.is_metering.store(true, Ordering::Relaxed);
        self.unrecorded.fetch_add(1, Ordering::Relaxed);
        self.count_pending(-1);
    }

    fn count_pending(&self, change: i64) {
        self.pending_corrections
            .fetch_add(change, Ordering::Relaxed);
    }
}

/// A cost is at most 2^53.
const fn signed(cost: Cost) -> i64 {
    cost.units().cast_signed()
}

#[inline]
fn shard_of(key: KeyHash) -> usize {
    key.slot().index() % SHARDS
}

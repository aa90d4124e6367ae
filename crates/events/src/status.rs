//! Counts created and dropped events, and words the node's problems with them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use tollgate_api::EventMetrics;
use tollgate_limit::Nanos;
use tollgate_node::{Clock as _, TokioClock};
use tracing::{info, warn};

/// How long a drop stays among the warnings.
const WARNING_TIME: Nanos = Nanos::from_millis(3_600_000);

#[derive(Debug)]
pub struct Status {
    pub(super) created: AtomicU64,
    /// The events in all outboxes.
    pub(super) pending: AtomicU64,
    pub(super) spool_bytes: AtomicU64,
    drops: Mutex<BTreeMap<DropReason, Drops>>,
    /// The error of each activity whose last attempt failed.
    failures: Mutex<BTreeMap<&'static str, String>>,
    /// The advice for each destination that nears its cap.
    nearly_full: Mutex<BTreeSet<&'static str>>,
    clock: TokioClock,
}

#[derive(Debug, Default)]
struct Drops {
    count: u64,
    warn_until: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DropReason {
    Memory,
    FileError,
    FileCap,
    SpoolError,
    SpoolCap,
    TooLarge,
}

impl Status {
    pub(super) fn new(clock: TokioClock) -> Self {
        Self {
            created: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            spool_bytes: AtomicU64::new(0),
            nearly_full: Mutex::default(),
            drops: Mutex::new(DropReason::ALL.map(|it| (it, Drops::default())).into()),
            failures: Mutex::default(),
            clock,
        }
    }

    pub(super) fn count_dropped(&self, reason: DropReason, count: u64) {
        if count == 0 {
            return;
        }
        let (now, mut all) = (self.clock.now(), self.drops.lock());
        let drops = all.entry(reason).or_default();
        if drops.warn_until <= now {
            warn!(
                reason = reason.name(),
                cause = reason.advice(),
                "dropping events"
            );
        }
        drops.count += count;
        drops.warn_until = now.saturating_add(WARNING_TIME);
    }

    /// Records the result of an attempt, and logs a change. `activity` completes "cannot".
    pub(super) fn record_attempt(&self, activity: &'static str, error: Option<impl ToString>) {
        let mut failures = self.failures.lock();
        if let Some(error) = error.map(|it| it.to_string()) {
            if !failures.contains_key(activity) {
                warn!(
                    activity,
                    error, "cannot deliver events; the node retries, so fix what `error` names"
                );
            }
            failures.insert(activity, error);
        } else if failures.remove(activity).is_some() {
            info!(activity, "delivering events again");
        }
    }

    /// Warns with `advice` while a destination is above three quarters of its cap.
    pub(super) fn record_fill(&self, advice: &'static str, bytes: u64, max_bytes: u64) {
        let mut nearly_full = self.nearly_full.lock();
        if bytes <= max_bytes / 4 * 3 {
            nearly_full.remove(advice);
        } else if nearly_full.insert(advice) {
            warn!(problem = advice, "events are near their disk cap");
        }
    }

    pub fn problems(&self) -> Vec<String> {
        let now = self.clock.now();
        let nearly_full = self.nearly_full.lock().clone();
        let drops = self.drops.lock();
        let failures = self.failures.lock();
        let recent = drops.iter().filter(|(_, it)| now < it.warn_until);
        let dropped = recent.map(|(reason, it)| {
            format!(
                "events were dropped ({} so far), because {}",
                it.count,
                reason.advice()
            )
        });
        let failed = failures
            .iter()
            .map(|(activity, error)| format!("cannot {activity}: {error}"));
        dropped
            .chain(failed)
            .chain(nearly_full.into_iter().map(str::to_owned))
            .collect()
    }

    pub fn metrics(&self) -> EventMetrics {
        let drops = self.drops.lock();
        EventMetrics {
            created: self.created.load(Ordering::Relaxed),
            pending: self.pending.load(Ordering::Relaxed),
            dropped: drops
                .iter()
                .map(|(reason, it)| (reason.name(), it.count))
                .collect(),
            spool_bytes: self.spool_bytes.load(Ordering::Relaxed),
        }
    }
}

impl DropReason {
    const ALL: [Self; 6] = [
        Self::Memory,
        Self::FileError,
        Self::FileCap,
        Self::SpoolError,
        Self::SpoolCap,
        Self::TooLarge,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::FileError => "file_error",
            Self::FileCap => "file_cap",
            Self::SpoolError => "spool_error",
            Self::SpoolCap => "spool_cap",
            Self::TooLarge => "too_large",
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Memory => {
                "they arose faster than they were written; check the disk, or meter fewer keys"
            }
            Self::FileError => "events.file could not be written; check its disk and permissions",
            Self::FileCap => {
                "the oldest event file was deleted; collect the rotated files sooner, or raise events.max_disk_mb"
            }
            Self::SpoolError => {
                "the webhook's spool was unwritable or damaged; check the disk of data_dir"
            }
            Self::TooLarge => {
                "the webhook responded with 413 to a single event; raise the receiver's body limit"
            }
            Self::SpoolCap => {
                "the webhook's spool was full; fix the receiver, or raise events.max_disk_mb"
            }
        }
    }
}

//! Tracks whether a CPU limit is throttling a member, so that checks wait for it instead of failing over.
//!
//! The kernel stops a process that has used its CPU quota until the next period, normally for up to 100 ms. Its peers
//! cannot tell that from a crash, so the node announces it when it resumes. For the next [`HOLD`], it and its peers
//! use longer timeouts. They do so for all owners, because a check can also pass through a standby or a relay, and the
//! load that throttles one member is likely to reach the next.
//!
//! A node never extends a deadline that the operator has set. If that is above 50 ms, it waits five eighths of it for a
//! throttled owner, up to 250 ms. Checks still fail over during the first stop after a quiet minute, and during a stop
//! of over 250 ms, as with a longer period.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tollgate_limit::Nanos;

/// The silence that throttling can explain: one period at each end of a link.
pub(crate) const MAX_SILENCE: Nanos = Nanos::from_millis(200);
/// How long the longer timeouts last. This spans the gaps between bursts, whose first stop would each cause failovers.
const HOLD: Nanos = Nanos::from_millis(60_000);
const ANNOUNCEMENT_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// At most the shortest timeout for an owner, so that a sample is due after any stop that matters.
const SAMPLE_INTERVAL: Nanos = Nanos::from_millis(20);
const THROTTLED_SAMPLE_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// The kernel's account of this process's CPU limit.
pub trait CpuLimit: fmt::Debug + Send + Sync {
    /// Whether the process was throttled since the previous call.
    fn was_throttled(&self, now: Nanos) -> bool;
}

/// Has no effect until [`enable`](Self::enable) is called.
#[derive(Debug, Default)]
pub(crate) struct Throttling {
    settings: OnceLock<Settings>,
    /// When the longer timeouts end, in nanoseconds.
    held_until: AtomicU64,
    schedule: Mutex<Schedule>,
}

#[derive(Debug)]
struct Settings {
    limit: Arc<dyn CpuLimit>,
    /// What to add to the deadline; `None` if explicit timeouts leave no time to wait longer.
    extension: Option<Nanos>,
}

#[derive(Debug, Default)]
struct Schedule {
    next_sample: Nanos,
    next_announcement: Nanos,
}

impl Throttling {
    pub(crate) fn enable(&self, limit: Arc<dyn CpuLimit>, extension: Option<Nanos>) {
        self.settings.get_or_init(|| Settings { limit, extension });
    }

    /// Records that this node or a peer was throttled.
    pub(crate) fn handle_throttled(&self, now: Nanos) {
        let until = now.saturating_add(HOLD).as_nanos();
        self.held_until.fetch_max(until, Ordering::Relaxed);
    }

    /// What to add to the check deadline, while this node waits for throttled members.
    #[inline]
    pub(crate) fn extension(&self, now: Nanos) -> Option<Nanos> {
        if now.as_nanos() >= self.held_until.load(Ordering::Relaxed) {
            return None;
        }
        self.settings.get()?.extension
    }

    /// Whether a peer that connects now has missed an announcement, and would have to wait for the next.
    pub(crate) fn has_announced(&self, now: Nanos) -> bool {
        now < self.schedule.lock().next_announcement
    }

    /// Asks the kernel if that is due. Returns whether to tell the peers.
    pub(crate) fn sample(&self, now: Nanos) -> bool {
        let mut schedule = self.schedule.lock();
        let Some(settings) = self.settings.get().filter(|_| now >= schedule.next_sample) else {
            return false;
        };
        if !settings.limit.was_throttled(now) {
            schedule.next_sample = now.saturating_add(SAMPLE_INTERVAL);
            return false;
        }
        schedule.next_sample = now.saturating_add(THROTTLED_SAMPLE_INTERVAL);
        self.handle_throttled(now);
        let is_due = now >= schedule.next_announcement;
        if is_due {
            schedule.next_announcement = now.saturating_add(ANNOUNCEMENT_INTERVAL);
        }
        is_due
    }
}

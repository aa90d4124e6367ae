//! Wakes the maintenance task, which sleeps while the node is idle, and shares the overload that it measures.

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{error::Elapsed, timeout},
};
use tollgate_limit::Nanos;
use tollgate_store::Store;
use tollgate_telemetry::CallerProblems;

use crate::{
    congestion::{Congestion, CongestionGauge, SEVERE_ABOVE},
    distance::Distance,
    task::EssentialTasks,
    throttling::Throttling,
    watch,
};

/// The slack allows for one delay on each hop of an indirect probe: from this node to a helper, on to the target, back
/// to the helper, and back to this node.
const INDIRECT_PROBE_HOPS: u64 = 4;
/// By this time QUIC repeats its packets so rarely that a new handshake would finish sooner.
const MAX_HANDSHAKE_PATIENCE: Nanos = Nanos::from_millis(20_000);

#[derive(Debug, Default)]
pub(crate) struct Activity {
    has_counter_changed: AtomicBool,
    /// How many more checks need not wake the task.
    quiet_checks: AtomicI32,
    /// What `quiet_checks` began with.
    granted_checks: AtomicI32,
    /// Without a standby, no change is urgent.
    is_alone: AtomicBool,
    wake: Notify,
    /// Its receivers are notified only when it reaches zero.
    leaving_members: watch::Sender<usize>,
    slack_ns: AtomicU64,
    congestion: Mutex<CongestionGauge>,
    pub(crate) throttling: Throttling,
    pub(crate) distance: Distance,
    /// Both the transport and the checks add to it.
    pub(crate) caller_problems: CallerProblems,
    /// It is here because every part of the node that spawns a task has this struct.
    pub(crate) tasks: EssentialTasks,
}

impl Activity {
    /// Wakes the task to replicate a changed counter. Under load it is one atomic read.
    #[inline]
    pub(crate) fn mark_counter_changed(&self) {
        if !self.has_counter_changed.load(Ordering::Relaxed) {
            self.has_counter_changed.store(true, Ordering::Relaxed);
            self.wake();
        }
    }

    /// As [`mark_counter_changed`](Self::mark_counter_changed), unless the change can wait and the task will run soon.
    #[inline]
    pub(crate) fn mark_checked(&self, store: &Store) {
        if !self.has_counter_changed.load(Ordering::Relaxed)
            && ((store.has_urgent() && !self.is_alone.load(Ordering::Relaxed))
                || self.quiet_checks.fetch_sub(1, Ordering::AcqRel) <= 1)
        {
            self.mark_counter_changed();
        }
    }

    pub(crate) fn set_alone(&self, is_alone: bool) {
        self.is_alone.store(is_alone, Ordering::Relaxed);
    }

    /// Promises that the task will run by its timer before a new change is due. This many checks can wait for that.
    pub(crate) fn expect_timed_run(&self, checks: i32) {
        self.granted_checks.store(checks, Ordering::Relaxed);
        self.quiet_checks.store(checks, Ordering::Release);
    }

    /// Whether a counter has changed since the last call. Ends the promise of a timed run.
    pub(crate) fn take_counter_changed(&self) -> bool {
        let left = self.quiet_checks.swap(0, Ordering::AcqRel);
        let granted = self.granted_checks.load(Ordering::Relaxed);
        self.has_counter_changed.swap(false, Ordering::Relaxed) || (1..granted).contains(&left)
    }

    /// Wakes the task for another reason, as when a connection to a peer needs attention.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// What throttling or distance adds to the check deadline.
    #[inline]
    pub(crate) fn deadline_extension(&self, now: Nanos) -> Nanos {
        let throttled = self.throttling.extension(now).unwrap_or_default();
        throttled.max(self.distance.extension())
    }

    /// The time to add to failure detection timeouts because the maintenance task runs late.
    pub(crate) fn slack(&self) -> Nanos {
        Nanos::new(self.slack_ns.load(Ordering::Relaxed))
    }

    /// Runs `work` with a timeout of `limit` plus the slack, which is read only once `limit` has passed.
    pub(crate) async fn timeout_with_slack<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let mut work = pin!(work);
        match timeout(limit, &mut work).await {
            Ok(done) => Ok(done),
            Err(_elapsed) => timeout(self.slack().into(), work).await,
        }
    }

    /// As [`timeout_with_slack`](Self::timeout_with_slack), but also allows for congestion. This is for work that is
    /// expensive to start again, such as a handshake.
    pub(crate) async fn patient_timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let mut work = pin!(work);
        match self.timeout_with_slack(limit, &mut work).await {
            Ok(done) => Ok(done),
            Err(_elapsed) => {
                let patience = self.congestion().patience().min(MAX_HANDSHAKE_PATIENCE);
                timeout(patience.into(), work).await
            }
        }
    }

    /// The part of the slack that is meant for one network hop.
    pub(crate) fn hop_delay(&self) -> Nanos {
        Nanos::new(self.slack().as_nanos() / INDIRECT_PROBE_HOPS)
    }

    pub(crate) fn congestion(&self) -> Congestion {
        self.congestion.lock().read()
    }

    /// The extra wait before a message to a peer is repeated, because this node or its peers run late.
    pub(crate) fn retry_delay(&self) -> Nanos {
        self.slack()
            .saturating_add(self.congestion().peer_backoff())
    }

    pub(crate) fn set_congestion(&self, now: Nanos, congestion: Congestion) {
        self.congestion.lock().set(now, congestion);
    }

    pub(crate) fn detect_stall(&self, now: Nanos, late: Nanos) {
        self.congestion.lock().detect_stall(now, late);
    }

    /// Whether so many members are leaving that their handoffs take priority over new replicas. A crash in those
    /// seconds can lose slots, whose keys are then degraded.
    pub(crate) fn is_mass_leave(&self) -> bool {
        *self.leaving_members.borrow() as u64 > SEVERE_ABOVE
    }

    /// Waits until no member is leaving. Cancel safe.
    pub(crate) async fn all_left(&self) {
        let mut leaving = self.leaving_members.subscribe();
        drop(leaving.wait_for(|count| *count == 0).await);
    }

    pub(crate) fn set_leaving_members(&self, count: usize) {
        self.leaving_members
            .send_if_modified(|it| std::mem::replace(it, count) > 0 && count == 0);
    }

    pub(crate) fn set_slack(&self, slack: Nanos) {
        self.slack_ns.store(slack.as_nanos(), Ordering::Relaxed);
    }
}

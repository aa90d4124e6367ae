//! Detects that this process did not run, for example because of a signal, a suspend or CPU starvation.
//!
//! A *stall* is a gap between two heartbeats, and [`Threshold`] lists what follows from its length. A *long* stall lasts
//! more than one check deadline. A request is *late* if it may have waited through a long stall.
//!
//! A stalled process wakes with old requests in its buffers. Their senders have since asked another node, so deciding
//! them would count them twice. A request does not reveal its age, because its time budget starts when it is read.
//!
//! The node reads its buffers in many batches, and the heartbeat may resume before the last one.
//! Every batch within one check deadline after a long stall is therefore late. By the end of that time
//! the old requests are assumed to have been read. If one was not, its sender rolls the charge back. A sender that has
//! declared this node down cannot, so after a very long stall the peer server also waits until this node has rejoined.
//!
//! Checks from this node's own clients went to no other node. After a stall shorter than [`REPLACED_AFTER`] the node
//! still owns its keys, and keeps deciding those checks.
//!
//! INV-LATE-COUNTS-NOTHING: if [`StallWatch::is_late`] is true for a batch of peers' requests, the node
//! responds "too late" and changes no counter. Every batch calls it, so it must be cheap: four atomic loads.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::Nanos;

use crate::sabotage::{self, Sabotage};

/// How often to call [`StallWatch::heartbeat`].
pub const HEARTBEAT: Nanos = Nanos::from_millis(10);

/// The shortest silence after which a member can be declared down and lose its slots.
pub const REPLACED_AFTER: Nanos = Nanos::from_millis(1_000);

/// The time in which the node reads the clients' requests that arrived during a stall.
const STALL_DRAIN_TIME: Nanos = Nanos::from_millis(150);

/// The durations with which a stall is compared. [`StallWatch::threshold`] has their values.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Threshold {
    /// Clients may have given up on the requests that waited.
    Delayed,
    /// Peers have given up on theirs.
    Late,
    /// Standbys have decided in this node's place, so it must prove again that it has all counts.
    FailedOver,
    /// Peers may have declared this node down, and taken over its slots.
    Replaced,
    /// A stall that begins within this time after the last stall shows that the node is starved of CPU.
    Repeated,
}

/// A stall of more than one check deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongStall {
    /// The time between the two beats around it.
    pub length: Nanos,
}

/// The heartbeat of one process or thread. One task calls `heartbeat`, and any thread may query it.
#[derive(Debug)]
pub struct StallWatch {
    late_threshold: AtomicU64,
    /// The configured check deadline.
    drain_time: Nanos,
    /// The configured wait for an owner, or zero if it is adaptive.
    forward_timeout: Nanos,
    last_beat: AtomicU64,
    /// The end of an announced sleep, or zero: see [`expect_sleep_until`](Self::expect_sleep_until).
    idle_until: AtomicU64,
    /// Requests are late until this instant: the end of the last long stall plus `drain_time`. All times are nanoseconds.
    late_until: AtomicU64,
    /// Like `late_until`, but only for stalls long enough for this node to be replaced.
    may_be_replaced_until: AtomicU64,
    /// The length of the last stall, which applies until `stall_drained_at`.
    stall: AtomicU64,
    stall_drained_at: AtomicU64,
}

impl StallWatch {
    /// Starts watching. A gap longer than `check_deadline` is a long stall, and requests are late for one
    /// more deadline after it.
    #[must_use]
    pub const fn new(now: Nanos, check_deadline: Nanos) -> Self {
        Self {
            late_threshold: AtomicU64::new(check_deadline.as_nanos()),
            drain_time: check_deadline,
            forward_timeout: Nanos::ZERO,
            last_beat: AtomicU64::new(now.as_nanos()),
            idle_until: AtomicU64::new(0),
            late_until: AtomicU64::new(0),
            may_be_replaced_until: AtomicU64::new(0),
            stall: AtomicU64::new(0),
            stall_drained_at: AtomicU64::new(0),
        }
    }

    /// Assumes that peers wait this long before they fail over.
    #[must_use]
    pub const fn with_forward_timeout(mut self, forward_timeout: Nanos) -> Self {
        self.forward_timeout = forward_timeout;
        self
    }

    /// Records a heartbeat and returns the long stall that preceded it, if any. Call it every [`HEARTBEAT`] from one task.
    pub fn heartbeat(&self, now: Nanos) -> Option<LongStall> {
        let length = self.stalled_for(now);
        let is_long = length > self.threshold(Threshold::Late);
        // Store these first, so that a reader that sees the new beat also sees them.
        if is_long {
            let late_until = now.saturating_add(self.drain_time).as_nanos();
            self.late_until.fetch_max(late_until, Ordering::Release);
        }
        if length > self.threshold(Threshold::Replaced) {
            let until = now.saturating_add(self.drain_time.min(STALL_DRAIN_TIME));
            self.may_be_replaced_until
                .fetch_max(until.as_nanos(), Ordering::Release);
        }
        let stall = self.current_stall(now);
        if stall > self.last_stall(now) {
            let drained_at = now.saturating_add(STALL_DRAIN_TIME).as_nanos();
            self.stall.store(stall, Ordering::Relaxed);
            self.stall_drained_at.store(drained_at, Ordering::Release);
        }
        self.last_beat.fetch_max(now.as_nanos(), Ordering::Release);
        self.idle_until.store(0, Ordering::Release);
        is_long.then_some(LongStall { length })
    }

    /// Announces that an idle process may not beat before `until`. Only the time after that counts as a
    /// stall. The next beat cancels the announcement.
    pub fn expect_sleep_until(&self, until: Nanos) {
        self.idle_until.store(until.as_nanos(), Ordering::Release);
    }

    /// Whether a request handled at `now` may have waited through a long stall.
    #[must_use]
    pub fn is_late(&self, now: Nanos) -> bool {
        if sabotage::is(Sabotage::PausedNodeCounts) {
            return false;
        }
        // `exceeds` must load `last_beat` before this loads `late_until`: see `heartbeat`.
        self.exceeds(now, Threshold::Late)
            || now.as_nanos() < self.late_until.load(Ordering::Acquire)
    }

    /// Whether peers may have taken over this node's slots during a stall, without it knowing yet.
    #[must_use]
    pub fn may_be_replaced(&self, now: Nanos) -> bool {
        if sabotage::is(Sabotage::PausedNodeCounts) {
            return false;
        }
        self.exceeds(now, Threshold::Replaced)
            || now.as_nanos() < self.may_be_replaced_until.load(Ordering::Acquire)
    }

    /// Whether the next heartbeat will end a stall in which standbys have decided in this node's place.
    #[inline]
    #[must_use]
    pub fn have_peers_failed_over(&self, now: Nanos) -> bool {
        self.exceeds(now, Threshold::FailedOver)
    }

    /// How long a client's request that is read at `now` may have waited through a stall; zero if there was none.
    #[must_use]
    pub fn recent_stall(&self, now: Nanos) -> Nanos {
        Nanos::new(self.current_stall(now).max(self.last_stall(now)))
    }

    /// Sets how much longer than the configured deadline peers now wait. A gap within that time is no long stall.
    pub fn set_deadline_extension(&self, extension: Nanos) {
        let threshold = self.drain_time.saturating_add(extension).as_nanos();
        self.late_threshold.store(threshold, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn threshold(&self, threshold: Threshold) -> Nanos {
        match threshold {
            Threshold::Delayed => Nanos::from_millis(20),
            Threshold::Late => Nanos::new(self.late_threshold.load(Ordering::Relaxed)),
            // Standbys count little in less than 250 ms, and a busy host has too many of those stalls.
            Threshold::FailedOver => self
                .forward_timeout
                .clamp(Nanos::from_millis(250), REPLACED_AFTER),
            Threshold::Replaced => REPLACED_AFTER,
            Threshold::Repeated => Nanos::from_millis(500),
        }
    }

    /// Whether the stall that the next heartbeat will end is longer than `threshold`.
    #[inline]
    pub(crate) fn exceeds(&self, now: Nanos, threshold: Threshold) -> bool {
        self.stalled_for(now) > self.threshold(threshold)
    }

    /// This includes an announced sleep, because the stall may have begun at any time during it.
    fn current_stall(&self, now: Nanos) -> u64 {
        if self.stalled_for(now) < self.threshold(Threshold::Delayed) {
            return 0;
        }
        let last_beat = self.last_beat.load(Ordering::Acquire);
        now.as_nanos().saturating_sub(last_beat)
    }

    fn last_stall(&self, now: Nanos) -> u64 {
        match now.as_nanos() < self.stall_drained_at.load(Ordering::Acquire) {
            true => self.stall.load(Ordering::Relaxed),
            false => 0,
        }
    }

    #[inline]
    pub(crate) fn stalled_for(&self, now: Nanos) -> Nanos {
        // Load `idle_until` first: `heartbeat` stores `last_beat` before it clears `idle_until`.
        let idle_until = self.idle_until.load(Ordering::Acquire);
        let last_beat = self.last_beat.load(Ordering::Acquire);
        now.saturating_sub(Nanos::new(last_beat.max(idle_until)))
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::{LongStall, StallWatch};
    use crate::testing::at;

    const DEADLINE: Nanos = at(50);

    #[test]
    fn a_stall_is_reported_until_its_requests_have_been_read() {
        let watch = StallWatch::new(at(0), at(5_000));
        watch.expect_sleep_until(at(500));
        assert_eq!(watch.recent_stall(at(510)), Nanos::ZERO);
        assert_eq!(watch.recent_stall(at(700)), at(700));
        // The requests make the next heartbeats late too.
        for now in [700, 760, 840] {
            watch.heartbeat(at(now));
            assert_eq!(watch.recent_stall(at(now)), at(700));
        }
        assert_eq!(watch.recent_stall(at(850)), Nanos::ZERO);
    }

    #[test]
    fn a_steady_heartbeat_is_never_late() {
        let watch = StallWatch::new(at(1_000), DEADLINE);
        for beat in 1..100 {
            let now = at(1_000 + beat * 10);
            assert!(!watch.is_late(now));
            assert_eq!(watch.heartbeat(now), None);
        }
        assert!(
            !watch.is_late(at(1_990 + 50)),
            "the deadline itself is in time"
        );
    }

    #[test]
    fn a_batch_read_before_the_first_heartbeat_is_late() {
        let watch = StallWatch::new(at(0), DEADLINE);
        assert!(watch.is_late(at(51)));
    }

    #[test]
    fn batches_of_one_deadline_after_the_long_stall_are_late() {
        let watch = StallWatch::new(at(0), DEADLINE);
        let stall = LongStall { length: at(5_000) };
        assert_eq!(watch.heartbeat(at(5_000)), Some(stall));
        assert!(watch.is_late(at(5_000)));
        for beat in [5_010, 5_020, 5_030, 5_040] {
            assert_eq!(
                watch.heartbeat(at(beat)),
                None,
                "a long stall is reported once"
            );
        }
        assert!(watch.is_late(at(5_049)));
        assert!(!watch.is_late(at(5_050)));
    }

    #[test]
    fn only_a_very_long_stall_lets_others_take_over() {
        let watch = StallWatch::new(at(0), DEADLINE);
        assert!(!watch.may_be_replaced(at(1_000)));
        assert!(watch.may_be_replaced(at(1_001)));
        let _short = watch.heartbeat(at(1_000));
        assert!(watch.is_late(at(1_000)) && !watch.may_be_replaced(at(1_000)));
        let _long = watch.heartbeat(at(2_001));
        assert!(watch.may_be_replaced(at(2_050)));
        assert!(!watch.may_be_replaced(at(2_051)));
    }

    #[test]
    fn a_gap_within_an_extended_deadline_is_not_a_long_stall() {
        let watch = StallWatch::new(at(0), DEADLINE);
        watch.set_deadline_extension(at(350));
        assert_eq!(watch.heartbeat(at(400)), None);
        assert!(watch.is_late(at(801)));
        watch.set_deadline_extension(Nanos::ZERO);
        assert!(watch.is_late(at(451)));
    }

    #[test]
    fn a_backward_clock_step_is_not_a_long_stall() {
        let watch = StallWatch::new(at(100), DEADLINE);
        assert_eq!(watch.heartbeat(at(20)), None);
        assert!(!watch.is_late(at(110)));
        assert_eq!(watch.heartbeat(at(110)), None);
    }

    #[cfg(any(debug_assertions, feature = "sabotage"))]
    #[test]
    fn the_mutant_ignores_a_long_stall() {
        use crate::sabotage::{Sabotage, set};
        let watch = StallWatch::new(at(0), DEADLINE);
        set(Some(Sabotage::PausedNodeCounts));
        assert!(!watch.is_late(at(5_000)));
        set(None);
        assert!(watch.is_late(at(5_000)));
    }
}

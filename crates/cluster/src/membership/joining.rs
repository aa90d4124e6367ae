//! Joining: decides when a starting node may become *active*, and so own *slots* (partitions of the keys).
//!
//! The node contacts its *seeds* (the configured peer addresses), copies a member list, and then waits for the counters
//! of its future slots, so that no counts are lost (guarantee P6). It is *warm* once they have arrived. It becomes
//! active without them after [`WARM_TIMEOUT`], so that checks are answered (P3). If no seed responds, it starts alone.
//!
//! Invariant: if every node that responded has refused it, no timeout makes it active.

use tollgate_limit::Nanos;

/// The default time that a node waits for any member to respond before it starts alone.
pub const JOIN_TIMEOUT: Nanos = Nanos::from_millis(3_000);

/// How long a node waits for its slots' counters after copying the member list.
pub const WARM_TIMEOUT: Nanos = Nanos::from_millis(3_000);

/// The interval between reports that this node is being refused.
pub const REFUSED_AGAIN_AFTER: Nanos = Nanos::from_millis(60_000);

/// Whether seeds are configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seeds {
    /// No seeds: the node starts a cluster.
    None,
    /// The node joins the cluster of its seeds.
    Some,
}

/// The outcome of a timeout, which the caller logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinTimeoutOutcome {
    /// No member responded within the join timeout, so the node starts alone.
    Alone,
    /// Every node that responded refused this one, so it keeps waiting. Reported at most once per
    /// [`REFUSED_AGAIN_AFTER`].
    Refused,
    /// Some counters did not arrive in time, so the node becomes active without them.
    Cold,
}

/// The progress of one node's join. Once done, it stays done.
///
/// Report events with the `handle_*` methods, and call [`handle_timeout`](Self::handle_timeout) at the
/// time that [`poll_timeout`](Self::poll_timeout) returns.
#[derive(Clone, Debug)]
pub struct Joining {
    join_timeout: Nanos,
    /// When to stop waiting, or to report a refusal; `None` when done.
    deadline: Option<Nanos>,
    progress: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    NoResponse,
    /// Every node that responded refused this one.
    Refused,
    /// A member accepted this node.
    Found,
    /// The member list was copied; the counters are still to come.
    MembersCopied,
}

impl Joining {
    /// Starts joining; `join_timeout` is [`JOIN_TIMEOUT`] unless configured.
    #[must_use]
    pub fn new(now: Nanos, seeds: Seeds, join_timeout: Nanos) -> Self {
        let deadline = match seeds {
            Seeds::None => None,
            Seeds::Some => Some(now.saturating_add(join_timeout)),
        };
        Self {
            join_timeout,
            deadline,
            progress: Progress::NoResponse,
        }
    }

    /// A member responded, which extends the wait for the member list and overrides refusals by others.
    pub fn handle_accepted(&mut self, now: Nanos) {
        if self.progress == Progress::MembersCopied {
            return;
        }
        let refused = self.progress == Progress::Refused;
        self.progress = Progress::Found;
        if let Some(deadline) = &mut self.deadline {
            let later = now.saturating_add(self.join_timeout);
            *deadline = if refused { later } else { later.max(*deadline) };
        }
    }

    /// A peer refused to let this node join, for a reason that will not resolve itself. Ignored after any acceptance.
    pub fn handle_refused(&mut self) {
        if self.progress == Progress::NoResponse {
            self.progress = Progress::Refused;
        }
    }

    /// The refusals have stopped and no member has accepted this node, so the join timeout restarts.
    pub fn handle_refusals_over(&mut self, now: Nanos) {
        if self.progress == Progress::Refused {
            self.progress = Progress::NoResponse;
            self.deadline = self.deadline.map(|_| now.saturating_add(self.join_timeout));
        }
    }

    /// The member list was copied, which starts the wait for counters.
    pub fn handle_members_fetched(&mut self, now: Nanos) {
        if self.progress != Progress::MembersCopied {
            self.progress = Progress::MembersCopied;
            self.deadline = self.deadline.map(|_| now.saturating_add(WARM_TIMEOUT));
        }
    }

    /// All available counters of the node's future slots have arrived. Ignored until the member list is
    /// copied, because the slots are unknown before that.
    pub fn handle_counters_received(&mut self) {
        if self.progress == Progress::MembersCopied {
            self.deadline = None;
        }
    }

    /// Keeps a node that is waiting for its counters from giving up before `until`.
    pub fn postpone(&mut self, until: Nanos) {
        if self.progress == Progress::MembersCopied {
            self.deadline = self.deadline.map(|deadline| deadline.max(until));
        }
    }

    /// Past the deadline, ends the join at any stage, unless peers refuse this node. Returns what
    /// to log: nothing if a member responded but the member list was never copied.
    pub fn handle_timeout(&mut self, now: Nanos) -> Option<JoinTimeoutOutcome> {
        if now < self.deadline? {
            return None;
        }
        match self.progress {
            Progress::NoResponse => {
                self.deadline = None;
                Some(JoinTimeoutOutcome::Alone)
            }
            Progress::Refused => {
                self.deadline = Some(now.saturating_add(REFUSED_AGAIN_AFTER));
                Some(JoinTimeoutOutcome::Refused)
            }
            Progress::Found => {
                self.deadline = None;
                None
            }
            Progress::MembersCopied => {
                self.deadline = None;
                Some(JoinTimeoutOutcome::Cold)
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<Nanos> {
        self.deadline
    }

    /// Whether the node may become active.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        self.deadline.is_none()
    }

    /// Whether the member list has yet to be copied from a seed.
    #[must_use]
    pub fn needs_members(&self) -> bool {
        !self.is_done() && self.progress != Progress::MembersCopied
    }
}

#[cfg(test)]
mod tests {
    use super::{
        JOIN_TIMEOUT, JoinTimeoutOutcome, Joining, REFUSED_AGAIN_AFTER, Seeds, WARM_TIMEOUT,
    };
    use crate::testing::at;

    #[test]
    fn without_seeds_it_is_done_at_once() {
        let mut joining = Joining::new(at(5), Seeds::None, JOIN_TIMEOUT);
        assert!(joining.is_done());
        assert_eq!(joining.poll_timeout(), None);
        joining.handle_members_fetched(at(6));
        assert!(joining.is_done(), "done stays done");
    }

    #[test]
    fn the_join_needs_the_member_list_and_then_the_counters() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        assert!(!joining.is_done());
        joining.handle_counters_received();
        assert!(!joining.is_done(), "its slots are not known yet");
        joining.handle_members_fetched(at(10));
        assert!(
            !joining.is_done(),
            "it would own slots without their counts"
        );
        joining.handle_counters_received();
        assert!(joining.is_done());
        joining.handle_accepted(at(20));
        joining.handle_members_fetched(at(30));
        assert!(joining.is_done(), "done stays done");
        assert_eq!(joining.handle_timeout(at(9_000)), None);
    }

    #[test]
    fn missing_counters_end_the_join_after_the_warm_timeout() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_members_fetched(at(2_900));
        let end = at(2_900).saturating_add(WARM_TIMEOUT);
        assert_eq!(joining.handle_timeout(at(3_000)), None);
        // None of these events extends the deadline.
        joining.handle_accepted(at(4_000));
        joining.handle_refused();
        joining.handle_refusals_over(at(4_000));
        joining.handle_members_fetched(at(4_000));
        assert_eq!(joining.poll_timeout(), Some(end));
        assert_eq!(joining.handle_timeout(at(5_899)), None);
        assert!(!joining.is_done());
        assert_eq!(joining.handle_timeout(end), Some(JoinTimeoutOutcome::Cold));
        assert!(joining.is_done());
    }

    #[test]
    fn without_a_response_the_node_starts_alone() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        assert_eq!(joining.poll_timeout(), Some(at(3_000)));
        assert_eq!(joining.handle_timeout(at(2_999)), None);
        assert!(!joining.is_done());
        assert_eq!(
            joining.handle_timeout(at(3_000)),
            Some(JoinTimeoutOutcome::Alone)
        );
        assert!(joining.is_done());
        assert_eq!(joining.handle_timeout(at(9_000)), None, "reported once");
    }

    #[test]
    fn responses_extend_the_wait_for_the_member_list() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_accepted(at(2_900));
        joining.handle_accepted(at(2_800));
        assert_eq!(joining.handle_timeout(at(3_000)), None);
        assert!(!joining.is_done());
        assert_eq!(joining.poll_timeout(), Some(at(5_900)));
        assert_eq!(joining.handle_timeout(at(5_900)), None);
        assert!(joining.is_done(), "the members stopped responding");
    }

    #[test]
    fn a_refused_node_keeps_waiting_and_reports_once_a_minute() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_refused();
        assert_eq!(joining.handle_timeout(at(2_999)), None);
        let mut events = Vec::new();
        for second in 3..=130 {
            joining.handle_refused();
            events.extend(joining.handle_timeout(at(second * 1_000)));
        }
        assert_eq!(events, [JoinTimeoutOutcome::Refused; 3]);
        assert_eq!(REFUSED_AGAIN_AFTER, at(60_000));
        assert!(!joining.is_done());
    }

    #[test]
    fn one_acceptance_overrides_refusals() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_refused();
        let events = joining.handle_timeout(at(3_000));
        assert_eq!(events, Some(JoinTimeoutOutcome::Refused));
        joining.handle_accepted(at(10_000));
        joining.handle_refused();
        assert_eq!(joining.poll_timeout(), Some(at(13_000)));
        assert_eq!(joining.handle_timeout(at(13_000)), None);
        assert!(joining.is_done());
    }

    #[test]
    fn the_join_timeout_restarts_when_refusals_stop() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_refused();
        let events = joining.handle_timeout(at(3_000));
        assert_eq!(events, Some(JoinTimeoutOutcome::Refused));
        joining.handle_refusals_over(at(10_000));
        assert_eq!(joining.handle_timeout(at(12_999)), None);
        assert_eq!(
            joining.handle_timeout(at(13_000)),
            Some(JoinTimeoutOutcome::Alone)
        );
    }

    #[test]
    fn a_refused_node_joins_once_it_has_a_member_list() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_refused();
        joining.handle_members_fetched(at(70_000));
        joining.handle_counters_received();
        assert!(joining.is_done());
        joining.handle_refused();
        assert_eq!(joining.handle_timeout(at(90_000)), None);
        assert!(joining.is_done());
    }
}

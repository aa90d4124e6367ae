//! Decides when a starting node may become active, and so own slots.
//!
//! The node fetches a member list from its seeds. It then waits for the counters of its future slots, so that no counts
//! are lost. It becomes active without them after [`WARM_TIMEOUT`], so that checks are answered. If no seed responds,
//! it starts alone.
//!
//! ```text
//! NoResponse <--> Refused
//!     |              |
//!     +--> Accepted <+
//!             |
//!      AwaitingCounters --> Done
//! ```
//!
//! A fetched member list leads to `AwaitingCounters` from any earlier state.
//!
//! Invariant: a timeout leads to `Done` from every state but `Refused`, so a refused node never starts alone.

use tollgate_limit::Nanos;

/// The default time that a node waits for any member to respond before it starts alone.
pub const JOIN_TIMEOUT: Nanos = Nanos::from_millis(3_000);

/// How long a node waits for its slots' counters after fetching the member list. A node is *warm* once it has those
/// counters, and *cold* without them.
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
    state: State,
    /// When the current state times out. Unused once done.
    deadline: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    NoResponse,
    /// Every node that responded refused this one.
    Refused,
    /// A member accepted this node, but the members are not known yet.
    Accepted,
    AwaitingCounters,
    Done,
}

impl Joining {
    /// Starts joining; `join_timeout` is [`JOIN_TIMEOUT`] unless configured.
    #[must_use]
    pub fn new(now: Nanos, seeds: Seeds, join_timeout: Nanos) -> Self {
        let state = match seeds {
            Seeds::None => State::Done,
            Seeds::Some => State::NoResponse,
        };
        Self {
            join_timeout,
            state,
            deadline: now.saturating_add(join_timeout),
        }
    }

    /// A member accepted this node, which extends the wait for the member list and overrides refusals by others.
    pub fn handle_accepted(&mut self, now: Nanos) {
        let restarted = now.saturating_add(self.join_timeout);
        match self.state {
            State::NoResponse | State::Accepted => {
                self.enter(State::Accepted, self.deadline.max(restarted));
            }
            // This state's deadline only paces the reports of the refusal.
            State::Refused => self.enter(State::Accepted, restarted),
            State::AwaitingCounters | State::Done => {}
        }
    }

    /// A peer refused to let this node join, for a reason that will not resolve itself. Ignored after any acceptance.
    pub fn handle_refused(&mut self) {
        if self.state == State::NoResponse {
            self.state = State::Refused;
        }
    }

    /// The refusals have stopped and no member has accepted this node, so the join timeout restarts.
    pub fn handle_refusals_over(&mut self, now: Nanos) {
        if self.state == State::Refused {
            self.enter(State::NoResponse, now.saturating_add(self.join_timeout));
        }
    }

    /// The seeds' addresses have only now become known, so the join timeout restarts.
    pub fn restart_search_timeout(&mut self, now: Nanos) {
        if matches!(self.state, State::NoResponse | State::Accepted) {
            self.deadline = self.deadline.max(now.saturating_add(self.join_timeout));
        }
    }

    /// The member list was fetched, which starts the wait for counters.
    pub fn handle_members_fetched(&mut self, now: Nanos) {
        if self.needs_members() {
            self.enter(State::AwaitingCounters, now.saturating_add(WARM_TIMEOUT));
        }
    }

    /// All available counters of the node's future slots have arrived. Ignored until the member list is fetched,
    /// because the slots are unknown before that.
    pub fn handle_counters_received(&mut self) {
        if self.state == State::AwaitingCounters {
            self.state = State::Done;
        }
    }

    /// Keeps a node that is waiting for its counters from giving up before `until`. The caller uses this when a
    /// member has crashed, because that member's counters arrive only after it is declared down.
    pub fn postpone(&mut self, until: Nanos) {
        if self.state == State::AwaitingCounters {
            self.deadline = self.deadline.max(until);
        }
    }

    /// Past the deadline, ends the join at any stage, unless peers refuse this node. Returns what to log: nothing if a
    /// member accepted this node but the member list was never fetched.
    pub fn handle_timeout(&mut self, now: Nanos) -> Option<JoinTimeoutOutcome> {
        if now < self.deadline {
            return None;
        }
        let outcome = match self.state {
            State::Refused => {
                self.deadline = now.saturating_add(REFUSED_AGAIN_AFTER);
                return Some(JoinTimeoutOutcome::Refused);
            }
            State::NoResponse => Some(JoinTimeoutOutcome::Alone),
            State::AwaitingCounters => Some(JoinTimeoutOutcome::Cold),
            State::Accepted | State::Done => None,
        };
        self.state = State::Done;
        outcome
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<Nanos> {
        if self.is_done() {
            None
        } else {
            Some(self.deadline)
        }
    }

    /// Whether the node may become active.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        matches!(self.state, State::Done)
    }

    /// Whether the member list has yet to be fetched from a seed.
    #[must_use]
    pub fn needs_members(&self) -> bool {
        match self.state {
            State::NoResponse | State::Refused | State::Accepted => true,
            State::AwaitingCounters | State::Done => false,
        }
    }

    const fn enter(&mut self, state: State, deadline: Nanos) {
        self.state = state;
        self.deadline = deadline;
    }
}

#[cfg(test)]
mod tests {
    use super::{
        JOIN_TIMEOUT,
        JoinTimeoutOutcome::{Alone, Cold, Refused},
        Joining, REFUSED_AGAIN_AFTER, Seeds, WARM_TIMEOUT,
    };
    use crate::testing::at;

    #[test]
    fn a_join_without_seeds_completes_at_once() {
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
        assert_eq!(joining.handle_timeout(end), Some(Cold));
        assert!(joining.is_done());
    }

    #[test]
    fn without_a_response_the_node_starts_alone() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        assert_eq!(joining.poll_timeout(), Some(at(3_000)));
        assert_eq!(joining.handle_timeout(at(2_999)), None);
        assert!(!joining.is_done());
        assert_eq!(joining.handle_timeout(at(3_000)), Some(Alone));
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
        assert_eq!(events, [Refused; 3]);
        assert_eq!(REFUSED_AGAIN_AFTER, at(60_000));
        assert!(!joining.is_done());
    }

    #[test]
    fn one_acceptance_overrides_refusals() {
        let mut joining = Joining::new(at(0), Seeds::Some, JOIN_TIMEOUT);
        joining.handle_refused();
        assert_eq!(joining.handle_timeout(at(3_000)), Some(Refused));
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
        assert_eq!(joining.handle_timeout(at(3_000)), Some(Refused));
        joining.handle_refusals_over(at(10_000));
        assert_eq!(joining.handle_timeout(at(12_999)), None);
        assert_eq!(joining.handle_timeout(at(13_000)), Some(Alone));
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

//! Decides when to stop forwarding checks to a peer that does not respond.
//!
//! The breaker opens on a lost connection, on [`TIMEOUTS_IN_A_ROW`] consecutive timeouts, or on one timeout during
//! which nothing arrived from the peer. Only a response to a ping closes it.
//!
//! It bounds the cost of a dead peer: only the checks in flight and at most
//! [`TIMEOUTS_IN_A_ROW`] more wait for it, each within its own deadline.

use tollgate_limit::Nanos;

/// This many consecutive timeouts open the breaker.
pub const TIMEOUTS_IN_A_ROW: u8 = 3;

/// How often an open breaker's peer is pinged.
pub const PING_INTERVAL: Nanos = Nanos::from_millis(100);

/// Why a breaker opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenReason {
    /// The connection broke.
    ConnectionLost,
    /// [`TIMEOUTS_IN_A_ROW`] consecutive checks timed out.
    Timeouts,
    /// One timeout during which nothing at all came from the peer.
    Silence,
}

/// A state transition, which the caller logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BreakerTransition {
    /// Checks are no longer sent to the peer.
    Opened(OpenReason),
    /// Checks are sent again.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Closed { timeouts: u8 },
    Open,
}

/// The circuit breaker of one peer, initially closed. The `handle_*` methods report events. Those that can open or
/// close it return the transition.
#[derive(Clone, Copy, Debug)]
pub struct Breaker {
    state: State,
}

impl Default for Breaker {
    fn default() -> Self {
        Self::new()
    }
}

impl Breaker {
    /// A closed breaker.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            state: State::Closed { timeouts: 0 },
        }
    }

    /// The connection broke.
    pub const fn handle_lost(&mut self) -> Option<BreakerTransition> {
        self.open(OpenReason::ConnectionLost)
    }

    /// A check sent at `sent_at` timed out. `last_heard` is when anything was last received from the peer.
    pub fn handle_timeout(
        &mut self,
        sent_at: Nanos,
        last_heard: Nanos,
    ) -> Option<BreakerTransition> {
        let State::Closed { timeouts } = &mut self.state else {
            return None;
        };
        if last_heard <= sent_at {
            return self.open(OpenReason::Silence);
        }
        *timeouts = timeouts.saturating_add(1);
        if *timeouts >= TIMEOUTS_IN_A_ROW {
            return self.open(OpenReason::Timeouts);
        }
        None
    }

    /// A check got a response. This does not close the breaker, because a response that was already in
    /// flight does not show that the peer has recovered.
    pub const fn handle_answer(&mut self) {
        if let State::Closed { timeouts } = &mut self.state {
            *timeouts = 0;
        }
    }

    /// A ping got a response, which closes the breaker.
    pub const fn handle_pong(&mut self) -> Option<BreakerTransition> {
        let transition = match self.state {
            State::Closed { .. } => None,
            State::Open => Some(BreakerTransition::Closed),
        };
        self.state = State::Closed { timeouts: 0 };
        transition
    }

    /// Whether checks must bypass the peer.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    const fn open(&mut self, why: OpenReason) -> Option<BreakerTransition> {
        if self.is_open() {
            return None;
        }
        self.state = State::Open;
        Some(BreakerTransition::Opened(why))
    }
}

#[cfg(test)]
mod tests {
    use super::{Breaker, BreakerTransition, OpenReason};
    use crate::testing::at;

    #[test]
    fn a_lost_connection_opens_the_breaker_once() {
        let mut breaker = Breaker::new();
        let opened = Some(BreakerTransition::Opened(OpenReason::ConnectionLost));
        assert_eq!(breaker.handle_lost(), opened);
        assert!(breaker.is_open());
        assert_eq!(breaker.handle_lost(), None);
        assert_eq!(breaker.handle_timeout(at(1), at(0)), None);
    }

    #[test]
    fn one_timeout_from_a_silent_peer_opens_the_breaker() {
        let opened = Some(BreakerTransition::Opened(OpenReason::Silence));
        for (last_heard, turn) in [(9, opened), (10, opened), (11, None)] {
            let mut breaker = Breaker::new();
            assert_eq!(breaker.handle_timeout(at(10), at(last_heard)), turn);
            assert_eq!(breaker.is_open(), turn.is_some());
        }
    }

    #[test]
    fn three_consecutive_timeouts_open_the_breaker() {
        let mut breaker = Breaker::new();
        for _ in 0..2 {
            for _ in 0..2 {
                assert_eq!(breaker.handle_timeout(at(10), at(11)), None);
            }
            breaker.handle_answer();
            assert!(!breaker.is_open(), "a response resets the count");
        }
        for _ in 0..2 {
            assert_eq!(breaker.handle_timeout(at(10), at(11)), None);
        }
        let opened = Some(BreakerTransition::Opened(OpenReason::Timeouts));
        assert_eq!(breaker.handle_timeout(at(10), at(11)), opened);
    }

    #[test]
    fn only_a_pong_closes_the_breaker() {
        let mut breaker = Breaker::new();
        breaker.handle_lost();
        breaker.handle_answer();
        assert!(breaker.is_open());
        assert_eq!(breaker.handle_pong(), Some(BreakerTransition::Closed));
        assert_eq!(breaker.handle_pong(), None);
        assert!(!breaker.is_open());
    }

    #[test]
    fn a_pong_resets_the_timeout_count_and_the_breaker_can_open_again() {
        let mut breaker = Breaker::new();
        let timeout = |breaker: &mut Breaker| breaker.handle_timeout(at(10), at(11));
        assert_eq!([timeout(&mut breaker), timeout(&mut breaker)], [None; 2]);
        assert_eq!(breaker.handle_pong(), None);
        for _ in 0..2 {
            assert_eq!([timeout(&mut breaker), timeout(&mut breaker)], [None; 2]);
            assert_eq!(
                timeout(&mut breaker),
                Some(BreakerTransition::Opened(OpenReason::Timeouts))
            );
            assert_eq!(timeout(&mut breaker), None, "it is already open");
            assert!(breaker.is_open());
            assert_eq!(breaker.handle_pong(), Some(BreakerTransition::Closed));
        }
    }
}

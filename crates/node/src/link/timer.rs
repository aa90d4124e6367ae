//! The timed work of a link to a peer.
//!
//! `run` fails the requests that pass their deadline. [`Link::tick`] pings a failing peer and closes a silent
//! connection. It also resends unacknowledged adjustments (refunds and rollbacks), and any
//! announcement of the operator state (overrides and switches) or of this node's status that did
//! not fit into the send queue.
//!
//! An overloaded node sees timeouts even from healthy peers. It therefore adds *slack* to its failure detection
//! timeouts while it runs late. *Silence* is how long the link has awaited a response without receiving any.
//!
//! A timeout counts towards opening the circuit breaker only if the peer is to blame. The peer is not to blame if:
//! - the silence is shorter than half the slack;
//! - the request's timeout was no longer than a round trip; or
//! - this node noticed the timeout more than [`OWN_LATENESS`] after the deadline.

use std::sync::{Arc, atomic::Ordering};

use tollgate_cluster::{Failure, PING_INTERVAL, Turn};
use tollgate_limit::Nanos;
use tollgate_wire::peer::{MemberStatus, Request, StateMessage, put_request};
use tracing::{debug, info, warn};

use super::{Link, PING_BIT, Response, STATE_ID, STATUS_ID, State};
use crate::{clock::Clock as _, transport::close::CloseCode};

/// A connection is replaced after this much silence, as QUIC's retransmissions have become rare
/// and the checks that they would deliver can no longer be rolled back.
const REDIAL_AFTER: Nanos = Nanos::from_millis(2_000);
/// A timeout that this node notices later than this is its own fault, and is not held against the peer.
const OWN_LATENESS: Nanos = Nanos::from_millis(10);

/// Times out the requests in flight. Sleeps without a timer while there are none.
pub(super) async fn run(link: Arc<Link>) {
    loop {
        let changed = link.timer.notified();
        match link.expire(link.clock.now()) {
            Some(next) => drop(tokio::time::timeout_at(link.clock.instant(next), changed).await),
            None => changed.await,
        }
    }
}

impl Link {
    /// Fails the requests that are past their deadline, and returns the next deadline.
    fn expire(self: &Arc<Self>, now: Nanos) -> Option<Nanos> {
        let mut state = self.state.lock();
        let earliest = state.in_flight.next_deadline()?;
        if earliest > now {
            return Some(earliest);
        }
        let last_heard = state.health.last_heard.unwrap_or_default();
        let is_excused =
            state.health.silence(now).as_nanos() < self.activity.slack().as_nanos() / 2;
        let State {
            in_flight,
            breaker,
            late,
            ..
        } = &mut *state;
        let mut changes = Vec::new();
        in_flight.expire(now, |number, pending| {
            self.counters.timeouts.increment();
            late.handle_timeout(now, number, pending.sent_at);
            let was_too_short =
                pending.deadline.saturating_sub(pending.sent_at) <= self.round_trip();
            if is_excused || was_too_short || now.saturating_sub(pending.deadline) > OWN_LATENESS {
                breaker.handle_late_timeout();
            } else {
                changes.extend(breaker.handle_timeout(pending.sent_at, last_heard));
            }
            pending.payload.respond(Response::Failed(Failure::Timeout));
        });
        let next = state.in_flight.next_deadline();
        for turn in changes {
            self.handle_breaker_change(&state, turn);
        }
        drop(state);
        if is_excused {
            self.activity.wake();
        } else {
            self.probe(now);
        }
        next
    }

    /// Retransmits unacknowledged messages, pings a failing peer and closes a silent connection. Returns
    /// whether another tick is needed in [`PING_INTERVAL`].
    pub(crate) fn tick(&self, now: Nanos, slack: Nanos) -> bool {
        if self.state_pending.swap(false, Ordering::Relaxed) {
            self.send_state();
        }
        if self.status_pending.swap(false, Ordering::Relaxed) {
            self.send_status(&self.statuses.with_all_losses(now));
        }
        let mut state = self.state.lock();
        state.unacked.expire(now);
        let Some(connection) = &state.connection else {
            return true;
        };
        let silence = state.health.silence(now);
        // Wait longer under overload: a handshake is the most expensive request for a busy peer.
        let max_silence = REDIAL_AFTER.saturating_add(slack).saturating_add(slack);
        if silence.min(now.saturating_sub(state.connected_at)) > max_silence {
            CloseCode::Replaced.close(connection);
        }
        let due: Vec<_> = match self.is_usable() {
            true => state
                .unacked
                .due(now, PING_INTERVAL.saturating_add(slack))
                .collect(),
            false => Vec::new(),
        };
        let is_failing = state.breaker.is_open() || silence > PING_INTERVAL.saturating_add(slack);
        let has_pending_adjustments = !state.unacked.is_empty();
        // While a response is outstanding, ping at most once per `slack`, to spare a busy peer.
        let may_ping =
            silence == Nanos::ZERO || now.saturating_sub(state.health.last_ping) >= slack;
        drop(state);
        if may_ping && (is_failing || !due.is_empty()) {
            self.ping(now);
        }
        for (sequence, adjustment) in due {
            self.send_adjustment(sequence, &adjustment);
        }
        is_failing || has_pending_adjustments
    }

    /// Pings a peer whose health is in doubt, at most once in [`PING_INTERVAL`] or the slack, whichever is longer.
    pub(crate) fn probe(&self, now: Nanos) {
        if now.saturating_sub(self.health().last_ping) >= PING_INTERVAL.max(self.activity.slack()) {
            self.ping(now);
            self.activity.wake();
        }
    }

    /// Announces the operator state: its digest, or only the switches if the peer is older. If the send queue is full,
    /// the next tick sends it.
    pub(crate) fn send_state(&self) {
        let put = self.send_queue.put(|writer| {
            if self.supports(StateMessage::VERSION) {
                let digest = StateMessage::Digest(self.statuses.state_digest());
                let put = |body: &mut Vec<u8>| digest.put(body);
                return writer.versioned_frame(StateMessage::VERSION, STATE_ID, Nanos::MAX, put);
            }
            let request = Request::Switches(self.switches.registers());
            writer.frame(STATE_ID, Nanos::MAX, |body| put_request(body, &request))
        });
        if put.is_err() {
            self.state_pending.store(true, Ordering::Relaxed);
            debug!(peer = %self.peer, "delayed the operator state: the send queue is full");
        }
    }

    /// Sends this node's status, if the peer supports that. If the send queue is full, the next tick sends it.
    pub(crate) fn send_status(&self, status: &MemberStatus) {
        if !self.supports(MemberStatus::VERSION) {
            return;
        }
        let put = self.send_queue.put(|writer| {
            writer.versioned_frame(MemberStatus::VERSION, STATUS_ID, Nanos::MAX, |body| {
                status.put(body)
            })
        });
        self.status_pending
            .fetch_or(put.is_err(), Ordering::Relaxed);
    }

    /// Pings the peer. A pong closes the breaker.
    pub(crate) fn ping(&self, now: Nanos) {
        let mut state = self.state.lock();
        state.health.last_ping = now;
        if state.connection.is_none() {
            return;
        }
        state.health.expect_response(now);
        drop(state);
        let (id, deadline) = (PING_BIT | now.as_nanos(), now.saturating_add(PING_INTERVAL));
        let put = self.send_queue.put(|writer| {
            // The digest shares the ping's packet, so an idle cluster repairs its operator state without extra packets.
            let digest = self.statuses.state_digest();
            if digest != 0 && self.supports(StateMessage::VERSION) {
                let put = |body: &mut Vec<u8>| StateMessage::Digest(digest).put(body);
                writer.versioned_frame(StateMessage::VERSION, STATE_ID, deadline, put)?;
            }
            writer.frame(id, deadline, |body| put_request(body, &Request::Ping))
        });
        if put.is_err() {
            debug!(peer = %self.peer, "dropped a ping: the send queue is full");
        }
    }

    pub(super) fn handle_breaker_change(&self, state: &State, turn: Turn) {
        let peer = &self.peer;
        match turn {
            Turn::Opened(opening) => {
                self.counters.openings.increment();
                self.usable.store(false, Ordering::Release);
                warn!(%peer, ?opening, "breaker opened: checks of this peer fall back");
            }
            Turn::Closed => {
                info!(%peer, "breaker closed: the peer answers");
                self.update_usable(state);
            }
        }
    }

    pub(super) fn update_usable(&self, state: &State) {
        let is_usable = state.connection.is_some() && !state.breaker.is_open();
        self.usable.store(is_usable, Ordering::Release);
        if is_usable {
            self.became_usable.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::{Switch, SwitchBoard};
    use tollgate_limit::NodeId;
    use tollgate_wire::identity::BootId;

    use super::*;
    use crate::{
        clock::TokioClock,
        link::{
            LinkContext,
            send_queue::{StreamHandle, tests::ids},
        },
        status::StatusBoard,
    };

    /// Drains the send queue and returns the frame ids.
    async fn sent(link: &Link, stream: &Arc<StreamHandle>) -> Vec<u64> {
        let mut out = Vec::new();
        link.send_queue.take(stream, || Nanos::ZERO, &mut out).await;
        ids(&out)
    }

    #[tokio::test]
    async fn a_switch_update_is_retried_once_the_send_queue_has_room() {
        let switches = Arc::new(SwitchBoard::default());
        let identity = crate::gossip::tests::identity("n1", 1);
        let context = LinkContext {
            clock: TokioClock::system(),
            adjustments: Arc::default(),
            switches: Arc::clone(&switches),
            statuses: Arc::new(StatusBoard::new(identity, None, Arc::default())),
            activity: Arc::default(),
        };
        let link = Link::new(NodeId::new("n2").unwrap(), BootId(1), 1, context);
        let stream = link.send_queue.connect();
        let fill = || {
            link.send_queue
                .put(|writer| writer.frame(1, Nanos::MAX, |body| put_request(body, &Request::Ping)))
        };
        while fill().is_ok() {}
        let by = NodeId::new("n1").unwrap();
        switches.set((&by, 0), Switch::Kill, true);
        link.send_state();
        assert!(!sent(&link, &stream).await.contains(&STATE_ID));
        link.tick(Nanos::ZERO, Nanos::ZERO);
        assert_eq!(sent(&link, &stream).await, [STATE_ID]);
        link.tick(Nanos::ZERO, Nanos::ZERO);
        fill().unwrap();
        assert_eq!(sent(&link, &stream).await, [1], "sent only once");
    }
}

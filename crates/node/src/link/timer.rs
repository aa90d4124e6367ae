//! The timed work of a link to a peer: request timeouts, pings and retransmissions.
//!
//! [`run`] fails the requests that pass their deadline. The node's maintenance task calls [`Link::tick`] for the rest:
//! pinging a failing peer, replacing a silent connection, and resending unacknowledged *adjustments* (such as refunds).
//!
//! *Silence* is how long the link has awaited a response without receiving any. An overloaded node sees silence even
//! from healthy peers, so it waits longer by its *slack*: zero normally, and four times its own delay under overload.
//!
//! | Silence above | Effect | With 200 ms of slack |
//! | --- | --- | --- |
//! | slack / 2 | Timeouts count towards opening the circuit breaker | 100 ms |
//! | [`PING_INTERVAL`] + slack | The peer is failing, and ticks ping it | 300 ms |
//! | [`REDIAL_AFTER`] + 2 * slack | The connection is replaced | 2.4 s |

use std::sync::{Arc, atomic::Ordering};

use tollgate_cluster::{BreakerTransition, Failure, PING_INTERVAL};
use tollgate_limit::Nanos;
use tollgate_wire::peer::{MemberStatus, Request, StateMessage, put_request};
use tracing::{debug, info, warn};

use super::{Link, PING_BIT, Response, STATE_ID, STATUS_ID, State};
use crate::{clock::Clock as _, transport::close::CloseCode};

/// By this time QUIC has backed off so far that a new connection recovers sooner. The link also tracks a timed-out
/// check for only 2 s, so it could not roll back the charge of one that the old connection delivered later.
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
        let is_silence_short =
            state.health.silence(now).as_nanos() < self.activity.slack().as_nanos() / 2;
        let State {
            in_flight,
            breaker,
            late_replies,
            ..
        } = &mut *state;
        let mut transitions = Vec::new();
        in_flight.expire(now, |number, pending| {
            self.counters.timeouts.increment();
            // The peer may still charge the check and reply. That charge must then be rolled back.
            late_replies.handle_timeout(now, number, pending.sent_at);
            let had_time_to_reply =
                pending.deadline.saturating_sub(pending.sent_at) > self.round_trip();
            let is_noticed_late = now.saturating_sub(pending.deadline) > OWN_LATENESS;
            let is_peer_at_fault = had_time_to_reply && !is_silence_short && !is_noticed_late;
            if is_peer_at_fault {
                transitions.extend(breaker.handle_timeout(pending.sent_at, last_heard));
            }
            pending.payload.respond(Response::Failed(Failure::Timeout));
        });
        let next = state.in_flight.next_deadline();
        for transition in transitions {
            self.handle_breaker_change(&state, transition);
        }
        drop(state);
        if is_silence_short {
            // A ping would add to the overload. Wake the maintenance task, whose ticks ping if the silence lasts.
            self.activity.wake();
        } else {
            self.ping_if_due(now);
        }
        next
    }

    /// Does the link's periodic work. Returns whether another tick is needed in [`PING_INTERVAL`].
    pub(crate) fn tick(&self, now: Nanos, slack: Nanos) -> bool {
        self.send_delayed_announcements(now);
        let mut state = self.state.lock();
        state.unacked.expire(now);
        if state.connection.is_none() {
            return true;
        }
        state.close_if_silent(now, slack);
        let overdue_after = PING_INTERVAL.saturating_add(slack);
        let to_resend: Vec<_> = match self.is_usable() {
            true => state.unacked.due(now, overdue_after).collect(),
            false => Vec::new(),
        };
        let is_failing = state.breaker.is_open() || state.health.silence(now) > overdue_after;
        let should_ping = (is_failing || !to_resend.is_empty()) && state.may_ping(now, slack);
        let needs_tick = is_failing || !state.unacked.is_empty();
        drop(state);

        if should_ping {
            self.ping(now);
        }
        for (sequence, adjustment) in to_resend {
            self.send_adjustment(sequence, &adjustment);
        }
        needs_tick
    }

    /// Sends the announcements that did not fit into the send queue earlier.
    fn send_delayed_announcements(&self, now: Nanos) {
        if self.state_pending.swap(false, Ordering::Relaxed) {
            self.send_operator_state();
        }
        if self.status_pending.swap(false, Ordering::Relaxed) {
            self.send_status(&self.statuses.full_status(now));
        }
    }

    /// Pings a peer whose health is in doubt, and wakes the maintenance task to follow up. Does nothing if the last
    /// ping was within [`PING_INTERVAL`], or within the slack if that is longer.
    pub(crate) fn ping_if_due(&self, now: Nanos) {
        if now.saturating_sub(self.health().last_ping) >= PING_INTERVAL.max(self.activity.slack()) {
            self.ping(now);
            self.activity.wake();
        }
    }

    /// Announces the *operator state* (overrides and switches) by its digest, so that a peer with
    /// another digest fetches it. An older protocol version has only switches, which are sent in
    /// full. If the queue is full, the next tick retries.
    pub(crate) fn send_operator_state(&self) {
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

    /// Sends this node's status (its release, zone and other facts that gossip omits), if the peer supports that. If
    /// the send queue is full, the next tick sends it.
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
        // The pong echoes the id, so the send time in it gives the round trip without a record of the ping.
        let id = PING_BIT | now.as_nanos();
        let deadline = now.saturating_add(PING_INTERVAL);
        let put = self.send_queue.put(|writer| {
            // The digest shares the ping's packet, so an idle cluster repairs its operator state without extra packets.
            let digest = self.statuses.state_digest();
            let has_operator_state = digest != 0;
            if has_operator_state && self.supports(StateMessage::VERSION) {
                let put = |body: &mut Vec<u8>| StateMessage::Digest(digest).put(body);
                writer.versioned_frame(StateMessage::VERSION, STATE_ID, deadline, put)?;
            }
            writer.frame(id, deadline, |body| put_request(body, &Request::Ping))
        });
        if put.is_err() {
            debug!(peer = %self.peer, "dropped a ping: the send queue is full");
        }
    }

    pub(super) fn handle_breaker_change(&self, state: &State, transition: BreakerTransition) {
        let peer = &self.peer;
        match transition {
            BreakerTransition::Opened(opening) => {
                self.counters.breaker_openings.increment();
                self.usable.store(false, Ordering::Release);
                warn!(%peer, ?opening, "breaker opened: checks of this peer fall back");
            }
            BreakerTransition::Closed => {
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

impl State {
    /// Closes the connection if it has been silent for too long. The link then dials a new one.
    fn close_if_silent(&self, now: Nanos, slack: Nanos) {
        // The slack counts twice, because a handshake is the most expensive request for a busy peer.
        let max_silence = REDIAL_AFTER.saturating_add(slack).saturating_add(slack);
        let connection_age = now.saturating_sub(self.connected_at);
        if let Some(connection) = &self.connection
            && self.health.silence(now).min(connection_age) > max_silence
        {
            CloseCode::Replaced.close(connection);
        }
    }

    /// While a response is outstanding, pings are at least `slack` apart, to spare a busy peer.
    fn may_ping(&self, now: Nanos, slack: Nanos) -> bool {
        self.health.silence(now) == Nanos::ZERO
            || now.saturating_sub(self.health.last_ping) >= slack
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
        link.send_operator_state();
        assert!(!sent(&link, &stream).await.contains(&STATE_ID));
        link.tick(Nanos::ZERO, Nanos::ZERO);
        assert_eq!(sent(&link, &stream).await, [STATE_ID]);
        link.tick(Nanos::ZERO, Nanos::ZERO);
        fill().unwrap();
        assert_eq!(sent(&link, &stream).await, [1], "sent only once");
    }
}

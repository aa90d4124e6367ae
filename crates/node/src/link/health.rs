//! Tracks whether a peer responds, pings it while it is failing, and resends what it has missed.
//!
//! A peer's *silence* starts when this node expects a response, and ends with any response. An idle peer is not silent.
//!
//! The node calls [`Link::tick`] every [`PING_INTERVAL`] for as long as a link has work. A pong closes the link's
//! circuit breaker and measures the round trip.
//!
//! An overloaded node sees silence even from healthy peers, so it waits longer by its *slack*: zero normally, and four
//! times its own delay under overload. [`Congestion`] also delays repeated pings and the replacement of a connection.
//!
//! | Silence above | Effect | With 200 ms of slack |
//! | --- | --- | --- |
//! | [`PING_INTERVAL`] + slack | The peer is failing, and ticks ping it | 300 ms |
//! | [`REDIAL_AFTER`] + 2 * slack | The connection is replaced | 2.4 s |

use std::sync::atomic::Ordering;

use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::Nanos;
use tollgate_wire::peer::Request;
use tracing::debug;

use super::{Fingerprints, Link, round_trip_estimate::RoundTrips, session::FrameId};
use crate::{
    congestion::{Congestion, LATE_AFTER, refutation_lifetime},
    transport::close::CloseCode,
};

/// By this time QUIC has backed off so far that a new connection recovers sooner.
const REDIAL_AFTER: Nanos = Nanos::from_millis(2_000);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Health {
    pub(crate) last_heard: Option<Nanos>,
    /// Since when a response has been expected and none has arrived.
    pub(crate) silent_since: Option<Nanos>,
    pub(crate) last_ping: Nanos,
    pub(crate) round_trips: RoundTrips,
    /// When the peer last showed that it is running without serving this node.
    pub(crate) last_unreliable: Option<Nanos>,
    /// Until when the peer counts as late, although it has responded.
    refuted_until: Nanos,
}

impl Health {
    /// Starts the silence timer, unless it is running or the peer has responded after `since`.
    pub(super) fn expect_response(&mut self, since: Nanos) {
        if self.last_heard.is_none_or(|heard| heard <= since) {
            self.silent_since.get_or_insert(since);
        }
    }

    pub(super) fn handle_response(&mut self, now: Nanos) {
        let silence = self.silence(now);
        if silence >= LATE_AFTER {
            let until = now.saturating_add(refutation_lifetime(silence));
            self.refuted_until = self.refuted_until.max(until);
        }
        self.last_heard = Some(now);
        self.silent_since = None;
    }

    /// The peer is running but did not serve this node: it responded late or rejected a connection.
    pub(super) const fn handle_unreliable(&mut self, now: Nanos) {
        self.last_unreliable = Some(now);
    }

    /// Counts the peer in `congestion` if it is late or recently was.
    pub(crate) fn add_to(&self, congestion: &mut Congestion, now: Nanos) {
        let is_refuted = now < self.refuted_until;
        let is_late = self.last_heard.is_none() || self.silence(now) >= LATE_AFTER;
        congestion.late += u64::from(is_late || is_refuted);
        congestion.refuted += u64::from(is_refuted);
    }

    pub(crate) fn silence(&self, now: Nanos) -> Nanos {
        now.saturating_sub(self.silent_since.unwrap_or(now))
    }
}

impl Link {
    /// Does the link's periodic work, and returns whether another tick is needed. `slack` is how much longer this node
    /// waits for replies because it is overloaded.
    pub(crate) fn tick(&self, now: Nanos, slack: Nanos) -> bool {
        self.send_delayed_announcements(now);
        let congestion = self.activity.congestion();
        let mut state = self.state.lock();
        state.adjustments.unacked.expire(now);
        let Some(connection) = &state.connection else {
            return true;
        };
        let silence = state.health.silence(now);
        let connected_for = now.saturating_sub(state.connected_at);
        // The slack counts twice, because a handshake is the most expensive request for a busy peer.
        let redial_after = REDIAL_AFTER.saturating_add(slack).saturating_add(slack);
        // A peer whose last pong was slow is busy.
        let last_round_trip = state.health.round_trips.sample_since(Nanos::ZERO);
        let patience = congestion
            .patience()
            .max(last_round_trip.unwrap_or_default());
        if silence.min(connected_for) > redial_after.saturating_add(patience) {
            // The link's connection task notices this, and dials again.
            CloseCode::NORMAL.close(connection);
        }
        let overdue_after = PING_INTERVAL.saturating_add(slack);
        // `due` marks as sent, and returns, the adjustments that were not sent within that time.
        let resends = if self.is_usable() {
            state.adjustments.unacked.due(now, overdue_after).collect()
        } else {
            Vec::new()
        };
        let is_failing = state.breaker.is_open() || silence > overdue_after;
        let is_in_doubt = is_failing || !resends.is_empty();
        // While a reply is outstanding, pings are further apart, to spare a busy peer.
        let growing = Nanos::new(silence.as_nanos() / 2).min(congestion.patience());
        let spacing = slack.saturating_add(congestion.peer_backoff().max(growing));
        let is_too_soon =
            silence > Nanos::ZERO && now.saturating_sub(state.health.last_ping) < spacing;
        let needs_tick = is_failing || !state.adjustments.unacked.is_empty();
        drop(state);

        if is_in_doubt && !is_too_soon {
            self.ping(now);
        }
        for (sequence, adjustment) in resends {
            self.send_adjustment(sequence, &adjustment);
        }
        needs_tick
    }

    /// Pings a peer whose health is in doubt, and wakes the task that ticks the link to follow up. Does nothing if the
    /// last ping was within [`PING_INTERVAL`], or within the retry delay if that is longer.
    pub(crate) fn ping_if_due(&self, now: Nanos) {
        let since_last_ping = now.saturating_sub(self.health().last_ping);
        if since_last_ping >= PING_INTERVAL.max(self.activity.retry_delay()) {
            self.ping(now);
            self.activity.wake();
        }
    }

    /// Pings a peer that may be silent only because this node dropped the request, and returns whether it did.
    ///
    /// Call it once this node's overload is over. Under congestion the next regular ping can be a minute away, and a
    /// node that has dropped most of its pings would consider itself a minority until then.
    pub(crate) fn ping_if_request_expired(&self, now: Nanos) -> bool {
        let has_expired = self.send_queue.has_expired.load(Ordering::Relaxed);
        let is_due = has_expired && self.health().silent_since.is_some();
        if is_due {
            self.ping(now);
        }
        is_due
    }

    /// Pings the peer. A pong closes the breaker.
    pub(crate) fn ping(&self, now: Nanos) {
        self.send_queue.has_expired.store(false, Ordering::Relaxed);
        let mut state = self.state.lock();
        state.health.last_ping = now;
        if state.connection.is_none() {
            return;
        }
        state.health.expect_response(now);
        drop(state);
        // A node that runs late drops the ping, and counts the peer as late. Both reduce the load on a large cluster.
        let deadline = now.saturating_add(PING_INTERVAL);
        let queued = self.send_queue.put(|writer| {
            self.piggyback_digest(writer, deadline)?;
            writer.request(FrameId::ping(now), deadline, &Request::Ping)
        });
        if queued.is_err() {
            debug!(peer = %self.peer, "dropped a ping: the send queue is full");
        }
    }

    /// Handles the reply to the ping that was sent at `sent_at`.
    pub(super) fn handle_pong(&self, now: Nanos, sent_at: Nanos, fingerprints: Fingerprints) {
        let mut state = self.state.lock();
        state.fingerprints = Some(fingerprints);
        let health = &mut state.health;
        let was_queued = health.round_trips.sample_since(sent_at).is_some();
        health.round_trips.record(now, now.saturating_sub(sent_at));
        // A peer that resumes answers all the pings of its pause together, so they measure the pause. With such a
        // round trip, its next pause would use up each check's deadline and leave no time for the standby.
        let pings_again =
            was_queued && sent_at >= health.last_ping && health.round_trips.is_inflated();
        self.set_round_trip(health.round_trips.next_estimate(self.round_trip()));
        if let Some(transition) = state.breaker.handle_pong() {
            self.handle_breaker_change(&state, transition);
        }
        drop(state);
        if pings_again {
            self.ping(now);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::{
        clock::Clock as _, link::announcer::tests::unconnected_link, node::tests::cluster::Cluster,
    };

    #[tokio::test]
    async fn a_ping_is_repeated_once_if_it_expired_in_the_queue() {
        let cluster = Cluster::start(2, Vec::new()).await;
        let peer = cluster.nodes[0].routes.load().links().next().cloned();
        let link = unconnected_link();
        link.state.lock().connection = peer.unwrap().state.lock().connection.clone();
        let queue = &link.send_queue;
        let stream = queue.start_stream();
        for (delay_ms, has_expired) in [(100, false), (101, true)] {
            let now = link.clock.now();
            link.ping(now);
            // `take` waits until it has a frame to send.
            queue
                .put(|writer| writer.request(FrameId::NO_REPLY, Nanos::MAX, &Request::Ping))
                .unwrap();
            let later = now.saturating_add(Nanos::from_millis(delay_ms));
            queue.take(&stream, || later, &mut Vec::new()).await;
            assert_eq!(link.ping_if_request_expired(later), has_expired);
            assert!(!link.ping_if_request_expired(later));
        }
    }
}

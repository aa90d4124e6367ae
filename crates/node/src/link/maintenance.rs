//! A link's pings and periodic work: finding out whether a failing peer is back, and resending what it has missed.
//!
//! The node calls [`tick`] every [`PING_INTERVAL`] for as long as a link has work. A pong closes the link's circuit
//! breaker and measures the round trip.
//!
//! *Silence* is how long the link has awaited a reply without receiving any. An overloaded node sees silence even from
//! healthy peers, so it waits longer by its *slack*: zero normally, and four times its own delay under overload.
//!
//! | Silence above | Effect | With 200 ms of slack |
//! | --- | --- | --- |
//! | [`PING_INTERVAL`] + slack | The peer is failing, and ticks ping it | 300 ms |
//! | [`REDIAL_AFTER`] + 2 * slack | The connection is replaced | 2.4 s |

use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::Nanos;
use tollgate_wire::peer::Request;
use tracing::debug;

use super::{Fingerprints, Health, Link, adjustments, frame_id::FrameId};
use crate::transport::close::CloseCode;

/// By this time QUIC has backed off so far that a new connection recovers sooner. The link also tracks a timed-out
/// check for only 2 s, so it could not roll back the charge of one that the old connection delivered later.
const REDIAL_AFTER: Nanos = Nanos::from_millis(2_000);

/// Does the link's periodic work, and returns whether another tick is needed.
pub(super) fn tick(link: &Link, now: Nanos, slack: Nanos) -> bool {
    link.announcer.send_delayed(&link.send_queue, now);
    let mut state = link.state.lock();
    state.adjustments.drop_expired(now);
    let Some(connection) = &state.connection else {
        return true;
    };
    let silence = state.health.silence(now);
    let connected_for = now.saturating_sub(state.connected_at);
    if silence.min(connected_for) > redial_after(slack) {
        // The link's connection task notices this, and dials again.
        CloseCode::NORMAL.close(connection);
    }
    let overdue_after = PING_INTERVAL.saturating_add(slack);
    let resends = if link.is_usable() {
        state.adjustments.poll_resends(now, overdue_after)
    } else {
        Vec::new()
    };
    let is_failing = state.breaker.is_open() || silence > overdue_after;
    let is_in_doubt = is_failing || !resends.is_empty();
    let should_ping = is_in_doubt && !is_too_soon_to_ping(&state.health, now, slack);
    let needs_tick = is_failing || !state.adjustments.is_empty();
    drop(state);

    if should_ping {
        ping(link, now);
    }
    for (sequence, adjustment) in resends {
        adjustments::send(link, sequence, &adjustment);
    }
    needs_tick
}

/// The slack counts twice, because a handshake is the most expensive request for a busy peer.
const fn redial_after(slack: Nanos) -> Nanos {
    REDIAL_AFTER.saturating_add(slack).saturating_add(slack)
}

/// While a reply is outstanding, pings are at least `slack` apart, to spare a busy peer.
fn is_too_soon_to_ping(health: &Health, now: Nanos, slack: Nanos) -> bool {
    health.silence(now) > Nanos::ZERO && now.saturating_sub(health.last_ping) < slack
}

/// Pings the peer, and wakes the task that ticks the link to follow up. Does nothing if the last ping was within
/// [`PING_INTERVAL`], or within the slack if that is longer.
pub(super) fn ping_if_due(link: &Link, now: Nanos) {
    let since_last_ping = now.saturating_sub(link.health().last_ping);
    if since_last_ping >= PING_INTERVAL.max(link.activity.slack()) {
        ping(link, now);
        link.activity.wake();
    }
}

pub(super) fn ping(link: &Link, now: Nanos) {
    let mut state = link.state.lock();
    state.health.last_ping = now;
    if state.connection.is_none() {
        return;
    }
    state.health.expect_response(now);
    drop(state);
    let deadline = now.saturating_add(PING_INTERVAL);
    let queue = &link.send_queue;
    let queued = queue.put(|writer| {
        link.announcer.piggyback_digest(queue, writer, deadline)?;
        writer.request(FrameId::ping(now), deadline, &Request::Ping)
    });
    if queued.is_err() {
        debug!(peer = %link.peer, "dropped a ping: the send queue is full");
    }
}

/// Handles the reply to the ping that was sent at `sent_at`.
pub(super) fn handle_pong(link: &Link, now: Nanos, sent_at: Nanos, fingerprints: Fingerprints) {
    let mut state = link.state.lock();
    state.fingerprints = Some(fingerprints);
    state
        .health
        .handle_round_trip(now, now.saturating_sub(sent_at));
    link.set_round_trip(state.health.round_trip().unwrap_or_default());
    if let Some(transition) = state.breaker.handle_pong() {
        link.handle_breaker_change(&state, transition);
    }
}

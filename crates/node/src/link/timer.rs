//! The one timer of a link: timeouts, pings, give-backs sent again, signs of life.

use std::sync::{Arc, Weak, atomic::Ordering};

use tollgate_cluster::{Failure, Turn};
use tollgate_limit::Nanos;
use tollgate_wire::peer::{Request, put_request};
use tracing::{debug, info, warn};

use super::{Link, PING, Response, SWITCHES, State};
use crate::clock::Clock as _;

/// How often a link looks for signs of life, pings a silent peer and sends give-backs again.
const TICK: Nanos = Nanos::from_millis(100);
/// How often a peer that answers is asked what it goes by.
const STATUS_INTERVAL: Nanos = Nanos::from_millis(1000);
/// A timeout that our own loop noticed later than this says nothing of the peer.
const OWN_LATENESS: Nanos = Nanos::from_millis(10);

/// Runs until the link is gone.
pub(super) async fn run(link: Weak<Link>) {
    let mut next_tick = Nanos::ZERO;
    loop {
        let Some(strong) = link.upgrade() else { return };
        let now = strong.clock.now();
        let in_flight = strong.expire(now);
        if now >= next_tick {
            strong.tick(now);
            next_tick = now.saturating_add(TICK);
        }
        let wake = in_flight.map_or(next_tick, |deadline| deadline.min(next_tick));
        let wake = strong.clock.instant(wake);
        tokio::select! {
            biased;
            () = strong.timer.notified() => {}
            () = tokio::time::sleep_until(wake) => {}
        }
    }
}

impl Link {
    /// Tells those whose time is up; returns the next deadline.
    fn expire(self: &Arc<Self>, now: Nanos) -> Option<Nanos> {
        let mut state = self.state.lock();
        if state
            .in_flight
            .next_deadline()
            .is_none_or(|deadline| deadline > now)
        {
            return state.in_flight.next_deadline();
        }
        self.listen(&mut state, now);
        let last_heard = Nanos::new(self.last_heard.load(Ordering::Relaxed));
        let State {
            in_flight,
            breaker,
            late,
            ..
        } = &mut *state;
        let mut turns = Vec::new();
        in_flight.expire(now, |number, pending| {
            self.counters.timeouts.raise();
            late.handle_timeout(now, number, pending.sent_at);
            if now.saturating_sub(pending.deadline) > OWN_LATENESS {
                breaker.handle_late_timeout();
            } else {
                turns.extend(breaker.handle_timeout(pending.sent_at, last_heard));
            }
            // The asker may have gone away: then nobody needs to know.
            drop(
                pending
                    .payload
                    .tell
                    .send(Response::Failed(Failure::Timeout)),
            );
        });
        let next = state.in_flight.next_deadline();
        for turn in turns {
            self.turn(&state, turn);
        }
        next
    }

    fn tick(self: &Arc<Self>, now: Nanos) {
        if self.owes_switches.swap(false, Ordering::Relaxed) {
            self.tell_switches();
        }
        let mut state = self.state.lock();
        self.listen(&mut state, now);
        state.amendments.expire(now);
        if state.connection.is_none() {
            return;
        }
        let is_ping_due = state.breaker.ping_due(now) || state.next_ping <= now;
        if is_ping_due {
            state.next_ping = now.saturating_add(STATUS_INTERVAL);
        }
        let due: Vec<_> = match self.is_usable() {
            true => state.amendments.due(now, TICK).collect(),
            false => Vec::new(),
        };
        drop(state);
        if is_ping_due {
            self.ping(now);
        }
        for (sequence, amendment) in due {
            self.send_amendment(sequence, &amendment);
        }
    }

    /// Notices datagrams of the peer since the last look.
    pub(super) fn listen(&self, state: &mut State, now: Nanos) {
        let Some(connection) = &state.connection else {
            return;
        };
        let datagrams = connection.stats().udp_rx.datagrams;
        if datagrams != state.datagrams {
            state.datagrams = datagrams;
            self.last_heard.store(now.as_nanos(), Ordering::Relaxed);
        }
    }

    /// Tells the peer how the switches stand. If the stream takes nothing the peer is told soon.
    pub(crate) fn tell_switches(&self) {
        let request = Request::Switches(self.switches.registers());
        let [lane, ..] = &self.lanes;
        let put = lane
            .put(|writer| writer.frame(SWITCHES, Nanos::MAX, |body| put_request(body, &request)));
        if put.is_err() {
            self.owes_switches.store(true, Ordering::Relaxed);
            debug!(peer = %self.peer, "switches wait: the stream takes nothing");
        }
    }

    /// Pings the peer: an answer closes the breaker.
    pub(super) fn ping(&self, now: Nanos) {
        let deadline = now.saturating_add(TICK);
        let [lane, ..] = &self.lanes;
        let put = lane
            .put(|writer| writer.frame(PING, deadline, |body| put_request(body, &Request::Ping)));
        if put.is_err() {
            debug!(peer = %self.peer, "ping waits: the stream takes nothing");
        }
    }

    /// Makes a turn of the breaker known.
    pub(super) fn turn(&self, state: &State, turn: Turn) {
        let peer = &self.peer;
        match turn {
            Turn::Opened(opening) => {
                self.counters.openings.raise();
                self.usable.store(false, Ordering::Release);
                warn!(%peer, ?opening, "breaker opened: checks of this peer fall back");
            }
            Turn::Closed => {
                info!(%peer, "breaker closed: the peer answers");
                self.refresh(state);
            }
        }
    }

    /// Sets what those see who only want to know.
    pub(super) fn refresh(&self, state: &State) {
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
    use tollgate_wire::{frame::split, identity::BootId};

    use super::*;
    use crate::clock::TokioClock;

    /// The ids of the frames that wait.
    async fn sent(link: &Link, outlet: &Arc<super::super::lane::Outlet>) -> Vec<u64> {
        let (mut out, mut ids) = (Vec::new(), Vec::new());
        link.lanes[0].take(outlet, || Nanos::ZERO, &mut out).await;
        let mut rest = &*out;
        while let Some((frame, length)) = split(rest, 1 << 20).unwrap() {
            ids.push(frame.id);
            rest = &rest[length..];
        }
        ids
    }

    #[tokio::test]
    async fn a_switch_that_a_full_stream_did_not_take_is_told_once_there_is_room() {
        let peer = NodeId::new("n2").unwrap();
        let switches = Arc::new(SwitchBoard::default());

        let clock = TokioClock::system();
        let link = Arc::new(Link::new(
            peer,
            BootId(1),
            1,
            clock,
            Arc::default(),
            Arc::clone(&switches),
        ));
        let outlet = link.lanes[0].connect();
        let fill = || {
            link.lanes[0]
                .put(|writer| writer.frame(1, Nanos::MAX, |body| put_request(body, &Request::Ping)))
        };
        while fill().is_ok() {}
        let by = NodeId::new("n1").unwrap();
        switches.set((&by, 0), Switch::Kill, true);
        link.tell_switches();
        assert!(!sent(&link, &outlet).await.contains(&SWITCHES));
        link.tick(Nanos::ZERO);
        assert_eq!(sent(&link, &outlet).await, [SWITCHES]);
        link.tick(Nanos::ZERO);
        fill().unwrap();
        assert_eq!(sent(&link, &outlet).await, [1], "it was told once");
    }
}

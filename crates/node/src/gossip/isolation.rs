//! Whether this node hears anybody.
//!
//! Who hears nobody while others hear it would have the whole cluster come back under new identities: whoever is said to
//! be gone must. So it goes on asking, and tells whom it suspects, since those can say that they are there; but not whom
//! it gave up. If one of these then turns out to have been there all the time, it was this node that was cut off.
//! Invariant: who is told to be gone was given up by a node that hears.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use foca::{Codec as _, Message, State};
use tollgate_limit::Nanos;
use tollgate_wire::identity::Identity;

use super::{codec::GossipCodec, timing::DEAF_AFTER};

/// Of those who were given up in silence so many are remembered: the last.
const MAX_GIVEN_UP: usize = 1_024;

/// When anybody was heard last, and who was given up without hearing anybody.
#[derive(Debug)]
pub(super) struct Hearing {
    heard: Nanos,
    /// Whether anybody was given up since then.
    gave_up: bool,
    /// Those of earlier silences too: whoever was there all the time may speak late.
    given_up: VecDeque<Identity>,
}

impl Hearing {
    pub(super) const fn new(now: Nanos) -> Self {
        Self {
            heard: now,
            gave_up: false,
            given_up: VecDeque::new(),
        }
    }

    pub(super) fn is_deaf(&self, now: Nanos) -> bool {
        now.saturating_sub(self.heard) > DEAF_AFTER
    }

    /// This node itself was late by so much: what came meanwhile has not been looked at yet.
    pub(super) fn handle_late(&mut self, late: Nanos) {
        self.heard = self.heard.saturating_add(late);
    }

    /// Somebody is given up.
    pub(super) fn handle_down(&mut self, now: Nanos, gone: &Identity) {
        if !self.is_deaf(now) {
            return;
        }
        self.gave_up = true;
        if self.given_up.len() >= MAX_GIVEN_UP {
            self.given_up.pop_front();
        }
        self.given_up.push_back(gone.clone());
    }

    /// Somebody is heard, known already or not; whether it shows that others were given up wrongly.
    pub(super) fn handle_heard(&mut self, now: Nanos, speaker: &Identity, is_known: bool) -> bool {
        self.heard = now;
        let gave_up = std::mem::take(&mut self.gave_up);
        gave_up && is_known || self.given_up.contains(speaker)
    }
}

/// What a node that hears nobody says: all but who is gone. `None`: nothing, as the packet itself tells its receiver that
/// it is.
pub(super) fn without_gone(packet: &Bytes) -> Option<Bytes> {
    let mut rest = &**packet;
    let header = GossipCodec.decode_header(&mut rest).ok()?;
    if header.message == Message::TurnUndead {
        return None;
    }
    let (head, _) = packet.split_at_checked(packet.len().saturating_sub(rest.len()))?;
    let Ok(count) = rest.try_get_u16() else {
        return Some(packet.clone());
    };
    let (mut told, mut members) = (0, BytesMut::new());
    for _ in 0..count {
        let from = rest;
        let member = GossipCodec.decode_member(&mut rest).ok()?;
        if member.state() != State::Down {
            told += 1;
            members.extend_from_slice(from.get(..from.len().saturating_sub(rest.len()))?);
        }
    }
    let mut packet = BytesMut::from(head);
    packet.put_u16(told);
    packet.unsplit(members);
    Some(packet.freeze())
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::Hearing;
    use crate::gossip::{tests::identity, timing::DEAF_AFTER};

    const SILENCE: Nanos = Nanos::new(DEAF_AFTER.as_nanos() + 1);

    fn after(silences: u32) -> Nanos {
        Nanos::new(SILENCE.as_nanos() * u64::from(silences))
    }

    #[test]
    fn one_that_really_died_does_not_make_the_next_silence_a_cut() {
        let (known, dead) = (identity("known", 1), identity("dead", 1));
        let mut hearing = Hearing::new(after(0));
        hearing.handle_down(after(1), &dead);
        let back = identity("dead", 2);
        assert!(!hearing.handle_heard(after(1), &back, false), "a new start");
        assert!(!hearing.handle_heard(after(2), &back, true));
        assert!(!hearing.handle_heard(after(3), &known, true));
        assert!(
            hearing.handle_heard(after(3), &dead, false),
            "it was there all the time"
        );
    }

    #[test]
    fn whoever_was_known_and_speaks_after_others_were_given_up_shows_a_cut() {
        let mut hearing = Hearing::new(after(0));
        hearing.handle_down(after(0), &identity("dead", 1));
        assert!(
            !hearing.handle_heard(after(1), &identity("known", 1), true),
            "others were heard"
        );
        hearing.handle_down(after(2), &identity("dead", 1));
        assert!(hearing.handle_heard(after(2), &identity("known", 1), true));
    }
}

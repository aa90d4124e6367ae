//! Detects that this node is *isolated*: it has received no gossip for [`ISOLATED_AFTER`], though it may still send.
//!
//! All SWIM probes of such a node fail. If it broadcast Down, every healthy peer would have to rejoin under a new
//! identity. So it keeps probing and spreading suspicions, which peers can refute, but keeps its Down verdicts to
//! itself. If it hears a known member afterwards, it concludes that those verdicts were wrong and rejoins.
//!
//! Invariant: an isolated node never broadcasts Down.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use foca::{Codec as _, Message, State};
use tollgate_limit::Nanos;
use tollgate_wire::identity::Identity;

use super::{codec::GossipCodec, timing::ISOLATED_AFTER};

/// The most members in `marked_down`. The oldest is dropped first.
const MAX_MARKED_DOWN: usize = 1_024;

#[derive(Debug)]
pub(super) struct IsolationDetector {
    last_heard: Nanos,
    /// Whether a member was marked down during the current silence.
    marked_any: bool,
    /// The members marked down in this or an earlier silence. One that was running all along may be heard much later.
    marked_down: VecDeque<Identity>,
}

impl IsolationDetector {
    pub(super) const fn new(now: Nanos) -> Self {
        Self {
            last_heard: now,
            marked_any: false,
            marked_down: VecDeque::new(),
        }
    }

    pub(super) fn is_isolated(&self, now: Nanos) -> bool {
        now.saturating_sub(self.last_heard) > ISOLATED_AFTER
    }

    /// Discounts time for which this process was paused or busy: packets that arrived meanwhile have not been read yet.
    pub(super) fn handle_late(&mut self, late: Nanos) {
        self.last_heard = self.last_heard.saturating_add(late);
    }

    pub(super) fn handle_down(&mut self, now: Nanos, member: &Identity) {
        if !self.is_isolated(now) {
            return;
        }
        self.marked_any = true;
        if self.marked_down.len() >= MAX_MARKED_DOWN {
            self.marked_down.pop_front();
        }
        self.marked_down.push_back(member.clone());
    }

    /// Records gossip from `sender`, and returns true if it shows that this node marked members down wrongly.
    /// `is_known` says whether gossip already has the sender's identity, which rules out a restart.
    pub(super) fn handle_heard(&mut self, now: Nanos, sender: &Identity, is_known: bool) -> bool {
        self.last_heard = now;
        let marked_down_in_this_silence = std::mem::take(&mut self.marked_any);
        let cluster_was_running = marked_down_in_this_silence && is_known;
        cluster_was_running || self.marked_down.contains(sender)
    }
}

/// Removes the Down updates from an outgoing packet (a header, a `u16` count, the updates). Returns `None` for a
/// malformed packet and for `TurnUndead`, which itself notifies the recipient that it is down.
pub(super) fn strip_down_updates(packet: &Bytes) -> Option<Bytes> {
    let mut rest = &**packet;
    let header = GossipCodec.decode_header(&mut rest).ok()?;
    if header.message == Message::TurnUndead {
        return None;
    }
    let (head, _) = packet.split_at_checked(packet.len().saturating_sub(rest.len()))?;
    let Ok(count) = rest.try_get_u16() else {
        return Some(packet.clone());
    };
    let (mut kept, mut members) = (0, BytesMut::new());
    for _ in 0..count {
        let from = rest;
        let member = GossipCodec.decode_member(&mut rest).ok()?;
        if member.state() != State::Down {
            kept += 1;
            members.extend_from_slice(from.get(..from.len().saturating_sub(rest.len()))?);
        }
    }
    let mut packet = BytesMut::from(head);
    packet.put_u16(kept);
    packet.unsplit(members);
    Some(packet.freeze())
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::IsolationDetector;
    use crate::gossip::{tests::identity, timing::ISOLATED_AFTER};

    const SILENCE: Nanos = Nanos::new(ISOLATED_AFTER.as_nanos() + 1);

    fn after(silences: u32) -> Nanos {
        Nanos::new(SILENCE.as_nanos() * u64::from(silences))
    }

    #[test]
    fn a_real_crash_does_not_make_the_next_silence_an_isolation() {
        let (known, dead) = (identity("known", 1), identity("dead", 1));
        let mut isolation = IsolationDetector::new(after(0));
        isolation.handle_down(after(1), &dead);
        let back = identity("dead", 2);
        assert!(
            !isolation.handle_heard(after(1), &back, false),
            "a new start"
        );
        assert!(!isolation.handle_heard(after(2), &back, true));
        assert!(!isolation.handle_heard(after(3), &known, true));
        assert!(
            isolation.handle_heard(after(3), &dead, false),
            "it was there all the time"
        );
    }

    #[test]
    fn a_known_sender_after_a_down_verdict_shows_isolation() {
        let mut isolation = IsolationDetector::new(after(0));
        isolation.handle_down(after(0), &identity("dead", 1));
        assert!(
            !isolation.handle_heard(after(1), &identity("known", 1), true),
            "others were heard"
        );
        isolation.handle_down(after(2), &identity("dead", 1));
        assert!(isolation.handle_heard(after(2), &identity("known", 1), true));
    }
}

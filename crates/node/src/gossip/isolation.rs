//! Detects that this node is *isolated*: it has received no gossip for [`ISOLATED_AFTER`], though it may still send.
//!
//! All SWIM probes of such a node fail. If it broadcast Down, every healthy peer would have to rejoin under a new
//! identity. So it keeps probing and spreading suspicions, which peers can refute, but keeps its Down verdicts to
//! itself. If it hears a known member afterwards, it concludes that those verdicts were wrong and rejoins.
//!
//! If all of a node's peers crash at once, it therefore reports nothing until it hears from another node. Two nodes
//! that hear only each other still declare the rest down, as in any partition.
//!
//! Invariant: an isolated node never broadcasts Down. The caller ensures that, by filtering its outgoing packets.

use std::collections::VecDeque;

use tollgate_limit::Nanos;
use tollgate_wire::identity::Identity;

/// After this long without gossip (two probes and a rest), a node may be isolated, so it tells no peer that a
/// member is down.
const ISOLATED_AFTER: Nanos = Nanos::from_millis(1_500);
/// The most members in `marked_down`. The oldest is dropped first.
const MAX_MARKED_DOWN: usize = 1_024;

#[derive(Debug)]
pub(super) struct IsolationDetector {
    last_heard: Nanos,
    /// The extra time between probes.
    backoff: Nanos,
    has_marked_down_in_this_silence: bool,
    /// The members marked down in this or an earlier silence. One that was running all along may be heard much later.
    /// The list is never cleared, because a rejoin replaces the whole detector.
    marked_down: VecDeque<Identity>,
}

/// A node that has just been heard, and whether gossip already has its identity.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sender<'a> {
    Known(&'a Identity),
    /// The node is new, or may have restarted.
    New(&'a Identity),
}

impl IsolationDetector {
    pub(super) const fn new(now: Nanos) -> Self {
        Self {
            last_heard: now,
            backoff: Nanos::ZERO,
            has_marked_down_in_this_silence: false,
            marked_down: VecDeque::new(),
        }
    }

    pub(super) fn is_isolated(&self, now: Nanos) -> bool {
        let two_backoffs = self.backoff.saturating_add(self.backoff);
        now.saturating_sub(self.last_heard) > ISOLATED_AFTER.saturating_add(two_backoffs)
    }

    pub(super) const fn set_backoff(&mut self, backoff: Nanos) {
        self.backoff = backoff;
    }

    /// Discounts time for which this process was paused or busy: packets that arrived meanwhile have not been read yet.
    pub(super) fn handle_late(&mut self, late: Nanos) {
        self.last_heard = self.last_heard.saturating_add(late);
    }

    /// Remembers a Down verdict if it was reached in isolation.
    pub(super) fn handle_down(&mut self, now: Nanos, member: &Identity) {
        if !self.is_isolated(now) {
            return;
        }
        self.has_marked_down_in_this_silence = true;
        if self.marked_down.len() >= MAX_MARKED_DOWN {
            self.marked_down.pop_front();
        }
        self.marked_down.push_back(member.clone());
    }

    /// Whether hearing from `sender` shows that this node marked members down wrongly. Ask before
    /// [`handle_heard`](Self::handle_heard), which ends the silence.
    pub(super) fn disproves_verdicts(&self, sender: Sender<'_>) -> bool {
        match sender {
            // A known sender has not restarted, so the cluster was running throughout the silence. This node heard
            // nothing from it all the same, so the silence was no evidence against any member.
            Sender::Known(_) if self.has_marked_down_in_this_silence => true,
            Sender::Known(identity) | Sender::New(identity) => self.marked_down.contains(identity),
        }
    }

    pub(super) const fn handle_heard(&mut self, now: Nanos) {
        self.last_heard = now;
        self.has_marked_down_in_this_silence = false;
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::ISOLATED_AFTER;
    use super::{IsolationDetector, Sender};
    use crate::gossip::tests::identity;

    const SILENCE: Nanos = Nanos::new(ISOLATED_AFTER.as_nanos() + 1);

    fn after(silences: u32) -> Nanos {
        Nanos::new(SILENCE.as_nanos() * u64::from(silences))
    }

    /// Returns whether the sender disproves a verdict.
    fn hear(isolation: &mut IsolationDetector, now: Nanos, sender: Sender<'_>) -> bool {
        let disproves = isolation.disproves_verdicts(sender);
        isolation.handle_heard(now);
        disproves
    }

    #[test]
    fn a_real_crash_does_not_make_the_next_silence_an_isolation() {
        let (known, dead) = (identity("known", 1), identity("dead", 1));
        let mut isolation = IsolationDetector::new(after(0));
        isolation.handle_down(after(1), &dead);
        let back = identity("dead", 2);
        assert!(
            !hear(&mut isolation, after(1), Sender::New(&back)),
            "a new start"
        );
        assert!(!hear(&mut isolation, after(2), Sender::Known(&back)));
        assert!(!hear(&mut isolation, after(3), Sender::Known(&known)));
        assert!(
            hear(&mut isolation, after(3), Sender::New(&dead)),
            "it was there all the time"
        );
    }

    #[test]
    fn a_known_sender_after_a_down_verdict_shows_isolation() {
        let mut isolation = IsolationDetector::new(after(0));
        isolation.handle_down(after(0), &identity("dead", 1));
        assert!(
            !hear(
                &mut isolation,
                after(1),
                Sender::Known(&identity("known", 1))
            ),
            "others were heard"
        );
        isolation.handle_down(after(2), &identity("dead", 1));
        assert!(hear(
            &mut isolation,
            after(2),
            Sender::Known(&identity("known", 1))
        ));
    }
}

//! Decides in which slots an owner responds unmarked, and why it marks the others.
//!
//! An owner needs the slot's [token](SlotTokens), except in one case. The standby of a crashed owner has been deciding
//! unmarked, and stays so for [`INHERITED_FOR`] once it owns the slots, which is normally ample for its roll call.

use tollgate_limit::{Nanos, SlotSet};
use tollgate_wire::{identity::BootId, replica::tokens::Standing};

use crate::{Cause, SlotTokens};

const INHERITED_FOR: Nanos = Nanos::from_millis(5_000);

/// One node's tokens and inherited slots. Call [`handle_time`](Self::handle_time) after every event.
#[derive(Debug)]
pub struct Ownership {
    /// The caller feeds it the members, the slots and the messages of roll calls.
    pub tokens: SlotTokens,
    inherited: SlotSet,
    inherited_until: Nanos,
    /// What keeps this node from ruling out a separate cluster.
    doubt: Option<Cause>,
    /// Whether the tokens that it lacks were revoked by a stall.
    has_stalled: bool,
}

impl Ownership {
    /// A node without slots.
    #[must_use]
    pub const fn new(own: BootId) -> Self {
        Self {
            tokens: SlotTokens::new(own),
            inherited: SlotSet::new(),
            inherited_until: Nanos::ZERO,
            doubt: None,
            has_stalled: false,
        }
    }

    /// This node now owns `slots` in place of members that have vanished without leaving. It inherits them only if its
    /// own standing is beyond doubt.
    pub fn handle_crash(&mut self, now: Nanos, slots: &SlotSet) {
        if self.marked().is_empty() && !self.unmarked().is_empty() {
            self.inherited.extend(slots);
            self.inherited_until = now.saturating_add(INHERITED_FOR);
        }
    }

    /// The other members had removed this node.
    pub fn handle_rejoin(&mut self) {
        self.tokens.revoke();
        self.inherited = SlotSet::new();
    }

    /// This process has stalled for so long that peers may have failed over.
    pub fn handle_stall(&mut self) {
        self.handle_rejoin();
        self.has_stalled = true;
    }

    /// Sets what the seeds show, or the cause for which they prove nothing yet.
    pub fn handle_seeds(&mut self, standing: Result<Standing, Cause>) {
        self.tokens
            .handle_standing(standing.unwrap_or(Standing::Unproven));
        self.doubt = standing.err();
    }

    /// Ends what has expired or is no longer needed.
    pub fn handle_time(&mut self, now: Nanos) {
        if now >= self.inherited_until || self.tokens.is_minority() {
            self.inherited = SlotSet::new();
        }
        self.inherited.subtract(self.tokens.tokens());
        self.has_stalled = self.has_stalled && !self.tokens.lacking().is_empty();
    }

    /// When the inherited slots become marked, unless they get their tokens.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Nanos> {
        (!self.inherited.is_empty()).then_some(self.inherited_until)
    }

    /// The slots in which this node, as their holder, need not mark its responses.
    #[must_use]
    pub fn unmarked(&self) -> SlotSet {
        let mut unmarked = self.tokens.tokens().clone();
        unmarked.extend(&self.inherited);
        unmarked
    }

    /// The held slots whose responses are marked.
    #[must_use]
    pub fn marked(&self) -> SlotSet {
        self.tokens.lacking().without(&self.inherited)
    }

    /// Why those are marked.
    #[must_use]
    pub fn cause(&self) -> Cause {
        match self.doubt {
            _ if self.tokens.is_minority() => Cause::Minority,
            Some(doubt) if !self.tokens.is_established() => doubt,
            _ if self.has_stalled => Cause::Stall,
            Some(_) | None => Cause::RollCall,
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{SlotId, SlotSet};
    use tollgate_wire::{identity::BootId, replica::tokens::Standing};

    use super::Ownership;
    use crate::{Cause, testing::at};

    fn slots(end: u16) -> SlotSet {
        (0..end).map(SlotId::new).collect()
    }

    /// It has the token of slot 0, and has just taken over slot 1.
    fn heir() -> Ownership {
        let mut ownership = Ownership::new(BootId(1));
        ownership.tokens.handle_slots(&slots(1), &slots(0));
        ownership.handle_seeds(Ok(Standing::SeedsMet));
        ownership.tokens.start_roll_call();
        ownership.handle_crash(at(0), &slots(2));
        ownership.tokens.handle_slots(&slots(2), &slots(0));
        ownership
    }

    #[test]
    fn an_inherited_slot_is_unmarked_for_five_seconds() {
        let mut ownership = heir();
        ownership.handle_time(at(4_999));
        assert_eq!(ownership.unmarked(), slots(2));
        ownership.handle_time(at(5_000));
        assert_eq!(ownership.unmarked(), slots(1));
        assert_eq!(ownership.cause(), Cause::RollCall);
    }

    #[test]
    fn a_stalled_node_inherits_nothing_and_names_the_stall_until_its_roll_call() {
        let mut ownership = heir();
        ownership.handle_stall();
        ownership.handle_crash(at(1), &slots(2));
        ownership.handle_time(at(1));
        assert_eq!(
            (ownership.marked(), ownership.cause()),
            (slots(2), Cause::Stall)
        );
        ownership.tokens.start_roll_call();
        ownership.handle_time(at(2));
        assert_eq!(
            (ownership.marked(), ownership.cause()),
            (slots(0), Cause::RollCall)
        );
    }

    #[test]
    fn a_doubt_about_the_seeds_withholds_the_first_tokens() {
        let mut ownership = Ownership::new(BootId(1));
        ownership.tokens.handle_slots(&slots(1), &slots(0));
        for (standing, unmarked) in [(Err(Cause::FormerPeers), 0), (Ok(Standing::SeedsMet), 1)] {
            ownership.handle_seeds(standing);
            ownership.tokens.start_roll_call();
            assert_eq!(ownership.unmarked(), slots(unmarked));
            assert_eq!(ownership.cause(), standing.err().unwrap_or(Cause::RollCall));
        }
    }
}

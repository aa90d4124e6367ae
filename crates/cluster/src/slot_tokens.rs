//! Decides which node may respond for a slot without the mark `degraded`: the one that has the slot's *token*.
//!
//! [`Handoff`](crate::Handoff) lets a node decide a slot after a timeout, so two nodes can hold it. A token only ever
//! comes from messages, in one of two ways:
//!
//! - **A grant.** A node that hands a slot off sends the token along, if it has it.
//! - **A roll call.** A holder without the token asks every member whether it *claims* the slot: whether it holds the
//!   slot, or has counts of it to deliver. If none does, the holder creates the token. Otherwise it asks again later,
//!   when handoffs and backfills have brought those counts.
//!
//! Members respond at different times, so a slot could move from one that has yet to respond to one that has. A roll
//! call therefore has two rounds, and fails if any member's *version* has changed in between. If none has, there was an
//! instant at which no other member claimed the slot.
//!
//! A grant could still be in flight at that instant. So a grant names its recipient's *epoch*, and every participant of
//! a roll call starts a new one.
//!
//! INV-ONE-TOKEN: at most one node has a slot's token, provided that a running node which the others remove calls
//! [`revoke`](SlotTokens::revoke) first, and that only one side of a partition counts a majority.

#[cfg(test)]
mod tests;

use tollgate_limit::SlotSet;
use tollgate_wire::{
    identity::BootId,
    replica::tokens::{Grant, RollCallRequest, RollCallResponse, Standing},
};

/// One node's tokens and its roll call. It has no timers: the caller chooses when to start and to repeat requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SlotTokens {
    own: BootId,
    peers: Vec<BootId>,
    held: SlotSet,
    /// The held slots, and those with counts that a handoff has yet to deliver.
    claimed: SlotSet,
    /// A subset of `claimed`.
    tokens: SlotSet,
    version: u64,
    epoch: u64,
    standing: Standing,
    is_minority: bool,
    /// Whether all peers have known this node at some time since it started, or could last have been removed.
    is_known: bool,
    round: u64,
    roll_call: Option<RollCall>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RollCall {
    /// The slots that no member has claimed so far.
    slots: SlotSet,
    /// The peers that have yet to respond in this round. In the second, each has the version of its first response.
    awaited: Vec<(BootId, Option<u64>)>,
    /// What `awaited` starts from in the second round. Empty during that round.
    second_round: Vec<(BootId, Option<u64>)>,
    is_any_established: bool,
    is_any_unproven: bool,
}

// The state of the node.
impl SlotTokens {
    /// A node without peers, slots or tokens.
    #[must_use]
    pub const fn new(own: BootId) -> Self {
        Self {
            own,
            peers: Vec::new(),
            held: SlotSet::new(),
            claimed: SlotSet::new(),
            tokens: SlotSet::new(),
            version: 0,
            epoch: 0,
            standing: Standing::Unproven,
            is_minority: false,
            is_known: false,
            round: 0,
            roll_call: None,
        }
    }

    /// Sets the other members, in any phase.
    pub fn handle_peers(&mut self, mut peers: Vec<BootId>) {
        peers.sort_unstable();
        if peers != self.peers {
            self.peers = peers;
            self.start_version();
        }
    }

    /// Sets the slots that this node decides, and those whose counts it has yet to deliver.
    pub fn handle_slots(&mut self, held: &SlotSet, undelivered: &SlotSet) {
        let mut claimed = held.clone();
        claimed.extend(undelivered);
        if *held != self.held || claimed != self.claimed {
            self.tokens.intersect(&claimed);
            self.held.clone_from(held);
            self.claimed = claimed;
            self.start_version();
        }
    }

    /// Sets what the seeds show. An established node stays so.
    pub fn handle_standing(&mut self, standing: Standing) {
        if !self.is_established() {
            self.standing = standing;
        }
    }

    /// Sets whether this node is in a minority, which has no tokens.
    pub fn handle_minority(&mut self, is_minority: bool) {
        if std::mem::replace(&mut self.is_minority, is_minority) != is_minority {
            self.revoke();
        }
    }

    /// Drops all tokens, including those on their way here, because other nodes may have taken this one's place.
    pub fn revoke(&mut self) {
        self.tokens = SlotSet::new();
        self.is_known = false;
        self.start_epoch();
        self.start_version();
    }

    /// The slots whose token this node has.
    #[must_use]
    pub const fn tokens(&self) -> &SlotSet {
        &self.tokens
    }

    /// The held slots without a token.
    #[must_use]
    pub fn lacking(&self) -> SlotSet {
        self.held.without(&self.tokens)
    }

    /// Whether this node has ruled out a separate cluster behind its seeds.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.standing == Standing::Established
    }

    /// Whether this node is in a minority.
    #[must_use]
    pub const fn is_minority(&self) -> bool {
        self.is_minority
    }

    /// Changes with this node's members and slots.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    fn start_version(&mut self) {
        self.version = self.version.wrapping_add(1);
        self.roll_call = None;
    }

    const fn start_epoch(&mut self) {
        self.epoch = self.epoch.wrapping_add(1);
    }

    fn add_tokens(&mut self, slots: &SlotSet) {
        self.tokens.extend(&slots.intersection(&self.claimed));
        self.standing = Standing::Established;
        self.is_known = true;
    }
}

// Grants.
impl SlotTokens {
    /// The epoch to send with a `Take`, or `None` if this node may not get tokens yet. A peer that does not know
    /// this node would leave it out of a roll call.
    pub fn epoch_for_take(&self, is_known_to_all: impl FnOnce() -> bool) -> Option<u64> {
        (!self.is_minority && (self.is_known || is_known_to_all())).then_some(self.epoch)
    }

    /// Gives up the tokens of `slots`, which this node is handing off, and returns those that it had.
    pub fn release(&mut self, slots: &SlotSet) -> SlotSet {
        let released = self.tokens.intersection(slots);
        self.tokens.subtract(slots);
        released
    }

    /// Handles the grant of a `Final`, after [`handle_slots`](Self::handle_slots) has shown the slots' arrival.
    pub fn handle_grant(&mut self, grant: &Grant) {
        if grant.epoch == self.epoch && !grant.slots.is_empty() {
            self.add_tokens(&grant.slots);
        }
    }
}

// Roll calls.
impl SlotTokens {
    /// Starts a roll call, if one is needed and none is under way. Without peers, it ends at once.
    pub fn start_roll_call(&mut self) {
        let slots = self.lacking();
        if self.roll_call.is_some() || self.is_minority || slots.is_empty() {
            return;
        }
        self.round = self.round.wrapping_add(1);
        self.roll_call = Some(RollCall {
            slots,
            awaited: self.peers.iter().map(|peer| (*peer, None)).collect(),
            second_round: Vec::new(),
            is_any_established: self.is_established(),
            is_any_unproven: self.standing == Standing::Unproven,
        });
        self.advance();
    }

    /// The request that `peer` has yet to answer. It may be sent any number of times.
    #[must_use]
    pub fn request_to(&self, peer: BootId) -> Option<RollCallRequest> {
        let roll_call = self.roll_call.as_ref()?;
        let (_, first_version) = roll_call.awaited.iter().find(|(boot, _)| *boot == peer)?;
        Some(RollCallRequest {
            round: self.round,
            members: self.members_digest(),
            first_version: *first_version,
            slots: roll_call.slots.clone(),
        })
    }

    /// Responds to a peer's roll call, once both have the same members. `owed` has the slots in which this node
    /// has counted in the owner's place.
    pub fn handle_request(
        &mut self,
        request: &RollCallRequest,
        owed: &SlotSet,
    ) -> Option<RollCallResponse> {
        if request.members != self.members_digest() {
            return None;
        }
        let mut claimed = request.slots.intersection(&self.claimed);
        claimed.extend(&request.slots.intersection(owed));
        match request.first_version {
            Some(version) if version == self.version => self.start_epoch(),
            Some(_) => claimed.clone_from(&request.slots),
            None => {}
        }
        Some(RollCallResponse {
            round: request.round,
            version: self.version,
            standing: match self.is_minority {
                true => Standing::Unproven,
                false => self.standing,
            },
            claimed,
        })
    }

    /// Returns whether the response has begun the second round, whose requests are then due.
    pub fn handle_response(&mut self, peer: BootId, response: &RollCallResponse) -> bool {
        let is_current = response.round == self.round;
        let Some(roll_call) = self.roll_call.as_mut().filter(|_| is_current) else {
            return false;
        };
        let Some(index) = roll_call.awaited.iter().position(|(boot, _)| *boot == peer) else {
            return false;
        };
        roll_call.slots.subtract(&response.claimed);
        if let (_, None) = roll_call.awaited.remove(index) {
            roll_call.second_round.push((peer, Some(response.version)));
            roll_call.is_any_established |= response.standing == Standing::Established;
            roll_call.is_any_unproven |= response.standing == Standing::Unproven;
        }
        self.advance()
    }

    /// Ends the round if its result is known. Returns whether another has begun.
    fn advance(&mut self) -> bool {
        let is_over = |call: &mut RollCall| call.awaited.is_empty() || call.slots.is_empty();
        let Some(mut roll_call) = self.roll_call.take_if(is_over) else {
            return false;
        };
        // Nodes that have never had a token may be beside a running cluster, which any silent seed could lead to.
        let is_whole_cluster = roll_call.is_any_established || !roll_call.is_any_unproven;
        if roll_call.slots.is_empty() || !is_whole_cluster {
            return false;
        }
        if roll_call.second_round.is_empty() {
            self.start_epoch();
            self.add_tokens(&roll_call.slots);
            return false;
        }
        roll_call.awaited = std::mem::take(&mut roll_call.second_round);
        self.round = self.round.wrapping_add(1);
        self.roll_call = Some(roll_call);
        true
    }

    /// Boot ids are random, so their sum identifies a set of them.
    fn members_digest(&self) -> u64 {
        let boots = self.peers.iter().map(|peer| peer.0);
        boots.fold(self.own.0, u64::wrapping_add)
    }
}

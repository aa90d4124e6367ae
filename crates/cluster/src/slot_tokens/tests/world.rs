//! A cluster with one slot and no clock, in which every node runs the real [`SlotTokens`].
//!
//! It allows more than [`Handoff`](crate::Handoff) does: any node may open the slot at any time, or hand it to any
//! other. Messages arrive in any order, or never. Each node learns of each change of the members in its own time.
//!
//! It assumes that a node which is cut off notices before it is removed, and that a node which takes a slot knows the
//! members of the node that gives it. It does not follow the counts of a node that fails, or that the others do not know.

use std::rc::Rc;

use tollgate_limit::{SlotId, SlotSet};
use tollgate_wire::{
    identity::BootId,
    replica::tokens::{Grant, RollCallResponse, Standing},
};

use crate::SlotTokens;

/// A part of the rule. The world removes it by forging the input on which it depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Clause {
    OnlyTheTokenIsGranted,
    RecipientIsKnownToAll,
    ResponderStartsEpoch,
    CallerStartsEpoch,
    RevocationStartsEpoch,
    HolderClaims,
    UndeliveredCountsClaim,
    OwedCountsClaim,
    SameMembers,
    SameResponderVersion,
    SameCallerVersion,
    SameRound,
    OwnSeedsRespond,
    PeersSeedsRespond,
    MinorityHasNoTokens,
    MinorityEstablishesNoPeer,
    PauseRevokes,
}

/// How often each kind of step may still occur.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Budget {
    pub(super) roll_calls: u8,
    pub(super) handoffs: u8,
    pub(super) timeouts: u8,
    /// Crashes and leaves. A stop and a newcomer make a restart.
    pub(super) stops: u8,
    /// Pauses and partitions, during which the others remove the node.
    pub(super) absences: u8,
    /// Unmarked admissions by a standby, in place of a paused owner.
    pub(super) failovers: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Life {
    Running,
    Paused,
    CutOff,
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Slot {
    Absent,
    Held,
    Undelivered,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Become(usize, Life),
    /// The first node adds the second to its members, or removes it.
    Notice(usize, usize),
    OpenAfterTimeout(usize),
    Give {
        from: usize,
        to: usize,
    },
    ReceiveFinal(usize, Slot),
    FailOver(usize),
    Backfill {
        from: usize,
        to: usize,
    },
    StartRollCall(usize),
    Respond {
        caller: usize,
        member: usize,
    },
    ReceiveResponse(usize),
}

#[derive(Clone, Hash)]
struct Node {
    tokens: Rc<SlotTokens>,
    life: Life,
    slot: Slot,
    seed: Option<usize>,
    /// Whether it has every admission that was made unmarked.
    has_counts: bool,
    /// Whether it has counted as a standby, and not yet backfilled that.
    is_owed: bool,
}

#[derive(Clone, Hash)]
struct Final {
    from: usize,
    to: usize,
    grant: Grant,
    has_counts: bool,
    /// Whether the sender has done nothing with the slot since, so that the arrival ends its claim.
    is_latest: bool,
}

#[derive(Clone, Hash)]
struct Response {
    caller: usize,
    member: usize,
    body: RollCallResponse,
}

#[derive(Clone, Hash)]
pub(super) struct World {
    nodes: Vec<Node>,
    finals: Vec<Final>,
    responses: Vec<Response>,
    budget: Budget,
    without: Option<Clause>,
}

const fn boot(node: usize) -> BootId {
    BootId(1 << node)
}

fn slot_if(is_included: bool) -> SlotSet {
    is_included.then_some(SlotId::new(0)).into_iter().collect()
}

impl World {
    /// Node 0 has the token. The seed of each newcomer is the node before it.
    pub(super) fn new(
        members: usize,
        newcomers: usize,
        budget: Budget,
        without: Option<Clause>,
    ) -> Self {
        let nodes = (0..members + newcomers).map(|node| {
            let mut tokens = SlotTokens::new(boot(node));
            if node < members {
                tokens.handle_peers(
                    (0..members)
                        .filter(|peer| *peer != node)
                        .map(boot)
                        .collect(),
                );
                tokens.handle_slots(&slot_if(node == 0), &SlotSet::new());
                // The cluster has run for a while, so its first roll call is over.
                tokens.standing = Standing::Established;
                tokens.is_known = true;
                tokens.roll_call = None;
                tokens.tokens.extend(&tokens.held);
            }
            Node {
                tokens: Rc::new(tokens),
                life: Life::Running,
                slot: if node == 0 { Slot::Held } else { Slot::Absent },
                seed: node.checked_sub(1),
                has_counts: node == 0,
                is_owed: false,
            }
        });
        Self {
            nodes: nodes.collect(),
            finals: Vec::new(),
            responses: Vec::new(),
            budget,
            without,
        }
    }

    /// Every step that can come next.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut allow = |is_possible: bool, step| steps.extend(is_possible.then_some(step));
        let budget = self.budget;
        for (index, node) in self.nodes.iter().enumerate() {
            let is_running = node.life == Life::Running;
            let may_be_absent = is_running && budget.absences > 0 && node.tokens.is_established();
            allow(
                is_running && budget.stops > 0,
                Step::Become(index, Life::Stopped),
            );
            allow(may_be_absent, Step::Become(index, Life::Paused));
            allow(may_be_absent, Step::Become(index, Life::CutOff));
            allow(self.may_return(index), Step::Become(index, Life::Running));
            if !self.acts(index) {
                continue;
            }
            let may_call = !node.tokens.lacking().is_empty() && node.tokens.roll_call.is_none();
            allow(
                budget.roll_calls > 0 && may_call,
                Step::StartRollCall(index),
            );
            allow(
                budget.timeouts > 0 && node.slot != Slot::Held,
                Step::OpenAfterTimeout(index),
            );
            allow(
                budget.failovers > 0 && self.may_fail_over(index),
                Step::FailOver(index),
            );
            for other in (0..self.nodes.len()).filter(|other| *other != index) {
                allow(
                    self.may_backfill(index, other),
                    Step::Backfill {
                        from: index,
                        to: other,
                    },
                );
                allow(self.is_outdated(index, other), Step::Notice(index, other));
                let may_give = budget.handoffs > 0 && node.slot != Slot::Absent;
                allow(
                    may_give && self.may_take(other, index),
                    Step::Give {
                        from: index,
                        to: other,
                    },
                );
                allow(
                    self.is_asked(other, index),
                    Step::Respond {
                        caller: other,
                        member: index,
                    },
                );
            }
        }
        steps.extend(self.arrivals());
        steps
    }

    /// Every message that can arrive next.
    fn arrivals(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut allow = |is_possible: bool, step| steps.extend(is_possible.then_some(step));
        for (index, message) in self.finals.iter().enumerate() {
            let may_arrive = self.acts(message.to);
            let holds = self.nodes[message.to].slot == Slot::Held;
            allow(may_arrive, Step::ReceiveFinal(index, Slot::Held));
            allow(
                may_arrive && !holds,
                Step::ReceiveFinal(index, Slot::Undelivered),
            );
        }
        for (index, response) in self.responses.iter().enumerate() {
            allow(self.acts(response.caller), Step::ReceiveResponse(index));
        }
        steps
    }

    /// Takes a step, and lets an unmarked owner admit a check.
    pub(super) fn apply(&mut self, step: Step) -> Result<(), &'static str> {
        let budget = &mut self.budget;
        match step {
            Step::Become(_, Life::Stopped) => budget.stops -= 1,
            Step::Become(_, Life::Paused | Life::CutOff) => budget.absences -= 1,
            Step::OpenAfterTimeout(_) => budget.timeouts -= 1,
            Step::Give { .. } => budget.handoffs -= 1,
            Step::StartRollCall(_) => budget.roll_calls -= 1,
            Step::FailOver(_) => budget.failovers -= 1,
            Step::Become(_, Life::Running)
            | Step::Notice(..)
            | Step::Backfill { .. }
            | Step::ReceiveFinal(..)
            | Step::Respond { .. }
            | Step::ReceiveResponse(_) => {}
        }
        match step {
            Step::Become(node, life) => self.set_life(node, life),
            Step::Notice(node, other) => self.notice(node, other),
            Step::OpenAfterTimeout(node) => self.set_slot(node, Slot::Held),
            Step::Give { from, to } => self.give(from, to),
            Step::ReceiveFinal(index, slot) => self.receive_final(index, slot),
            Step::FailOver(node) => {
                self.clear_counts();
                self.nodes[node].has_counts = true;
                self.nodes[node].is_owed = true;
            }
            Step::Backfill { from, to } => self.backfill(from, to),
            Step::StartRollCall(node) => self.start_roll_call(node),
            Step::Respond { caller, member } => self.respond(caller, member),
            Step::ReceiveResponse(index) => self.receive_response(index),
        }
        self.canonicalize();
        self.admit()
    }

    /// Loses every message in flight, and ends all faults.
    pub(super) fn heal(&mut self) {
        self.finals.clear();
        self.responses.clear();
        self.budget = Budget::default();
        for node in 0..self.nodes.len() {
            if matches!(self.nodes[node].life, Life::Paused | Life::CutOff) {
                self.set_life(node, Life::Running);
            }
        }
        for node in self.running() {
            for other in (0..self.nodes.len()).filter(|other| *other != node) {
                if self.is_outdated(node, other) {
                    self.notice(node, other);
                }
            }
        }
        self.canonicalize();
    }

    /// Whether each node of a healed world would become an unmarked owner, if the placement chose it.
    pub(super) fn recovers(&self) -> bool {
        let running = self.running();
        let has = |standing| {
            running
                .iter()
                .any(|node| self.nodes[*node].tokens.standing == standing)
        };
        let needs_expiry = has(Standing::Unproven) && !has(Standing::Established);
        running.iter().all(|&owner| {
            let mut world = self.clone();
            if needs_expiry {
                world.tokens(owner).handle_standing(Standing::Established);
            }
            world.set_slot(owner, Slot::Held);
            for &other in &running {
                if other != owner && world.nodes[other].is_owed {
                    world.backfill(other, owner);
                }
                if other != owner && world.nodes[other].slot != Slot::Absent {
                    world.give(other, owner);
                    world.receive_final(0, Slot::Held);
                }
            }
            // A roll call that is under way may fail first. Each has two rounds.
            for _ in 0..4 {
                world.start_roll_call(owner);
                for &member in &running {
                    if world.is_asked(owner, member) {
                        world.respond(owner, member);
                        world.receive_response(0);
                    }
                }
            }
            world.admit().is_ok() && world.is_unmarked(owner)
        })
    }

    fn admit(&mut self) -> Result<(), &'static str> {
        let mut unmarked = (0..self.nodes.len()).filter(|node| self.is_unmarked(*node));
        let Some(owner) = unmarked.next() else {
            return Ok(());
        };
        if unmarked.next().is_some() {
            return Err("two unmarked owners");
        }
        let has_counts = |node: usize| self.nodes[node].has_counts;
        let is_withheld = |peer| self.acts(peer) && self.knows(owner, peer) && has_counts(peer);
        if !has_counts(owner) && (0..self.nodes.len()).any(is_withheld) {
            return Err("an unmarked owner lacks a member's counts");
        }
        self.clear_counts();
        self.nodes[owner].has_counts = true;
        Ok(())
    }

    fn clear_counts(&mut self) {
        for node in &mut self.nodes {
            node.has_counts = false;
        }
        for message in &mut self.finals {
            message.has_counts = false;
        }
    }

    /// Versions, epochs and rounds are only ever compared with the current one. Renumbering that to 1 and all earlier
    /// ones to 0 merges the states that differ only in their history.
    fn canonicalize(&mut self) {
        let versions: Vec<_> = self.nodes.iter().map(|node| node.tokens.version).collect();
        let nodes = &self.nodes;
        self.finals.retain_mut(|Final { to, grant, .. }| {
            grant.epoch =
                (!grant.slots.is_empty() && grant.epoch == nodes[*to].tokens.epoch).into();
            nodes[*to].life != Life::Stopped
        });
        self.responses.retain_mut(
            |Response {
                 caller,
                 member,
                 body,
             }| {
                let tokens = &nodes[*caller].tokens;
                body.version = (body.version == versions[*member]).into();
                body.round = (body.round == tokens.round).into();
                // Without a roll call, now or later, a response has no reader.
                tokens.roll_call.is_some() || self.budget.roll_calls > 0
            },
        );
        self.finals
            .sort_by_key(|message| (message.from, message.to));
        self.responses
            .sort_by_key(|response| (response.caller, response.member));
        for Node { tokens, .. } in &mut self.nodes {
            if [tokens.version, tokens.epoch, tokens.round] == [1; 3] && tokens.roll_call.is_none()
            {
                continue;
            }
            let tokens = Rc::make_mut(tokens);
            [tokens.version, tokens.epoch, tokens.round] = [1; 3];
            if let Some(call) = &mut tokens.roll_call {
                for (peer, version) in call.awaited.iter_mut().chain(&mut call.second_round) {
                    let current = versions[usize::try_from(peer.0.ilog2()).unwrap()];
                    *version = version.map(|version| (version == current).into());
                }
                call.awaited.sort_unstable();
                call.second_round.sort_unstable();
            }
        }
    }
}

// Conditions.
impl World {
    fn lacks(&self, clause: Clause) -> bool {
        self.without == Some(clause)
    }

    fn running(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|node| self.nodes[*node].life == Life::Running)
            .collect()
    }

    fn acts(&self, node: usize) -> bool {
        matches!(self.nodes[node].life, Life::Running | Life::CutOff)
    }

    fn knows(&self, node: usize, other: usize) -> bool {
        node == other || self.nodes[node].tokens.peers.contains(&boot(other))
    }

    fn is_unmarked(&self, node: usize) -> bool {
        let Node { tokens, slot, .. } = &self.nodes[node];
        self.acts(node) && *slot == Slot::Held && tokens.lacking().is_empty()
    }

    /// A newcomer can be on either side of a partition.
    fn is_outdated(&self, node: usize, other: usize) -> bool {
        let pair = [&self.nodes[node], &self.nodes[other]];
        let is_reachable = pair.iter().all(|node| node.life == Life::Running)
            || (self.acts(other) && pair.iter().any(|node| !node.tokens.is_established()));
        self.knows(node, other) != is_reachable
    }

    fn may_return(&self, node: usize) -> bool {
        matches!(self.nodes[node].life, Life::Paused | Life::CutOff)
    }

    fn may_fail_over(&self, standby: usize) -> bool {
        let is_paused_owner = |(index, node): (usize, &Node)| {
            node.life == Life::Paused
                && node.slot == Slot::Held
                && node.tokens.lacking().is_empty()
                && self.knows(standby, index)
        };
        self.nodes[standby].slot == Slot::Absent
            && self.nodes.iter().enumerate().any(is_paused_owner)
    }

    fn may_backfill(&self, from: usize, to: usize) -> bool {
        let is_holder = self.nodes[to].life == Life::Running && self.nodes[to].slot == Slot::Held;
        self.nodes[from].is_owed && is_holder && self.knows(from, to)
    }

    fn may_take(&self, node: usize, from: usize) -> bool {
        let is_unknown =
            |peer| self.acts(peer) && self.knows(from, peer) && !self.knows(node, peer);
        self.acts(node) && !(0..self.nodes.len()).any(is_unknown)
    }

    fn is_asked(&self, caller: usize, member: usize) -> bool {
        let tokens = &self.nodes[caller].tokens;
        let is_answer = |response: &Response| {
            (response.caller, response.member, response.body.round)
                == (caller, member, tokens.round)
        };
        tokens.request_to(boot(member)).is_some() && !self.responses.iter().any(is_answer)
    }
}

// Steps.
impl World {
    fn tokens(&mut self, node: usize) -> &mut SlotTokens {
        Rc::make_mut(&mut self.nodes[node].tokens)
    }

    /// Applies an event. If the world lacks `clause`, the event starts no epoch.
    fn fence<T>(
        &mut self,
        clause: Clause,
        node: usize,
        event: impl FnOnce(&mut SlotTokens) -> T,
    ) -> T {
        let epoch = self.nodes[node].tokens.epoch;
        let result = event(self.tokens(node));
        if self.lacks(clause) {
            self.tokens(node).epoch = epoch;
        }
        result
    }

    fn set_life(&mut self, node: usize, life: Life) {
        let before = std::mem::replace(&mut self.nodes[node].life, life);
        if self.nodes[node].has_counts || self.finals.iter().any(|message| message.to == node) {
            self.clear_counts();
        }
        if life == Life::Stopped {
            self.set_slot(node, Slot::Absent);
            *self.tokens(node) = SlotTokens::new(boot(node));
            return;
        }
        if before == Life::Paused && !self.lacks(Clause::PauseRevokes) {
            self.fence(Clause::RevocationStartsEpoch, node, SlotTokens::revoke);
        }
        // An absent node comes back by fetching a list of the members.
        if life == Life::Running {
            for other in self.running() {
                if !self.knows(node, other) {
                    self.notice(node, other);
                }
            }
        }
        if !self.lacks(Clause::MinorityHasNoTokens) {
            self.tokens(node).handle_minority(life == Life::CutOff);
        }
    }

    fn notice(&mut self, node: usize, other: usize) {
        let all = 0..self.nodes.len();
        let peers = all.filter(|&peer| peer != node && self.knows(node, peer) != (peer == other));
        let peers = peers.map(boot).collect();
        self.tokens(node).handle_peers(peers);
        let standing = match self.nodes[node].seed {
            Some(seed) if !self.knows(node, seed) => Standing::Unproven,
            _ => Standing::SeedsMet,
        };
        self.tokens(node).handle_standing(standing);
    }

    fn set_slot(&mut self, node: usize, slot: Slot) {
        self.nodes[node].slot = slot;
        self.nodes[node].has_counts &= slot != Slot::Absent;
        for message in &mut self.finals {
            message.is_latest &= message.from != node;
        }
        let roll_call = self.nodes[node].tokens.roll_call.clone();
        self.tokens(node).handle_slots(
            &slot_if(slot == Slot::Held),
            &slot_if(slot == Slot::Undelivered),
        );
        if self.lacks(Clause::SameCallerVersion) {
            self.tokens(node).roll_call = roll_call;
        }
    }

    fn give(&mut self, from: usize, to: usize) {
        self.set_slot(from, Slot::Undelivered);
        let mut slots = self.tokens(from).release(&slot_if(true));
        if self.lacks(Clause::OnlyTheTokenIsGranted) {
            slots = slot_if(true);
        }
        let is_known = self.lacks(Clause::RecipientIsKnownToAll)
            || (0..self.nodes.len()).all(|peer| !self.knows(to, peer) || self.knows(peer, to));
        // An older epoch would only make the grant void.
        let epoch = self.nodes[to].tokens.epoch_for_take(|| is_known);
        if !self.knows(from, to) || epoch.is_none() {
            self.clear_counts();
        }
        self.finals.push(Final {
            from,
            to,
            grant: epoch
                .map(|epoch| Grant { epoch, slots })
                .unwrap_or_default(),
            has_counts: self.nodes[from].has_counts,
            is_latest: true,
        });
    }

    fn backfill(&mut self, from: usize, to: usize) {
        self.nodes[from].is_owed = false;
        self.nodes[to].has_counts |= self.nodes[from].has_counts;
        // The sender keeps its counts, but only a node with the slot can pass them on again.
        self.nodes[from].has_counts &= self.nodes[from].slot != Slot::Absent;
    }

    fn receive_final(&mut self, index: usize, slot: Slot) {
        let Final {
            from,
            to,
            grant,
            has_counts,
            is_latest,
        } = self.finals.remove(index);
        self.set_slot(to, slot);
        self.nodes[to].has_counts |= has_counts;
        self.tokens(to).handle_grant(&grant);
        if is_latest {
            self.set_slot(from, Slot::Absent);
        }
    }

    fn start_roll_call(&mut self, node: usize) {
        if self.lacks(Clause::OwnSeedsRespond) {
            self.tokens(node).handle_standing(Standing::SeedsMet);
        }
        self.fence(Clause::CallerStartsEpoch, node, SlotTokens::start_roll_call);
    }

    fn respond(&mut self, caller: usize, member: usize) {
        let mut request = self.nodes[caller].tokens.request_to(boot(member)).unwrap();
        let Node { tokens, slot, .. } = self.nodes[member].clone();
        if self.lacks(Clause::SameMembers) {
            request.members = tokens.members_digest();
        }
        if self.lacks(Clause::SameResponderVersion) {
            request.first_version = request.first_version.and(Some(tokens.version));
        }
        let owed = slot_if(self.nodes[member].is_owed && !self.lacks(Clause::OwedCountsClaim));
        let respond = |tokens: &mut SlotTokens| tokens.handle_request(&request, &owed);
        let Some(mut body) = self.fence(Clause::ResponderStartsEpoch, member, respond) else {
            return;
        };
        match (self.without, slot) {
            (Some(Clause::HolderClaims), Slot::Held)
            | (Some(Clause::UndeliveredCountsClaim), Slot::Undelivered) => {
                body.claimed = SlotSet::new();
            }
            (Some(Clause::PeersSeedsRespond), _) => body.standing = Standing::SeedsMet,
            (Some(Clause::MinorityEstablishesNoPeer), _) => body.standing = tokens.standing,
            _ => {}
        }
        self.responses.push(Response {
            caller,
            member,
            body,
        });
    }

    fn receive_response(&mut self, index: usize) {
        let Response {
            caller,
            member,
            mut body,
        } = self.responses.remove(index);
        if self.lacks(Clause::SameRound) {
            body.round = self.nodes[caller].tokens.round;
        }
        self.fence(Clause::CallerStartsEpoch, caller, |tokens| {
            tokens.handle_response(boot(member), &body)
        });
    }
}

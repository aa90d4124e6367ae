//! Applies adjustments to counters and reads counters, on whichever node holds them.
//!
//! Queued adjustments are retried at each change of the routes and every [`RETRY`]. A standby's
//! charge is rolled back on that standby while it is a member and has the charge. If only this node
//! cannot reach the standby, the owner takes the rollback after [`HEARD_BY_OTHERS`].

mod actions;
mod claims;

use std::sync::{Arc, Weak};

use thiserror::Error;
use tollgate_cluster::{Amendment, Hold, Returned};
use tollgate_limit::{Ask, Cost, Nanos, NodeId, Outcome, Reason, Rule, SlotId, Verdict};
use tollgate_wire::identity::{BootId, Phase};
use tracing::debug;

pub(crate) use self::actions::Actions;
use crate::{
    adjustment_queue::{Adjustment, AdjustmentQueue, RETRY, Rejection, Reservation},
    clock::Clock as _,
    gossip::Control,
    link::{NotTaken, Response},
    owner::Owner,
    routes::{RouteTable, Routes, Target},
};

/// Who is out of this node's reach and still a member by then is heard by others, and has told the owner what it charged.
const HEARD_BY_OTHERS: Nanos = Nanos::from_millis(8_000);

/// How often the idle task looks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// The state of one counter.
#[derive(Clone, Debug, PartialEq)]
pub struct CounterReading {
    /// What a peek for one unit says.
    pub verdict: Verdict,
    /// The key's owner, which told it.
    pub owner: NodeId,
    /// The key's standby; `None` if there is no second active member.
    pub standby: Option<NodeId>,
}

/// The counter's owner did not tell. Nobody's fault: ask again.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the counter's owner did not answer in time")]
pub struct CounterUnreachable;

/// Delivers adjustments.
#[derive(Debug)]
pub(crate) struct Adjuster {
    pub(crate) queue: Arc<AdjustmentQueue>,
    pub(crate) owner: Arc<Owner>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) control: Control,
}

impl Adjuster {
    /// Delivers queued adjustments until the adjuster is dropped.
    pub(crate) async fn run(adjuster: Weak<Self>) {
        while let Some(adjuster) = adjuster.upgrade() {
            let (queue, routes) = (Arc::clone(&adjuster.queue), Arc::clone(&adjuster.routes));
            let changed = routes.changed();
            let now = adjuster.owner.clock.now();
            queue.drain(|adjustment| adjuster.deliver(now, &routes.load(), adjustment));
            drop(adjuster);
            let wait = if queue.waiting() > 0 {
                RETRY
            } else {
                IDLE_WAIT
            };
            tokio::select! {
                biased;
                () = queue.arrived() => {}
                () = changed => {}
                () = tokio::time::sleep(wait.into()) => {}
            }
        }
    }

    /// A permit that a standby gave stands in its counts, and would come back with them: it hears of the release
    /// beside the owner. If it is gone, so are they.
    pub(crate) fn release_at_standby(&self, now: Nanos, giver: BootId, release: Amendment) {
        match self.charger(&self.routes.load(), release.ask.key.slot(), giver) {
            Some(Target::Local) => self.owner.amend_replica(now, &release),
            Some(Target::Peer(link)) => link.give_back(now, Nanos::ZERO, release, None),
            Some(Target::Nobody) | None => {}
        }
    }

    /// Tells the owner of a counter, and waits for the state behind the change. What the owner cannot be
    /// told waits in `room`; without room it is not done.
    pub(crate) async fn apply(
        &self,
        now: Nanos,
        deadline: Nanos,
        ask: Ask,
        change: Option<Returned>,
        room: Option<Reservation>,
    ) -> Result<CounterReading, CounterUnreachable> {
        if self.owner.hold(&[ask]) == Hold::Awaiting {
            self.owner.await_handoff(&[ask], deadline).await;
        }
        let routes = self.routes.load_full();
        // A receipt lives as long as its longest window, so a shorter one's charge may have expired.
        // Only the boot that made it can tell: any other owner would refund a newer charge instead.
        let holder = routes
            .owner(ask.key.slot())
            .and_then(|it| routes.view.boot_of(it));
        let is_stale = |it: &Returned| it.expires <= now && it.boot.is_some() && it.boot != holder;
        let mut sent = None;
        if let Some(change) = change.filter(|it| !is_stale(it)) {
            let taken = match self.owner.target(&routes, ask.key.slot()) {
                Target::Local if self.amend_here(now, change) => Ok(None),
                Target::Local | Target::Nobody => Err(NotTaken(room)),
                Target::Peer(link) => link
                    .amend_until(now, change, room)
                    .map(|sequence| Some((link, sequence))),
            };
            match taken {
                Ok(on_its_way) => sent = on_its_way,
                Err(NotTaken(room)) => {
                    if let Some(room) = room {
                        self.queue.put(now, room, change);
                    }
                    return Err(CounterUnreachable);
                }
            }
        }
        // On the stream that the change went by: what is read is behind it.
        let reading = self.read_counter(&routes, deadline, ask).await?;
        // Unless the stream was made anew between the two.
        if sent.is_some_and(|(link, sequence)| !link.has_amended(sequence)) {
            return Err(CounterUnreachable);
        }
        Ok(reading)
    }

    /// Reads a counter at its owner.
    pub(crate) async fn read_counter(
        &self,
        routes: &Routes,
        deadline: Nanos,
        Ask { key, rule, .. }: Ask,
    ) -> Result<CounterReading, CounterUnreachable> {
        // A reading says whether one more unit fits the limit, whatever may be overdrawn.
        let rule = match rule.has_overdraft() {
            true => Rule::new(rule.algorithm),
            false => rule,
        };
        let now = self.owner.clock.now();
        let placement = &routes.view.placement;
        let standby = placement.standby(key.slot());
        let ask = Ask {
            key,
            rule,
            cost: Cost::ONE,
        };
        let (owner, counter) = match self.owner.target(routes, key.slot()) {
            Target::Local => (&self.owner.node, self.owner.store.read(now, key, &rule)),
            Target::Nobody => return Err(CounterUnreachable),
            Target::Peer(link) => {
                let asked = link.read(now, deadline, &ask).ok_or(CounterUnreachable)?;
                match asked.response.await {
                    Ok(Response::Counter(counter)) => (link.peer(), counter),
                    Ok(Response::Verdicts(..) | Response::Failed(_)) | Err(_) => {
                        return Err(CounterUnreachable);
                    }
                }
            }
        };
        Ok(CounterReading {
            verdict: counter.unwrap_or_else(|| untouched(&rule)),
            owner: owner.clone(),
            standby: standby
                .and_then(|standby| placement.member(standby))
                .cloned(),
        })
    }

    /// Changes a counter that this node keeps, or what it has counted for another; false if its slot was closed this
    /// instant, or its counts have not come: what goes back need not be there yet.
    fn amend_here(&self, now: Nanos, change: Returned) -> bool {
        let Returned {
            amendment, boot, ..
        } = change.for_owner(now, self.owner.boot);
        let Amendment { ask, change } = amendment;
        let is_missing = boot != Some(self.owner.boot)
            && self.owner.states.hold(ask.key.slot()) == Hold::Overdue;
        if !is_missing && self.owner.store.try_amend(now, &ask, change) {
            self.owner.activity.touch();
            return true;
        }
        let is_own = boot == Some(self.owner.boot)
            && self.owner.unreported.has_replica_charges(ask.key.slot());
        if is_own {
            self.owner.amend_replica(now, &amendment);
        }
        is_own
    }

    /// Who has charged as this boot, if it is there and does not own the slot: what it has counted in the owner's stead
    /// only it can change.
    fn charger<'a>(&self, routes: &'a Routes, slot: SlotId, boot: BootId) -> Option<Target<'a>> {
        if boot == self.owner.boot {
            let owner = &self.owner;
            let has_stood_in =
                !owner.states.holds(slot) && owner.unreported.has_replica_charges(slot);
            return has_stood_in.then_some(Target::Local);
        }
        let owner = routes.owner(slot);
        if owner.and_then(|owner| routes.view.boot_of(owner)) == Some(boot) {
            return None;
        }
        let mut members = routes.view.members.iter();
        let member = members.find(|member| member.boot == boot)?;
        routes.link_to(&member.node).map(Target::Peer)
    }

    /// Whether what goes back was charged in the owner's stead by one that is there.
    pub(crate) fn has_charger(&self, change: &Returned) -> bool {
        let slot = change.amendment.ask.key.slot();
        let charger = |boot| self.charger(&self.routes.load(), slot, boot).is_some();
        change.boot.is_some_and(charger)
    }

    /// Who is to make a change: who has charged what goes back, unless it has refused that.
    fn recipient<'a>(&self, now: Nanos, routes: &'a Routes, adjustment: &Adjustment) -> Target<'a> {
        let slot = adjustment.returned.amendment.ask.key.slot();
        let boot = adjustment.returned.boot;
        let charger = boot.and_then(|boot| self.charger(routes, slot, boot));
        let owner = self.owner.target(routes, slot);
        match (charger, &adjustment.refused) {
            (Some(Target::Peer(link)), Some(Rejection { peer, .. })) if link.peer() == peer => {
                owner
            }
            (Some(Target::Peer(link)), _) if !link.is_heard(now) => {
                let has_waited = now >= adjustment.since.saturating_add(HEARD_BY_OTHERS);
                // Who leaves has no time to wait.
                let is_due = has_waited || routes.view.phase() == Phase::Leaving;
                match owner {
                    Target::Peer(_) if is_due => owner,
                    // It may not have told this node.
                    Target::Local | Target::Peer(_) | Target::Nobody => Target::Nobody,
                }
            }
            (Some(charger), _) => charger,
            (None, _) => owner,
        }
    }

    /// Hands it on; it comes back if it must wait on.
    fn deliver(&self, now: Nanos, routes: &Routes, adjustment: Adjustment) -> Option<Adjustment> {
        let change = adjustment.returned;
        if change.expires <= now {
            debug!("a change of a counter has expired before its owner was reached");
            return None;
        }
        let link = match self.recipient(now, routes, &adjustment) {
            Target::Local => {
                let is_done = self.amend_here(now, change);
                return (!is_done).then_some(adjustment);
            }
            Target::Peer(link) => link,
            Target::Nobody => return Some(adjustment),
        };
        if let Some(Rejection { peer, not_before }) = &adjustment.refused
            && peer == link.peer()
            && now < *not_before
        {
            // It goes by other members than this node.
            self.control.pull(peer);
            return Some(adjustment);
        }
        let Adjustment {
            returned,
            since,
            refused,
            room,
        } = adjustment;
        match link.amend_until(now, returned, Some(room)) {
            Ok(_) => None,
            Err(NotTaken(room)) => room.map(|room| Adjustment {
                returned,
                since,
                refused,
                room,
            }),
        }
    }
}

/// What a counter says that nothing was counted in.
pub(crate) const fn untouched(rule: &Rule) -> Verdict {
    let (outcome, retry_after) = match rule.open_capacity() {
        0 => (Outcome::Refuse(Reason::LimitIsZero), None),
        _ => (Outcome::Allow, Some(Nanos::ZERO)),
    };
    Verdict {
        outcome,
        used: 0,
        remaining: rule.open_capacity(),
        retry_after,
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    }
}

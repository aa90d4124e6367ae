//! An *adjustment* changes an earlier charge: a rollback, a refund or a release. The charge is often on another node.
//! This module delivers the adjustment there, and also reads counters. `actions` creates adjustments for clients.
//!
//! An adjustment normally goes to the key's owner. During a failover, though, the *standby* (the node with the replica)
//! makes the charges, and it must adjust them itself. Each charge therefore records its *boot*: the run of the process
//! that made it.
//!
//! The owner gets the adjustment instead if that standby has left or rejects it. The same holds if the standby stays
//! unreachable for [`STANDBY_TIMEOUT`], unless this node is the owner: it may not have the standby's charge yet.
//!
//! Undelivered adjustments wait in the [`AdjustmentBacklog`]. They are retried whenever the routes change, and every
//! [`RETRY_INTERVAL`].

mod actions;
mod single_use_receipts;

use std::sync::{Arc, Weak};

use thiserror::Error;
use tollgate_cluster::{Adjustment, Hold, Returned};
use tollgate_limit::{Ask, Cost, Nanos, NodeId, Rule, SlotId, Verdict};
use tollgate_wire::identity::{BootId, Phase};
use tracing::debug;

pub(crate) use self::actions::Actions;
use crate::{
    adjustment_backlog::{
        AdjustmentBacklog, QueuedAdjustment, RETRY_INTERVAL, Rejection, Reservation,
    },
    check::empty_verdict,
    clock::Clock as _,
    gossip::Control,
    link::{AdjustmentRejected, Response},
    owner::Owner,
    routes::{RouteTable, Routes, Target},
};

/// A standby that is unreachable for this long and still a member must be reachable by other nodes, so
/// it has reported its charges to the owner.
const STANDBY_TIMEOUT: Nanos = Nanos::from_millis(8_000);

/// How often the idle task checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// The state of one counter.
#[derive(Clone, Debug, PartialEq)]
pub struct CounterReading {
    /// The result of a peek for one unit.
    pub verdict: Verdict,
    /// The node that provided the reading: the key's owner.
    pub owner: NodeId,
    /// The key's standby; `None` if there is no second active member.
    pub standby: Option<NodeId>,
}

/// The counter's owner did not respond. The operation can be retried.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the counter's owner did not answer in time")]
pub struct CounterUnreachable;

#[derive(Debug)]
pub(crate) struct Adjuster {
    pub(crate) queue: Arc<AdjustmentBacklog>,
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
                RETRY_INTERVAL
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

    /// Sends a release to the standby that granted the permit, in addition to the owner. Otherwise the standby's next
    /// report of its counts would restore the permit. A standby that has left the cluster is skipped.
    pub(crate) fn release_at_standby(&self, now: Nanos, granted_by: BootId, release: Adjustment) {
        match self.charging_standby(&self.routes.load(), release.ask.key.slot(), granted_by) {
            Some(Target::Local) => self.owner.amend_replica(now, &release),
            Some(Target::Peer(link)) => link.roll_back(now, Nanos::ZERO, release, None),
            Some(Target::Nobody) | None => {}
        }
    }

    /// Sends `change`, if any, to the counter's owner and returns the counter's state after it. An undeliverable change
    /// is queued if it has a `reservation` (room in the backlog), and dropped otherwise.
    pub(crate) async fn apply(
        &self,
        now: Nanos,
        deadline: Nanos,
        ask: Ask,
        change: Option<Returned>,
        reservation: Option<Reservation>,
    ) -> Result<CounterReading, CounterUnreachable> {
        if self.owner.hold(&[ask]) == Hold::Awaiting {
            self.owner.await_handoff(&[ask], deadline).await;
        }
        let routes = self.routes.load_full();
        // A receipt can outlive the charge of its shortest window. Only the boot that made the charge knows whether it
        // still counts. Any other owner would refund a newer charge instead, so it gets no expired adjustment.
        let holder = routes
            .owner(ask.key.slot())
            .and_then(|it| routes.view.boot_of(it));
        let is_stale = |it: &Returned| it.expires <= now && it.boot.is_some() && it.boot != holder;
        let mut sent = None;
        if let Some(change) = change.filter(|it| !is_stale(it)) {
            let taken = match self.owner.target(&routes, ask.key.slot()) {
                Target::Local if self.apply_locally(now, change) => Ok(None),
                Target::Local | Target::Nobody => Err(AdjustmentRejected(reservation)),
                Target::Peer(link) => link
                    .adjust(now, change, reservation)
                    .map(|sequence| Some((link, sequence))),
            };
            match taken {
                Ok(in_flight) => sent = in_flight,
                Err(AdjustmentRejected(reservation)) => {
                    if let Some(reservation) = reservation {
                        self.queue.put(now, reservation, change);
                    }
                    return Err(CounterUnreachable);
                }
            }
        }
        // The read follows the adjustment on the same stream, so it sees the result.
        let reading = self.read_counter(&routes, deadline, ask).await?;
        // If the stream was reopened in between, the read may have overtaken the adjustment.
        if sent.is_some_and(|(link, sequence)| !link.is_acknowledged(sequence)) {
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
        // A reading shows whether one more unit fits the limit, ignoring any overdraft.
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
                let request = link.read(now, deadline, &ask).ok_or(CounterUnreachable)?;
                match request.response.await {
                    Ok(Response::Counter(counter)) => (link.peer(), counter),
                    Ok(Response::Verdicts(..) | Response::Failed(_)) | Err(_) => {
                        return Err(CounterUnreachable);
                    }
                }
            }
        };
        Ok(CounterReading {
            verdict: counter.unwrap_or_else(|| empty_verdict(&rule)),
            owner: owner.clone(),
            standby: standby
                .and_then(|standby| placement.member(standby))
                .cloned(),
        })
    }

    /// Applies an adjustment to a counter that this node holds, or to its own charge on a replica.
    ///
    /// Returns false if the adjustment must be retried. Either this node does not hold the slot, or the previous
    /// owner's counters are overdue and the charge may still arrive with them.
    fn apply_locally(&self, now: Nanos, change: Returned) -> bool {
        let Returned {
            amendment, boot, ..
        } = change.for_owner(now, self.owner.boot);
        let Adjustment { ask, change } = amendment;
        let may_lack_charge = boot != Some(self.owner.boot)
            && self.owner.states.hold(ask.key.slot()) == Hold::Overdue;
        if !may_lack_charge && self.owner.store.try_amend(now, &ask, change) {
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

    /// The standby that made a charge: the member that runs as `boot`, unless it owns the slot. Only that process can
    /// adjust the charges that it made as a standby.
    fn charging_standby<'a>(
        &self,
        routes: &'a Routes,
        slot: SlotId,
        boot: BootId,
    ) -> Option<Target<'a>> {
        if boot == self.owner.boot {
            let owner = &self.owner;
            let is_standby =
                !owner.states.holds(slot) && owner.unreported.has_replica_charges(slot);
            return is_standby.then_some(Target::Local);
        }
        let owner = routes.owner(slot);
        if owner.and_then(|owner| routes.view.boot_of(owner)) == Some(boot) {
            return None;
        }
        let mut members = routes.view.members.iter();
        let member = members.find(|member| member.boot == boot)?;
        routes.link_to(&member.node).map(Target::Peer)
    }

    /// Whether the charge was made by a standby that is still a member.
    pub(crate) fn has_standby_charge(&self, change: &Returned) -> bool {
        let slot = change.amendment.ask.key.slot();
        let is_standby = |boot| {
            self.charging_standby(&self.routes.load(), slot, boot)
                .is_some()
        };
        change.boot.is_some_and(is_standby)
    }

    /// The node that should apply an adjustment: the standby that made the charge, unless it has
    /// rejected the adjustment or stays unreachable, and otherwise the owner.
    fn recipient<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        adjustment: &QueuedAdjustment,
    ) -> Target<'a> {
        let slot = adjustment.returned.amendment.ask.key.slot();
        let boot = adjustment.returned.boot;
        let standby = boot.and_then(|boot| self.charging_standby(routes, slot, boot));
        let owner = self.owner.target(routes, slot);
        match (standby, &adjustment.rejection) {
            (Some(Target::Peer(link)), Some(Rejection { peer, .. })) if link.peer() == peer => {
                owner
            }
            (Some(Target::Peer(link)), _) if !link.is_responsive(now) => {
                let has_waited = now >= adjustment.queued_at.saturating_add(STANDBY_TIMEOUT);
                // A leaving node has no time to wait.
                let is_due = has_waited || routes.view.phase() == Phase::Leaving;
                match owner {
                    Target::Peer(_) if is_due => owner,
                    // If this node is the owner, it may not have received the standby's report.
                    Target::Local | Target::Peer(_) | Target::Nobody => Target::Nobody,
                }
            }
            (Some(standby), _) => standby,
            (None, _) => owner,
        }
    }

    /// Applies or sends an adjustment. Returns it if it must stay queued.
    fn deliver(
        &self,
        now: Nanos,
        routes: &Routes,
        adjustment: QueuedAdjustment,
    ) -> Option<QueuedAdjustment> {
        let change = adjustment.returned;
        if change.expires <= now {
            debug!("an adjustment expired before its owner was reached");
            return None;
        }
        let link = match self.recipient(now, routes, &adjustment) {
            Target::Local => {
                let is_done = self.apply_locally(now, change);
                return (!is_done).then_some(adjustment);
            }
            Target::Peer(link) => link,
            Target::Nobody => return Some(adjustment),
        };
        if let Some(Rejection { peer, not_before }) = &adjustment.rejection
            && peer == link.peer()
            && now < *not_before
        {
            // The peer's membership differs from this node's.
            self.control.pull(peer);
            return Some(adjustment);
        }
        let QueuedAdjustment {
            returned,
            queued_at,
            rejection,
            reservation,
        } = adjustment;
        match link.adjust(now, returned, Some(reservation)) {
            Ok(_) => None,
            Err(AdjustmentRejected(reservation)) => {
                reservation.map(|reservation| QueuedAdjustment {
                    returned,
                    queued_at,
                    rejection,
                    reservation,
                })
            }
        }
    }
}

//! Delivers an adjustment, and reads the counter's new state.
//!
//! Say that a client asks node A for a refund, and that node B owns the key. A sends B the adjustment, reads the
//! counter from B, and responds to the client. A may also be the owner itself.
//!
//! If A cannot deliver the adjustment now, A puts it into the *backlog*, a bounded queue that [`Adjuster::run`]
//! retries. That takes a place in the queue, which the caller must have reserved beforehand. The reservation is called
//! `room` below. Without one, the adjustment is dropped.
//!
//! An adjustment for a charge that the owner did not make may go elsewhere: see `charge_holder`.
//!
//! A peer *rejects* an adjustment if it does not have the counter, for example because the key has moved. The
//! adjustment then returns to the backlog, with a [`Rejection`] that names the peer.

mod actions;
mod charge_holder;
mod claims;
mod corrections;
mod counter_update;
mod missing_counters;
mod pause;
mod refusal_ban;

use std::sync::{Arc, Weak};

use thiserror::Error;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope, SlotState};
use tollgate_limit::{Ask, Change, Cost, Nanos, NodeId, Rule, Verdict};
use tracing::debug;

pub use self::corrections::CorrectionObserver;
pub(crate) use self::{actions::Actions, refusal_ban::count_refusals};
use crate::{
    adjustment_backlog::{
        AdjustmentBacklog, BacklogRoom, QueuedAdjustment, RETRY_INTERVAL, Rejection,
    },
    check::empty_verdict,
    clock::Clock as _,
    gossip::Control,
    link::{AdjustmentRejected, Link, Response},
    owner::LocalNode,
    routes::{RouteTable, Routes, Target},
};

/// How often the idle task checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);
/// The extra wait between tries while an owner lacks the charge to undo, which can last minutes.
const MISSING_CHARGE_BACKOFF: Nanos = Nanos::from_millis(1_000);

/// The state of one counter.
#[derive(Clone, Debug, PartialEq)]
pub struct CounterReading {
    /// The verdict that a check with a cost of one would get.
    pub verdict: Verdict,
    /// The node that provided the reading: the key's owner.
    pub owner: NodeId,
    /// The node that keeps the key's replica; `None` if there is no second active member.
    pub standby: Option<NodeId>,
}

/// The counter's owner did not respond, or a reset came while saved counters were being restored.
/// A read or a reset can safely be repeated.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the counter's owner did not answer in time")]
pub struct CounterUnreachable;

#[derive(Debug)]
pub(crate) struct Adjuster {
    pub(crate) backlog: Arc<AdjustmentBacklog>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) control: Control,
}

/// The result of one attempt to deliver an adjustment.
enum Delivery<'a> {
    /// This node has applied it.
    Applied,
    /// The link has taken it under this sequence number, and resends it until the peer acknowledges it.
    Sent { link: &'a Link, sequence: u64 },
    /// Nothing was applied or sent. The caller gets back the reservation that it passed in, if any.
    Undelivered(Option<BacklogRoom>),
}

impl Adjuster {
    /// Sends an adjustment to its key's owner, and then reads the key's counter.
    ///
    /// The read uses `rule_to_read`, because a caller may adjust a limit's count of refusals and then read the limit
    /// itself. After an error the adjustment may still be applied later, so the caller must not send a refund again.
    pub(crate) async fn deliver_and_read(
        &self,
        now: Nanos,
        deadline: Nanos,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
        rule_to_read: Rule,
    ) -> Result<CounterReading, CounterUnreachable> {
        let counter = Ask {
            rule: rule_to_read,
            ..envelope.adjustment().ask
        };
        let routes = self.routes_after_handoff(deadline, counter).await;
        if would_undo_newer_charge(&envelope, now, &routes) {
            return self.read_counter(&routes, deadline, counter).await;
        }
        let delivery = if self.must_await_restore(&envelope) {
            Delivery::Undelivered(room)
        } else {
            let owner = self.local.target(&routes, envelope.slot());
            self.try_deliver(now, owner, envelope, room)
        };
        match delivery {
            Delivery::Applied => self.read_counter(&routes, deadline, counter).await,
            Delivery::Sent { link, sequence } => {
                // The peer answers a stream's requests in order, so it normally acknowledges the adjustment before it
                // answers the read. Otherwise the reading is out of date: the peer has rejected the adjustment, or the
                // stream was reopened and the read overtook it.
                let reading = self.read_counter(&routes, deadline, counter).await?;
                let is_current = link.is_acknowledged(sequence);
                is_current.then_some(reading).ok_or(CounterUnreachable)
            }
            // The charge to undo has expired, so nothing is pending.
            Delivery::Undelivered(_) if envelope.expires <= now => {
                self.read_counter(&routes, deadline, counter).await
            }
            Delivery::Undelivered(room) => {
                if let Some(room) = room {
                    self.backlog.put(now, room, envelope);
                }
                Err(CounterUnreachable)
            }
        }
    }

    /// Returns the current routes. If this node has just become the owner, it first waits for the handoff.
    async fn routes_after_handoff(&self, deadline: Nanos, counter: Ask) -> Arc<Routes> {
        if self.local.slot_state(&[counter]) == SlotState::Awaiting {
            self.local.await_handoff(&[counter], deadline).await;
        }
        self.routes.load_full()
    }

    /// Applies the adjustment if `to` is this node, and otherwise queues it on the link to that peer.
    fn try_deliver<'a>(
        &self,
        now: Nanos,
        to: Target<'a>,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Delivery<'a> {
        match to {
            Target::Local => match self.try_apply_locally(now, envelope) {
                true => Delivery::Applied,
                false => Delivery::Undelivered(room),
            },
            Target::Peer(link) => match link.queue_adjustment(now, envelope, room) {
                Ok(sequence) => Delivery::Sent { link, sequence },
                Err(AdjustmentRejected(room)) => Delivery::Undelivered(room),
            },
            Target::Unavailable => Delivery::Undelivered(room),
        }
    }

    /// Applies an adjustment on this node. Returns false if the adjustment must be tried again later.
    fn try_apply_locally(&self, now: Nanos, envelope: AdjustmentEnvelope) -> bool {
        let (local, slot) = (&self.local, envelope.slot());
        // An adjustment that undoes a charge names the process (`boot`) that made the charge.
        let undoes_own_charge = envelope.boot == Some(local.boot);
        let adjustment = envelope.for_owner(now, local.boot).adjustment();

        // The handoff is late, so this node has its own charges, but may lack those of the previous owner.
        if !undoes_own_charge && local.slot_states.state(slot) == SlotState::Overdue {
            return false;
        }
        // The normal case. This fails if this node does not decide the key now, or waits for the charge to undo.
        if local.try_adjust(now, &self.routes.load().view, &adjustment) {
            local.activity.mark_counter_changed();
            return true;
        }
        // This node may have made the charge on its replica of the counter, while the owner was unreachable. The owner
        // does not have that charge yet, so it must be undone here.
        if undoes_own_charge && local.unreported.has_replica_charges(slot) {
            local.adjust_replica(now, &adjustment);
            return true;
        }
        // The counter is on another node, to which a later try will go.
        false
    }

    /// Reads the counter of a key and rule at its owner.
    pub(crate) async fn read_counter(
        &self,
        routes: &Routes,
        deadline: Nanos,
        Ask { key, rule, .. }: Ask,
    ) -> Result<CounterReading, CounterUnreachable> {
        // A reading shows whether one more unit fits the limit. So drop any *overdraft*, an allowance beyond the limit.
        let rule = match rule.has_overdraft() {
            true => Rule::new(rule.algorithm),
            false => rule,
        };
        let now = self.local.clock.now();
        let ask = Ask {
            key,
            rule,
            cost: Cost::ONE,
        };
        let (read_at, counter) = match self.local.target(routes, key.slot()) {
            Target::Local => (&self.local.node, self.local.store.read(now, key, &rule)),
            Target::Unavailable => return Err(CounterUnreachable),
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
        let placement = &routes.view.placement;
        let standby = placement.standby(key.slot());
        Ok(CounterReading {
            verdict: counter.unwrap_or_else(|| empty_verdict(&rule)),
            owner: read_at.clone(),
            standby: standby.and_then(|it| placement.member(it)).cloned(),
        })
    }

    /// Whether the adjustment must wait until saved counts have been restored from disk.
    ///
    /// A reset that ran first would empty the counter, and the saved counts would then fill it again. A refund
    /// that ran first would find nothing to subtract.
    fn must_await_restore(&self, envelope: &AdjustmentEnvelope) -> bool {
        let Adjustment { ask, change } = envelope.adjustment();
        matches!(change, Change::Refund | Change::Reset)
            && self.local.degradation.awaits_saved_counts(&ask.rule)
    }

    /// Retries the backlog when it grows, when the routes change and periodically, until the adjuster is dropped.
    pub(crate) async fn run(adjuster: Weak<Self>) {
        while let Some(adjuster) = adjuster.upgrade() {
            let (backlog, routes) = (Arc::clone(&adjuster.backlog), Arc::clone(&adjuster.routes));
            let routes_changed = routes.changed();
            let now = adjuster.local.clock.now();
            backlog.offer_each(|queued| adjuster.redeliver(now, &routes.load(), queued));
            // Do not keep the adjuster alive while waiting.
            drop(adjuster);
            let wait = match backlog.waiting() {
                0 => IDLE_WAIT,
                _ => RETRY_INTERVAL,
            };
            tokio::select! {
                biased;
                () = backlog.arrived() => {}
                () = routes_changed => {}
                () = tokio::time::sleep(wait.into()) => {}
            }
        }
    }

    /// Applies or sends an adjustment. Returns it if it must stay queued.
    fn redeliver(
        &self,
        now: Nanos,
        routes: &Routes,
        queued: QueuedAdjustment,
    ) -> Option<QueuedAdjustment> {
        let envelope = queued.envelope;
        if envelope.expires <= now {
            debug!("an adjustment expired before its owner was reached");
            return None;
        }
        // While saved counts are being restored from disk, a refund could find nothing to subtract yet.
        if self.must_await_restore(&envelope) {
            return Some(queued);
        }
        let recipient = charge_holder::recipient(&self.local, now, routes, &queued);
        if let Target::Peer(link) = recipient
            && let Some(Rejection { peer, not_before }) = &queued.rejection
            && peer == link.peer()
        {
            if self
                .local
                .degradation
                .may_regain_charge(now, &envelope.adjustment())
            {
                if now < not_before.saturating_add(MISSING_CHARGE_BACKOFF) {
                    return Some(queued);
                }
            } else if now < *not_before {
                // This node thinks that the peer has the counter, but the peer has just rejected the adjustment. The
                // two nodes must disagree on the members. Fetch the peer's member list, and try again later.
                self.control.fetch_member_list(peer);
                return Some(queued);
            }
        }
        // `room` is the adjustment's reserved place in the backlog. A link that takes the adjustment keeps the place
        // reserved. A failed delivery always hands it back, so that the adjustment can stay queued.
        match self.try_deliver(now, recipient, envelope, Some(queued.room)) {
            Delivery::Applied | Delivery::Sent { .. } => None,
            Delivery::Undelivered(room) => room.map(|room| QueuedAdjustment { room, ..queued }),
        }
    }
}

/// Whether the adjustment undoes a charge that has expired, and the current owner could not tell.
///
/// Say that a charge in a 1 s window is undone after 5 s. The process that made the charge (`envelope.boot`) sees that
/// the charge is gone, and does nothing. Any other process would subtract the cost from a newer charge.
fn would_undo_newer_charge(envelope: &AdjustmentEnvelope, now: Nanos, routes: &Routes) -> bool {
    let owner_boot = routes.owner_boot(envelope.slot());
    envelope.expires <= now && envelope.boot.is_some() && envelope.boot != owner_boot
}

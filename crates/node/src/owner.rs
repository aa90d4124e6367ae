//! Decides checks on this node's own counters, as their owner or as their standby.
//!
//! In a handoff, the old owner stops deciding and sends its last changes, the *final delta*, to the new owner.
//!
//! A slot's [`SlotState`] says what this node does with the slot's checks:
//!
//! | State | Meaning | A check goes to |
//! | --- | --- | --- |
//! | `Held` | this node holds the slot | `try_decide` |
//! | `Awaiting` | this node is the new owner, and the final delta has not arrived | `await_handoff` |
//! | `Overdue` | a check has timed out in that wait, so this node uses the counts that it has | `try_decide` |
//! | `HandedOff`, `NotHeld` | another node decides | that node; if it fails, the standby's `decide_on_replica` |
//!
//! A handoff can begin just after a check has read `Held`. So the store has its own flag for each slot, which is *open*
//! in `Held` and `Overdue`, and otherwise *closed*. `try_decide` tests that flag under the same lock as the charge, and
//! so no charge can miss the final delta. During a handoff, the flag and the [`SlotState`] can briefly disagree.
//!
//! [`Degradation`] decides whether a decision is degraded.

mod followers;
mod handoff_driver;
mod handoff_pacing;
mod order_queue;
mod overdue_handoff;
mod owed;
mod replicator;
mod silent_seeds;
mod token_driver;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tollgate_cluster::{
    Adjustment, Cause, Handoff, ProvisionalCharges, SlotState, SlotStates, StallWatch,
    snapshot::{Counters, ReplicaSnapshot},
};
use tollgate_limit::{
    Change, CounterRequest, DecidedBy, KeyHash, Mode, Nanos, NodeId, SlotId, SlotSet, Tenant,
    UseCorrection, Verdict,
};
use tollgate_store::{Slots, Store, StoreConfig};
use tollgate_wire::{identity::BootId, peer::Attribution};

pub use self::silent_seeds::{FORMER_PEERS_WAIT, id_of_address};
pub(crate) use self::{followers::FollowerStream, order_queue::OrderQueue};
use self::{
    handoff_driver::HandoffDriver, owed::OwedCounts, replicator::Replicator,
    silent_seeds::SilentSeeds, token_driver::TokenDriver,
};
use crate::{
    activity::Activity,
    adjustments::{
        backlog::{AdjustmentBacklog, CHARGE_MISSING},
        waiting::Outages,
    },
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
    degraded_responses::Degradation,
    gossip::Control,
    link::RequestGroup,
    routes::{RouteTable, Routes, Target},
    view::View,
};

/// This node's store, and the state that determines in which slots it decides as owner or as standby.
///
/// # Lock order
///
/// The fields `handoff`, `owed`, `replicator` and `store` have locks inside, which are taken in this order. A
/// check takes only the last level, unless it times out waiting for a handoff.
///
/// 1. The handoff state machine in `handoff`, or the schedule of backfills in `owed`, but never both.
/// 2. One of the two tables of replication streams in `replicator`.
/// 3. The send queue of one such stream: a [`FollowerStream`] or an [`OrderQueue`].
/// 4. A shard of `store`, the journal of changes, or the sets of slots in `owed`.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(crate) backlog: Arc<AdjustmentBacklog>,
    pub(crate) node: NodeId,
    pub(crate) boot: BootId,
    pub(crate) clock: TokioClock,
    pub(crate) store: Store,
    pub(crate) slot_states: Arc<SlotStates>,
    /// Moves slots to and from other nodes.
    pub(crate) handoff: HandoffDriver,
    /// Sends changes to the followers.
    pub(crate) replicator: Arc<Replicator>,
    /// The slots in which this node has counted in the owner's place. It must *backfill* (send) those counts to the
    /// owner.
    pub(crate) owed: Arc<OwedCounts>,
    /// Detects that this process did not run.
    pub(crate) stalls: StallWatch,
    /// Whether this node may have been replaced during a stall, and has yet to find out.
    pub(crate) awaits_view: AtomicBool,
    /// Wakes the maintenance task, which sleeps while the node is idle.
    pub(crate) activity: Arc<Activity>,
    /// The conditions that degrade decisions, such as being on the minority side of a partition.
    pub(crate) degradation: Degradation,
    pub(crate) outages: Outages,
    pub(crate) metrics: Counters,
    /// The keys with recent provisional charges: see [`try_decide`](Self::try_decide).
    provisional: ProvisionalCharges,
}

impl LocalNode {
    /// All slots are closed until a view assigns them to this node.
    pub(crate) fn new(
        config: &NodeConfig,
        control: &Control,
        clock: &TokioClock,
        store: &StoreConfig,
        activity: Arc<Activity>,
        had_peers: bool,
    ) -> Self {
        let (replicator, owed) = (Arc::default(), Arc::new(OwedCounts::new()));
        let view = control.view();
        let degradation = Degradation::default();
        let seeds = SilentSeeds::new(
            clock.now(),
            config.seeds.clone(),
            had_peers,
            control.discoveries(),
        );
        let tokens = TokenDriver::new(&view, seeds, &replicator, &degradation.tokens);
        let handoff = HandoffDriver::new(&replicator, &owed, tokens);
        let store = Store::new(store);
        store.close(&SlotSet::all());
        Self {
            node: config.node.clone(),
            boot: view.identity.boot,
            clock: clock.clone(),
            store,
            slot_states: handoff.slot_states(),
            handoff,
            replicator,
            owed,
            stalls: StallWatch::new(clock.now(), config.timeouts.check_deadline.into())
                .with_forward_timeout(config.timeouts.forward.fixed().unwrap_or_default().into()),
            activity,
            backlog: Arc::default(),
            awaits_view: AtomicBool::new(false),
            degradation,
            outages: Outages::default(),
            metrics: Counters::default(),
            provisional: ProvisionalCharges::new(),
        }
    }

    pub(crate) fn handle_view(&self, view: &View) {
        self.handoff
            .handle_view(&self.store, self.clock.now(), view);
    }

    /// Applies an event to the handoff state machine at the current time, and executes its actions.
    pub(crate) fn handoff_event(&self, event: impl FnOnce(&mut Handoff, Nanos)) {
        let (handoff, now) = (&self.handoff, self.clock.now());
        handoff.apply(&self.store, now, |machine| event(machine, now));
    }

    /// Applies an event to the tokens at the current time, and publishes them.
    pub(crate) fn token_event<T>(&self, event: impl FnOnce(&mut TokenDriver, Nanos) -> T) -> T {
        let now = self.clock.now();
        self.handoff
            .apply_to_tokens(now, |tokens| event(tokens, now))
    }

    /// Whether peers may have taken over this node's slots during a stall, so that it must not act as their owner.
    #[inline]
    pub(crate) fn may_be_replaced(&self, now: Nanos) -> bool {
        (self.stalls.may_be_replaced(now) && self.degradation.tokens.has_peers())
            || self.awaits_view.load(Ordering::Acquire)
    }

    /// The state of the slots of these keys. [`SlotState::of_all`] combines states that differ. An [`CounterRequest`] is one
    /// limit of a check, with its key. Costs one atomic read per held slot.
    pub(crate) fn slot_state(&self, requests: &[CounterRequest]) -> SlotState {
        let slots = || requests.iter().map(|request| request.key.slot());
        if slots().all(|slot| self.slot_states.holds(slot)) {
            return SlotState::Held;
        }
        SlotState::of_all(slots().map(|slot| self.slot_states.state(slot)))
    }

    /// Whether a check of this key is forwarded to another node.
    pub(crate) fn is_decided_elsewhere(&self, request: CounterRequest) -> bool {
        matches!(
            self.slot_state(&[request]),
            SlotState::NotHeld | SlotState::HandedOff(_)
        )
    }

    /// Decides a group of limits atomically. Returns false, with nothing charged, if a handoff has just closed a slot.
    ///
    /// A charge is *provisional* if other nodes decide further limits of the same check. If one of those nodes refuses,
    /// the charge is rolled back. Before that rollback, the charge can make this node refuse another check. Peers cache
    /// refusals, but must not cache that one for long. So this function flags the keys of provisional charges, and
    /// [`decider_as_owner`](Self::decider_as_owner) passes the flag on.
    pub(crate) fn try_decide<V>(
        &self,
        now: Nanos,
        group: RequestGroup<'_>,
        verdicts: &mut V,
    ) -> bool
    where
        V: Extend<Verdict> + AsRef<[Verdict]>,
    {
        let RequestGroup {
            requests,
            tenants,
            mode,
            is_provisional,
        } = group;
        let decide = |verdicts: &mut V| {
            self.store
                .decide_group(now, requests, tenants, mode, Slots::Open, verdicts)
        };
        let mut is_decided = false;
        if is_provisional {
            // The keys are flagged while the closure runs. They stay so for 100 ms if it returns true, for "charged".
            self.provisional.flag_while(now, requests, || {
                is_decided = decide(verdicts);
                // A group is charged only if none of its limits refuses.
                is_decided && refusing(requests, verdicts.as_ref()).next().is_none()
            });
        } else {
            is_decided = decide(verdicts);
        }
        self.activity.mark_checked(&self.store);
        is_decided
    }

    /// Pauses a key, unless its slot is closed. Returns the verdict of the pause.
    pub(crate) fn try_pause(&self, now: Nanos, key: KeyHash, length: Nanos) -> Option<Verdict> {
        let verdict = self.store.pause_if_open(now, key, length);
        self.activity.mark_counter_changed();
        verdict
    }

    /// Tells a bucket's owner that `adjustment` changes what `tenant` has used.
    pub(crate) fn correct_use(
        &self,
        now: Nanos,
        routes: &Routes,
        tenant: Tenant,
        adjustment: &Adjustment,
    ) {
        let key = adjustment.request.key;
        let cost = i64::try_from(adjustment.request.cost.units()).unwrap_or(i64::MAX);
        let units = match adjustment.change {
            Change::Charge => cost,
            Change::Rollback { .. } | Change::Refund | Change::RefundOf { .. } => -cost,
            Change::Renew { .. } | Change::Failure | Change::Reset => return,
        };
        let correction = UseCorrection { key, tenant, units };
        match self.target(routes, key.slot()) {
            Target::Local => self.store.correct_use(now, &correction),
            Target::Peer(link) => link.correct_use(correction),
            Target::Unavailable => {}
        }
    }

    /// Why a decision as owner of these keys is degraded, that is, possibly inexact.
    #[inline]
    pub(crate) fn cause_as_owner(&self, now: Nanos, requests: &[CounterRequest]) -> Option<Cause> {
        requests.iter().find_map(|request| {
            self.degradation
                .cause_as_owner(now, &self.slot_states, &self.stalls, request)
        })
    }

    /// The metadata for an owner's response to a peer. A [`Attribution`] names the deciding node, and says how far the peer
    /// can trust the verdicts.
    ///
    /// The peer does not cache a degraded refusal. It caches a refusal only briefly if the key has a provisional
    /// charge. Usually neither applies. This then returns `None`, which the peer reads as an exact decision by the
    /// owner.
    pub(crate) fn decider_as_owner(
        &self,
        now: Nanos,
        is_degraded: bool,
        requests: &[CounterRequest],
        verdicts: &[Verdict],
    ) -> Option<Attribution> {
        let mut refusing = refusing(requests, verdicts);
        let provisional = refusing.any(|request| self.provisional.is_flagged(now, request.key));
        (is_degraded || provisional).then(|| Attribution {
            provisional,
            ..self.decider(DecidedBy::Owner, is_degraded)
        })
    }

    /// The node that decides a slot's checks now. `Unavailable` if the slot is awaited, or if there is
    /// no link to that node.
    pub(crate) fn target<'a>(&self, routes: &'a Routes, slot: SlotId) -> Target<'a> {
        let link = match self.slot_states.state(slot) {
            SlotState::Held | SlotState::Overdue => return Target::Local,
            SlotState::Awaiting => None,
            SlotState::HandedOff(to) => routes.link_after_handoff(slot, &to),
            SlotState::NotHeld => routes.owner(slot).and_then(|owner| routes.link(owner)),
        };
        link.map_or(Target::Unavailable, Target::Peer)
    }

    /// Decides on this node's replica, and records that the charges must be backfilled to the owner.
    pub(crate) fn decide_on_replica(
        &self,
        now: Nanos,
        group: RequestGroup<'_>,
        out: &mut impl Extend<Verdict>,
    ) {
        let RequestGroup { requests, mode, .. } = group;
        self.store
            .decide_group(now, requests, group.tenants, mode, Slots::Any, out);
        if mode == Mode::Consume {
            self.owed
                .record_replica_charges(requests.iter().map(|request| request.key.slot()));
            self.activity.mark_counter_changed();
        }
    }

    /// Adjusts a counter that this node decides. Returns false, with nothing changed, if the sender must try again:
    /// the slot is closed, or the charge to undo is not here and may still arrive.
    pub(crate) fn try_adjust(&self, now: Nanos, view: &View, adjustment: &Adjustment) -> bool {
        let Adjustment { request, change } = adjustment;
        let is_refund = matches!(
            change,
            Change::Rollback { .. } | Change::Refund | Change::RefundOf { .. }
        );
        // Just after a partition, this node still decides slots whose owners have had the counters all along.
        let owner = view.placement.owner(request.key.slot());
        let has_other_owner = owner.is_some() && owner != view.own;
        // A refund without a receipt does not wait for the token, because it would take later charges.
        let lacks_token =
            *change != Change::Refund && !self.degradation.tokens.is_unmarked(request.key.slot());
        // A rollback that is tied to one process is sent only to the process that made the charge.
        let may_lack_charge = ((has_other_owner || lacks_token) && adjustment.suits_any_owner())
            || (self.stalls.is_late(now) && !view.members.is_empty())
            || self.may_regain_charge(now, adjustment);
        let is_applied = match is_refund && may_lack_charge {
            true => self
                .store
                .refund_if_charged(now, request, *change, Slots::Open),
            false if is_refund && self.outages.has_just_given_up(now) => {
                self.refund_or_report(now, adjustment)
            }
            false => self.store.adjust_if_open(now, request, *change),
        };
        // Without a receipt, missing units look the same as units that were never charged.
        if !is_applied
            && *change == Change::Refund
            && self.slot_states.holds(request.key.slot())
            && self.outages.may_be_unreplicated(now, adjustment)
        {
            self.backlog.record_waiting_refund(now);
        }
        self.activity.mark_counter_changed();
        is_applied
    }

    fn refund_or_report(&self, now: Nanos, Adjustment { request, change }: &Adjustment) -> bool {
        if self
            .store
            .refund_if_charged(now, request, *change, Slots::Open)
        {
            return true;
        }
        self.backlog.record_loss(now, CHARGE_MISSING);
        self.store.adjust_if_open(now, request, *change)
    }

    /// Whether the key's owner may lack the charge that an adjustment undoes, and a restore or a returning node would
    /// bring it back.
    pub(crate) fn may_regain_charge(&self, now: Nanos, adjustment: &Adjustment) -> bool {
        let request = &adjustment.request;
        let is_missing = self.degradation.awaits_saved_counts(&request.rule)
            || self.degradation.awaits_missing_node(now, request);
        (is_missing && adjustment.suits_any_owner())
            || self.outages.may_be_unreplicated(now, adjustment)
    }

    /// Rolls back a charge on this node's replica, and backfills that to the owner at once. Returns false, with nothing
    /// changed, if the replica lacks the charge.
    pub(crate) fn try_adjust_replica(&self, now: Nanos, rollback: &Adjustment) -> bool {
        let Adjustment { request, change } = rollback;
        let is_applied = self
            .store
            .refund_if_charged(now, request, *change, Slots::Any);
        if is_applied {
            self.owed.record_replica_rollback(request.key.slot());
            self.activity.mark_counter_changed();
        }
        is_applied
    }

    /// Finds out whether this node was throttled, and acts on it. Any task may be the first to run after a stop, so each
    /// calls this before it takes a delay for a fault.
    pub(crate) fn detect_throttling(&self, now: Nanos, routes: &RouteTable) {
        if self.activity.throttling.sample(now) {
            for link in routes.load().links() {
                link.send_throttled();
            }
        }
        let extension = self.activity.deadline_extension(now);
        self.stalls.set_deadline_extension(extension);
    }

    /// Why this node's replica may lack counts of these keys, so that a failover to it is degraded.
    pub(crate) fn cause_as_standby(
        &self,
        routes: &Routes,
        requests: &[CounterRequest],
    ) -> Option<Cause> {
        let now = self.clock.now();
        requests.iter().find_map(|request| {
            self.degradation
                .cause_as_standby(now, routes, &self.slot_states, request)
        })
    }

    /// Response metadata that names this node as the one that decided, in the role `by`.
    pub(crate) fn decider(&self, by: DecidedBy, degraded: bool) -> Attribution {
        Attribution {
            node: self.node.as_str().to_owned(),
            boot: self.boot,
            by,
            degraded,
            repeated: false,
            provisional: false,
        }
    }

    pub(crate) fn replica_snapshot(&self) -> ReplicaSnapshot {
        let (incoming_slots, outgoing_slots) = self.handoff.moving_slots();
        let incoming_slots =
            incoming_slots + self.handoff.read_tokens(TokenDriver::slots_in_roll_call);
        ReplicaSnapshot {
            incoming_slots,
            outgoing_slots,
            is_warm: self.handoff.is_warm(),
            owed_slots: self.owed.pending_slot_count(),
            ..self.replicator.snapshot()
        }
    }
}

/// The limits that have refused a check.
pub(crate) fn refusing<'a>(
    requests: &'a [CounterRequest],
    verdicts: &'a [Verdict],
) -> impl Iterator<Item = &'a CounterRequest> {
    let each = requests.iter().zip(verdicts);
    let refuses = |(request, verdict): &(&CounterRequest, &Verdict)| {
        request.rule.is_enforced() && !verdict.is_allowed()
    };
    each.filter(refuses).map(|(request, _verdict)| request)
}

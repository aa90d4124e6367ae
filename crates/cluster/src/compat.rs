//! Released items that Tollgate no longer uses: the first interface of [`Combiner`], and former names.
//!
//! Most names lead to the item under its current name. The exceptions are `HOLD` and `Hold`, which are still defined here.
//!
//! An enum is re-exported, because its variants cannot be imported through a type alias.

#![expect(deprecated, reason = "the former names refer to each other")]

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_limit::{
    AppliedLimits, Ask, Charge, KeyHash, LimitDecision, Mode, Nanos, NodeId, Series, SlotId,
    SlotSet, Store,
};
use tollgate_wire::identity::BootId;

use crate::*;

/// The place where a group was decided, and so where its charges are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChargeSite {
    /// In this node's store, as owner or as standby.
    Owner,
    /// In this node's fallback counters, which it uses while owner and standby are unreachable.
    Fallback,
    /// In the counters of the peer that the verdicts name.
    Peer,
    /// In no counter: the verdict is fixed, or repeats a refusal from the negative cache.
    Nowhere,
}

/// A charge to roll back (*give back*), and where it was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// In this node's store.
    Owner(Charge),
    /// In this node's fallback counters.
    Fallback(Charge),
    /// On this peer.
    Peer(NodeId, Charge),
}

/// The combined result of a check, which a [`Combiner`] produces once it has all verdicts.
#[derive(Debug)]
pub struct Combined {
    /// The decision of each limit that was evaluated, in the order of the limits.
    pub limits: Vec<LimitDecision>,
    /// The charges to roll back; empty unless a limit refused.
    pub give_back: SmallVec<[Rollback; 1]>,
}

impl Combiner {
    /// Starts with no verdict for any limit.
    #[must_use]
    pub fn new(applied: &AppliedLimits) -> Self {
        Self::for_limits(&Vec::from_iter(applied.iter().map(Into::into)))
    }

    /// Records the verdicts of one group. `answers` are in the order of `limits`.
    pub fn record(
        &mut self,
        site: ChargeSite,
        limits: &[usize],
        answers: impl IntoIterator<Item = LimitVerdict>,
    ) {
        let source = match site {
            ChargeSite::Owner => ChargeSource::Store,
            ChargeSite::Fallback => ChargeSource::Fallback,
            ChargeSite::Peer => ChargeSource::Peer,
            ChargeSite::Nowhere => ChargeSource::Nowhere,
        };
        self.record_group(source, limits, answers);
    }

    /// Returns the decisions and the rollbacks. `mode` and `applied` are those of the check.
    #[must_use]
    pub fn finish(self, mode: Mode, applied: &AppliedLimits) -> Combined {
        let is_refused = self.is_refused();
        let mut give_back = SmallVec::new();
        let mut limits = applied.iter().map(Into::into).collect();
        self.write_verdicts(mode, &mut limits, |source, limit, charge| match source {
            _ if !is_refused => {}
            ChargeSource::Store => give_back.push(Rollback::Owner(charge)),
            ChargeSource::Fallback => give_back.push(Rollback::Fallback(charge)),
            ChargeSource::Peer => give_back.push(Rollback::Peer(limit.node.clone(), charge)),
            // No `ChargeSite` converts to `Credit`.
            ChargeSource::Credit | ChargeSource::Nowhere => {}
        });
        let limits = limits.into_iter().map(Into::into).collect();
        Combined { limits, give_back }
    }
}

/// How long a check waited for a handoff before 0.3.0.
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(
    since = "0.3.0",
    note = "a check waits for as long as its deadline allows"
)]
pub const HOLD: Nanos = Nanos::from_millis(5);

/// The former name of [`Adjustment`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `Adjustment`")]
pub type Amendment = Adjustment;
/// The former name of [`AdjustmentQueue`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `AdjustmentQueue`")]
pub type AmendQueue<H = ()> = AdjustmentQueue<H>;
/// The former name of [`AdjustmentWindow`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `AdjustmentWindow`")]
pub type AmendWindow = AdjustmentWindow;
/// The former name of [`OwnerStatus`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `OwnerStatus`")]
pub type Behind = OwnerStatus;
/// The former name of [`DedupRing`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `DedupRing`")]
pub type DecidedRing = DedupRing;
/// The former name of [`NegativeCache`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `NegativeCache`")]
pub type Denials = NegativeCache;
/// The former name of [`Handoff`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `Handoff`")]
pub type Motion = Handoff;
/// The former name of [`HandoffView`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `HandoffView`")]
pub type MotionView = HandoffView;

#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `CacheLookup`")]
pub use crate::CacheLookup as Known;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `Disposition`")]
pub use crate::Disposition as Course;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `HandoffAction`")]
pub use crate::HandoffAction as MotionAction;

/// The former name of [`AdjustmentEnvelope`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `AdjustmentEnvelope`")]
pub type Returned = AdjustmentEnvelope;
/// The former name of [`ADJUSTMENT_WINDOW`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `ADJUSTMENT_WINDOW`")]
pub const AMEND_WINDOW: usize = ADJUSTMENT_WINDOW;
/// The former name of [`Combiner`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `Combiner`")]
pub type Settlement = Combiner;
/// The former name of [`Combined`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `Combined`")]
pub type Settled = Combined;
/// The former name of [`LimitVerdict`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `LimitVerdict`")]
pub type Answer = LimitVerdict;
/// The former name of [`MAX_REFUSAL_TTL`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `MAX_REFUSAL_TTL`")]
pub const KEPT_AT_MOST: Nanos = MAX_REFUSAL_TTL;
/// The former name of [`PROVISIONAL_REFUSAL_TTL`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `PROVISIONAL_REFUSAL_TTL`")]
pub const PROVISIONAL_KEPT: Nanos = PROVISIONAL_REFUSAL_TTL;
/// The former name of [`MAX_CACHED_REFUSALS`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `MAX_CACHED_REFUSALS`")]
pub const MAX_DENIALS: usize = MAX_CACHED_REFUSALS;
/// The former name of [`PROVISIONAL_CHARGE_TTL`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `PROVISIONAL_CHARGE_TTL`")]
pub const PROVISIONAL_FOR: Nanos = PROVISIONAL_CHARGE_TTL;
/// The former name of [`ReplicationSender`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicationSender`")]
pub type Source = ReplicationSender;
/// The former name of [`ReportScheduler`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `ReportScheduler`")]
pub type Reports = ReportScheduler;
/// The former name of [`MAX_WITHDRAWN`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `MAX_WITHDRAWN`")]
pub const MAX_KEPT: usize = MAX_WITHDRAWN;
/// The former name of [`UnreportedSlots`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `UnreportedSlots`")]
pub type OwedSlots = UnreportedSlots;
/// The former name of [`MergeCounts`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `MergeCounts`")]
pub type TakenIn = MergeCounts;
/// The former name of [`TimeoutSlack`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `TimeoutSlack`")]
pub type LocalHealth = TimeoutSlack;

/// The former name of [`failover_target`].
#[must_use]
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `failover_target`")]
pub fn stand_in<M: PartialEq>(failed: &M, owner: Option<M>, standby: Option<M>) -> Option<M> {
    failover_target(failed, owner, standby)
}

/// The former name of [`merge_series`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `merge_series`")]
pub fn take_in(store: &Store, now: Nanos, series: &[Series]) -> MergeCounts {
    merge_series(store, now, series)
}

#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `BreakerTransition`")]
pub use crate::BreakerTransition as Turn;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `ChargeSite`")]
pub use crate::ChargeSite as Step;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `JoinTimeoutOutcome`")]
pub use crate::JoinTimeoutOutcome as JoinNews;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `OpenReason`")]
pub use crate::OpenReason as Opening;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `RemovalReason`")]
pub use crate::RemovalReason as Gone;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `Rollback`")]
pub use crate::Rollback as GiveBackTo;

impl Adjustment {
    /// The former name of [`Self::suits_any_owner`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `suits_any_owner`")]
    pub const fn outlives_owner(&self) -> bool {
        self.suits_any_owner()
    }

    /// The former name of [`Self::lifetime`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `lifetime`")]
    pub fn life(&self) -> Nanos {
        self.lifetime()
    }
}

impl AdjustmentWindow {
    /// The former name of [`Self::mark_refused`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `mark_refused`")]
    pub fn take_back(&mut self, sequence: u64) {
        self.mark_refused(sequence);
    }
}

impl Handoff {
    /// The former name of [`Self::handle_follower_connected`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_follower_connected`")]
    pub fn handle_followed(&mut self, now: Nanos, follower: &NodeId, boot: BootId) {
        self.handle_follower_connected(now, follower, boot);
    }

    /// The former name of [`Self::handle_source_connected`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_source_connected`")]
    pub fn handle_connected(&mut self, now: Nanos, source: &NodeId, boot: BootId) {
        self.handle_source_connected(now, source, boot);
    }

    /// The former name of [`Self::handle_source_disconnected`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_source_disconnected`")]
    pub fn handle_disconnected(&mut self, now: Nanos, source: &NodeId) {
        self.handle_source_disconnected(now, source);
    }

    /// The former name of [`Self::handle_unreported`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_unreported`")]
    pub fn handle_owed(&mut self, now: Nanos, slots: &SlotSet) {
        self.handle_unreported(now, slots);
    }
}

impl Joining {
    /// The former name of [`Self::handle_members_fetched`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_members_fetched`")]
    pub fn handle_copied(&mut self, now: Nanos) {
        self.handle_members_fetched(now);
    }

    /// The former name of [`Self::handle_counters_received`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_counters_received`")]
    pub fn handle_warm(&mut self) {
        self.handle_counters_received();
    }

    /// The former name of [`Self::handle_accepted`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `handle_accepted`")]
    pub fn handle_found(&mut self, now: Nanos) {
        self.handle_accepted(now);
    }
}

impl NegativeCache {
    /// The former name of [`Self::finish_probe`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `finish_probe`")]
    pub fn handle_done(&self, ticket: ProbeTicket) {
        self.finish_probe(ticket);
    }

    /// The former name of [`Self::cancel_probe`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `cancel_probe`")]
    pub fn handle_gone(&self, ticket: ProbeTicket) {
        self.cancel_probe(ticket);
    }

    /// The former name of [`Self::lookup_or_probe`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `lookup_or_probe`")]
    pub fn ask(&self, now: Nanos, until: Nanos, ask: &Ask) -> CacheLookup {
        self.lookup_or_probe(now, until, ask)
    }
}

impl PauseWatch {
    /// The former name of [`Self::was_recently_paused`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `was_recently_paused`")]
    pub fn is_late(&self, now: Nanos) -> bool {
        self.was_recently_paused(now)
    }

    /// The former name of [`Self::heartbeat`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `heartbeat`")]
    pub fn beat(&self, now: Nanos) -> Option<Pause> {
        self.heartbeat(now)
    }

    /// The former name of [`Self::expect_sleep_until`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `expect_sleep_until`")]
    pub fn rest_until(&self, until: Nanos) {
        self.expect_sleep_until(until);
    }
}

impl ProvisionalCharges {
    /// The former name of [`Self::is_flagged`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `is_flagged`")]
    pub fn are_at(&self, now: Nanos, key: KeyHash) -> bool {
        self.is_flagged(now, key)
    }

    /// The former name of [`Self::flag_while`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `flag_while`")]
    pub fn charge(&self, now: Nanos, asks: &[Ask], decide: impl FnOnce() -> bool) {
        self.flag_while(now, asks, decide);
    }
}

impl Quorum {
    /// The former name of [`Self::update`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `update`")]
    pub fn count(&mut self, now: Nanos) {
        self.update(now);
    }

    /// The former name of [`Self::expire_down_voters`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `expire_down_voters`")]
    pub fn shrink(&mut self, now: Nanos) {
        self.expire_down_voters(now);
    }
}

impl ReplicationSender {
    /// The former name of [`Self::start_handoff`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `start_handoff`")]
    pub fn give(&mut self, now: Nanos, store: &Store, slots: &SlotSet) {
        self.start_handoff(now, store, slots);
    }

    /// The former name of [`Self::oldest_queued_at`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `oldest_queued_at`")]
    pub fn waits_since(&self) -> Option<Nanos> {
        self.oldest_queued_at()
    }

    /// The former name of [`Self::queue_report_ack`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `queue_report_ack`")]
    pub fn handle_reported(&mut self, number: u64) {
        self.queue_report_ack(number);
    }
}

impl ReportScheduler {
    /// The former name of [`Self::unreported_slots`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `unreported_slots`")]
    pub fn owed_slots(&self) -> SlotSet {
        self.unreported_slots()
    }

    /// The former name of [`Self::is_unreported`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `is_unreported`")]
    pub fn is_owed(&self, slot: SlotId) -> bool {
        self.is_unreported(slot)
    }

    /// The former name of [`Self::waiting_slot_count`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `waiting_slot_count`")]
    pub fn owed(&self) -> usize {
        self.waiting_slot_count()
    }

    /// The former name of [`Self::urgent_marks`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `urgent_marks`")]
    pub fn hurried(&self) -> Arc<UnreportedSlots> {
        self.urgent_marks()
    }

    /// The former name of [`Self::due_marks`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `due_marks`")]
    pub fn marked(&self) -> Arc<UnreportedSlots> {
        self.due_marks()
    }

    /// The former name of [`Self::clear_throttle`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `clear_throttle`")]
    pub fn rest_no_more(&mut self) {
        self.clear_throttle();
    }

    /// The former name of [`Self::withdrawn_count`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `withdrawn_count`")]
    pub const fn kept(&self) -> usize {
        self.withdrawn_count()
    }

    /// The former name of [`Self::is_all_acknowledged`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `is_all_acknowledged`")]
    pub fn is_settled(&self) -> bool {
        self.is_all_acknowledged()
    }
}

impl SlotStates {
    /// The former name of [`Self::has_complete_replica`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `has_complete_replica`")]
    pub fn has_copy(&self, slot: SlotId, owner: BootId) -> bool {
        self.has_complete_replica(slot, owner)
    }
}

impl<H> AdjustmentQueue<H> {
    /// The former name of [`Self::remove`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `remove`")]
    pub fn take_back(&mut self, sequence: u64) -> Option<(AdjustmentEnvelope, H)> {
        self.remove(sequence)
    }

    /// The former name of [`Self::target_boot`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `target_boot`")]
    pub const fn owner(&self) -> BootId {
        self.target_boot()
    }

    /// The former name of [`Self::set_target_boot`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `set_target_boot`")]
    pub fn handle_owner(&mut self, owner: BootId) -> Vec<(AdjustmentEnvelope, H)> {
        self.set_target_boot(owner)
    }

    /// The former name of [`Self::requeue`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `requeue`")]
    pub fn renew(&mut self, now: Nanos, sequence: u64) -> Option<(AdjustmentEnvelope, H)> {
        self.requeue(now, sequence)
    }
}

impl SlotStates {
    /// The former name of [`Self::state`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "use `state`")]
    pub fn hold(&self, slot: SlotId) -> Hold {
        self.state(slot).into()
    }
}

impl Disposition {
    /// The former name of [`Self::choose`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "use `choose`")]
    pub fn of(
        asked_as: AskedAs,
        hold: &Hold,
        now_and_until: (Nanos, Nanos),
        route: Option<&OwnerStatus>,
    ) -> Self {
        Self::choose(asked_as, &hold.clone().into(), now_and_until, route)
    }
}

/// [`SlotState`] with its former variant names.
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "use `SlotState`")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hold {
    /// [`SlotState::Held`].
    Yes,
    /// [`SlotState::NotHeld`].
    No,
    /// [`SlotState::Awaiting`].
    Awaiting,
    /// [`SlotState::Overdue`].
    Overdue,
    /// [`SlotState::HandedOff`].
    Given(NodeId),
}

impl Hold {
    /// See [`SlotState::of_all`].
    #[must_use]
    pub fn of_all(holds: impl IntoIterator<Item = Self>) -> Self {
        SlotState::of_all(holds.into_iter().map(SlotState::from)).into()
    }
}

impl From<Hold> for SlotState {
    fn from(hold: Hold) -> Self {
        match hold {
            Hold::Yes => Self::Held,
            Hold::No => Self::NotHeld,
            Hold::Awaiting => Self::Awaiting,
            Hold::Overdue => Self::Overdue,
            Hold::Given(to) => Self::HandedOff(to),
        }
    }
}

impl From<SlotState> for Hold {
    fn from(state: SlotState) -> Self {
        match state {
            SlotState::Held => Self::Yes,
            SlotState::NotHeld => Self::No,
            SlotState::Awaiting => Self::Awaiting,
            SlotState::Overdue => Self::Overdue,
            SlotState::HandedOff(to) => Self::Given(to),
        }
    }
}

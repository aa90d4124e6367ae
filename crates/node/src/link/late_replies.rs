//! Undoes the charge of a reply that came too late to be used.
//!
//! Say that node A forwards a check to its owner B, times out, and lets C or a local fallback decide it. If that
//! decider admits the check, it backfills its own charge to B later. If it refuses, nothing may stay charged. Either way,
//! a charge in B's late reply is one too many, so A sends B a *rollback* for each limit that B has charged.
//!
//! The reply can arrive before or after the check finishes. [`LateReplies`] waits for both events, and then returns an
//! [`UnusedReply`], whose charge the link rolls back. Entries are bounded in number and age; dropping one over-counts.
//!
//! One charge can be reported twice. Say C does not decide the check, but relays it to B. B recognizes the check and
//! charges it once, but replies both directly and through C. If A uses either reply, the charge must stay. If A uses
//! neither, the charge must be rolled back only once. [`HandledCharges`] tracks this at A. B may also mark a reply as
//! `repeated`, which means that an earlier reply has reported the same charge.
//!
//! A node that only relays a check for another node rolls nothing back. It subscribes to the reply and passes it on.
//!
//! A check still counts twice in these cases:
//!
//! - The first reply is lost with its connection, or the node that relays it has left.
//! - The owner is declared down while the check waits for it, and two other nodes decide it. This takes a
//!   `forward_timeout_ms` near the second or two that detection needs.
//!
//! An owner that stalls between deciding and replying raises the warning `lost_adjustments`. So does the minority of a
//! split that began under load, once it heals.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{sync::oneshot, time::timeout};
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{Change, Cost, CounterRequest, Nanos, Verdict};
use tollgate_wire::{identity::BootId, peer::Attribution};

use super::{Link, RequestId};
use crate::{
    adjustments::backlog::{RoutedAdjustment, Stop},
    clock::Clock as _,
};

const MAX_ENTRIES: usize = 4096;
/// A congested peer can reply many seconds late.
const RETENTION: Nanos = Nanos::from_millis(30_000);

#[derive(Debug, Default)]
pub(super) struct LateReplies {
    /// The timed-out requests, by their number on this link. The hasher is fixed to keep simulations reproducible.
    entries: HashMap<u64, Entry, BuildHasherDefault<DefaultHasher>>,
    /// Oldest first. It also lists requests that have since left `entries`, which count towards [`MAX_ENTRIES`].
    expiries: VecDeque<Expiry>,
}

#[derive(Debug)]
struct Entry {
    /// Gives the age of the charge, which its rollback must state.
    sent_at: Nanos,
    progress: Progress,
}

#[derive(Clone, Copy, Debug)]
struct Expiry {
    at: Nanos,
    number: u64,
}

/// What has happened since a request timed out.
#[derive(Debug)]
enum Progress {
    /// No reply has arrived, and the check has not finished.
    AwaitingBoth,
    ReplyArrived(LateReply),
    CheckFinished(FinishedCheck),
    /// This node relays the check for another node, and a task waits to pass the reply on instead of rolling it back.
    Subscribed(oneshot::Sender<LateReply>),
}

/// The verdicts of a late reply, and the node that decided them (`None` if the peer did, as owner).
#[derive(Debug)]
pub(crate) struct LateReply {
    pub(crate) decider: Option<Attribution>,
    pub(crate) verdicts: SmallVec<Verdict, 1>,
}

/// A check that has finished without the reply to one of its requests.
#[derive(Debug)]
struct FinishedCheck {
    /// The id by which peers deduplicate the request. Unlike its number, it stays the same after a failover.
    id: RequestId,
    /// Keeps this link from rolling back a charge that the check has used, or that another link has rolled back.
    charges: Arc<HandledCharges>,
}

#[derive(Debug)]
pub(super) struct UnusedReply {
    sent_at: Nanos,
    check: FinishedCheck,
    reply: LateReply,
}

impl LateReplies {
    /// Starts to track request `number`. A repeat that times out too keeps the reply to its first attempt.
    pub(super) fn handle_timeout(&mut self, now: Nanos, number: u64, sent_at: Nanos) {
        self.make_room(now);
        if self.entries.contains_key(&number) {
            return;
        }
        let at = now.saturating_add(RETENTION);
        self.expiries.push_back(Expiry { at, number });
        self.insert(number, sent_at, Progress::AwaitingBoth);
    }

    /// Records a late reply. Returns it for rollback if its check has already finished.
    pub(super) fn handle_reply(&mut self, number: u64, reply: LateReply) -> Option<UnusedReply> {
        let Entry { sent_at, progress } = self.entries.remove(&number)?;
        match progress {
            Progress::CheckFinished(check) => {
                return Some(UnusedReply {
                    sent_at,
                    check,
                    reply,
                });
            }
            // If the subscriber was cancelled, the charge stays as an over-count.
            Progress::Subscribed(subscriber) => drop(subscriber.send(reply)),
            Progress::AwaitingBoth | Progress::ReplyArrived(_) => {
                self.insert(number, sent_at, Progress::ReplyArrived(reply));
            }
        }
        None
    }

    /// Records that the check has finished. Returns the reply for rollback if it has already arrived.
    fn handle_check_finished(&mut self, number: u64, check: FinishedCheck) -> Option<UnusedReply> {
        let Entry { sent_at, progress } = self.entries.remove(&number)?;
        if let Progress::ReplyArrived(reply) = progress {
            return Some(UnusedReply {
                sent_at,
                check,
                reply,
            });
        }
        self.insert(number, sent_at, Progress::CheckFinished(check));
        None
    }

    /// Returns a receiver for the reply, or `None` if the request is no longer tracked.
    fn subscribe(&mut self, number: u64) -> Option<oneshot::Receiver<LateReply>> {
        let Entry { sent_at, progress } = self.entries.remove(&number)?;
        let (subscriber, receiver) = oneshot::channel();
        if let Progress::ReplyArrived(reply) = progress {
            drop(subscriber.send(reply));
        } else {
            self.insert(number, sent_at, Progress::Subscribed(subscriber));
        }
        Some(receiver)
    }

    fn insert(&mut self, number: u64, sent_at: Nanos, progress: Progress) {
        self.entries.insert(number, Entry { sent_at, progress });
    }

    /// Drops the expired entries, and the oldest if there is still no room for one more.
    fn make_room(&mut self, now: Nanos) {
        while let Some(&oldest) = self.expiries.front()
            && (oldest.at <= now || self.expiries.len() >= MAX_ENTRIES)
        {
            self.expiries.pop_front();
            self.entries.remove(&oldest.number);
        }
    }
}

impl Link {
    /// Waits up to [`RETENTION`] for the reply to the timed-out request `number`. A node that relays a check
    /// passes that reply on, because only the check's sender knows whether the charge must be rolled back.
    pub(crate) async fn await_late_reply(&self, number: u64) -> Option<LateReply> {
        let receiver = self.state.lock().late_replies.subscribe(number)?;
        timeout(RETENTION.into(), receiver).await.ok()?.ok()
    }

    /// Records that a check has finished without the reply to its timed-out request `number`. If that reply has arrived
    /// or arrives later, the link rolls back its charge. [`FinishedCheck`] describes `id` and `charges`.
    pub(crate) fn roll_back_late_reply(
        &self,
        number: u64,
        id: RequestId,
        charges: Arc<HandledCharges>,
    ) {
        let check = FinishedCheck { id, charges };
        let mut state = self.state.lock();
        let unused = state.late_replies.handle_check_finished(number, check);
        drop(state);
        let now = self.clock.now();
        if let Some(unused) = unused {
            self.roll_back_unused(now, unused);
        }
    }

    /// Rolls back what an unused reply has charged, unless another reply accounts for that charge.
    pub(super) fn roll_back_unused(&self, now: Nanos, unused: UnusedReply) {
        let FinishedCheck { id, charges } = unused.check;
        let LateReply { decider, verdicts } = unused.reply;
        let charged_by = match &decider {
            // The charge is kept or rolled back when the first reply is handled, so a repeated one needs nothing.
            Some(decider) if decider.repeated => return,
            Some(decider) => decider.boot,
            None => self.state.lock().adjustments.peer_boot(),
        };
        if !charges.claim_rollback(charged_by, id) {
            return;
        }
        let age = now.saturating_sub(unused.sent_at);
        for rollback in rollbacks(&charges.requests, age, &verdicts) {
            self.backlog.late_rollbacks.notify(&rollback.request);
            let expires = now.saturating_add(rollback.life_left(age));
            let envelope = AdjustmentEnvelope::new(rollback, expires, Some(charged_by));
            // If the peer relayed the check, the node-wide backlog routes the rollback to the node that charged.
            let was_relayed = decider
                .as_ref()
                .is_some_and(|it| it.node != self.peer.as_str());
            if was_relayed
                || self
                    .queue_adjustment(now, Stop::Owner, envelope, None)
                    .is_err()
            {
                self.backlog.put(
                    None,
                    RoutedAdjustment::new(now, Stop::Store(charged_by), envelope),
                );
            }
        }
    }
}

/// One rollback (`Rollback`) for each limit that a check has charged. An [`CounterRequest`] is one limit's key, rule and cost. If
/// an enforced (not shadow) limit refused the check, nothing was charged.
fn rollbacks(
    requests: &[CounterRequest],
    age: Nanos,
    verdicts: &[Verdict],
) -> SmallVec<Adjustment, 2> {
    let limits = || requests.iter().zip(verdicts);
    if limits().any(|(request, verdict)| request.rule.is_enforced() && !verdict.is_allowed()) {
        return SmallVec::new();
    }
    let charged =
        limits().filter(|(request, verdict)| verdict.is_allowed() && request.cost > Cost::ZERO);
    charged
        .map(|(request, verdict)| Adjustment {
            request: *request,
            change: Change::Rollback {
                slice: verdict.charged_slice,
                age,
            },
        })
        .collect()
}

/// The charges of one finished check that are kept or already rolled back. All links that sent the check share it.
#[derive(Debug)]
pub(crate) struct HandledCharges {
    /// The limits of the check, from which rollbacks are built.
    requests: SmallVec<CounterRequest, 2>,
    /// At most one entry for each route that the check took.
    handled: Mutex<SmallVec<ChargeId, 2>>,
}

/// A boot charges each request at most once, so the two identify a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChargeId {
    boot: BootId,
    request: RequestId,
}

impl HandledCharges {
    /// `kept` is the charge behind the check's response, if a peer made it. It is never rolled back.
    pub(crate) fn new(
        requests: SmallVec<CounterRequest, 2>,
        kept: Option<(BootId, RequestId)>,
    ) -> Self {
        let kept = kept.map(|(boot, request)| ChargeId { boot, request });
        Self {
            requests,
            handled: Mutex::new(kept.into_iter().collect()),
        }
    }

    /// Records that `boot` has charged `request`. Returns true if the caller must roll that back, and false if the
    /// charge is kept or was claimed before.
    fn claim_rollback(&self, boot: BootId, request: RequestId) -> bool {
        let charge = ChargeId { boot, request };
        let mut handled = self.handled.lock();
        let is_new = !handled.contains(&charge);
        if is_new {
            handled.push(charge);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn finished() -> FinishedCheck {
        FinishedCheck {
            id: RequestId::default(),
            charges: Arc::new(HandledCharges::new(SmallVec::new(), None)),
        }
    }

    fn reply() -> LateReply {
        LateReply {
            decider: None,
            verdicts: SmallVec::new(),
        }
    }

    #[test]
    fn a_reply_is_rolled_back_whether_it_or_the_check_finishes_first() {
        let mut late = LateReplies::default();
        late.handle_timeout(Nanos::ZERO, 1, Nanos::ZERO);
        late.handle_timeout(Nanos::ZERO, 2, Nanos::ZERO);
        assert!(late.handle_reply(1, reply()).is_none());
        assert!(late.handle_check_finished(1, finished()).is_some());
        assert!(late.handle_check_finished(2, finished()).is_none());
        assert!(late.handle_reply(2, reply()).is_some());
        assert!(late.handle_reply(2, reply()).is_none(), "rolled back once");
    }

    #[test]
    fn a_subscriber_receives_the_late_reply() {
        let mut late = LateReplies::default();
        late.handle_timeout(Nanos::ZERO, 1, Nanos::ZERO);
        let mut receiver = late.subscribe(1).unwrap();
        assert!(receiver.try_recv().is_err());
        assert!(late.handle_reply(1, reply()).is_none());
        assert!(receiver.try_recv().is_ok());
        late.handle_timeout(Nanos::ZERO, 2, Nanos::ZERO);
        assert!(late.handle_reply(2, reply()).is_none());
        assert!(late.subscribe(2).unwrap().try_recv().is_ok());
        assert!(late.subscribe(3).is_none());
    }

    #[test]
    fn untracked_checks_are_ignored() {
        let mut late = LateReplies::default();
        assert!(late.handle_reply(1, reply()).is_none());
        assert!(late.handle_check_finished(1, finished()).is_none());
    }

    #[test]
    fn entries_are_bounded_in_number_and_age() {
        let mut late = LateReplies::default();
        (0..10_000).for_each(|number| late.handle_timeout(Nanos::ZERO, number, Nanos::ZERO));
        assert_eq!(late.entries.len(), MAX_ENTRIES);
        late.handle_timeout(RETENTION, 10_000, Nanos::ZERO);
        assert_eq!(late.entries.len(), 1);
    }

    #[test]
    fn each_charge_is_rolled_back_once_except_the_kept_one() {
        let id = |number| RequestId { link: 7, number };
        let charges = HandledCharges::new(SmallVec::new(), Some((BootId(1), id(1))));
        assert!(!charges.claim_rollback(BootId(1), id(1)));
        // A new request id is a separate charge on the same owner.
        assert!(charges.claim_rollback(BootId(1), id(2)));
        assert!(charges.claim_rollback(BootId(2), id(1)));
        assert!(!charges.claim_rollback(BootId(2), id(1)));
    }
}

//! Tracks replies that arrive after their request has timed out, so that their charges can be rolled back.
//!
//! After the timeout, another node or a local fallback decides the check. If it admits the check, it reports its own
//! charge to the owner. If it refuses the check, nothing may stay charged. Either way, the late reply's charge is one
//! too many. Records are bounded in number and age; dropping one over-counts.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tollgate_limit::{Ask, Nanos, Verdict};
use tollgate_wire::{identity::BootId, peer::Decider};

const MAX_LATE: usize = 4096;
const RETENTION: Nanos = Nanos::from_millis(2000);

/// The timed-out requests of one link. A check outlives its request: it goes on with a retry or a failover.
#[derive(Debug, Default)]
pub(super) struct LateReplies {
    /// The send time and state of each check, by request number.
    records: HashMap<u64, (Nanos, Record), BuildHasherDefault<DefaultHasher>>,
    /// Expiry times and request numbers, oldest first.
    order: VecDeque<(Nanos, u64)>,
}

#[derive(Debug)]
enum Record {
    /// No reply has arrived, and the check is still in progress.
    Open,
    /// The reply has arrived, and the check is still in progress.
    Arrived(LateReply),
    /// The check has finished without the reply. If the reply arrives, the link rolls back its charge.
    Unused(RequestId, Arc<HandledCharges>),
    /// This node relays the check for a peer, and still waits to pass the reply on.
    Awaited(oneshot::Sender<LateReply>),
}

/// The verdicts of a late reply, and the node that decided them (`None` if the peer did, as owner).
#[derive(Debug)]
pub(super) struct LateReply {
    pub(super) decider: Option<Decider>,
    pub(super) verdicts: SmallVec<[Verdict; 1]>,
}

/// A late reply to a check that has finished without it.
#[derive(Debug)]
pub(super) struct UnusedReply {
    pub(super) sent_at: Nanos,
    pub(super) id: RequestId,
    pub(super) charges: Arc<HandledCharges>,
    pub(super) reply: LateReply,
}

impl LateReplies {
    pub(super) fn handle_timeout(&mut self, now: Nanos, number: u64, sent_at: Nanos) {
        while let Some((expires, oldest)) = self.order.front().copied() {
            if expires > now && self.order.len() < MAX_LATE {
                break;
            }
            self.order.pop_front();
            self.records.remove(&oldest);
        }
        self.order
            .push_back((now.saturating_add(RETENTION), number));
        self.records.insert(number, (sent_at, Record::Open));
    }

    /// Records a late reply. Returns it for rollback if its check has already finished.
    pub(super) fn handle_reply(&mut self, number: u64, late: LateReply) -> Option<UnusedReply> {
        let (sent_at, record) = self.records.remove(&number)?;
        match record {
            Record::Unused(id, charges) => Some(UnusedReply {
                sent_at,
                id,
                charges,
                reply: late,
            }),
            Record::Awaited(reply_to) => {
                // If the waiter was cancelled, the charge stays as an over-count.
                drop(reply_to.send(late));
                None
            }
            Record::Open | Record::Arrived(_) => {
                self.records
                    .insert(number, (sent_at, Record::Arrived(late)));
                None
            }
        }
    }

    /// Returns a receiver for the reply, or `None` if the check is no longer tracked.
    pub(super) fn subscribe(&mut self, number: u64) -> Option<oneshot::Receiver<LateReply>> {
        let (sent_at, record) = self.records.remove(&number)?;
        let (reply_to, receiver) = oneshot::channel();
        match record {
            Record::Arrived(late) => drop(reply_to.send(late)),
            Record::Open | Record::Unused(..) | Record::Awaited(_) => {
                self.records
                    .insert(number, (sent_at, Record::Awaited(reply_to)));
            }
        }
        Some(receiver)
    }

    /// Records that the check has finished. Returns the reply for rollback if it has already arrived.
    pub(super) fn handle_check_finished(
        &mut self,
        number: u64,
        id: RequestId,
        charges: Arc<HandledCharges>,
    ) -> Option<UnusedReply> {
        let (sent_at, record) = self.records.remove(&number)?;
        if let Record::Arrived(late) = record {
            return Some(UnusedReply {
                sent_at,
                id,
                charges,
                reply: late,
            });
        }
        let record = Record::Unused(id, charges);
        self.records.insert(number, (sent_at, record));
        None
    }
}

/// Identifies a check wherever it is relayed: the link that first sent it, and its number there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) link: u64,
    pub(crate) number: u64,
}

/// The known charges of a finished check that was sent by several routes.
///
/// An owner deduplicates by [`RequestId`], but reports the same charge on each route: directly and through a relaying
/// peer. This set ensures that each charge is either kept or rolled back once. It has at most one entry per route.
#[derive(Debug)]
pub(crate) struct HandledCharges {
    /// The limits of the check, from which rollbacks are built.
    pub(super) asks: SmallVec<[Ask; 2]>,
    /// The charges that are kept or already rolled back, each named by the process that made it and the request.
    known: Mutex<SmallVec<[(BootId, RequestId); 2]>>,
}

impl HandledCharges {
    /// `kept` is the charge behind the check's response, if a peer made it. It is never rolled back.
    pub(crate) fn new(asks: SmallVec<[Ask; 2]>, kept: Option<(BootId, RequestId)>) -> Self {
        Self {
            asks,
            known: Mutex::new(kept.into_iter().collect()),
        }
    }

    /// Records that the process `boot` charged request `id`. Returns true if the caller must roll that back,
    /// and false if the charge is kept or was claimed before.
    pub(super) fn claim_rollback(&self, boot: BootId, id: RequestId) -> bool {
        let mut known = self.known.lock();
        let is_new = !known.contains(&(boot, id));
        if is_new {
            known.push((boot, id));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use smallvec::smallvec;
    use tollgate_limit::Nanos;
    use tollgate_wire::identity::BootId;

    use super::{HandledCharges, LateReplies, LateReply, MAX_LATE, RETENTION, RequestId};

    fn charges() -> Arc<HandledCharges> {
        Arc::new(HandledCharges::new(smallvec![], None))
    }

    fn reply() -> LateReply {
        LateReply {
            decider: None,
            verdicts: smallvec![],
        }
    }

    #[test]
    fn a_reply_is_rolled_back_whether_it_or_the_check_finishes_first() {
        let mut late = LateReplies::default();
        late.handle_timeout(Nanos::ZERO, 1, Nanos::ZERO);
        late.handle_timeout(Nanos::ZERO, 2, Nanos::ZERO);
        assert!(late.handle_reply(1, reply()).is_none());
        assert!(
            late.handle_check_finished(1, RequestId::default(), charges())
                .is_some()
        );
        assert!(
            late.handle_check_finished(2, RequestId::default(), charges())
                .is_none()
        );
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
        assert!(
            late.handle_check_finished(1, RequestId::default(), charges())
                .is_none()
        );
    }

    #[test]
    fn records_are_bounded_in_number_and_age() {
        let mut late = LateReplies::default();
        (0..10_000).for_each(|number| late.handle_timeout(Nanos::ZERO, number, Nanos::ZERO));
        assert_eq!(late.records.len(), MAX_LATE);
        late.handle_timeout(RETENTION, 10_000, Nanos::ZERO);
        assert_eq!(late.records.len(), 1);
    }

    #[test]
    fn each_charge_is_rolled_back_once_except_the_kept_one() {
        let id = |number| RequestId { link: 7, number };
        let charges = HandledCharges::new(smallvec![], Some((BootId(1), id(1))));
        assert!(!charges.claim_rollback(BootId(1), id(1)));
        // A new request id is a separate charge on the same owner.
        assert!(charges.claim_rollback(BootId(1), id(2)));
        assert!(charges.claim_rollback(BootId(2), id(1)));
        assert!(!charges.claim_rollback(BootId(2), id(1)));
    }
}

//! Tracks the requests to one peer that have timed out, in case their replies still arrive.
//!
//! A check outlives its request: after the timeout, another node or a local fallback decides it. If the new decider
//! admits the check, the decider reports its own charge to the key's owner. If the check is refused, nothing may stay
//! charged. Either way, a charge in the late reply is one too many.
//!
//! The reply can arrive before or after the check finishes. [`LateReplies`] waits for both events, and then returns an
//! [`UnusedReply`], whose charge the link rolls back. Entries are bounded in number and age; dropping one over-counts.
//!
//! A node that only relays a check for another node rolls nothing back. It subscribes to the reply and passes it on.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use smallvec::SmallVec;
use tokio::sync::oneshot;
use tollgate_limit::{Nanos, Verdict};
use tollgate_wire::peer::Decider;

use super::{HandledCharges, RequestId};

const MAX_ENTRIES: usize = 4096;
const RETENTION: Nanos = Nanos::from_millis(2000);

#[derive(Debug, Default)]
pub(super) struct LateReplies {
    /// The timed-out requests, by their number on this link.
    entries: HashMap<u64, Entry, BuildHasherDefault<DefaultHasher>>,
    /// Oldest first.
    expiries: VecDeque<Expiry>,
}

#[derive(Debug)]
struct Entry {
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
pub(super) struct LateReply {
    pub(super) decider: Option<Decider>,
    pub(super) verdicts: SmallVec<[Verdict; 1]>,
}

/// A check that has finished without the reply to one of its requests.
#[derive(Debug)]
pub(super) struct FinishedCheck {
    /// The id by which peers deduplicate the request. A request keeps its first id when it fails over to another peer.
    pub(super) id: RequestId,
    /// The charges that another reply has already reported, and that the check has used or rolled back.
    pub(super) charges: Arc<HandledCharges>,
}

/// A late reply to a check that has finished without it.
#[derive(Debug)]
pub(super) struct UnusedReply {
    pub(super) sent_at: Nanos,
    pub(super) check: FinishedCheck,
    pub(super) reply: LateReply,
}

impl LateReplies {
    /// Starts to track request `number`.
    pub(super) fn handle_timeout(&mut self, now: Nanos, number: u64, sent_at: Nanos) {
        self.make_room(now);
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
    pub(super) fn handle_check_finished(
        &mut self,
        number: u64,
        check: FinishedCheck,
    ) -> Option<UnusedReply> {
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
    pub(super) fn subscribe(&mut self, number: u64) -> Option<oneshot::Receiver<LateReply>> {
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

#[cfg(test)]
mod tests {
    use smallvec::smallvec;

    use super::*;

    fn finished() -> FinishedCheck {
        FinishedCheck {
            id: RequestId::default(),
            charges: Arc::new(HandledCharges::new(smallvec![], None)),
        }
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
}

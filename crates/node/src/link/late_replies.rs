//! Replies that come after their check was answered without them.
//!
//! What was admitted without the owner is reported to it, and what was refused must not leave a charge
//! behind (P4): so what is said late to be charged is given back. Knows nothing of how. Bounded in number and in
//! time; what is forgotten errs towards refusing.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tollgate_limit::{Ask, Nanos, Verdict};
use tollgate_wire::{identity::BootId, peer::Said};

/// The most checks whose late reply is remembered or awaited.
const MAX_LATE: usize = 4096;
/// How long a late reply is awaited.
const PATIENCE: Nanos = Nanos::from_millis(2000);

/// Checks that timed out, by number.
#[derive(Debug, Default)]
pub(super) struct LateReplies {
    /// What is known of each, and when it was asked.
    records: HashMap<u64, (Nanos, Record), BuildHasherDefault<DefaultHasher>>,
    order: VecDeque<(Nanos, u64)>,
}

#[derive(Debug)]
enum Record {
    /// Neither the reply nor the end of the check is known.
    Open,
    /// The reply is known.
    Came(Late),
    /// The check was answered without it: what comes is to be given back.
    Unwanted(RequestId, Arc<Charges>),
    /// Somebody waits for it still.
    Awaited(oneshot::Sender<Late>),
}

/// A reply that came late: who decided, if it was not the peer as owner, and what was said.
#[derive(Debug)]
pub(super) struct Late {
    pub(super) said: Option<Said>,
    pub(super) verdicts: SmallVec<[Verdict; 1]>,
}

/// A late reply to a check that was answered without it.
#[derive(Debug)]
pub(super) struct Unwanted {
    pub(super) asked_at: Nanos,
    pub(super) name: RequestId,
    pub(super) charges: Arc<Charges>,
    pub(super) late: Late,
}

impl LateReplies {
    /// A check timed out that was asked at an instant.
    pub(super) fn handle_timeout(&mut self, now: Nanos, number: u64, asked_at: Nanos) {
        while let Some((expires, oldest)) = self.order.front().copied() {
            if expires > now && self.order.len() < MAX_LATE {
                break;
            }
            self.order.pop_front();
            self.records.remove(&oldest);
        }
        self.order.push_back((now.saturating_add(PATIENCE), number));
        self.records.insert(number, (asked_at, Record::Open));
    }

    /// Its reply came after all.
    pub(super) fn handle_reply(&mut self, number: u64, late: Late) -> Option<Unwanted> {
        let (asked_at, record) = self.records.remove(&number)?;
        match record {
            Record::Unwanted(name, charges) => Some(Unwanted {
                asked_at,
                name,
                charges,
                late,
            }),
            Record::Awaited(tell) => {
                // Who waited may have gone away: the charge stays, which errs towards refusing.
                drop(tell.send(late));
                None
            }
            Record::Open | Record::Came(_) => {
                self.records.insert(number, (asked_at, Record::Came(late)));
                None
            }
        }
    }

    /// Tells of the reply when it comes; `None` if the check is not known any more.
    pub(super) fn handle_awaited(&mut self, number: u64) -> Option<oneshot::Receiver<Late>> {
        let (asked_at, record) = self.records.remove(&number)?;
        let (tell, heard) = oneshot::channel();
        match record {
            Record::Came(late) => drop(tell.send(late)),
            Record::Open | Record::Unwanted(..) | Record::Awaited(_) => {
                self.records
                    .insert(number, (asked_at, Record::Awaited(tell)));
            }
        }
        Some(heard)
    }

    /// The check was answered without the reply.
    pub(super) fn discard_late_reply(
        &mut self,
        number: u64,
        name: RequestId,
        charges: Arc<Charges>,
    ) -> Option<Unwanted> {
        let (asked_at, record) = self.records.remove(&number)?;
        if let Record::Came(late) = record {
            return Some(Unwanted {
                asked_at,
                name,
                charges,
                late,
            });
        }
        let record = Record::Unwanted(name, charges);
        self.records.insert(number, (asked_at, record));
        None
    }
}

/// Identifies a check wherever it is relayed: the link that first sent it, and its number there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) link: u64,
    pub(crate) number: u64,
}

/// A check that was answered, and who is known to have charged for it.
#[derive(Debug)]
pub(crate) struct Charges {
    pub(super) asks: SmallVec<[Ask; 2]>,
    known: Mutex<SmallVec<[(BootId, RequestId); 2]>>,
}

impl Charges {
    /// The check was answered by the charge that this boot made under that name, if it was one of a peer's.
    pub(crate) fn new(asks: SmallVec<[Ask; 2]>, used: Option<(BootId, RequestId)>) -> Self {
        Self {
            asks,
            known: Mutex::new(used.into_iter().collect()),
        }
    }

    /// Whether nobody has told of the charge before: then it goes back.
    pub(super) fn is_first_told(&self, boot: BootId, name: RequestId) -> bool {
        let mut known = self.known.lock();
        let is_first = !known.contains(&(boot, name));
        if is_first {
            known.push((boot, name));
        }
        is_first
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use smallvec::smallvec;
    use tollgate_limit::Nanos;
    use tollgate_wire::identity::BootId;

    use super::{Charges, Late, LateReplies, MAX_LATE, PATIENCE, RequestId};

    fn charges() -> Arc<Charges> {
        Arc::new(Charges::new(smallvec![], None))
    }

    fn came() -> Late {
        Late {
            said: None,
            verdicts: smallvec![],
        }
    }

    #[test]
    fn reply_and_end_meet_in_either_order() {
        let mut late = LateReplies::default();
        late.handle_timeout(Nanos::ZERO, 1, Nanos::ZERO);
        late.handle_timeout(Nanos::ZERO, 2, Nanos::ZERO);
        assert!(late.handle_reply(1, came()).is_none());
        assert!(
            late.discard_late_reply(1, RequestId::default(), charges())
                .is_some()
        );
        assert!(
            late.discard_late_reply(2, RequestId::default(), charges())
                .is_none()
        );
        assert!(late.handle_reply(2, came()).is_some());
        assert!(late.handle_reply(2, came()).is_none(), "given back once");
    }

    #[test]
    fn who_waits_on_hears_what_comes_late() {
        let mut late = LateReplies::default();
        late.handle_timeout(Nanos::ZERO, 1, Nanos::ZERO);
        let mut heard = late.handle_awaited(1).unwrap();
        assert!(heard.try_recv().is_err());
        assert!(late.handle_reply(1, came()).is_none());
        assert!(heard.try_recv().is_ok());
        late.handle_timeout(Nanos::ZERO, 2, Nanos::ZERO);
        assert!(late.handle_reply(2, came()).is_none());
        assert!(late.handle_awaited(2).unwrap().try_recv().is_ok());
        assert!(late.handle_awaited(3).is_none());
    }

    #[test]
    fn what_nobody_waits_for_is_nothing() {
        let mut late = LateReplies::default();
        assert!(late.handle_reply(1, came()).is_none());
        assert!(
            late.discard_late_reply(1, RequestId::default(), charges())
                .is_none()
        );
    }

    #[test]
    fn it_is_bounded_in_number_and_time() {
        let mut late = LateReplies::default();
        (0..10_000).for_each(|number| late.handle_timeout(Nanos::ZERO, number, Nanos::ZERO));
        assert_eq!(late.records.len(), MAX_LATE);
        late.handle_timeout(PATIENCE, 10_000, Nanos::ZERO);
        assert_eq!(late.records.len(), 1);
    }

    #[test]
    fn each_charge_goes_back_once_and_the_used_one_never() {
        let id = |number| RequestId { link: 7, number };
        let charges = Charges::new(smallvec![], Some((BootId(1), id(1))));
        assert!(!charges.is_first_told(BootId(1), id(1)));
        // Asked anew, it is another charge of the same owner.
        assert!(charges.is_first_told(BootId(1), id(2)));
        assert!(charges.is_first_told(BootId(2), id(1)));
        assert!(!charges.is_first_told(BootId(2), id(1)));
    }
}

//! Decides each check from a peer at most once.
//!
//! Say node A sends check 7 to this node, loses the connection and sends it again. Without a record of the first, the
//! check would be charged twice. So this node keeps a [`CheckHistory`], and answers a known number with its earlier
//! verdicts. It also repeats whether they were degraded.
//!
//! A check that waited through a pause of this process is *late*. Its sender may have failed over to another node, so
//! deciding it here could count it twice. It is rejected, and so is every later copy of it.
//!
//! [`Callers`] keeps a history for each *caller*: one link of one run of a peer's process. A link is a channel that
//! outlives its connections, and it numbers its requests. The verdicts of a caller's checks are dropped once it can no
//! longer retry them. The numbers of its adjustments, such as refunds, are kept, because a link may resend one minutes
//! later.
//!
//! The caller is a link, not just a process. A peer that is declared down and returns without a restart gets a new
//! link, whose numbers start again. With one history for the process, its new checks would get old verdicts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tollgate_cluster::DedupRing;
use tollgate_limit::{DecidedBy, Nanos, Verdict};
use tollgate_wire::{identity::BootId, peer::Attribution};

use super::apply_adjustments::AdjustmentHistory;
use crate::{link::RequestGroup, owner::LocalNode};

/// The most callers with a history. Beyond it one is evicted, preferably one that is not in use.
const MAX_CALLERS: usize = 1_024;

#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) now: Nanos,
    /// The sender's number for the request, which its retries share.
    pub(super) number: u64,
    /// Whether the request may have waited through a pause of this process.
    pub(super) is_late: bool,
}

/// Why a check was not decided. Nothing was charged.
#[derive(Clone, Copy, Debug)]
pub(super) enum Undecided {
    /// This arrival or an earlier one was late.
    TooLate,
    /// One of its keys has just begun to move to another node, with the rest of its slot.
    SlotClosed,
}

/// The verdicts of one sender's recent checks.
///
/// The methods append a check's verdicts to `verdicts`, which must be empty. They return the [`Attribution`], the part of
/// the reply that says which node decided, and how.
#[derive(Debug)]
pub(super) struct CheckHistory {
    ring: Mutex<DedupRing>,
    /// How long verdicts are kept while no member is throttled.
    retention: Nanos,
}

/// How a check got its verdicts.
struct Decided {
    is_duplicate: bool,
    is_degraded: bool,
}

impl Decided {
    const fn first(is_degraded: bool) -> Self {
        Self {
            is_duplicate: false,
            is_degraded,
        }
    }
}

impl CheckHistory {
    /// Decides the limits in `group` as the owner of their keys. Returns `Ok(None)` for an ordinary first decision,
    /// whose reply omits the `Attribution`.
    #[inline]
    pub(super) fn decide_as_owner<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        group: RequestGroup<'_>,
        verdicts: &mut V,
    ) -> Result<Option<Attribution>, Undecided> {
        let (now, requests) = (arrival.now, group.requests);
        let decided = self.decide_once(local, arrival, verdicts, |verdicts| {
            // Test this before deciding. Missing counts could arrive just after the decision, and make it look exact.
            let cause = local.cause_as_owner(now, requests);
            if !local.try_decide(now, group, verdicts) {
                return Err(Undecided::SlotClosed);
            }
            local.degradation.count(now, cause, requests);
            Ok(Decided::first(cause.is_some()))
        })?;
        if decided.is_duplicate {
            local.metrics.repeated.increment();
            let decider = decider_of_duplicate(local, DecidedBy::Owner, decided.is_degraded);
            return Ok(Some(decider));
        }
        local.metrics.decided_for_peers.increment();
        Ok(local.decider_as_owner(now, decided.is_degraded, requests, verdicts.as_ref()))
    }

    /// Decides the limits in `group` on this node's replica, in place of their unreachable owner.
    pub(super) fn decide_as_standby<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        group: RequestGroup<'_>,
        is_replica_degraded: bool,
        verdicts: &mut V,
    ) -> Result<Attribution, Undecided> {
        let decided = self.decide_once(local, arrival, verdicts, |verdicts| {
            local.decide_on_replica(arrival.now, group, verdicts);
            Ok(Decided::first(is_replica_degraded))
        })?;
        let is_degraded = decided.is_degraded || is_replica_degraded;
        Ok(match decided.is_duplicate {
            true => decider_of_duplicate(local, DecidedBy::Standby, is_degraded),
            false => local.decider(DecidedBy::Standby, is_degraded),
        })
    }

    /// Calls `decide` at most once for each number (INV-DECIDED-ONCE): one lock covers the lookup, the decision and its
    /// record.
    #[inline]
    fn decide_once<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        verdicts: &mut V,
        decide: impl FnOnce(&mut V) -> Result<Decided, Undecided>,
    ) -> Result<Decided, Undecided> {
        let (now, number) = (arrival.now, arrival.number);
        let mut ring = self.ring.lock();
        let extension = local.activity.deadline_extension(now);
        ring.set_retention(self.retention.saturating_add(extension));
        if let Some(earlier) = copy_earlier_verdicts(&ring, number, verdicts) {
            return Ok(earlier);
        }
        // This also records the rejection, so that a copy of the request is rejected too.
        if ring.is_too_late(now, number, arrival.is_late) {
            local.metrics.too_late.increment();
            return Err(Undecided::TooLate);
        }
        let decided = decide(verdicts)?;
        ring.record(now, number, verdicts.as_ref());
        if decided.is_degraded {
            ring.mark_degraded(number);
        }
        Ok(decided)
    }

    /// Repeats the verdicts of a check whose keys this node no longer decides. Returns `None` for an unknown number.
    ///
    /// The reply names this node in the given `role`. As standby its verdicts are degraded, because another node is
    /// counting the same keys.
    pub(super) fn replay(
        &self,
        local: &LocalNode,
        number: u64,
        role: DecidedBy,
        verdicts: &mut impl Extend<Verdict>,
    ) -> Option<Attribution> {
        let earlier = copy_earlier_verdicts(&self.ring.lock(), number, verdicts)?;
        local.metrics.repeated.increment();
        let is_degraded = earlier.is_degraded || role == DecidedBy::Standby;
        Some(decider_of_duplicate(local, role, is_degraded))
    }

    /// Records a check as too late, so that it is not charged if it arrives again by another route.
    pub(super) fn reject(&self, local: &LocalNode, now: Nanos, number: u64) {
        self.ring.lock().record_rejection(now, number);
        local.metrics.too_late.increment();
    }
}

#[inline]
fn copy_earlier_verdicts(
    ring: &DedupRing,
    number: u64,
    out: &mut impl Extend<Verdict>,
) -> Option<Decided> {
    out.extend(ring.verdicts(number)?.iter().copied());
    Some(Decided {
        is_duplicate: true,
        is_degraded: ring.is_degraded(number),
    })
}

fn decider_of_duplicate(local: &LocalNode, role: DecidedBy, is_degraded: bool) -> Attribution {
    Attribution {
        repeated: true,
        ..local.decider(role, is_degraded)
    }
}

/// A peer's boot and the number of its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub(super) boot: BootId,
    pub(super) link: u64,
}

/// The caller that first sent a check, and its number for it. All copies of a check have the same origin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) caller: Caller,
    pub(super) number: u64,
}

/// The recent requests of one caller.
#[derive(Debug)]
pub(super) struct CallerHistory {
    pub(super) checks: CheckHistory,
    pub(super) adjustments: Arc<AdjustmentHistory>,
}

/// The histories of all callers.
#[derive(Debug)]
pub(crate) struct Callers {
    retention: Nanos,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<Caller, Entry>,
    /// The number of lookups so far, as a logical clock.
    lookups: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None` once all of the caller's verdicts have expired.
    history: Option<Arc<CallerHistory>>,
    /// Shared with `history`, and outlives it.
    adjustments: Arc<AdjustmentHistory>,
    last_lookup: u64,
}

impl Entry {
    /// Whether a stream or a task holds the history.
    fn is_in_use(&self) -> bool {
        let history = self.history.as_ref();
        history.is_some_and(|history| Arc::strong_count(history) > 1)
    }
}

impl Callers {
    /// Verdicts are kept for two check deadlines, after which a caller no longer retries.
    pub(crate) fn new(check_deadline: Duration) -> Self {
        Self {
            retention: check_deadline.saturating_mul(2).into(),
            table: Mutex::default(),
        }
    }

    pub(super) fn history(&self, caller: Caller) -> Arc<CallerHistory> {
        let Table { entries, lookups } = &mut *self.table.lock();
        *lookups += 1;
        if entries.len() >= MAX_CALLERS && !entries.contains_key(&caller) {
            evict_one(entries);
        }
        let entry = entries.entry(caller).or_default();
        entry.last_lookup = *lookups;
        let history = entry.history.get_or_insert_with(|| {
            Arc::new(CallerHistory {
                checks: CheckHistory {
                    ring: Mutex::new(DedupRing::new(self.retention)),
                    retention: self.retention,
                },
                adjustments: Arc::clone(&entry.adjustments),
            })
        });
        Arc::clone(history)
    }

    /// Drops the expired verdicts of callers that are not in use.
    pub(crate) fn sweep(&self, now: Nanos) {
        for entry in self.table.lock().entries.values_mut() {
            if !entry.is_in_use() {
                entry
                    .history
                    .take_if(|it| it.checks.ring.lock().is_idle(now));
            }
        }
    }
}

fn evict_one(entries: &mut BTreeMap<Caller, Entry>) {
    let oldest = entries
        .iter()
        .min_by_key(|(_, entry)| (entry.is_in_use(), entry.last_lookup));
    if let Some(caller) = oldest.map(|(caller, _)| *caller) {
        entries.remove(&caller);
    }
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::Acceptance;
    use tollgate_limit::Nanos;
    use tollgate_wire::identity::BootId;

    use super::{Caller, Callers, Duration, MAX_CALLERS};

    const CHECK_DEADLINE: Duration = Duration::from_millis(50);

    fn on_link(link: u64) -> Caller {
        Caller {
            boot: BootId(1),
            link,
        }
    }

    fn accept(callers: &Callers, caller: u64, sequence: u64) -> Acceptance {
        let history = callers.history(on_link(caller));
        let mut adjustments = history.adjustments.outcomes.lock();
        adjustments.accept(sequence)
    }

    #[test]
    fn adjustments_are_remembered_after_verdicts_expire() {
        let callers = Callers::new(CHECK_DEADLINE);
        let test_and_record = |callers: &Callers| {
            let history = callers.history(on_link(7));
            let mut checks = history.checks.ring.lock();
            let known = checks.is_too_late(Nanos::ZERO, 1, false);
            checks.is_too_late(Nanos::ZERO, 1, true);
            known
        };
        assert!(!test_and_record(&callers));
        assert_eq!(accept(&callers, 7, 0), Acceptance::Fresh);
        callers.sweep(Nanos::ZERO);
        assert!(test_and_record(&callers));
        callers.sweep(Nanos::from_millis(60_000));
        assert!(!test_and_record(&callers));
        assert_eq!(accept(&callers, 7, 0), Acceptance::Repeated);
    }

    #[test]
    fn callers_are_bounded_and_the_longest_idle_one_is_evicted() {
        let callers = Callers::new(CHECK_DEADLINE);
        let connected = callers.history(on_link(0));
        for caller in 1..=u64::try_from(MAX_CALLERS).unwrap() {
            assert_eq!(accept(&callers, caller, 0), Acceptance::Fresh);
        }
        assert_eq!(callers.table.lock().entries.len(), MAX_CALLERS);
        assert_eq!(
            connected.adjustments.outcomes.lock().accept(0),
            Acceptance::Fresh
        );
        assert_eq!(
            accept(&callers, 0, 0),
            Acceptance::Repeated,
            "it has a stream"
        );
        assert_eq!(accept(&callers, 2, 0), Acceptance::Repeated);
        assert_eq!(
            accept(&callers, 1, 0),
            Acceptance::Fresh,
            "the longest idle"
        );
    }
}

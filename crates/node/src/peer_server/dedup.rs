//! Decides each check from a peer at most once.
//!
//! Say node A sends check 7 to this node, loses the connection and sends it again. Without a record of the first, the
//! check would be charged twice. So this node keeps a [`CheckHistory`], and answers a known number with its earlier
//! verdicts. It also repeats whether they were *degraded*: decided while counts may have been missing.
//!
//! A check that waited through a pause of this process is *late*. Its sender may have failed over to another node, so
//! deciding it here could count it twice. It is rejected, and so is every later copy of it.

use parking_lot::Mutex;
use tollgate_cluster::DedupRing;
use tollgate_limit::{DecidedBy, Nanos, Verdict};
use tollgate_wire::peer::Decider;

use crate::{link::AskGroup, owner::LocalNode};

/// One arrival of a request.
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
/// The methods append a check's verdicts to `verdicts`, which must be empty. They return the [`Decider`], the part of
/// the reply that says which node decided, and how.
#[derive(Debug)]
pub(super) struct CheckHistory {
    pub(super) ring: Mutex<DedupRing>,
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
    pub(super) fn new(retention: Nanos) -> Self {
        Self {
            ring: Mutex::new(DedupRing::new(retention)),
        }
    }

    /// Whether all verdicts have expired.
    pub(super) fn is_idle(&self, now: Nanos) -> bool {
        self.ring.lock().is_idle(now)
    }

    /// Decides the limits in `group` as the owner of their keys. Returns `Ok(None)` for an ordinary first decision,
    /// whose reply omits the `Decider`.
    #[inline]
    pub(super) fn decide_as_owner<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        group: AskGroup<'_>,
        verdicts: &mut V,
    ) -> Result<Option<Decider>, Undecided> {
        let (now, asks) = (arrival.now, group.asks);
        let decided = self.decide_once(local, arrival, verdicts, |verdicts| {
            // Test this before deciding. Missing counts could arrive just after the decision, and make it look exact.
            let is_degraded = local.is_degraded(now, asks);
            match local.try_decide(now, group, verdicts) {
                true => Ok(Decided::first(is_degraded)),
                false => Err(Undecided::SlotClosed),
            }
        })?;
        if decided.is_duplicate {
            local.metrics.repeated.increment();
            return Ok(Some(decider_of_duplicate(
                local,
                DecidedBy::Owner,
                decided.is_degraded,
            )));
        }
        local.metrics.decided_for_peers.increment();
        Ok(local.decider_as_owner(now, decided.is_degraded, asks, verdicts.as_ref()))
    }

    /// Decides the limits in `group` on this node's replica, in place of their unreachable owner.
    pub(super) fn decide_as_standby<V: Extend<Verdict> + AsRef<[Verdict]>>(
        &self,
        local: &LocalNode,
        arrival: Arrival,
        group: AskGroup<'_>,
        is_replica_degraded: bool,
        verdicts: &mut V,
    ) -> Result<Decider, Undecided> {
        let decided = self.decide_once(local, arrival, verdicts, |verdicts| {
            local.decide_on_replica(arrival.now, group.asks, group.mode, verdicts);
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
        Arrival {
            now,
            number,
            is_late,
        }: Arrival,
        verdicts: &mut V,
        decide: impl FnOnce(&mut V) -> Result<Decided, Undecided>,
    ) -> Result<Decided, Undecided> {
        let mut ring = self.ring.lock();
        if let Some(earlier) = copy_earlier_verdicts(&ring, number, verdicts) {
            return Ok(earlier);
        }
        // This also records the rejection, so that a copy of the request is rejected too.
        if ring.is_too_late(now, number, is_late) {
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
    ) -> Option<Decider> {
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

fn decider_of_duplicate(local: &LocalNode, role: DecidedBy, is_degraded: bool) -> Decider {
    Decider {
        repeated: true,
        ..local.decider(role, is_degraded)
    }
}

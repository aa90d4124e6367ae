//! Deduplicates forwarded checks: an owner remembers its recent verdicts by request number.
//!
//! INV-DECIDED-ONCE: the owner decides each request number of a *caller* (one link from one run of a forwarding node)
//! at most once. It keeps verdicts for two check deadlines, after which the caller no longer retries. A rejection for
//! lateness counts as a decision. If a caller uses more than [`MAX_RING`] numbers in that time, the ring overwrites the
//! oldest entry and counts the loss.

use smallvec::SmallVec;
use tollgate_limit::{Nanos, Verdict};

use crate::sabotage::{self, Sabotage};

/// The initial number of entries in a ring.
pub const MIN_RING: usize = 256;

/// The most entries in a ring, about 8 MiB.
pub const MAX_RING: usize = 65_536;

/// The recent verdicts for one caller, indexed by request number modulo a power of two.
///
/// The ring doubles instead of overwriting an entry younger than `retention`. It allocates only to grow, and
/// the first time that an entry holds several verdicts.
#[derive(Debug)]
pub struct DedupRing {
    retention: Nanos,
    entries: Vec<Entry>,
    last_used: Nanos,
    overwritten: u64,
}

#[derive(Clone, Debug, Default)]
struct Entry {
    /// The request number; `None` if the entry is unused.
    number: Option<u64>,
    at: Nanos,
    /// Empty if the check was rejected as too late.
    verdicts: SmallVec<Verdict, 1>,
    degraded: bool,
}

impl DedupRing {
    /// An empty ring that keeps verdicts for `retention`, normally two check deadlines.
    #[must_use]
    pub fn new(retention: Nanos) -> Self {
        Self {
            retention,
            entries: vec![Entry::default(); MIN_RING],
            last_used: Nanos::ZERO,
            overwritten: 0,
        }
    }

    /// Changes for how long verdicts are kept.
    pub const fn set_retention(&mut self, retention: Nanos) {
        self.retention = retention;
    }

    /// The verdicts recorded for this request, if they are still kept.
    #[must_use]
    pub fn verdicts(&self, number: u64) -> Option<&[Verdict]> {
        if sabotage::is(Sabotage::RepeatDecidedTwice) {
            return None;
        }
        let verdicts = self.find(number)?.verdicts.as_slice();
        (!verdicts.is_empty()).then_some(verdicts)
    }

    /// Records that a request was rejected as too late, unless the request is already known.
    ///
    /// The sender is told that nothing was counted, so it would never roll back a charge made by a copy of the request
    /// that arrives by another route. Such a copy must be rejected too.
    pub fn record_rejection(&mut self, now: Nanos, number: u64) {
        if self.find(number).is_none() {
            self.record(now, number, &[]);
        }
    }

    /// Records a rejection if the request `is_late`. Returns whether it is late or was rejected before.
    pub fn is_too_late(&mut self, now: Nanos, number: u64, is_late: bool) -> bool {
        if is_late {
            self.record_rejection(now, number);
        }
        let is_rejection = |entry: &Entry| entry.verdicts.is_empty();
        is_late || self.find(number).is_some_and(is_rejection)
    }

    /// Marks a recorded decision as degraded, so that a retry reports the same.
    pub fn mark_degraded(&mut self, number: u64) {
        let entry = self.entry_for_mut(number);
        if let Some(entry) = entry.filter(|entry| entry.number == Some(number)) {
            entry.degraded = true;
        }
    }

    /// Whether the recorded decision was marked as degraded.
    #[must_use]
    pub fn is_degraded(&self, number: u64) -> bool {
        self.find(number).is_some_and(|entry| entry.degraded)
    }

    /// Records the verdicts of a request, which must not have been decided before. An empty list records a rejection.
    pub fn record(&mut self, now: Nanos, number: u64, verdicts: &[Verdict]) {
        debug_assert!(self.verdicts(number).is_none(), "INV-DECIDED-ONCE");
        self.last_used = self.last_used.max(now);
        while self.would_evict_live_entry(now, number) {
            if self.entries.len() >= MAX_RING {
                self.overwritten = self.overwritten.saturating_add(1);
                break;
            }
            self.grow();
        }
        if let Some(entry) = self.entry_for_mut(number) {
            entry.number = Some(number);
            entry.at = now;
            entry.degraded = false;
            entry.verdicts.clear();
            entry.verdicts.extend_from_slice_copy(verdicts);
        }
    }

    /// Whether nothing was recorded for `retention`.
    #[must_use]
    pub fn is_idle(&self, now: Nanos) -> bool {
        now.saturating_sub(self.last_used) > self.retention
    }

    /// How many entries were overwritten early because the ring could not grow.
    #[must_use]
    pub const fn overwritten(&self) -> u64 {
        self.overwritten
    }

    /// The number of entries.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.entries.len()
    }

    /// Whether recording `number` would overwrite another request that must still be kept.
    fn would_evict_live_entry(&self, now: Nanos, number: u64) -> bool {
        self.entry_for(number).is_some_and(|entry| {
            entry.number.is_some_and(|known| known != number)
                && now.saturating_sub(entry.at) <= self.retention
        })
    }

    /// Doubles the ring. Entries with different indices cannot collide afterwards.
    fn grow(&mut self) {
        let size = self.entries.len().saturating_mul(2);
        let old = std::mem::replace(&mut self.entries, vec![Entry::default(); size]);
        for entry in old {
            if let Some(free) = entry.number.and_then(|number| self.entry_for_mut(number)) {
                *free = entry;
            }
        }
    }

    fn find(&self, number: u64) -> Option<&Entry> {
        self.entry_for(number)
            .filter(|it| it.number == Some(number))
    }

    /// The entry that `number` maps to, which may be unused or hold another request.
    fn entry_for(&self, number: u64) -> Option<&Entry> {
        self.entries.get(self.index_of(number)?)
    }

    fn entry_for_mut(&mut self, number: u64) -> Option<&mut Entry> {
        let index = self.index_of(number)?;
        self.entries.get_mut(index)
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        let mask = u64::try_from(self.entries.len().checked_sub(1)?).ok()?;
        usize::try_from(number & mask).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollgate_limit::Nanos;

    use super::{DedupRing, MAX_RING, MIN_RING};
    use crate::testing::{admission, at};

    const KEEP: Nanos = Nanos::from_millis(100);

    fn number(of: usize) -> u64 {
        u64::try_from(of).unwrap()
    }

    #[test]
    fn a_repeated_number_finds_its_verdicts() {
        let mut ring = DedupRing::new(KEEP);
        assert_eq!(ring.verdicts(0), None);
        ring.record(at(0), 0, &[admission(1)]);
        ring.record(at(0), 1, &[admission(2), admission(3)]);
        assert_eq!(ring.verdicts(0), Some([admission(1)].as_slice()));
        assert_eq!(
            ring.verdicts(1),
            Some([admission(2), admission(3)].as_slice())
        );
        assert_eq!(
            ring.verdicts(number(MIN_RING)),
            None,
            "same index, other number"
        );
    }

    #[test]
    fn a_request_rejected_as_late_is_never_decided() {
        let mut ring = DedupRing::new(KEEP);
        assert!(!ring.is_too_late(at(0), 1, false));
        assert!(ring.is_too_late(at(0), 1, true));
        assert!(ring.is_too_late(at(1), 1, false), "by another route");
        assert_eq!(ring.verdicts(1), None);
        assert!(!ring.is_too_late(at(1), 2, false));
        ring.record(at(1), 2, &[admission(1)]);
        assert!(!ring.is_too_late(at(1), 2, false));
    }

    #[test]
    fn the_ring_grows_instead_of_evicting_live_entries() {
        let mut ring = DedupRing::new(KEEP);
        for decided in 0..5_000 {
            ring.record(at(decided / 100), decided, &[admission(decided)]);
        }
        for decided in 0..5_000 {
            assert_eq!(
                ring.verdicts(decided),
                Some([admission(decided)].as_slice())
            );
        }
        assert_eq!(ring.capacity(), 8_192);
        assert_eq!(ring.overwritten(), 0);
    }

    #[test]
    fn the_ring_overwrites_expired_entries() {
        let mut ring = DedupRing::new(KEEP);
        for decided in 0..10_000 {
            ring.record(at(decided), decided, &[admission(decided)]);
        }
        assert_eq!(ring.capacity(), MIN_RING);
    }

    #[test]
    fn a_full_size_ring_counts_overwritten_entries() {
        let mut ring = DedupRing::new(KEEP);
        for decided in 0..=number(MAX_RING) {
            ring.record(at(0), decided, &[admission(decided)]);
        }
        assert_eq!(ring.capacity(), MAX_RING);
        assert_eq!(ring.overwritten(), 1);
        assert_eq!(ring.verdicts(0), None);
        assert!(ring.verdicts(1).is_some());
    }

    proptest! {
        /// INV-DECIDED-ONCE: no entry younger than `retention` is lost or confused with another.
        #[test]
        fn live_entries_are_always_found(
            steps in prop::collection::vec((0_u64..12, 0_u64..40), 1..600),
        ) {
            let mut ring = DedupRing::new(KEEP);
            let (mut now, mut next) = (0, 0);
            let mut all = Vec::new();
            for (millis, jump) in steps {
                now += millis;
                next += 1 + jump;
                ring.record(at(now), next, &[admission(next)]);
                all.push((now, next));
            }
            for (then, decided) in all {
                if now - then <= 100 {
                    let expected = [admission(decided)];
                    prop_assert_eq!(ring.verdicts(decided), Some(expected.as_slice()));
                }
            }
        }
    }

    #[cfg(any(debug_assertions, feature = "sabotage"))]
    #[test]
    fn the_mutant_disables_deduplication() {
        use crate::sabotage::{Sabotage, set};
        let mut ring = DedupRing::new(KEEP);
        set(Some(Sabotage::RepeatDecidedTwice));
        for used in 0..2 {
            assert_eq!(ring.verdicts(0), None);
            ring.record(at(0), 0, &[admission(used)]);
        }
        set(None);
        assert_eq!(ring.verdicts(0), Some([admission(1)].as_slice()));
    }

    #[test]
    fn a_retry_is_as_degraded_as_the_original() {
        let mut ring = DedupRing::new(at(100));
        ring.mark_degraded(0);
        assert!(!ring.is_degraded(0), "nothing was decided");
        for decided in 0..2 {
            ring.record(at(0), decided, &[admission(1)]);
        }
        ring.mark_degraded(1);
        assert_eq!((ring.is_degraded(0), ring.is_degraded(1)), (false, true));
        let size = number(MIN_RING);
        ring.record(at(1_000), 1 + size, &[admission(1)]);
        assert!(!ring.is_degraded(1) && !ring.is_degraded(1 + size));
    }
}

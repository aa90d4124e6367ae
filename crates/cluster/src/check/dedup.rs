//! Deduplication of forwarded checks: an owner remembers its recent verdicts by request number.
//!
//! INV-DECIDED-ONCE: each request number of a caller (one link of one boot of an entry node) is
//! decided at most once. Verdicts are kept for two check deadlines, after which the sender has given
//! up and no longer retries. A rejection for lateness counts as a decision. If a caller uses more
//! than [`MAX_RING`] numbers in that time, the oldest entry is overwritten and the loss is counted.

use smallvec::SmallVec;
use tollgate_limit::{Nanos, Verdict};

use crate::sabotage::{self, Sabotage};

/// The places of a new ring.
pub const MIN_RING: usize = 256;

/// The most places of a ring, about 8 MiB.
pub const MAX_RING: usize = 65_536;

/// The latest verdicts for one caller. Number n lies at n modulo the ring's size, a power of two;
/// the ring doubles when an entry younger than `keep` would be overwritten. It allocates when it
/// grows, and for checks with more than one limit until each place had one.
#[derive(Debug)]
pub struct DecidedRing {
    keep: Nanos,
    places: Vec<Place>,
    last_used: Nanos,
    overwritten: u64,
}

#[derive(Clone, Debug, Default)]
struct Place {
    /// `None` while it was never used.
    number: Option<u64>,
    at: Nanos,
    /// Of a check that was refused, none.
    verdicts: SmallVec<[Verdict; 1]>,
    degraded: bool,
}

impl DecidedRing {
    /// An empty ring; verdicts are kept for `keep`: two check deadlines.
    #[must_use]
    pub fn new(keep: Nanos) -> Self {
        Self {
            keep,
            places: vec![Place::default(); MIN_RING],
            last_used: Nanos::ZERO,
            overwritten: 0,
        }
    }

    /// What was decided under this number, if it is still known.
    #[must_use]
    pub fn verdicts(&self, number: u64) -> Option<&[Verdict]> {
        if sabotage::is(Sabotage::RepeatDecidedTwice) {
            return None;
        }
        let place = self.places.get(self.index_of(number)?)?;
        let is_decided = place.number == Some(number) && !place.verdicts.is_empty();
        is_decided.then_some(&place.verdicts)
    }

    /// Whether a check is not to be decided, since it comes too late or came too late before. Its caller was told
    /// so then: that it is counted when it comes by another way nobody would hear.
    pub fn is_too_late(&mut self, now: Nanos, number: u64, is_late: bool) -> bool {
        let index = self.index_of(number);
        let place = index.and_then(|index| self.places.get(index));
        match place.filter(|place| place.number == Some(number)) {
            Some(known) => is_late || known.verdicts.is_empty(),
            None => {
                if is_late {
                    self.record(now, number, &[]);
                }
                is_late
            }
        }
    }

    /// What was decided under this number may lack counts: whoever is told it again is told that too.
    pub fn mark_degraded(&mut self, number: u64) {
        let place = self.index_of(number);
        let place = place.and_then(|index| self.places.get_mut(index));
        if let Some(place) = place.filter(|place| place.number == Some(number)) {
            place.degraded = true;
        }
    }

    /// Whether it may.
    #[must_use]
    pub fn is_degraded(&self, number: u64) -> bool {
        let place = self.index_of(number);
        let place = place.and_then(|index| self.places.get(index));
        place.is_some_and(|place| place.number == Some(number) && place.degraded)
    }

    /// Keeps what was decided, at least one verdict. A number that is known must not be decided again.
    pub fn record(&mut self, now: Nanos, number: u64, verdicts: &[Verdict]) {
        debug_assert!(self.verdicts(number).is_none(), "INV-DECIDED-ONCE");
        self.last_used = self.last_used.max(now);
        while self.is_young(now, number) {
            if self.places.len() >= MAX_RING {
                self.overwritten = self.overwritten.saturating_add(1);
                break;
            }
            self.grow();
        }
        let index = self.index_of(number);
        if let Some(place) = index.and_then(|index| self.places.get_mut(index)) {
            place.number = Some(number);
            place.at = now;
            place.degraded = false;
            place.verdicts.clear();
            place.verdicts.extend_from_slice(verdicts);
        }
    }

    /// Whether nothing was recorded for `keep`.
    #[must_use]
    pub fn is_idle(&self, now: Nanos) -> bool {
        now.saturating_sub(self.last_used) > self.keep
    }

    /// How many verdicts were lost before their time, since the ring was at its largest.
    #[must_use]
    pub const fn overwritten(&self) -> u64 {
        self.overwritten
    }

    /// How many places it has.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.places.len()
    }

    /// Whether the place of a number holds another that must still be kept.
    fn is_young(&self, now: Nanos, number: u64) -> bool {
        let index = self.index_of(number);
        index
            .and_then(|index| self.places.get(index))
            .is_some_and(|place| {
                place.number.is_some_and(|known| known != number)
                    && now.saturating_sub(place.at) <= self.keep
            })
    }

    /// Doubles the ring. Two numbers that had different places keep different ones.
    fn grow(&mut self) {
        let size = self.places.len().saturating_mul(2);
        let old = std::mem::replace(&mut self.places, vec![Place::default(); size]);
        for place in old {
            let index = place.number.and_then(|number| self.index_of(number));
            if let Some(free) = index.and_then(|index| self.places.get_mut(index)) {
                *free = place;
            }
        }
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        let mask = u64::try_from(self.places.len().checked_sub(1)?).ok()?;
        usize::try_from(number & mask).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollgate_limit::{Nanos, Outcome, Verdict};

    use super::{DecidedRing, MAX_RING, MIN_RING};

    const KEEP: Nanos = Nanos::from_millis(100);

    const fn at(millis: u64) -> Nanos {
        Nanos::from_millis(millis)
    }

    const fn verdict(used: u64) -> Verdict {
        Verdict {
            outcome: Outcome::Allow,
            used,
            remaining: 0,
            retry_after: None,
            more_after: Nanos::ZERO,
            reset_after: Nanos::ZERO,
            delay: Nanos::ZERO,
            charged_slice: 0,
        }
    }

    fn number(of: usize) -> u64 {
        u64::try_from(of).unwrap()
    }

    #[test]
    fn a_repeated_number_finds_its_verdicts() {
        let mut ring = DecidedRing::new(KEEP);
        assert_eq!(ring.verdicts(0), None);
        ring.record(at(0), 0, &[verdict(1)]);
        ring.record(at(0), 1, &[verdict(2), verdict(3)]);
        assert_eq!(ring.verdicts(0), Some([verdict(1)].as_slice()));
        assert_eq!(ring.verdicts(1), Some([verdict(2), verdict(3)].as_slice()));
        assert_eq!(
            ring.verdicts(number(MIN_RING)),
            None,
            "same place, other number"
        );
    }

    #[test]
    fn what_came_too_late_once_is_never_decided() {
        let mut ring = DecidedRing::new(KEEP);
        assert!(!ring.is_too_late(at(0), 1, false));
        assert!(ring.is_too_late(at(0), 1, true));
        assert!(ring.is_too_late(at(1), 1, false), "by another way");
        assert_eq!(ring.verdicts(1), None);
        assert!(!ring.is_too_late(at(1), 2, false));
        ring.record(at(1), 2, &[verdict(1)]);
        assert!(!ring.is_too_late(at(1), 2, false));
    }

    #[test]
    fn it_grows_rather_than_forget_the_young() {
        let mut ring = DecidedRing::new(KEEP);
        for decided in 0..5_000 {
            ring.record(at(decided / 100), decided, &[verdict(decided)]);
        }
        for decided in 0..5_000 {
            assert_eq!(ring.verdicts(decided), Some([verdict(decided)].as_slice()));
        }
        assert_eq!(ring.capacity(), 8_192);
        assert_eq!(ring.overwritten(), 0);
    }

    #[test]
    fn it_does_not_grow_for_the_old() {
        let mut ring = DecidedRing::new(KEEP);
        for decided in 0..10_000 {
            ring.record(at(decided), decided, &[verdict(decided)]);
        }
        assert_eq!(ring.capacity(), MIN_RING);
    }

    #[test]
    fn at_its_largest_it_loses_and_says_so() {
        let mut ring = DecidedRing::new(KEEP);
        for decided in 0..=number(MAX_RING) {
            ring.record(at(0), decided, &[verdict(decided)]);
        }
        assert_eq!(ring.capacity(), MAX_RING);
        assert_eq!(ring.overwritten(), 1);
        assert_eq!(ring.verdicts(0), None);
        assert!(ring.verdicts(1).is_some());
    }

    proptest! {
        /// INV-DECIDED-ONCE: nothing that is younger than `keep` is ever forgotten or mixed up.
        #[test]
        fn the_young_are_always_known(
            steps in prop::collection::vec((0_u64..12, 0_u64..40), 1..600),
        ) {
            let mut ring = DecidedRing::new(KEEP);
            let (mut now, mut next) = (0, 0);
            let mut all = Vec::new();
            for (millis, jump) in steps {
                now += millis;
                next += 1 + jump;
                ring.record(at(now), next, &[verdict(next)]);
                all.push((now, next));
            }
            for (then, decided) in all {
                if now - then <= 100 {
                    let expected = [verdict(decided)];
                    prop_assert_eq!(ring.verdicts(decided), Some(expected.as_slice()));
                }
            }
        }
    }

    #[cfg(feature = "sabotage")]
    #[test]
    fn it_can_be_made_to_forget() {
        use crate::sabotage::{Sabotage, set};
        let mut ring = DecidedRing::new(KEEP);
        set(Some(Sabotage::RepeatDecidedTwice));
        for used in 0..2 {
            assert_eq!(ring.verdicts(0), None);
            ring.record(at(0), 0, &[verdict(used)]);
        }
        set(None);
        assert_eq!(ring.verdicts(0), Some([verdict(1)].as_slice()));
    }

    #[test]
    fn what_is_said_again_is_as_degraded_as_before() {
        let mut ring = DecidedRing::new(at(100));
        ring.mark_degraded(0);
        assert!(!ring.is_degraded(0), "nothing was decided");
        for decided in 0..2 {
            ring.record(at(0), decided, &[verdict(1)]);
        }
        ring.mark_degraded(1);
        assert_eq!((ring.is_degraded(0), ring.is_degraded(1)), (false, true));
        let size = u64::try_from(MIN_RING).unwrap();
        ring.record(at(1_000), 1 + size, &[verdict(1)]);
        assert!(!ring.is_degraded(1) && !ring.is_degraded(1 + size));
    }
}

//! Provisional charges: what a check has charged here while other nodes decide its other limits.
//!
//! If one of those refuses, the charge goes back a round trip later. Who is refused for it in
//! between is refused what fits (P9), and must not be refused from memory for longer: an entry node
//! remembers such a refusal for [`PROVISIONAL_KEPT`](crate::PROVISIONAL_KEPT) at most.
//!
//! The owner never hears that a charge stays. So a key is taken for provisionally charged for that long after
//! the last such charge, and with it the keys that share its place: the error is that their denials are asked
//! for more often. Invariant: a charge is seen by every refusal that counted it. Knows nothing of counts.
//! Shared by all threads, without locks.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use tollgate_limit::{Ask, KeyHash, Nanos};

use crate::sabotage::{self, Sabotage};

/// How long a charge is provisional: more than a check and its give-back take.
pub const PROVISIONAL_FOR: Nanos = Nanos::from_millis(100);

/// Keys that share a place share what is told of them.
const PLACES: u64 = 4_096;

/// The keys of one owner that have such charges.
#[derive(Debug)]
pub struct ProvisionalCharges {
    places: Box<[Place]>,
}

#[derive(Debug, Default)]
struct Place {
    /// Checks that may charge provisionally and are being decided.
    deciding: AtomicU32,
    /// The last instant at which such a charge may go back, in nanoseconds.
    until: AtomicU64,
}

impl ProvisionalCharges {
    /// There are none.
    #[must_use]
    pub fn new() -> Self {
        Self {
            places: (0..PLACES).map(|_| Place::default()).collect(),
        }
    }

    /// Decides, by `decide`, limits of a check that others decide with this node. It returns whether it has
    /// charged them.
    pub fn charge(&self, now: Nanos, asks: &[Ask], decide: impl FnOnce() -> bool) {
        let places = || asks.iter().filter_map(|ask| self.place(ask.key));
        for place in places() {
            place.deciding.fetch_add(1, Ordering::Relaxed);
        }
        let has_charged = decide();
        for place in places() {
            if has_charged {
                let until = now.saturating_add(PROVISIONAL_FOR);
                place.until.fetch_max(until.as_nanos(), Ordering::Relaxed);
            }
            place.deciding.fetch_sub(1, Ordering::Release);
        }
    }

    /// Whether a key has charges that may go back. To be asked after the key was refused: the counter's
    /// lock was taken then after whoever charged it was noted here.
    #[must_use]
    pub fn are_at(&self, now: Nanos, key: KeyHash) -> bool {
        let is_charged = |place: &Place| {
            // In this order: what is no longer being decided has told until when.
            place.deciding.load(Ordering::Acquire) > 0
                || now.as_nanos() < place.until.load(Ordering::Relaxed)
        };
        !sabotage::is(Sabotage::ProvisionalIsFinal) && self.place(key).is_some_and(is_charged)
    }

    fn place(&self, key: KeyHash) -> Option<&Place> {
        let place = usize::try_from(key.low() % PLACES).ok()?;
        self.places.get(place)
    }
}

impl Default for ProvisionalCharges {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{
        Algorithm, Ask, Cost, KeyHash, Nanos, OldestSlice, Rule, SlidingWindow, Window,
    };

    use super::{PLACES, PROVISIONAL_FOR, ProvisionalCharges};

    const NOW: Nanos = Nanos::from_millis(1_000);

    fn key(low: u64) -> KeyHash {
        KeyHash::from_halves(low, low)
    }

    fn ask(low: u64) -> Ask {
        Ask {
            key: key(low),
            rule: Rule::new(Algorithm::SlidingWindow(SlidingWindow {
                limit: 10,
                window: Window::new(Nanos::from_millis(60_000)).unwrap(),
                slices: 10,
                oldest: OldestSlice::Full,
            })),
            cost: Cost::ONE,
        }
    }

    #[test]
    fn a_charge_is_provisional_for_its_time() {
        let charges = ProvisionalCharges::new();
        charges.charge(NOW, &[ask(1), ask(2)], || true);
        let until = NOW.saturating_add(PROVISIONAL_FOR);
        let last = until.saturating_sub(Nanos::new(1));
        for charged in [1, 2, PLACES + 1] {
            assert!(charges.are_at(NOW, key(charged)));
            assert!(charges.are_at(last, key(charged)));
            assert!(!charges.are_at(until, key(charged)));
        }
        assert!(!charges.are_at(NOW, key(3)));
    }

    #[test]
    fn an_earlier_clock_reading_does_not_shorten_it() {
        let charges = ProvisionalCharges::new();
        charges.charge(NOW, &[ask(1)], || true);
        charges.charge(NOW.saturating_sub(PROVISIONAL_FOR), &[ask(1)], || true);
        assert!(charges.are_at(NOW, key(1)));
    }

    #[test]
    fn whoever_is_refused_while_it_is_charged_knows_of_it() {
        let charges = ProvisionalCharges::new();
        charges.charge(NOW, &[ask(1)], || {
            // On another thread the counter's lock is free by now, and the charge in it.
            assert!(charges.are_at(NOW, key(1)));
            true
        });
    }

    #[test]
    fn a_refused_check_has_none() {
        let charges = ProvisionalCharges::new();
        charges.charge(NOW, &[ask(1)], || false);
        assert!(!charges.are_at(NOW, key(1)));
    }
}

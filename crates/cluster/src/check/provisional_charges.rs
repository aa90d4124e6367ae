//! Tracks keys with *provisional* charges: those of a check that still awaits the verdicts of other owners.
//!
//! Say that this node charges a key, and another owner then refuses the same check. The charge is rolled back a round
//! trip later. Meanwhile it can make this node refuse a check that would have fitted. This node therefore *flags* the
//! key, and nodes that forward checks cache a flagged key's refusal for only
//! [`PROVISIONAL_REFUSAL_TTL`](crate::PROVISIONAL_REFUSAL_TTL).
//!
//! This node never learns that a charge became final, so a key stays flagged for [`PROVISIONAL_CHARGE_TTL`] after its
//! last provisional charge. Keys share hash buckets; a false positive only makes a cached refusal expire sooner.
//!
//! A false refusal is still possible during that round trip, and its retry time includes the provisional charge.
//! Waiting for the other owners would prevent it, but delay every refusal. For a key that always has provisional
//! charges, each node refreshes its cached refusal fifty times a second instead of once.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use tollgate_limit::{CounterRequest, KeyHash, Nanos};

use crate::sabotage::{self, Sabotage};

/// How long a charge counts as provisional: longer than a check and its rollback take.
pub const PROVISIONAL_CHARGE_TTL: Nanos = Nanos::from_millis(100);

const BUCKETS: u64 = 4_096;

/// The keys with provisional charges on one owner. Lock-free and shared by all threads.
#[derive(Debug)]
pub struct ProvisionalCharges {
    buckets: Box<[Bucket]>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// The number of provisional checks being decided right now.
    deciding: AtomicU32,
    /// Until when a charge in this bucket may be rolled back, in nanoseconds.
    until: AtomicU64,
}

impl ProvisionalCharges {
    /// No key is flagged.
    #[must_use]
    pub fn new() -> Self {
        Self {
            buckets: (0..BUCKETS).map(|_| Bucket::default()).collect(),
        }
    }

    /// Runs `decide` with the keys of `requests` flagged. They stay flagged if it returns true: it charged them.
    pub fn flag_while(
        &self,
        now: Nanos,
        requests: &[CounterRequest],
        decide: impl FnOnce() -> bool,
    ) {
        let buckets = || {
            requests
                .iter()
                .filter_map(|request| self.bucket(request.key))
        };
        for bucket in buckets() {
            bucket.deciding.fetch_add(1, Ordering::Relaxed);
        }
        let has_charged = decide();
        for bucket in buckets() {
            if has_charged {
                let until = now.saturating_add(PROVISIONAL_CHARGE_TTL);
                bucket.until.fetch_max(until.as_nanos(), Ordering::Relaxed);
            }
            bucket.deciding.fetch_sub(1, Ordering::Release);
        }
    }

    /// Whether a key is flagged as having provisional charges. Call it after refusing. A charging thread sets the flag
    /// before it takes the counter's lock, so a refusal that counted its charge also sees its flag.
    #[must_use]
    pub fn is_flagged(&self, now: Nanos, key: KeyHash) -> bool {
        let is_charged = |bucket: &Bucket| {
            // Read `deciding` first: `flag_while` writes `until` before it decrements `deciding`.
            bucket.deciding.load(Ordering::Acquire) > 0
                || now.as_nanos() < bucket.until.load(Ordering::Relaxed)
        };
        !sabotage::is(Sabotage::ProvisionalIsFinal) && self.bucket(key).is_some_and(is_charged)
    }

    fn bucket(&self, key: KeyHash) -> Option<&Bucket> {
        let bucket = usize::try_from(key.low() % BUCKETS).ok()?;
        self.buckets.get(bucket)
    }
}

impl Default for ProvisionalCharges {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{KeyHash, Nanos};

    use super::{BUCKETS, PROVISIONAL_CHARGE_TTL, ProvisionalCharges};
    use crate::testing::request;

    const NOW: Nanos = Nanos::from_millis(1_000);

    fn key(number: u64) -> KeyHash {
        request(number, 1).key
    }

    #[test]
    fn a_charge_is_provisional_until_its_ttl_expires() {
        let charges = ProvisionalCharges::new();
        charges.flag_while(NOW, &[request(1, 1), request(2, 1)], || true);
        let until = NOW.saturating_add(PROVISIONAL_CHARGE_TTL);
        let last = until.saturating_sub(Nanos::new(1));
        for charged in [1, 2, BUCKETS + 1] {
            assert!(charges.is_flagged(NOW, key(charged)));
            assert!(charges.is_flagged(last, key(charged)));
            assert!(!charges.is_flagged(until, key(charged)));
        }
        assert!(!charges.is_flagged(NOW, key(3)));
    }

    #[test]
    fn an_earlier_clock_reading_does_not_shorten_the_ttl() {
        let charges = ProvisionalCharges::new();
        charges.flag_while(NOW, &[request(1, 1)], || true);
        let earlier = NOW.saturating_sub(PROVISIONAL_CHARGE_TTL);
        charges.flag_while(earlier, &[request(1, 1)], || true);
        assert!(charges.is_flagged(NOW, key(1)));
    }

    #[test]
    fn a_key_is_flagged_while_it_is_being_charged() {
        let charges = ProvisionalCharges::new();
        charges.flag_while(NOW, &[request(1, 1)], || {
            // At this point another thread could already lock the counter and see the charge.
            assert!(charges.is_flagged(NOW, key(1)));
            true
        });
    }

    #[test]
    fn a_refused_check_leaves_no_flag() {
        let charges = ProvisionalCharges::new();
        charges.flag_while(NOW, &[request(1, 1)], || false);
        assert!(!charges.is_flagged(NOW, key(1)));
    }
}

//! The packed claims of one shard and one lifetime: a sorted list of seven-byte entries.
//!
//! | Bits | Content |
//! | --- | --- |
//! | 50 to 55 | The slot's position in the shard |
//! | 10 to 49 | The top of the key's low half, or zero for the slot's *horizon* |
//! | 0 to 9 | The expiry, in ticks of 4 s after the list's epoch, rounded up |
//!
//! The horizon stands for all forgotten claims of its slot, and has the latest of their expiries. Being an entry, it
//! moves with the slot and expires like the others.
//!
//! Shard, slot and key bits add up to 56 bits of a keyed hash. Among a million used receipts, a new one is therefore
//! mistaken for used with a probability of 1 in 70 billion.

use tollgate_limit::{Algorithm, KeyHash, Nanos};

use crate::store::slot_mask::{SlotMask, position_in_shard};

const TICK_NANOS: u64 = 4_000_000_000;
const TICK_BITS: u32 = 10;
const MAX_TICKS: u64 = (1 << TICK_BITS) - 1;
const KEY_BITS: u32 = 40;
const KEY_MASK: u64 = (1 << KEY_BITS) - 1;
/// Each transfer rounds an expiry up. Two nodes that passed on such a change would raise it without end.
const ROUNDING_TICKS: u64 = 2;
/// One step forgets at least this part of a list.
const FORGET_DIVISOR: usize = 16;
/// Younger claims are kept even beyond the budget, or no receipt would be new enough to use.
const MIN_RETENTION: Nanos = Nanos::from_millis(16_000);

#[derive(Debug)]
pub(in crate::store) struct Fingerprints {
    pub(super) algorithm: Algorithm,
    /// A multiple of the tick, which [`expire`](Self::expire) advances. Call that before adding entries.
    epoch: Nanos,
    /// Sorted by fingerprint, and without spare capacity.
    entries: Vec<Entry>,
}

impl Fingerprints {
    pub(super) const fn new(now: Nanos, algorithm: Algorithm) -> Self {
        Self {
            algorithm,
            epoch: duration(now.as_nanos() / TICK_NANOS),
            entries: Vec::new(),
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(self.entries.as_slice()).saturating_add(size_of::<Self>())
    }

    /// The time until the claim of `key` expires, if there is one.
    pub(super) fn time_left(&self, now: Nanos, key: KeyHash) -> Option<Nanos> {
        self.time_left_of(now, fingerprint_of(key))
    }

    /// The time since the last forgotten claim in the slot of `key`, unless all of those have expired.
    pub(super) fn shortened_retention(&self, now: Nanos, key: KeyHash) -> Option<Nanos> {
        let left = self.time_left_of(now, horizon_of(key))?;
        Some(self.window().saturating_sub(left))
    }

    pub(super) fn insert(&mut self, claimed_at: Nanos, key: KeyHash) {
        self.raise(
            fingerprint_of(key),
            claimed_at.saturating_add(self.window()),
        );
    }

    pub(super) fn remove(&mut self, key: KeyHash) -> bool {
        let found = self.search(fingerprint_of(key));
        found.map(|index| self.entries.remove(index)).is_ok()
    }

    pub(super) fn remove_slots(&mut self, slots: SlotMask) {
        self.entries.retain(|entry| !slots.overlaps(entry.slot()));
        self.entries.shrink_to_fit();
    }

    pub(super) fn expire(&mut self, now: Nanos) {
        let passed = now.saturating_sub(self.epoch).as_nanos() / TICK_NANOS;
        if passed == 0 {
            return;
        }
        self.epoch = self.epoch.saturating_add(duration(passed));
        self.entries.retain_mut(|entry| {
            *entry = Entry::new(entry.fingerprint(), entry.ticks().saturating_sub(passed));
            entry.ticks() > 0
        });
        self.entries.shrink_to_fit();
    }

    /// Folds the oldest claims into the horizons of their slots, and returns their number.
    pub(super) fn forget_oldest(&mut self, now: Nanos) -> u64 {
        let is_claim = |entry: &Entry| entry.fingerprint() & KEY_MASK != 0;
        let claims = self.entries.iter().copied().filter(is_claim);
        let mut expiries: Vec<_> = claims.map(|entry| self.expiry(entry)).collect();
        if expiries.is_empty() {
            return 0;
        }
        let rank = expiries.len() / FORGET_DIVISOR;
        let latest = now.saturating_add(self.window().saturating_sub(MIN_RETENTION));
        let cutoff = latest.min(*expiries.select_nth_unstable(rank).1);
        let is_old = |entry: &Entry| is_claim(entry) && self.expiry(*entry) <= cutoff;
        let (forgotten, kept): (Vec<_>, _) = self.entries.iter().copied().partition(is_old);
        self.entries = kept;
        for entry in &forgotten {
            self.raise(entry.fingerprint() & !KEY_MASK, self.expiry(*entry));
        }
        self.entries.shrink_to_fit();
        u64::try_from(forgotten.len()).unwrap_or(u64::MAX)
    }

    /// The epoch, and the entries in the slot of `key`. Their layout is a stored format.
    pub(super) fn export(&self, key: KeyHash) -> (Nanos, Vec<u64>) {
        let (Ok(first) | Err(first)) = self.search(horizon_of(key));
        let entries = self.entries.iter().skip(first).copied();
        let in_slot = entries.take_while(|entry| entry.slot().contains(key));
        (self.epoch, in_slot.map(Entry::to_word).collect())
    }

    /// Adds exported entries, whose epoch is `age` ago, to the slot of `key`. Returns whether any was new.
    pub(super) fn import(&mut self, now: Nanos, key: KeyHash, age: Nanos, words: &[u64]) -> bool {
        let mut is_new = false;
        for word in words {
            let left = duration(word & MAX_TICKS).saturating_sub(age);
            let fingerprint = horizon_of(key) | ((word >> TICK_BITS) & KEY_MASK);
            is_new |= left > Nanos::ZERO && self.raise(fingerprint, now.saturating_add(left));
        }
        is_new
    }

    /// Makes an entry last until at least `expiry`. Returns whether that is more than a change by rounding.
    fn raise(&mut self, fingerprint: u64, expiry: Nanos) -> bool {
        let after_epoch = expiry.saturating_sub(self.epoch).as_nanos();
        let new = Entry::new(fingerprint, after_epoch.div_ceil(TICK_NANOS));
        match self.search(fingerprint) {
            Ok(index) => self.entries.get_mut(index).is_some_and(|entry| {
                let is_later = new.ticks() > entry.ticks().saturating_add(ROUNDING_TICKS);
                *entry = new.max(*entry);
                is_later
            }),
            Err(index) => {
                self.entries.reserve_exact(1);
                self.entries.insert(index, new);
                true
            }
        }
    }

    fn time_left_of(&self, now: Nanos, fingerprint: u64) -> Option<Nanos> {
        let expiry = self.expiry(*self.entries.get(self.search(fingerprint).ok()?)?);
        (expiry > now).then(|| expiry.saturating_sub(now))
    }

    fn search(&self, fingerprint: u64) -> Result<usize, usize> {
        self.entries
            .binary_search_by_key(&fingerprint, |entry| entry.fingerprint())
    }

    const fn expiry(&self, entry: Entry) -> Nanos {
        self.epoch.saturating_add(duration(entry.ticks()))
    }

    const fn window(&self) -> Nanos {
        self.algorithm.window().span()
    }
}

/// Big-endian, so that entries compare as their numbers do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry([u8; 7]);

impl Entry {
    fn new(fingerprint: u64, ticks: u64) -> Self {
        let [_, bytes @ ..] = (fingerprint << TICK_BITS | ticks.min(MAX_TICKS)).to_be_bytes();
        Self(bytes)
    }

    const fn to_word(self) -> u64 {
        let [a, b, c, d, e, f, g] = self.0;
        u64::from_be_bytes([0, a, b, c, d, e, f, g])
    }

    const fn fingerprint(self) -> u64 {
        self.to_word() >> TICK_BITS
    }

    const fn ticks(self) -> u64 {
        self.to_word() & MAX_TICKS
    }

    fn slot(self) -> SlotMask {
        SlotMask::at(usize::try_from(self.fingerprint() >> KEY_BITS).unwrap_or(0))
    }
}

fn horizon_of(key: KeyHash) -> u64 {
    u64::try_from(position_in_shard(key)).unwrap_or(0) << KEY_BITS
}

fn fingerprint_of(key: KeyHash) -> u64 {
    horizon_of(key) | (key.low() >> (u64::BITS - KEY_BITS)).max(1)
}

const fn duration(ticks: u64) -> Nanos {
    Nanos::new(ticks.saturating_mul(TICK_NANOS))
}

//! The negative cache: a node repeats recent refusals itself, so a flooded key does not overload the node that owns it.
//!
//! Say that owner B refuses a cost of 2 with "retry in 300 ms". Capacity returns only with time, so for those 300 ms
//! node A can refuse any cost of 2 or more without asking B. When the entry expires, A sends one check to B as a
//! *probe*. The key's other checks wait for its result, and the caller wakes them when it ends the probe.
//!
//! A refund frees capacity early, and owners do not announce refunds. So a refusal lasts at most [`MAX_REFUSAL_TTL`].
//!
//! INV-DENIAL-SOUND: absent refunds, the owner would refuse every check that the cache refuses. `CachedRefusal` decides
//! which checks one refusal covers, and for how long. This file stores the refusals and tracks the probes.

mod refusal;

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::{Ask, KeyHash, Nanos, Verdict};

use self::refusal::{CachedRefusal, RoundTrip};
use super::key_map::KeyMap;
use crate::sabotage::{self, Sabotage};

/// The most cached keys. Refusals of further keys are not cached, so their checks go to the owner.
pub const MAX_CACHED_REFUSALS: usize = 65_536;

/// The longest lifetime of an entry, counted from when its request was sent. For the same time after it
/// expires, the key's checks wait for a probe.
pub const MAX_REFUSAL_TTL: Nanos = Nanos::from_millis(1_000);

/// The lifetime of a refusal that may be due to a *provisional* charge, which may yet be rolled back. Such a refusal
/// can be wrong. On a busy key several can follow each other, so each must expire quickly.
pub const PROVISIONAL_REFUSAL_TTL: Nanos = Nanos::from_millis(20);

/// The result of a cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheLookup {
    /// A miss: forward the check.
    Nothing,
    /// A hit: refuse with this verdict, whose times are relative to now.
    Denied(Verdict),
    /// The entry has just expired: forward the check as the probe. Then pass the ticket to `finish_probe` or
    /// `cancel_probe`.
    Probe(ProbeTicket),
    /// A probe is in flight: look up again when it ends, or at this instant.
    Wait(Nanos),
}

/// Identifies the probe of a key.
///
/// The holder ends the probe with [`NegativeCache::finish_probe`] if the check finished, or with
/// [`NegativeCache::cancel_probe`] if the check was cancelled. Otherwise the probe ends at its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct ProbeTicket {
    /// The probed key, whose waiting checks must be woken when the probe ends.
    pub key: KeyHash,
    number: u64,
}

/// The refusals that this node received from owners. Shared by all threads.
#[derive(Debug)]
pub struct NegativeCache {
    entries: KeyMap<Entry>,
    next_probe: AtomicU64,
}

impl NegativeCache {
    /// An empty cache.
    #[must_use]
    pub fn new() -> Self {
        Self {
            entries: KeyMap::new(MAX_CACHED_REFUSALS),
            next_probe: AtomicU64::new(0),
        }
    }

    /// Looks up a check whose deadline is `until`. Costs one atomic read while the cache is empty.
    pub fn lookup_or_probe(&self, now: Nanos, until: Nanos, ask: &Ask) -> CacheLookup {
        if self.entries.is_empty() {
            return CacheLookup::Nothing;
        }
        match self.entries.read(ask.key, |entry| entry.lookup(now, ask)) {
            None => CacheLookup::Nothing,
            Some(EntryLookup::Known(lookup)) => lookup,
            Some(EntryLookup::NeedsProbe) => self.try_start_probe(now, until, ask),
        }
    }

    /// Repeats the lookup under the write lock, so that only one check becomes the probe.
    fn try_start_probe(&self, now: Nanos, until: Nanos, ask: &Ask) -> CacheLookup {
        let (key, number) = (ask.key, self.next_probe.fetch_add(1, Ordering::Relaxed));
        let lookup = self
            .entries
            .update(key, |entry| match entry.lookup(now, ask) {
                EntryLookup::Known(lookup) => lookup,
                EntryLookup::NeedsProbe => {
                    entry.probe = Some(Probe { number, until });
                    entry.remove_when_probe_finishes = true;
                    CacheLookup::Probe(ProbeTicket { key, number })
                }
            });
        lookup.unwrap_or(CacheLookup::Nothing)
    }

    /// Updates the cache from an owner's response, which has one verdict per ask. `is_provisional` means that a charge
    /// that may yet be rolled back may have caused the refusal. Do not pass degraded verdicts.
    pub fn handle_answers(
        &self,
        sent_at: Nanos,
        received_at: Nanos,
        (asks, verdicts): (&[Ask], &[Verdict]),
        is_provisional: bool,
    ) {
        let round_trip = RoundTrip {
            sent_at,
            received_at,
        };
        let max_ttl = match is_provisional {
            true => PROVISIONAL_REFUSAL_TTL,
            false => max_refusal_ttl(),
        };
        for (ask, verdict) in asks.iter().zip(verdicts) {
            // The costs of asks with the same key add up, so the verdict does not apply to either cost alone.
            if asks.iter().filter(|other| other.key == ask.key).count() > 1 {
                continue;
            }
            // An *overdraft* rule charges even beyond its limit, so the owner's verdict is always an admission. Turn it
            // into the refusal that the client sees if the count is over the limit.
            let verdict = ask.rule.enforce_overdraft(ask.cost, *verdict);
            if verdict.is_allowed() {
                self.remove_contradicted(sent_at, ask);
            } else if let Some(refusal) = CachedRefusal::new(round_trip, ask, verdict, max_ttl) {
                self.entries
                    .set(ask.key, Entry::new(refusal), Entry::replacement);
            }
        }
    }

    /// Removes a refusal that a later admission of `ask` contradicts, as happens after a refund.
    fn remove_contradicted(&self, sent_at: Nanos, ask: &Ask) {
        if !self.entries.is_empty() {
            self.entries.remove_if(ask.key, |Entry { refusal, .. }| {
                refusal.covers(ask) && sent_at >= refusal.round_trip.sent_at
            });
        }
    }

    /// Ends a probe whose check got a response or failed. Removes the entry unless a new refusal has replaced it.
    pub fn finish_probe(&self, ticket: ProbeTicket) {
        let is_obsolete =
            |entry: &Entry| entry.is_probed_by(ticket) && entry.remove_when_probe_finishes;
        self.entries.remove_if(ticket.key, is_obsolete);
        // If the entry is still there, clear its probe.
        self.cancel_probe(ticket);
    }

    /// Ends a probe whose check was cancelled. The entry stays, and the key's next check becomes the probe.
    pub fn cancel_probe(&self, ticket: ProbeTicket) {
        self.entries.update(ticket.key, |entry| {
            if entry.is_probed_by(ticket) {
                entry.probe = None;
            }
        });
    }

    /// Whether a probe of the key is in flight.
    #[must_use]
    pub fn is_probed(&self, now: Nanos, key: KeyHash) -> bool {
        let is_probed = self.entries.read(key, |entry| entry.is_probed(now));
        is_probed == Some(true)
    }

    /// Removes a key's entry after a refund or reset.
    pub fn forget(&self, key: KeyHash) {
        if !sabotage::is(Sabotage::DenialsKeptAfterRefund) {
            self.entries.remove_if(key, |_entry| true);
        }
    }

    /// Removes the key's entry if smaller checks may have used up its `remaining` since. Callers that report that
    /// number call this first.
    pub fn forget_inexact(&self, ask: &Ask) {
        let is_inexact = |entry: &Entry| !entry.refusal.has_exact_remaining(&ask.rule);
        if !self.entries.is_empty() {
            self.entries.remove_if(ask.key, is_inexact);
        }
    }

    /// Removes entries that expired long ago. Scans the whole map, one shard at a time.
    pub fn sweep(&self, now: Nanos) {
        self.entries.retain(|entry| !entry.is_removable(now));
    }

    /// The number of cached keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the cache is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl Default for NegativeCache {
    fn default() -> Self {
        Self::new()
    }
}

/// The refusal of one key, and the probe that checks whether it is still true.
#[derive(Clone, Copy, Debug)]
struct Entry {
    refusal: CachedRefusal,
    probe: Option<Probe>,
    /// Set when a probe starts. If the owner refuses again, a new entry without this flag replaces this one.
    remove_when_probe_finishes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    number: u64,
    until: Nanos,
}

enum EntryLookup {
    Known(CacheLookup),
    /// The refusal has expired, and no probe is in flight.
    NeedsProbe,
}

impl Entry {
    const fn new(refusal: CachedRefusal) -> Self {
        Self {
            refusal,
            probe: None,
            remove_when_probe_finishes: false,
        }
    }

    /// The entry to store in place of this one when `new` arrives; `None` if this one stays.
    fn replacement(&self, new: Self) -> Option<Self> {
        // Keep a probe in flight, so that no second one starts.
        let probe = self.probe.filter(|_| self.refusal.rule == new.refusal.rule);
        let is_superseded = self.refusal.is_superseded_by(&new.refusal);
        is_superseded.then_some(Self { probe, ..new })
    }

    fn lookup(&self, now: Nanos, ask: &Ask) -> EntryLookup {
        if !self.refusal.covers(ask) || self.is_removable(now) {
            return EntryLookup::Known(CacheLookup::Nothing);
        }
        if now < self.refusal.expires {
            let verdict = self.refusal.verdict_at(now, ask.cost);
            return EntryLookup::Known(CacheLookup::Denied(verdict));
        }
        match self.probe {
            Some(probe) if now < probe.until => EntryLookup::Known(CacheLookup::Wait(probe.until)),
            Some(_) | None => EntryLookup::NeedsProbe,
        }
    }

    const fn is_probed_by(&self, ticket: ProbeTicket) -> bool {
        matches!(self.probe, Some(probe) if probe.number == ticket.number)
    }

    fn is_probed(&self, now: Nanos) -> bool {
        self.probe.is_some_and(|probe| now < probe.until)
    }

    /// Whether the entry has no probe and expired too long ago to start one.
    fn is_removable(&self, now: Nanos) -> bool {
        !self.is_probed(now) && now >= self.refusal.expires.saturating_add(MAX_REFUSAL_TTL)
    }
}

/// [`MAX_REFUSAL_TTL`], unless the simulator injects a bug to test its checker.
fn max_refusal_ttl() -> Nanos {
    if sabotage::is(Sabotage::DenialsKeptAfterRefund) {
        Nanos::from_millis(5_000)
    } else {
        MAX_REFUSAL_TTL
    }
}

#[cfg(test)]
mod tests;

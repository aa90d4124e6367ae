//! Decides when an entry node repeats a recent refusal itself, so that a flooded key does not overload its owner.
//!
//! Say that owner B refuses a cost of 2 with "retry in 300 ms". Capacity returns only with time, so for those 300 ms
//! node A can refuse any cost of 2 or more without asking B. When the entry expires, A sends one check to B as a
//! *probe*. The key's other checks wait for its result, and the caller wakes them when it ends the probe.
//!
//! A refund frees capacity early, and owners do not announce refunds. So a refusal lasts at most [`MAX_REFUSAL_TTL`].
//!
//! INV-DENIAL-SOUND: absent refunds, the owner would refuse every check that the cache refuses. `CachedRefusal` decides
//! which checks one refusal covers, and for how long.
//!
//! With `fair_by`, the caller passes a key for each tenant. Another tenant's charge can then end a refusal early, as a
//! refund can.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::{
    Algorithm, Cost, CounterRequest, KeyHash, LeakyBucket, Nanos, Outcome, Reason, Rule,
    TokenBucket, Verdict,
};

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
    pub fn lookup_or_probe(
        &self,
        now: Nanos,
        until: Nanos,
        request: &CounterRequest,
    ) -> CacheLookup {
        if self.entries.is_empty() {
            return CacheLookup::Nothing;
        }
        match self
            .entries
            .read(request.key, |entry| entry.lookup(now, request))
        {
            None => CacheLookup::Nothing,
            Some(EntryLookup::Known(lookup)) => lookup,
            Some(EntryLookup::NeedsProbe) => self.try_start_probe(now, until, request),
        }
    }

    /// The unexpired refusal of `request`, if there is one. Starts no probe.
    #[must_use]
    pub fn refusal(&self, now: Nanos, request: &CounterRequest) -> Option<Verdict> {
        self.entries.read(request.key, |Entry { refusal, .. }| {
            let applies = refusal.covers(request) && now < refusal.expires;
            applies.then(|| refusal.verdict_at(now, request.cost))
        })?
    }

    /// Repeats the lookup under the write lock, so that only one check becomes the probe.
    fn try_start_probe(&self, now: Nanos, until: Nanos, request: &CounterRequest) -> CacheLookup {
        let (key, number) = (request.key, self.next_probe.fetch_add(1, Ordering::Relaxed));
        let lookup = self
            .entries
            .update(key, |entry| match entry.lookup(now, request) {
                EntryLookup::Known(lookup) => lookup,
                EntryLookup::NeedsProbe => {
                    entry.probe = Some(Probe { number, until });
                    entry.remove_when_probe_finishes = true;
                    CacheLookup::Probe(ProbeTicket { key, number })
                }
            });
        lookup.unwrap_or(CacheLookup::Nothing)
    }

    /// Updates the cache from an owner's response, which has one verdict per request. `is_provisional` means that a charge
    /// that may yet be rolled back may have caused the refusal. Do not pass degraded verdicts.
    pub fn handle_answers(
        &self,
        sent_at: Nanos,
        received_at: Nanos,
        (requests, verdicts): (&[CounterRequest], &[Verdict]),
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
        for (request, verdict) in requests.iter().zip(verdicts) {
            // The costs of requests with the same key add up, so the verdict does not apply to either cost alone.
            if requests
                .iter()
                .filter(|other| other.key == request.key)
                .count()
                > 1
            {
                continue;
            }
            // An *overdraft* rule charges even beyond its limit, so the owner's verdict is always an admission. Turn it
            // into the refusal that the client sees if the count is over the limit.
            let verdict = request.rule.enforce_overdraft(request.cost, *verdict);
            if verdict.is_allowed() {
                self.remove_contradicted(sent_at, request);
            } else if let Some(refusal) = CachedRefusal::new(round_trip, request, verdict, max_ttl)
            {
                self.entries
                    .set(request.key, Entry::new(refusal), Entry::replacement);
            }
        }
    }

    /// Removes a refusal that a later admission of `request` contradicts, as happens after a refund.
    fn remove_contradicted(&self, sent_at: Nanos, request: &CounterRequest) {
        if !self.entries.is_empty() {
            self.entries
                .remove_if(request.key, |Entry { refusal, .. }| {
                    refusal.covers(request) && sent_at >= refusal.round_trip.sent_at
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
    pub fn forget_inexact(&self, request: &CounterRequest) {
        let is_inexact = |entry: &Entry| !entry.refusal.has_exact_remaining(&request.rule);
        if !self.entries.is_empty() {
            self.entries.remove_if(request.key, is_inexact);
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

    fn lookup(&self, now: Nanos, request: &CounterRequest) -> EntryLookup {
        if !self.refusal.covers(request) || self.is_removable(now) {
            return EntryLookup::Known(CacheLookup::Nothing);
        }
        if now < self.refusal.expires {
            let verdict = self.refusal.verdict_at(now, request.cost);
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

/// When a request to an owner was sent, and when its response arrived.
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    sent_at: Nanos,
    received_at: Nanos,
}

/// A cost that a key's owner has refused, and its verdict.
///
/// Say that the owner of a token bucket that regains 10 units a second refuses a cost of 2 with "retry in 300 ms".
/// 100 ms later, the cached refusal gives a cost of 2 "retry in 200 ms", and a cost of 3 "retry in 300 ms". It says
/// nothing about a cost of 1.
#[derive(Clone, Copy, Debug)]
struct CachedRefusal {
    rule: Rule,
    cost: Cost,
    verdict: Verdict,
    round_trip: RoundTrip,
    expires: Nanos,
}

impl CachedRefusal {
    /// Returns `None` if the refusal cannot be cached or has already expired.
    ///
    /// The lifetime counts from when the request was sent, which is before the owner read its clock.
    fn new(
        round_trip: RoundTrip,
        request: &CounterRequest,
        verdict: Verdict,
        max_ttl: Nanos,
    ) -> Option<Self> {
        if !is_cacheable(&request.rule) {
            return None;
        }
        let ttl = stays_true_for(request, &verdict)?.min(max_ttl);
        let expires = round_trip.sent_at.saturating_add(ttl);
        (expires > round_trip.received_at).then_some(Self {
            rule: request.rule,
            cost: request.cost,
            verdict,
            round_trip,
            expires,
        })
    }

    /// Whether this refusal implies that `request` is refused too.
    fn covers(&self, request: &CounterRequest) -> bool {
        self.cost <= request.cost && self.rule == request.rule
    }

    /// Whether `other` should replace this refusal of the same key.
    ///
    /// While this refusal is unexpired and has the same rule, `other` must cover at least the same costs for at least
    /// as long. If this refusal has expired or the rule has changed, the later request wins.
    fn is_superseded_by(&self, other: &Self) -> bool {
        let still_applies = self.rule == other.rule && other.round_trip.received_at < self.expires;
        if still_applies {
            other.cost <= self.cost && other.expires >= self.expires
        } else {
            other.round_trip.sent_at >= self.round_trip.sent_at
        }
    }

    /// Whether the verdict's `remaining` is still exact under `rule`.
    ///
    /// Say that a cost of 5 was refused with 3 units left. Smaller checks may have taken those 3 since. So the number
    /// is exact only if nothing was left: a cost of 1 was refused, or an overdraft rule charged the refused cost.
    fn has_exact_remaining(&self, rule: &Rule) -> bool {
        self.rule == *rule && (self.cost <= Cost::ONE || self.rule.has_overdraft())
    }

    /// The verdict for a covered `cost`, with times relative to `now`.
    ///
    /// A retry after the stated delay must succeed if nothing else is charged. Delays count down from when the response
    /// was received, so they err on the long side by its travel time.
    fn verdict_at(&self, now: Nanos, cost: Cost) -> Verdict {
        let elapsed = now.saturating_sub(self.round_trip.received_at);
        let mut verdict = self.verdict;
        if cost > self.cost {
            verdict.outcome = self.outcome_for_larger(cost);
            verdict.retry_after = self.retry_after_for_larger(cost);
        }
        verdict.retry_after = verdict.retry_after.map(|wait| wait.saturating_sub(elapsed));
        verdict.reset_after = verdict.reset_after.saturating_sub(elapsed);
        // `more_after` is the wait until `remaining` rises. Once that has passed, the next known rise is when the
        // refused cost fits.
        verdict.more_after = match verdict.more_after.saturating_sub(elapsed) {
            Nanos::ZERO => verdict.retry_after.unwrap_or(verdict.reset_after),
            more_after => more_after,
        };
        verdict
    }

    fn outcome_for_larger(&self, cost: Cost) -> Outcome {
        let capacity = self.rule.capacity();
        let is_banned = self.verdict.outcome == Outcome::Refuse(Reason::Banned);
        // A limit of zero and a ban refuse every cost, so they keep their own reason.
        if cost.units() > capacity && capacity > 0 && !is_banned {
            return Outcome::Refuse(Reason::CostExceedsLimit);
        }
        self.verdict.outcome
    }

    /// An upper bound on the delay that the owner would state for a larger cost; `None` if that cost never fits.
    fn retry_after_for_larger(&self, cost: Cost) -> Option<Nanos> {
        // A rule can reserve part of its capacity for other callers, and `open_capacity` is the rest. If 20 of 100 are
        // reserved, a cost of 90 is within the limit, but no wait makes it fit.
        if cost.units() > self.rule.open_capacity() {
            return None;
        }
        let wait = self.verdict.retry_after?;
        Some(match self.rule.algorithm {
            // The window ends for all costs at once.
            Algorithm::FixedWindow(_) => wait,
            Algorithm::TokenBucket(TokenBucket { limit, window, .. })
            | Algorithm::LeakyBucket(LeakyBucket { limit, window, .. }) => {
                let extra_units = cost.units().saturating_sub(self.cost.units());
                wait.saturating_add(drain_time(extra_units, limit, window.span()))
            }
            // The cost certainly fits once the counter is empty; the cache cannot tell if it fits earlier.
            Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => {
                wait.max(self.verdict.reset_after)
            }
        })
    }
}

/// A concurrency limit frees capacity whenever a permit is released, and an unenforced limit refuses no check.
fn is_cacheable(rule: &Rule) -> bool {
    !matches!(rule.algorithm, Algorithm::Concurrency(_)) && rule.is_enforced()
}

/// How long the refusal may be repeated in the owner's place; `None` if the owner must see the next check.
fn stays_true_for(request: &CounterRequest, verdict: &Verdict) -> Option<Nanos> {
    match request.rule.algorithm {
        // This fixed window counts refused checks too, and the owner would not see those that the
        // cache refuses. That is harmless only once a charge has put the window over its limit, and
        // only until it ends.
        Algorithm::FixedWindow(window) if window.has_overdraft => {
            let is_over_limit = request.cost > Cost::ZERO && verdict.used > window.limit;
            is_over_limit.then_some(verdict.reset_after)
        }
        // A cost that never fits has no retry delay.
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_)
        | Algorithm::Concurrency(_) => Some(verdict.retry_after.unwrap_or(Nanos::MAX)),
    }
}

/// The time in which a bucket drains `units`: `units * window / limit`, rounded up.
fn drain_time(units: u64, limit: u64, window: Nanos) -> Nanos {
    let product = u128::from(window.as_nanos()).saturating_mul(u128::from(units));
    let nanos = product.div_ceil(u128::from(limit.max(1)));
    Nanos::new(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests;

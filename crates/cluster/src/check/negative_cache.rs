//! The negative cache: a node repeats recent refusals itself, so a flooded key does not overload the node that owns it.
//!
//! Say that owner B refuses a cost of 2 with "retry in 300 ms". Capacity returns only with time, so for those 300 ms
//! node A can refuse any cost of 2 or more without asking B. When the entry expires, A sends one check to B as a
//! *probe*. The key's other checks wait for its result, and the caller wakes them when it ends the probe.
//!
//! A refund frees capacity early, and owners do not announce refunds. So an entry lasts at most [`MAX_REFUSAL_TTL`], or
//! [`PROVISIONAL_REFUSAL_TTL`] if a *provisional* charge, one that may yet be rolled back, may have caused it. The lifetime
//! counts from when the request was sent, which is before the owner read its clock.
//!
//! An *overdraft* rule is a fixed window that counts refused checks too. The owner charges every check and reports the
//! count, and A refuses the check if that count is over the limit. This file treats that as a refusal by the owner.
//!
//! INV-DENIAL-SOUND: absent refunds, the owner would refuse every check that the cache refuses. An
//! entry applies only to the same key and rule, and to at least the refused cost. Concurrency limits,
//! whose permits are released all the time, and shadow (unenforced) limits are never cached.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::{
    Algorithm, Ask, Cost, KeyHash, LeakyBucket, Nanos, Outcome, Reason, Rule, TokenBucket, Verdict,
};

use super::key_map::KeyMap;
use crate::sabotage::{self, Sabotage};

/// The most cached keys. Refusals of further keys are not cached, so their checks go to the owner.
pub const MAX_CACHED_REFUSALS: usize = 65_536;

/// The longest lifetime of an entry, counted from when its request was sent. For the same time after it
/// expires, the key's checks wait for a probe.
pub const MAX_REFUSAL_TTL: Nanos = Nanos::from_millis(1_000);

/// The lifetime of a refusal that a provisional charge may have caused. It is short because, on a busy
/// key, a check that fits may have to wait through several such entries in a row.
pub const PROVISIONAL_REFUSAL_TTL: Nanos = Nanos::from_millis(20);

/// The result of a cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheLookup {
    /// A miss: forward the check.
    Nothing,
    /// A hit: refuse with this verdict, whose times are relative to now.
    Denied(Verdict),
    /// The entry has just expired: forward the check as the probe, then return the ticket.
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

/// The smallest refused cost of a key, and the owner's verdict on it.
#[derive(Clone, Copy, Debug)]
struct Entry {
    rule: Rule,
    cost: Cost,
    verdict: Verdict,
    sent_at: Nanos,
    received_at: Nanos,
    expires: Nanos,
    probe: Option<Probe>,
    /// Whether the entry stays when its probe finishes. Every refusal is stored with `true`, and starting a probe sets
    /// `false`. So if it is `true` at the end of the probe, a new refusal has replaced the expired one.
    is_renewed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    number: u64,
    until: Nanos,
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
        let read = |entry: &Entry| entry.state_for(now, ask);
        match self.entries.read(ask.key, read) {
            None | Some(State::Miss) => CacheLookup::Nothing,
            Some(State::Denied(verdict)) => CacheLookup::Denied(verdict),
            Some(State::Wait(until)) => CacheLookup::Wait(until),
            // Check again under the write lock, so that only one check becomes the probe.
            Some(State::Expired) => {
                let number = self.next_probe.fetch_add(1, Ordering::Relaxed);
                let update =
                    |entry: &mut Entry| entry.start_probe(now, Probe { number, until }, ask);
                self.entries
                    .update(ask.key, update)
                    .unwrap_or(CacheLookup::Nothing)
            }
        }
    }

    /// Updates the cache from an owner's response, which has one verdict per ask. `is_provisional`
    /// means that a provisional charge may have caused the refusal. Do not pass degraded verdicts.
    pub fn handle_answers(
        &self,
        sent_at: Nanos,
        received_at: Nanos,
        (asks, verdicts): (&[Ask], &[Verdict]),
        is_provisional: bool,
    ) {
        let max_lifetime = match is_provisional {
            true => PROVISIONAL_REFUSAL_TTL,
            false => default_lifetime(),
        };
        for (at, (ask, verdict)) in asks.iter().zip(verdicts).enumerate() {
            // The costs of asks with the same key add up, so the verdict does not apply to either cost alone.
            let mut others = asks.iter().enumerate();
            if others.any(|(other, one)| other != at && one.key == ask.key) {
                continue;
            }
            // For an overdraft rule, turn a count over the limit into a refusal. Other verdicts stay as they are.
            let verdict = ask.rule.enforce_overdraft(ask.cost, *verdict);
            if verdict.is_allowed() {
                self.handle_allowed(sent_at, ask);
            } else if let Some(entry) =
                Entry::new((sent_at, received_at), ask, verdict, max_lifetime)
            {
                // If the new entry replaces an old one, it also takes over the old one's probe.
                self.entries.set(ask.key, entry, Entry::is_superseded_by);
            }
        }
    }

    /// Removes an entry that a later admission contradicts, as happens after a refund.
    fn handle_allowed(&self, sent_at: Nanos, ask: &Ask) {
        if !self.entries.is_empty() {
            let is_obsolete = |entry: &Entry| entry.applies_to(ask) && sent_at >= entry.sent_at;
            self.entries.remove_if(ask.key, is_obsolete);
        }
    }

    /// Ends a probe whose check got a response or failed. Removes the entry unless a new refusal has renewed it.
    pub fn finish_probe(&self, ticket: ProbeTicket) {
        let is_obsolete = |entry: &Entry| entry.is_probed_by(ticket) && !entry.is_renewed;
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

    /// Removes the key's entry if its `remaining` may be wrong for `ask`. It is for callers that report that number.
    ///
    /// Say a cost of 5 was refused with 3 units left. Smaller checks may have taken those 3 since. The number is exact
    /// only under the same rule and if nothing is left: a cost of 1 was refused, or an overdraft rule charged the
    /// refused cost.
    pub fn forget_inexact(&self, ask: &Ask) {
        let is_inexact = |entry: &Entry| {
            entry.rule != ask.rule || (entry.cost > Cost::ONE && !entry.rule.has_overdraft())
        };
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

/// How an entry applies to one check.
enum State {
    Miss,
    Denied(Verdict),
    Wait(Nanos),
    Expired,
}

impl Entry {
    /// The entry expires at `sent_at + min(wait, max_lifetime)`, where `wait` is how long the refusal stays true.
    /// Returns `None` if the refusal cannot be cached or has already expired.
    fn new(
        (sent_at, received_at): (Nanos, Nanos),
        ask: &Ask,
        verdict: Verdict,
        max_lifetime: Nanos,
    ) -> Option<Self> {
        let frees_only_with_time = !matches!(ask.rule.algorithm, Algorithm::Concurrency(_));
        let wait = if !ask.rule.has_overdraft() {
            // The usual case. A cost that never fits has no retry delay, so only `max_lifetime` ends its entry.
            verdict.retry_after.unwrap_or(Nanos::MAX)
        } else if ask.cost > Cost::ZERO && verdict.used > ask.rule.capacity() {
            // The window is over its limit, and refuses everything until it ends. The entry must end then too, even
            // for a cost that never fits, because the owner has to count that cost in the next window.
            verdict.reset_after
        } else {
            // The check charged nothing, or the window is not over its limit yet. The owner must still count the next
            // checks, and it would not see those that the cache refused.
            return None;
        };
        let expires = sent_at.saturating_add(wait.min(max_lifetime));
        let is_cacheable = frees_only_with_time && ask.rule.is_enforced() && expires > received_at;
        is_cacheable.then_some(Self {
            rule: ask.rule,
            cost: ask.cost,
            verdict,
            sent_at,
            received_at,
            expires,
            probe: None,
            is_renewed: true,
        })
    }

    /// Whether this refusal implies that `ask` is refused too.
    fn applies_to(&self, ask: &Ask) -> bool {
        self.cost <= ask.cost && self.rule == ask.rule
    }

    fn state_for(&self, now: Nanos, ask: &Ask) -> State {
        if !self.applies_to(ask) || self.is_removable(now) {
            return State::Miss;
        }
        if now < self.expires {
            return State::Denied(self.verdict_at(now, ask.cost));
        }
        match self.probe {
            Some(probe) if now < probe.until => State::Wait(probe.until),
            Some(_) | None => State::Expired,
        }
    }

    /// The cached verdict, adjusted for elapsed time and for a larger cost.
    ///
    /// A retry after the stated delay must succeed if nothing else is charged. Delays count down
    /// from when the response was received, so they err on the long side by its travel time. For a
    /// larger cost the delay is an upper bound on the owner's.
    fn verdict_at(&self, now: Nanos, cost: Cost) -> Verdict {
        let elapsed = now.saturating_sub(self.received_at);
        let mut verdict = self.verdict;
        if cost > self.cost {
            let extra = cost.units().saturating_sub(self.cost.units());
            scale_to_cost(&mut verdict, &self.rule, (cost, extra));
        }
        verdict.retry_after = verdict.retry_after.map(|wait| wait.saturating_sub(elapsed));
        verdict.reset_after = verdict.reset_after.saturating_sub(elapsed);
        // `more_after` is the wait until `remaining` rises. Once that has passed, the next known rise
        // is when the refused cost fits.
        verdict.more_after = match verdict.more_after.saturating_sub(elapsed) {
            Nanos::ZERO => verdict.retry_after.unwrap_or(verdict.reset_after),
            more_after => more_after,
        };
        verdict
    }

    fn start_probe(&mut self, now: Nanos, probe: Probe, ask: &Ask) -> CacheLookup {
        match self.state_for(now, ask) {
            State::Miss => CacheLookup::Nothing,
            State::Denied(verdict) => CacheLookup::Denied(verdict),
            State::Wait(until) => CacheLookup::Wait(until),
            State::Expired => {
                self.probe = Some(probe);
                self.is_renewed = false;
                CacheLookup::Probe(ProbeTicket {
                    key: ask.key,
                    number: probe.number,
                })
            }
        }
    }

    const fn is_probed_by(&self, ticket: ProbeTicket) -> bool {
        matches!(self.probe, Some(probe) if probe.number == ticket.number)
    }

    /// Whether `newer` replaces this entry. Also copies a probe in flight into `newer`, so that no second one starts.
    ///
    /// A live entry yields only to one that covers at least the same costs for at least as long. Otherwise the later
    /// request wins.
    fn is_superseded_by(&self, newer: &mut Self) -> bool {
        newer.probe = self.probe.filter(|_| self.rule == newer.rule);
        let is_live = self.rule == newer.rule && newer.received_at < self.expires;
        let is_stronger = newer.cost <= self.cost && newer.expires >= self.expires;
        if is_live {
            is_stronger
        } else {
            newer.sent_at >= self.sent_at
        }
    }

    fn is_probed(&self, now: Nanos) -> bool {
        self.probe.is_some_and(|probe| now < probe.until)
    }

    /// Whether the entry has no probe and expired too long ago to start one.
    fn is_removable(&self, now: Nanos) -> bool {
        !self.is_probed(now) && now >= self.expires.saturating_add(MAX_REFUSAL_TTL)
    }
}

/// Converts a refusal into one of `cost`, which is `extra` units more than the refused cost.
fn scale_to_cost(verdict: &mut Verdict, rule: &Rule, (cost, extra): (Cost, u64)) {
    if cost.units() > rule.capacity() && rule.capacity() > 0 {
        let is_banned = verdict.outcome == Outcome::Refuse(Reason::Banned);
        if !is_banned {
            verdict.outcome = Outcome::Refuse(Reason::CostExceedsLimit);
        }
    }
    // A rule can reserve part of its capacity for other callers, and `open_capacity` is the rest. If 20 of 100 are
    // reserved, a cost of 90 is within the limit, but no wait makes it fit.
    if cost.units() > rule.open_capacity() {
        verdict.retry_after = None;
        return;
    }
    let Some(wait) = verdict.retry_after else {
        return;
    };
    let longer = match rule.algorithm {
        // The window ends for all costs at once.
        Algorithm::FixedWindow(_) => wait,
        Algorithm::TokenBucket(TokenBucket { limit, window, .. })
        | Algorithm::LeakyBucket(LeakyBucket { limit, window, .. }) => {
            add_drain_time(wait, extra, (limit, window.span()))
        }
        // The cost certainly fits once the counter is empty; the cache cannot tell if it fits earlier.
        Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => {
            wait.max(verdict.reset_after)
        }
    };
    verdict.retry_after = Some(longer);
}

/// Adds the time in which a bucket drains `extra` units: `extra * window / limit`, rounded up.
fn add_drain_time(wait: Nanos, extra: u64, (limit, window): (u64, Nanos)) -> Nanos {
    let product = u128::from(window.as_nanos()).saturating_mul(u128::from(extra));
    let limit = u128::from(limit.max(1));
    let nanos = product.div_ceil(limit);
    wait.saturating_add(Nanos::new(u64::try_from(nanos).unwrap_or(u64::MAX)))
}

fn default_lifetime() -> Nanos {
    if sabotage::is(Sabotage::DenialsKeptAfterRefund) {
        Nanos::from_millis(5_000)
    } else {
        MAX_REFUSAL_TTL
    }
}

#[cfg(test)]
mod tests;

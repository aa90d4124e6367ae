//! Decides when an entry node may admit a check on credit, and charge the key's owner afterwards.
//!
//! An account holds the owner's last reading of a key, and the units that this node has admitted and that the reading
//! may not include. Units move through three states: held by a running check, owed, and sent.
//!
//! INV-CREDIT-BOUNDED (P12 in `crates/sim/src/lib.rs`): a node admits on credit only if the usage in its reading has
//! fallen to the capacity, and if its units outside that reading stay within its credit. The newest reading that any
//! node relies on includes all older ones. Every admission is therefore within the capacity or within one credit.
//! `docs/internals/decisions/0019-admit-on-bounded-credit.md` extends this to new keys and to membership changes.

use std::mem;

use tollgate_limit::{Cost, CounterRequest, KeyHash, Nanos, Outcome, Reason, Rule, Share, Verdict};

use super::key_map::KeyMap;
use crate::sabotage::NodeMutant;

/// The most accounts of one node. Checks of further keys are forwarded.
pub const MAX_CREDIT_ACCOUNTS: usize = 100_000;
/// After the members change, all nodes must learn of it and deliver what they owe before a new reading counts.
const MEMBERSHIP_DELAY: Nanos = Nanos::from_millis(2_000);
/// How long an unused account is kept. A key without an account gets credit only if its charges expire sooner, so
/// dropping an account never renews the credit within a window.
const RETENTION: Nanos = Nanos::from_millis(60_000);

/// What determines a node's credit, besides the rule.
#[derive(Clone, Copy, Debug)]
pub struct CreditTerms {
    /// The limit's tolerance.
    pub tolerance: Share,
    /// The number of active members.
    pub members: usize,
    /// When the active members last changed.
    pub members_since: Nanos,
}

impl CreditTerms {
    fn credit(&self, rule: &Rule) -> u64 {
        let members = u64::try_from(self.members).unwrap_or(u64::MAX);
        let total = self.tolerance.floor_of(rule.capacity());
        total.checked_div(members).unwrap_or(0)
    }

    const fn valid_from(&self) -> Nanos {
        self.members_since.saturating_add(MEMBERSHIP_DELAY)
    }

    /// Whether a key without an account may be taken for unused.
    fn may_assume_unused(&self, now: Nanos, rule: &Rule) -> bool {
        let lifetime = rule.algorithm.refill_time().max(rule.window().span());
        lifetime <= RETENTION && now >= self.valid_from().saturating_add(lifetime)
    }
}

/// When the caller must send what an account owes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChargeDue {
    /// At once, because half of the credit is owed.
    Now,
    /// After the batching delay.
    Later,
}

/// The result of a request to a key's owner.
#[derive(Clone, Copy, Debug)]
pub struct OwnerResponse {
    /// The request was sent no earlier than this.
    pub sent_at: Nanos,
    /// When the response arrived.
    pub received_at: Nanos,
    /// `None` unless the owner itself decided, with complete counts.
    pub verdict: Option<Verdict>,
}

/// The accounts of one node. Shared by all threads.
#[derive(Debug)]
pub struct CreditAccounts(KeyMap<Account>);

impl Default for CreditAccounts {
    fn default() -> Self {
        Self(KeyMap::new(MAX_CREDIT_ACCOUNTS))
    }
}

impl CreditAccounts {
    /// Holds credit for a check, and returns its verdict. The caller must then [`commit`](Self::commit) or
    /// [`release`](Self::release) it. `None` means that the check must go to the owner.
    pub fn hold(
        &self,
        now: Nanos,
        request: &CounterRequest,
        terms: &CreditTerms,
    ) -> Option<Verdict> {
        let credit = terms.credit(&request.rule);
        if credit == 0 || request.cost == Cost::ZERO {
            return None;
        }
        let hold = |account: &mut Account| account.hold(now, request, credit, terms.valid_from());
        if let Some(verdict) = self.0.update(request.key, hold) {
            return verdict;
        }
        let reading = terms
            .may_assume_unused(now, &request.rule)
            .then(|| Reading::unused(now));
        let account = Account::new(now, request.rule, reading);
        self.0.set(request.key, account, |_existing, _new| None);
        self.0.update(request.key, hold)?
    }

    /// Frees the credit of a check that another limit has refused.
    pub fn release(&self, key: KeyHash, cost: Cost) {
        self.0
            .update(key, |it| it.unread = it.unread.saturating_sub(cost.units()));
    }

    /// Owes the cost of an admitted check. Returns `None` if a charge is already scheduled.
    pub fn commit(&self, key: KeyHash, cost: Cost) -> Option<ChargeDue> {
        self.0.update(key, |account| {
            account.owed = account.owed.saturating_add(cost.units());
            if account.owed >= account.credit / 2 {
                return Some(ChargeDue::Now);
            }
            (!mem::replace(&mut account.is_scheduled, true)).then_some(ChargeDue::Later)
        })?
    }

    /// Records whether the key is in the caller's queue of delayed charges. Returns whether that is a change.
    pub fn set_scheduled(&self, key: KeyHash, is_scheduled: bool) -> bool {
        self.0
            .update(key, |it| mem::replace(&mut it.is_scheduled, is_scheduled))
            == Some(!is_scheduled)
    }

    /// Whether the key has units to send. Costs one atomic read while there are no accounts.
    #[must_use]
    pub fn owes(&self, key: KeyHash) -> bool {
        !self.0.is_empty() && self.0.read(key, |it| it.owed > 0) == Some(true)
    }

    /// Whether the owner may lack units that this node has admitted for the key.
    #[must_use]
    pub fn has_undelivered(&self, key: KeyHash) -> bool {
        !self.0.is_empty() && self.0.read(key, |it| it.unread > 0) == Some(true)
    }

    /// Takes what the key owes. The caller sends it, and then calls [`handle_charged`](Self::handle_charged).
    pub fn poll_charge(&self, key: KeyHash) -> Option<CounterRequest> {
        let (rule, owed) = self
            .0
            .update(key, |it| (it.rule, mem::take(&mut it.owed)))?;
        let cost = Cost::new(owed).ok().filter(|it| *it > Cost::ZERO)?;
        Some(CounterRequest { key, rule, cost })
    }

    /// The owner has applied `charge`. The verdict of `response` includes it, as does that of any request that is sent
    /// after `visible_after`.
    pub fn handle_charged(
        &self,
        charge: &CounterRequest,
        visible_after: Nanos,
        response: &OwnerResponse,
    ) {
        self.0.update(charge.key, |account| {
            account.unread = account.unread.saturating_sub(charge.cost.units());
            account.used_at = account.used_at.max(response.received_at);
            account.handle_response(response);
            account.complete_after = account.complete_after.max(visible_after);
        });
    }

    /// Takes the response to a forwarded check as a reading. Returns whether the key has an account.
    pub fn handle_forwarded(&self, request: &CounterRequest, response: &OwnerResponse) -> bool {
        let update = |account: &mut Account| {
            if account.rule != request.rule {
                account.reading = None;
                if account.unread > 0 {
                    return;
                }
                account.rule = request.rule;
            }
            account.handle_response(response);
        };
        !self.0.is_empty() && self.0.update(request.key, update).is_some()
    }

    /// Takes the counter's state after a refund, settlement or reset as a reading. That state does not say whether the
    /// owner is degraded, so it only replaces a reading that is just as valid.
    pub fn handle_adjusted(&self, request: &CounterRequest, response: &OwnerResponse) -> bool {
        let update = |account: &mut Account| {
            let old = account.reading.filter(|_| account.rule == request.rule);
            account.handle_response(response);
            account.reading = old.zip(account.reading).map(|(old, new)| Reading {
                sent_at: old.sent_at.min(new.sent_at),
                ..new
            });
        };
        !self.0.is_empty() && self.0.update(request.key, update).is_some()
    }

    /// Drops the unused accounts. Scans the whole map, one shard at a time.
    pub fn sweep(&self, now: Nanos) {
        self.0
            .retain(|it| it.unread > 0 || now <= it.used_at.saturating_add(RETENTION));
    }

    /// The number of accounts.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

#[derive(Debug)]
struct Account {
    rule: Rule,
    reading: Option<Reading>,
    /// The response to a request that is sent after this instant includes all units but the `unread` ones.
    complete_after: Nanos,
    credit: u64,
    /// The units that are held, owed or sent.
    unread: u64,
    owed: u64,
    is_scheduled: bool,
    used_at: Nanos,
}

impl Account {
    const fn new(now: Nanos, rule: Rule, reading: Option<Reading>) -> Self {
        Self {
            rule,
            reading,
            complete_after: Nanos::ZERO,
            credit: 0,
            unread: 0,
            owed: 0,
            is_scheduled: false,
            used_at: now,
        }
    }

    fn hold(
        &mut self,
        now: Nanos,
        request: &CounterRequest,
        credit: u64,
        valid_from: Nanos,
    ) -> Option<Verdict> {
        self.used_at = self.used_at.max(now);
        if NodeMutant::CreditWithoutReading.is_active()
            && self.reading.is_none_or(|it| it.sent_at < valid_from)
        {
            self.reading = Some(Reading::unused(valid_from));
        }
        let reading = self
            .reading
            .filter(|it| it.sent_at >= valid_from && now >= it.fits_at)?;
        let unread = self.unread.saturating_add(request.cost.units());
        if self.rule != request.rule || unread > credit {
            return None;
        }
        // The bound does not need this estimate. It leaves the last units of a limit to the owner.
        let used = reading.estimate_used(now).saturating_add(unread);
        let remaining = self.rule.capacity().checked_sub(used)?;
        (self.credit, self.unread) = (credit, unread);
        Some(Verdict {
            outcome: Outcome::Allow,
            used,
            remaining,
            retry_after: Some(Nanos::ZERO),
            more_after: reading.falls_at.saturating_sub(now),
            reset_after: reading.empty_at.saturating_sub(now),
            delay: Nanos::ZERO,
            charged_slice: 0,
        })
    }

    fn handle_response(&mut self, response: &OwnerResponse) {
        let new = Reading::of(response, self.rule.capacity());
        self.reading = match response.sent_at > self.complete_after {
            true => new,
            // Either reading may be the one that includes the last charge.
            false => self.reading.zip(new).map(|(old, new)| old.max(new)),
        };
    }
}

/// A counter's state at its owner.
#[derive(Clone, Copy, Debug)]
struct Reading {
    sent_at: Nanos,
    /// At most the capacity.
    used: u64,
    /// By this instant, any usage beyond the capacity has expired, and any pause has ended.
    fits_at: Nanos,
    /// When `used` first falls, and when it reaches zero.
    falls_at: Nanos,
    empty_at: Nanos,
}

impl Reading {
    const fn unused(now: Nanos) -> Self {
        Self {
            sent_at: now,
            used: 0,
            fits_at: Nanos::ZERO,
            falls_at: now,
            empty_at: now,
        }
    }

    fn of(response: &OwnerResponse, capacity: u64) -> Option<Self> {
        let (verdict, sent_at) = (response.verdict?, response.sent_at);
        let is_paused = verdict.outcome == Outcome::Refuse(Reason::Banned);
        Some(Self {
            sent_at,
            used: verdict.used.min(capacity),
            fits_at: match is_paused || verdict.used > capacity {
                true => response.received_at.saturating_add(verdict.more_after),
                false => Nanos::ZERO,
            },
            falls_at: sent_at.saturating_add(verdict.more_after),
            empty_at: sent_at.saturating_add(verdict.reset_after),
        })
    }

    /// A reading that allows credit only when both do.
    fn max(self, other: Self) -> Self {
        let fuller = if other.used > self.used { other } else { self };
        Self {
            sent_at: self.sent_at.min(other.sent_at),
            fits_at: self.fits_at.max(other.fits_at),
            ..fuller
        }
    }

    /// Assumes that the usage expires evenly once it has begun to fall.
    fn estimate_used(&self, now: Nanos) -> u64 {
        if now < self.falls_at {
            return self.used;
        }
        let left = self.empty_at.saturating_sub(now).as_nanos();
        let whole = self.empty_at.saturating_sub(self.falls_at).as_nanos();
        let scaled = u128::from(self.used.saturating_sub(1)).saturating_mul(left.into());
        u64::try_from(scaled.div_ceil(whole.max(1).into())).unwrap_or(self.used)
    }
}

#[cfg(test)]
mod tests;

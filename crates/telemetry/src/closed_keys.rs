//! Lists the keys that refuse every check: paused keys, and shared buckets in debt. Owners have only hashes.
//!
//! A node lists a key when it pauses it or settles it into debt. It also learns of such keys from sampled refusals, so
//! the list outlives the first node. It then follows each key at its owner, where a reset can open it early.

use std::{collections::BTreeMap, sync::OnceLock, task::Waker};

use parking_lot::Mutex;
use tollgate_limit::{
    CounterRequest, KeyHash, LimitCheck, Nanos, Outcome, Reason, RefusalCause, Rule, Tenant,
    Verdict,
};
use tollgate_wire::peer::{
    health::{ClosedKey, Closure, KeyLabel, Settlement},
    sharing::TenantName,
};

use crate::key_text::label;

/// The most pauses of one node, and the most debts. Further ones are not listed.
const MAX_KEYS: usize = 100;
/// The workers that meet one 429 all extend the pause a little, which is no news.
const MIN_EXTENSION: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub struct ClosedKeys {
    pauses: Mutex<BTreeMap<KeyHash, Pause>>,
    debts: Mutex<BTreeMap<KeyHash, Debt>>,
    follower: OnceLock<Waker>,
}

#[derive(Debug)]
struct Pause {
    name: KeyLabel,
    end: Nanos,
    /// The end that was last logged.
    announced_end: Nanos,
}

#[derive(Debug)]
struct Debt {
    name: Option<KeyLabel>,
    rule: Rule,
    end: Nanos,
    /// The largest settlement's excess over its estimate.
    excess: u64,
    /// Its tenant, until the members have been asked for the name.
    unnamed_tenant: Option<Tenant>,
    tenant_name: Option<String>,
}

impl ClosedKeys {
    /// Registers the task that follows the keys. It is woken when a key is added or the list is dropped.
    pub fn set_follower(&self, waker: Waker) {
        self.follower.get_or_init(|| waker);
    }

    fn wake_follower(&self) {
        if let Some(waker) = self.follower.get() {
            waker.wake_by_ref();
        }
    }

    /// Lists a pause that this node has set. Returns whether it is worth a log line.
    pub fn record_pause(&self, key: KeyHash, name: KeyLabel, end: Nanos) -> bool {
        self.update_pause(
            key,
            || name,
            end,
            |pause| {
                pause.end = end;
                let is_news = end >= pause.announced_end.saturating_add(MIN_EXTENSION);
                if is_news {
                    pause.announced_end = end;
                }
                is_news
            },
        )
        .unwrap_or(true)
    }

    /// Lists a bucket that a settlement of `excess` has left with this `verdict`, if it is in debt.
    pub fn record_settlement(
        &self,
        now: Nanos,
        excess: &CounterRequest,
        tenant: Tenant,
        verdict: &Verdict,
    ) {
        if let Some(wait) = debt_of(verdict) {
            self.update_debt(excess, now.saturating_add(wait), |debt| {
                if excess.cost.units() > debt.excess {
                    debt.excess = excess.cost.units();
                    debt.unnamed_tenant = Some(tenant);
                    debt.tenant_name = None;
                }
            });
        }
    }

    /// Lists the key of a sampled refusal, if a pause or a long debt has caused it.
    pub(crate) fn record_refusal(&self, now: Nanos, refusal: &LimitCheck, key_text: &str) {
        let name = || label(&refusal.limit, key_text);
        let wait = refusal.verdict.retry_after.unwrap_or(Nanos::ZERO);
        let end = now.saturating_add(wait);
        if refusal.refusal_cause() == Some(RefusalCause::Paused) {
            self.update_pause(refusal.key, name, end, |_| ());
        } else if refusal.tenant.is_some() && wait > refusal.rule.window().span() {
            // The wait may be that of a large cost, so the debt is not reported before the bucket has been read.
            self.update_debt(&refusal.request(), now, |debt| {
                debt.name.get_or_insert_with(name);
            });
        }
    }

    pub fn snapshot(&self, now: Nanos) -> Vec<ClosedKey> {
        let closed = |name: &KeyLabel, cause, end: Nanos| ClosedKey {
            name: name.clone(),
            cause,
            remaining_ms: end.saturating_sub(now).ceil_millis(),
        };
        let mut keys = Vec::new();
        for pause in self.pauses.lock().values().filter(|pause| pause.end > now) {
            keys.push(closed(&pause.name, Closure::Pause, pause.end));
        }
        for debt in self.debts.lock().values().filter(|debt| debt.is_long(now)) {
            let settlement = debt.tenant_name.clone().map(|tenant| Settlement {
                excess: debt.excess,
                tenant,
            });
            let name = debt.name.as_ref();
            keys.extend(name.map(|name| closed(name, Closure::Debt(settlement), debt.end)));
        }
        keys
    }

    /// `None` if the list is full.
    fn update_pause<T>(
        &self,
        key: KeyHash,
        name: impl FnOnce() -> KeyLabel,
        end: Nanos,
        update: impl FnOnce(&mut Pause) -> T,
    ) -> Option<T> {
        let new = || Pause {
            name: name(),
            end,
            announced_end: Nanos::ZERO,
        };
        self.entry(&mut self.pauses.lock(), key, new).map(update)
    }

    fn update_debt(&self, bucket: &CounterRequest, end: Nanos, update: impl FnOnce(&mut Debt)) {
        let new = || Debt {
            name: None,
            rule: bucket.rule,
            end,
            excess: 0,
            unnamed_tenant: None,
            tenant_name: None,
        };
        if let Some(debt) = self.entry(&mut self.debts.lock(), bucket.key, new) {
            debt.end = debt.end.max(end);
            update(debt);
        }
    }

    fn entry<'a, T>(
        &self,
        entries: &'a mut BTreeMap<KeyHash, T>,
        key: KeyHash,
        new: impl FnOnce() -> T,
    ) -> Option<&'a mut T> {
        if entries.len() < MAX_KEYS && !entries.contains_key(&key) {
            entries.insert(key, new());
            self.wake_follower();
        }
        entries.get_mut(&key)
    }

    /// The paused keys, with their ends.
    pub fn paused(&self) -> Vec<(KeyHash, Nanos)> {
        let pauses = self.pauses.lock();
        Vec::from_iter(pauses.iter().map(|(key, pause)| (*key, pause.end)))
    }

    /// The buckets in debt, with the ends of their debts.
    pub fn indebted(&self) -> Vec<(KeyHash, Rule, Nanos)> {
        let debts = self.debts.lock();
        Vec::from_iter(debts.iter().map(|(key, debt)| (*key, debt.rule, debt.end)))
    }

    /// Takes the owner's `end` of a pause, unless the pause has been extended since it ended at `listed_end`.
    pub fn correct_pause(&self, key: KeyHash, listed_end: Nanos, end: Nanos) {
        if let Some(pause) = self.pauses.lock().get_mut(&key)
            && pause.end == listed_end
        {
            pause.end = end;
        }
    }

    /// As [`Self::correct_pause`], from the owner's reading of a bucket.
    pub fn correct_debt(&self, key: KeyHash, listed_end: Nanos, now: Nanos, reading: &Verdict) {
        // The verdict of a paused key does not show its debt.
        if reading.outcome != Outcome::Refuse(Reason::Banned)
            && let Some(debt) = self.debts.lock().get_mut(&key)
            && debt.end == listed_end
        {
            debt.end = now.saturating_add(debt_of(reading).unwrap_or(Nanos::ZERO));
        }
    }

    /// Drops the keys that are open again. Returns whether any is left.
    pub fn drop_open(&self, now: Nanos) -> bool {
        let (mut pauses, mut debts) = (self.pauses.lock(), self.debts.lock());
        pauses.retain(|_, pause| pause.end > now);
        debts.retain(|_, debt| debt.end > now);
        !(pauses.is_empty() && debts.is_empty())
    }

    pub fn has_unnamed_tenant(&self, now: Nanos) -> bool {
        let debts = self.debts.lock();
        debts
            .values()
            .any(|debt| debt.is_long(now) && debt.unnamed_tenant.is_some())
    }

    /// A settlement has only its tenant's hash. The node that made the reservation knows the name.
    pub fn name_tenants(&self, names: &[TenantName]) {
        for (key, debt) in &mut *self.debts.lock() {
            if let Some(tenant) = debt.unnamed_tenant.take()
                && let Some(name) = names
                    .iter()
                    .find(|name| name.key == *key && name.tenant.id == tenant.id)
            {
                debt.tenant_name = Some(name.tenant_text.clone());
                debt.name = Some(KeyLabel {
                    policy: name.policy.clone(),
                    limit: name.limit.clone(),
                    key: name.key_text.clone(),
                });
            }
        }
    }
}

impl Drop for ClosedKeys {
    fn drop(&mut self) {
        self.wake_follower();
    }
}

impl Debt {
    fn is_long(&self, now: Nanos) -> bool {
        self.end.saturating_sub(now) > self.rule.window().span()
    }
}

/// The time until a bucket has room for one unit, if it has none now.
fn debt_of(reading: &Verdict) -> Option<Nanos> {
    let is_empty = !reading.is_allowed() && reading.outcome != Outcome::Refuse(Reason::Banned);
    reading.retry_after.filter(|_| is_empty)
}

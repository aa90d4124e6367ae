//! Shares a token bucket among tenants, by the *headroom rule*.
//!
//! The heaviest tenant must leave part of the bucket free. Every other tenant must leave less, in proportion to its
//! recent use for each unit of weight. So the tenant that has used least is the first to fit as the bucket refills.
//!
//! ```text
//! full     = 4 * largest recent cost, but from 1/4 to 2/3 of the capacity
//! headroom = full * use[tenant] / highest use
//! admit if the bucket admits the cost, and more than the headroom is free
//! ```
//!
//! INV-SHARE-ONLY-REFUSES: the rule only sets capacity aside, so the bucket's bound holds whatever the tables contain.
//! They are therefore neither replicated nor saved.
//!
//! *Recent use* is the sum of a tenant's charges, each of which fades to 37% in a quarter of the window, or 15 s if
//! that is longer. A rollback or settlement corrects it with one message that is never resent, because an error fades
//! too. A new owner or a standby learns it again, and a fallback ignores tenants. The headroom and that time both grow
//! with the largest cost, so tenants get less of the burst when checks are large.
//!
//! | Rejected alternative | Reason |
//! | --- | --- |
//! | An equal split once usage passes some level | It gives spare capacity to the tenant that retries fastest. |
//! | A fixed headroom and a fixed decay time | Quiet tenants starve if checks are large. |
//! | A virtual fair queue | It is more exact with unequal costs, but starves small weights. |
//! | Sharing a sliding window | A window frees capacity in lumps, which quiet tenants miss. |

mod tables;

use std::iter;

use smallvec::SmallVec;
use tollgate_limit::{
    Cost, CounterRequest, KeyHash, Mode, Nanos, Outcome, Reason, SharedBucket, Tenant, TenantShare,
    UseCorrection, Verdict,
};

pub(super) use self::tables::{ShareBudget, ShareTables};
use super::{Store, adjust::NO_PERMIT, atomic_check::LockedShards, shard::Shard, shard_of};
use crate::counter;

impl Store {
    /// Decides a token bucket that `tenant` shares with others.
    pub(super) fn decide_share(
        &self,
        shard: &mut Shard,
        now: Nanos,
        request: &CounterRequest,
        tenant: Tenant,
        mode: Mode,
    ) -> Verdict {
        let headroom = shard.shares.headroom(request, tenant, mode);
        let mut verdict = shard.decide(now, &leaving_free(request, headroom), mode, NO_PERMIT);
        restore_terms(&mut verdict, request, headroom);
        if counter::should_charge(verdict.outcome, request.cost, mode) {
            shard
                .shares
                .charge(&self.share_budget, now, request, tenant, verdict.used);
        }
        verdict
    }

    pub(super) fn decide_shares(
        &self,
        locked: &mut LockedShards<'_>,
        now: Nanos,
        requests: &[CounterRequest],
        tenants: &[Option<Tenant>],
        mode: Mode,
    ) -> SmallVec<Verdict, 2> {
        let headroom_of = |(request, tenant): (&CounterRequest, &Option<Tenant>)| {
            let shared = locked.shard_mut(request.key).zip(*tenant);
            shared.map_or(0, |(shard, tenant)| {
                shard.shares.headroom(request, tenant, mode)
            })
        };
        let headrooms: SmallVec<u64, 2> = iter::zip(requests, tenants).map(headroom_of).collect();
        let narrowed: SmallVec<CounterRequest, 2> = iter::zip(requests, &headrooms)
            .map(|(request, headroom)| leaving_free(request, *headroom))
            .collect();
        let mut verdicts = SmallVec::<Verdict, 2>::new();
        self.decide_locked(locked, now, &narrowed, mode, &mut verdicts);

        let is_admitted = iter::zip(requests, &verdicts)
            .all(|(request, verdict)| verdict.is_allowed() || !request.rule.is_enforced());
        for ((request, tenant), (verdict, headroom)) in
            iter::zip(requests, tenants).zip(iter::zip(&mut verdicts, headrooms))
        {
            restore_terms(verdict, request, headroom);
            if is_admitted
                && counter::should_charge(verdict.outcome, request.cost, mode)
                && let Some((shard, tenant)) = locked.shard_mut(request.key).zip(*tenant)
            {
                shard
                    .shares
                    .charge(&self.share_budget, now, request, tenant, verdict.used);
            }
        }
        verdicts
    }

    /// Changes a tenant's recent use. Does nothing if this store has no table for the bucket.
    pub fn correct_use(&self, now: Nanos, correction: &UseCorrection) {
        self.lock(shard_of(correction.key))
            .shares
            .correct(&self.share_budget, now, correction);
    }

    /// The `per_bucket` heaviest tenants of the `buckets` most used buckets that this store decides.
    #[must_use]
    pub fn tenant_shares(&self, now: Nanos, buckets: usize, per_bucket: usize) -> Vec<TenantShare> {
        let keys = self.most_used_buckets(now, buckets);
        keys.flat_map(|key| self.lock(shard_of(key)).shares.heaviest(key, per_bucket))
            .collect()
    }

    /// The `count` most used shared buckets that this store decides.
    #[must_use]
    pub fn shared_buckets(&self, now: Nanos, count: usize) -> Vec<SharedBucket> {
        let read = |key| {
            let mut shard = self.lock(shard_of(key));
            let (rule, units_per_minute) = shard.shares.rule_and_rate(now, key)?;
            let cost = Cost::ONE;
            let verdict = shard.decide(
                now,
                &CounterRequest { key, rule, cost },
                Mode::Peek,
                NO_PERMIT,
            );
            Some(SharedBucket {
                key,
                units_per_minute,
                capacity: rule.capacity(),
                remaining: verdict.remaining,
            })
        };
        self.most_used_buckets(now, count)
            .filter_map(read)
            .collect()
    }

    fn most_used_buckets(&self, now: Nanos, count: usize) -> impl Iterator<Item = KeyHash> {
        let mut ranked = Vec::new();
        for shard in &self.shards {
            let shard = shard.0.lock();
            ranked.extend(
                shard
                    .shares
                    .recent_units(now)
                    .filter(|(key, _)| shard.slots.is_open(*key)),
            );
        }
        ranked.sort_by(|(_, one), (_, other)| other.total_cmp(one));
        ranked.into_iter().take(count).map(|(key, _)| key)
    }

    /// The bytes in the tables of tenants. They are not part of the memory budget.
    #[must_use]
    pub fn share_bytes(&self) -> usize {
        self.share_budget.used()
    }

    /// When the tables of tenants last needed more memory than they may have.
    #[must_use]
    pub fn shares_exhausted_at(&self) -> Option<Nanos> {
        self.share_budget.exhausted_at()
    }
}

/// The request that fits only if its cost fits and more than `headroom` units are free.
const fn leaving_free(request: &CounterRequest, headroom: u64) -> CounterRequest {
    let mut narrowed = *request;
    if headroom > 0 {
        let beyond_cost = headroom
            .saturating_add(1)
            .saturating_sub(request.cost.units());
        narrowed.rule.set_aside = request.rule.set_aside.saturating_add(beyond_cost);
    }
    narrowed
}

/// Makes a verdict on [`leaving_free`] describe `request`. A cost that does not fit the plain bucket keeps the plain reason.
fn restore_terms(verdict: &mut Verdict, request: &CounterRequest, headroom: u64) {
    if headroom == 0 {
        return;
    }
    let free = request.rule.open_capacity().saturating_sub(verdict.used);
    verdict.remaining = verdict.remaining.min(free.saturating_sub(headroom));
    if verdict.outcome == Outcome::Refuse(Reason::SetAside)
        && request.rule.set_aside == 0
        && request.cost.units() > free
    {
        verdict.outcome = Outcome::Refuse(Reason::LimitExceeded);
    }
}

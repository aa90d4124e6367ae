//! Joins the owners' shares and the entry nodes' names and refusals into the body of `GET /v1/cluster/tenants`.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};
use tollgate_limit::{KeyHash, SharedBucket, Tenant, TenantShare};
use tollgate_wire::peer::sharing::{TenantName, TenantSnapshot};
use utoipa::ToSchema;

/// What the members know of tenants.
#[derive(Clone, Debug, Default)]
pub struct TenantSnapshots {
    pub snapshots: Vec<TenantSnapshot>,
    /// The members that have not reported, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// Who uses the buckets of the limits with `fair_by`.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = ClusterTenants)]
pub struct TenantsBody {
    /// The 20 most used buckets of each member, and those with refused tenants, by policy, limit and key.
    pub buckets: Vec<BucketBody>,
    /// The members whose buckets are missing, each with the reason.
    pub missing: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = SharedBucket)]
pub struct BucketBody {
    pub policy: String,
    pub limit: String,
    /// For display: long values are shortened, and credentials masked. Empty for a limit without `key`.
    pub key: String,
    /// The recent use of all tenants. This and the next two are `null` for a bucket that has admitted nothing lately.
    pub units_per_minute: Option<u64>,
    pub capacity: Option<u64>,
    pub remaining: Option<u64>,
    /// The 20 heaviest tenants whose names are known, and then the 20 most refused of the others. The rest of the use
    /// belongs to other tenants.
    pub tenants: Vec<TenantBody>,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = TenantShare)]
pub struct TenantBody {
    /// For display, like `key`. Empty for the checks that name no tenant.
    pub tenant: String,
    pub weight: u32,
    /// Its part of the recently admitted units, after settlements, from 0 to 1.
    pub share: f64,
    /// That part of the bucket's `units_per_minute`.
    pub units_per_minute: Option<u64>,
    /// Its checks that the bucket refused in the last hour.
    #[serde(default)]
    pub refused: u64,
}

impl TenantSnapshots {
    /// Whether a member has lately seen this tenant check the bucket.
    pub(super) fn has_seen(&self, key: KeyHash, tenant: Tenant) -> bool {
        let mut names = self.snapshots.iter().flat_map(|snapshot| &snapshot.names);
        names.any(|name| name.key == key && name.tenant.id == tenant.id)
    }
}

impl TenantsBody {
    /// Lists the buckets whose policy `is_visible`.
    pub(crate) fn new(gathered: TenantSnapshots, is_visible: impl Fn(&str) -> bool) -> Self {
        let mut names = BTreeMap::<_, BTreeMap<_, _>>::new();
        let mut shares = BTreeMap::new();
        for snapshot in &gathered.snapshots {
            for name in snapshot
                .names
                .iter()
                .filter(|name| is_visible(&name.policy))
            {
                names
                    .entry(name.key)
                    .or_default()
                    .insert(name.tenant.id, name);
            }
            let by_bucket = snapshot.shares.chunk_by(|one, other| one.key == other.key);
            shares.extend(by_bucket.filter_map(|shares| Some((shares.first()?.key, shares))));
        }
        let mut refusals = BTreeMap::<_, u64>::new();
        let mut states = BTreeMap::new();
        for snapshot in &gathered.snapshots {
            for (part, count) in &snapshot.refusals {
                let sum = refusals.entry(*part).or_default();
                *sum = sum.saturating_add(*count);
            }
            states.extend(snapshot.buckets.iter().map(|bucket| (bucket.key, bucket)));
        }
        let buckets = names.into_iter().filter_map(|(key, names)| {
            let shares = shares.get(&key).copied().unwrap_or_default();
            BucketBody::new(names, shares, states.get(&key).copied(), &refusals)
        });
        let mut buckets = Vec::from_iter(buckets);
        buckets.sort_by_cached_key(|bucket| {
            [&bucket.policy, &bucket.limit, &bucket.key].map(String::clone)
        });
        Self {
            buckets,
            missing: gathered.missing,
        }
    }
}

impl BucketBody {
    /// `None` if the bucket has neither shares nor refusals.
    fn new(
        mut names: BTreeMap<u64, &TenantName>,
        shares: &[TenantShare],
        state: Option<&SharedBucket>,
        refusals: &BTreeMap<KeyHash, u64>,
    ) -> Option<Self> {
        let any_name = *names.values().next()?;
        let rate = state.map(|state| state.units_per_minute);
        let body = |name: &TenantName, tenant: Tenant, millionths: u32| TenantBody {
            tenant: name.tenant_text.clone(),
            weight: tenant.weight.get(),
            share: f64::from(millionths) / 1e6,
            units_per_minute: rate.and_then(|rate| {
                u64::try_from(u128::from(rate) * u128::from(millionths) / 1_000_000).ok()
            }),
            refused: refusals
                .get(&tenant.part_of(name.key))
                .copied()
                .unwrap_or(0),
        };
        let mut tenants = Vec::from_iter(shares.iter().filter_map(|share| {
            Some(body(
                names.remove(&share.tenant.id)?,
                share.tenant,
                share.millionths,
            ))
        }));
        let others = names.into_values().map(|name| body(name, name.tenant, 0));
        let mut refused = Vec::from_iter(others.filter(|tenant| tenant.refused > 0));
        refused.sort_by_key(|tenant| Reverse(tenant.refused));
        tenants.extend(refused.into_iter().take(TenantSnapshot::TENANTS_PER_BUCKET));
        (!shares.is_empty() || !tenants.is_empty()).then(|| Self {
            policy: any_name.policy.clone(),
            limit: any_name.limit.clone(),
            key: any_name.key_text.clone(),
            units_per_minute: rate,
            capacity: state.map(|state| state.capacity),
            remaining: state.map(|state| state.remaining),
            tenants,
        })
    }
}

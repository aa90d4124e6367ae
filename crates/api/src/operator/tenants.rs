//! Joins the owners' shares and the entry nodes' names into the body of `GET /v1/cluster/tenants`.

use std::collections::BTreeMap;

use serde::Serialize;
use tollgate_wire::peer::sharing::TenantReport;
use utoipa::ToSchema;

/// What the members know of tenants.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct TenantReports {
    pub reports: Vec<TenantReport>,
    /// The members that have not reported, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// Who uses the buckets of the limits with `fair_by`.
#[derive(Serialize, ToSchema)]
#[schema(as = ClusterTenants)]
pub(crate) struct TenantsBody<'a> {
    /// The 20 most used buckets of each member, by policy, limit and key.
    buckets: Vec<BucketBody<'a>>,
    /// The members whose buckets are missing, each with the reason.
    missing: &'a BTreeMap<String, String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = SharedBucket)]
struct BucketBody<'a> {
    policy: &'a str,
    limit: &'a str,
    /// For display: long values are shortened, and credentials masked. Empty for a limit without `key`.
    key: &'a str,
    /// The heaviest tenants whose names are known, at most 20. The rest of the use belongs to other tenants.
    tenants: Vec<TenantBody<'a>>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = TenantShare)]
struct TenantBody<'a> {
    /// For display, like `key`. Empty for the checks that name no tenant.
    tenant: &'a str,
    weight: u32,
    /// Its part of the recently admitted units, after settlements, from 0 to 1.
    share: f64,
}

impl<'a> TenantsBody<'a> {
    /// Lists the buckets whose policy `is_visible`.
    pub(crate) fn new(gathered: &'a TenantReports, is_visible: impl Fn(&str) -> bool) -> Self {
        let names = gathered.reports.iter().flat_map(|report| &report.names);
        let names: BTreeMap<_, _> = names
            .filter(|name| is_visible(&name.policy))
            .map(|name| ((name.key, name.tenant.id), name))
            .collect();
        let by_bucket = gathered
            .reports
            .iter()
            .flat_map(|report| report.shares.chunk_by(|one, other| one.key == other.key));
        let buckets = by_bucket.filter_map(|shares| {
            let key = shares.first()?.key;
            let (_, any_name) = names.range((key, 0)..=(key, u64::MAX)).next()?;
            let tenants = shares.iter().filter_map(|share| {
                Some(TenantBody {
                    tenant: &names.get(&(key, share.tenant.id))?.tenant_text,
                    weight: share.tenant.weight.get(),
                    share: f64::from(share.millionths) / 1e6,
                })
            });
            Some(BucketBody {
                policy: &any_name.policy,
                limit: &any_name.limit,
                key: &any_name.key_text,
                tenants: tenants.collect(),
            })
        });
        let mut buckets: Vec<_> = buckets.collect();
        buckets.sort_by_key(|bucket| (bucket.policy, bucket.limit, bucket.key));
        Self {
            buckets,
            missing: &gathered.missing,
        }
    }
}

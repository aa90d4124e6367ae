//! The tenants that share a bucket: in a check, in a receipt, and in the reply to a query.

use serde::{Deserialize, Serialize};
use tollgate_limit::{KeyHash, SharedBucket, Tenant, TenantShare, Tenants};

use super::{
    MAX_PEER_REQUESTS,
    as_tuple::{self, AsTuple},
};
use crate::codec::{self, CodecError};

/// What one member knows of tenants. Owners know their shares and buckets, and entry nodes their names and refusals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantSnapshot {
    #[serde(with = "as_tuple")]
    pub shares: Vec<TenantShare>,
    pub names: Vec<TenantName>,
    #[serde(with = "as_tuple")]
    pub buckets: Vec<SharedBucket>,
    /// The member's refusals in the last hour, by the tenant's [part](Tenant::part_of) of its bucket.
    #[serde(with = "as_tuple")]
    pub refusals: Vec<(KeyHash, u64)>,
}

/// A tenant and its bucket for display: long values are shortened, and credentials masked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantName {
    #[serde(with = "as_tuple")]
    pub key: KeyHash,
    #[serde(with = "as_tuple")]
    pub tenant: Tenant,
    pub policy: String,
    pub limit: String,
    pub key_text: String,
    pub tenant_text: String,
}

impl TenantSnapshot {
    pub const MAX_BUCKETS: usize = 20;
    pub const TENANTS_PER_BUCKET: usize = 20;
    pub const MAX_NAMES: usize = 512;
}

pub(super) fn put_tenants(body: &mut Vec<u8>, tenants: &Tenants) -> Result<(), CodecError> {
    codec::put_list(body, MAX_PEER_REQUESTS, tenants, |body, tenant| {
        codec::put(body, &tenant.as_ref().map(Tenant::to_tuple))
    })
}

/// Unlike `codec::take_list`, this does not allocate for a typical check.
pub(super) fn take_tenants(body: &mut &[u8]) -> Result<Tenants, CodecError> {
    let count: usize = codec::take(body)?;
    if count > MAX_PEER_REQUESTS {
        return Err(CodecError::Malformed);
    }
    let mut tenants = Tenants::new();
    for _ in 0..count {
        tenants.push(codec::take::<Option<_>>(body)?.map(Tenant::from_tuple));
    }
    Ok(tenants)
}

/// Appends a bucket's key and one of its tenants.
pub(crate) fn put_tenant_of(
    body: &mut Vec<u8>,
    pair: &(KeyHash, Tenant),
) -> Result<(), CodecError> {
    codec::put(body, &pair.to_tuple())
}

pub(crate) fn take_tenant_of(body: &mut &[u8]) -> Result<(KeyHash, Tenant), CodecError> {
    codec::take(body).map(AsTuple::from_tuple)
}

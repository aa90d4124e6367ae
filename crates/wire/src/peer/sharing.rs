//! The messages of peer version 4, for callers that share a key: tenants and pauses.

use std::num::NonZeroU32;

use tollgate_limit::{KeyHash, Nanos, SharedBucket, Tenant, TenantShare, Tenants, UseCorrection};

use super::MAX_ASKS;
use crate::codec::{self, CodecError};

/// The version byte of their frames.
pub const VERSION: u8 = 4;
/// The request number of a [`SharingRequest`].
const VARIANT: u8 = 22;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharingRequest {
    /// The tenant of each request of the check that follows in the same body.
    Tenants(Tenants),
    /// Changes a tenant's recent use. It has no response and is not resent, because an error fades by itself.
    CorrectUse(UseCorrection),
    /// Pauses a key, unless it is paused for longer. The response is a `Counter` with the verdict of the pause.
    Pause { key: KeyHash, length: Nanos },
}

impl SharingRequest {
    /// Appends the request to a body.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] with more than [`MAX_ASKS`] tenants.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        match self {
            Self::Tenants(tenants) => {
                body.extend([VARIANT, 0]);
                codec::put_list(body, MAX_ASKS, tenants, |body, tenant| {
                    codec::put(body, &tenant.map(|tenant| (tenant.id, tenant.weight)))
                })
            }
            Self::CorrectUse(UseCorrection { key, tenant, units }) => {
                body.extend([VARIANT, 1]);
                put_tenant_of(body, &(*key, *tenant))?;
                codec::put(body, units)
            }
            Self::Pause { key, length } => {
                body.extend([VARIANT, 2]);
                codec::put(body, &(key.high(), key.low(), length.as_nanos()))
            }
        }
    }

    /// Takes a request off a body. Returns `None`, and takes nothing, for any other request.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn take(body: &mut &[u8]) -> Result<Option<Self>, CodecError> {
        let [VARIANT, kind @ 0..=2, rest @ ..] = *body else {
            return Ok(None);
        };
        *body = rest;
        let request = match kind {
            0 => return Ok(Some(Self::Tenants(take_tenants(body)?))),
            1 => {
                let (key, tenant) = take_tenant_of(body)?;
                Self::CorrectUse(UseCorrection {
                    key,
                    tenant,
                    units: codec::take(body)?,
                })
            }
            _ => {
                let (high, low, nanos) = codec::take(body)?;
                Self::Pause {
                    key: KeyHash::from_halves(high, low),
                    length: Nanos::new(nanos),
                }
            }
        };
        codec::end(body)?;
        Ok(Some(request))
    }
}

/// What one member knows of tenants. Owners know their shares, and entry nodes their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantReport {
    pub shares: Vec<TenantShare>,
    pub names: Vec<TenantName>,
}

/// A tenant and its bucket for display: long values are shortened, and credentials masked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantName {
    pub key: KeyHash,
    pub tenant: Tenant,
    pub policy: String,
    pub limit: String,
    pub key_text: String,
    pub tenant_text: String,
}

impl TenantReport {
    pub const MAX_BUCKETS: usize = 20;
    pub const TENANTS_PER_BUCKET: usize = 20;
    pub const MAX_NAMES: usize = 512;
    const MAX_SHARES: usize = Self::MAX_BUCKETS * Self::TENANTS_PER_BUCKET;

    pub(super) fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::put_list(body, Self::MAX_SHARES, &self.shares, |body, share| {
            put_tenant_of(body, &(share.key, share.tenant))?;
            codec::put(body, &share.millionths)
        })?;
        codec::put_list(body, Self::MAX_NAMES, &self.names, |body, name| {
            put_tenant_of(body, &(name.key, name.tenant))?;
            codec::put(
                body,
                &[&name.policy, &name.limit, &name.key_text, &name.tenant_text],
            )
        })
    }

    pub(super) fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        let shares = codec::take_list(body, Self::MAX_SHARES, |body| {
            let (key, tenant) = take_tenant_of(body)?;
            Ok(TenantShare {
                key,
                tenant,
                millionths: codec::take(body)?,
            })
        })?;
        let names = codec::take_list(body, Self::MAX_NAMES, |body| {
            let (key, tenant) = take_tenant_of(body)?;
            let [policy, limit, key_text, tenant_text] =
                codec::take::<[&str; 4]>(body)?.map(str::to_owned);
            Ok(TenantName {
                key,
                tenant,
                policy,
                limit,
                key_text,
                tenant_text,
            })
        })?;
        Ok(Self { shares, names })
    }
}

/// What release 0.6.0 adds to a [`TenantReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketReport {
    pub buckets: Vec<SharedBucket>,
    /// The member's refusals in the last hour, by the tenant's [part](Tenant::part_of) of its bucket.
    pub refusals: Vec<(KeyHash, u64)>,
}

impl BucketReport {
    pub(super) fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::put_list(
            body,
            TenantReport::MAX_BUCKETS,
            &self.buckets,
            |body, bucket| {
                codec::put(body, &(bucket.key.high(), bucket.key.low()))?;
                codec::put(
                    body,
                    &(bucket.units_per_minute, bucket.capacity, bucket.remaining),
                )
            },
        )?;
        codec::put_list(
            body,
            TenantReport::MAX_NAMES,
            &self.refusals,
            |body, (key, count)| codec::put(body, &(key.high(), key.low(), count)),
        )
    }

    pub(super) fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        let buckets = codec::take_list(body, TenantReport::MAX_BUCKETS, |body| {
            let (high, low, units_per_minute, capacity, remaining) = codec::take(body)?;
            Ok(SharedBucket {
                key: KeyHash::from_halves(high, low),
                units_per_minute,
                capacity,
                remaining,
            })
        })?;
        let refusals = codec::take_list(body, TenantReport::MAX_NAMES, |body| {
            let (high, low, count) = codec::take(body)?;
            Ok((KeyHash::from_halves(high, low), count))
        })?;
        Ok(Self { buckets, refusals })
    }
}

/// Unlike `codec::take_list`, this does not allocate for a typical check.
fn take_tenants(body: &mut &[u8]) -> Result<Tenants, CodecError> {
    let count: usize = codec::take(body)?;
    if count > MAX_ASKS {
        return Err(CodecError::Malformed);
    }
    let mut tenants = Tenants::new();
    for _ in 0..count {
        let raw: Option<(u64, NonZeroU32)> = codec::take(body)?;
        tenants.push(raw.map(|(id, weight)| Tenant { id, weight }));
    }
    Ok(tenants)
}

/// Appends a bucket's key and one of its tenants.
pub(crate) fn put_tenant_of(
    body: &mut Vec<u8>,
    (key, tenant): &(KeyHash, Tenant),
) -> Result<(), CodecError> {
    codec::put(body, &(key.high(), key.low(), tenant.id, tenant.weight))
}

pub(crate) fn take_tenant_of(body: &mut &[u8]) -> Result<(KeyHash, Tenant), CodecError> {
    let (high, low, id, weight) = codec::take(body)?;
    Ok((KeyHash::from_halves(high, low), Tenant { id, weight }))
}

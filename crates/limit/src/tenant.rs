//! The tenant of a check, for a limit with `fair_by`.

use std::num::NonZeroU32;

use smallvec::SmallVec;

use crate::key::KeyHash;

/// One of the callers that share a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tenant {
    /// A keyed hash of the values of the `fair_by` attributes.
    pub id: u64,
    pub weight: NonZeroU32,
}

impl Tenant {
    /// Identifies this tenant's part of the bucket `key`, for refusals, waiting checks and usage. It names no counter.
    #[must_use]
    pub const fn part_of(self, key: KeyHash) -> KeyHash {
        KeyHash::from_halves(key.high() ^ self.id, key.low() ^ self.id)
    }
}

/// The tenant of each limit of a check, or empty if none has one.
pub type Tenants = SmallVec<Option<Tenant>, 2>;

/// A change of a tenant's recent use, which accompanies a rollback, refund or settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UseCorrection {
    pub key: KeyHash,
    pub tenant: Tenant,
    /// Negative for a refund.
    pub units: i64,
}

/// A tenant's part of the recent use of one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TenantShare {
    pub key: KeyHash,
    pub tenant: Tenant,
    pub millionths: u32,
}

/// A shared bucket, as its owner sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedBucket {
    pub key: KeyHash,
    /// The recent use of all its tenants.
    pub units_per_minute: u64,
    pub capacity: u64,
    pub remaining: u64,
}

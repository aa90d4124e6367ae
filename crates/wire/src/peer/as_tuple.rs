//! Encodes the types of the crate `limit`, which has no serde, for fields with `#[serde(with = "as_tuple")]`.

use std::num::NonZeroU32;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use tollgate_limit::{KeyHash, SharedBucket, Tenant, TenantShare};

pub(super) fn serialize<T: AsTuple, S: Serializer>(value: &T, out: S) -> Result<S::Ok, S::Error> {
    value.to_tuple().serialize(out)
}

pub(super) fn deserialize<'de, T: AsTuple, D: Deserializer<'de>>(input: D) -> Result<T, D::Error> {
    Deserialize::deserialize(input).map(T::from_tuple)
}

pub(super) trait AsTuple {
    type Tuple: Serialize + DeserializeOwned;

    fn to_tuple(&self) -> Self::Tuple;
    fn from_tuple(tuple: Self::Tuple) -> Self;
}

impl AsTuple for KeyHash {
    type Tuple = (u64, u64);

    fn to_tuple(&self) -> Self::Tuple {
        (self.high(), self.low())
    }

    fn from_tuple((high, low): Self::Tuple) -> Self {
        Self::from_halves(high, low)
    }
}

impl AsTuple for Tenant {
    type Tuple = (u64, NonZeroU32);

    fn to_tuple(&self) -> Self::Tuple {
        (self.id, self.weight)
    }

    fn from_tuple((id, weight): Self::Tuple) -> Self {
        Self { id, weight }
    }
}

impl AsTuple for TenantShare {
    type Tuple = ((u64, u64), (u64, NonZeroU32), u32);

    fn to_tuple(&self) -> Self::Tuple {
        (self.key.to_tuple(), self.tenant.to_tuple(), self.millionths)
    }

    fn from_tuple((key, tenant, millionths): Self::Tuple) -> Self {
        Self {
            key: KeyHash::from_tuple(key),
            tenant: Tenant::from_tuple(tenant),
            millionths,
        }
    }
}

impl AsTuple for SharedBucket {
    type Tuple = ((u64, u64), u64, u64, u64);

    fn to_tuple(&self) -> Self::Tuple {
        (
            self.key.to_tuple(),
            self.units_per_minute,
            self.capacity,
            self.remaining,
        )
    }

    fn from_tuple((key, units_per_minute, capacity, remaining): Self::Tuple) -> Self {
        Self {
            key: KeyHash::from_tuple(key),
            units_per_minute,
            capacity,
            remaining,
        }
    }
}

impl AsTuple for u64 {
    type Tuple = Self;

    fn to_tuple(&self) -> Self {
        *self
    }

    fn from_tuple(number: Self) -> Self {
        number
    }
}

impl<A: AsTuple, B: AsTuple> AsTuple for (A, B) {
    type Tuple = (A::Tuple, B::Tuple);

    fn to_tuple(&self) -> Self::Tuple {
        (self.0.to_tuple(), self.1.to_tuple())
    }

    fn from_tuple((first, second): Self::Tuple) -> Self {
        (A::from_tuple(first), B::from_tuple(second))
    }
}

impl<T: AsTuple> AsTuple for Vec<T> {
    type Tuple = Vec<T::Tuple>;

    fn to_tuple(&self) -> Self::Tuple {
        self.iter().map(T::to_tuple).collect()
    }

    fn from_tuple(list: Self::Tuple) -> Self {
        list.into_iter().map(T::from_tuple).collect()
    }
}

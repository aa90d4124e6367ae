//! Compiles `fair_by` and `fair_weight`, and finds the tenant of a check. The store applies the rule.

use std::{
    num::NonZeroU32,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use super::KeyBuilder;
use crate::{
    policy::{
        spec::{AlgorithmSpec, Amount, LimitSpec, SpecError, TierNumber},
        tiers::{TierMap, compile_listed},
        validation::validate_key,
    },
    request::Attributes,
    tenant::Tenant,
};

const MAX_WEIGHT: u32 = 1_000_000;

/// How a limit tells its tenants apart.
#[derive(Debug)]
pub struct FairShare {
    names: KeyBuilder,
    weights: Option<TierMap<NonZeroU32>>,
    default_weight: NonZeroU32,
    has_seen_tenant: AtomicBool,
    anonymous_checks: AtomicU64,
}

impl FairShare {
    /// `None` without `fair_by`. `key` builds the limit's keys, and tenants are read in the same way.
    pub(super) fn compile(
        spec: &LimitSpec,
        key: &KeyBuilder,
    ) -> Result<Option<Box<Self>>, SpecError> {
        let Some(names) = &spec.fair_by else {
            return Ok(None);
        };
        let mut share = Self {
            names: key.for_attributes(names),
            weights: None,
            default_weight: NonZeroU32::MIN,
            has_seen_tenant: AtomicBool::new(false),
            anonymous_checks: AtomicU64::new(0),
        };
        match &spec.fair_weight {
            None => {}
            Some(Amount::Tiered(table)) => {
                let listed = compile_listed("fair_weight", table, weight)?;
                share.weights = Some(TierMap::new(
                    &table.attribute,
                    &spec.attribute_rules,
                    listed,
                ));
                share.default_weight = weight("fair_weight.default", table.default)?;
            }
            Some(Amount::Fixed(_) | Amount::FromAttribute(_) | Amount::Unlimited) => {
                let expected = "write { by = \"plan\", values = { pro = 3 }, default = 1 }";
                return Err(SpecError::new(
                    "fair_weight",
                    "is not a table of tiers",
                    expected,
                ));
            }
        }
        Ok(Some(Box::new(share)))
    }

    /// The attributes in `fair_by`.
    #[must_use]
    pub fn names(&self) -> &[String] {
        self.names.names()
    }

    /// The attribute that selects a tenant's weight.
    #[must_use]
    pub fn weight_attribute(&self) -> Option<&str> {
        self.weights.as_ref().map(TierMap::attribute)
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        self.names()
            .iter()
            .map(String::as_str)
            .chain(self.weight_attribute())
    }

    /// The tenant of a check. A missing attribute counts as an empty value, so such checks are one tenant.
    #[must_use]
    pub fn tenant_of(&self, attributes: &Attributes<'_>) -> Tenant {
        let (hash, has_value) = self.names.hash_allowing_missing(attributes);
        if !self.has_seen_tenant.load(Ordering::Relaxed) {
            self.has_seen_tenant.fetch_or(has_value, Ordering::Relaxed);
            self.anonymous_checks.fetch_add(1, Ordering::Relaxed);
        }
        let weight = self
            .weights
            .as_ref()
            .map(|weights| weights.find_lowest(attributes, self.default_weight));
        Tenant {
            id: hash.low(),
            weight: weight.unwrap_or(self.default_weight),
        }
    }

    /// As [`Self::tenant_of`], but not for a check, and without the weight.
    #[must_use]
    pub fn identify(&self, attributes: &Attributes<'_>) -> Tenant {
        Tenant {
            id: self.names.hash_allowing_missing(attributes).0.low(),
            weight: self.default_weight,
        }
    }

    /// The tenant for reports: each attribute that the check has, with credentials masked.
    pub fn display_tenant(
        &self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = (&str, String)> {
        let values = self
            .names
            .masker()
            .masked_values(attributes)
            .zip(self.names.canonical_values(attributes));
        values.filter_map(|(shown, (_, value))| (!value.is_empty()).then_some(shown))
    }

    /// The number of checks since the limit was loaded; `None` once one of them has named a tenant.
    #[must_use]
    pub fn anonymous_checks(&self) -> Option<u64> {
        let is_anonymous = !self.has_seen_tenant.load(Ordering::Relaxed);
        is_anonymous.then(|| self.anonymous_checks.load(Ordering::Relaxed))
    }
}

/// Rejects `fair_by` where it cannot work.
pub(super) fn validate(spec: &LimitSpec) -> Result<(), SpecError> {
    const EXAMPLE: &str = "write fair_by = [\"tenant\"]";
    const REMOVE: &str = "remove one of the two";
    let Some(names) = &spec.fair_by else {
        return match spec.fair_weight {
            Some(_) => Err(SpecError::new("fair_weight", "requires fair_by", EXAMPLE)),
            None if spec.meters_tenants => {
                Err(SpecError::new("meter_tenants", "requires fair_by", EXAMPLE))
            }
            None => Ok(()),
        };
    };
    let reject = |problem, expected| Err(SpecError::new("fair_by", problem, expected));
    validate_key(names).map_err(|error| SpecError::new("fair_by", error.wrong, error.right))?;
    if names.is_empty() {
        reject("is empty", EXAMPLE)
    } else if spec.limit == Amount::Unlimited {
        reject(
            "cannot be combined with unlimited = true, which counts nothing",
            REMOVE,
        )
    } else if !matches!(spec.algorithm, AlgorithmSpec::TokenBucket { .. }) {
        reject(
            "works only with a token bucket",
            "write algorithm = \"token-bucket\"",
        )
    } else if spec.tolerance.is_some() {
        reject(
            "cannot be combined with tolerance, because the owner must see every check",
            REMOVE,
        )
    } else if spec.ban.is_some() {
        reject(
            "cannot be combined with ban, because one tenant would get all of them banned",
            REMOVE,
        )
    } else if names.iter().all(|name| spec.key.contains(name)) {
        reject(
            "is part of key, so no two tenants share a bucket",
            "remove the tenant from key",
        )
    } else {
        Ok(())
    }
}

fn weight(field: &str, number: TierNumber) -> Result<NonZeroU32, SpecError> {
    let weight = match number {
        TierNumber::Units(units) => u32::try_from(units).ok().and_then(NonZeroU32::new),
        TierNumber::Unlimited => None,
    };
    weight
        .filter(|weight| weight.get() <= MAX_WEIGHT)
        .ok_or_else(|| {
            SpecError::new(
                field,
                "is out of range",
                format!("a whole number from 1 to {MAX_WEIGHT}"),
            )
        })
}

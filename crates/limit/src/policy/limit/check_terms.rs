//! Builds the copy of a limit that carries one check's tenant and receipt TTL.
//!
//! As with an override, the copy travels through the pipeline into the decision, from which the response and the
//! receipt are built. A check that has neither makes no copy.

use std::sync::Arc;

use super::{FairShare, Limit};
use crate::{
    key::KeyHash,
    policy::AppliedLimit,
    tenant::Tenant,
    units::{Cost, Nanos},
};

#[derive(Clone, Copy, Debug)]
pub(super) struct CheckTerms {
    tenant: Option<Tenant>,
    cost: Cost,
    receipt_ttl: Option<Nanos>,
}

impl AppliedLimit {
    /// Replaces the limit by a copy with these terms, if there are any.
    #[doc(hidden)]
    pub fn set_terms(&mut self, tenant: Option<Tenant>, receipt_ttl: Option<Nanos>) {
        if tenant.is_some() || receipt_ttl.is_some() {
            let mut copy = self.limit.copy_for_check(self.rule);
            copy.terms = Some(CheckTerms {
                tenant,
                cost: self.cost,
                receipt_ttl,
            });
            self.limit = Arc::new(copy);
        }
    }
}

impl Limit {
    /// Its `fair_by` and `fair_weight` settings.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn fair_share(&self) -> Option<&FairShare> {
        self.shared.fair_share.as_deref()
    }

    /// The tenant of the check that this copy was made for.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn tenant(&self) -> Option<Tenant> {
        self.terms.as_ref()?.tenant
    }

    /// What a refusal of the counter `key` holds for: the check's tenant, or else the whole key.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn refusal_key(&self, key: KeyHash) -> KeyHash {
        self.tenant().map_or(key, |tenant| tenant.part_of(key))
    }

    /// The cost of the check, if it has a tenant.
    pub(crate) fn tenant_cost(&self) -> Option<Cost> {
        let terms = self.terms.as_ref()?;
        terms.tenant.map(|_| terms.cost)
    }

    #[inline]
    pub(crate) fn receipt_ttl(&self) -> Option<Nanos> {
        self.terms.as_ref()?.receipt_ttl
    }
}

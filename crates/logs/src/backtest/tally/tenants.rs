//! Sums what each tenant of a limit with `fair_by` has requested and received.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::Serialize;
use tollgate_limit::{Attributes, KeyHash, Limit};

use crate::backtest::engine::Outcome;

/// The most tenants that are tracked for one limit. A full table moves its lighter half into the sum of the others.
const MAX_TENANTS: usize = 2_048;
/// The most characters of a tenant's name.
const MAX_NAME_CHARS: usize = 160;

#[derive(Debug, Default)]
pub(crate) struct TenantTally {
    tracked: BTreeMap<KeyHash, TenantSum>,
    others: TenantSum,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct TenantSum {
    /// The values of `key` and `fair_by`. `None` stands for several tenants together.
    pub(crate) tenant: Option<String>,
    pub(crate) weight: Option<u32>,
    pub(crate) requested_units: u64,
    /// The units of the requests that the whole policy admitted.
    pub(crate) admitted_units: u64,
}

impl TenantSum {
    pub(crate) const fn add(&mut self, requested: u64, admitted: u64) {
        self.requested_units = self.requested_units.saturating_add(requested);
        self.admitted_units = self.admitted_units.saturating_add(admitted);
    }
}

impl TenantTally {
    pub(super) fn count(
        &mut self,
        limit: &Limit,
        attributes: &Attributes<'_>,
        outcome: &Outcome,
        is_charged: bool,
    ) {
        let Some((share, tenant)) = limit.fair_share().zip(outcome.tenant) else {
            return;
        };
        let id = tenant.part_of(outcome.key);
        if self.tracked.len() >= MAX_TENANTS && !self.tracked.contains_key(&id) {
            self.drop_lighter_half();
        }
        let sum = self.tracked.entry(id).or_insert_with(|| {
            let mut tenant: Vec<_> = share
                .display_tenant(attributes)
                .map(|(_, value)| value)
                .collect();
            if tenant.is_empty() {
                tenant.push("(no tenant)".to_owned());
            }
            let values: Vec<_> = limit
                .display_key(attributes)
                .map(|(_, value)| value)
                .chain(tenant)
                .collect();
            TenantSum {
                tenant: Some(values.join(", ").chars().take(MAX_NAME_CHARS).collect()),
                ..TenantSum::default()
            }
        });
        let units = outcome.cost.units();
        sum.weight = Some(tenant.weight.get());
        sum.add(units, if is_charged { units } else { 0 });
    }

    fn drop_lighter_half(&mut self) {
        let mut ranked = Vec::from_iter(std::mem::take(&mut self.tracked));
        ranked.sort_by_key(|(_, sum)| Reverse(sum.requested_units));
        for (_, sum) in ranked.drain(MAX_TENANTS / 2..) {
            self.others.add(sum.requested_units, sum.admitted_units);
        }
        self.tracked.extend(ranked);
    }

    /// The tenants by their demand, and then the sum of those that were dropped.
    pub(crate) fn ranked(&self) -> Vec<TenantSum> {
        let mut sums: Vec<_> = self.tracked.values().cloned().collect();
        sums.sort_by_cached_key(|sum| (Reverse(sum.requested_units), sum.tenant.clone()));
        sums.extend((self.others.requested_units > 0).then(|| self.others.clone()));
        sums
    }
}

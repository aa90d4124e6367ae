//! Remembers the names of recently sampled tenants, for the snapshot of who uses a shared bucket. Owners have only hashes.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use parking_lot::Mutex;
use tollgate_limit::{Attributes, KeyHash, LimitCheck, Nanos};
use tollgate_wire::peer::sharing::{TenantName, TenantSnapshot};

use crate::key_text::display;

/// With many tenants, names would otherwise be built and dropped faster than anyone reads them.
const MIN_GENERATION: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub struct TenantNames(Mutex<Generations>);

/// When the newer half is full, it replaces the older.
#[derive(Debug, Default)]
struct Generations {
    newer: BTreeMap<KeyHash, TenantName>,
    older: BTreeMap<KeyHash, TenantName>,
    next_rotation: Nanos,
}

impl TenantNames {
    /// Notes the tenants of a sampled check or a reservation.
    pub fn record(&self, now: Nanos, attributes: &Attributes<'_>, selected: &[LimitCheck]) {
        for LimitCheck {
            limit, key, tenant, ..
        } in selected
        {
            let Some((share, tenant)) = limit.fair_share().zip(*tenant) else {
                continue;
            };
            let mut names = self.0.lock();
            if names.newer.len() >= TenantSnapshot::MAX_NAMES / 2 {
                if now < names.next_rotation {
                    return;
                }
                names.next_rotation = now.saturating_add(MIN_GENERATION);
                names.older = mem::take(&mut names.newer);
            }
            names
                .newer
                .entry(tenant.part_of(*key))
                .or_insert_with(|| TenantName {
                    key: *key,
                    tenant,
                    policy: limit.policy().to_owned(),
                    limit: limit.name().to_owned(),
                    key_text: display(limit.display_key(attributes)),
                    tenant_text: display(share.display_tenant(attributes)),
                });
        }
    }

    pub(crate) fn all(&self) -> Vec<TenantName> {
        let names = self.0.lock();
        names
            .newer
            .values()
            .chain(names.older.values())
            .cloned()
            .collect()
    }

    /// The known tenants' parts of their buckets.
    pub(crate) fn parts(&self) -> BTreeSet<KeyHash> {
        let names = self.0.lock();
        names
            .newer
            .keys()
            .chain(names.older.keys())
            .copied()
            .collect()
    }
}

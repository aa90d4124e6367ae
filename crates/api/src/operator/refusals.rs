//! Sums the members' recent refusals for the body of `GET /v1/usage`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tollgate_limit::KeyHash;
use utoipa::ToSchema;

use super::ClusterRefusals;

/// The checks that one counter refused in the last hour, on all members.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = RecentRefusals)]
pub struct RefusalsBody {
    pub count: u64,
    /// The last one, in Unix milliseconds.
    pub last_at_ms: u64,
}

impl RefusalsBody {
    /// `None` if no refusal is known.
    pub(super) fn new(refusals: &ClusterRefusals, key: KeyHash, now_ms: u64) -> Option<Self> {
        let members = refusals.by_key.get(&key)?;
        let idle_ms = members.iter().filter_map(|member| member.idle_ms).min()?;
        Some(Self {
            count: members
                .iter()
                .map(|member| member.count)
                .fold(0, u64::saturating_add),
            last_at_ms: now_ms.saturating_sub(idle_ms),
        })
    }
}

/// How complete the recent refusals are.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = RefusalHistory)]
pub struct RefusalHistoryBody {
    /// How far back the records of all responding members reach; at most an hour.
    pub covered_ms: u64,
    /// The members whose refusals are not included, each with the reason.
    pub missing: BTreeMap<String, String>,
}

impl RefusalHistoryBody {
    /// `None` if no counter was looked up.
    pub(super) fn new(refusals: ClusterRefusals) -> Option<Self> {
        let members = refusals.by_key.values().flatten();
        Some(Self {
            covered_ms: members.map(|member| member.covered_ms).min()?,
            missing: refusals.missing,
        })
    }
}

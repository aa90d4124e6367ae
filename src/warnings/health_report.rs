//! What one member contributes to the cluster's warnings.
//!
//! Members of different releases exchange it as JSON, so a field may be added but not changed.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};
use tollgate_limit::{HashKey, KeyHasher, Nanos, NodeId, Policies, RecentAddresses};
use tollgate_node::{Clock as _, DownMembers, LimitActivity, Node};

use super::group;
use crate::config::Settings;

/// The most skipping limits in a report, and the most policies with addresses.
const MAX_ENTRIES: usize = 500;

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HealthReport {
    /// The kind and the text of each problem that the member finds by itself.
    pub(crate) problems: Vec<(String, String)>,
    /// The fingerprint of all its policies and Envoy rules.
    pub(crate) fingerprint: String,
    /// The fingerprint of each policy.
    pub(crate) policies: BTreeMap<String, String>,
    pub(super) unix_ms: u64,
    /// The members that are down, each with the milliseconds since.
    pub(super) down: Vec<(String, u64)>,
    /// The number of active members if none were down.
    full_size: usize,
    /// The `counters_id` of each limit that has applied to a check.
    pub(super) applied: Vec<u64>,
    /// The limits that have only skipped checks.
    pub(super) skipping: Vec<SkippingLimit>,
    /// The unchecked requests that clients have recently reported.
    pub(super) unchecked: u64,
    /// By policy.
    pub(super) addresses: BTreeMap<String, Addresses>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct SkippingLimit {
    pub(super) counters_id: u64,
    pub(super) policy: String,
    pub(super) name: String,
    pub(super) checks: u64,
    pub(super) attribute: String,
    pub(super) similar: Option<String>,
}

/// The `ip` of a policy's recent checks.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Addresses {
    pub(super) checks: u64,
    /// The most frequent private address.
    pub(super) top: Option<IpAddr>,
    /// The ages of the samples with that address, and of the others.
    pub(super) top_ages_ms: Vec<u64>,
    pub(super) other_ages_ms: Vec<u64>,
    /// A value that is not an address.
    pub(super) invalid: Option<String>,
}

impl HealthReport {
    /// The parts of the report that the node observes: its clock, its callers and lost members.
    pub(crate) fn observe(node: &Node) -> Self {
        let (now, policies, down) = (node.now(), node.policies(), node.down_members());
        let limits = node.limit_activity().into_iter();
        let (applied, mut unused): (Vec<_>, Vec<_>) = limits.partition(|it| it.applied > 0);
        unused.sort_by_key(|it| Reverse(it.skipped));
        let skipping = unused.iter().filter_map(SkippingLimit::of);
        let addresses = policies.iter().filter_map(|(name, policy)| {
            Some((name.to_owned(), policy.recent_addresses(now)?.into()))
        });
        let ages = down.ages(now);
        Self {
            unix_ms: node.clock().unix_millis(now),
            down: ages
                .map(|(id, age)| (id.to_string(), age.ceil_millis()))
                .collect(),
            full_size: down.full_size(),
            applied: applied.iter().map(|it| it.limit.counters_id()).collect(),
            skipping: skipping.take(MAX_ENTRIES).collect(),
            addresses: addresses.take(MAX_ENTRIES).collect(),
            ..Self::default()
        }
    }

    /// The limits that skip every check here, but have applied on a member with the same policy.
    pub(crate) fn applied_on<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u64> {
        let limits = self.skipping.iter().filter(|it| {
            other.applied.contains(&it.counters_id)
                && self.policies.get(&it.policy) == other.policies.get(&it.policy)
        });
        limits.map(|it| it.counters_id)
    }

    pub(crate) fn add_problems(&mut self, kind: &str, texts: impl IntoIterator<Item = String>) {
        debug_assert!(super::KINDS.contains(&kind), "{kind} has no metric");
        let problems = texts.into_iter().map(|text| (kind.to_owned(), text));
        self.problems.extend(problems);
    }

    pub(crate) fn down_members(&self, now: Nanos) -> DownMembers {
        let ages = self.down.iter();
        let ages = ages.filter_map(|(id, ms)| Some((NodeId::new(id)?, Nanos::from_millis(*ms))));
        DownMembers::new(now, ages, self.full_size)
    }
}

impl SkippingLimit {
    fn of(LimitActivity { limit, skipped, .. }: &LimitActivity) -> Option<Self> {
        let cause = limit.skip_cause().filter(|_| *skipped > 0)?;
        Some(Self {
            counters_id: limit.counters_id(),
            policy: limit.policy().to_owned(),
            name: limit.name().to_owned(),
            checks: *skipped,
            attribute: cause.attribute,
            similar: cause.similar,
        })
    }
}

impl From<RecentAddresses> for Addresses {
    fn from(recent: RecentAddresses) -> Self {
        let samples = recent.samples.iter();
        let mut ages = group(samples.map(|(age, address)| (*address, age.ceil_millis())));
        // With many members, only the newest few samples of each count.
        let newest = recent.samples.iter().rev().take(NEWEST_SAMPLES);
        let candidates = group(newest.filter_map(|(age, address)| Some(((*address)?, age))));
        let top = candidates.into_iter().max_by_key(|(_, it)| it.len());
        let top = top.map(|(address, _)| address);
        Self {
            checks: recent.checks,
            top,
            top_ages_ms: top.and_then(|_| ages.remove(&top)).unwrap_or_default(),
            other_ages_ms: ages.into_values().flatten().collect(),
            invalid: recent.invalid,
        }
    }
}

/// The number of samples from which [`Addresses::top`] is chosen.
const NEWEST_SAMPLES: usize = 16;

/// The fingerprint of each policy's limits and response settings.
pub(crate) fn policy_fingerprints(
    policies: &Policies,
    settings: &Settings,
) -> BTreeMap<String, String> {
    let fingerprints = policies.iter().map(|(name, policy)| {
        let mut hasher = KeyHasher::new(&HashKey::new(*b"one named policy"));
        for limit in policy.limits() {
            hasher.part(&limit.fingerprint().to_le_bytes());
        }
        hasher.part(format!("{:?}", settings.of(name)).as_bytes());
        (name.to_owned(), format!("{:016x}", hasher.finish().high()))
    });
    fingerprints.collect()
}

//! What one member contributes to the cluster's warnings.
//!
//! Members of different releases exchange it as JSON, so a field may be added but not changed.

mod finding;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};

pub use self::finding::{Finding, MEMBERS, WarningKind};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct HealthSnapshot {
    /// The kind and the text of each problem that the member finds by itself.
    pub problems: Vec<(String, String)>,
    /// The same for the advice `degraded`.
    pub advice: Vec<(String, String)>,
    /// Advice of any other kind, known to the reader or not. It does not fail `status --strict`.
    pub open_advice: Vec<(String, String)>,
    /// The policies of each rejected file, by the text of its problem.
    pub file_policies: BTreeMap<String, BTreeSet<String>>,
    /// The release that has computed the fingerprints; empty before 0.12.0.
    pub release: String,
    /// The fingerprint of all its policies and Envoy rules.
    pub fingerprint: String,
    /// The fingerprint of each policy.
    pub policies: BTreeMap<String, String>,
    pub unix_ms: u64,
    /// The members that are down, each with the milliseconds since.
    pub down: Vec<(String, u64)>,
    /// The last peer address of those.
    pub down_addresses: BTreeMap<String, SocketAddr>,
    /// The number of active members if none were down.
    pub full_size: usize,
    /// The `counters_id` of each limit that has applied to a check.
    pub applied: Vec<u64>,
    /// The limits that have only skipped checks.
    pub skipping: Vec<SkippingLimit>,
    /// The `counters_id` of each limit that has matched a check, but applied to none.
    pub only_matched: Vec<u64>,
    /// The limits that have matched none of their policy's checks.
    pub unmatched: Vec<UnmatchedLimit>,
    /// The policy and the warning of each limit whose tier a check has missed by case.
    pub miscased_tiers: Vec<(String, String)>,
    /// The policy and the advice of each metered limit that has no tier for a check's value.
    pub unlisted_tiers: Vec<(String, String)>,
    /// The unchecked requests that clients have recently reported.
    pub unchecked: u64,
    pub caller_findings: Vec<CallerFinding>,
    /// The checks of each limit with `fair_by`, by `counters_id`; `None` once a check has named a tenant.
    pub anonymous_checks: Vec<(u64, Option<u64>)>,
    /// By policy.
    pub addresses: BTreeMap<String, Addresses>,
    pub closed_keys: Vec<ClosedKey>,
    pub missed_duties: Vec<MissedDuty>,
    /// The id of each duty that a caller has fulfilled.
    pub met_duties: Vec<u64>,
    pub bans: Vec<ListedBan>,
    /// The bans that the member has started or met in shadow mode.
    pub shadow_bans: Vec<ListedBan>,
}

/// A problem that a member has seen with one of its callers.
#[derive(Debug, Deserialize, Serialize)]
pub struct CallerFinding {
    /// The name of a [`WarningKind`].
    pub kind: String,
    /// `None` for the program in which the member is embedded.
    pub caller: Option<IpAddr>,
    /// For `proxies_not_listed`, the policy's name.
    pub cause: String,
}

/// The most bans in a member's list, and in the cluster's.
pub const MAX_LISTED_BANS: usize = 200;

/// A ban that a member has started or met. It may have been lifted since.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListedBan {
    /// The high and the low half of the key.
    pub hash: (u64, u64),
    pub name: KeyLabel,
    /// Empty if they are too long to list.
    pub attributes: Vec<(String, String)>,
    pub remaining_ms: u64,
    /// The time since the member last saw the key.
    pub idle_ms: u64,
}

/// Something that a limit needs its callers to do, and that no caller of this member does.
#[derive(Debug, Deserialize, Serialize)]
pub struct MissedDuty {
    /// Identifies the limit and the duty.
    pub id: u64,
    pub checks: u64,
    pub policy: String,
    /// The kind and the text of its warning.
    pub warning: (String, String),
}

/// A key that refuses all checks for now.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ClosedKey {
    pub name: KeyLabel,
    pub cause: Closure,
    pub remaining_ms: u64,
}

/// A key for display: long values are shortened, and credentials masked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct KeyLabel {
    pub policy: String,
    pub limit: String,
    pub key: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Closure {
    Pause,
    /// A shared bucket is in debt for longer than its window.
    Debt(Option<Settlement>),
}

/// The largest settlement that a member has added to a debt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Settlement {
    /// By how much it exceeded its estimate.
    pub excess: u64,
    pub tenant: String,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct SkippingLimit {
    pub counters_id: u64,
    pub policy: String,
    pub name: String,
    pub checks: u64,
    pub attribute: String,
    pub similar: Option<String>,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct UnmatchedLimit {
    pub counters_id: u64,
    pub policy: String,
    pub name: String,
    pub checks: u64,
    /// The attributes of `match` that none of the checks had.
    pub never_sent: Vec<String>,
}

/// The `ip` of a policy's recent checks.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Addresses {
    pub checks: u64,
    /// The most frequent private address.
    pub top: Option<IpAddr>,
    /// The ages of the samples with that address, and of the others.
    pub top_ages_ms: Vec<u64>,
    pub other_ages_ms: Vec<u64>,
    /// A value that is not an address.
    pub invalid: Option<String>,
    /// The policy's `client_ip_header`.
    pub header: Option<String>,
    /// The addresses that claim to forward most checks for many others.
    pub balancers: Vec<IpAddr>,
}

impl HealthSnapshot {
    /// Adds each finding to the list in which 0.11.0 expects its kind.
    pub fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for Finding { kind, text } in findings {
            let list = if kind == WarningKind::Degraded {
                &mut self.advice
            } else if WarningKind::is_advice(kind.name()) && kind != WarningKind::QuotaMemory {
                &mut self.open_advice
            } else {
                &mut self.problems
            };
            list.push((kind.name().to_owned(), text));
        }
    }

    /// The limits that skip or fail to match every check here, but have applied on a member with the same policy.
    pub fn applied_on<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u64> {
        let skipping = self
            .skipping
            .iter()
            .map(|limit| (limit.counters_id, &limit.policy));
        let unmatched = self
            .unmatched
            .iter()
            .map(|limit| (limit.counters_id, &limit.policy));
        let limits = skipping.chain(unmatched).filter(|(id, policy)| {
            other.applied.contains(id) && self.policies.get(*policy) == other.policies.get(*policy)
        });
        limits.map(|(id, _)| id)
    }
}

#[cfg(test)]
mod tests {
    use super::{HealthSnapshot, WarningKind};

    #[test]
    fn each_kind_goes_to_the_list_in_which_members_expect_it() {
        use WarningKind::{CountsDiscarded, Degraded, Node, NotDurable, QuotaMemory};
        let mut snapshot = HealthSnapshot::default();
        let kinds = [Node, QuotaMemory, Degraded, NotDurable, CountsDiscarded];
        snapshot.add(kinds.map(|kind| kind.finding(String::new())));
        let names = |list: Vec<(String, String)>| -> Vec<_> {
            list.into_iter().map(|(kind, _)| kind).collect()
        };
        assert_eq!(names(snapshot.problems), ["node", "quota_memory"]);
        assert_eq!(names(snapshot.advice), ["degraded"]);
        assert_eq!(
            names(snapshot.open_advice),
            ["not_durable", "counts_discarded"]
        );
    }
}

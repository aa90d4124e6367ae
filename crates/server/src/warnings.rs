//! Derives the cluster's warnings from a [`HealthSnapshot`] of each member.
//!
//! A member states its own problems. Others, such as a limit that applies on no member, show only in the sum of the
//! reports. Every message names a cause and a remedy.

pub(crate) mod bans;
mod caller_problems;
mod callers;
mod closed_keys;
pub(crate) mod cluster_size;
pub(crate) mod credit;
pub(crate) mod durability;
pub(crate) mod duties;
pub(crate) mod fair_share;
pub(crate) mod health_snapshot;
mod redis_commands;
pub(crate) mod saturation;
#[cfg(test)]
mod tests;
mod unchecked;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use tollgate_api::{ClusterWarning, ClusterWarnings, MemberPolicies, Switches, WarningKind};
use tollgate_cluster::MAX_MEMBERS;
use tollgate_limit::Nanos;
use tollgate_limit::text::{format_time, printable};
use tollgate_node::credentials::Lifetime;
use tollgate_wire::peer::health::{Finding, HealthSnapshot, MEMBERS};

pub(crate) use self::{redis_commands::RejectedCommands, unchecked::UncheckedRequests};

const MINUTE_MS: u64 = 60_000;
/// A larger difference between clocks can lose the units that were admitted during a fault.
const SAFE_SKEW_MS: u64 = 5_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// A certificate that is not renewed automatically causes a warning this long before it expires.
const EXPIRY_WARNING_MS: u64 = 30 * 24 * HOUR_MS;
/// How many members a message names; it counts the others.
const MAX_NAMED: usize = 5;
/// The largest cluster of real processes that the tests run.
const TESTED_MEMBERS: usize = 120;

/// What one node has learned by asking all members.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The node that asked is first.
    pub(crate) snapshots: Vec<(String, HealthSnapshot)>,
    /// The active members that did not report, and why.
    pub(crate) silent: Vec<(String, String)>,
    /// Whether the node had too many queries in progress to ask the others.
    pub(crate) is_busy: bool,
    pub(crate) switches: Switches,
    /// What the asking node has found in its own policies.
    pub(crate) of_policies: Vec<ClusterWarning>,
}

impl Survey {
    pub(crate) fn into_warnings(self) -> ClusterWarnings {
        let mut warnings = switch_warnings(self.switches);
        warnings.extend(self.down_members());
        warnings.extend(self.missing_snapshots());
        warnings.extend(caller_problems::merge(&self.snapshots));
        warnings.extend(unchecked::sum(&self.snapshots));
        warnings.extend(closed_keys::debts(&self.snapshots));
        warnings.extend(callers::skipped_limits(&self.snapshots));
        let unmatched = callers::unmatched_limits(&self.snapshots, &mut warnings);
        warnings.extend(duties::unmet(&self));
        warnings.extend(callers::missed_tiers(&self.snapshots));
        warnings.extend(callers::addresses(&self.snapshots));
        warnings.extend(self.own_problems());
        warnings.extend(self.different_policies());
        warnings.extend(self.wrong_clocks());
        warnings.extend(self.too_many_members());
        warnings.extend(self.of_policies);
        warnings.sort_by_key(|it| WarningKind::from_name(&it.kind));
        let open_advice = self
            .snapshots
            .iter()
            .flat_map(|(_, snapshot)| &snapshot.open_advice);
        let advice_kinds = BTreeSet::from_iter(open_advice.map(|(kind, _)| kind));
        let (advice, warnings) = warnings.into_iter().partition(|warning| {
            WarningKind::is_advice(&warning.kind) || advice_kinds.contains(&warning.kind)
        });
        let pauses = closed_keys::pauses(&self.snapshots);
        let members = self
            .snapshots
            .into_iter()
            .map(|(id, snapshot)| MemberPolicies {
                id,
                release: snapshot.release,
                policies: snapshot.policies,
            });
        let members = members.collect();
        ClusterWarnings {
            warnings,
            advice,
            members,
            unmatched,
            pauses,
            bans: Vec::new(),
            shadow_bans: Vec::new(),
            scope: None,
        }
    }

    fn down_members(&self) -> Vec<ClusterWarning> {
        let down = self.snapshots.iter().rev().flat_map(|(_, it)| &it.down);
        let mut down: BTreeMap<_, _> = down.map(|(id, age_ms)| (id, *age_ms)).collect();
        for (id, _) in &self.snapshots {
            down.remove(id);
        }
        let address = |id: &str| {
            self.snapshots
                .iter()
                .find_map(|(_, it)| it.down_addresses.get(id))
        };
        if down.len() > MAX_NAMED {
            let ids: Vec<_> = down.keys().map(|id| id.as_str()).collect();
            let addresses =
                Vec::from_iter(ids.iter().filter_map(|id| Some(address(id)?.to_string())));
            let addresses = match names(&Vec::from_iter(addresses.iter().map(String::as_str))) {
                none if none.is_empty() => none,
                addresses => format!("their last addresses were {addresses}; "),
            };
            let message = format!(
                "members {} went down without leaving; {addresses}restart or replace them, or run \
                 `tollgate members forget ID` for each that is gone for good",
                names(&ids)
            );
            return vec![warning(WarningKind::MemberDown, &message, &ids)];
        }
        let warnings = down.into_iter().map(|(id, age_ms)| {
            let age = match age_ms / MINUTE_MS {
                0 => "less than a minute".to_owned(),
                minutes => format!("{minutes} min"),
            };
            let address = address(id).map_or_else(String::new, |it| format!("its last address was {it}; "));
            let message = format!(
                "member {id} went down without leaving, {age} ago; {address}restart or replace it, or run \
                 `tollgate members forget {id}` if it is gone for good"
            );
            warning(WarningKind::MemberDown, &message, &[id])
        });
        warnings.collect()
    }

    fn too_many_members(&self) -> Option<ClusterWarning> {
        let count = self.snapshots.len() + self.silent.len();
        let (kind, effect) = match count {
            0..=TESTED_MEMBERS => return None,
            MAX_MEMBERS.. => (
                WarningKind::MemberCap,
                "which is the cap, so further nodes are ignored and limits can be exceeded",
            ),
            _ => (
                WarningKind::LargeCluster,
                "which is more than is tested, and every member pays for each join and leave",
            ),
        };
        let message = format!(
            "the cluster has {count} members, {effect}; run a shared cluster of a few nodes instead"
        );
        Some(warning(kind, &message, &[]))
    }

    fn missing_snapshots(&self) -> Vec<ClusterWarning> {
        let mut warnings = Vec::new();
        for (cause, ids) in group(self.silent.iter().map(|(id, cause)| (cause, id.as_str()))) {
            let message = format!(
                "no report from {} ({cause}), so other warnings may be missing; check the process, \
                 and UDP between the nodes",
                names(&ids)
            );
            warnings.push(warning(WarningKind::MemberUnreachable, &message, &ids));
        }
        if self.is_busy {
            let message = "this node is busy with other operator requests and did not ask the members, so other \
                           warnings may be missing; try again, or ask another node";
            warnings.push(warning(WarningKind::Node, message, &[]));
        }
        warnings
    }

    /// The problems that members state themselves. One that several members have appears once.
    fn own_problems(&self) -> impl Iterator<Item = ClusterWarning> {
        let stated = self
            .snapshots
            .iter()
            .flat_map(|(id, snapshot)| {
                let findings = snapshot.problems.iter().chain(&snapshot.advice);
                let findings = findings.chain(&snapshot.open_advice);
                findings.map(|finding| (finding, id.as_str()))
            })
            // A member of 0.11.0 states this beside its count.
            .filter(|((kind, _), _)| kind != WarningKind::UncheckedRequests.name());
        group(stated).into_iter().map(|((kind, text), ids)| {
            let names = names(&ids);
            let message = match text.contains(MEMBERS) {
                true => text.replacen(MEMBERS, &names, 1),
                false => format!("{text} (reported by {names})"),
            };
            let policies = self
                .snapshots
                .iter()
                .filter_map(|(_, snapshot)| snapshot.file_policies.get(text));
            ClusterWarning {
                file_policies: policies.flatten().cloned().collect(),
                ..named_warning(kind, &message, &ids)
            }
        })
    }

    /// Each release has its own fingerprints, so this compares only members of the same one.
    fn different_policies(&self) -> Vec<ClusterWarning> {
        let Some((this, _)) = self.snapshots.first() else {
            return Vec::new();
        };
        let snapshots = self.snapshots.iter();
        let releases =
            group(snapshots.map(|(id, it)| (&it.release, (id.as_str(), &it.fingerprint))));
        releases
            .into_values()
            .filter_map(|members| policy_difference(this, members.into_iter()))
            .collect()
    }

    /// Compares each clock with the one that most others agree with. The node that asked wins a tie.
    fn wrong_clocks(&self) -> Vec<ClusterWarning> {
        let clocks = || self.snapshots.iter().map(|(id, it)| (id, it.unix_ms));
        let far_from = |time: u64| clocks().filter(move |it| it.1.abs_diff(time) > SAFE_SKEW_MS);
        let disputed = clocks().filter(|it| far_from(it.1).next().is_some());
        let Some((reference, time)) = disputed.min_by_key(|it| far_from(it.1).count()) else {
            return Vec::new();
        };
        let warnings = far_from(time).map(|(id, theirs)| {
            let (unit_ms, unit) = match theirs.abs_diff(time) {
                ..MINUTE_MS => (1_000, "s"),
                MINUTE_MS.. => (MINUTE_MS, "min"),
            };
            let amount = theirs.abs_diff(time).saturating_add(unit_ms / 2) / unit_ms;
            let direction = if theirs > time { "ahead of" } else { "behind" };
            let message = format!(
                "the clock of {id} is {amount} {unit} {direction} that of {reference}, so a fault can lose \
                 counts, and overrides, blocks and fixed windows end at the wrong time; synchronise the clocks with NTP"
            );
            warning(WarningKind::Clock, &message, &[id])
        });
        warnings.collect()
    }
}

fn switch_warnings(Switches { kill, shadow }: Switches) -> Vec<ClusterWarning> {
    let switches = [
        kill.then_some(("kill", "everything is admitted, nothing is counted")),
        shadow.then_some(("shadow", "nothing is denied")),
    ];
    let warnings = switches.into_iter().flatten().map(|(name, effect)| {
        let message =
            format!("the {name} switch is ON: {effect}; `tollgate switch {name} off` ends that");
        warning(WarningKind::SwitchOn, &message, &[])
    });
    warnings.collect()
}

/// The message for `files`, such as "policies", that this node failed to reload.
pub(crate) fn rejected_files(files: &str, error: &str) -> String {
    format!(
        "the newest {files} of {MEMBERS} are not in force: {error}; the last valid ones apply until \
         you fix the file"
    )
}

/// Warns of a certificate that expires soon. One that the node renews is reported only once it has expired.
pub(crate) fn certificate_expiry(node: &str, remaining_ms: u64, renews: bool) -> Option<Finding> {
    let when = match remaining_ms / HOUR_MS {
        _ if remaining_ms == 0 => "has expired".to_owned(),
        _ if renews || remaining_ms > EXPIRY_WARNING_MS => return None,
        hours @ 0..48 => format!("expires within {} h", hours + 1),
        hours => format!("expires in {} days", hours / 24),
    };
    let text = format!("the certificate of {node} {when}; issue a new one");
    Some(WarningKind::Certificates.finding(text))
}

/// Why clients refuse a certificate at the Unix second `now`. It completes "the certificate".
pub(crate) fn certificate_invalidity(lifetime: Lifetime, now: u64) -> Option<String> {
    let date = |seconds: u64| format_time(Nanos::new(seconds.saturating_mul(1_000_000_000)));
    if now > lifetime.until_unix_seconds {
        return Some(format!(
            "or its issuer expired on {}; issue a new one",
            date(lifetime.until_unix_seconds)
        ));
    }
    (now < lifetime.from_unix_seconds).then(|| {
        format!(
            "is not valid before {}; check the clocks",
            date(lifetime.from_unix_seconds)
        )
    })
}

/// Warns only in the last quarter of a lifetime, by when automatic renewal has replaced a short-lived certificate.
pub(crate) fn listener_certificate(
    listener: &str,
    lifetime: Lifetime,
    now: u64,
) -> Option<Finding> {
    let holder = format!("the {listener} listener on {MEMBERS}");
    if let Some(problem) = certificate_invalidity(lifetime, now) {
        let text = format!("the certificate of {holder} {problem}");
        return Some(WarningKind::Certificates.finding(text));
    }
    let remaining = lifetime.until_unix_seconds - now;
    let may_be_renewed = remaining > (lifetime.until_unix_seconds - lifetime.from_unix_seconds) / 4;
    certificate_expiry(&holder, remaining.saturating_mul(1000), may_be_renewed)
}

/// Names the members whose fingerprint differs from the most common one. The node `this` wins a tie.
fn policy_difference<'a>(
    this: &str,
    fingerprints: impl Iterator<Item = (&'a str, impl Ord)>,
) -> Option<ClusterWarning> {
    let groups = group(fingerprints.map(|(id, fingerprint)| (fingerprint, id)));
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|ids| (Reverse(ids.len()), !ids.contains(&this)));
    let (common, others) = groups.split_first()?;
    let others = others.concat();
    let verb = match others.len() {
        0 => return None,
        1 => "does",
        _ => "do",
    };
    let more = match common.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let message = format!(
        "the policies differ: {} {verb} not have those of {}{more}; give every node the same files",
        names(&others),
        common.first()?
    );
    Some(warning(WarningKind::PoliciesDiffer, &message, &others))
}

fn warning(kind: WarningKind, message: &str, members: &[&str]) -> ClusterWarning {
    named_warning(kind.name(), message, members)
}

/// A member of a later release may report a kind that has no variant here.
fn named_warning(kind: &str, message: &str, members: &[&str]) -> ClusterWarning {
    ClusterWarning {
        kind: kind.to_owned(),
        message: printable(message),
        members: members.iter().map(|it| (*it).to_owned()).collect(),
        policy: None,
        file_policies: Vec::new(),
    }
}

fn group<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}

fn names(ids: &[&str]) -> String {
    let mut ids = ids.to_vec();
    ids.sort_unstable_by_key(|id| (id.len(), *id));
    match ids.split_at(ids.len().min(MAX_NAMED)) {
        (named, []) => named.join(", "),
        (named, others) => format!("{} and {} more", named.join(", "), others.len()),
    }
}

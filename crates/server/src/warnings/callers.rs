//! Warns of limits that do not work because of what callers send: a missing attribute, an
//! unlisted tier, or a wrong `ip`.

use std::{collections::BTreeSet, net::IpAddr};

use tollgate_api::{ClusterWarning, UnmatchedChecks, WarningKind};
use tollgate_limit::{Duty, RecentAddresses};
use tollgate_wire::peer::health::{Addresses, HealthSnapshot};

use super::{duties::BODY_SIZE_REMEDY, group, warning};

/// A limit that has applied to no check causes a warning once it has skipped this many, or not matched them.
const MIN_SKIPPED: u64 = 100;
/// The share of checks from one private address that suggests a proxy.
const PROXY_PERCENT: usize = 90;

/// Members remember only in memory which limits have applied. When one restarts, skipped checks count again for the
/// limits that had applied only there.
pub(super) fn skipped_limits(snapshots: &[(String, HealthSnapshot)]) -> Vec<ClusterWarning> {
    let applied: BTreeSet<_> = snapshots.iter().flat_map(|(_, it)| &it.applied).collect();
    let skipping = snapshots.iter().flat_map(|(_, it)| &it.skipping);
    let unused = skipping.filter(|it| !applied.contains(&it.counters_id));
    let by_limit = group(unused.map(|it| ((&it.policy, &it.name), it))).into_iter();
    let warnings = by_limit.filter_map(|((policy, name), parts)| {
        let checks = parts
            .iter()
            .map(|it| it.checks)
            .fold(0, u64::saturating_add);
        let example = parts
            .iter()
            .max_by_key(|it| (it.similar.is_some(), it.checks))?;
        let attribute = &example.attribute;
        let remedy = match &example.similar {
            _ if attribute.eq_ignore_ascii_case(Duty::BODY_SIZE) => BODY_SIZE_REMEDY.to_owned(),
            Some(similar) => format!(
                "callers send `{similar}`, so use that name in the policy, or send `{attribute}`"
            ),
            None => "send that attribute, or change the limit".to_owned(),
        };
        let message = format!(
            "limit {policy}/{name} has skipped {checks} checks and applied to none, because they \
             lack a valid `{attribute}`; {remedy}"
        );
        (checks >= MIN_SKIPPED).then(|| policy_warning(WarningKind::LimitSkipped, policy, &message))
    });
    warnings.collect()
}

/// The limits that match nothing on any member. That may be intended, so only a missing attribute adds a warning.
pub(super) fn unmatched_limits(
    snapshots: &[(String, HealthSnapshot)],
    warnings: &mut Vec<ClusterWarning>,
) -> Vec<UnmatchedChecks> {
    let snapshots = || snapshots.iter().map(|(_, snapshot)| snapshot);
    let matched = BTreeSet::from_iter(
        snapshots().flat_map(|snapshot| snapshot.applied.iter().chain(&snapshot.only_matched)),
    );
    let parts = snapshots()
        .flat_map(|snapshot| &snapshot.unmatched)
        .filter(|part| !matched.contains(&part.counters_id));
    let mut limits = Vec::new();
    for ((policy, name), parts) in group(parts.map(|part| ((&part.policy, &part.name), part))) {
        let checks = parts
            .iter()
            .map(|part| part.checks)
            .fold(0, u64::saturating_add);
        let mut attributes = parts.iter().take(1).flat_map(|part| &part.never_sent);
        let never_sent =
            attributes.find(|name| parts.iter().all(|part| part.never_sent.contains(name)));
        if let Some(attribute) = never_sent.filter(|_| checks >= MIN_SKIPPED) {
            let message = format!(
                "limit {policy}/{name} has matched 0 of {checks} checks, because none had `{attribute}`; \
                 send that attribute, or change the limit's `match`"
            );
            warnings.push(policy_warning(
                WarningKind::LimitUnmatched,
                policy,
                &message,
            ));
        }
        limits.push(UnmatchedChecks {
            policy: policy.clone(),
            name: name.clone(),
            checks,
        });
    }
    limits
}

pub(super) fn missed_tiers(
    snapshots: &[(String, HealthSnapshot)],
) -> impl Iterator<Item = ClusterWarning> {
    let mut tiers = BTreeSet::new();
    for (_, snapshot) in snapshots {
        tiers.extend(
            snapshot
                .miscased_tiers
                .iter()
                .map(|tier| (WarningKind::TierCase, tier)),
        );
        tiers.extend(
            snapshot
                .unlisted_tiers
                .iter()
                .map(|tier| (WarningKind::TierUnlisted, tier)),
        );
    }
    tiers
        .into_iter()
        .map(|(kind, (policy, text))| policy_warning(kind, policy, text))
}

pub(super) fn addresses(snapshots: &[(String, HealthSnapshot)]) -> Vec<ClusterWarning> {
    let mut warnings = Vec::new();
    for (policy, parts) in group(snapshots.iter().flat_map(|(_, it)| &it.addresses)) {
        if let Some(address) = probable_proxy(&parts) {
            let remedy = match parts.iter().find_map(|part| part.header.as_ref()) {
                Some(header) => format!(
                    "the policy takes the address from the header `{header}`, so the proxy must pass that on to \
                     Tollgate, and be trusted; `tollgate tap --request URL --header '{header}: 203.0.113.7'` \
                     tests both"
                ),
                None => "add it to the trusted proxies of the middleware (for forward-auth, http.trusted_proxies), \
                         or send the client's address; if it is trusted already, make it send X-Forwarded-For and \
                         make the proxies behind it keep that header, or name its header in client_ip_header"
                    .to_owned(),
            };
            let message = format!(
                "nearly all recent checks of policy {policy} have the private ip {address}, \
                 probably a proxy, so its clients count as one; {remedy}"
            );
            warnings.push(policy_warning(WarningKind::ProbableProxy, policy, &message));
        } else if let Some(addresses) = balancers(&parts) {
            let message = format!(
                "many recent checks of policy {policy} count by the ip {addresses}, whose forwarding header \
                 names many other visitors; any visitor can forge that, so confirm that these addresses are \
                 your balancer's, and then add them to the trusted proxies of the middleware (for \
                 forward-auth, http.trusted_proxies)"
            );
            warnings.push(policy_warning(WarningKind::ProbableProxy, policy, &message));
        }
        if let Some(value) = parts.iter().find_map(|it| it.invalid.as_ref()) {
            let message = format!(
                "a check of policy {policy} had the ip `{value}`, which is not an address, so it \
                 counts apart from its address and matches no network; send only the address, \
                 such as 203.0.113.7"
            );
            warnings.push(policy_warning(WarningKind::InvalidIp, policy, &message));
        }
    }
    warnings
}

fn has_enough_checks(parts: &[&Addresses]) -> bool {
    let checks = parts.iter().map(|it| it.checks);
    checks.fold(0, u64::saturating_add) >= RecentAddresses::CHECKS
}

/// The first of the addresses that forward most of a member's checks.
fn balancers(parts: &[&Addresses]) -> Option<String> {
    const MAX_NAMED: usize = 8;
    let addresses = BTreeSet::from_iter(parts.iter().flat_map(|it| &it.balancers));
    let named = Vec::from_iter(addresses.iter().take(MAX_NAMED).map(ToString::to_string));
    (!named.is_empty() && has_enough_checks(parts)).then(|| named.join(" or "))
}

/// The private address that nearly all of the newest samples have, whichever members took them.
fn probable_proxy(parts: &[&Addresses]) -> Option<IpAddr> {
    if !has_enough_checks(parts) || parts.iter().all(|it| it.top.is_none()) {
        return None;
    }
    let mut samples = Vec::new();
    for part in parts {
        samples.extend(part.top_ages_ms.iter().map(|age| (part.top, age)));
        samples.extend(part.other_ages_ms.iter().map(|age| (None, age)));
    }
    samples.sort_unstable_by_key(|(address, age)| (*age, *address));
    samples.truncate(RecentAddresses::SAMPLES);
    let needed = (samples.len() * PROXY_PERCENT).div_ceil(100);
    let mut by_address = group(samples.into_iter()).into_iter();
    by_address.find(|(_, ages)| ages.len() >= needed)?.0
}

pub(super) fn policy_warning(kind: WarningKind, policy: &str, message: &str) -> ClusterWarning {
    ClusterWarning {
        policy: Some(policy.to_owned()),
        ..warning(kind, message, &[])
    }
}

//! Converts between what a node observes and its [`HealthSnapshot`].

use std::cmp::Reverse;

use tollgate_config::RejectedFile;
use tollgate_limit::{Nanos, NodeId, RecentAddresses};
use tollgate_node::{Clock as _, DownMembers, LimitActivity, Node};
use tollgate_wire::peer::health::{
    Addresses, HealthSnapshot, MEMBERS, SkippingLimit, UnmatchedLimit, WarningKind,
};

use super::{group, rejected_files};

/// The most limits with each kind of problem in a snapshot, and the most policies with addresses.
pub(super) const MAX_ENTRIES: usize = 500;
const MAX_REJECTED_FILES: usize = 100;
/// An error can quote a value of any length.
const MAX_ERROR_CHARS: usize = 1000;

/// The parts of the snapshot that the node observes: its clock, its callers and lost members.
pub(crate) fn observe(node: &Node) -> HealthSnapshot {
    let (now, policies, down) = (node.now(), node.policies(), node.down_members());
    let limits = node.limit_activity().into_iter();
    let (applied, mut unused): (Vec<_>, Vec<_>) = limits.partition(|it| it.applied > 0);
    unused.sort_by_key(|it| Reverse(it.skipped));
    let skipping = unused.iter().filter_map(skipping_limit);
    let addresses = policies.iter().filter_map(|(name, policy)| {
        let header = policy.attribute_rules().client_ip_header.clone();
        Some((
            name.to_owned(),
            addresses(policy.recent_addresses(now)?, header),
        ))
    });
    let ages = down.ages(now);
    let mut snapshot = HealthSnapshot {
        unix_ms: node.clock().unix_millis(now),
        down: ages
            .map(|(id, age)| (id.to_string(), age.ceil_millis()))
            .collect(),
        down_addresses: down
            .addresses()
            .map(|(id, address)| (id.to_string(), address))
            .collect(),
        full_size: down.full_size(),
        applied: applied.iter().map(|it| it.limit.counters_id()).collect(),
        skipping: skipping.take(MAX_ENTRIES).collect(),
        addresses: addresses.take(MAX_ENTRIES).collect(),
        caller_findings: node.caller_findings(),
        ..HealthSnapshot::default()
    };
    for activity in applied.iter().chain(&unused) {
        add_matches(&mut snapshot, activity);
    }
    snapshot
        .unmatched
        .sort_by_key(|limit| Reverse(limit.checks));
    snapshot.unmatched.truncate(MAX_ENTRIES);
    snapshot.miscased_tiers.truncate(MAX_ENTRIES);
    snapshot.unlisted_tiers.truncate(MAX_ENTRIES);
    snapshot
}

fn add_matches(
    snapshot: &mut HealthSnapshot,
    LimitActivity { limit, applied, .. }: &LimitActivity,
) {
    let matches = limit.match_snapshot();
    let policy = limit.policy().to_owned();
    if let Some(tier) = matches.miscased {
        let text = format!("in limit {policy}/{}, {tier}", limit.name());
        snapshot.miscased_tiers.push((policy.clone(), text));
    }
    if let Some(value) = matches.unlisted {
        let text = format!(
            "limit {policy}/{} does not list {value}, so it limits and meters those checks as \
             `default`; add the value to the limit's tiers",
            limit.name()
        );
        snapshot.unlisted_tiers.push((policy.clone(), text));
    }
    match matches.unmatched {
        None if *applied == 0 => snapshot.only_matched.push(limit.counters_id()),
        None | Some(0) => {}
        Some(checks) => snapshot.unmatched.push(UnmatchedLimit {
            counters_id: limit.counters_id(),
            policy,
            name: limit.name().to_owned(),
            checks,
            never_sent: matches.never_sent,
        }),
    }
}

pub(crate) fn add_rejected_files(snapshot: &mut HealthSnapshot, files: &[RejectedFile]) {
    for file in files.iter().take(MAX_REJECTED_FILES) {
        let error = file.error.to_string();
        let error = format!(
            "{:.MAX_ERROR_CHARS$}",
            error.lines().next().unwrap_or_default()
        );
        let text = match file.is_missing {
            false if file.is_list => rejected_files("networks", &error),
            false => rejected_files("policies", &error),
            true => format!(
                "the newest policies of {MEMBERS} are not in force: {error}; there is no last good version, so \
                 its limits do not apply, and requests under unknown policies go unchecked until you fix the file"
            ),
        };
        snapshot
            .file_policies
            .insert(text.clone(), file.policies.clone());
        snapshot.add([WarningKind::PoliciesRejected.finding(text)]);
    }
}

pub(crate) fn down_members(snapshot: &HealthSnapshot, now: Nanos) -> DownMembers {
    let ages = snapshot.down.iter();
    let ages = ages.filter_map(|(id, ms)| {
        let address = *snapshot.down_addresses.get(id)?;
        Some((NodeId::new(id)?, address, Nanos::from_millis(*ms)))
    });
    DownMembers::new(now, ages, snapshot.full_size)
}

fn skipping_limit(LimitActivity { limit, skipped, .. }: &LimitActivity) -> Option<SkippingLimit> {
    let cause = limit.skip_cause().filter(|_| *skipped > 0)?;
    Some(SkippingLimit {
        counters_id: limit.counters_id(),
        policy: limit.policy().to_owned(),
        name: limit.name().to_owned(),
        checks: *skipped,
        attribute: cause.attribute,
        similar: cause.similar,
    })
}

fn addresses(recent: RecentAddresses, header: Option<String>) -> Addresses {
    let samples = recent.samples.iter();
    let mut ages = group(samples.map(|(age, address)| (*address, age.ceil_millis())));
    // With many members, only the newest few samples of each count.
    let newest = recent.samples.iter().rev().take(NEWEST_SAMPLES);
    let candidates = group(newest.filter_map(|(age, address)| Some(((*address)?, age))));
    let top = candidates.into_iter().max_by_key(|(_, it)| it.len());
    let top = top.map(|(address, _)| address);
    Addresses {
        checks: recent.checks,
        top,
        top_ages_ms: top.and_then(|_| ages.remove(&top)).unwrap_or_default(),
        other_ages_ms: ages.into_values().flatten().collect(),
        invalid: recent.invalid,
        header,
        balancers: recent.balancers,
    }
}

/// The number of samples from which [`Addresses::top`] is chosen.
const NEWEST_SAMPLES: usize = 16;

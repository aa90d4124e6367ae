//! Warns of a `fair_by` that has no effect.

use tollgate_api::{ClusterWarning, WarningKind};
use tollgate_limit::{FairShare, Limit, Policies};
use tollgate_node::Node;
use tollgate_wire::peer::health::HealthSnapshot;

use super::{callers::policy_warning, group};

/// A limit that has seen no tenant causes a warning after this many checks.
const MIN_ANONYMOUS: u64 = 100;

/// This node's part of [`HealthSnapshot::anonymous_checks`].
pub(crate) fn anonymous_checks(policies: &Policies) -> Vec<(u64, Option<u64>)> {
    shared_limits(policies)
        .map(|(limit, share)| (limit.counters_id(), share.anonymous_checks()))
        .collect()
}

/// The limits that act as plain buckets, because no check names a tenant.
pub(crate) fn plain_buckets(
    node: &Node,
    snapshots: &[(String, HealthSnapshot)],
) -> Vec<ClusterWarning> {
    let anonymous = group(
        snapshots
            .iter()
            .flat_map(|(_, snapshot)| &snapshot.anonymous_checks)
            .copied(),
    );
    let policies = node.policies();
    let warnings = shared_limits(&policies).filter_map(|(limit, share)| {
        let mut counts = anonymous.get(&limit.counters_id())?.iter();
        let checks = counts.try_fold(0_u64, |sum, count| Some(sum.saturating_add((*count)?)));
        let checks = checks.filter(|checks| *checks >= MIN_ANONYMOUS)?;
        let (policy, name) = (limit.policy(), limit.name());
        let attributes = share.names().join("` or `");
        let message = format!(
            "limit {policy}/{name} is first come, first served, because none of its {checks} checks had \
             `{attributes}`; send that attribute, or correct fair_by"
        );
        Some(policy_warning(WarningKind::FairShare, policy, &message))
    });
    warnings.collect()
}

pub(crate) fn shared_limits(policies: &Policies) -> impl Iterator<Item = (&Limit, &FairShare)> {
    let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
    limits.filter_map(|limit| Some((&**limit, limit.fair_share()?)))
}

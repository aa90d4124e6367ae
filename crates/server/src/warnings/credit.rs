//! Warns of a `tolerance` that has no effect.

use tollgate_api::{ClusterWarning, WarningKind};
use tollgate_node::Node;

use super::callers::policy_warning;

/// The limits that are too small to give each member credit for one check.
pub(crate) fn small_limits(node: &Node) -> Vec<ClusterWarning> {
    let members = u64::try_from(node.view().placement.members().len()).unwrap_or(u64::MAX);
    let policies = node.policies();
    let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
    let warnings = limits.filter(|_| members > 1).filter_map(|limit| {
        let (tolerance, capacity) = limit.tolerance().zip(limit.smallest_capacity())?;
        let (policy, name, share) = (limit.policy(), limit.name(), tolerance.as_f64());
        let units = members.saturating_mul(limit.smallest_cost());
        let remedy = match units.saturating_mul(1_000).div_ceil(capacity) {
            needed @ ..1_000 => format!("raise tolerance to 0.{needed:03}, or remove it"),
            _ => "remove tolerance, or use fewer members".to_owned(),
        };
        let message = format!(
            "limit {policy}/{name} gives no credit to keys with a capacity of {capacity}, so their checks \
             wait for the owner: tolerance = {share} is less than one check for each of {members} \
             members; {remedy}"
        );
        (tolerance.floor_of(capacity) < units).then(|| policy_warning(WarningKind::NoCredit, policy, &message))
    });
    warnings.collect()
}

//! Merges the members' lists of paused keys and of shared buckets in debt.

use tollgate_api::{ClusterWarning, PausedKey, WarningKind, duration};
use tollgate_limit::Nanos;
use tollgate_limit::text::grouped;
use tollgate_wire::peer::health::{Closure, HealthSnapshot, KeyLabel, Settlement};

use super::{callers::policy_warning, group};

/// The ends are on the clock of the first member.
pub(super) fn pauses(snapshots: &[(String, HealthSnapshot)]) -> Vec<PausedKey> {
    let now_ms = snapshots
        .first()
        .map_or(0, |(_, snapshot)| snapshot.unix_ms);
    let keys = snapshots
        .iter()
        .flat_map(|(_, snapshot)| &snapshot.closed_keys);
    let paused = keys.filter(|key| matches!(key.cause, Closure::Pause));
    let pauses = group(paused.map(|key| (&key.name, key.remaining_ms))).into_iter();
    let pauses = pauses.map(|(name, times)| {
        let remaining_ms = times.into_iter().max().unwrap_or(0);
        PausedKey {
            policy: name.policy.clone(),
            limit: name.limit.clone(),
            key: name.key.clone(),
            until_ms: now_ms.saturating_add(remaining_ms),
            remaining_ms,
        }
    });
    pauses.collect()
}

pub(super) fn debts(snapshots: &[(String, HealthSnapshot)]) -> Vec<ClusterWarning> {
    let keys = snapshots
        .iter()
        .flat_map(|(_, snapshot)| &snapshot.closed_keys);
    let debts = keys.filter_map(|key| match &key.cause {
        Closure::Debt(settlement) => Some((&key.name, (settlement, key.remaining_ms))),
        Closure::Pause => None,
    });
    let warnings = group(debts).into_iter().filter_map(|(name, debts)| {
        let (largest, remaining_ms) = debts.into_iter().max()?;
        let message = debt_message(name, largest.as_ref(), remaining_ms);
        Some(policy_warning(WarningKind::Debt, &name.policy, &message))
    });
    warnings.collect()
}

fn debt_message(name: &KeyLabel, largest: Option<&Settlement>, remaining_ms: u64) -> String {
    let target = format!(
        "{}/{} {}",
        name.policy,
        name.limit,
        name.key.replace(", ", " ")
    );
    let target = target.trim_end();
    let wait = duration::render(Nanos::from_millis(remaining_ms.next_multiple_of(1_000)));
    let cause = match largest {
        Some(Settlement { excess, tenant }) => {
            let tenant = if tenant.is_empty() {
                "a check without a tenant"
            } else {
                tenant
            };
            format!("{tenant} settled {} above its estimate", grouped(*excess))
        }
        None => "settlements exceeded their estimates".to_owned(),
    };
    format!(
        "{target} is in debt and refuses all tenants for {wait}, because {cause}; if that was a mistake, \
         `tollgate keys reset --limit {target}` clears the debt"
    )
}

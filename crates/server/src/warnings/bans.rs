//! Merges the members' lists of bans, and confirms each ban at its key's owner.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::join_all;
use tollgate_api::{BannedKey, ClusterWarnings};
use tollgate_limit::{Enforcement, KeyHash, Outcome, Reason, Rule};
use tollgate_node::{Clock as _, Node};
use tollgate_wire::peer::health::{HealthSnapshot, ListedBan, MAX_LISTED_BANS};

pub(crate) fn add_to_snapshot(node: &Node, snapshot: &mut HealthSnapshot) {
    snapshot.bans = node.listed_bans(Enforcement::Enforced);
    snapshot.shadow_bans = node.listed_bans(Enforcement::Shadow);
}

/// The bans that were met most recently, each once, by the mode in which they were met.
#[derive(Default)]
pub(crate) struct ListedBans {
    enforced: Vec<ListedBan>,
    shadow: Vec<ListedBan>,
}

impl ListedBans {
    pub(crate) fn merge(snapshots: &[(String, HealthSnapshot)]) -> Self {
        Self {
            enforced: latest(snapshots.iter().flat_map(|(_, snapshot)| &snapshot.bans)),
            shadow: latest(
                snapshots
                    .iter()
                    .flat_map(|(_, snapshot)| &snapshot.shadow_bans),
            ),
        }
    }

    /// Lists the bans that still hold, by the mode that their limit has now.
    pub(crate) async fn confirm(self, node: &Arc<Node>, warnings: &mut ClusterWarnings) {
        let is_enforced = |ban: &ListedBan| rule_of(node, ban).is_some_and(|it| it.is_enforced());
        let (enforced, suspended): (Vec<_>, Vec<_>) =
            self.enforced.into_iter().partition(is_enforced);
        let is_switched = node.operator_state().switches().shadow;
        let shadow = self
            .shadow
            .iter()
            .filter(|ban| is_switched || !is_enforced(ban));
        let shadow = latest(shadow.chain(&suspended));
        let (bans, mut shadow_bans) = tokio::join!(
            confirm_all(node, enforced, Enforcement::Enforced),
            confirm_all(node, shadow, Enforcement::Shadow),
        );
        // Under the shadow switch, checks meet the real bans in shadow mode too.
        let name = |ban: &BannedKey| (ban.policy.clone(), ban.limit.clone(), ban.key.clone());
        let real = BTreeSet::from_iter(bans.iter().map(name));
        shadow_bans.retain(|ban| !real.contains(&name(ban)));
        warnings.bans = bans;
        warnings.shadow_bans = shadow_bans;
    }
}

fn latest<'a>(bans: impl Iterator<Item = &'a ListedBan>) -> Vec<ListedBan> {
    let mut bans = Vec::from_iter(bans);
    bans.sort_by_key(|ban| ban.idle_ms);
    let mut seen = BTreeSet::new();
    bans.retain(|ban| seen.insert(ban.hash));
    bans.into_iter().take(MAX_LISTED_BANS).cloned().collect()
}

fn rule_of(node: &Node, ban: &ListedBan) -> Option<Rule> {
    let policies = node.policies();
    let limit = policies.policy(&ban.name.policy)?.limit(&ban.name.limit)?;
    limit.representative_rule().copied()
}

async fn confirm_all(
    node: &Arc<Node>,
    bans: Vec<ListedBan>,
    enforcement: Enforcement,
) -> Vec<BannedKey> {
    let confirmed = join_all(
        bans.into_iter()
            .map(|ban| confirm_one(node, ban, enforcement)),
    )
    .await;
    confirmed.into_iter().flatten().collect()
}

async fn confirm_one(
    node: &Arc<Node>,
    ban: ListedBan,
    enforcement: Enforcement,
) -> Option<BannedKey> {
    let rule = Rule {
        enforcement,
        ..rule_of(node, &ban)?
    };
    let remaining_ms = match node
        .counter(KeyHash::from_halves(ban.hash.0, ban.hash.1), rule)
        .await
    {
        Ok(reading) if reading.verdict.outcome != Outcome::Refuse(Reason::Banned) => return None,
        Ok(reading) => reading.verdict.more_after.ceil_millis(),
        Err(_unreachable) => ban.remaining_ms,
    };
    Some(BannedKey {
        policy: ban.name.policy,
        limit: ban.name.limit,
        key: ban.name.key,
        attributes: ban.attributes.into_iter().collect(),
        until_ms: node
            .clock()
            .unix_millis(node.now())
            .saturating_add(remaining_ms),
        remaining_ms,
    })
}

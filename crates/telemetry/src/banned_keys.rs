//! Lists the bans that this node has started or met, with the keys' names. Owners have only hashes.
//!
//! A ban stays listed after a reset, so a reader must confirm it at the key's owner.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tollgate_limit::{KeyHash, LimitCheck, Nanos, Policies};
use tollgate_wire::peer::health::{KeyLabel, ListedBan, MAX_LISTED_BANS};

use crate::key_text::label;

/// Longer attributes are left out, so that a full list fits in a health snapshot.
const MAX_ATTRIBUTE_BYTES: usize = 512;

#[derive(Debug, Default)]
pub struct BannedKeys(Mutex<BTreeMap<KeyHash, Ban>>);

#[derive(Debug)]
struct Ban {
    name: KeyLabel,
    attributes: Vec<(String, String)>,
    /// Finds the key from its masked attributes, for the command that lifts the ban.
    alias: Option<KeyHash>,
    counters_id: u64,
    end: Nanos,
    last_seen: Nanos,
}

impl BannedKeys {
    /// Lists a key that is banned, or whose ban is on its way to the owner. A full list drops the key that was seen longest ago.
    pub(crate) fn record(
        &self,
        now: Nanos,
        check: &LimitCheck,
        key_text: &str,
        attributes: &[(String, String)],
        alias: Option<KeyHash>,
    ) {
        let bytes: usize = attributes
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        let ban = Ban {
            name: label(&check.limit, key_text),
            attributes: if bytes > MAX_ATTRIBUTE_BYTES {
                Vec::new()
            } else {
                attributes.to_vec()
            },
            alias,
            counters_id: check.limit.counters_id(),
            end: now.saturating_add(match check.rule.ban {
                Some(pending) if !check.is_banned() => pending.length,
                Some(_) | None => check.verdict.more_after,
            }),
            last_seen: now,
        };
        let mut bans = self.0.lock();
        bans.insert(check.key, ban);
        if bans.len() > MAX_LISTED_BANS
            && let Some((&oldest, _)) = bans
                .iter()
                .min_by_key(|(_, ban)| (ban.end > now, ban.last_seen))
        {
            bans.remove(&oldest);
        }
    }

    pub(crate) fn resolve(&self, alias: KeyHash) -> Option<KeyHash> {
        let bans = self.0.lock();
        bans.iter()
            .find_map(|(key, ban)| (ban.alias == Some(alias)).then_some(*key))
    }

    /// Bans that an edit has ended stay in the list unreported, because they apply again if it is undone.
    pub fn snapshot(&self, now: Nanos, policies: &Policies) -> Vec<ListedBan> {
        let mut bans = self.0.lock();
        bans.retain(|_, ban| ban.end > now);
        let current = bans.iter().filter(|(_, ban)| ban.applies_under(policies));
        Vec::from_iter(current.map(|(key, ban)| ListedBan {
            hash: (key.high(), key.low()),
            name: ban.name.clone(),
            attributes: ban.attributes.clone(),
            remaining_ms: ban.end.saturating_sub(now).ceil_millis(),
            idle_ms: now.saturating_sub(ban.last_seen).ceil_millis(),
        }))
    }
}

impl Ban {
    /// Whether the limit still bans, and would give the banned client the same key.
    fn applies_under(&self, policies: &Policies) -> bool {
        let policy = policies.policy(&self.name.policy);
        let limit = policy.and_then(|policy| policy.limit(&self.name.limit));
        let Some((policy, limit)) = policy.zip(limit) else {
            return false;
        };
        // A prefix length, `ignore_case` and `trim` change keys, but not the limit's id.
        let is_counted_alike = |(name, value): &(String, String)| {
            let member = match value.split_once('/') {
                Some((address, _prefix)) if policy.attribute_rules().is_address(name) => address,
                Some(_) | None => value,
            };
            limit.masks(name) || limit.counted_value(name, member) == *value
        };
        limit.counters_id() == self.counters_id
            && limit
                .representative_rule()
                .is_some_and(|rule| rule.ban.is_some())
            && self.attributes.iter().all(is_counted_alike)
    }
}

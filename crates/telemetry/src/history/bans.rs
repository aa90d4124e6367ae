//! Lists the bans that this node has started or met, with the keys' names. Owners have only hashes.
//!
//! A ban stays listed after a reset, so a reader must confirm it at the key's owner.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tollgate_limit::{KeyHash, LimitCheck, Policies};
use tollgate_wire::peer::health::{KeyLabel, ListedBan, MAX_LISTED_BANS};

use crate::key_text::label;

/// Longer attributes are left out, so that a full list fits in a health snapshot.
const MAX_ATTRIBUTE_BYTES: usize = 512;

/// Two checks compute slightly different ends for the same ban.
const END_SLACK_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub struct BannedKeys(Mutex<List>);

#[derive(Debug, Default)]
struct List {
    bans: BTreeMap<(u64, u64), Ban>,
    has_changes: bool,
}

/// Hashes are their high and low halves.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Ban {
    hash: (u64, u64),
    name: KeyLabel,
    pub(super) attributes: Vec<(String, String)>,
    /// Finds the key from its masked attributes, for the command that lifts the ban.
    alias: Option<(u64, u64)>,
    counters_id: u64,
    pub(super) end_ms: u64,
    last_seen_ms: u64,
}

impl BannedKeys {
    /// Lists a key that is banned, or whose ban is on its way to the owner. A full list drops the key that was seen longest ago.
    pub(crate) fn record(
        &self,
        unix_ms: u64,
        check: &LimitCheck,
        key_text: &str,
        attributes: &[(String, String)],
        alias: Option<KeyHash>,
    ) {
        let bytes: usize = attributes
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        let length = match check.rule.ban {
            Some(pending) if !check.is_banned() => pending.length,
            Some(_) | None => check.verdict.more_after,
        };
        let end_ms = unix_ms.saturating_add(length.ceil_millis());
        let ban = Ban {
            hash: halves(check.key),
            name: label(&check.limit, key_text),
            attributes: if bytes > MAX_ATTRIBUTE_BYTES {
                Vec::new()
            } else {
                attributes.to_vec()
            },
            alias: alias.map(halves),
            counters_id: check.limit.counters_id(),
            end_ms,
            last_seen_ms: unix_ms,
        };
        let List { bans, has_changes } = &mut *self.0.lock();
        let known = bans.insert(ban.hash, ban);
        *has_changes |= known.is_none_or(|known| known.end_ms.abs_diff(end_ms) > END_SLACK_MS);
        if bans.len() > MAX_LISTED_BANS
            && let Some((&oldest, _)) = bans
                .iter()
                .min_by_key(|(_, ban)| (ban.end_ms > unix_ms, ban.last_seen_ms))
        {
            bans.remove(&oldest);
        }
    }

    pub(crate) fn resolve(&self, alias: KeyHash) -> Option<KeyHash> {
        let list = self.0.lock();
        let mut bans = list.bans.values();
        let (high, low) = bans.find(|ban| ban.alias == Some(halves(alias)))?.hash;
        Some(KeyHash::from_halves(high, low))
    }

    /// Bans that an edit has ended stay in the list unreported, because they apply again if it is undone.
    pub fn snapshot(&self, unix_ms: u64, policies: &Policies) -> Vec<ListedBan> {
        let list = self.0.lock();
        let bans = list.bans.values();
        let current = bans.filter(|ban| ban.end_ms > unix_ms && ban.applies_under(policies));
        Vec::from_iter(current.map(|ban| ListedBan {
            hash: ban.hash,
            name: ban.name.clone(),
            attributes: ban.attributes.clone(),
            remaining_ms: ban.end_ms - unix_ms,
            idle_ms: unix_ms.saturating_sub(ban.last_seen_ms),
        }))
    }

    /// Returns whether the list had any ban.
    pub(super) fn retain(&self, is_kept: impl Fn(&Ban) -> bool) -> bool {
        let bans = &mut self.0.lock().bans;
        let had_any = !bans.is_empty();
        bans.retain(|_, ban| is_kept(ban));
        had_any
    }

    /// The whole list, if it has changed.
    pub(super) fn take_changes(&self, is_snapshot: bool) -> Option<Vec<Ban>> {
        let List { bans, has_changes } = &mut *self.0.lock();
        (std::mem::take(has_changes) || is_snapshot).then(|| bans.values().cloned().collect())
    }

    pub(super) fn restore(&self, bans: Vec<Ban>) {
        self.0.lock().bans = bans.into_iter().map(|ban| (ban.hash, ban)).collect();
    }
}

const fn halves(key: KeyHash) -> (u64, u64) {
    (key.high(), key.low())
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

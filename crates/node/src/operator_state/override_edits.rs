//! Decides whether an operator may set, remove or list overrides and blocks, and applies the change to this node's map.
//!
//! All three need a node that has *caught up*: it has received the cluster's map since it started. Setting also needs
//! every member's release to support overrides, and the cluster to stay within [`MAX_OVERRIDES`].

use std::{collections::BTreeSet, sync::Arc};

use tollgate_cluster::{Author, StateMap};
use tollgate_limit::{
    MAX_OVERRIDES, Override, OverrideChange, OverrideError, OverrideId, OverrideSpec, TierNumber,
};
use tollgate_wire::peer::StateValue;
use tracing::info;

use super::OperatorState;

impl OperatorState {
    /// Sets all of these overrides or none. Returns when they are [committed](Self::commit).
    ///
    /// # Errors
    /// [`OverrideError`].
    pub async fn set_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> Result<Vec<OverrideChange>, OverrideError> {
        let changes = self.write_overrides(specs)?;
        self.commit().await.map(|()| changes)
    }

    fn write_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> Result<Vec<OverrideChange>, OverrideError> {
        let unix_ms = self.unix_ms();
        let may_shorten = Vec::from_iter(specs.iter().map(|spec| spec.may_shorten));
        let compiled = self.index().compile(specs, unix_ms)?;
        self.require_caught_up()?;
        let mut map = self.map.lock();
        let added = count_new_ids(&map, &compiled);
        if added > 0 && map.override_count() + added > MAX_OVERRIDES {
            return Err(OverrideError::Full);
        }
        let longer_than = |map: &StateMap, index: usize, entry: &Override| {
            let stored = stored_override(map, entry.id).filter(|it| it.outlasts(entry));
            stored.filter(|_| !may_shorten[index]).cloned()
        };
        for (index, entry) in compiled.iter().enumerate() {
            if !entry.is_block() && longer_than(&map, index, entry).is_some() {
                return Err(OverrideError::WouldShorten { index });
            }
        }
        let mut changes = Vec::new();
        for (index, mut entry) in compiled.into_iter().enumerate() {
            let longer = longer_than(&map, index, &entry).filter(|_| entry.is_block());
            if let Some(longer) = &longer {
                (entry.expires_at_ms, entry.note) = (longer.expires_at_ms, longer.note.clone());
            }
            let entry = Arc::new(entry);
            let applied = self.index().override_of_same_key(&entry, unix_ms).cloned();
            let stored = stored_override(&map, entry.id).filter(|it| !it.has_expired(unix_ms));
            let replaced = applied.or_else(|| stored.cloned());
            let value = StateValue::Override(Arc::clone(&entry));
            let change = map.write(unix_ms, self.author(), entry.id.number(), value);
            self.publish(&map, change);
            changes.push(OverrideChange {
                entry,
                replaced,
                is_prolonged: longer.is_some(),
            });
        }
        drop(map);
        self.announce();
        changes.iter().for_each(|it| log(&it.entry, "override set"));
        Ok(changes)
    }

    /// Removes an override. Returns when that is [committed](Self::commit).
    ///
    /// # Errors
    /// [`OverrideError`].
    pub async fn remove_override(&self, id: OverrideId) -> Result<(), OverrideError> {
        self.write_tombstone(id)?;
        self.commit().await
    }

    fn write_tombstone(&self, id: OverrideId) -> Result<(), OverrideError> {
        self.require_caught_up()?;
        let unix_ms = self.unix_ms();
        let mut map = self.map.lock();
        let removed = match stored_override(&map, id) {
            Some(stored) if !stored.has_expired(unix_ms) => Arc::clone(stored),
            Some(_) | None => return Err(OverrideError::UnknownId),
        };
        let change = map.write(unix_ms, self.author(), id.number(), StateValue::Tombstone);
        self.publish(&map, change);
        drop(map);
        self.announce();
        log(&removed, "override removed");
        Ok(())
    }

    /// At most `count` overrides in the order of their ids, starting after `after`.
    ///
    /// # Errors
    /// [`OverrideError::CatchingUp`].
    pub fn list_overrides(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        self.require_caught_up()?;
        let unix_ms = self.unix_ms();
        let map = self.map.lock();
        let entries = map.entries_after(after.map(OverrideId::number));
        let overrides = entries.filter_map(|it| it.as_override());
        let live = overrides.filter(|it| !it.has_expired(unix_ms));
        Ok(live.take(count).cloned().collect())
    }

    fn require_caught_up(&self) -> Result<(), OverrideError> {
        if self.update_caught_up() {
            Ok(())
        } else {
            Err(OverrideError::CatchingUp)
        }
    }

    fn author(&self) -> Author<'_> {
        Author::new(self.context.node.as_str(), self.context.boot.0)
    }
}

fn stored_override(map: &StateMap, id: OverrideId) -> Option<&Arc<Override>> {
    map.entry(id.number())?.as_override()
}

/// How many overrides the map would gain. The others replace a stored one, or each other.
fn count_new_ids(map: &StateMap, overrides: &[Override]) -> usize {
    let ids = overrides.iter().map(|it| it.id);
    let new_ids: BTreeSet<_> = ids
        .filter(|id| stored_override(map, *id).is_none())
        .collect();
    new_ids.len()
}

fn log(entry: &Override, message: &str) {
    let attributes = entry.attributes.iter();
    let attributes: Vec<_> = attributes
        .map(|it| format!("{}={}", it.name, it.value))
        .collect();
    let number = match entry.value {
        _ if entry.is_block() => "block".to_owned(),
        TierNumber::Units(units) => units.to_string(),
        TierNumber::Unlimited => "unlimited".to_owned(),
    };
    info!(id = %entry.id, policy = entry.policy, limit = entry.limit, attributes = attributes.join(", "),
        value = number, expires_at_ms = entry.expires_at_ms, note = entry.note, "{message}");
}

//! Rebuilds the index of overrides for reloaded policies, while checks and changes continue.
//!
//! The rebuild copies the map in short steps, in the order of the ids. A change to an entry that it has already copied
//! is recorded and applied in the next step. Checks use the old index until the new one is complete.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLockReadGuard};
use tollgate_cluster::StateChange;
use tollgate_limit::{Override, OverrideIndex, Policies};
use tracing::warn;

use super::{MAX_READ_AT_ONCE, OperatorState};

#[derive(Debug, Default)]
pub(super) struct Reindexing {
    /// Held for a whole rebuild, so that there is one at a time.
    running: Mutex<()>,
    /// Locked after the map. `None` unless a rebuild is running.
    progress: Mutex<Option<Progress>>,
}

#[derive(Debug)]
struct Progress {
    copied_up_to: u64,
    /// The changes of copied entries since the last step.
    changes: Vec<StateChange>,
}

impl Reindexing {
    /// Records a change of the map. The caller holds the map's lock.
    pub(super) fn record(&self, change: &StateChange) {
        if let Some(progress) = &mut *self.progress.lock()
            && change.new.id <= progress.copied_up_to
        {
            progress.changes.push(change.clone());
        }
    }
}

impl OperatorState {
    /// Builds the index for new policies, and replaces the old one.
    pub(crate) fn replace_policies(&self, policies: Arc<Policies>) {
        let _running = self.reindexing.running.lock();
        let mut index = self.index().for_policies(policies);
        while self.copy_next_entries(&mut index) {}
        // `index` is now the old one. Freeing it takes long, so no lock that checks need is held.
        drop(index);
        let report = self.snapshot();
        if report.inactive > 0 {
            warn!(
                count = report.inactive,
                "overrides do not fit the policies and are inactive; `tollgate overrides list` \
                 says why"
            );
        }
        if report.stale_masks > 0 {
            warn!(
                count = report.stale_masks,
                "overrides of credentials may no longer match; set them again"
            );
        }
    }

    /// One step of the rebuild. The last step swaps `index` with the one in use, and returns false.
    fn copy_next_entries(&self, index: &mut OverrideIndex) -> bool {
        let map = self.map.lock();
        let mut progress = self.reindexing.progress.lock();
        let before = progress.take();
        let entries = map.entries_after(before.as_ref().map(|it| it.copied_up_to));
        let entries: Vec<_> = entries.take(MAX_READ_AT_ONCE).cloned().collect();
        let changes = before.map(|it| it.changes).unwrap_or_default();
        *progress = entries.last().map(|last| Progress {
            copied_up_to: last.id,
            changes: Vec::new(),
        });
        drop(progress);
        if entries.is_empty() {
            changes.iter().for_each(|it| self.catch_up(it, index));
            std::mem::swap(&mut *self.index.write(), index);
            return false;
        }
        MutexGuard::unlock_fair(map);
        changes.iter().for_each(|it| self.catch_up(it, index));
        for entry in entries.iter().filter_map(|it| it.as_override()) {
            self.carry_over(entry, index);
        }
        true
    }

    /// Applies a change that was validated under the old policies.
    fn catch_up(&self, change: &StateChange, index: &mut OverrideIndex) {
        if let Some(old) = change.old.as_ref().and_then(|it| it.as_override()) {
            index.remove(old);
        }
        if let Some(new) = change.new.as_override() {
            self.carry_over(new, index);
        }
    }

    /// Locks the old index for one entry only. A waiting writer would make every check wait with it.
    fn carry_over(&self, entry: &Arc<Override>, index: &mut OverrideIndex) {
        let replaced = self.index();
        index.carry_over(entry, &replaced);
        RwLockReadGuard::unlock_fair(replaced);
    }
}

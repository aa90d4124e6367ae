//! Holds this node's copy of the operator state, and publishes its changes to checks.
//!
//! The replicated map is the truth. Each change to it is *published*, under the map's lock, to what checks read: the
//! index of overrides and the switch board. `override_edits` changes the map's overrides, `saver` saves the map, and
//! `pull` replicates it: a node *announces* a hash of its map, and a peer with another hash pulls the entries that it
//! lacks.
//!
//! Invariant: the map's lock and the index's lock are held only for a bounded number of entries, because the threads
//! that serve checks take both.

mod expiry_clock;
mod override_edits;
mod pull;
mod reindex;
mod saver;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tollgate_cluster::{
    Author, StateChange, StateMap, Switch, SwitchBoard,
    snapshot::{self, OverridesSnapshot},
};
use tollgate_limit::{Attributes, Limit, NodeId, Override, OverrideId, OverrideIndex, Policy};
use tollgate_wire::{
    identity::BootId,
    peer::{Register, StateEntry, StateValue, Switches},
};
use tracing::{info, warn};

use self::{expiry_clock::ExpiryClock, pull::PullQueue, reindex::Reindexing, saver::DiskStatus};
use crate::{
    clock::{Clock as _, TokioClock},
    owner::LocalNode,
    routes::RouteTable,
    status::StatusBoard,
    watch,
};

/// The ids of the switches' entries in the map.
const KILL_ID: u64 = 0;
const SHADOW_ID: u64 = 1;
/// An entry's version includes the boot id of the node that wrote it. Switches are saved with this id instead.
const SWITCH_BOOT: u64 = 0;
/// The most overrides that expire in one call, to keep it short. Checks ignore expired overrides that remain.
const MAX_EXPIRED_AT_ONCE: usize = 2_000;
/// The most entries that a reload or a save reads under one lock.
const MAX_READ_AT_ONCE: usize = 256;

/// This node's copy of the overrides, blocks and switches.
#[derive(Debug)]
pub struct OperatorState {
    map: Mutex<StateMap>,
    index: RwLock<OverrideIndex>,
    /// Lets a check skip the index and its lock.
    has_overrides: AtomicBool,
    pub(crate) switches: Arc<SwitchBoard>,
    /// The map's sequence number, which counts its changes.
    sequence: watch::Sender<u64>,
    /// The latest sequence number whose changes some peer is known to have.
    replicated_up_to: watch::Sender<u64>,
    /// Whether the last change that was committed timed out waiting for a peer.
    is_unconfirmed: AtomicBool,
    reindexing: Reindexing,
    expiry_clock: Mutex<ExpiryClock>,
    /// Set if the node has persistence.
    disk: OnceLock<DiskStatus>,
    pulls: PullQueue,
    context: Context,
}

#[derive(Debug)]
struct Context {
    node: NodeId,
    boot: BootId,
    clock: TokioClock,
    routes: Arc<RouteTable>,
    statuses: Arc<StatusBoard>,
}

impl OperatorState {
    pub(crate) fn new(
        index: OverrideIndex,
        local: &LocalNode,
        routes: Arc<RouteTable>,
        statuses: Arc<StatusBoard>,
    ) -> Self {
        let context = Context {
            node: local.node.clone(),
            boot: local.boot,
            clock: local.clock.clone(),
            routes,
            statuses,
        };
        Self {
            map: Mutex::default(),
            index: RwLock::new(index),
            has_overrides: AtomicBool::new(false),
            switches: Arc::default(),
            sequence: watch::Sender::new(0),
            replicated_up_to: watch::Sender::new(0),
            is_unconfirmed: AtomicBool::new(false),
            reindexing: Reindexing::default(),
            expiry_clock: Mutex::default(),
            disk: OnceLock::new(),
            pulls: PullQueue::default(),
            context,
        }
    }

    /// The index, or `None` after one atomic read if there are no overrides. Do not hold it across a change.
    #[inline]
    pub fn index_if_nonempty(&self) -> Option<RwLockReadGuard<'_, OverrideIndex>> {
        let has_overrides = self.has_overrides.load(Ordering::Relaxed);
        has_overrides.then(|| self.index())
    }

    /// The overrides under this node's policies. Changes wait for this guard, and checks for them, so drop it at once.
    pub fn index(&self) -> RwLockReadGuard<'_, OverrideIndex> {
        self.index.read()
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        self.context.clock.unix_millis(self.context.clock.now())
    }

    /// The override that sets a limit's number for these attributes. [`Limit::rule_under`] gives the resulting rule.
    pub fn override_for(
        &self,
        limit: &Limit,
        attributes: &Attributes<'_>,
    ) -> Option<Arc<Override>> {
        let index = self.index_if_nonempty()?;
        index
            .find_override(limit, attributes, self.unix_ms())
            .cloned()
    }

    /// The block that refuses checks of a policy with these attributes.
    pub fn block_for(
        &self,
        policy: (&str, &Policy),
        attributes: &Attributes<'_>,
    ) -> Option<Arc<Override>> {
        let (unix_ms, node) = (self.unix_ms(), &self.context.node);
        let block = self
            .index_if_nonempty()?
            .block_check(policy, attributes, unix_ms, node)?;
        let id = block.override_id()?;
        let previous = OverrideId::new(id.number().saturating_sub(1));
        let next = self.list_overrides(Some(previous), 1).ok()?.pop();
        next.filter(|it| it.id == id)
    }

    /// The switches as this node knows them.
    pub fn switches(&self) -> snapshot::Switches {
        snapshot::Switches {
            kill: self.switches.is_killed(),
            shadow: self.switches.is_shadow(),
        }
    }

    /// Sets the cluster-wide kill or shadow switch. The change reaches every node within a second.
    pub fn set_switch(&self, switch: Switch, on: bool) {
        let id = match switch {
            Switch::Kill => KILL_ID,
            Switch::Shadow => SHADOW_ID,
        };
        let author = Author::new(self.context.node.as_str(), SWITCH_BOOT);
        let mut map = self.map.lock();
        let change = map.write(self.unix_ms(), author, id, StateValue::Switch(on));
        self.publish(&map, change);
    }

    fn merge(&self, entries: impl IntoIterator<Item = Arc<StateEntry>>) {
        let unix_ms = self.unix_ms();
        let mut map = self.map.lock();
        for entry in entries {
            let change = map.merge(unix_ms, entry);
            self.publish(&map, change);
        }
    }

    /// Turns expired overrides into tombstones. Call it regularly.
    pub(crate) fn expire(&self) {
        let now = self.context.clock.now();
        let unix_ms = self.context.clock.unix_millis(now);
        let unix_ms = self.expiry_clock.lock().update(now, unix_ms);
        let mut map = self.map.lock();
        let mut count = 0;
        while count < MAX_EXPIRED_AT_ONCE
            && let Some(change) = map.poll_expired(unix_ms)
        {
            self.publish(&map, Some(change));
            count += 1;
        }
        if count > 0 {
            info!(count, "overrides expired");
        }
    }

    /// Publishes a change of the map, if there was one. The caller holds the map's lock, which keeps changes in order.
    fn publish(&self, map: &StateMap, change: Option<StateChange>) {
        let Some(change) = change else {
            return;
        };
        self.update_index(&change);
        self.reindexing.record(&change);
        self.has_overrides
            .store(map.override_count() > 0, Ordering::Relaxed);
        self.context.statuses.set_state_digest(map.digest());
        self.sequence.send_replace(map.sequence());
        if let Some(switches) = switches_of_entry(&change.new) {
            self.publish_switches(&switches);
        }
    }

    fn update_index(&self, change: &StateChange) {
        let mut index = self.index.write();
        if let Some(old) = change.old.as_ref().and_then(|it| it.as_override()) {
            index.remove(old);
        }
        if let Some(new) = change.new.as_override() {
            index.insert(new);
        }
    }

    fn publish_switches(&self, switches: &Switches) {
        self.switches.merge(switches);
        let (kill, shadow) = (self.switches.is_killed(), self.switches.is_shadow());
        warn!(kill, shadow, "the switches of the cluster were set");
        self.announce();
    }

    /// Sends the map's digest to every peer.
    fn announce(&self) {
        for link in self.context.routes.load().links() {
            link.send_operator_state();
        }
    }

    fn current_sequence(&self) -> u64 {
        *self.sequence.borrow()
    }

    pub(crate) fn snapshot(&self) -> OverridesSnapshot {
        let map = self.map.lock();
        let index = self.index();
        OverridesSnapshot {
            overrides: map.override_count(),
            inactive: index.inactive_count(),
            stale_masks: index.stale_mask_count(),
            tombstones: map.tombstone_count(),
            save_error: self.disk.get().and_then(DiskStatus::error),
            damaged_file: self.disk.get().and_then(DiskStatus::damaged_file),
        }
    }
}

/// Converts a switch to the form that the switch board uses. `None` for any other entry.
fn switches_of_entry(entry: &StateEntry) -> Option<Switches> {
    let StateValue::Switch(on) = entry.value else {
        return None;
    };
    let register = Register {
        counter: entry.version.millis,
        node: entry.version.node.clone(),
        on,
    };
    let mut switches = Switches::default();
    match entry.id {
        KILL_ID => switches.kill = register,
        SHADOW_ID => switches.shadow = register,
        _ => return None,
    }
    Some(switches)
}

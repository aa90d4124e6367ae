//! The hash table of one shard: an [`Index`] from keys to handles (locations), and the [`Arena`]s that hold the cells.
//!
//! All cells of a key have the same hash, so one probe sequence finds them all. The table counts its bytes, and the
//! shard enforces the budget.
//!
//! Invariant: every cell has exactly one handle in the index, and every handle leads to a cell.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_limit::{
    KeyHash, LimitId, Nanos, Rule,
    series::{SeriesRef, span::supersedes},
};

use super::{
    accounts::Accounts,
    arena::{Arena, Handle},
    cell::{
        self, CounterId, Identity, Role,
        remote::{self, OwnedSeries},
        total,
    },
    hash_index::Index,
    slot_mask::SlotMask,
    summary::Summary,
};

/// Lists of a counter's cells hold this many without allocating.
pub(super) const INLINE_CELLS: usize = 8;

/// A hash table of cells. The fields that a lookup reads come first.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Table {
    index: Index,
    /// The cells of bans and pauses, in any role.
    ban_count: usize,
    /// Whether a cell may have changed since the last sweep.
    is_written: bool,
    /// One arena for each cell length that was ever needed, even if it is empty now.
    arenas: SmallVec<Arena, 1>,
    remote_count: usize,
    tombstone_count: usize,
    /// An upper bound on the versions of all removed totals. Replicas keep only the highest version of a total's
    /// counts, so this store must never reuse a version.
    highest_removed_version: u64,
    tracked: TrackedCounters,
    accounts: Arc<Accounts>,
    /// The bytes of the cells that record used receipts.
    receipt_bytes: usize,
    /// Stale while `is_written`.
    summary: Option<Summary>,
}

/// The number of counters in some of the shard's slots, which each insertion and removal updates. It lets the store
/// report how many keys it owns without a scan. A counter counts if it has a *live* cell, which is any cell but a
/// tombstone.
#[derive(Debug)]
struct TrackedCounters {
    slots: SlotMask,
    count: usize,
}

impl Default for TrackedCounters {
    fn default() -> Self {
        Self {
            slots: SlotMask::ALL,
            count: 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    Total(Handle),
    /// The counter has remote series but no total, as on a replica.
    RemoteOnly,
    /// The counter has no cells, or only tombstones.
    Missing,
}

impl Table {
    pub(super) fn new(accounts: Arc<Accounts>) -> Self {
        Self {
            index: Index::default(),
            ban_count: 0,
            is_written: false,
            arenas: SmallVec::new(),
            remote_count: 0,
            tombstone_count: 0,
            highest_removed_version: 0,
            tracked: TrackedCounters::default(),
            accounts,
            receipt_bytes: 0,
            summary: None,
        }
    }

    /// The number of cells, in all roles.
    pub(super) const fn len(&self) -> usize {
        self.index.len()
    }

    /// The number of cells in the role of a total.
    pub(super) const fn total_count(&self) -> usize {
        let others = self.remote_count.saturating_add(self.tombstone_count);
        self.len().saturating_sub(others)
    }

    pub(super) const fn has_bans(&self) -> bool {
        self.ban_count > 0
    }

    pub(super) const fn remote_count(&self) -> usize {
        self.remote_count
    }

    pub(super) const fn tombstone_count(&self) -> usize {
        self.tombstone_count
    }

    /// Returns the number of counters in `slots`, and keeps it current from now on. Scans the table only if the slots
    /// differ from the last call's.
    pub(super) fn track_counters_in(&mut self, slots: SlotMask) -> usize {
        if self.tracked.slots != slots {
            self.tracked.slots = slots;
            let one_cell_per_counter = self.cells().filter(|(handle, cell)| {
                self.is_tracked(cell) && self.first_live_sibling(cell) == Some(*handle)
            });
            self.tracked.count = one_cell_per_counter.count();
        }
        self.tracked.count
    }

    fn is_tracked(&self, cell: &[u64]) -> bool {
        is_live(cell) && cell::key_of(cell).is_some_and(|key| self.tracked.slots.contains(key))
    }

    /// The first live cell in the index that belongs to the same counter as `cell`. That may be `cell` itself.
    fn first_live_sibling(&self, cell: &[u64]) -> Option<Handle> {
        let id = CounterId::of_cell(cell)?;
        self.index.find(id.key.low(), |handle| {
            self.cell(handle)
                .is_some_and(|other| cell::belongs_to(other, id) && is_live(other))
        })
    }

    /// Whether a cell is the only live one of a tracked counter. The cell must not be in the index.
    fn is_sole_tracked_cell(&self, handle: Handle) -> bool {
        self.cell(handle).is_some_and(|cell| {
            // A counter has one total, so a table without remote series needs no lookup.
            self.is_tracked(cell)
                && (self.remote_count == 0 || self.first_live_sibling(cell).is_none())
        })
    }

    /// A new total must start above this version, or replicas would ignore it as stale.
    pub(super) const fn highest_removed_version(&self) -> u64 {
        self.highest_removed_version
    }

    pub(super) fn raise_highest_removed_version(&mut self, version: u64) {
        self.highest_removed_version = self.highest_removed_version.max(version);
    }

    /// The summary from the last sweep, unless a write has outdated it.
    pub(super) fn summary(&self) -> Option<Summary> {
        self.summary.filter(|_| !self.is_written)
    }

    pub(super) const fn is_written(&self) -> bool {
        self.is_written
    }

    pub(super) const fn set_summary(&mut self, summary: Option<Summary>) {
        self.summary = summary;
        self.is_written = false;
    }

    // Lookups.

    #[inline]
    pub(super) fn cell(&self, handle: Handle) -> Option<&[u64]> {
        cell_at(&self.arenas, handle)
    }

    #[inline]
    pub(super) fn cell_mut(&mut self, handle: Handle) -> Option<&mut [u64]> {
        self.is_written = true;
        let arena = self.arenas.get_mut(handle.arena())?;
        arena.cell_mut(handle.index())
    }

    #[inline]
    pub(super) fn total(&self, id: CounterId) -> Option<&[u64]> {
        self.cell(self.total_handle(id)?)
    }

    #[inline]
    pub(super) fn total_mut(&mut self, id: CounterId) -> Option<&mut [u64]> {
        self.cell_mut(self.total_handle(id)?)
    }

    #[inline]
    fn total_handle(&self, id: CounterId) -> Option<Handle> {
        let arenas = &self.arenas;
        self.index.find(id.key.low(), |handle| {
            cell_at(arenas, handle).is_some_and(|cell| cell::is_total_of(cell, id))
        })
    }

    /// Finds a counter's total and, in the same pass, whether it has remote series.
    #[inline]
    pub(super) fn look_up(&self, id: CounterId) -> Lookup {
        let arenas = &self.arenas;
        let mut without_total = Lookup::Missing;
        let total = self.index.find(id.key.low(), |handle| {
            let Some(cell) = cell_at(arenas, handle) else {
                return false;
            };
            // A cell spans several cache lines. Reading its end now lets their misses overlap.
            std::hint::black_box((cell.get(cell.len() / 2).copied(), cell.last().copied()));
            if cell::is_total_of(cell, id) {
                return true;
            }
            if cell::belongs_to(cell, id) && cell::role(cell) == Role::Remote {
                without_total = Lookup::RemoteOnly;
            }
            false
        });
        total.map_or(without_total, Lookup::Total)
    }

    /// See [`Index::prefetch`].
    #[inline]
    pub(super) fn prefetch(&self, key: KeyHash) {
        self.index.prefetch(key.low());
    }

    pub(super) fn any_handle_of_key(&self, key: KeyHash) -> Option<Handle> {
        self.index.find(key.low(), |handle| {
            let cell = self.cell(handle);
            cell.is_some_and(|cell| cell::has_key(cell, key))
        })
    }

    pub(super) fn handles_of(&self, id: CounterId) -> SmallVec<Handle, INLINE_CELLS> {
        let mut handles = SmallVec::new();
        self.visit_counter(id, |handle, _| handles.push(handle));
        handles
    }

    /// The handle of a writer's remote series or tombstone.
    pub(super) fn writer_handle(&self, id: CounterId, writer: u64) -> Option<Handle> {
        let mut found = None;
        self.visit_counter(id, |handle, cell| {
            if cell::role(cell) != Role::Total && cell::writer(cell) == writer {
                found = Some(handle);
            }
        });
        found
    }

    /// A writer's remote series or tombstone.
    pub(super) fn writer_cell(&self, id: CounterId, writer: u64) -> Option<&[u64]> {
        self.cell(self.writer_handle(id, writer)?)
    }

    /// The total, series or tombstone of the counter whose id [`supersedes`] `writer`, and any other such id.
    pub(super) fn superseding(&self, id: CounterId, mut writer: u64) -> Option<&[u64]> {
        let mut found = None;
        self.visit_counter(id, |handle, cell| {
            let other = match cell::role(cell) {
                Role::Total => total::explicit_writer(cell),
                Role::Remote | Role::Tombstone => Some(cell::writer(cell)),
            };
            if let Some(sum) = other.filter(|other| supersedes(*other, writer)) {
                found = Some(handle);
                writer = sum;
            }
        });
        self.cell(found.filter(|_| id.identity.can_combine_series())?)
    }

    pub(super) fn remote_series(&self, id: CounterId) -> SmallVec<SeriesRef<'_>, INLINE_CELLS> {
        let handles = self.handles_of(id);
        let cells = handles.iter().filter_map(|handle| self.cell(*handle));
        cells.filter_map(remote::read).collect()
    }

    /// Copies the remote series of all writers but `writer`.
    pub(super) fn series_except(&self, id: CounterId, writer: u64) -> SmallVec<OwnedSeries, 1> {
        let mut others = SmallVec::new();
        self.visit_counter(id, |_, cell| {
            if cell::writer(cell) != writer {
                others.extend(OwnedSeries::of(cell));
            }
        });
        others
    }

    /// The rule of a counter's total, or else that of its most recently charged series. Returns `None` if the counter
    /// records a ban, which has no rule.
    pub(super) fn newest_rule(&self, now: Nanos, id: CounterId) -> Option<Rule> {
        if let Some(total) = self.total(id) {
            return cell::rule_of(total);
        }
        let (mut newest_charge, mut rule) = (None, None);
        self.visit_counter(id, |_, cell| {
            if let Some(series) = remote::read(cell)
                && newest_charge.is_none_or(|newest| series.local_updated_at(now) > newest)
            {
                newest_charge = Some(series.local_updated_at(now));
                rule = cell::rule_of(cell);
            }
        });
        rule
    }

    /// The number of a counter's series. The total counts as one, since it holds this store's own.
    pub(super) fn series_count(&self, id: CounterId) -> usize {
        let mut count = 0_usize;
        self.visit_counter(id, |_, cell| {
            count = count.saturating_add(usize::from(is_live(cell)));
        });
        count
    }

    /// The counters in `slots` that have a cell of this role.
    pub(super) fn counters_with(&self, role: Role, slots: SlotMask) -> Vec<CounterId> {
        let cells = self.cells().filter(|(_, cell)| cell::role(cell) == role);
        let ids = cells.filter_map(|(_, cell)| CounterId::of_cell(cell));
        let mut ids: Vec<_> = ids.filter(|id| slots.contains(id.key)).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// The writers that have a tombstone in a counter.
    pub(super) fn deleted_writers(&self, id: CounterId) -> SmallVec<u64, 2> {
        let mut writers = SmallVec::new();
        self.visit_counter(id, |_, cell| {
            if cell::role(cell) == Role::Tombstone {
                writers.push(cell::writer(cell));
            }
        });
        writers
    }

    /// Whether a remote series or a tombstone of a counter must still be sent to the replicas. If so, the counter is
    /// already in the replication queue.
    pub(super) fn has_unsent_copy(&self, id: CounterId) -> bool {
        let mut found = false;
        self.visit_counter(id, |_, cell| {
            found |= cell::role(cell) != Role::Total && cell::is_unsent(cell);
        });
        found
    }

    /// Visits all cells of a counter, in any role.
    pub(super) fn visit_counter(&self, id: CounterId, mut visit: impl FnMut(Handle, &[u64])) {
        self.visit_key(id.key, |handle, cell| {
            if cell::belongs_to(cell, id) {
                visit(handle, cell);
            }
        });
    }

    /// Visits all cells of all counters of a key.
    pub(super) fn visit_key(&self, key: KeyHash, mut visit: impl FnMut(Handle, &[u64])) {
        self.visit_probe_sequence(key.low(), |handle, cell| {
            if cell::has_key(cell, key) {
                visit(handle, cell);
            }
        });
    }

    /// Visits the cells of all keys whose low half is `hash`.
    pub(super) fn visit_hash(&self, hash: u64, mut visit: impl FnMut(&[u64])) {
        self.visit_probe_sequence(hash, |_, cell| {
            if cell::hash_of(cell) == hash {
                visit(cell);
            }
        });
    }

    /// Visits every cell that may have this hash, by a search that never matches.
    #[inline]
    fn visit_probe_sequence(&self, hash: u64, mut visit: impl FnMut(Handle, &[u64])) {
        self.index.find(hash, |handle| {
            if let Some(cell) = self.cell(handle) {
                visit(handle, cell);
            }
            false
        });
    }

    /// All cells, each arena from its end. Removing cells in this order never moves one that is still to come.
    pub(super) fn cells(&self) -> impl Iterator<Item = (Handle, &[u64])> {
        self.arenas.iter().enumerate().flat_map(|(number, arena)| {
            let indexes = (0..arena.len()).rev();
            indexes.filter_map(move |index| Some((Handle::new(number, index), arena.cell(index)?)))
        })
    }

    /// Visits all cells. `change` must leave each cell's counter and role as they are.
    pub(super) fn for_each_mut(&mut self, mut change: impl FnMut(&mut [u64])) {
        self.is_written = true;
        for arena in &mut self.arenas {
            for index in 0..arena.len() {
                change(arena.cell_mut(index).unwrap_or_default());
            }
        }
    }

    // Insertion and removal.

    /// Adds a cell of `length` words, which `init` fills. The caller has made room for it; spare
    /// capacity is allocated only while the table stays within `max_bytes`.
    pub(super) fn insert(
        &mut self,
        key: KeyHash,
        length: usize,
        max_bytes: usize,
        init: impl FnOnce(&mut [u64]),
    ) -> Handle {
        self.is_written = true;
        let number = self.arena_number(length).unwrap_or_else(|| {
            self.arenas.push(Arena::new(length));
            self.arenas.len().saturating_sub(1)
        });
        let bytes = self.bytes().saturating_add(self.index.bytes_for_one_more());
        let Some(arena) = self.arenas.get_mut(number) else {
            // Unreachable: the arena was found or added above.
            return Handle::new(number, 0);
        };
        let index = arena.push(max_bytes.saturating_sub(bytes));
        if let Some(cell) = arena.cell_mut(index) {
            init(cell);
            self.ban_count = self.ban_count.saturating_add(is_ban(cell).into());
            match cell::role(cell) {
                Role::Total => {}
                Role::Remote => self.remote_count = self.remote_count.saturating_add(1),
                Role::Tombstone => self.tombstone_count = self.tombstone_count.saturating_add(1),
            }
        }
        let handle = Handle::new(number, index);
        self.account_for(handle, 1);
        if self.is_sole_tracked_cell(handle) {
            self.tracked.count = self.tracked.count.saturating_add(1);
        }
        let arenas = &self.arenas;
        self.index
            .insert(key.low(), handle, |other| hash_at(arenas, other));
        handle
    }

    /// Removes a cell. The last cell of its arena moves into the gap and takes over `handle`.
    pub(super) fn remove(&mut self, handle: Handle) {
        let Some(cell) = self.cell(handle) else {
            return;
        };
        let (hash, role, version) = (cell::hash_of(cell), cell::role(cell), cell::version(cell));
        self.ban_count = self.ban_count.saturating_sub(is_ban(cell).into());
        self.is_written = true;
        self.account_for(handle, -1);
        let arenas = &self.arenas;
        self.index
            .remove(hash, handle, |other| hash_at(arenas, other));
        if self.is_sole_tracked_cell(handle) {
            self.tracked.count = self.tracked.count.saturating_sub(1);
        }
        match role {
            Role::Total => self.raise_highest_removed_version(version),
            Role::Remote => self.remote_count = self.remote_count.saturating_sub(1),
            Role::Tombstone => self.tombstone_count = self.tombstone_count.saturating_sub(1),
        }
        let Some(arena) = self.arenas.get_mut(handle.arena()) else {
            return;
        };
        if let Some(last) = arena.swap_remove(handle.index()) {
            let moved = Handle::new(handle.arena(), last);
            let hash = arena.cell(handle.index()).map_or(0, cell::hash_of);
            let was_indexed = self.index.replace(hash, moved, handle);
            debug_assert!(was_indexed, "every cell has a handle");
        }
    }

    /// Removes several cells. The highest handle goes first, because a removal only moves a cell with a higher handle.
    pub(super) fn remove_all(&mut self, mut handles: Vec<Handle>) {
        if handles.len() == self.len() {
            return self.remove_every_cell();
        }
        handles.sort_unstable_by(|a, b| b.cmp(a));
        for handle in handles {
            self.remove(handle);
        }
    }

    /// Empties the table without updating the index for each cell.
    fn remove_every_cell(&mut self) {
        let cells = self.cells().map(|(_, cell)| cell);
        let totals = cells.filter(|cell| cell::role(cell) == Role::Total);
        let highest_version = totals.map(cell::version).max();
        self.raise_highest_removed_version(highest_version.unwrap_or(0));
        self.clear();
    }

    /// Removes all cells of a key. Returns whether it had any.
    pub(super) fn remove_key(&mut self, key: KeyHash) -> bool {
        let mut removed = false;
        while let Some(handle) = self.any_handle_of_key(key) {
            self.remove(handle);
            removed = true;
        }
        removed
    }

    pub(super) fn remove_total(&mut self, id: CounterId) {
        if let Some(handle) = self.total_handle(id) {
            self.remove(handle);
        }
    }

    /// Removes a writer's remote series or tombstone.
    pub(super) fn remove_writer(&mut self, id: CounterId, writer: u64) {
        if let Some(handle) = self.writer_handle(id, writer) {
            self.remove(handle);
        }
    }

    pub(super) fn remove_remote(&mut self, id: CounterId) {
        while let Some(handle) = self.handles_of(id).into_iter().find(|handle| {
            let cell = self.cell(*handle);
            cell.is_some_and(|cell| cell::role(cell) == Role::Remote)
        }) {
            self.remove(handle);
        }
    }

    /// Removes all cells and frees their memory.
    pub(super) fn clear(&mut self) {
        self.add_to(&self.accounts, -1);
        *self = Self {
            highest_removed_version: self.highest_removed_version,
            tracked: TrackedCounters {
                slots: self.tracked.slots,
                count: 0,
            },
            ..Self::new(Arc::clone(&self.accounts))
        };
    }

    // Limits.

    /// Gives `key` and all its cells the same limit, and returns the key. Call it before writing a key's cells.
    ///
    /// A key from a receipt or an older release takes the limit of its cells. Any other key gives its limit to them.
    pub(super) fn share_limit(&mut self, key: KeyHash) -> KeyHash {
        while let Some(handle) = self.index.find(key.low(), |handle| {
            self.cell(handle)
                .is_some_and(|cell| cell::has_key(cell, key) && cell::limit_of(cell) != key.limit())
        }) {
            if key.limit() == LimitId::UNKNOWN {
                return self.cell(handle).and_then(cell::key_of).unwrap_or(key);
            }
            self.account_for(handle, -1);
            cell::set_limit(self.cell_mut(handle).unwrap_or_default(), key.limit());
            self.account_for(handle, 1);
        }
        key
    }

    /// The counters that record used receipts. One with several cells is listed several times.
    pub(super) fn claims(&self) -> Vec<CounterId> {
        if self.receipt_bytes == 0 {
            return Vec::new();
        }
        let cells = self.cells().map(|(_, cell)| cell);
        let claims = cells.filter(|cell| cell::limit_of(cell) == LimitId::USED_RECEIPTS);
        claims.filter_map(CounterId::of_cell).collect()
    }

    pub(super) const fn accounts(&self) -> &Arc<Accounts> {
        &self.accounts
    }

    /// Prepares the table for a move to the store that has these accounts.
    pub(super) fn move_to(&mut self, accounts: Arc<Accounts>) {
        self.add_to(&self.accounts, -1);
        self.accounts = accounts;
        self.add_to(&self.accounts, 1);
    }

    /// Adds a cell to its limit's account if `sign` is 1, and subtracts it if `sign` is -1.
    fn account_for(&mut self, handle: Handle, sign: isize) {
        let (account, change) = account_entry(self.cell(handle).unwrap_or_default(), sign);
        self.accounts.record(account, change);
        if account.limit == LimitId::USED_RECEIPTS {
            self.receipt_bytes = self.receipt_bytes.saturating_add_signed(change);
        }
    }

    /// Adds or subtracts all cells. It sums each run of one account's cells first, which spares the accounts' lock.
    pub(super) fn add_to(&self, accounts: &Accounts, sign: isize) {
        let mut entries = self
            .cells()
            .map(|(_, cell)| account_entry(cell, sign))
            .peekable();
        while let Some((account, mut change)) = entries.next() {
            while let Some((_, more)) = entries.next_if(|(next, _)| *next == account) {
                change = change.saturating_add(more);
            }
            accounts.record(account, change);
        }
    }

    // Memory.

    /// Calls [`Arena::reserve_chunk`] for cells of `length` words.
    pub(super) fn reserve_chunk(&mut self, length: usize) {
        let mut arenas = self.arenas.iter_mut();
        if let Some(arena) = arenas.find(|arena| arena.cell_length() == length) {
            arena.reserve_chunk();
        }
    }

    /// Frees unused capacity.
    pub(super) fn trim(&mut self) {
        self.arenas.iter_mut().for_each(Arena::trim);
        let arenas = &self.arenas;
        self.index.trim(|handle| hash_at(arenas, handle));
    }

    /// The bytes allocated on the heap, without the cells of used receipts, which have a budget of their own.
    pub(super) fn bytes(&self) -> usize {
        let cells = self.arenas.iter().map(Arena::bytes);
        cells
            .fold(self.arena_list_bytes(), usize::saturating_add)
            .saturating_add(self.index.bytes())
            .saturating_sub(self.receipt_bytes)
    }

    /// The additional bytes that inserting a cell of `length` words needs.
    pub(super) fn bytes_for_one_more(&self, length: usize) -> usize {
        let arena = self.arena_number(length);
        let cell = match arena.and_then(|number| self.arenas.get(number)) {
            Some(arena) => arena.bytes_for_one_more(),
            None => self.bytes_for_new_arena(length),
        };
        cell.saturating_add(self.index.bytes_for_one_more())
    }

    /// The bytes that the table would need if a cell of `length` words were its only one.
    pub(super) fn bytes_if_alone(&self, length: usize) -> usize {
        // The list of arenas never shrinks.
        self.arena_list_bytes()
            .saturating_add(self.bytes_for_new_arena(length))
            .saturating_add(Index::default().bytes_for_one_more())
    }

    /// The bytes for the first cell of a new arena, and for doubling the list of arenas if it is full.
    fn bytes_for_new_arena(&self, length: usize) -> usize {
        let cell = Arena::new(length).bytes_for_one_more();
        if self.arenas.len() < self.arenas.capacity() {
            return cell;
        }
        let doubled = self.arenas.capacity().saturating_mul(2);
        let doubled = doubled.saturating_mul(size_of::<Arena>());
        cell.saturating_add(doubled.saturating_sub(self.arena_list_bytes()))
    }

    fn arena_list_bytes(&self) -> usize {
        if self.arenas.spilled() {
            self.arenas.capacity().saturating_mul(size_of::<Arena>())
        } else {
            0
        }
    }

    fn arena_number(&self, length: usize) -> Option<usize> {
        let mut arenas = self.arenas.iter();
        arenas.position(|arena| arena.cell_length() == length)
    }

    #[cfg(test)]
    pub(super) fn arena_count(&self) -> usize {
        self.arenas.len()
    }

    /// Asserts that cells and handles correspond, and that the byte counts match a recount.
    #[cfg(test)]
    pub(super) fn assert_invariants(&self) {
        let in_arenas: usize = self.arenas.iter().map(Arena::len).sum();
        assert_eq!(self.len(), in_arenas);
        assert_eq!(
            self.ban_count,
            self.cells().filter(|(_, cell)| is_ban(cell)).count()
        );
        for (handle, cell) in self.cells() {
            let found = self.index.find(cell::hash_of(cell), |it| it == handle);
            assert_eq!(found, Some(handle), "every cell has a handle");
        }
        assert!(self.index.iter().all(|handle| self.cell(handle).is_some()));
        self.arenas.iter().for_each(Arena::assert_invariants);
        let counted = self.cells().filter(|(_, cell)| self.is_tracked(cell));
        let ids = counted.map(|(_, cell)| CounterId::of_cell(cell));
        let ids: std::collections::BTreeSet<_> = ids.collect();
        assert_eq!(self.tracked.count, ids.len());
    }
}

fn account_entry(cell: &[u64], sign: isize) -> (cell::Account, isize) {
    let bytes = size_of_val(cell).cast_signed();
    (cell::account_of(cell), bytes.saturating_mul(sign))
}

/// Whether a cell holds counts, as a total or a remote series does.
fn is_live(cell: &[u64]) -> bool {
    cell::role(cell) != Role::Tombstone
}

fn is_ban(cell: &[u64]) -> bool {
    Identity::of_cell(cell) == Some(Identity::BAN)
}

fn cell_at(arenas: &[Arena], handle: Handle) -> Option<&[u64]> {
    arenas.get(handle.arena())?.cell(handle.index())
}

fn hash_at(arenas: &[Arena], handle: Handle) -> u64 {
    cell_at(arenas, handle).map_or(0, cell::hash_of)
}

//! Keeps all [blocks](super::block) of refusals within one budget of memory.
//!
//! A full block takes no further rows, and a full history halves its largest block. A row that finds no room is not
//! dropped, but gives up one attribute, and is added to the block that lacks those values. A million addresses of one
//! customer thus become one row for that customer, and a million anonymous ones a row without any value.
//!
//! Invariants: no refusal is lost before its hour is dropped, and a flood takes values only from the largest block.

use std::mem;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::block::{Added, Block, BlockChanges, Cell, Counters, Display, Head, Key};

pub(super) const MAX_BYTES: usize = 16 << 20;
/// If no block is larger, the oldest hour is dropped instead.
const MIN_ROWS_TO_HALVE: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Refusals {
    blocks: HashTable<Block>,
    state: RandomState,
    bytes: usize,
    /// Earlier hours have been dropped.
    first_hour: u64,
    has_removals: bool,
}

impl Refusals {
    pub(super) fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.blocks.iter()
    }

    pub(super) fn block(&self, id: u64) -> Option<&Block> {
        self.blocks.find(id, |block| block.id == id)
    }

    pub(super) const fn first_hour(&self) -> u64 {
        self.first_hour
    }

    /// Returns whether the refusal has started a cell.
    #[inline]
    pub(super) fn add(
        &mut self,
        key: &mut Key<'_>,
        counters: Counters,
        cell: Cell,
        display: Display<'_>,
    ) -> bool {
        let is_new = self.add_unbounded(key, counters, cell, display);
        if is_new {
            self.fit();
        }
        is_new
    }

    #[inline]
    fn add_unbounded(
        &mut self,
        key: &mut Key<'_>,
        counters: Counters,
        cell: Cell,
        display: Display<'_>,
    ) -> bool {
        loop {
            let row_id = key.row_id(&self.state);
            let block = self.block_mut(key.block_id(&self.state), || Head::of(key));
            match block.add(row_id, key, counters, cell, display) {
                Added::ToKnownCell => return false,
                Added::InNewCell(bytes) => {
                    self.bytes += bytes;
                    return true;
                }
                Added::Overflow(column) => {
                    // Only a damaged record can name a column without values.
                    let value = key.values.get_mut(column);
                    if value.and_then(|value| value.text.take()).is_none() {
                        return false;
                    }
                }
            }
        }
    }

    #[inline]
    fn block_mut(&mut self, id: u64, head: impl FnOnce() -> Head) -> &mut Block {
        let entry = self.blocks.entry(id, |it| it.id == id, |it| it.id);
        let entry = entry.or_insert_with(|| {
            let block = Block::new(id, head());
            self.bytes += block.bytes();
            block
        });
        entry.into_mut()
    }

    /// Frees memory until the budget holds.
    #[cold]
    pub(super) fn fit(&mut self) {
        while self.bytes > MAX_BYTES {
            if !self.halve_largest() {
                let oldest = self.blocks.iter().map(|block| block.head.hour).min();
                self.drop_before(oldest.unwrap_or_default() + 1);
            }
        }
    }

    fn halve_largest(&mut self) -> bool {
        let blocks = self.blocks.iter_mut();
        let blocks = blocks.filter(|block| block.rows.len() >= MIN_ROWS_TO_HALVE);
        let Some(largest) = blocks.max_by_key(|block| block.bytes()) else {
            return false;
        };
        let before = largest.bytes();
        let Some((rows, column)) = largest.halve() else {
            return false;
        };
        self.bytes = self.bytes + largest.bytes() - before;
        let head = largest.head.clone();
        for row in &rows {
            let mut key = head.key(Some(row));
            key.values[column].text = None;
            for cell in &row.cells {
                self.add_unbounded(&mut key, row.counters, *cell, &|_, shown| shown.to_owned());
            }
        }
        true
    }

    pub(super) fn drop_before(&mut self, hour: u64) {
        let count = self.blocks.len();
        self.blocks.retain(|block| block.head.hour >= hour);
        if self.blocks.len() < count {
            self.first_hour = self.first_hour.max(hour);
            self.has_removals = true;
            self.count_bytes();
        }
    }

    /// Removes the rows that have an attribute's name and value for which `is_erased` holds. Returns their number.
    pub(super) fn erase(&mut self, is_erased: &dyn Fn(&str, &str) -> bool) -> usize {
        let mut removed = 0;
        for block in &mut self.blocks {
            removed += block.rows.len();
            block.retain(|head, row| {
                let mut values = head.values_of(row);
                !values.any(|(column, text)| text.is_some_and(|it| is_erased(&column.name, it)))
            });
            removed -= block.rows.len();
        }
        self.count_bytes();
        removed
    }

    fn count_bytes(&mut self) {
        self.bytes = self.blocks.iter().map(Block::bytes).sum();
    }

    pub(super) fn take_removals(&mut self) -> bool {
        mem::take(&mut self.has_removals)
    }

    pub(super) fn unsaved_blocks(&self, is_snapshot: bool) -> Vec<u64> {
        let blocks = self.blocks.iter();
        let unsaved = blocks.filter(|block| is_snapshot || block.has_changes);
        unsaved.map(|block| block.id).collect()
    }

    pub(super) fn take_changes(&mut self, id: u64, is_snapshot: bool) -> Option<BlockChanges> {
        let block = self.blocks.find_mut(id, |block| block.id == id)?;
        Some(block.take_changes(is_snapshot))
    }

    pub(super) fn restore(&mut self, changes: BlockChanges) {
        let state = self.state.clone();
        let id = changes.head.key(None).block_id(&state);
        let block = self.block_mut(id, || changes.head.clone());
        let before = block.bytes();
        block.restore(changes, &state);
        let after = block.bytes();
        self.bytes = self.bytes + after - before;
    }
}

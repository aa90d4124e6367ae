//! Stores cells of one length densely, and locates each by a [`Handle`].
//!
//! The store has a memory budget, so an arena must waste little. It keeps its cells in *chunks* (vectors), and grows
//! only the last chunk. Each growth *step* is about 1 KiB or 1/16 of that chunk, whichever is larger. A removal moves
//! the last cell into the gap.
//!
//! The allocator rounds sizes up, so a full chunk holds as many cells as fit into a power of two bytes. For example,
//! 240 cells of 17 words take 32,640 of 32,768 bytes. Cell `i` is then in chunk `i / 240`.
//!
//! Invariants: every chunk but the last is full, and the last has at most two steps of spare capacity, unless
//! [`Arena::reserve_chunk`] was called since the last trim.

use std::{num::NonZeroUsize, ops::Range};

use smallvec::SmallVec;

/// The arena lists this many chunks inline, which saves a cache miss.
const INLINE_CHUNKS: usize = 5;
/// A full chunk has at most this many cells, and at least half as many.
const MAX_CHUNK_CELLS: usize = 256;
const STEP_DIVISOR: usize = 16;
/// The size of the smallest growth step, unless two cells need more.
const SMALL_STEP_BYTES: usize = 1024;
/// A larger chunk is never allocated in one piece.
const MAX_RESERVED_BYTES: usize = 64 << 10;
const WORD_BYTES: usize = 8;
const CHUNK_LIST_ENTRY_BYTES: usize = size_of::<Vec<u64>>();

/// A cell's location: its arena's number (6 bits) and its index there (20 bits). A removal may invalidate it.
///
/// The `u32` has 6 bits left, which the hash index uses. Cell lengths are rounded so that under 64 arenas suffice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Handle(u32);

impl Handle {
    /// The most cells in an arena. [`StoreConfig::MAX_BYTES`] keeps a shard below this.
    ///
    /// [`StoreConfig::MAX_BYTES`]: crate::StoreConfig::MAX_BYTES
    pub(super) const MAX_CELLS: usize = 1 << Self::INDEX_BITS;
    const INDEX_BITS: u32 = 20;

    pub(super) fn new(arena: usize, index: usize) -> Self {
        let arena = u32::try_from(arena).unwrap_or(0);
        let index = u32::try_from(index).unwrap_or(0);
        Self(arena.unbounded_shl(Self::INDEX_BITS) | index)
    }

    pub(super) const fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    pub(super) const fn bits(self) -> u32 {
        self.0
    }

    pub(super) fn arena(self) -> usize {
        usize::try_from(self.0 >> Self::INDEX_BITS).unwrap_or(usize::MAX)
    }

    pub(super) fn index(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX) % Self::MAX_CELLS
    }
}

#[derive(Debug)]
pub(super) struct Arena {
    chunks: SmallVec<Vec<u64>, INLINE_CHUNKS>,
    words_per_cell: usize,
    cells_per_chunk: NonZeroUsize,
    /// The cells in use.
    len: usize,
    /// The capacity of all chunks.
    chunk_bytes: usize,
}

/// Where a cell is: its chunk, and its words in that chunk.
struct Position {
    chunk: usize,
    words: Range<usize>,
}

impl Arena {
    /// Creates an arena for cells of `length` words, without allocating.
    pub(super) fn new(length: usize) -> Self {
        // With `rounded` the largest power of two <= `length`, a chunk has at most 256 * `rounded` words.
        // For cells of 17 words, `rounded` is 16, and 4,096 words hold 240 cells.
        let rounded = length.saturating_add(1).next_power_of_two() / 2;
        let cells_per_chunk = rounded.saturating_mul(MAX_CHUNK_CELLS).checked_div(length);
        Self {
            chunks: SmallVec::new(),
            cells_per_chunk: cells_per_chunk
                .and_then(NonZeroUsize::new)
                .unwrap_or(NonZeroUsize::MIN),
            words_per_cell: length,
            len: 0,
            chunk_bytes: 0,
        }
    }

    pub(super) const fn cell_length(&self) -> usize {
        self.words_per_cell
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.chunk_bytes.saturating_add(self.chunk_list_bytes())
    }

    /// The fewest bytes that the next `push` must allocate.
    pub(super) fn bytes_for_one_more(&self) -> usize {
        if self.has_room() {
            return 0;
        }
        self.cell_bytes()
            .saturating_add(self.chunk_list_growth_bytes())
    }

    #[inline]
    pub(super) fn cell(&self, index: usize) -> Option<&[u64]> {
        let Position { chunk, words } = self.locate(index);
        self.chunks.get(chunk)?.get(words)
    }

    #[inline]
    pub(super) fn cell_mut(&mut self, index: usize) -> Option<&mut [u64]> {
        let Position { chunk, words } = self.locate(index);
        self.chunks.get_mut(chunk)?.get_mut(words)
    }

    #[inline]
    fn locate(&self, index: usize) -> Position {
        let start = (index % self.cells_per_chunk).saturating_mul(self.words_per_cell);
        Position {
            chunk: index / self.cells_per_chunk,
            words: start..start.saturating_add(self.words_per_cell),
        }
    }

    /// Appends a zeroed cell and returns its index. Allocates at most `spare_bytes`, or one cell if that is more.
    pub(super) fn push(&mut self, spare_bytes: usize) -> usize {
        if !self.has_room() {
            let spare_bytes = spare_bytes.saturating_sub(self.chunk_list_growth_bytes());
            let most = spare_bytes.checked_div(self.cell_bytes()).unwrap_or(0);
            self.grow(self.step_cells().min(most));
        }
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.resize(chunk.len().saturating_add(self.words_per_cell), 0);
        }
        let index = self.len;
        self.len = self.len.saturating_add(1);
        index
    }

    /// Once the last chunk needs to grow, allocates all the rest of it, which saves the copy at each step.
    pub(super) fn reserve_chunk(&mut self) {
        let cells = self.cells_per_chunk.get();
        if !self.has_room()
            && !self.len.is_multiple_of(cells)
            && cells.saturating_mul(self.cell_bytes()) <= MAX_RESERVED_BYTES
        {
            self.grow(cells);
        }
    }

    /// Removes a cell by moving the last one into its place. Returns the former index of the moved cell, if one moved.
    pub(super) fn swap_remove(&mut self, index: usize) -> Option<usize> {
        let last = self.len.checked_sub(1)?;
        if index > last {
            return None;
        }
        if index < last {
            self.copy(last, index);
        }
        self.len = last;
        let step_words = self.step_cells().saturating_mul(self.words_per_cell);
        let start = self.locate(last).words.start;
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.truncate(start);
            // Shrink to one spare step only once two are spare, so that alternating calls do not reallocate.
            let wanted = start.saturating_add(step_words);
            if chunk.capacity() >= wanted.saturating_add(step_words) {
                self.shrink_last_capacity_to(wanted);
            }
        }
        if start == 0 {
            self.shrink_last_capacity_to(0);
            self.chunks.pop();
        }
        (index < last).then_some(last)
    }

    pub(super) fn trim(&mut self) {
        self.shrink_last_capacity_to(0);
        self.chunks.shrink_to_fit();
    }

    fn copy(&mut self, from: usize, to: usize) {
        let (from, to) = (self.locate(from), self.locate(to));
        if from.chunk == to.chunk {
            if let Some(chunk) = self.chunks.get_mut(to.chunk) {
                chunk.copy_within(from.words, to.words.start);
            }
            return;
        }
        let Ok([target, origin]) = self.chunks.get_disjoint_mut([to.chunk, from.chunk]) else {
            return;
        };
        if let (Some(target), Some(origin)) = (target.get_mut(to.words), origin.get(from.words)) {
            target.copy_from_slice(origin);
        }
    }

    /// Reserves `cells`, in a new chunk if the last is full: at least one, and at most up to the end of the chunk.
    fn grow(&mut self, cells: usize) {
        let within = self.len % self.cells_per_chunk;
        if within == 0 {
            self.chunks.reserve_exact(1);
            self.chunks.push(Vec::new());
        }
        let left = self.cells_per_chunk.get().saturating_sub(within);
        let words = cells.min(left).max(1).saturating_mul(self.words_per_cell);
        if let Some(chunk) = self.chunks.last_mut() {
            let before = chunk.capacity();
            chunk.reserve_exact(words);
            let more = chunk.capacity().saturating_sub(before);
            let more = more.saturating_mul(WORD_BYTES);
            self.chunk_bytes = self.chunk_bytes.saturating_add(more);
        }
    }

    fn shrink_last_capacity_to(&mut self, words: usize) {
        if let Some(chunk) = self.chunks.last_mut() {
            let before = chunk.capacity();
            chunk.shrink_to(words);
            let less = before.saturating_sub(chunk.capacity());
            let less = less.saturating_mul(WORD_BYTES);
            self.chunk_bytes = self.chunk_bytes.saturating_sub(less);
        }
    }

    const fn cell_bytes(&self) -> usize {
        self.words_per_cell.saturating_mul(WORD_BYTES)
    }

    fn chunk_list_bytes(&self) -> usize {
        if self.chunks.spilled() {
            self.chunks
                .capacity()
                .saturating_mul(CHUNK_LIST_ENTRY_BYTES)
        } else {
            0
        }
    }

    /// The bytes that one more cell would add to the list of chunks.
    fn chunk_list_growth_bytes(&self) -> usize {
        let chunks = self.chunks.len();
        if self.len.is_multiple_of(self.cells_per_chunk.get()) && chunks == self.chunks.capacity() {
            let longer = chunks
                .saturating_add(1)
                .saturating_mul(CHUNK_LIST_ENTRY_BYTES);
            longer.saturating_sub(self.chunk_list_bytes())
        } else {
            0
        }
    }

    fn has_room(&self) -> bool {
        !self.len.is_multiple_of(self.cells_per_chunk.get())
            && self
                .chunks
                .last()
                .is_some_and(|chunk| chunk.len() < chunk.capacity())
    }

    /// The number of cells by which the last chunk grows.
    fn step_cells(&self) -> usize {
        let proportional = (self.len % self.cells_per_chunk) / STEP_DIVISOR;
        let small_step = SMALL_STEP_BYTES.checked_div(self.cell_bytes()).unwrap_or(0);
        proportional.max(small_step).max(2)
    }

    #[cfg(test)]
    pub(super) fn assert_invariants(&self) {
        let capacity: usize = self.chunks.iter().map(Vec::capacity).sum();
        assert_eq!(self.chunk_bytes, capacity * 8);
        let words: usize = self.chunks.iter().map(Vec::len).sum();
        assert_eq!(words, self.len * self.words_per_cell);
        assert_eq!(
            self.chunks.len(),
            self.len.div_ceil(self.cells_per_chunk.get())
        );
        let spare = (capacity - words) / self.words_per_cell;
        assert!(spare <= 2 * self.step_cells(), "{spare} cells are spare");
    }
}

#[cfg(test)]
mod tests {
    use super::Arena;

    fn numbered(words: usize, cells: usize) -> Arena {
        let mut arena = Arena::new(words);
        for number in 0..cells {
            let index = arena.push(usize::MAX);
            assert_eq!(index, number);
            arena
                .cell_mut(index)
                .expect("just made")
                .fill(number as u64);
            arena.assert_invariants();
        }
        arena
    }

    #[test]
    fn cells_keep_their_words_while_the_arena_grows() {
        for words in [8, 17, 33, 67] {
            let arena = numbered(words, 1800);
            for index in 0..1800 {
                let cell = arena.cell(index).expect("in use");
                assert_eq!(cell, vec![index as u64; words]);
            }
        }
    }

    #[test]
    fn the_last_cell_takes_the_place_of_a_removed_one() {
        for words in [8, 17, 67] {
            let mut arena = numbered(words, 1800);
            assert_eq!(arena.swap_remove(3), Some(1799));
            assert_eq!(arena.cell(3).expect("in use"), vec![1799; words]);
            assert_eq!(arena.swap_remove(1798), None, "the last one itself");
            assert_eq!(arena.swap_remove(1798), None, "not in use");
            assert_eq!(arena.len(), 1798);
            for left in (0..1798).rev() {
                arena.swap_remove(left / 2);
                arena.assert_invariants();
                assert_eq!(arena.len(), left);
            }
            arena.trim();
            assert_eq!(arena.bytes(), 0);
        }
    }

    #[test]
    fn growth_stays_within_the_given_bytes() {
        for cells in [1, 2, 3, 4] {
            let mut arena = Arena::new(17);
            assert_eq!(arena.bytes_for_one_more(), 17 * 8);
            arena.push(17 * 8 * cells + 7);
            assert_eq!(arena.bytes(), 17 * 8 * cells);
        }
        let mut arena = Arena::new(17);
        for cells in 1..2000 {
            let predicted = arena.bytes() + arena.bytes_for_one_more();
            arena.push(0);
            assert_eq!(arena.bytes(), predicted, "with {cells} cells");
        }
    }

    #[test]
    fn a_full_chunk_is_within_one_cell_of_a_power_of_two() {
        for words in [8, 9, 18, 19, 31, 67] {
            let capacity = numbered(words, 300).chunks[0].capacity();
            assert!(capacity.next_power_of_two() - capacity < words, "{words}");
        }
    }

    #[test]
    fn removal_frees_memory() {
        let mut arena = numbered(17, 1000);
        let full = arena.bytes();
        for _ in 0..900 {
            arena.swap_remove(0);
        }
        assert!(arena.bytes() < full / 5, "{} of {full}", arena.bytes());
    }
}

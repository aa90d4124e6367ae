//! An arena: cells of one length, dense, without holes.
//!
//! Cells lie in chunks that nearly fill a power of two bytes, because the allocator rounds other sizes
//! up. The first few chunks are listed inline, which saves a cache miss. Only the last chunk grows, by
//! about a kibibyte or a sixteenth. A removed cell is replaced by the last one. Invariants: every chunk
//! but the last is full; at most two steps are spare; `chunk_bytes` is the capacity of the chunks.

use std::num::NonZeroUsize;

use smallvec::SmallVec;

/// Chunks that are listed in the arena itself.
const INLINE_CHUNKS: usize = 5;
/// A full chunk has at most this many cells, and at least half as many.
const MAX_CHUNK_CELLS: usize = 256;
/// A growing step is one in so many cells of a chunk.
const STEP_SHARE: usize = 16;
/// Bytes that the smallest step stays below, unless two cells need more.
const SMALL_STEP_BYTES: usize = 1024;
/// Bytes of a word.
const WORD_BYTES: usize = 8;

/// Cells of one length.
#[derive(Debug)]
pub(super) struct Arena {
    chunks: SmallVec<[Vec<u64>; INLINE_CHUNKS]>,
    /// Words of a cell.
    length: usize,
    chunk_cells: NonZeroUsize,
    /// Cells in use.
    cells: usize,
    chunk_bytes: usize,
}

impl Arena {
    /// An arena of cells of `length` words; allocates nothing.
    pub(super) fn new(length: usize) -> Self {
        let rounded = length.saturating_add(1).next_power_of_two() / 2;
        let chunk_cells = rounded.saturating_mul(MAX_CHUNK_CELLS).checked_div(length);
        Self {
            chunks: SmallVec::new(),
            chunk_cells: chunk_cells
                .and_then(NonZeroUsize::new)
                .unwrap_or(NonZeroUsize::MIN),
            length,
            cells: 0,
            chunk_bytes: 0,
        }
    }

    /// Words of a cell.
    pub(super) const fn cell_length(&self) -> usize {
        self.length
    }

    /// Cells in use.
    pub(super) const fn len(&self) -> usize {
        self.cells
    }

    /// Bytes allocated: the chunks and their list.
    pub(super) fn bytes(&self) -> usize {
        self.chunk_bytes.saturating_add(self.list_bytes())
    }

    /// How many bytes one more cell will allocate at least.
    pub(super) fn bytes_for_one_more(&self) -> usize {
        if self.has_room() {
            return 0;
        }
        self.cell_bytes().saturating_add(self.bytes_for_list())
    }

    /// The cell of this index.
    #[inline]
    pub(super) fn cell(&self, index: usize) -> Option<&[u64]> {
        let start = (index % self.chunk_cells).saturating_mul(self.length);
        let chunk = self.chunks.get(index / self.chunk_cells)?;
        chunk.get(start..start.saturating_add(self.length))
    }

    /// The cell of this index, to write.
    #[inline]
    pub(super) fn cell_mut(&mut self, index: usize) -> Option<&mut [u64]> {
        let start = (index % self.chunk_cells).saturating_mul(self.length);
        let chunk = self.chunks.get_mut(index / self.chunk_cells)?;
        chunk.get_mut(start..start.saturating_add(self.length))
    }

    /// Takes one more cell into use, all zero. Allocates no more than `affordable` bytes, but what
    /// one cell needs.
    pub(super) fn push(&mut self, affordable: usize) -> usize {
        if !self.has_room() {
            self.grow(affordable.saturating_sub(self.bytes_for_list()));
        }
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.resize(chunk.len().saturating_add(self.length), 0);
        }
        let index = self.cells;
        self.cells = self.cells.saturating_add(1);
        index
    }

    /// Gives up a cell; the last one takes its place. Returns the index that the last one had, if
    /// that is another.
    pub(super) fn swap_remove(&mut self, index: usize) -> Option<usize> {
        let last = self.cells.checked_sub(1)?;
        if index > last {
            return None;
        }
        if index < last {
            self.copy(last, index);
        }
        self.cells = last;
        let step = self.step().saturating_mul(self.length);
        let start = (last % self.chunk_cells).saturating_mul(self.length);
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.truncate(start);
            let wanted = start.saturating_add(step);
            if chunk.capacity() >= wanted.saturating_add(step) {
                self.shrink_last_to(wanted);
            }
        }
        if start == 0 {
            self.shrink_last_to(0);
            self.chunks.pop();
        }
        (index < last).then_some(last)
    }

    /// Gives back all memory that no cell uses.
    pub(super) fn trim(&mut self) {
        self.shrink_last_to(0);
        self.chunks.shrink_to_fit();
    }

    fn copy(&mut self, from: usize, to: usize) {
        let words = self.length;
        let start = |index: usize| (index % self.chunk_cells).saturating_mul(words);
        let source = start(from)..start(from).saturating_add(words);
        let (from_chunk, to_chunk) = (from / self.chunk_cells, to / self.chunk_cells);
        if from_chunk == to_chunk {
            if let Some(chunk) = self.chunks.get_mut(to_chunk) {
                chunk.copy_within(source, start(to));
            }
            return;
        }
        let Ok([target, origin]) = self.chunks.get_disjoint_mut([to_chunk, from_chunk]) else {
            return;
        };
        let target = target.get_mut(start(to)..start(to).saturating_add(words));
        if let (Some(target), Some(origin)) = (target, origin.get(source)) {
            target.copy_from_slice(origin);
        }
    }

    fn grow(&mut self, affordable: usize) {
        let within = self.cells % self.chunk_cells;
        if within == 0 {
            self.chunks.reserve_exact(1);
            self.chunks.push(Vec::new());
        }
        let most = affordable.checked_div(self.cell_bytes()).unwrap_or(0);
        let left = self.chunk_cells.get().saturating_sub(within);
        let step = self.step().min(most).min(left).max(1);
        let words = step.saturating_mul(self.length);
        if let Some(chunk) = self.chunks.last_mut() {
            let before = chunk.capacity();
            chunk.reserve_exact(words);
            let more = chunk.capacity().saturating_sub(before);
            let more = more.saturating_mul(WORD_BYTES);
            self.chunk_bytes = self.chunk_bytes.saturating_add(more);
        }
    }

    fn shrink_last_to(&mut self, words: usize) {
        if let Some(chunk) = self.chunks.last_mut() {
            let before = chunk.capacity();
            chunk.shrink_to(words);
            let less = before.saturating_sub(chunk.capacity());
            let less = less.saturating_mul(WORD_BYTES);
            self.chunk_bytes = self.chunk_bytes.saturating_sub(less);
        }
    }

    const fn cell_bytes(&self) -> usize {
        self.length.saturating_mul(WORD_BYTES)
    }

    fn list_bytes(&self) -> usize {
        if self.chunks.spilled() {
            self.chunks.capacity().saturating_mul(LIST_ENTRY_BYTES)
        } else {
            0
        }
    }

    /// What one more cell would add to the list of chunks.
    fn bytes_for_list(&self) -> usize {
        let length = self.chunks.len();
        if self.cells.is_multiple_of(self.chunk_cells.get()) && length == self.chunks.capacity() {
            let longer = length.saturating_add(1).saturating_mul(LIST_ENTRY_BYTES);
            longer.saturating_sub(self.list_bytes())
        } else {
            0
        }
    }

    fn has_room(&self) -> bool {
        !self.cells.is_multiple_of(self.chunk_cells.get())
            && self
                .chunks
                .last()
                .is_some_and(|chunk| chunk.len() < chunk.capacity())
    }

    /// Cells of a growing step.
    fn step(&self) -> usize {
        let share = (self.cells % self.chunk_cells) / STEP_SHARE;
        let least = match SMALL_STEP_BYTES.checked_div(self.cell_bytes()) {
            Some(least) if least > 2 => least,
            Some(_) | None => 2,
        };
        if share > least { share } else { least }
    }
}

/// Bytes of an entry in the list of chunks.
const LIST_ENTRY_BYTES: usize = size_of::<Vec<u64>>();

#[cfg(test)]
mod tests;

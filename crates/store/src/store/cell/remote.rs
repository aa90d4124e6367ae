//! Reads and writes a *remote series*: a cell with a read-only copy of one writer's counts.
//!
//! A store usually receives such a series from another store. It also *retires* its own counts into one when it hands
//! a key off, because the next owner goes on writing them.
//!
//! The times in a series stay on its writer's clock. The cell's *extra field*, a word beyond the common header fields,
//! holds the offset to the local clock. If the writer's clock read 100 s when the local one read 530 s, that is 430 s.
//!
//! Invariant: a remote series has exactly the version and words that its writer sent.

use tollgate_limit::{
    Algorithm, Nanos, Rule,
    series::{SeriesRef, SeriesWords},
};

use super::{
    CounterId, Header, REMOTE_FLAG, RETIRED_FLAG, Role, TIME, body_mut, body_range, extra_field,
    extra_field_position, has_flag, init_extra_field, length, recorded_capacity, role, set_flag,
    set_word, version, word, writer,
};
use crate::counter::word_count;

/// Everything about a series except its counts.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct SeriesHeader {
    pub(in crate::store) writer: u64,
    pub(in crate::store) version: u64,
    /// The capacity of the rule that last charged the series.
    pub(in crate::store) recorded_capacity: u64,
    /// The last charge, on the writer's clock.
    pub(in crate::store) updated_at: Nanos,
    /// The local clock minus the writer's, in two's complement.
    pub(in crate::store) clock_offset: u64,
}

/// The length of a cell for a series that later versions may overwrite. A ring (the buffer of a sliding log or a
/// concurrency limit) gets room for those versions to grow. `rule` is `None` for a ban.
pub(in crate::store) fn cell_len(
    id: CounterId,
    header: &SeriesHeader,
    rule: Option<&Rule>,
    body_len: usize,
) -> usize {
    let body_len = match rule {
        Some(rule) if length::uses_ring(rule) => length::round_up_ring(body_len),
        // A series of 0.10.0 lacks its hints, which then read as zeros.
        Some(
            rule @ Rule {
                algorithm: Algorithm::SlidingWindow(_),
                ..
            },
        ) => word_count(&rule.algorithm),
        Some(_) | None => body_len,
    };
    length::with_extra_field(id, header.recorded_capacity, body_len)
}

pub(in crate::store) fn init(
    cell: &mut [u64],
    id: CounterId,
    series: &SeriesHeader,
    words: &[u64],
) {
    let Some(header_words) = cell.first_chunk_mut() else {
        return;
    };
    let header = Header {
        id,
        version: series.version,
        flags: REMOTE_FLAG,
        recorded_capacity: series.recorded_capacity,
        time: series.updated_at,
        role_word: series.writer,
    };
    *header_words = header.to_words();
    init_extra_field(cell, series.clock_offset);
    let body = body_mut(cell);
    body.fill(0);
    if let Some(body) = body.get_mut(..words.len()) {
        body.copy_from_slice(words);
    }
}

/// The series in a cell, or `None` if the cell has another role.
pub(in crate::store) fn read(cell: &[u64]) -> Option<SeriesRef<'_>> {
    if role(cell) != Role::Remote {
        return None;
    }
    Some(SeriesRef {
        writer: writer(cell),
        updated_at: Nanos::new(word(cell, TIME)),
        clock_offset: extra_field(cell),
        words: cell.get(body_range(cell))?,
    })
}

/// Prepares a series for a move to a store whose clock is `behind` this one's.
pub(in crate::store) fn rebase_clock(cell: &mut [u64], behind: Nanos) {
    let clock_offset = extra_field(cell).wrapping_sub(behind.as_nanos());
    set_word(cell, extra_field_position(cell), clock_offset);
}

/// Whether a cell is a remote series that this store wrote, and that no other store has overwritten yet.
pub(in crate::store) fn is_retired(cell: &[u64]) -> bool {
    role(cell) == Role::Remote && has_flag(cell, RETIRED_FLAG)
}

pub(in crate::store) fn mark_retired(cell: &mut [u64]) {
    set_flag(cell, RETIRED_FLAG);
}

/// A copy of a series, which stays valid while the table changes.
pub(in crate::store) struct OwnedSeries {
    pub(in crate::store) writer: u64,
    pub(in crate::store) version: u64,
    pub(in crate::store) updated_at: Nanos,
    pub(in crate::store) clock_offset: u64,
    pub(in crate::store) words: SeriesWords,
}

impl OwnedSeries {
    /// Copies the series in a cell. Returns `None` if the cell has another role.
    pub(in crate::store) fn of(cell: &[u64]) -> Option<Self> {
        let series = read(cell)?;
        Some(Self {
            writer: series.writer,
            version: version(cell),
            updated_at: series.updated_at,
            clock_offset: series.clock_offset,
            words: SeriesWords::from(series.words),
        })
    }

    pub(in crate::store) fn borrowed(&self) -> SeriesRef<'_> {
        SeriesRef {
            writer: self.writer,
            updated_at: self.updated_at,
            clock_offset: self.clock_offset,
            words: &self.words,
        }
    }

    /// The header under which to store this series. The details of the rule are copied from `total`, the cell on which
    /// this store decides the counter's checks.
    pub(in crate::store) fn header(&self, total: &[u64]) -> SeriesHeader {
        SeriesHeader {
            writer: self.writer,
            version: self.version,
            recorded_capacity: recorded_capacity(total),
            updated_at: self.updated_at,
            clock_offset: self.clock_offset,
        }
    }
}

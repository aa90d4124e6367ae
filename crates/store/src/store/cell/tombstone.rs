//! Reads and writes a tombstone.
//!
//! Say B's series is reset at version 7. Its tombstone then rejects a delayed copy of version 7 or lower, while version
//! 8 replaces the tombstone. In the store, a tombstone is a cell with only a header.

use tollgate_limit::Nanos;

use super::{
    CounterId, Header, RECORDED_CAPACITY, Role, TIME, TOMBSTONE_FLAG, length, role, version, word,
    writer,
};

/// Deletes the series of `writer` up to and including `version`.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Tombstone {
    pub(in crate::store) writer: u64,
    pub(in crate::store) version: u64,
    /// When this store reset the counter, if that made the tombstone. It is not sent. The cell has it in place of a
    /// capacity.
    pub(in crate::store) reset_at: Option<Nanos>,
    /// When the tombstone may be dropped, on the local clock.
    pub(in crate::store) expiry: Nanos,
}

impl Tombstone {
    pub(in crate::store) const CELL_LEN: usize = length::for_body(0);

    /// The tombstone in a cell, or `None` if the cell has another role.
    pub(in crate::store) fn read(cell: &[u64]) -> Option<Self> {
        if role(cell) != Role::Tombstone {
            return None;
        }
        Some(Self {
            writer: writer(cell),
            version: version(cell),
            reset_at: word(cell, RECORDED_CAPACITY).checked_sub(1).map(Nanos::new),
            expiry: Nanos::new(word(cell, TIME)),
        })
    }

    pub(in crate::store) fn write_to(&self, cell: &mut [u64], id: CounterId) {
        let header = Header {
            id,
            version: self.version,
            flags: TOMBSTONE_FLAG,
            recorded_capacity: self
                .reset_at
                .map_or(0, |at| at.as_nanos().saturating_add(1)),
            time: self.expiry,
            role_word: self.writer,
        };
        if let Some(header_words) = cell.first_chunk_mut() {
            *header_words = header.to_words();
        }
    }
}

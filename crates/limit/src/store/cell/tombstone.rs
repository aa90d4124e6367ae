//! Encodes a tombstone for the store and for replication.
//!
//! Say B's series is reset at version 7. Its tombstone then rejects a delayed copy of version 7 or lower, while version
//! 8 replaces the tombstone. In the store, a tombstone is a cell with only a header.
//!
//! A *lasting* tombstone is kept for as long as the deleted counts could matter. A *brief* one is normally kept 30 s.

use super::{
    BRIEF_FLAG, CounterId, Header, RECORDED_CAPACITY, Role, TIME, TOMBSTONE_FLAG, has_flag, length,
    role, version, word, writer,
};
use crate::units::Nanos;

/// Long enough for every connected replica to receive the tombstone, and for every former replica to drop its copy.
pub(in crate::store) const BRIEF_LIFETIME: Nanos = Nanos::from_millis(30_000);

/// The wire format has no flag for a brief tombstone. Its [`Series::clock`](crate::Series::clock) is therefore sent as
/// this value minus the remaining lifetime. No real clock comes near that, and older releases ignore a tombstone's
/// clock.
const BRIEF_EXPIRY_CLOCK: u64 = 0xf0 << 56;
/// A clock within this distance of [`BRIEF_EXPIRY_CLOCK`] marks a brief tombstone.
const BRIEF_CLOCK_RANGE: u64 = 1 << 56;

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
    pub(in crate::store) kind: TombstoneKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum TombstoneKind {
    /// Outlasts the deleted counts, so that no copy of them can count again.
    Lasting,
    /// The key's owner has moved the deleted counts into its own series. The tombstone only has to reach the stores
    /// with a copy. It expires after [`BRIEF_LIFETIME`], but stays while a node that may have a copy is absent.
    Brief,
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
            kind: if has_flag(cell, BRIEF_FLAG) {
                TombstoneKind::Brief
            } else {
                TombstoneKind::Lasting
            },
        })
    }

    pub(in crate::store) fn write_to(&self, cell: &mut [u64], id: CounterId) {
        let header = Header {
            id,
            version: self.version,
            flags: match self.kind {
                TombstoneKind::Lasting => TOMBSTONE_FLAG,
                TombstoneKind::Brief => TOMBSTONE_FLAG | BRIEF_FLAG,
            },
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

    /// The value to send as the tombstone's clock.
    pub(in crate::store) fn encode_clock(&self, now: Nanos) -> u64 {
        match self.kind {
            TombstoneKind::Lasting => now.as_nanos(),
            TombstoneKind::Brief => {
                BRIEF_EXPIRY_CLOCK.saturating_sub(self.expiry.saturating_sub(now).as_nanos())
            }
        }
    }

    /// The remaining lifetime of a tombstone that was sent with `clock`, if it is a brief one.
    pub(in crate::store) fn decode_brief_lifetime(clock: u64) -> Option<Nanos> {
        let is_brief = clock.abs_diff(BRIEF_EXPIRY_CLOCK) < BRIEF_CLOCK_RANGE;
        let remaining = Nanos::new(BRIEF_EXPIRY_CLOCK.saturating_sub(clock));
        is_brief.then(|| remaining.min(BRIEF_LIFETIME))
    }
}

//! Packs a rule's window and capacity into one word of a cell.
//!
//! The cell's header then has room for another field: the offset of another node's clock, or the id of a series.
//!
//! | Bits | Content |
//! | --- | --- |
//! | 63 | Set. No window is long enough to have this bit. |
//! | 26 to 62 | The capacity |
//! | 25 | Set if bits 0 to 24 are seconds |
//! | 0 to 24 | The window's length in seconds. Otherwise a length under 33 ms in nanoseconds, or a code. |
//!
//! A *code* is a small number that stands for a calendar unit and time zone, or for a ban, which has no window.
//! Codes are below 1,000,000 and the shortest window is 1 ms, so a code cannot be mistaken for nanoseconds.

const PACKED_FLAG: u64 = 1 << 63;
const CAPACITY_SHIFT: u32 = 26;
pub(super) const MAX_CAPACITY: u64 = (1 << 37) - 1;
const SECONDS_FLAG: u64 = 1 << 25;
const MAX_WINDOW: u64 = SECONDS_FLAG - 1;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Returns `None` if either value does not fit. The capacity fits up to 137 billion. The window fits if it is a code,
/// is under 33 ms, or is whole seconds up to 388 days. It is passed as nanoseconds or as a code.
pub(super) const fn pack(window: u64, capacity: u64) -> Option<u64> {
    let seconds = window / NANOS_PER_SECOND;
    let window_bits = if window <= MAX_WINDOW {
        window
    } else if window.is_multiple_of(NANOS_PER_SECOND) && seconds <= MAX_WINDOW {
        SECONDS_FLAG | seconds
    } else {
        return None;
    };
    if capacity > MAX_CAPACITY {
        return None;
    }
    Some(PACKED_FLAG | capacity << CAPACITY_SHIFT | window_bits)
}

#[inline]
pub(super) const fn is_packed(word: u64) -> bool {
    word & PACKED_FLAG != 0
}

/// The window in a word, whether it is packed or not.
#[inline]
pub(super) const fn window(word: u64) -> u64 {
    if !is_packed(word) {
        word
    } else if word & SECONDS_FLAG == 0 {
        word & MAX_WINDOW
    } else {
        (word & MAX_WINDOW).saturating_mul(NANOS_PER_SECOND)
    }
}

/// Replaces the capacity in a packed word.
pub(super) fn with_capacity(word: u64, capacity: u64) -> u64 {
    debug_assert!(
        capacity <= MAX_CAPACITY,
        "a larger capacity needs a word of its own"
    );
    let other_bits = word & !(MAX_CAPACITY << CAPACITY_SHIFT);
    other_bits | (capacity.min(MAX_CAPACITY) << CAPACITY_SHIFT)
}

/// The capacity in a word, if it is packed.
#[inline]
pub(super) fn capacity(word: u64) -> Option<u64> {
    is_packed(word).then_some((word >> CAPACITY_SHIFT) & MAX_CAPACITY)
}

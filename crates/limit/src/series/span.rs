//! Reads from a writer id which units its series may hold, so that no unit can count twice.
//!
//! The id of a *plain* series has the [`Tick`] in which the series began. A *sum* replaces several series, and its id
//! has the range of their ticks. Say that A began in tick 3, B in 7 and C in 9, and that an owner folds A and B:
//!
//! | A store with the sum 3..=7 receives | Result |
//! | --- | --- |
//! | A late copy of A or B | Ignored |
//! | D, of tick 5, which the owner did not know | Ignored, so its units are lost |
//! | C | Added |
//! | Another owner's sum 3..=9 | Replaces the sum 3..=7 |
//!
//! INV-DISJOINT: a unit is only ever in series whose span includes the series that admitted it, and a store never adds
//! two series whose spans overlap. Both depend on the ids alone. A wrong clock can therefore lose units, but not
//! repeat them.
//!
//! | Id | Bits, from the highest |
//! | --- | --- |
//! | Plain | 16 of the [`Author`], 29 of the tick, 1 for a minority, 18 of the store's salt |
//! | Sum | 5 of `SUM_TAG`, 1 for a minority, 29 of the first tick, 29 of the last |
//! | Any other, as saved before 0.11.0 | Random. It counts as a plain series of tick 0. |

use std::cmp::Reverse;

use crate::units::Nanos;

/// Two seconds of wall time, counted from the start of 2026. The count wraps after 34 years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick(u64);

impl Tick {
    pub const fn at(unix: Nanos) -> Self {
        Self::from_bits((unix.as_nanos() / TICK_NANOS).wrapping_sub(TICKS_BEFORE_2026))
    }

    pub const fn next(self) -> Self {
        Self::from_bits(self.0.wrapping_add(1))
    }

    const fn from_bits(bits: u64) -> Self {
        Self(bits & ((1 << TICK_BITS) - 1))
    }
}

/// The role in which a store began a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    Owner,
    Standby,
}

impl Author {
    /// The highest bits of the ids of its series.
    const fn tag(self) -> u64 {
        match self {
            Self::Owner => 0x401d,
            Self::Standby => 0xfa11,
        }
    }

    pub const fn has_begun(self, writer: u64) -> bool {
        writer >> AUTHOR_SHIFT == self.tag()
    }
}

/// The parts of a plain series' id.
#[derive(Clone, Copy, Debug)]
pub struct PlainId {
    pub author: Author,
    pub tick: Tick,
    /// Whether the store was cut off from the majority.
    pub is_of_minority: bool,
    /// Tells the series of one tick apart. Only the highest bits are used.
    pub salt: u64,
}

impl PlainId {
    pub fn writer(self) -> u64 {
        self.author.tag() << AUTHOR_SHIFT
            | self.tick.0 << TICK_SHIFT
            | u64::from(self.is_of_minority) << SALT_BITS
            | self.salt >> (u64::BITS - SALT_BITS)
    }

    /// Whether `writer` differs from this id only in its tick.
    pub fn is_like(self, writer: u64) -> bool {
        let tick = Span::of(writer).first;
        Self { tick, ..self }.writer() == writer
    }
}

/// The series whose units a series may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub first: Tick,
    pub last: Tick,
    /// Whether it includes the series that began in a minority. After an hour, the majority folds its series without
    /// having heard from the minority. That sum must not swallow what the minority has counted meanwhile.
    has_minority: bool,
    is_sum: bool,
}

impl Span {
    #[inline]
    pub fn of(writer: u64) -> Self {
        let (first, last) = (
            Tick::from_bits(writer >> TICK_BITS),
            Tick::from_bits(writer),
        );
        if writer >> SUM_TAG_SHIFT == SUM_TAG && first <= last {
            return Self {
                first,
                last,
                has_minority: writer >> SUM_MINORITY_SHIFT & 1 == 1,
                is_sum: true,
            };
        }
        let has_tick = Author::Owner.has_begun(writer) || Author::Standby.has_begun(writer);
        let bits = if has_tick { writer } else { 0 };
        let tick = Tick::from_bits(bits >> TICK_SHIFT);
        Self {
            first: tick,
            last: tick,
            has_minority: bits >> SALT_BITS & 1 == 1,
            is_sum: false,
        }
    }

    pub const fn is_sum(self) -> bool {
        self.is_sum
    }

    /// The span of a sum of both.
    pub fn join(self, other: Self) -> Self {
        Self {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
            has_minority: self.has_minority || other.has_minority,
            is_sum: true,
        }
    }

    /// The id of the sum with this span.
    pub fn sum_writer(self) -> u64 {
        SUM_TAG << SUM_TAG_SHIFT
            | u64::from(self.has_minority) << SUM_MINORITY_SHIFT
            | self.first.0 << TICK_BITS
            | self.last.0
    }

    /// Whether this sum and `other` may hold the same unit. False unless this is a sum.
    pub fn overlaps(self, other: Self) -> bool {
        self.is_sum
            && (other.is_sum || self.has_minority || !other.has_minority)
            && self.first <= other.last
            && other.first <= self.last
    }

    /// A sum outranks its parts. Of two other sums, the one with the oldest series wins, because that has the usage
    /// from before the fault.
    pub const fn rank(self) -> impl Ord {
        (
            Reverse(self.first),
            self.last,
            self.has_minority,
            self.is_sum,
        )
    }
}

/// Whether the series of `writer` takes the place of the series of `other`.
#[inline]
pub fn supersedes(writer: u64, other: u64) -> bool {
    let span = Span::of(writer);
    span.is_sum && {
        let other = Span::of(other);
        span.overlaps(other) && span.rank() > other.rank()
    }
}

const TICK_NANOS: u64 = 2_000_000_000;
const TICKS_BEFORE_2026: u64 = 1_767_225_600 / 2;
const TICK_BITS: u32 = 29;

const SALT_BITS: u32 = 18;
const TICK_SHIFT: u32 = SALT_BITS + 1;
const AUTHOR_SHIFT: u32 = TICK_SHIFT + TICK_BITS;

const SUM_MINORITY_SHIFT: u32 = 2 * TICK_BITS;
const SUM_TAG_SHIFT: u32 = SUM_MINORITY_SHIFT + 1;
const SUM_TAG: u64 = 0b10110;

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(tick: u64, is_of_minority: bool) -> u64 {
        let id = PlainId {
            author: Author::Owner,
            tick: Tick(tick),
            is_of_minority,
            salt: u64::MAX,
        };
        id.writer()
    }

    fn sum(first: u64, second: u64) -> u64 {
        Span::of(first).join(Span::of(second)).sum_writer()
    }

    #[test]
    fn a_sum_supersedes_the_series_in_its_range_and_no_others() {
        let [a, b] = [3, 7].map(|tick| plain(tick, false));
        let superseded = (1..10).filter(|tick| supersedes(sum(a, b), plain(*tick, false)));
        assert_eq!(Vec::from_iter(superseded), [3, 4, 5, 6, 7]);
        assert!(!supersedes(a, b) && !supersedes(a, sum(a, a)) && supersedes(sum(a, a), a));
    }

    #[test]
    fn of_two_overlapping_sums_the_older_and_then_the_longer_wins() {
        let [a, b, c, d] = [3, 5, 7, 9].map(|tick| plain(tick, false));
        for (winner, loser) in [(sum(a, d), sum(a, c)), (sum(a, c), sum(b, d))] {
            assert!(supersedes(winner, loser) && !supersedes(loser, winner));
        }
        assert!(!supersedes(sum(a, b), sum(c, d)) && !supersedes(sum(a, b), sum(a, b)));
    }

    #[test]
    fn only_a_sum_with_a_series_of_a_minority_supersedes_one() {
        let (majority, minority) = (sum(plain(3, false), plain(7, false)), plain(5, true));
        assert!(!supersedes(majority, minority));
        assert!(supersedes(sum(majority, minority), minority));
        assert!(supersedes(sum(majority, minority), majority));
    }

    /// These ids are on disks and on the wire.
    #[test]
    fn the_layout_of_ids_is_fixed() {
        let tick = Tick::at(Nanos::from_millis(1_767_225_610_000));
        assert_eq!((tick, plain(5, true)), (Tick(5), 0x401d_0000_002f_ffff));
        assert_eq!(
            sum(0x1234_5678_9abc_def0, plain(5, true)),
            0xb400_0000_0000_0005
        );
        assert_eq!(sum(plain(1, false), plain(5, false)), 0xb000_0000_2000_0005);
    }
}

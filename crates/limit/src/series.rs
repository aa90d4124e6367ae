//! Series: what one writer has counted for one counter, as it goes from store to store.
//!
//! For each counter there is one series for each writer that has counted, and only that writer writes it and
//! raises its version with each write. Whoever holds series of a counter keeps the highest version of each,
//! so that any order and any repetition give the same state. What is counted is the sum.
//!
//! Instants in a series are on its writer's clock; `clock` says what that clock shows now. A receiver so
//! takes a series for as old as it was when it was sent: counts leave late by the way's time, never early.
//!
//! Plain values; knows nothing of stores or bytes.

use smallvec::SmallVec;

use crate::{key::KeyHash, rule::Algorithm, units::Nanos};

/// Who writes a series: one start of a node, until it has forgotten the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Writer(u64);

impl Writer {
    /// The writer of that number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Its number.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// Which counter of a key. The numbers of an algorithm are those that the writer saw last; kind, window and
/// slices tell one counter from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Counter {
    /// What checks have charged.
    Charges(Algorithm),
    /// What was reported as failed.
    Failures(Algorithm),
    /// The ban of the key.
    Ban,
}

/// The largest version: of a series that its writer has ended. Nothing newer comes of it.
pub(crate) const LAST_VERSION: u64 = (1 << 48) - 1;

/// The words of a series. Most have twelve at most.
pub type SeriesWords = SmallVec<[u64; 12]>;

/// What one writer has counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// All of it. A count may be negative, as two's complement: what was given back of another's charge.
    Counts {
        /// What the counter noted of the rule.
        seen: u64,
        /// The last write of a charge.
        latest: Nanos,
        /// As the counter's own words.
        words: SeriesWords,
    },
    /// Nothing of it counts any more: it was reset, or another series has taken it in.
    Void,
}

/// What one writer has counted for one counter, up to a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Series {
    /// The key.
    pub key: KeyHash,
    /// Which counter of it.
    pub counter: Counter,
    /// Who writes it.
    pub writer: Writer,
    /// Raised with each write; below 2^48.
    pub version: u64,
    /// The writer's clock at the instant of export. Wraps: a writer may have started after this node.
    pub clock: u64,
    /// What it says.
    pub body: Body,
}

/// What became of a series that was merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Merged {
    /// It is new here, or newer than what was held.
    Taken,
    /// As much was held already.
    Known,
    /// This store writes it itself.
    Own,
    /// It could not be kept: too many series of one counter, or its words are none of its counter's.
    Refused,
}

/// A series as a store keeps it: its words on its writer's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesRef<'a> {
    pub(crate) writer: u64,
    /// The last charge, by the writer's clock.
    pub(crate) latest: Nanos,
    /// What is added to an instant of the writer to make it one of this store; wraps.
    pub(crate) offset: u64,
    pub(crate) words: &'a [u64],
}

impl<'a> SeriesRef<'a> {
    /// What a total holds, as if it were a series.
    pub(crate) const fn from_total(latest: Nanos, words: &'a [u64]) -> Self {
        Self {
            writer: SEED,
            latest,
            offset: 0,
            words,
        }
    }

    /// An instant of the writer by the clock here, at most `bound`; one before the origin is the origin.
    pub(crate) fn local_time(&self, instant: u64, bound: Nanos) -> u64 {
        shifted(instant, self.offset).min(bound.as_nanos())
    }

    /// The last charge by the clock here.
    pub(crate) fn local_latest(&self, bound: Nanos) -> Nanos {
        Nanos::new(self.local_time(self.latest.as_nanos(), bound))
    }
}

/// Who writes the series of a counter beside those that are held.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writers<'a> {
    /// This store.
    pub(crate) own: u64,
    /// Those of which nothing counts any more.
    pub(crate) tombstoned: &'a [u64],
    /// Those of which nothing was in the total until now.
    pub(crate) was_tombstoned: &'a [u64],
}

/// The writer of what was not counted but told: no store has that number, and none sends its series.
pub(crate) const SEED: u64 = u64::MAX;

/// An instant moved by an offset; one before the origin is the origin.
pub(crate) fn shifted(instant: u64, offset: u64) -> u64 {
    match offset.cast_signed() {
        back @ ..0 => instant.saturating_sub(back.unsigned_abs()),
        ahead => instant.saturating_add(ahead.unsigned_abs()),
    }
}

/// The offset of a series that is there at `now`, whose writer's clock showed `clock` when it was sent. What
/// the writer charged after that, as only a wrong clock says, is taken for charged now.
pub(crate) fn clock_offset(now: Nanos, clock: u64, latest: Nanos) -> u64 {
    let ahead = latest.as_nanos().wrapping_sub(clock).cast_signed().max(0);
    let clock = clock.wrapping_add(ahead.unsigned_abs());
    now.as_nanos().wrapping_sub(clock)
}

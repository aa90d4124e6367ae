//! Tells the counters of one key apart. Counts made for one window or algorithm mean nothing under another.
//!
//! A counter is therefore identified by its key, [`Part`], algorithm, window and slice count. The limit is left out.
//! Changing 100 a minute to 200 a minute keeps the counts. Changing it to 100 an hour starts a new counter.
//!
//! Two words of a cell's header hold its [`Identity`]: `window` holds the window, and `meta` holds the part, algorithm
//! and slice count as bit fields.

use tollgate_limit::{
    Algorithm, Alignment, CalendarUnit, Concurrency, FixedWindow, KeyHash, LeakyBucket, LimitId,
    Nanos, Rule, SlidingLog, SlidingWindow, TimeZone, TokenBucket, Window,
};

use super::{
    FAILURES_FLAG, IDENTITY_MASK, KIND_MASK, KIND_SHIFT, SLICES_MASK, SLIDING_WINDOW_KIND,
    body_range, key_of, packed, recorded_capacity,
};
use crate::{algorithm::bucket, store::replication::urgency};

/// One counter in a shard: a key, and which of that key's counters it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct CounterId {
    pub(in crate::store) key: KeyHash,
    pub(in crate::store) identity: Identity,
}

impl CounterId {
    #[inline]
    pub(in crate::store) fn new(key: KeyHash, rule: &Rule, part: Part) -> Self {
        let identity = Identity::of(&rule.algorithm, part);
        Self { key, identity }
    }

    #[inline]
    pub(in crate::store) const fn ban(key: KeyHash) -> Self {
        let identity = Identity::BAN;
        Self { key, identity }
    }

    pub(in crate::store) fn of_cell(cell: &[u64]) -> Option<Self> {
        let (key, identity) = (key_of(cell)?, Identity::of_cell(cell)?);
        Some(Self { key, identity })
    }

    #[inline]
    pub(in crate::store) fn account(self) -> Account {
        Account {
            limit: self.key.limit(),
            kind: self.identity.account_kind(),
        }
    }
}

/// The counters whose memory is added up, and that are ranked against each other for eviction.
///
/// The kind comes from the cell itself. So it also separates the limits that share an id, such as inline ones, and the
/// counters that a release without ids has saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct Account {
    pub(in crate::store) limit: LimitId,
    pub(in crate::store) kind: AccountKind,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) enum AccountKind {
    #[default]
    Short,
    Permits,
    /// A window of a day or more.
    Quota,
    /// Also pauses, and the levels of bans that have ended.
    Bans,
}

/// The three counters that a key can have under one rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Part {
    /// The units that checks have charged.
    Charges,
    /// The failures that callers have reported.
    Failures,
    /// The ban, during which all checks are refused.
    Ban,
}

/// Distinguishes the counters of one key, in the encoding of the cell header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct Identity {
    /// See [`window_word`]. Zero for a ban.
    pub(super) window: u64,
    /// The part, the kind of algorithm and the slice count.
    pub(super) meta: u64,
}

impl Identity {
    pub(in crate::store) fn of_cell(cell: &[u64]) -> Option<Self> {
        // The window word may also hold the capacity, which `packed::window` removes.
        let [_key_high, _key_low, meta, window, ..] = cell else {
            return None;
        };
        Some(Self {
            window: packed::window(*window),
            meta: meta & IDENTITY_MASK,
        })
    }

    pub(in crate::store) const fn part(self) -> Part {
        match StoredKind::of(self.meta) {
            Some(StoredKind::Ban) => Part::Ban,
            _ if self.meta & FAILURES_FLAG == 0 => Part::Charges,
            _ => Part::Failures,
        }
    }

    #[inline]
    fn account_kind(self) -> AccountKind {
        const DAY: Nanos = Nanos::from_millis(86_400_000);
        let is_long_calendar_unit = || {
            let unit = usize::try_from(self.window >> u16::BITS).ok();
            unit.and_then(|unit| CalendarUnit::ALL.get(unit))
                .is_some_and(|unit| *unit != CalendarUnit::Hour)
        };
        match StoredKind::of(self.meta) {
            Some(StoredKind::Ban) => AccountKind::Bans,
            Some(StoredKind::Concurrency) => AccountKind::Permits,
            _ if self.window >= DAY.as_nanos() || is_long_calendar_unit() => AccountKind::Quota,
            _ => AccountKind::Short,
        }
    }

    pub(in crate::store) const fn is_bucket(self) -> bool {
        matches!(
            StoredKind::of(self.meta),
            Some(StoredKind::TokenBucket | StoredKind::LeakyBucket)
        )
    }

    /// Whether changes are sent to the replicas. A counter with a window under 2 s is sent only when its key moves to
    /// another node.
    pub(in crate::store) const fn is_replicated(self) -> bool {
        urgency::is_replicated(self.window)
    }

    /// Whether a key's new owner may merge the counts of earlier owners into its own. Bans cannot be added up, and
    /// counters that are not replicated expire too soon to be worth merging.
    pub(in crate::store) const fn can_combine_series(self) -> bool {
        !matches!(self.part(), Part::Ban) && self.is_replicated()
    }

    /// A key has one ban, whatever the algorithm and window of its rule.
    pub(in crate::store) const BAN: Self = Self {
        window: 0,
        meta: StoredKind::Ban.bits(),
    };

    pub(in crate::store) fn of(algorithm: &Algorithm, part: Part) -> Self {
        let part_flag = match part {
            Part::Charges => 0,
            Part::Failures => FAILURES_FLAG,
            Part::Ban => return Self::BAN,
        };
        let (kind, slices) = match algorithm {
            Algorithm::SlidingWindow(rule) => (StoredKind::SlidingWindow, rule.slices),
            Algorithm::SlidingLog(_) => (StoredKind::SlidingLog, 0),
            Algorithm::FixedWindow(_) => (StoredKind::FixedWindow, 0),
            Algorithm::TokenBucket(_) => (StoredKind::TokenBucket, 0),
            Algorithm::LeakyBucket(_) => (StoredKind::LeakyBucket, 0),
            Algorithm::Concurrency(_) => (StoredKind::Concurrency, 0),
        };
        Self {
            window: window_word(algorithm),
            meta: u64::from(slices) | kind.bits() | part_flag,
        }
    }
}

/// The algorithm of a counter, without its parameters, as stored in the `meta` word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoredKind {
    SlidingWindow,
    SlidingLog,
    FixedWindow,
    TokenBucket,
    LeakyBucket,
    Concurrency,
    Ban,
}

impl StoredKind {
    const fn bits(self) -> u64 {
        let number: u64 = match self {
            Self::SlidingWindow => SLIDING_WINDOW_KIND,
            Self::SlidingLog => 1,
            Self::FixedWindow => 2,
            Self::TokenBucket => 3,
            Self::LeakyBucket => 4,
            Self::Concurrency => 5,
            Self::Ban => 6,
        };
        number << KIND_SHIFT
    }

    const fn of(meta: u64) -> Option<Self> {
        match (meta >> KIND_SHIFT) & KIND_MASK {
            SLIDING_WINDOW_KIND => Some(Self::SlidingWindow),
            1 => Some(Self::SlidingLog),
            2 => Some(Self::FixedWindow),
            3 => Some(Self::TokenBucket),
            4 => Some(Self::LeakyBucket),
            5 => Some(Self::Concurrency),
            6 => Some(Self::Ban),
            _ => None,
        }
    }
}

/// Encodes a window as its length in nanoseconds, or a calendar window as `unit << 16 | zone`. The two cannot collide,
/// because the latter is below the shortest length, 1 ms.
fn window_word(algorithm: &Algorithm) -> u64 {
    if let Algorithm::FixedWindow(rule) = algorithm
        && let Alignment::Calendar(unit, zone) = rule.alignment
    {
        let unit = CalendarUnit::ALL.iter().position(|known| *known == unit);
        let unit = u64::try_from(unit.unwrap_or(0)).unwrap_or(0);
        return unit << u16::BITS | u64::from(zone.number());
    }
    algorithm.window().span().as_nanos()
}

/// The inverse of [`window_word`] for a fixed window.
fn alignment_of(word: u64) -> Option<Alignment> {
    if let Some(window) = Window::new(Nanos::new(word)) {
        return Some(Alignment::Epoch(window));
    }
    let unit = usize::try_from(word >> u16::BITS).ok()?;
    let zone = TimeZone::from_number(word & u64::from(u16::MAX))?;
    Some(Alignment::Calendar(*CalendarUnit::ALL.get(unit)?, zone))
}

/// Reconstructs the rule that last charged a cell. Returns `None` for a ban.
///
/// The cell's header records one number, which is normally the limit. For a bucket that number is its ceiling,
/// the largest capacity of any rule that shares the bucket. The bucket's own rate and capacity are in the cell's body.
pub(in crate::store) fn rule_of(cell: &[u64]) -> Option<Rule> {
    let [_, _, meta, window, _capacity, _time, _role_word, ..] = cell else {
        return None;
    };
    let words = cell.get(body_range(cell)).unwrap_or_default();
    let (window, recorded) = (packed::window(*window), recorded_capacity(cell));
    let span = Window::new(Nanos::new(window));
    let algorithm = match StoredKind::of(*meta)? {
        StoredKind::SlidingWindow => Algorithm::SlidingWindow(SlidingWindow {
            limit: recorded,
            window: span?,
            slices: u8::try_from(meta & SLICES_MASK).ok()?,
        }),
        StoredKind::SlidingLog => Algorithm::SlidingLog(SlidingLog {
            limit: recorded,
            window: span?,
        }),
        StoredKind::FixedWindow => {
            Algorithm::FixedWindow(FixedWindow::new(recorded, alignment_of(window)?))
        }
        StoredKind::TokenBucket => Algorithm::TokenBucket(TokenBucket::new(
            bucket::limit_of(words),
            span?,
            bucket::capacity_of(words),
        )),
        // The capacity is the queue plus the unit being served.
        StoredKind::LeakyBucket => Algorithm::LeakyBucket(LeakyBucket::new(
            bucket::limit_of(words),
            span?,
            bucket::capacity_of(words).saturating_sub(1),
        )),
        StoredKind::Concurrency => Algorithm::Concurrency(Concurrency {
            limit: recorded,
            ttl: span?,
        }),
        StoredKind::Ban => return None,
    };
    Some(Rule::new(algorithm.with_ceiling(recorded)))
}

//! Decides how long a key's ban lasts, and how repeated bans escalate.
//!
//! A key's *level* counts its recent bans. A ban at level n lasts `length · escalation^n`, at most `longest`. Each ban
//! raises the level by one, and each period of `longest` without one lowers it. With a length of 1 hour, an escalation
//! of 2 and a `longest` of 24 hours, successive bans last 1, 2 and 4 hours. Two quiet days later, the next lasts 2.
//!
//! A ban is stored and replicated as three `u64` words, which [`BanState`] names. When several stores have banned a
//! key, the latest end and the highest level apply.

use tollgate_limit::{Ban, Nanos, Window, series::add_clock_offset};

pub(in crate::store) const WORDS: usize = 3;
/// The level stops rising here, which bounds the exponent.
const MAX_LEVEL: u64 = 64;
/// [`Ban::escalation`] is in thousandths.
const THOUSAND: u128 = 1000;

/// The words of a ban.
#[derive(Clone, Copy, Debug)]
struct BanState {
    /// When the latest ban ends or ended, on the monotonic clock.
    end: Nanos,
    /// The level of a ban that would start at `end`.
    level_at_end: u64,
    /// The rule's `longest`: the longest ban, and the time in which the level falls by one.
    longest: Nanos,
}

impl BanState {
    const fn from_words(words: &[u64]) -> Option<Self> {
        let [end, level_at_end, longest] = *words else {
            return None;
        };
        Some(Self {
            end: Nanos::new(end),
            level_at_end,
            longest: Nanos::new(longest),
        })
    }

    const fn write_to(self, words: &mut [u64]) {
        if let Some(words) = words.first_chunk_mut::<WORDS>() {
            *words = [
                self.end.as_nanos(),
                self.level_at_end,
                self.longest.as_nanos(),
            ];
        }
    }

    fn level_at(self, now: Nanos) -> u64 {
        let since_end = now.saturating_sub(self.end).as_nanos();
        let fallen = since_end.checked_div(self.longest.as_nanos()).unwrap_or(0);
        self.level_at_end.saturating_sub(fallen)
    }

    /// `end` on the local clock, for the ban of a store whose clock is `clock_offset` behind.
    fn local_end(self, clock_offset: u64) -> Nanos {
        Nanos::new(add_clock_offset(self.end.as_nanos(), clock_offset))
    }
}

/// When the latest ban ends or ended.
pub(in crate::store) fn end(words: &[u64]) -> Nanos {
    Nanos::new(words.first().copied().unwrap_or(0))
}

/// The time until the ban ends, or zero if none is active.
pub(in crate::store) fn remaining(words: &[u64], now: Nanos) -> Nanos {
    end(words).saturating_sub(now)
}

/// Starts a ban at the current level, and raises the level.
pub(super) fn begin(words: &mut [u64], ban: &Ban, now: Nanos) {
    let Some(earlier) = BanState::from_words(words) else {
        return;
    };
    let level = earlier.level_at(now);
    let begun = BanState {
        end: earlier.end.max(now.saturating_add(length_at(ban, level))),
        level_at_end: level.saturating_add(1).min(MAX_LEVEL),
        longest: ban.longest,
    };
    begun.write_to(words);
}

/// Makes the ban last at least `length` from now, without raising the level.
pub(in crate::store) fn extend(words: &mut [u64], now: Nanos, length: Nanos) {
    if let Some(mut ban) = BanState::from_words(words) {
        ban.end = ban.end.max(now.saturating_add(length));
        ban.longest = ban.longest.max(length);
        ban.write_to(words);
    }
}

/// Merges another store's ban into `words`. Adding `clock_offset` converts that store's times to the local clock.
///
/// Merging is idempotent. Its order affects only the level: decay restarts at the later end, which discards a partly
/// elapsed period, so some orders leave the level higher.
pub(in crate::store) fn merge(words: &mut [u64], now: Nanos, other: &[u64], clock_offset: u64) {
    let (Some(ours), Some(received)) = (BanState::from_words(words), BanState::from_words(other))
    else {
        return;
    };
    let was_never_banned = received.end == Nanos::ZERO && received.level_at_end == 0;
    if was_never_banned {
        return;
    }
    // Even if the other clock is wrong, a ban lasts no longer than `longest`.
    let latest_possible_end = now.saturating_add(received.longest);
    let theirs = BanState {
        end: received.local_end(clock_offset).min(latest_possible_end),
        level_at_end: received.level_at_end.min(MAX_LEVEL),
        longest: received.longest,
    };
    // Levels decay, so both are compared at the same instant: the later end.
    let end = ours.end.max(theirs.end);
    let merged = BanState {
        end,
        level_at_end: ours.level_at(end).max(theirs.level_at(end)),
        longest: ours.longest.max(theirs.longest),
    };
    merged.write_to(words);
}

/// When the level reaches zero, on the local clock. `clock_offset` is as in [`merge`].
pub(in crate::store) fn level_zero_at(words: &[u64], clock_offset: u64) -> Nanos {
    let Some(ban) = BanState::from_words(words) else {
        return Nanos::ZERO;
    };
    let decay_time = Nanos::new(ban.level_at_end.saturating_mul(ban.longest.as_nanos()));
    ban.local_end(clock_offset).saturating_add(decay_time)
}

/// Whether words from a peer are a well-formed ban.
pub(in crate::store) fn is_valid(words: &[u64]) -> bool {
    BanState::from_words(words).is_some_and(|ban| {
        ban.level_at_end <= MAX_LEVEL && ban.longest.as_nanos() <= Window::MAX.as_nanos()
    })
}

/// The level of a ban that would start now.
pub(in crate::store) fn level(words: &[u64], now: Nanos) -> u64 {
    BanState::from_words(words).map_or(0, |ban| ban.level_at(now))
}

fn length_at(ban: &Ban, level: u64) -> Nanos {
    let longest = u128::from(ban.longest.as_nanos());
    let mut length = u128::from(ban.length.as_nanos());
    for _ in 0..level.min(MAX_LEVEL) {
        length = length.saturating_mul(u128::from(ban.escalation)) / THOUSAND;
        if length >= longest {
            break;
        }
    }
    Nanos::new(u64::try_from(length.min(longest)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;
    use tollgate_limit::{Ban, Nanos};

    use super::{MAX_LEVEL, WORDS, begin, is_valid, level_zero_at, merge, remaining};
    use crate::store::eviction::class::EvictionClass;

    const HOUR: u64 = 3_600_000;

    fn hours(hours: u64) -> Nanos {
        Nanos::from_millis(hours * HOUR)
    }

    #[test]
    fn bans_grow_up_to_the_longest_and_the_level_falls_with_time() {
        let ban = Ban {
            length: hours(1),
            escalation: 2000,
            longest: hours(24),
        };
        let mut words = [0; WORDS];
        let mut now = Nanos::ZERO;
        for expected in [1, 2, 4, 8, 16, 24, 24] {
            begin(&mut words, &ban, now);
            assert_eq!(remaining(&words, now), hours(expected));
            now = now.saturating_add(hours(expected));
            assert_eq!(remaining(&words, now), Nanos::ZERO);
        }
        // After seven bans the level is 7. Six days without a ban lower it to 1.
        now = now.saturating_add(hours(24 * 6));
        begin(&mut words, &ban, now);
        assert_eq!(remaining(&words, now), hours(2));
        let end = now.saturating_add(hours(2));
        let forgotten = end.saturating_add(hours(48));
        assert_matches!(
            EvictionClass::of_ban(&words, now),
            EvictionClass::AtLimit { .. }
        );
        assert_matches!(
            EvictionClass::of_ban(&words, end),
            EvictionClass::BelowLimit { .. }
        );
        assert_eq!(
            EvictionClass::of_ban(&words, forgotten),
            EvictionClass::Empty
        );
    }

    #[test]
    fn a_ban_without_escalation_keeps_its_length() {
        let ban = Ban {
            length: hours(1),
            escalation: 1000,
            longest: hours(1),
        };
        let mut words = [0; WORDS];
        for _ in 0..100 {
            begin(&mut words, &ban, Nanos::ZERO);
            assert_eq!(remaining(&words, Nanos::ZERO), hours(1));
        }
    }

    #[test]
    fn merging_keeps_the_later_end_and_the_higher_level() {
        let ban = Ban {
            length: hours(1),
            escalation: 2000,
            longest: hours(24),
        };
        let (mut local, mut remote) = ([0; WORDS], [0; WORDS]);
        // The remote clock is three hours behind.
        let offset = hours(3).as_nanos();
        begin(&mut remote, &ban, hours(1));
        begin(&mut remote, &ban, hours(2));
        merge(&mut local, hours(5), &remote, offset);
        assert_eq!(remaining(&local, hours(5)), hours(2));
        // The third ban escalates from the two remote ones.
        begin(&mut local, &ban, hours(7));
        assert_eq!(remaining(&local, hours(7)), hours(4));
        let known = local;
        merge(&mut local, hours(7), &remote, offset);
        assert_eq!(local, known);
        assert_eq!(level_zero_at(&local, 0), hours(11 + 3 * 24));
        assert_eq!(
            EvictionClass::of_ban(&local, level_zero_at(&local, 0)),
            EvictionClass::Empty
        );
        // An endless ban comes from a wrong clock and is capped.
        merge(
            &mut local,
            hours(7),
            &[u64::MAX, 1, hours(24).as_nanos()],
            0,
        );
        assert_eq!(remaining(&local, hours(7)), hours(24));
        assert!(!is_valid(&[0, MAX_LEVEL + 1, 0]) && !is_valid(&[0, 0, u64::MAX]));
    }

    proptest! {
        #[test]
        fn merging_is_commutative_and_idempotent(
            [one, two] in prop::array::uniform2((0..500_u64, 0..9_u64)),
        ) {
            let longest = hours(24).as_nanos();
            let [one, two] = [one, two].map(|(until, level)| [hours(until).as_nanos(), level, longest]);
            let (mut local, mut remote) = (one, two);
            let now = hours(500);
            merge(&mut local, now, &two, 0);
            merge(&mut remote, now, &one, 0);
            prop_assert_eq!(local, remote);
            for series in [&one, &two] {
                merge(&mut local, now, series, 0);
                prop_assert_eq!(local, remote);
            }
        }

        #[test]
        fn arbitrary_words_neither_panic_nor_shorten_a_ban(
            mut words in prop::array::uniform3(any::<u64>()),
            other in prop::collection::vec(any::<u64>(), 0..5),
            now in any::<u64>(),
            offset in any::<u64>(),
        ) {
            let now = Nanos::new(now);
            let before = remaining(&words, now);
            merge(&mut words, now, &other, offset);
            prop_assert!(remaining(&words, now) >= before);
            let _ = (level_zero_at(&words, offset), EvictionClass::of_ban(&words, now), is_valid(&other));
        }
    }
}

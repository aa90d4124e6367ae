//! Merges the replicas of a fixed window by adding the counts of the newest window.
//!
//! A *series* is the counts of one writer (a node), and is *foreign* if that is another node. The *total*, on which
//! checks are decided, is the sum of all series.
//!
//! Windows are in wall time, so all writers share their boundaries. A series is three words: start, end and count.
//! Earlier windows are ignored: they have ended, or their writer's clock is behind. A count is signed, because a writer
//! that refunds another writer's charge goes below zero.
//!
//! A total is passed as `(words, latest)`: its three words, and the time of its last charge.

use crate::{
    calendar::{CalendarUnit, epoch_window_at},
    rule::{Alignment, FixedWindow},
    series::{SeriesRef, SeriesWords},
    units::Nanos,
};

/// An upper bound on how much daylight saving, or another change of a zone's offset, can lengthen a calendar window.
const CLOCK_CHANGE: Nanos = CalendarUnit::Day.nominal().span();

/// The start and end of the newest window in `series`, and the sum of its counts.
fn sum<'a>(series: impl Iterator<Item = SeriesRef<'a>>) -> (u64, u64, i64) {
    let (mut window, mut sum) = ((0, 0), 0_i64);
    for source in series {
        let [start, end, used] = *source.words else {
            continue;
        };
        if (start, end) > window {
            window = (start, end);
            sum = 0;
        }
        if (start, end) == window {
            sum = sum.saturating_add(used.cast_signed());
        }
    }
    (window.0, window.1, sum)
}

/// Builds a total from all `series` of a counter. No charge is dated later than `now`.
pub(crate) fn combine<'a>(
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
) {
    let last = series
        .clone()
        .map(|source| source.local_updated_at(now))
        .max();
    *latest = last.unwrap_or(*latest);
    if let [start, end, used] = words {
        let counted;
        (*start, *end, counted) = sum(series);
        *used = counted.cast_unsigned();
    }
}

/// The local writer's series: the total minus the `foreign` series of the same window.
pub(crate) fn local_series<'a>(
    words: &[u64],
    foreign: impl Iterator<Item = SeriesRef<'a>>,
) -> SeriesWords {
    let [start, end, used] = *words else {
        return SeriesWords::from_slice(words);
    };
    let same_window = foreign.filter(|source| source.words.get(..2) == Some(&[start, end]));
    let (_, _, others) = sum(same_window);
    let own = used.cast_signed().saturating_sub(others);
    SeriesWords::from_slice(&[start, end, own.cast_unsigned()])
}

/// Updates a total when one writer's series changes from `old` to `new`.
pub(crate) fn replace(
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) {
    let local = local_series(words, others.iter().copied().chain(old));
    let local = SeriesRef::from_total(*latest, &local);
    let after = others.iter().copied().chain(new).chain([local]);
    // If the clock went back, the total's last charge must keep its time.
    combine((words, latest), now.max(local.updated_at), after);
}

/// The end of the series' window on the local monotonic clock.
pub(crate) fn expires_at(unix_origin: Nanos, words: &[u64]) -> Nanos {
    match words.get(1) {
        // The last representable window never ends.
        Some(&u64::MAX) => Nanos::MAX,
        Some(end) => Nanos::new(*end).saturating_sub(unix_origin),
        None => Nanos::ZERO,
    }
}

/// Whether a series describes a window of `rule`, or is empty.
pub(crate) fn is_valid(rule: &FixedWindow, words: &[u64]) -> bool {
    let [start, end, _] = *words else {
        return false;
    };
    if (start, end) == (0, 0) {
        return true;
    }
    let (start, end) = (Nanos::new(start), Nanos::new(end));
    match rule.alignment {
        Alignment::Epoch(window) => epoch_window_at(window, start) == (start, end),
        // Only the length is checked, because builds may have different time zone data.
        Alignment::Calendar(unit, _) => {
            let longest = unit.nominal().span().saturating_add(CLOCK_CHANGE);
            start < end && end.saturating_sub(start) <= longest
        }
    }
}

//! Merges the replicas of a fixed window by adding the counts of the newest window.
//!
//! Each series is a [`WindowCount`], and the total is their sum. The local series is not stored, but recovered by
//! subtraction.
//!
//! Windows are in wall time, so all nodes share their boundaries. Earlier windows are ignored: they have ended, or
//! their node's clock is behind. A count is signed, because a node that refunds another node's charge goes below zero.

use tollgate_limit::{
    Alignment, CalendarUnit, FixedWindow, Nanos, epoch_window_at,
    series::{SeriesRef, SeriesUpdate, SeriesWords},
};

use super::WindowCount;
use crate::algorithm::{CounterMut, units_in};

/// An upper bound on how much daylight saving, or another change of a zone's offset, can lengthen a calendar window.
const CLOCK_CHANGE: Nanos = CalendarUnit::Day.nominal().span();

/// Builds a total from all `series` of a counter. No charge is dated later than `now`.
pub(crate) fn build_total<'a>(
    mut total: CounterMut<'_>,
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
) {
    total.date_by_last_charge(series.clone(), now);
    sum_newest_window(series).write_to(total.words);
}

fn sum_newest_window<'a>(series: impl Iterator<Item = SeriesRef<'a>>) -> WindowCount {
    let mut newest = WindowCount::default();
    for window in series.filter_map(|it| WindowCount::decode(it.words)) {
        if window.bounds() > newest.bounds() {
            newest = window;
        } else if window.bounds() == newest.bounds() {
            newest.count = newest.count.saturating_add(window.count);
        }
    }
    newest
}

/// The local series: the total minus the `remote` series of the same window.
pub(crate) fn local_series<'a>(
    total_words: &[u64],
    remote: impl Iterator<Item = SeriesRef<'a>>,
) -> SeriesWords {
    let Some(total) = WindowCount::decode(total_words) else {
        return SeriesWords::from(total_words);
    };
    let remote_count = remote
        .filter_map(|it| WindowCount::decode(it.words))
        .filter(|window| window.bounds() == total.bounds())
        .fold(0_i64, |sum, window| sum.saturating_add(window.count));
    let local = WindowCount {
        count: total.count.saturating_sub(remote_count),
        ..total
    };
    SeriesWords::from(local.encode())
}

/// Updates a total when one remote series changes.
pub(crate) fn update_total(total: CounterMut<'_>, now: Nanos, update: SeriesUpdate<'_>) {
    let local_words = local_series(total.words, update.before());
    let local = SeriesRef::from_total(*total.updated_at, &local_words);
    // If the clock went back, the total's last charge must keep its time.
    let now = now.max(*total.updated_at);
    build_total(total, now, update.after().chain([local]));
}

/// The units in the series' window, even if that has ended.
pub(crate) fn charged_units(series: SeriesRef<'_>) -> u64 {
    WindowCount::decode(series.words).map_or(0, |window| units_in(window.count))
}

/// The end of the series' window on the local monotonic clock. The last window that Unix time can express never ends.
pub(crate) fn expires_at(unix_origin: Nanos, words: &[u64]) -> Nanos {
    match WindowCount::decode(words) {
        Some(window) if window.is_endless() => Nanos::MAX,
        Some(window) => window.end.saturating_sub(unix_origin),
        None => Nanos::ZERO,
    }
}

/// Whether a series describes a window of `params`, or was never charged.
pub(crate) fn is_valid(params: &FixedWindow, words: &[u64]) -> bool {
    let Some(WindowCount { start, end, .. }) = WindowCount::decode(words) else {
        return false;
    };
    if start == Nanos::ZERO && end == Nanos::ZERO {
        return true;
    }
    match params.alignment {
        Alignment::Epoch(window) => epoch_window_at(window, start) == (start, end),
        // Only the length is checked, because builds may have different time zone data.
        Alignment::Calendar(unit, _) => {
            let longest = unit.nominal().span().saturating_add(CLOCK_CHANGE);
            start < end && end.saturating_sub(start) <= longest
        }
    }
}

//! The suggested limits, and the rule that sets their numbers from the clients' peaks.
//!
//! A percentile of all clients would let a few scrapers set a number. So each limit starts with the quietest clients,
//! and grows to include every client that fits within their headroom, until no further client fits. The rest are
//! *outliers*. An outlier of any limit counts for none, and the other clients are *ordinary*.

use std::collections::HashSet;

use tollgate_limit::Nanos;

use crate::backtest::{request_class::RequestClass, tally::peaks::Peaks};

/// The ratio of a limit to the ordinary clients' peak. A sliding window can see twice the peak of an aligned one.
pub(super) const HEADROOM: u64 = 3;
/// At most one in this many clients is an outlier of a limit.
const CLIENTS_PER_OUTLIER: u64 = 20;
const HOUR: Nanos = Nanos::from_millis(3_600_000);

/// One limit of a suggestion.
#[derive(Debug)]
pub(super) struct SuggestedLimit {
    pub(super) name: &'static str,
    pub(super) purpose: &'static str,
    pub(super) class: RequestClass,
    pub(super) window: Nanos,
    /// The lowest number that is suggested, since a log may lack a heavy page or a busy visitor.
    pub(super) minimum: u64,
    /// The peaks of the ordinary clients, sorted.
    pub(super) ordinary: Vec<u64>,
    /// The number of outliers that sent such requests.
    pub(super) outliers: usize,
}

impl SuggestedLimit {
    /// The requests that it admits in a window.
    pub(super) fn number(&self) -> u64 {
        self.number_for(percentile(&self.ordinary).unwrap_or(0))
    }

    /// Whether a log of this length can set its number. Part of an hour would set an hourly limit far too low.
    pub(super) fn suits(&self, span: Nanos) -> bool {
        self.window < HOUR || self.window <= span
    }

    /// Adds the headroom, and rounds up to tens and to two significant digits.
    fn number_for(&self, peak: u64) -> u64 {
        let number = (peak * HEADROOM).max(self.minimum);
        number.next_multiple_of(10_u64.pow(number.max(100).ilog10() - 1))
    }

    /// The peak above which a client is an outlier. `clients` includes those without such requests.
    fn cutoff(&self, peaks: &Peaks, clients: u64) -> u64 {
        let mut sorted = Vec::from_iter(peaks.iter().map(|(_, peak)| peak));
        sorted.sort_unstable();
        let sampled_clients = clients * sorted.len() as u64 / peaks.keys().max(1);
        let suspects = usize::try_from(sampled_clients.div_ceil(CLIENTS_PER_OUTLIER));
        let start = sorted.iter().nth_back(suspects.unwrap_or(usize::MAX));
        let mut cutoff = self.number_for(start.copied().unwrap_or(0));
        // Guessers come at every speed and often outnumber the users, so they would raise it step by step.
        if self.class == RequestClass::Login {
            return cutoff;
        }
        loop {
            let (within, _) = sorted.split_at(sorted.partition_point(|peak| *peak <= cutoff));
            match percentile(within).map(|peak| self.number_for(peak)) {
                Some(next) if next > cutoff => cutoff = next,
                Some(_) | None => return cutoff,
            }
        }
    }
}

/// All limits, at their minimums.
pub(super) fn drafts() -> Vec<SuggestedLimit> {
    use RequestClass::{Login, Page, Static, Write};
    #[rustfmt::skip]
    let rows = [
        ("static", Static, 1, 600, "Images, scripts, styles and fonts, of which one page can load dozens."),
        ("pages", Page, 1, 60, "Pages and other reads."),
        ("pages-hourly", Page, 60, 600, "The same requests over an hour, to stop a slow scraper."),
        ("writes", Write, 1, 30, "Writes, such as forms and uploads."),
        ("writes-hourly", Write, 60, 200, "The same requests over an hour, to stop slow spam."),
        ("logins", Login, 15, 20, "Login attempts, successful or not. Add your own login path if it is missing."),
    ];
    Vec::from(
        rows.map(|(name, class, minutes, minimum, purpose)| SuggestedLimit {
            name,
            purpose,
            class,
            window: Nanos::from_millis(minutes * 60_000),
            minimum,
            ordinary: Vec::new(),
            outliers: 0,
        }),
    )
}

/// Gives each limit its ordinary clients. `peaks` has an entry for each limit, and the log has `clients` in all.
pub(super) fn set_numbers(limits: &mut [SuggestedLimit], peaks: &[Peaks], clients: u64) {
    let mut outliers = HashSet::new();
    for (limit, peaks) in limits.iter().zip(peaks) {
        let cutoff = limit.cutoff(peaks, clients);
        outliers.extend(
            peaks
                .iter()
                .filter(|(_, peak)| *peak > cutoff)
                .map(|(client, _)| client),
        );
    }
    for (limit, peaks) in limits.iter_mut().zip(peaks) {
        for (client, peak) in peaks.iter() {
            if outliers.contains(&client) {
                limit.outliers += 1;
            } else {
                limit.ordinary.push(peak);
            }
        }
        limit.ordinary.sort_unstable();
    }
}

/// The 99th percentile. Its rank is rounded down, so that the highest peak never sets a number.
pub(super) fn percentile(sorted: &[u64]) -> Option<u64> {
    let rank = sorted.len() * 99 / 100;
    sorted.get(rank.checked_sub(1)?).copied()
}

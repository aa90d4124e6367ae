//! The suggested limits, and the rule that sets their numbers from the clients' peaks.
//!
//! A client's *peak* is its highest number of requests in an aligned window. Only regular clients count, and with fewer
//! than ten of those, every limit is its minimum. A percentile of all of them would let a few scrapers set a number, so
//! each limit starts with the quietest clients, and grows to include those that fit within their headroom:
//!
//! 1. Its cutoff is three times the highest peak without the busiest 5% of the clients (at least three), and at least
//!    its minimum.
//! 2. The cutoff rises to three times the 99th percentile of the peaks below it, until it stops rising. Those of
//!    `logins` and `scanners` do not rise, because abusers come at every speed.
//! 3. A client above any limit's cutoff is an *outlier*, and counts for no limit. The others are *ordinary*.
//! 4. The limit is at least its minimum and twice the highest ordinary peak, so it refuses no ordinary client in the log.
//!    Except for `scanners`, it is also at least three times their 99th percentile.
//!
//! A few legitimate clients that are far busier than the rest, such as an office, are outliers too. Abusers with few
//! errors pass for ordinary if they stay below every cutoff, or are over 5% of the regular clients.

use std::{collections::HashSet, mem};

use tollgate_limit::{HashKey, KeyHash, KeyHasher, Nanos};

use super::{
    MAX_CLIENTS, MIN_CLIENTS,
    census::{Census, Role, Visit},
};
use crate::backtest::{request_class::RequestClass, tally::peaks::Peaks};

/// The ratio of a limit to the ordinary clients' peak. A sliding window can see twice the peak of an aligned one.
pub(super) const HEADROOM: u64 = 3;
/// At most one in this many clients is an outlier of a limit.
const CLIENTS_PER_OUTLIER: u64 = 20;
/// This many can be outliers even in a small log.
const MIN_SUSPECTS: u64 = 3;
/// This many refused clients may be a group of users, such as a site's editors.
const GROUP: usize = 10;
/// Beyond this many missing paths in a window, each request for a further one counts.
const MAX_PATHS: usize = 100_000;
const HOUR: Nanos = Nanos::from_millis(3_600_000);

/// One limit of a suggestion.
#[derive(Debug)]
pub(super) struct SuggestedLimit {
    pub(super) name: &'static str,
    pub(super) purpose: &'static str,
    pub(super) class: RequestClass,
    pub(super) window: Nanos,
    /// The responses that it counts, once for each path. Empty if it counts requests.
    pub(super) statuses: Vec<&'static str>,
    /// The lowest number that is suggested, since a log may lack a heavy page or a busy visitor.
    pub(super) minimum: u64,
    /// The peaks of the ordinary clients, sorted.
    pub(super) ordinary: Vec<u64>,
    /// The number of outliers that sent such requests.
    pub(super) outliers: usize,
    /// The peaks of regular clients, scanners and guessers.
    peaks: Peaks,
    paths: SeenPaths,
}

/// The paths that each client has asked for in the current aligned window.
#[derive(Debug, Default)]
struct SeenPaths {
    window: u64,
    pairs: HashSet<(KeyHash, KeyHash)>,
}

impl SeenPaths {
    /// Returns whether the path is new for its client.
    fn insert(&mut self, window: u64, visit: &Visit<'_>) -> bool {
        if mem::replace(&mut self.window, window) != window {
            self.pairs.clear();
        }
        let mut hasher = KeyHasher::new(&HashKey::new([0; 16]));
        hasher.part(visit.path.as_bytes());
        let pair = (visit.client, hasher.finish());
        match self.pairs.len() < MAX_PATHS {
            true => self.pairs.insert(pair),
            false => !self.pairs.contains(&pair),
        }
    }
}

impl SuggestedLimit {
    pub(super) fn count(&mut self, now: Nanos, visit: &Visit<'_>, role: Role) {
        let window = now.as_nanos() / self.window.as_nanos();
        if matches!(role, Role::Regular | Role::Scanner | Role::Guesser)
            && visit.classes.contains(&self.class)
            && (self.statuses.is_empty()
                || (self.statuses.contains(&visit.status) && self.paths.insert(window, visit)))
        {
            self.peaks.count(now, visit.client, 1);
        }
    }

    /// The requests that it admits in a window.
    pub(super) fn number(&self) -> u64 {
        self.rounded(self.with_headroom().max(self.safe_number()))
    }

    /// What most ordinary clients may need on another day. A ban has no headroom, because many scans are short.
    pub(super) fn with_headroom(&self) -> u64 {
        let peak = percentile(&self.ordinary).filter(|_| self.class != RequestClass::Missing);
        peak.unwrap_or(0) * HEADROOM
    }

    /// A number that refuses no ordinary client in this log, however its requests straddle two aligned windows.
    pub(super) fn safe_number(&self) -> u64 {
        // A ban starts with the last unit.
        self.ordinary.last().unwrap_or(&0) * 2 + u64::from(self.class == RequestClass::Missing)
    }

    /// Warns if it would refuse so many clients that they may be the site's own people.
    pub(super) fn warning(&self, census: &Census) -> Option<String> {
        let number = self.number();
        let count = |role, above| {
            self.peaks_of(census, role)
                .filter(|(_, peak)| *peak > above)
                .count()
        };
        let [clients, refused] =
            [0, number].map(|above| count(Role::Regular, above) + count(Role::Guesser, above));
        let advice = match count(Role::Regular, number) {
            0 => {
                "They sent many logins, so they are probably guessers, unless your programs log in for every call."
            }
            _ => "If they are your own people, such as editors, raise it or exempt them.",
        };
        (refused * 2 > clients || count(Role::Regular, number) >= GROUP).then(|| {
            format!(
                "The limit {} would refuse {refused} of its {clients} frequent clients, although they got few errors. \
                 {advice}",
                self.name
            )
        })
    }

    fn peaks_of(&self, census: &Census, role: Role) -> impl Iterator<Item = (KeyHash, u64)> {
        let peaks = self.peaks.iter();
        peaks.filter(move |(client, _)| census.role(*client) == role)
    }

    fn number_for(&self, peak: u64) -> u64 {
        self.rounded(peak * HEADROOM)
    }

    /// Rounds up to the minimum, to tens and to two significant digits.
    fn rounded(&self, number: u64) -> u64 {
        let number = number.max(self.minimum);
        number.next_multiple_of(10_u64.pow(number.max(100).ilog10() - 1))
    }

    /// The peak above which a regular client is an outlier. `clients` includes those without such requests.
    fn cutoff(&self, census: &Census, clients: u64) -> u64 {
        // So few cannot be told from abusers, so none may raise the minimum.
        if clients < MIN_CLIENTS {
            return self.minimum / HEADROOM;
        }
        let mut sorted = Vec::from_iter(self.peaks_of(census, Role::Regular).map(|(_, peak)| peak));
        sorted.sort_unstable();
        let sampled_clients = clients * self.peaks.iter().len() as u64 / self.peaks.keys().max(1);
        let suspects = sampled_clients
            .div_ceil(CLIENTS_PER_OUTLIER)
            .max(MIN_SUSPECTS);
        let start = sorted
            .iter()
            .nth_back(usize::try_from(suspects).unwrap_or(usize::MAX));
        let mut cutoff = self.number_for(start.copied().unwrap_or(0));
        // Guessers and scanners come at every speed, so those that pass for regular would raise it step by step.
        if matches!(self.class, RequestClass::Login | RequestClass::Missing) {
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
    use RequestClass::{Login, Missing, Page, Static, Write};
    #[rustfmt::skip]
    let rows = [
        ("static", Static, 1, 600, "Images, scripts, styles and fonts, of which one page can load dozens."),
        ("pages", Page, 1, 60, "Pages and other reads."),
        ("pages-hourly", Page, 60, 600, "The same requests over an hour, to stop a slow scraper."),
        ("writes", Write, 1, 100, "Writes, such as forms and uploads."),
        ("writes-hourly", Write, 60, 600, "The same requests over an hour, to stop slow spam."),
        ("logins", Login, 15, 20, "Login attempts, successful or not. Add your own login path if it is missing."),
        ("scanners", Missing, 10, 10, "Bans a client that asks for many different missing pages. If an API of yours responds with 404 in\n\
                                       normal use, as a container registry does, add its paths to `except`.\n\
                                       Middleware reports the responses by itself.\n\
                                       Behind a proxy, run: tail -n 0 -F access.log | tollgate follow --policy $POLICY"),
    ];
    Vec::from(
        rows.map(|(name, class, minutes, minimum, purpose)| SuggestedLimit {
            name,
            purpose,
            class,
            window: Nanos::from_millis(minutes * 60_000),
            statuses: Vec::from_iter((class == Missing).then_some("404")),
            paths: SeenPaths::default(),
            minimum,
            ordinary: Vec::new(),
            outliers: 0,
            peaks: Peaks::new(Nanos::from_millis(minutes * 60_000), MAX_CLIENTS),
        }),
    )
}

/// Adds the statuses that the log's scanners got in place of 404.
pub(super) fn set_statuses(limits: &mut [SuggestedLimit], census: &Census) {
    for limit in limits
        .iter_mut()
        .filter(|it| it.class == RequestClass::Missing)
    {
        limit.statuses.extend(census.scanner_statuses());
    }
}

/// Gives each limit its ordinary clients, and drops the limits that a log of this `span` does not support.
pub(super) fn set_numbers(limits: &mut Vec<SuggestedLimit>, census: &Census, span: Nanos) {
    let clients = census.clients(Role::Regular);
    let mut outliers = HashSet::new();
    for limit in &*limits {
        let cutoff = limit.cutoff(census, clients);
        let above = limit.peaks.iter().filter(|(_, peak)| *peak > cutoff);
        outliers.extend(above.map(|(client, _)| client));
    }
    // Part of an hour would set an hourly limit far too low.
    limits.retain(|limit| limit.window < HOUR || limit.window <= span);
    for limit in limits {
        for (client, peak) in Vec::from_iter(limit.peaks_of(census, Role::Regular)) {
            if outliers.contains(&client) {
                limit.outliers += 1;
            } else {
                limit.ordinary.push(peak);
            }
        }
        limit.ordinary.sort_unstable();
    }
}

/// The 99th percentile. Its rank is rounded down, so that it is never the highest peak.
pub(super) fn percentile(sorted: &[u64]) -> Option<u64> {
    let rank = sorted.len() * 99 / 100;
    sorted.get(rank.checked_sub(1)?).copied()
}

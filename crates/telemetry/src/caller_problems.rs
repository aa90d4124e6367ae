//! Remembers the recent problems of this node's callers, and tells a lasting one from a stray request.

use std::net::IpAddr;

use parking_lot::Mutex;
use tollgate_limit::{CallerProblem, Nanos};
use tollgate_wire::peer::health::{CallerFinding, WarningKind};

use crate::LOG_TARGET;

/// The most combinations of a caller and a cause. The one that has occurred least makes room for a new one.
const MAX_ENTRIES: usize = 64;
const MAX_CAUSE_BYTES: usize = 256;
/// Fewer may be a person who tries a call, or a scanner.
const MIN_OCCURRENCES: u64 = 5;
/// A problem's count starts again after this long without it.
const REMEMBERED_FOR: Nanos = Nanos::from_millis(600_000);
/// The warning of a rejection ends soon after its repair, because it holds up `tollgate wait`.
const REJECTION_REPORTED_FOR: Nanos = Nanos::from_millis(30_000);
/// A scan of one port has normally ended by then.
const SCAN_DURATION: Nanos = Nanos::from_millis(5_000);

#[derive(Debug, Default)]
pub struct CallerProblems(Mutex<Vec<Entry>>);

#[derive(Debug)]
struct Entry {
    problem: CallerProblem,
    caller: Option<IpAddr>,
    cause: String,
    count: u64,
    /// The first of the occurrences that have followed each other while the problem could be reported.
    since: Nanos,
    last: Nanos,
    is_logged: bool,
}

impl CallerProblems {
    pub fn record(&self, now: Nanos, problem: CallerProblem, caller: Option<IpAddr>, cause: &str) {
        let caller = caller.map(|address| address.to_canonical());
        let (cause, _) = cause.split_at(cause.floor_char_boundary(MAX_CAUSE_BYTES));
        let mut entries = self.0.lock();
        entries.retain(|entry| now.saturating_sub(entry.last) < REMEMBERED_FOR);
        let is_same = |entry: &&mut Entry| {
            entry.problem == problem && entry.caller == caller && entry.cause == cause
        };
        if let Some(entry) = entries.iter_mut().find(is_same) {
            return entry.repeat(now);
        }
        if entries.len() >= MAX_ENTRIES {
            entries.sort_by_key(|entry| (entry.is_reported(now), entry.count, entry.last));
            entries.remove(0);
        }
        entries.push(Entry {
            problem,
            caller,
            cause: cause.to_owned(),
            count: 1,
            since: now,
            last: now,
            is_logged: false,
        });
    }

    pub fn findings(&self, now: Nanos) -> Vec<CallerFinding> {
        let entries = self.0.lock();
        let reported = entries.iter().filter(|entry| entry.is_reported(now));
        Vec::from_iter(reported.map(|entry| CallerFinding {
            kind: entry.kind().name().to_owned(),
            caller: entry.caller,
            cause: entry.cause.clone(),
        }))
    }
}

impl Entry {
    fn repeat(&mut self, now: Nanos) {
        if !self.is_recent(now) {
            self.since = now;
        }
        self.count = self.count.saturating_add(1);
        self.last = now;
        if !self.is_logged && self.kind() == WarningKind::RejectedChecks && self.is_reported(now) {
            self.is_logged = true;
            tracing::warn!(
                target: LOG_TARGET,
                caller = self.caller.map(tracing::field::display),
                cause = self.cause,
                "rejecting a caller's checks, so its requests may go unchecked"
            );
        }
    }

    const fn kind(&self) -> WarningKind {
        match self.problem {
            CallerProblem::Rejected | CallerProblem::NotConnected => WarningKind::RejectedChecks,
            CallerProblem::UnlistedProxy => WarningKind::ProxiesNotListed,
            CallerProblem::RepeatedValue => WarningKind::RepeatedValues,
        }
    }

    fn is_recent(&self, now: Nanos) -> bool {
        let duration = match self.problem {
            CallerProblem::Rejected | CallerProblem::NotConnected => REJECTION_REPORTED_FOR,
            CallerProblem::UnlistedProxy | CallerProblem::RepeatedValue => REMEMBERED_FOR,
        };
        now.saturating_sub(self.last) < duration
    }

    fn is_reported(&self, now: Nanos) -> bool {
        let is_repeated = self.count >= MIN_OCCURRENCES;
        self.is_recent(now)
            && match self.problem {
                CallerProblem::UnlistedProxy => true,
                CallerProblem::Rejected | CallerProblem::RepeatedValue => is_repeated,
                CallerProblem::NotConnected => {
                    is_repeated && self.last.saturating_sub(self.since) >= SCAN_DURATION
                }
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1000)
    }

    fn host(number: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, number])
    }

    fn callers(problems: &CallerProblems, now: Nanos) -> Vec<IpAddr> {
        let findings = problems.findings(now).into_iter();
        findings.filter_map(|finding| finding.caller).collect()
    }

    #[test]
    fn a_rejection_is_reported_once_it_repeats_and_until_it_ends() {
        let problems = CallerProblems::default();
        let reject = |now| problems.record(now, CallerProblem::Rejected, Some(host(1)), "token");
        for minute in 0..4 {
            reject(at(minute * 60));
            assert_eq!(problems.findings(at(minute * 60)).len(), 0);
        }
        reject(at(240));
        assert_eq!(callers(&problems, at(269)), [host(1)]);
        assert_eq!(problems.findings(at(270)).len(), 0);
        reject(at(840));
        assert_eq!(problems.findings(at(840)).len(), 0);
    }

    #[test]
    fn scans_are_not_reported_but_a_caller_that_keeps_failing_is() {
        let problems = CallerProblems::default();
        let fail = |now| problems.record(now, CallerProblem::NotConnected, Some(host(1)), "eof");
        for start in [0, 60, 120] {
            (0..500).for_each(|probe| fail(at(start + probe / 100)));
            assert_eq!(problems.findings(at(start + 4)).len(), 0);
        }
        fail(at(125));
        assert_eq!(callers(&problems, at(125)), [host(1)]);
    }

    #[test]
    fn stray_requests_displace_no_lasting_problem() {
        let problems = CallerProblems::default();
        for _ in 0..MIN_OCCURRENCES {
            problems.record(at(0), CallerProblem::Rejected, Some(host(0)), "token");
        }
        for number in 1..=255 {
            let cause = "é".repeat(1000);
            problems.record(at(1), CallerProblem::Rejected, Some(host(number)), &cause);
        }
        assert_eq!(callers(&problems, at(1)), [host(0)]);
        let entries = problems.0.lock();
        assert_eq!(entries.len(), MAX_ENTRIES);
        assert!(entries.iter().all(|it| it.cause.len() <= MAX_CAUSE_BYTES));
    }
}

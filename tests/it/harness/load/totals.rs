//! The result of every check of a load, and the sums for each key.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) sent: Vec<Sent>,
    pub(crate) keys: BTreeMap<String, KeyTotals>,
}

impl Totals {
    pub(super) fn with_keys(keys: impl Iterator<Item = String>) -> Self {
        Self {
            sent: Vec::new(),
            keys: keys.map(|key| (key, KeyTotals::default())).collect(),
        }
    }

    pub(super) fn record(&mut self, sent: Sent) {
        let key = self.keys.entry(sent.key.clone()).or_default();
        if let Ok(it) = &sent.result {
            key.decided += 1;
            if it.allowed {
                key.admitted += 1;
                key.unmarked += u64::from(!it.degraded);
            }
        }
        self.sent.push(sent);
    }

    pub(crate) fn min(&self, count: fn(&KeyTotals) -> u64) -> u64 {
        self.keys.values().map(count).min().unwrap_or(0)
    }

    pub(crate) fn max(&self, count: fn(&KeyTotals) -> u64) -> u64 {
        self.keys.values().map(count).max().unwrap()
    }

    pub(crate) fn sum(&self, count: fn(&KeyTotals) -> u64) -> u64 {
        self.keys.values().map(count).sum()
    }

    pub(crate) fn since(&self, start: Instant) -> impl Iterator<Item = &Sent> {
        self.sent.iter().filter(move |sent| sent.at >= start)
    }

    /// The response time that this many checks in a thousand do not exceed.
    pub(crate) fn quantile(&self, per_mille: usize) -> Duration {
        let mut times: Vec<_> = self.sent.iter().map(|sent| sent.took).collect();
        times.sort_unstable();
        times[(times.len() - 1) * per_mille / 1000]
    }

    #[track_caller]
    pub(crate) fn assert_all_decided(&self) {
        let first = self.errors().next();
        assert!(first.is_none(), "{self}; the first error: {first:?}");
    }

    /// Asserts that every key was admitted up to `limit` and no further.
    #[track_caller]
    pub(crate) fn assert_exact(&self, limit: u64) {
        self.assert_all_decided();
        for (ip, key) in &self.keys {
            assert_eq!(key.admitted, key.decided.min(limit), "{ip}: {key:?}");
        }
    }

    fn errors(&self) -> impl Iterator<Item = &Sent> {
        self.sent.iter().filter(|sent| sent.result.is_err())
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} checks, {} errors, {} admitted ({} degraded); per key {} to {} admitted, at most {} not degraded",
            self.sum(|key| key.decided),
            self.errors().count(),
            self.sum(|key| key.admitted),
            self.sum(|key| key.admitted - key.unmarked),
            self.min(|key| key.admitted),
            self.max(|key| key.admitted),
            self.max(|key| key.unmarked),
        )
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyTotals {
    pub(crate) decided: u64,
    pub(crate) admitted: u64,
    /// Admissions that were not marked `degraded`.
    pub(crate) unmarked: u64,
}

/// One check.
#[derive(Debug)]
pub(crate) struct Sent {
    pub(crate) at: Instant,
    pub(crate) took: Duration,
    /// The number of the node that received it, from 0.
    pub(crate) entry: usize,
    pub(crate) key: String,
    pub(crate) result: Result<Decision, String>,
}

impl Sent {
    pub(crate) fn is_admitted(&self) -> bool {
        self.result.as_ref().is_ok_and(|it| it.allowed)
    }

    pub(crate) fn is_degraded(&self) -> bool {
        self.result.as_ref().is_ok_and(|it| it.degraded)
    }

    pub(crate) fn is_decided_on(&self, node: &str) -> bool {
        self.result.as_ref().is_ok_and(|it| it.node == node)
    }
}

#[derive(Debug)]
pub(crate) struct Decision {
    pub(crate) allowed: bool,
    pub(crate) degraded: bool,
    pub(crate) node: String,
}

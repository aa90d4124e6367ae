//! The table of what each caller has recently sent to this node, by which duplicate requests are recognised.
//!
//! A *caller* is one link of one run of a peer's process. A link is a channel that outlives its connections, and it
//! numbers its requests. The verdicts of a caller's checks are dropped once it can no longer retry them. The numbers of
//! its adjustments, such as refunds, are kept, because a link may resend one minutes later.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tollgate_limit::Nanos;
use tollgate_wire::identity::BootId;

use super::{adjustments::AdjustmentHistory, dedup::CheckHistory};

/// The most callers with a history. Beyond it one is evicted, preferably one that is not in use.
const MAX_CALLERS: usize = 1_024;

/// A peer's boot and the number of its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub(super) boot: BootId,
    pub(super) link: u64,
}

/// The caller that first sent a check, and its number for it. All copies of a check have the same origin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) caller: Caller,
    pub(super) number: u64,
}

/// The recent requests of one caller.
#[derive(Debug)]
pub(super) struct CallerHistory {
    pub(super) checks: CheckHistory,
    pub(super) adjustments: Arc<AdjustmentHistory>,
}

/// The histories of all callers.
#[derive(Debug)]
pub(crate) struct Callers {
    retention: Nanos,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<Caller, Entry>,
    /// The number of lookups so far, as a logical clock.
    lookups: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None` once all of the caller's verdicts have expired.
    history: Option<Arc<CallerHistory>>,
    /// Shared with `history`, and outlives it.
    adjustments: Arc<AdjustmentHistory>,
    last_lookup: u64,
}

impl Entry {
    /// Whether a stream or a task holds the history.
    fn is_in_use(&self) -> bool {
        let history = self.history.as_ref();
        history.is_some_and(|history| Arc::strong_count(history) > 1)
    }
}

impl Callers {
    /// Verdicts are kept for `retention`, which should be two check deadlines.
    pub(crate) fn new(retention: Nanos) -> Self {
        Self {
            retention,
            table: Mutex::default(),
        }
    }

    pub(super) fn history(&self, caller: Caller) -> Arc<CallerHistory> {
        let Table { entries, lookups } = &mut *self.table.lock();
        *lookups += 1;
        if entries.len() >= MAX_CALLERS && !entries.contains_key(&caller) {
            evict_one(entries);
        }
        let entry = entries.entry(caller).or_default();
        entry.last_lookup = *lookups;
        let history = entry.history.get_or_insert_with(|| {
            Arc::new(CallerHistory {
                checks: CheckHistory::new(self.retention),
                adjustments: Arc::clone(&entry.adjustments),
            })
        });
        Arc::clone(history)
    }

    /// Drops the expired verdicts of callers that are not in use.
    pub(crate) fn sweep(&self, now: Nanos) {
        for entry in self.table.lock().entries.values_mut() {
            if !entry.is_in_use() {
                entry.history.take_if(|it| it.checks.is_idle(now));
            }
        }
    }
}

fn evict_one(entries: &mut BTreeMap<Caller, Entry>) {
    let oldest = entries
        .iter()
        .min_by_key(|(_, entry)| (entry.is_in_use(), entry.last_lookup));
    if let Some(caller) = oldest.map(|(caller, _)| *caller) {
        entries.remove(&caller);
    }
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::Acceptance;
    use tollgate_limit::Nanos;
    use tollgate_wire::identity::BootId;

    use super::{Caller, Callers, MAX_CALLERS};

    const RETENTION: Nanos = Nanos::from_millis(100);

    fn on_link(link: u64) -> Caller {
        Caller {
            boot: BootId(1),
            link,
        }
    }

    fn accept(callers: &Callers, caller: u64, sequence: u64) -> Acceptance {
        let history = callers.history(on_link(caller));
        let mut adjustments = history.adjustments.outcomes.lock();
        adjustments.accept(sequence)
    }

    #[test]
    fn adjustments_are_remembered_after_verdicts_expire() {
        let callers = Callers::new(RETENTION);
        let test_and_record = |callers: &Callers| {
            let history = callers.history(on_link(7));
            let mut checks = history.checks.ring.lock();
            let known = checks.is_too_late(Nanos::ZERO, 1, false);
            checks.is_too_late(Nanos::ZERO, 1, true);
            known
        };
        assert!(!test_and_record(&callers));
        assert_eq!(accept(&callers, 7, 0), Acceptance::Fresh);
        callers.sweep(Nanos::ZERO);
        assert!(test_and_record(&callers));
        callers.sweep(Nanos::from_millis(60_000));
        assert!(!test_and_record(&callers));
        assert_eq!(accept(&callers, 7, 0), Acceptance::Repeated);
    }

    #[test]
    fn callers_are_bounded_and_the_longest_idle_one_is_evicted() {
        let callers = Callers::new(RETENTION);
        let connected = callers.history(on_link(0));
        for caller in 1..=u64::try_from(MAX_CALLERS).unwrap() {
            assert_eq!(accept(&callers, caller, 0), Acceptance::Fresh);
        }
        assert_eq!(callers.table.lock().entries.len(), MAX_CALLERS);
        assert_eq!(
            connected.adjustments.outcomes.lock().accept(0),
            Acceptance::Fresh
        );
        assert_eq!(
            accept(&callers, 0, 0),
            Acceptance::Repeated,
            "it has a stream"
        );
        assert_eq!(accept(&callers, 2, 0), Acceptance::Repeated);
        assert_eq!(
            accept(&callers, 1, 0),
            Acceptance::Fresh,
            "the longest idle"
        );
    }
}

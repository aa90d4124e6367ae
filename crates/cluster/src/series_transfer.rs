//! Ages a series on its way to another node, and merges it on arrival.
//!
//! The sender holds it as a [`WaitingSeries`], which keeps the age of its counts right. The receiver passes it to
//! [`merge_series`]. The senders are `replication_stream` and `backfill`.

use tollgate_limit::{MergeOutcome, Nanos, Series};
use tollgate_store::Store;

/// The outcome of a merge, in numbers of series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeCounts {
    /// New, or newer than the stored version.
    pub taken: usize,
    /// Already stored, or written by this node.
    pub known: usize,
    /// Rejected by the store.
    pub refused: usize,
}

/// Merges series from another node into the store, which keeps the newest version of each. So duplicates and
/// reordering are harmless.
///
/// The caller must pass new series to the members that replicate this node, through
/// [`handle_changed`](crate::ReplicationSender::handle_changed). To learn which are new, it merges them one at a time.
pub fn merge_series(store: &Store, now: Nanos, series: &[Series]) -> MergeCounts {
    let mut sum = MergeCounts::default();
    for series in series {
        let count = match merge(store, now, series) {
            MergeOutcome::Taken => &mut sum.taken,
            MergeOutcome::Known | MergeOutcome::Own => &mut sum.known,
            MergeOutcome::Refused => &mut sum.refused,
        };
        *count = count.saturating_add(1);
    }
    sum
}

/// A series that has been read from a store, and waits to be sent.
#[derive(Debug)]
pub(crate) struct WaitingSeries {
    pub(crate) since: Nanos,
    pub(crate) series: Series,
}

impl WaitingSeries {
    /// A series carries the sender's clock, from which the receiver works out the age of the counts. The clock was
    /// stamped when the series was read from the store, so this adds the time that the series has waited since.
    pub(crate) fn into_series(mut self, now: Nanos) -> Series {
        let waited = now.saturating_sub(self.since);
        self.series.clock = self.series.clock.wrapping_add(waited.as_nanos());
        self.series
    }
}

#[cfg(not(any(debug_assertions, feature = "sabotage")))]
fn merge(store: &Store, now: Nanos, series: &Series) -> MergeOutcome {
    store.merge(now, series)
}

#[cfg(any(debug_assertions, feature = "sabotage"))]
use self::mutants::merge;

/// The merge with deliberate bugs that a test can switch on: see [`crate::sabotage`].
#[cfg(any(debug_assertions, feature = "sabotage"))]
mod mutants {
    use std::{cell::RefCell, collections::HashMap};

    use tollgate_limit::{Body, CounterKind, KeyHash, MergeOutcome, Nanos, Series, WriterId};
    use tollgate_store::Store;

    use crate::sabotage::{self, Sabotage};

    pub(super) fn merge(store: &Store, now: Nanos, series: &Series) -> MergeOutcome {
        if sabotage::is(Sabotage::MergeUndoesRefund) {
            return store.merge(now, &without_refund(store, series));
        }
        let merged = store.merge(now, series);
        if sabotage::is(Sabotage::MergeTwice) && merged == MergeOutcome::Known {
            let mut duplicate = series.clone();
            // An invented second writer makes the same counts count again.
            duplicate.writer = WriterId::new(!series.writer.number());
            return store.merge(now, &duplicate);
        }
        merged
    }

    /// Each series' body as of its latest charge, by store address and series identity.
    type LastCharged = HashMap<(usize, KeyHash, CounterKind, WriterId), Body>;

    thread_local! {
        static LAST_CHARGED: RefCell<LastCharged> = RefCell::default();
    }

    const MAX_REMEMBERED: usize = 100_000;

    /// The series as of its latest charge, which undoes any later refund.
    fn without_refund(store: &Store, series: &Series) -> Series {
        let Body::Counts { latest, .. } = series.body else {
            return series.clone();
        };
        let store = std::ptr::from_ref(store).addr();
        let name = (store, series.key, series.counter, series.writer);
        LAST_CHARGED.with_borrow_mut(|charged| {
            if charged.len() >= MAX_REMEMBERED {
                charged.clear();
            }
            let known = charged.entry(name).or_insert_with(|| series.body.clone());
            let is_charged = match known {
                Body::Counts { latest: known, .. } => *known < latest,
                Body::Tombstone => true,
            };
            if is_charged {
                *known = series.body.clone();
            }
            Series {
                body: known.clone(),
                ..series.clone()
            }
        })
    }
}

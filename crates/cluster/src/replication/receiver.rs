//! Merges *series* (one node's versioned part of a counter) received from another node into the store.
//!
//! The store keeps the newest version of each, so duplicates and reordering are harmless. The caller must pass new
//! series to the members that replicate this node, through [`Source::handle_changed`](crate::Source::handle_changed).
//! To learn which series are new, it merges them one at a time.

use tollgate_limit::{MergeOutcome, Nanos, Series, Store};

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

/// Merges series from another node. Merging a series again has no effect.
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

#[cfg(not(feature = "sabotage"))]
fn merge(store: &Store, now: Nanos, series: &Series) -> MergeOutcome {
    store.merge(now, series)
}

#[cfg(feature = "sabotage")]
use self::mutants::merge;

/// The merge with deliberate bugs that a test can switch on: see [`crate::sabotage`].
#[cfg(feature = "sabotage")]
mod mutants {
    use std::{cell::RefCell, collections::HashMap};

    use tollgate_limit::{
        Body, CounterKind, KeyHash, MergeOutcome, Nanos, Series, Store, WriterId,
    };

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
                Body::Void => true,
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

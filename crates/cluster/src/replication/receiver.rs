//! Taking over what another node has counted.
//!
//! What is new here is to go on to this node's own followers:
//! [`Source::handle_changed`](crate::Source::handle_changed).

use tollgate_limit::{Merged, Nanos, Series, Store};

/// What became of series that came from another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TakenIn {
    /// New here, or newer than what was held.
    pub taken: usize,
    /// Held already, or this node's own.
    pub known: usize,
    /// Not kept.
    pub refused: usize,
}

/// Takes over what another node counted, each series once.
pub fn take_in(store: &Store, now: Nanos, series: &[Series]) -> TakenIn {
    let mut sum = TakenIn::default();
    for series in series {
        let count = match merge(store, now, series) {
            Merged::Taken => &mut sum.taken,
            Merged::Known | Merged::Own => &mut sum.known,
            Merged::Refused => &mut sum.refused,
        };
        *count = count.saturating_add(1);
    }
    sum
}

#[cfg(not(feature = "sabotage"))]
fn merge(store: &Store, now: Nanos, series: &Series) -> Merged {
    store.merge(now, series)
}

#[cfg(feature = "sabotage")]
use self::mutants::merge;

/// The merge with the hooks of the simulator's mutants.
#[cfg(feature = "sabotage")]
mod mutants {
    use std::{cell::RefCell, collections::HashMap};

    use tollgate_limit::{Body, Counter, KeyHash, Merged, Nanos, Series, Store, Writer};

    use crate::sabotage::{self, Sabotage};

    pub(super) fn merge(store: &Store, now: Nanos, series: &Series) -> Merged {
        if sabotage::is(Sabotage::MergeUndoesRefund) {
            return store.merge(now, &without_refund(store, series));
        }
        let merged = store.merge(now, series);
        if sabotage::is(Sabotage::MergeTwice) && merged == Merged::Known {
            let mut again = series.clone();
            again.writer = Writer::new(!series.writer.number());
            return store.merge(now, &again);
        }
        merged
    }

    /// The newest charge that a store was told of in each series, and what was counted with it.
    type Charged = HashMap<(usize, KeyHash, Counter, Writer), Body>;

    thread_local! {
        static CHARGED: RefCell<Charged> = RefCell::default();
    }

    /// The most series remembered; beyond, all are forgotten.
    const MAX_REMEMBERED: usize = 100_000;

    /// A series with the words that it had when it was last charged: what was given back since counts again.
    fn without_refund(store: &Store, series: &Series) -> Series {
        let Body::Counts { latest, .. } = series.body else {
            return series.clone();
        };
        let store = std::ptr::from_ref(store).addr();
        let name = (store, series.key, series.counter, series.writer);
        CHARGED.with_borrow_mut(|charged| {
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

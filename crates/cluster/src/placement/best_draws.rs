//! Remembers which of a heavy member's draws scores highest in each slot.
//!
//! A member of weight 255 has 17 million draws over all slots, and every change of the members needs its scores again.
//! With this cache each draw is made once, and a later score costs about as much as for weight 1.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
};

use tollgate_limit::SLOT_COUNT;

/// Up to this weight, the cache is not worth its 64 KiB.
const MAX_UNCACHED_WEIGHT: u8 = 8;
/// No draw has this number, because the draws of the largest weight end at 254.
const UNKNOWN: u8 = u8::MAX;

/// The number of one member's best draw, by slot. Clones share the cache.
#[derive(Clone)]
pub(super) struct BestDraws(Arc<[AtomicU8]>);

impl BestDraws {
    pub(super) fn for_weight(weight: u8) -> Option<Self> {
        let unknown = (0..SLOT_COUNT).map(|_| AtomicU8::new(UNKNOWN));
        (weight > MAX_UNCACHED_WEIGHT).then(|| Self(unknown.collect()))
    }

    /// `find` is a pure function of the slot, so threads that race store the same value.
    pub(super) fn get_or_find(&self, slot: u16, find: impl FnOnce() -> u8) -> u8 {
        let Some(entry) = self.0.get(usize::from(slot)) else {
            return find();
        };
        match entry.load(Ordering::Relaxed) {
            UNKNOWN => {
                let draw = find();
                entry.store(draw, Ordering::Relaxed);
                draw
            }
            draw => draw,
        }
    }
}

impl fmt::Debug for BestDraws {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BestDraws").finish_non_exhaustive()
    }
}

//! Counters that were read from disk and have not reached their owners.
//!
//! They stay apart from the live store because they may turn out to be stale.

use parking_lot::Mutex;
use tollgate_limit::{Nanos, Series, SlotSet, Store};

#[derive(Debug)]
pub(crate) struct Staging {
    /// Runs on log time.
    store: Mutex<Option<Store>>,
    /// Log time minus this boot's time.
    offset: Nanos,
    /// The slots that reports to owners include.
    released: Mutex<SlotSet>,
}

impl Staging {
    pub(crate) fn new(store: Store, offset: Nanos) -> Self {
        Self {
            store: Mutex::new(Some(store)),
            offset,
            released: Mutex::default(),
        }
    }

    /// Exports those of the slots that are released.
    pub(crate) fn export(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        let slots = slots.common(&self.released.lock());
        if let Some(store) = &*self.store.lock() {
            store.export(now.saturating_add(self.offset), &slots, out);
        }
    }

    pub(crate) fn release(&self, slots: &SlotSet) {
        self.released.lock().extend(slots);
    }

    /// Drops the released slots that are no longer `owed`, and returns how many remain.
    pub(crate) fn retain(&self, owed: &SlotSet) -> usize {
        let mut released = self.released.lock();
        if let Some(store) = &*self.store.lock() {
            store.forget(&released.without(owed));
        }
        released.intersect(owed);
        released.len()
    }

    pub(crate) fn clear(&self) {
        *self.store.lock() = None;
    }
}

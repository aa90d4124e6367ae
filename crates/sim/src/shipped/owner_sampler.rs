//! Samples which node owns each key of a run, which standby it replicates to, and which members each node removes.
//!
//! An interval lasts from the first sample that shows it to the first that does not.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::sleep};
use tollgate_limit::{Nanos, NodeId, SlotId};
use tollgate_node::{Node, View};

use crate::{
    checker::Removal,
    history::{Copied, Held, History, SAMPLE_INTERVAL},
    rig::Rig,
};

/// Samples a rig's nodes until it is stopped.
#[derive(Debug)]
pub(super) struct OwnerSampler {
    intervals: Arc<Mutex<Intervals>>,
    sampler: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Intervals {
    holds: Vec<Held>,
    copies: Vec<Copied>,
    removals: Vec<Removal>,
    /// The view of each node at the last sample.
    views: BTreeMap<NodeId, Arc<View>>,
}

/// The indices of the intervals of one node and key that have not ended.
#[derive(Clone, Copy, Debug, Default)]
struct Open {
    hold: Option<usize>,
    copy: Option<usize>,
}

impl OwnerSampler {
    /// Starts to sample these keys.
    pub(super) fn watch(rig: &Rig, keys: Vec<(String, SlotId)>) -> Self {
        let intervals = Arc::<Mutex<Intervals>>::default();
        let sampler = tokio::spawn(sample(rig.clone(), keys, Arc::clone(&intervals)));
        Self { intervals, sampler }
    }

    /// Adds all intervals to the history, and returns the removals. Open intervals end at [`Nanos::MAX`].
    pub(super) fn stop(self, history: &mut History) -> Vec<Removal> {
        self.sampler.abort();
        let intervals = std::mem::take(&mut *self.intervals.lock());
        history.holds = intervals.holds;
        history.copies = intervals.copies;
        intervals.removals
    }
}

async fn sample(rig: Rig, keys: Vec<(String, SlotId)>, intervals: Arc<Mutex<Intervals>>) {
    let mut by_boot: BTreeMap<u64, Vec<Open>> = BTreeMap::new();
    loop {
        let now = Nanos::from(rig.network().now());
        let mut stopped = std::mem::take(&mut by_boot);
        for (_seat, node) in rig.live_nodes() {
            let boot = node.view().identity.boot.0;
            let mut open = stopped.remove(&boot).unwrap_or_default();
            open.resize(keys.len(), Open::default());
            intervals.lock().update(now, &node, &keys, &mut open);
            by_boot.insert(boot, open);
        }
        for open in stopped.values_mut().flatten() {
            intervals.lock().close(now, open);
        }
        sleep(SAMPLE_INTERVAL.into()).await;
    }
}

impl Intervals {
    fn update(&mut self, now: Nanos, node: &Node, keys: &[(String, SlotId)], open: &mut [Open]) {
        let view = node.view();
        self.record_removals(now, &view);
        for ((key, slot), open) in keys.iter().zip(open) {
            if !node.holds(*slot) {
                self.close(now, open);
                continue;
            }
            if open.hold.is_none() {
                open.hold = Some(self.holds.len());
                self.holds.push(Held {
                    key: key.clone(),
                    node: view.identity.node.clone(),
                    boot: view.identity.boot,
                    since: now,
                    until: Nanos::MAX,
                });
            }
            let standby = view.placement.standby(*slot);
            let standby = standby.and_then(|index| view.placement.member(index));
            if let Some(copy) = open
                .copy
                .take_if(|it| Some(&self.copies[*it].to) != standby)
            {
                self.copies[copy].until = now;
            }
            if let (None, Some(standby)) = (open.copy, standby) {
                open.copy = Some(self.copies.len());
                self.copies.push(Copied {
                    key: key.clone(),
                    from: view.identity.node.clone(),
                    to: standby.clone(),
                    since: now,
                    until: Nanos::MAX,
                });
            }
        }
    }

    fn record_removals(&mut self, at: Nanos, view: &Arc<View>) {
        let by = &view.identity.node;
        let previous = self.views.insert(by.clone(), Arc::clone(view));
        let Some(previous) = previous.filter(|previous| !Arc::ptr_eq(previous, view)) else {
            return;
        };
        for old in previous.members.iter() {
            if !view
                .members
                .iter()
                .any(|member| member.node == old.node && member.boot == old.boot)
            {
                self.removals.push(Removal {
                    by: by.clone(),
                    member: old.node.clone(),
                    at,
                });
            }
        }
    }

    fn close(&mut self, now: Nanos, open: &mut Open) {
        if let Some(hold) = open.hold.take() {
            self.holds[hold].until = now;
        }
        if let Some(copy) = open.copy.take() {
            self.copies[copy].until = now;
        }
    }
}

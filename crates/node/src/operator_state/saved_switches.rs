//! Keeps a switch that is on only in this node's saved state from spreading to members of release 0.2.0.
//!
//! That release does not save the switches. If a cluster is rolled back with the kill switch on, it starts with the
//! switch off, while the newer release's files still have it on. So a saved switch that is on is *held back* from older
//! members until one reports its own switches. If that member was running before this node started and has the switch
//! off, this node turns it off too. Otherwise the saved switch is passed on.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use tollgate_cluster::{Switch, SwitchBoard};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::peer::{StateEntry, Switches};
use tracing::warn;

use super::OperatorState;
use crate::clock::Clock as _;

/// A member that reports its switches this soon after this node's start is taken to have been running before it.
const JOIN_TIME: Nanos = Nanos::from_millis(10_000);

#[derive(Debug, Default)]
pub(super) struct SavedSwitches {
    /// The switches without those that are held back.
    announced: Arc<SwitchBoard>,
    is_restoring: AtomicBool,
    /// The last switches from an older node, until gossip tells when that node started.
    reported: Mutex<Option<(NodeId, Switches)>>,
}

impl SavedSwitches {
    /// Records a change of one switch.
    pub(super) fn record(&self, switches: &Switches) {
        let is_on = switches.kill.on || switches.shadow.on;
        if !(is_on && self.is_restoring.load(Ordering::Relaxed)) {
            self.announced.merge(switches);
        }
    }
}

impl OperatorState {
    /// The switches to send to members that do not replicate the map.
    pub(crate) fn switches_for_older_members(&self) -> Arc<SwitchBoard> {
        Arc::clone(&self.saved_switches.announced)
    }

    /// Merges the entries from this node's disk, before it has any peer.
    pub(super) fn restore(&self, entries: Vec<Arc<StateEntry>>) {
        let is_restoring = &self.saved_switches.is_restoring;
        is_restoring.store(true, Ordering::Relaxed);
        self.merge(entries);
        is_restoring.store(false, Ordering::Relaxed);
    }

    pub(super) fn handle_older_members_switches(&self, peer: &NodeId, switches: Switches) {
        if self.switches.registers() != self.saved_switches.announced.registers() {
            *self.saved_switches.reported.lock() = Some((peer.clone(), switches));
            self.settle_saved_switches();
        }
    }

    /// Drops or passes on the switches that are held back, once an older member has reported its own. Call it regularly.
    pub(crate) fn settle_saved_switches(&self) {
        let mut reported = self.saved_switches.reported.lock();
        let Some((peer, theirs)) = &*reported else {
            return;
        };
        let routes = self.context.routes.load();
        let Some(member) = routes.view.peer(peer) else {
            return;
        };
        // A generation is about the Unix time of a node's start, but runs ahead of it after quick restarts.
        let is_joining =
            self.context.clock.now() < self.context.started_at.saturating_add(JOIN_TIME);
        let was_running = is_joining || member.generation < self.context.first_generation;
        let (own, announced) = (
            self.switches.registers(),
            self.saved_switches.announced.registers(),
        );
        for (switch, is_held_back, is_on_there) in [
            (Switch::Kill, own.kill != announced.kill, theirs.kill.on),
            (
                Switch::Shadow,
                own.shadow != announced.shadow,
                theirs.shadow.on,
            ),
        ] {
            if is_held_back && was_running && !is_on_there {
                warn!(?switch, %peer, "turned a saved switch off, because the running cluster has it off");
                self.set_switch(switch, false);
            }
        }
        *reported = None;
        if self
            .saved_switches
            .announced
            .merge(&self.switches.registers())
        {
            self.announce();
        }
    }
}

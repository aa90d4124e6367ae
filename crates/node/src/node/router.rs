//! Turns each new view into routes: the view plus a link to every other member.
//!
//! It first records the slots that lost every copy, then lets [`LocalNode`] start the handoffs, then starts and drops
//! links.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tollgate_limit::NodeId;
use tollgate_wire::{
    identity::{Identity, Phase},
    peer::Loss,
};
use tracing::{info, warn};

use super::Node;
use crate::{
    absences::gone_without_leaving,
    clock::Clock as _,
    link::{self, Dialler, Link, LinkContext},
    owner::LocalNode,
    routes::{RouteTable, Routes},
    status::StatusBoard,
    view::View,
    watch,
};

/// Returns the task that publishes routes for each new view, until the control task stops.
pub(super) fn run(node: &Node, dialler: Dialler) -> impl Future<Output = ()> + use<> {
    let local = Arc::clone(&node.local);
    let statuses = Arc::clone(&node.statuses);
    let routes = Arc::clone(&node.routes);
    let views = node.control.changes();
    async move {
        let router = Router {
            local: &local,
            statuses,
            dialler,
            routes,
            next_link: 0,
        };
        router.run(views).await;
    }
}

/// Owns the links and publishes the routes.
#[derive(Debug)]
struct Router<'a> {
    local: &'a LocalNode,
    statuses: Arc<StatusBoard>,
    dialler: Dialler,
    routes: Arc<RouteTable>,
    /// The number of the next link. Each link needs its own, because request numbers restart on every link.
    next_link: u64,
}

/// A link whose connection task runs until this is dropped.
#[derive(Debug)]
struct RunningLink {
    link: Arc<Link>,
    /// Tells the task of changes to the peer's identity. The task stops when this sender is dropped.
    identity: watch::Sender<Identity>,
}

impl Router<'_> {
    async fn run(mut self, mut views: watch::Receiver<Arc<View>>) {
        let mut running = BTreeMap::new();
        let mut last_version = self.routes.load().view.cluster_version();
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let version = view.cluster_version();
            if std::mem::replace(&mut last_version, version) != version {
                info!(version, "cluster protocol version changed");
            }
            // Update the status and the local node before any check can use the new routes.
            self.update_status(&view);
            // A joining node cannot postpone its replicas, because it waits for them.
            let counts = |member: &&Identity| {
                member.phase == Phase::Leaving && view.phase() != Phase::Joining
            };
            self.local
                .activity
                .set_leaving_members(view.members.iter().filter(counts).count());
            self.local.handle_view(&view);
            self.sync_links(&mut running, &view);
            self.routes.publish(
                self.local.clock.now(),
                Routes::new(view, running.values().map(|running| &running.link)),
            );
            self.local.activity.wake();
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Records the slots that have lost every copy in the new view, and sends those and any new identity to the peers.
    fn update_status(&self, view: &View) {
        let (local, old_routes) = (self.local, self.routes.load());
        let (now, lost_slots) = (local.clock.now(), &local.degradation.lost);
        // A vanished member may have been handing a slot over to this node, or replicating the slot to it. Such a slot
        // is lost unless this node has received a complete copy.
        let awaited_from = |node: &NodeId| local.handoff.awaited_from(node);
        let copied_from = |it: &Identity| local.handoff.complete_replicas_from(&it.node, it.boot);
        let losses = lost_slots.detect(
            &old_routes.view,
            view,
            &local.slot_states,
            awaited_from,
            copied_from,
        );
        losses.iter().for_each(log_loss);
        lost_slots.merge(now, losses.clone(), view);
        self.statuses
            .absences
            .record(now, gone_without_leaving(&old_routes.view, view));
        let has_returned = self
            .statuses
            .has_member_returned(now, &old_routes.view, view);
        if self
            .statuses
            .track_down_members(now, &old_routes.view, view)
            || has_returned
        {
            local.outages.record_failure(now);
        }
        if has_returned && local.outages.take_split_under_load() {
            let message = "a check or an adjustment may count twice: this node was cut off in use; check \
                 the network between the nodes, and reset a key that is wrongly refused";
            local.backlog.record_loss(now, message);
        }
        let has_new_identity = self.statuses.handle_view(view);
        if has_new_identity || !losses.is_empty() {
            let mut status = self.statuses.base_status();
            status.losses = losses;
            old_routes.announce_status(&status);
        }
    }

    fn sync_links(&mut self, running: &mut BTreeMap<NodeId, RunningLink>, view: &View) {
        let members: BTreeSet<_> = view.members.iter().map(|member| &member.node).collect();
        running.retain(|node, _| members.contains(node));
        // Links dial in this order. If all nodes began with the lowest id, they would all dial the same peer at once.
        let (lower, higher) = view.members.split_at(
            view.members
                .partition_point(|it| it.node < view.identity.node),
        );
        for member in higher.iter().chain(lower) {
            match running.get(&member.node) {
                Some(known) => {
                    known.identity.send_if_modified(|identity| {
                        let is_new = identity != member;
                        identity.clone_from(member);
                        is_new
                    });
                }
                None => {
                    running.insert(member.node.clone(), self.start(member));
                }
            }
        }
    }

    fn start(&mut self, member: &Identity) -> RunningLink {
        let link = Arc::new(Link::new(
            member.node.clone(),
            member.boot,
            self.next_link,
            LinkContext {
                clock: self.local.clock.clone(),
                adjustments: Arc::clone(&self.local.backlog),
                statuses: Arc::clone(&self.statuses),
                activity: Arc::clone(&self.local.activity),
            },
        ));
        let mut dialler = self.dialler.clone();
        dialler.hello.link = self.next_link;
        self.next_link += 1;
        let (identity, changes) = watch::channel(member.clone());
        let linking = link::run(Arc::clone(&link), dialler, changes);
        tokio::spawn(
            self.local
                .activity
                .tasks
                .watch_for_panic("peer link", linking),
        );
        RunningLink { link, identity }
    }
}

pub(super) fn log_loss(loss: &Loss) {
    warn!(
        node_id = %loss.node,
        slots = loss.slots.len(),
        "slots have lost every copy: their keys are degraded; restart the lost nodes with their \
         data directories, and set zones if they failed together"
    );
}

//! Turns each new view into routes: starts links to new members and drops those to former ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::sync::watch;
use tollgate_cluster::SwitchBoard;
use tollgate_limit::NodeId;
use tollgate_wire::identity::Identity;
use tracing::{info, warn};

use crate::{
    adjustment_queue::AdjustmentQueue,
    clock::Clock as _,
    link::{self, Dialler, Link, LinkContext},
    owner::Owner,
    routes::{RouteTable, Routes},
    status::StatusBoard,
    view::View,
};

/// Turns views into routes.
#[derive(Debug)]
pub(super) struct Router {
    pub(super) owner: Arc<Owner>,
    pub(super) switches: Arc<SwitchBoard>,
    pub(super) statuses: Arc<StatusBoard>,
    pub(super) dialler: Dialler,
    pub(super) adjustments: Arc<AdjustmentQueue>,
    pub(super) routes: Arc<RouteTable>,
    /// Links made so far: each has a number of its own, since each counts its asks from the start.
    pub(super) links: u64,
}

/// A link that is kept up, until this is dropped.
#[derive(Debug)]
struct Kept {
    link: Arc<Link>,
    identity: watch::Sender<Identity>,
}

impl Router {
    /// Publishes routes for each new view, until control is gone.
    pub(super) async fn run(mut self, mut views: watch::Receiver<Arc<View>>) {
        let mut kept = BTreeMap::new();
        let mut last_version = self.routes.load().view.cluster_version();
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let version = view.cluster_version();
            if std::mem::replace(&mut last_version, version) != version {
                info!(version, "cluster protocol version changed");
            }
            // Before anybody asks by the new routes.
            self.update_status(&view);
            self.owner.handle_view(&view);
            self.keep(&mut kept, &view);
            self.routes
                .publish(Routes::new(view, kept.values().map(|kept| &kept.link)));
            self.owner.activity.wake();
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Marks the slots that the new view has lost, and tells the peers of those and of a new phase.
    fn update_status(&self, view: &View) {
        let (owner, last) = (&*self.owner, self.routes.load());
        let (now, lost) = (owner.clock.now(), &owner.degradation.lost);
        let awaited_from = |node: &NodeId| owner.handoff.awaited_from(node);
        let copied_from = |it: &Identity| owner.handoff.copied_from(&it.node, it.boot);
        let losses = lost.detect(&last.view, view, &owner.states, awaited_from, copied_from);
        for loss in &losses {
            warn!(node_id = %loss.node, slots = loss.slots.len(), "slots have lost every copy: their keys are degraded");
        }
        lost.merge(now, losses.clone(), view);
        if self.statuses.handle_view(view) || !losses.is_empty() {
            let mut status = self.statuses.own();
            status.losses = losses;
            last.announce_status(&status);
        }
    }

    fn keep(&mut self, kept: &mut BTreeMap<NodeId, Kept>, view: &View) {
        let members: BTreeSet<_> = view.members.iter().map(|member| &member.node).collect();
        kept.retain(|node, _| members.contains(node));
        for member in view.members.iter() {
            match kept.get(&member.node) {
                Some(known) => {
                    known.identity.send_if_modified(|identity| {
                        let is_new = identity != member;
                        identity.clone_from(member);
                        is_new
                    });
                }
                None => {
                    kept.insert(member.node.clone(), self.start(member));
                }
            }
        }
    }

    fn start(&mut self, member: &Identity) -> Kept {
        let link = Arc::new(Link::new(
            member.node.clone(),
            member.boot,
            self.links,
            LinkContext {
                clock: self.owner.clock.clone(),
                adjustments: Arc::clone(&self.adjustments),
                switches: Arc::clone(&self.switches),
                statuses: Arc::clone(&self.statuses),
                activity: Arc::clone(&self.owner.activity),
            },
        ));
        let mut dialler = self.dialler.clone();
        dialler.hello.link = self.links;
        self.links += 1;
        let (identity, changes) = watch::channel(member.clone());
        tokio::spawn(link::run(Arc::clone(&link), dialler, changes));
        Kept { link, identity }
    }
}

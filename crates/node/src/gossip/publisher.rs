//! Publishes views (snapshots of the membership) and discovery results to other threads, and logs membership changes.
//!
//! Invariant: readers see complete views in order. One view may cover several changes.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tollgate_cluster::{Change, Membership, RemovalReason};

use super::discovery::DiscoveryReport;
use crate::view::View;

/// The readers' side of a [`Publisher`].
#[derive(Debug)]
pub(super) struct Published {
    pub(super) views: Arc<ArcSwap<View>>,
    pub(super) changes: watch::Receiver<Arc<View>>,
    pub(super) discovery: Arc<ArcSwap<DiscoveryReport>>,
}

/// The control task's side. `views` serves reads, and `changes` wakes subscribers.
#[derive(Debug)]
pub(super) struct Publisher {
    views: Arc<ArcSwap<View>>,
    changes: watch::Sender<Arc<View>>,
    discovery: Arc<ArcSwap<DiscoveryReport>>,
}

impl Publisher {
    pub(super) fn new(membership: &Membership) -> (Self, Published) {
        let first = Arc::new(view_of(membership));
        let (sender, changes) = watch::channel(first.clone());
        let published = Published {
            views: Arc::new(ArcSwap::new(first)),
            changes,
            discovery: Arc::default(),
        };
        let publisher = Self {
            views: Arc::clone(&published.views),
            changes: sender,
            discovery: Arc::clone(&published.discovery),
        };
        (publisher, published)
    }

    pub(super) fn publish_discovery(&self, discovery: DiscoveryReport) {
        self.discovery.store(Arc::new(discovery));
    }

    pub(super) fn publish(&self, membership: &Membership) {
        let view = Arc::new(view_of(membership));
        self.views.store(view.clone());
        self.changes.send_replace(view);
    }
}

fn view_of(membership: &Membership) -> View {
    let placement = membership.placement();
    let identity = membership.own().clone();
    let own = placement.index_of(&identity.node);
    let members = membership
        .peers()
        .map(|member| member.identity.clone())
        .collect();
    View {
        placement,
        own,
        identity,
        members,
    }
}

/// Logs a membership change. The messages are documented in `docs/monitoring.md`.
pub(super) fn log_change(change: &Change) {
    match change {
        Change::MemberUp(is) => {
            tracing::info!(node_id = %is.node, phase = is.phase.as_str(), peer = %is.peer, "a member is up");
        }
        Change::MemberChanged { was, is } => tracing::info!(
            node_id = %is.node,
            was = was.phase.as_str(),
            phase = is.phase.as_str(),
            new_boot = was.boot != is.boot,
            "a member has changed"
        ),
        Change::MemberDoubted(node) => tracing::info!(node_id = %node, "a member is doubted"),
        Change::MemberVetoed(node) => {
            tracing::info!(node_id = %node, "a member is said to be down, but it is heard");
        }
        Change::MemberBack(node) => tracing::info!(node_id = %node, "a member is back"),
        Change::MemberGone { was, why } => {
            let why = match why {
                RemovalReason::Down => "down",
                RemovalReason::Left => "left",
                RemovalReason::AddressTaken => "address taken",
            };
            tracing::info!(node_id = %was.node, why, "a member is gone");
        }
        Change::MembersFull(node) => {
            tracing::warn!(node_id = %node, "there are too many members: one was left out");
        }
        Change::PlacementChanged { fingerprint } => {
            tracing::info!(
                placement = format_args!("{fingerprint:016x}"),
                "a new placement is in force"
            );
        }
    }
}

//! Publishes views (snapshots of the membership) and discovery results to other threads, and logs membership changes.
//!
//! Invariant: readers see complete views in order. A large cluster *coalesces* changes: one view covers several.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_cluster::{Change, Membership, RemovalReason};
use tollgate_limit::Nanos;

use super::discovery::DiscoverySnapshot;
use crate::view::View;
use crate::watch;

/// The longest wait for the next view after this node's own identity has changed.
///
/// Members often become active together, each unaware of the others. This node may then take slots that another one
/// owns. Their checks wait at that owner until this node's next view, which must therefore precede their deadline.
const INTERVAL_AFTER_OWN_CHANGE: Nanos = Nanos::from_millis(10);

/// The readers' side of a [`Publisher`].
#[derive(Clone, Debug)]
pub(super) struct Published {
    pub(super) current_view: Arc<ArcSwap<View>>,
    /// The same views, for readers that wait for the next one.
    pub(super) view_updates: watch::Receiver<Arc<View>>,
    pub(super) discovery: Arc<ArcSwap<DiscoverySnapshot>>,
    /// Why this node can never join the cluster that it has found.
    pub(super) join_failure: watch::Sender<Option<String>>,
}

/// The writer's side, which the gossip event loop owns.
#[derive(Debug)]
pub(super) struct Publisher {
    published: Published,
    view_updates: watch::Sender<Arc<View>>,
    has_unpublished_change: bool,
    /// When the last view was published, unless the next one is due at once.
    published_at: Option<Nanos>,
    /// Whether the last view was due at once.
    was_expedited: bool,
    coalescing_until: Option<Nanos>,
}

impl Publisher {
    pub(super) fn new(membership: &Membership) -> (Self, Published) {
        let first = Arc::new(view_of(membership));
        let (sender, receiver) = watch::channel(first.clone());
        let published = Published {
            current_view: Arc::new(ArcSwap::new(first)),
            view_updates: receiver,
            discovery: Arc::default(),
            join_failure: watch::Sender::default(),
        };
        let publisher = Self {
            published: published.clone(),
            view_updates: sender,
            has_unpublished_change: false,
            published_at: None,
            was_expedited: false,
            coalescing_until: None,
        };
        (publisher, published)
    }

    pub(super) fn publish_discovery(&self, discovery: DiscoverySnapshot) {
        self.published.discovery.store(Arc::new(discovery));
    }

    pub(super) fn publish_join_failure(&self, cause: String) {
        self.published.join_failure.send_replace(Some(cause));
    }

    /// The time before which changes are held back, so that a burst of them causes only one rebalance.
    pub(super) const fn coalescing_until(&self) -> Option<Nanos> {
        self.coalescing_until
    }

    /// Makes a new view due at once. This is for changes of this node's own identity, which are never held back.
    pub(super) const fn expedite(&mut self) {
        self.has_unpublished_change = true;
        self.published_at = None;
    }

    /// Whether [`publish_if_due`](Self::publish_if_due) would publish a change.
    pub(super) fn is_due(&self, now: Nanos, interval: Option<Nanos>) -> bool {
        self.next_view_at(interval).is_none_or(|at| at <= now)
    }

    /// Logs and publishes the membership's changes, unless the last view is younger than `interval`.
    pub(super) fn publish_if_due(
        &mut self,
        now: Nanos,
        membership: &mut Membership,
        interval: Option<Nanos>,
    ) {
        self.coalescing_until = self.next_view_at(interval);
        if !self.is_due(now, interval) {
            return;
        }
        self.coalescing_until = None;
        while let Some(change) = membership.poll_change() {
            log_change(&change);
            self.has_unpublished_change = true;
        }
        if self.has_unpublished_change {
            let view = Arc::new(view_of(membership));
            self.published.current_view.store(view.clone());
            self.view_updates.send_replace(view);
            self.has_unpublished_change = false;
            self.was_expedited = self.published_at.is_none();
            self.published_at = Some(now);
            self.coalescing_until = self.next_view_at(interval);
        }
    }

    fn next_view_at(&self, interval: Option<Nanos>) -> Option<Nanos> {
        let wait = match self.was_expedited && !NodeMutant::ViewLagsOwnChange.is_active() {
            true => interval?.min(INTERVAL_AFTER_OWN_CHANGE),
            false => interval?,
        };
        Some(self.published_at?.saturating_add(wait))
    }
}

/// The minimum time between two membership snapshots that gossip hands to the rest of this node. Each snapshot causes
/// messages to all members, so a large cluster waits.
///
/// The wait is `backoff`, so that many joins cause few placements. A slow node adds a quarter of `slack`, the time by
/// which it extends its timeouts. A small cluster without congestion does not wait.
pub(super) fn coalescing_interval(backoff: Nanos, slack: Nanos) -> Option<Nanos> {
    (backoff > Nanos::ZERO).then(|| backoff.saturating_add(Nanos::new(slack.as_nanos() / 4)))
}

fn view_of(membership: &Membership) -> View {
    let placement = membership.placement();
    let identity = membership.own().clone();
    let peers = membership.peers().map(|peer| peer.identity.clone());
    View {
        own: placement.index_of(&identity.node),
        placement,
        identity,
        members: peers.collect(),
    }
}

/// Logs a membership change. Operators search for these messages, so keep their beginnings.
fn log_change(change: &Change) {
    match change {
        Change::MemberUp(new) => {
            tracing::info!(node_id = %new.node, phase = new.phase.as_str(), peer = %new.address(), "a member is up");
        }
        Change::MemberChanged { was, is } => tracing::info!(
            node_id = %is.node,
            was = was.phase.as_str(),
            phase = is.phase.as_str(),
            new_boot = was.boot != is.boot,
            "a member has changed"
        ),
        // SWIM has declared the member down, and its grace period has begun.
        Change::MemberDoubted(node) => tracing::info!(
            node_id = %node,
            "a member is doubted; it missed probes, and keeps its keys while it is suspect"
        ),
        // The member's packets still arrive, so it is not removed.
        Change::MemberVetoed(node) => {
            tracing::info!(
                node_id = %node,
                "a member is said to be down, but it is heard; check the network between it and \
                 the other members"
            );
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
            tracing::warn!(
                node_id = %node,
                "there are too many members: one was left out; run a shared cluster of a few \
                 nodes instead"
            );
        }
        Change::PlacementChanged { fingerprint } => {
            tracing::info!(
                placement = format_args!("{fingerprint:016x}"),
                "a new placement is in force"
            );
        }
    }
}

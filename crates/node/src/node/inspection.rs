//! Sends an operator's query to every member and collects the responses. [`Query`] lists the queries.
//!
//! Each query uses a stream of its own, so a large response never delays a check's frames. A member that does not
//! respond is reported with the cause, and never as having no traffic.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use thiserror::Error;
use tokio::time::timeout;
use tollgate_limit::{Attributes, Enforcement, KeyHash, Limit, Nanos, NodeId};
use tollgate_telemetry::{History, JsonSource, LimitActivity, key_label};
use tollgate_wire::{
    identity::Identity,
    peer::{
        Hello, Query, QueryReply, Request, TrafficSnapshot,
        health::{ClosedKey, KeyLabel, ListedBan},
        history::{Erasure, HistoryQuery, HistoryReply},
        sharing::TenantSnapshot,
    },
};

use super::Node;
use crate::{
    adjustments::CorrectionObserver,
    clock::Clock as _,
    link::{Link, open_stream},
    transport::frames::{Filled, FrameReader},
};

/// The most queries in progress, each of which holds the responses of all members. Each link has a bound of its own.
pub(super) const MAX_INSPECTIONS: usize = 32;
/// How long a query waits for a permit, and then for each member.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Why a member's answer is missing. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum InspectionError {
    /// The member does not know the query.
    #[error("runs an older release")]
    OlderRelease,
    /// There is no connection to the member, or it broke.
    #[error("unreachable")]
    Unreachable,
    /// The member is slow or has stopped.
    #[error("no response within 2 s")]
    TimedOut,
    /// This node has too many queries in progress.
    #[error("not asked, because this node is busy with other operator requests")]
    Busy,
}

/// The reply of each member, this node first.
type Replies<T> = Vec<(NodeId, Result<T, InspectionError>)>;

/// A function that takes the content out of one variant of [`QueryReply`].
macro_rules! content_of {
    ($variant:ident) => {
        |reply| {
            let QueryReply::$variant(content) = reply else {
                return None;
            };
            Some(content)
        }
    };
}

impl Node {
    /// The traffic of every member, this node first. Returns within 4 s.
    ///
    /// Each snapshot counts the checks in steps of `step_ms`. The last complete step ended `lag_ms` ago. Because that
    /// time is relative, the steps of all members line up even if their clocks differ.
    pub async fn cluster_traffic(
        &self,
        step_ms: u32,
        lag_ms: u32,
    ) -> Replies<Box<TrafficSnapshot>> {
        self.query_all(&Query::Traffic { step_ms, lag_ms }, content_of!(Traffic))
            .await
    }

    #[must_use]
    pub fn history(&self) -> &Arc<History> {
        &self.traffic.history
    }

    /// What each member's history has for a query; `None` if it keeps none. Returns within 4 s.
    pub async fn cluster_history(&self, query: HistoryQuery) -> Replies<Option<Box<HistoryReply>>> {
        self.query_all(&Query::History(query), content_of!(History))
            .await
    }

    /// Has each member remove everything with one of these attributes from its history. Returns within 4 s.
    pub async fn erase_history(&self, values: Vec<(String, String)>) -> Replies<Erasure> {
        self.query_all(&Query::Erase(values), content_of!(Erase))
            .await
    }

    /// One member's response to a poll of its usage; `null` if it has not enabled events. Returns within 2 s.
    pub async fn member_usage(
        &self,
        member: &NodeId,
        poll: String,
    ) -> Result<String, InspectionError> {
        let (query, routes) = (Query::Usage(poll), self.routes.load_full());
        let reply = match *member == self.config.node {
            true => self.respond(&query),
            false => self.query_peer(routes.link_to(member), &query).await?,
        };
        content_of!(Usage)(reply).ok_or(InspectionError::Unreachable)
    }

    /// What every member knows of tenants. Returns within 4 s.
    pub async fn cluster_tenants(&self) -> Replies<TenantSnapshot> {
        self.query_all(&Query::Tenants, content_of!(Tenants)).await
    }

    /// Lists a key that this node has paused for `left`. Returns its name, unless the pause is known already.
    pub fn list_pause(
        &self,
        limit: &Limit,
        attributes: &Attributes<'_>,
        key: KeyHash,
        left: Nanos,
    ) -> Option<KeyLabel> {
        let name = key_label(limit, attributes);
        let end = self.now().saturating_add(left);
        self.traffic
            .closed_keys
            .record_pause(key, name.clone(), end)
            .then_some(name)
    }

    /// The paused keys and the shared buckets in debt that this node knows of.
    #[must_use]
    pub fn closed_keys(&self) -> Vec<ClosedKey> {
        self.traffic.closed_keys.snapshot(self.now())
    }

    /// The bans that this node has started or met, some of which may have been lifted.
    #[must_use]
    pub fn listed_bans(&self, enforcement: Enforcement) -> Vec<ListedBan> {
        let unix_ms = self.clock.unix_millis(self.now());
        let bans = self.history().bans(enforcement);
        bans.snapshot(unix_ms, &self.policies())
    }

    /// Sets the function that writes this node's health snapshot, which must fit a frame. Only the first call counts.
    pub fn set_health_source(&self, source: Box<dyn Fn() -> String + Send + Sync>) {
        self.traffic
            .health
            .get_or_init(|| JsonSource(Box::new(move |_query| source())));
    }

    /// The health snapshot of every member, this node first. Returns within 4 s.
    pub async fn cluster_health(&self) -> Replies<String> {
        self.query_all(&Query::Health, content_of!(Health)).await
    }

    /// Sets the observer of corrections, and the function that answers a poll of usage within one frame. Only
    /// the first call counts.
    pub fn enable_events(
        &self,
        observer: Arc<dyn CorrectionObserver>,
        usage: Box<dyn Fn(&str) -> String + Send + Sync>,
    ) {
        self.actions.observer.get_or_init(|| observer);
        self.traffic.usage.get_or_init(|| JsonSource(usage));
    }

    /// The recent events of every member, this node first; `null` if it has not enabled them. Returns within 4 s.
    pub async fn cluster_events(&self) -> Replies<String> {
        self.query_all(&Query::Events, content_of!(Events)).await
    }

    /// Sets the function that answers a tap's query within one frame. Only the first call counts.
    pub fn set_tap_source(&self, source: Box<dyn Fn(&str) -> String + Send + Sync>) {
        self.traffic.tap.get_or_init(|| JsonSource(source));
    }

    /// The response of every member to a tap's query, this node first. Returns within 4 s.
    pub async fn cluster_tap(&self, query: String) -> Replies<String> {
        self.query_all(&Query::Tap(query), content_of!(Tap)).await
    }

    /// The health snapshot of one peer, if it arrives within 2 s.
    pub async fn peer_health(&self, peer: &Identity) -> Option<String> {
        let routes = self.routes.load_full();
        let query = self.query_peer(routes.link_to(&peer.node), &Query::Health);
        let QueryReply::Health(json) = query.await.ok()? else {
            return None;
        };
        Some(json)
    }

    #[must_use]
    pub fn limit_activity(&self) -> Vec<LimitActivity> {
        self.traffic.limit_activity(self.now())
    }

    /// Leaves the checks that these limits have skipped so far out of their [activity](Self::limit_activity), and
    /// counts them as having matched.
    pub fn forget_skips(&self, counters_ids: &[u64]) {
        self.traffic.forget_skips(counters_ids);
    }

    /// Maps each [alias](tollgate_limit::Limit::alias_of) that some member knows to the key of its counter. Looks up
    /// only the first [`Query::MAX_KEYS`]. Returns within 4 s.
    pub async fn resolve_aliases(&self, mut aliases: Vec<KeyHash>) -> BTreeMap<KeyHash, KeyHash> {
        aliases.truncate(Query::MAX_KEYS);
        let known_here = self.traffic.hot.resolve(&aliases, self.history());
        if known_here.len() == aliases.len() {
            return known_here.into_iter().collect();
        }
        let replies = self
            .query_all(&Query::Aliases(aliases), content_of!(Aliases))
            .await;
        replies
            .into_iter()
            .flat_map(|(_, pairs)| pairs.unwrap_or_default())
            .collect()
    }

    fn respond(&self, query: &Query) -> QueryReply {
        let now = self.now();
        let unix_ms = self.clock.unix_millis(now);
        self.traffic.respond(now, unix_ms, &self.local.store, query)
    }

    async fn query_all<T>(
        &self,
        query: &Query,
        content_of: fn(QueryReply) -> Option<T>,
    ) -> Replies<T> {
        let content = |reply| content_of(reply).ok_or(InspectionError::Unreachable);
        let own_reply = self.respond(query);
        let mut replies = vec![(self.config.node.clone(), content(own_reply))];

        let permit = timeout(TIMEOUT, self.inspection_permits.acquire()).await;
        let has_permit = permit.is_ok();
        let routes = self.routes.load_full();
        let queries = routes.view.members.iter().map(|peer| {
            let link = routes.link_to(&peer.node);
            async move {
                let reply = match has_permit {
                    true => self.query_peer(link, query).await,
                    false => Err(InspectionError::Busy),
                };
                (peer.node.clone(), reply.and_then(content))
            }
        });
        replies.extend(join_all(queries).await);
        replies
    }

    async fn query_peer(
        &self,
        link: Option<&Arc<Link>>,
        query: &Query,
    ) -> Result<QueryReply, InspectionError> {
        let link = link.ok_or(InspectionError::Unreachable)?;
        let exchange = async {
            let _permit = link.inspections.acquire().await;
            self.exchange(link, query).await
        };
        let body = timeout(TIMEOUT, exchange)
            .await
            .map_err(|_elapsed| InspectionError::TimedOut)?;
        let reply = QueryReply::read(&body.ok_or(InspectionError::Unreachable)?);
        // A peer that does not know the query responds with a fault.
        reply
            .map_err(|_malformed| InspectionError::Unreachable)?
            .ok_or(InspectionError::OlderRelease)
    }

    /// Sends a query on a new stream, and returns the body of the response.
    async fn exchange(&self, link: &Link, query: &Query) -> Option<Vec<u8>> {
        let hello = Request::Hello(Hello {
            link: link.id(),
            ..self.hello()
        });
        let requests = [hello, Request::Query(query.clone())];
        let (mut send, receive) = open_stream(&link.connection()?, &requests).await?;
        send.finish().ok()?;
        let mut frames = FrameReader::new(receive);
        while frames.fill().await.ok()? == Filled::More {
            if let Some(frame) = frames.next().ok()? {
                return Some(frame.body.to_vec());
            }
        }
        None
    }
}

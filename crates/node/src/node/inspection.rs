//! Sends an operator's query to every member and collects the responses. These are the queries:
//!
//! - What traffic has the member received?
//! - Which tenants use its shared buckets?
//! - What does it contribute to the cluster's warnings?
//! - What are its recent events?
//! - Which checks has it sampled for a tap?
//! - How often has it recently refused these counters?
//! - Which counters do these aliases stand for? A member that has reported a credential's mask remembers its counter.
//!
//! Each query uses a stream of its own, so a large response never delays a check's frames. A member that does not
//! respond is reported with the cause, and never as having no traffic.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use thiserror::Error;
use tokio::time::timeout;
use tollgate_limit::{Attributes, Enforcement, KeyHash, Limit, Nanos, NodeId};
use tollgate_telemetry::{JsonSource, LimitActivity, key_label};
use tollgate_wire::{
    frame,
    identity::Identity,
    peer::{
        Hello, Inspection, KeyRefusals, Request, TrafficReport,
        health::{ClosedKey, KeyLabel, ListedBan},
        put_request,
        sharing::{BucketReport, TenantReport},
    },
};

use super::Node;
use crate::{
    adjustments::CorrectionObserver,
    link::Link,
    transport::frames::{Filled, FrameReader},
};

/// The most queries in progress, each of which holds the responses of all members. Each link has a bound of its own.
pub(super) const MAX_INSPECTIONS: usize = 32;
/// How long a query waits for a permit, and then for each member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A stream carries only one query, so its frames need no distinct ids.
const FRAME_ID: u64 = 0;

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

impl Node {
    /// The traffic of every member, this node first. Returns within 4 s.
    ///
    /// Each report counts the checks in steps of `step_ms`. The last complete step ended `lag_ms` ago. Because that
    /// time is relative, the steps of all members line up even if their clocks differ.
    pub async fn cluster_traffic(
        &self,
        step_ms: u32,
        lag_ms: u32,
    ) -> Vec<(NodeId, Result<TrafficReport, InspectionError>)> {
        let report = |response| {
            let Inspection::Traffic(report) = response else {
                return Err(InspectionError::Unreachable);
            };
            Ok(*report)
        };
        let request = Inspection::ReportTraffic { step_ms, lag_ms };
        let responses = self.query_all(&request).await.into_iter();
        responses
            .map(|(node, response)| (node, response.and_then(report)))
            .collect()
    }

    /// Each member's recent refusals of these counters, in their order. Returns within 4 s.
    pub async fn cluster_refusals(
        &self,
        keys: Vec<KeyHash>,
    ) -> Vec<(NodeId, Result<Vec<KeyRefusals>, InspectionError>)> {
        let refusals = |response| {
            let Inspection::Refusals(refusals) = response else {
                return Err(InspectionError::Unreachable);
            };
            Ok(refusals)
        };
        let responses = self
            .query_all(&Inspection::ReportRefusals(keys))
            .await
            .into_iter();
        responses
            .map(|(node, response)| (node, response.and_then(refusals)))
            .collect()
    }

    /// What every member knows of tenants. Returns within 4 s.
    pub async fn cluster_tenants(&self) -> Vec<(NodeId, Result<TenantReport, InspectionError>)> {
        let report = |response| {
            let Inspection::Tenants(report) = response else {
                return Err(InspectionError::Unreachable);
            };
            Ok(report)
        };
        let responses = self.query_all(&Inspection::ReportTenants).await.into_iter();
        responses
            .map(|(node, response)| (node, response.and_then(report)))
            .collect()
    }

    /// The reports of shared buckets from the members that have sent one. Returns within 4 s.
    pub async fn cluster_buckets(&self) -> Vec<BucketReport> {
        let responses = self.query_all(&Inspection::ReportBuckets).await.into_iter();
        let reports = responses.filter_map(|(_, response)| {
            let Inspection::Buckets(report) = response.ok()? else {
                return None;
            };
            Some(report)
        });
        reports.collect()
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
        self.traffic.closed_keys.report(self.now())
    }

    /// The bans that this node has started or met, some of which may have been lifted.
    #[must_use]
    pub fn listed_bans(&self, enforcement: Enforcement) -> Vec<ListedBan> {
        let bans = match enforcement {
            Enforcement::Enforced => &self.traffic.hot.bans,
            Enforcement::Shadow => &self.traffic.hot.shadow_bans,
        };
        bans.report(self.now(), &self.policies())
    }

    /// Sets the function that writes this node's health report, which must fit a frame. Only the first call counts.
    pub fn set_health_source(&self, source: Box<dyn Fn() -> String + Send + Sync>) {
        self.traffic
            .health
            .get_or_init(|| JsonSource(Box::new(move |_query| source())));
    }

    /// The health report of every member, this node first. Returns within 4 s.
    pub async fn cluster_health(&self) -> Vec<(NodeId, Result<String, InspectionError>)> {
        self.query_json(&Inspection::ReportHealth).await
    }

    /// Sets the observer of corrections, and the function that lists this node's recent events within one frame. Only
    /// the first call counts.
    pub fn enable_events(
        &self,
        observer: Arc<dyn CorrectionObserver>,
        recent: Box<dyn Fn() -> String + Send + Sync>,
    ) {
        self.actions.observer.get_or_init(|| observer);
        self.traffic
            .events
            .get_or_init(|| JsonSource(Box::new(move |_query| recent())));
    }

    /// The recent events of every member, this node first; `null` if it has not enabled them. Returns within 4 s.
    pub async fn cluster_events(&self) -> Vec<(NodeId, Result<String, InspectionError>)> {
        self.query_json(&Inspection::ReportEvents).await
    }

    /// Sets the function that answers a tap's query within one frame. Only the first call counts.
    pub fn set_tap_source(&self, source: Box<dyn Fn(&str) -> String + Send + Sync>) {
        self.traffic.tap.get_or_init(|| JsonSource(source));
    }

    /// The response of every member to a tap's query, this node first. Returns within 4 s.
    pub async fn cluster_tap(
        &self,
        query: String,
    ) -> Vec<(NodeId, Result<String, InspectionError>)> {
        self.query_json(&Inspection::PollTap(query)).await
    }

    async fn query_json(
        &self,
        request: &Inspection,
    ) -> Vec<(NodeId, Result<String, InspectionError>)> {
        let json = |response| {
            let (Inspection::Health(json) | Inspection::Events(json) | Inspection::Tapped(json)) =
                response
            else {
                return Err(InspectionError::Unreachable);
            };
            Ok(json)
        };
        let responses = self.query_all(request).await.into_iter();
        responses
            .map(|(node, response)| (node, response.and_then(json)))
            .collect()
    }

    /// The health report of one peer, if it arrives within 2 s.
    pub async fn peer_health(&self, peer: &Identity) -> Option<String> {
        let routes = self.routes.load_full();
        let query = self.query_peer(routes.link_to(&peer.node), &Inspection::ReportHealth);
        let Inspection::Health(json) = query.await.ok()? else {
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
    /// only the first [`Inspection::MAX_ALIASES`]. Returns within 4 s.
    pub async fn resolve_aliases(&self, mut aliases: Vec<KeyHash>) -> BTreeMap<KeyHash, KeyHash> {
        aliases.truncate(Inspection::MAX_ALIASES);
        let known_here = self.traffic.hot.resolve(&aliases);
        if known_here.len() == aliases.len() {
            return known_here.into_iter().collect();
        }
        let mut keys = BTreeMap::new();
        for (_, response) in self.query_all(&Inspection::ResolveAliases(aliases)).await {
            if let Ok(Inspection::Aliases(pairs)) = response {
                keys.extend(pairs);
            }
        }
        keys
    }

    /// Returns the response of each member, this node first.
    async fn query_all(
        &self,
        request: &Inspection,
    ) -> Vec<(NodeId, Result<Inspection, InspectionError>)> {
        let own_response = self.traffic.respond(self.now(), &self.local.store, request);
        let own_response = own_response.ok_or(InspectionError::Busy);
        let mut responses = vec![(self.config.node.clone(), own_response)];

        let permit = timeout(TIMEOUT, self.inspection_permits.acquire()).await;
        let has_permit = permit.is_ok();
        let routes = self.routes.load_full();
        let queries = routes.view.members.iter().map(|peer| {
            let link = routes.link_to(&peer.node);
            async move {
                let response = match has_permit {
                    true => self.query_peer(link, request).await,
                    false => Err(InspectionError::Busy),
                };
                (peer.node.clone(), response)
            }
        });
        responses.extend(join_all(queries).await);
        responses
    }

    async fn query_peer(
        &self,
        link: Option<&Arc<Link>>,
        request: &Inspection,
    ) -> Result<Inspection, InspectionError> {
        let link = link.ok_or(InspectionError::Unreachable)?;
        let exchange = async {
            let _permit = link.inspections.acquire().await;
            self.exchange(link, request).await
        };
        match timeout(TIMEOUT, exchange).await {
            Ok(response) => response,
            Err(_elapsed) => Err(InspectionError::TimedOut),
        }
    }

    /// Sends a request on a new stream. A peer that does not know it responds with a fault.
    async fn exchange(
        &self,
        link: &Link,
        request: &Inspection,
    ) -> Result<Inspection, InspectionError> {
        let body = self
            .response_body(link, request)
            .await
            .ok_or(InspectionError::Unreachable)?;
        let response =
            Inspection::read(&body).map_err(|_malformed| InspectionError::Unreachable)?;
        response.ok_or(InspectionError::OlderRelease)
    }

    async fn response_body(&self, link: &Link, request: &Inspection) -> Option<Vec<u8>> {
        let hello = Request::Hello(Hello {
            link: link.id(),
            ..self.hello()
        });
        let mut bytes = Vec::new();
        frame::put(&mut bytes, FRAME_ID, |body| put_request(body, &hello)).ok()?;
        frame::put_versioned(&mut bytes, Inspection::VERSION, FRAME_ID, |it| {
            request.put(it)
        })
        .ok()?;
        let (mut send, receive) = link.connection()?.open_bi().await.ok()?;
        send.write_all(&bytes).await.ok()?;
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

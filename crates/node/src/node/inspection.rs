//! Puts an operator's question to every member: what traffic it has received, and which counters masked keys stand for.
//! Reports show a credential only as a *mask*. A node finds the masked key's counter by an *alias*: a hash that both
//! the credential and its mask yield.
//!
//! Each question uses a stream of its own, so a large response never delays a check's frames. A member that does not
//! answer is reported with the cause, and never as having no traffic.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use thiserror::Error;
use tokio::time::timeout;
use tollgate_limit::{KeyHash, KeySpace, NodeId, Policies};
use tollgate_wire::{
    frame,
    identity::Identity,
    peer::{Hello, Inspection, Request, TrafficReport, put_request},
};

use super::Node;
use crate::{
    link::Link,
    transport::frames::{Filled, FrameReader},
};

/// The most questions in progress. A peer allows 16 streams, and checks and replication need some of them.
pub(super) const MAX_INSPECTIONS: usize = 4;
/// How long a question waits for its turn, and then for each member.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Why a member's answer is missing. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum InspectionError {
    /// The member does not know the question.
    #[error("runs a release before 0.3.0")]
    OlderRelease,
    /// There is no connection to the member, or it broke.
    #[error("unreachable")]
    Unreachable,
    /// The member is slow or has stopped.
    #[error("no response within 2 s")]
    TimedOut,
    /// This node has too many questions in progress.
    #[error("not asked, because this node is busy with other operator requests")]
    Busy,
}

impl Node {
    /// The traffic of every member, this node first. The history has steps of `step_ms`, and the last complete one
    /// ended `lag_ms` ago, which aligns the steps of all members without comparing their clocks. Returns within 4 s.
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
        let responses = self.ask_all(&request).await.into_iter();
        responses
            .map(|(node, response)| (node, response.and_then(report)))
            .collect()
    }

    /// The counters of those [aliases](tollgate_limit::Limit::alias_of) that a member knows, among the first
    /// [`Inspection::MAX_ALIASES`]. Returns within 4 s.
    pub async fn resolve_aliases(&self, mut aliases: Vec<KeyHash>) -> BTreeMap<KeyHash, KeyHash> {
        aliases.truncate(Inspection::MAX_ALIASES);
        let own = self.traffic.hot.resolve(&aliases);
        if own.len() == aliases.len() {
            return own.into_iter().collect();
        }
        let mut keys = BTreeMap::new();
        for (_, response) in self.ask_all(&Inspection::ResolveAliases(aliases)).await {
            if let Ok(Inspection::Aliases(pairs)) = response {
                keys.extend(pairs);
            }
        }
        keys
    }

    /// Keeps a history for these policies' limits and the node's internal ones.
    pub(super) fn track_traffic(&self, policies: &Policies) {
        let configured = policies.iter().flat_map(|(_, policy)| policy.limits());
        let direct = KeySpace::ALL.iter().map(|it| self.direct_limit(*it));
        let limits = configured.chain(direct).cloned();
        self.traffic
            .track(self.now(), limits.chain([self.blocked_limit()]));
    }

    async fn ask_all(
        &self,
        request: &Inspection,
    ) -> Vec<(NodeId, Result<Inspection, InspectionError>)> {
        let own = self.traffic.respond(self.now(), request);
        let own = (self.config.node.clone(), own.ok_or(InspectionError::Busy));
        let turn = timeout(TIMEOUT, self.inspections.acquire()).await;
        let (routes, has_turn) = (self.routes.load_full(), turn.is_ok());
        let questions = routes.view.members.iter().map(|member| {
            let link = routes.link_to(&member.node);
            async move {
                let response = match has_turn {
                    true => self.ask(member, link, request).await,
                    false => Err(InspectionError::Busy),
                };
                (member.node.clone(), response)
            }
        });
        let others = join_all(questions).await;
        std::iter::once(own).chain(others).collect()
    }

    async fn ask(
        &self,
        member: &Identity,
        link: Option<&Arc<Link>>,
        request: &Inspection,
    ) -> Result<Inspection, InspectionError> {
        if member.newest_version < Inspection::VERSION {
            return Err(InspectionError::OlderRelease);
        }
        let link = link.ok_or(InspectionError::Unreachable)?;
        match timeout(TIMEOUT, self.exchange(link, request)).await {
            Ok(response) => response.ok_or(InspectionError::Unreachable),
            Err(_elapsed) => Err(InspectionError::TimedOut),
        }
    }

    /// Sends a request on a new stream. Returns `None` if the stream fails or the response is not an [`Inspection`].
    async fn exchange(&self, link: &Link, request: &Inspection) -> Option<Inspection> {
        let hello = Request::Hello(Hello {
            link: link.id(),
            ..self.hello()
        });
        let mut bytes = Vec::new();
        frame::put(&mut bytes, 0, |body| put_request(body, &hello)).ok()?;
        frame::put_versioned(&mut bytes, Inspection::VERSION, 0, |it| request.put(it)).ok()?;
        let (mut send, receive) = link.connection()?.open_bi().await.ok()?;
        send.write_all(&bytes).await.ok()?;
        send.finish().ok()?;
        let mut frames = FrameReader::new(receive);
        while frames.fill().await.ok()? == Filled::More {
            if let Some(frame) = frames.next().ok()? {
                return Inspection::read(frame.body).ok()?;
            }
        }
        None
    }
}

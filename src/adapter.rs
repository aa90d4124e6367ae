//! The node as the edges see it: `api`'s two traits over `tollgate-node`'s [`Node`].
//!
//! The only file that knows both sides. It translates and decides nothing.

mod certificates;
mod connectivity;
mod direct;
mod metrics;
mod persistence;
mod policies;
mod reloads;
mod traffic;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use http::StatusCode;
use parking_lot::Mutex;
use tollgate_api::{
    Acted, Checked, Checker, ClusterView, ConnectivityView, CounterError, CounterQuery,
    CounterView, ForgetError, HeaderFamilies, MemberView, MetricsSnapshot, MotionView, Operator,
    PersistenceView, Readiness, Switch, Switches, TrafficView,
};
use tollgate_limit::{
    Action, Attributes, CheckError, Cost, DecidedBy, HashKey, KeyHash, Limit, LimitDecision,
    LimitSpec, Nanos, NodeId, Policies, Question, Receipt, Rule,
};
use tollgate_node::{Clock as _, MemberReport, Node, PeerReport, credentials::Lifetime};
use tracing::{error, info, warn};

use self::{certificates::Certificates, policies::InForce, reloads::Reloads};
use crate::{
    config::{ConfigError, Identity, PolicyFile, Settings},
    telemetry::LogLines,
};

/// A running node, and what the edges need beside it.
#[derive(Debug)]
pub(crate) struct Edge {
    node: Arc<Node>,
    policies: InForce,
    certificates: Certificates,
    pub(crate) envoy_reloads: Reloads,
    pub(crate) grpc_tls_reloads: Reloads,
    log: Arc<LogLines>,
    leaving: AtomicBool,
    address_warning: Mutex<Option<String>>,
}

impl Edge {
    pub(crate) fn new(
        node: Arc<Node>,
        settings: Settings,
        certificate: Lifetime,
        identity: &Identity,
        log: Arc<LogLines>,
    ) -> Self {
        Self {
            node,
            policies: InForce::new(settings),
            certificates: Certificates::new(certificate, identity),
            envoy_reloads: Reloads::default(),
            grpc_tls_reloads: Reloads::default(),
            log,
            leaving: AtomicBool::new(false),
            address_warning: Mutex::default(),
        }
    }

    /// Answers `/readyz` with "leaving" from now on.
    pub(crate) fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// Sets what `status` says about the advertised address.
    pub(crate) fn set_address_warning(&self, warning: Option<String>) {
        *self.address_warning.lock() = warning;
    }

    /// What keys are hashed with.
    pub(crate) fn hash_key(&self) -> &HashKey {
        &self.node.config().hash_key
    }

    /// Whether any policy is in force.
    pub(crate) fn has_policies(&self) -> bool {
        !self.node.policies().is_empty()
    }

    /// Puts other policies in force; counters and tallies go on.
    pub(crate) fn replace_policies(&self, file: PolicyFile) {
        let in_force = self.node.policies();
        let gone = in_force.iter().map(|(name, _)| name);
        let gone: Vec<_> = gone
            .filter(|name| file.policies.policy(name).is_none())
            .collect();
        if !gone.is_empty() {
            warn!(
                ?gone,
                "policies are gone: checks that name them are errors now"
            );
        }
        let old = in_force.fingerprint();
        let new = file.policies.fingerprint();
        // A policy that is new is never answered with another's settings.
        self.policies.replace(file.settings);
        self.node.replace_policies(file.policies);
        let (old, new) = (format!("{old:016x}"), format!("{new:016x}"));
        info!(%old, %new, "new policies are in force");
    }

    /// Includes the Envoy configuration in the policies fingerprint.
    pub(crate) fn replace_envoy_fingerprint(&self, old: u64, new: u64) {
        self.node.replace_fingerprint_part(old, new);
    }

    /// Tells of policies that cannot be put in force.
    pub(crate) fn reject_policies(&self, error: &ConfigError) {
        self.policies.reloads.reject(error);
        error!(%error, "the new policies are wrong: the last good ones stay in force");
    }

    /// The limit that a query names, and the query's attributes.
    fn counter_of(&self, query: &CounterQuery) -> Result<Arc<Limit>, CounterError> {
        let policies = self.node.policies();
        let policy = policies
            .policy(&query.policy)
            .ok_or_else(|| CounterError::UnknownPolicy {
                name: query.policy.clone(),
            })?;
        let limit = policy
            .limits()
            .iter()
            .find(|limit| limit.name() == query.limit);
        limit.cloned().ok_or_else(|| CounterError::UnknownLimit {
            name: query.limit.clone(),
        })
    }
}

impl Checker for Edge {
    fn now(&self) -> Nanos {
        self.node.now()
    }

    fn wall_seconds(&self, now: Nanos) -> u64 {
        self.node.clock().unix_seconds(now)
    }

    fn check(&self, now: Nanos, question: &Question<'_>) -> Result<Checked, CheckError> {
        Ok(match self.node.check(now, question)? {
            tollgate_node::Checked::Now(decision) => Checked::Now(decision),
            tollgate_node::Checked::Later(decision) => Checked::Later(decision),
        })
    }

    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError> {
        self.node.inline_limit(spec)
    }

    fn receipt_key(&self) -> &HashKey {
        &self.node.config().hash_key
    }

    fn act(&self, now: Nanos, receipt: Receipt, action: Action) -> Acted {
        let node = Arc::clone(&self.node);
        Box::pin(async move { node.act(now, receipt, action).await })
    }

    fn refund(&self, now: Nanos, question: &Question<'_>) -> Result<Acted, CheckError> {
        let refund = Arc::clone(&self.node).refund(now, question)?;
        Ok(Box::pin(refund))
    }

    fn policies(&self) -> Arc<Policies> {
        self.node.policies()
    }

    fn deny_status(&self, policy: &str) -> StatusCode {
        self.policies.settings_of(policy).deny_status
    }

    fn undecided_status(&self, policy: &str) -> StatusCode {
        self.policies.settings_of(policy).undecided_status
    }

    fn headers(&self, policy: &str) -> HeaderFamilies {
        self.policies.settings_of(policy).headers
    }
}

impl Operator for Edge {
    fn cluster(&self) -> ClusterView {
        let report = self.node.report();
        ClusterView {
            this: self.node.config().node.clone(),
            placement: report.placement,
            policies: report.policies,
            policies_error: self.policies.reloads.rejection(&self.envoy_reloads),
            certificates_error: self.certificates.reloads.rejection(&self.grpc_tls_reloads),
            certificate_remaining: self.certificates.remaining().into(),
            switches: switches(&self.node),
            motion: MotionView {
                incoming: metrics::number(report.replicas.incoming_slots),
                outgoing: metrics::number(report.replicas.outgoing_slots),
                is_warm: report.replicas.is_warm,
            },
            members: report
                .members
                .iter()
                .map(|member| member_view(member, &report.peers))
                .collect(),
        }
    }

    fn connectivity(&self) -> ConnectivityView {
        let mut view = connectivity::view(self.node.connectivity());
        view.problems.extend(self.address_warning.lock().clone());
        view
    }

    fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError> {
        self.node.forget_member(id).map_err(|error| {
            if error == tollgate_node::ForgetError::StillMember {
                ForgetError::StillMember
            } else {
                ForgetError::NotMissing
            }
        })
    }

    fn renews_certificate(&self) -> bool {
        self.certificates.renews
    }

    fn persistence(&self) -> Option<PersistenceView> {
        self.node.persistence().map(persistence::view)
    }

    fn traffic(&self) -> TrafficView {
        traffic::view(&self.node)
    }

    fn counter(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>> {
        let limit = self.counter_of(&query);
        let node = Arc::clone(&self.node);
        Box::pin(async move { counter(&node, limit?, query).await })
    }

    fn reset(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>> {
        let limit = self.counter_of(&query);
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let (key, rule) = counter_key(&*limit?, query)?;
            let reset = node.reset(key, rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
    }

    fn set_switch(&self, switch: Switch, on: bool) -> Switches {
        let switch = match switch {
            Switch::Kill => tollgate_cluster::Switch::Kill,
            Switch::Shadow => tollgate_cluster::Switch::Shadow,
        };
        self.node.set_switch(switch, on);
        switches(&self.node)
    }

    fn readiness(&self) -> Readiness {
        let why = if self.leaving.load(Ordering::Relaxed) {
            "the node is leaving"
        } else if !self.node.is_active() {
            "the node is joining"
        } else if !self.node.is_restored() {
            "the node is restoring saved counters"
        } else {
            return Readiness::Ready;
        };
        Readiness::NotReady {
            why: why.to_owned(),
        }
    }

    fn metrics(&self) -> MetricsSnapshot {
        MetricsSnapshot {
            policies: self.policies.reloads.metrics(&self.envoy_reloads),
            certificates: self.certificates.reloads.metrics(&self.grpc_tls_reloads),
            certificate_remaining_seconds: seconds(self.certificates.remaining_seconds()),
            dropped_log_lines: self.log.dropped(),
            ..metrics::snapshot(&self.node)
        }
    }
}

/// Seconds as metrics have them.
#[expect(
    clippy::cast_precision_loss,
    reason = "no certificate lives for millions of years"
)]
const fn seconds(seconds: i64) -> f64 {
    seconds as f64
}

/// The key and the rule of the counter that a query names.
fn counter_key(limit: &Limit, query: CounterQuery) -> Result<(KeyHash, Rule), CounterError> {
    let mut attributes = Attributes::new();
    for (name, value) in query.attributes {
        attributes.insert(name, value)?;
    }
    let absent = limit
        .key()
        .iter()
        .find(|name| attributes.value(name).is_none());
    if let Some(attribute) = absent {
        return Err(CounterError::MissingAttribute {
            attribute: attribute.clone(),
        });
    }
    let unlimited = || CounterError::Unlimited {
        name: limit.name().to_owned(),
    };
    // All key attributes have a value, so there is a key.
    let key = limit.key_of(&attributes).ok().flatten();
    let rule = limit.rule_of(&attributes).ok_or_else(unlimited)?;
    Ok((key.ok_or_else(unlimited)?, rule))
}

async fn counter(
    node: &Arc<Node>,
    limit: Arc<Limit>,
    query: CounterQuery,
) -> Result<CounterView, CounterError> {
    let (key, rule) = counter_key(&limit, query)?;
    read_counter(node, limit, key, rule).await
}

async fn read_counter(
    node: &Arc<Node>,
    limit: Arc<Limit>,
    key: KeyHash,
    rule: Rule,
) -> Result<CounterView, CounterError> {
    let reading = node.counter(key, rule).await;
    let reading = reading.map_err(|_unreachable| CounterError::Unreachable)?;
    Ok(CounterView {
        state: LimitDecision {
            limit,
            key,
            rule,
            charged: Cost::ZERO,
            verdict: reading.verdict,
            decided_by: DecidedBy::Owner,
            // Nothing is charged.
            boot: 0,
            node: reading.owner.clone(),
            degraded: false,
        },
        owner: Some(reading.owner),
        standby: reading.standby,
    })
}

/// How the switches stand, as the node knows it.
fn switches(node: &Node) -> Switches {
    Switches {
        kill: node.is_switched(tollgate_cluster::Switch::Kill),
        shadow: node.is_switched(tollgate_cluster::Switch::Shadow),
    }
}

fn member_view(member: &MemberReport, peers: &[PeerReport]) -> MemberView {
    let identity = &member.identity;
    let peer = peers.iter().find(|peer| peer.node == identity.node);
    let follower = peer.and_then(|peer| peer.follower);
    MemberView {
        id: identity.node.clone(),
        boot: identity.boot.0,
        phase: identity.phase,
        reachable: member.is_reachable,
        peer: identity.peer,
        api: identity.api,
        weight: identity.weight,
        slots: member.slots,
        placement: member.placement,
        policies: member.policies,
        replication_lag_ms: follower.map(|follower| follower.lag.ceil_millis()),
    }
}

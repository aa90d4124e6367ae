//! Writes this node's health snapshot, and collects those of all members for the cluster's warnings.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};
use tollgate_api::{ClusterView, ClusterWarnings, Operator as _, WarningKind};
use tollgate_limit::{Nanos, NodeId};
use tollgate_node::Clock as _;
use tollgate_node::{InspectionError, Node, TokioClock};
use tollgate_wire::{
    frame::MAX_PEER_FRAME,
    identity::Phase,
    peer::health::{Finding, HealthSnapshot, MEMBERS},
};

use super::Service;
use crate::warnings::{
    Survey,
    bans::{self, ListedBans},
    certificate_expiry, cluster_size, credit,
    durability::Durability,
    duties, fair_share, health_snapshot, listener_certificate, rejected_files, saturation,
};

/// Leaves room for the frame's header.
const MAX_SNAPSHOT_BYTES: usize = MAX_PEER_FRAME - 64;
/// How long the metric is cached, for each member. If every node is scraped, each then answers at most five queries a
/// second, whatever the cluster's size.
const CACHE_MS_PER_MEMBER: u64 = 200;
/// The longest that a scrape waits for fresh counts.
const SCRAPE_WAIT: Duration = Duration::from_millis(250);

/// The values of the metrics of warnings and advice.
#[derive(Debug, Default)]
pub(super) struct WarningCounts {
    latest: Mutex<Vec<(&'static str, u64)>>,
    /// When the counts expire. Locked during a refresh.
    expiry: Arc<tokio::sync::Mutex<Nanos>>,
}

impl WarningCounts {
    pub(super) async fn read(self: &Arc<Self>, node: &Arc<Node>) -> Vec<(&'static str, u64)> {
        if let Ok(mut expiry) = Arc::clone(&self.expiry).try_lock_owned()
            && *expiry <= node.now()
        {
            let (counts, node) = (Arc::clone(self), Arc::clone(node));
            let refresh = tokio::spawn(async move {
                let (survey, _) = ask_members(&node).await;
                let findings = || survey.warnings.iter().chain(&survey.advice);
                let count = |kind| findings().filter(|it| it.kind == kind).count() as u64;
                let kinds = WarningKind::ALL.iter().map(|kind| kind.name());
                *counts.latest.lock() = kinds.map(|kind| (kind, count(kind))).collect();
                let cache_ms = CACHE_MS_PER_MEMBER * (node.view().members.len() as u64 + 1);
                *expiry = node.now().saturating_add(Nanos::from_millis(cache_ms));
            });
            // A slow refresh continues, and serves the next scrape.
            drop(timeout(SCRAPE_WAIT, refresh).await);
        }
        self.latest.lock().clone()
    }
}

impl Service {
    /// Starts to watch the calling thread, if it is the node's only worker.
    pub(crate) fn watch_saturation(self: &Arc<Self>, workers: u8) {
        if workers > 1 {
            return;
        }
        let service = Arc::downgrade(self);
        let metrics = Handle::current().metrics();
        tollgate_node::spawn_boxed(saturation::watch(
            move || metrics.worker_total_busy_duration(0),
            move |finding| {
                service
                    .upgrade()
                    .map(|service| *service.saturation.lock() = finding)
                    .is_some()
            },
        ));
    }

    /// Starts to answer the members' queries for this node's health.
    pub(crate) fn share_health(
        self: &Arc<Self>,
        min_members: Option<usize>,
        durability: Durability,
    ) {
        if let Some(min_members) = min_members {
            let service = Arc::clone(self);
            let watcher = cluster_size::watch(
                min_members,
                self.node.control().changes(),
                |view| {
                    let phases = view
                        .members
                        .iter()
                        .map(|member| member.phase)
                        .chain([view.phase()]);
                    phases.filter(|phase| *phase == Phase::Active).count()
                },
                move |warning| *service.size_warning.lock() = warning,
            );
            tollgate_node::spawn_boxed(async { drop(watcher.await) });
        }
        let service = Arc::downgrade(self);
        self.node.set_health_source(Box::new(move || {
            let snapshot = service
                .upgrade()
                .map(|service| service.health_snapshot(durability));
            let json = snapshot.and_then(|it| serde_json::to_string(&it).ok());
            json.filter(|it| it.len() <= MAX_SNAPSHOT_BYTES)
                .unwrap_or_default()
        }));
        tollgate_node::spawn_boxed(adopt_down_members(Arc::clone(&self.node)));
        tollgate_node::spawn_boxed(Arc::clone(self).follow_departures(durability));
    }

    /// Notes the members in the history.
    ///
    /// A leaving member may be the only one on which a limit has applied. This node then drops its skipped checks of
    /// that limit, which alone would cause a false warning. The same holds for the duties that its callers have fulfilled.
    async fn follow_departures(self: Arc<Self>, durability: Durability) {
        let (mut views, mut asked) = (self.node.control().changes(), BTreeSet::new());
        views.mark_changed();
        while views.changed().await.is_ok() {
            let view = self.node.view();
            let names = view.members.iter().map(|member| member.node.to_string());
            let unix_ms = self.node.clock().unix_millis(self.node.now());
            (self.node.history()).handle_members(unix_ms, &names.collect());
            let leaving = || view.members.iter().filter(|it| it.phase == Phase::Leaving);
            for member in leaving().filter(|it| !asked.contains(&it.boot)) {
                let own = health_snapshot::observe(&self.node);
                let lacks_attribute = own
                    .unmatched
                    .iter()
                    .any(|limit| !limit.never_sent.is_empty());
                let policies = self.node.policies();
                if (lacks_attribute || !own.skipping.is_empty() || duties::has_unmet(&policies))
                    && let Some(json) = self.node.peer_health(member).await
                    && let Ok(theirs) = serde_json::from_str(&json)
                {
                    let ids: Vec<_> = self
                        .health_snapshot(durability)
                        .applied_on(&theirs)
                        .collect();
                    self.node.forget_skips(&ids);
                    duties::adopt(&policies, &theirs);
                }
            }
            asked = leaving().map(|it| it.boot).collect();
        }
    }

    /// The problems with this node's configuration that the node itself does not know.
    pub(super) fn configuration_problems(&self) -> Vec<String> {
        let mut problems: Vec<_> = self.address_warning.lock().iter().cloned().collect();
        problems.extend(self.token_warnings.lock().values().flatten().cloned());
        problems.extend(self.long_limits.warning(self.node.now()));
        problems
    }

    fn health_snapshot(&self, durability: Durability) -> HealthSnapshot {
        let (node, cluster) = (&*self.node, self.cluster());
        let mut snapshot = health_snapshot::observe(node);
        snapshot.fingerprint = format!("{:016x}", cluster.status.policies);
        snapshot.policies = node.policies().fingerprints();
        env!("CARGO_PKG_VERSION").clone_into(&mut snapshot.release);
        snapshot.anonymous_checks = fair_share::anonymous_checks(&node.policies());
        duties::add_to_snapshot(&node.policies(), &self.policies.settings(), &mut snapshot);
        bans::add_to_snapshot(node, &mut snapshot);
        snapshot.closed_keys = node.closed_keys();
        self.unchecked
            .lock()
            .add_to_snapshot(node.now(), &mut snapshot);
        snapshot.add(durability.advice(node, cluster.status.overrides.overrides > 0));
        snapshot.add(self.long_limits.advice(node.now()));
        // A leaving node outlives its connections, and would report their loss.
        if node.view().phase() != Phase::Leaving {
            snapshot.add(node.findings());
            health_snapshot::add_rejected_files(&mut snapshot, &self.policies.rejected.load());
            snapshot.add(self.findings(&cluster));
        }
        snapshot
    }

    /// The problems of the parts around the node.
    fn findings(&self, cluster: &ClusterView) -> Vec<Finding> {
        let now = self.node.now();
        let mut findings = Vec::new();
        findings.extend(
            self.size_warning
                .lock()
                .clone()
                .map(|text| WarningKind::TooFewMembers.finding(text)),
        );
        findings.extend(self.rejected_commands.lock().warning(now));
        for text in self.configuration_problems() {
            findings.push(WarningKind::Node.finding(text));
        }
        for text in self.event_problems() {
            findings.push(WarningKind::Events.finding(text));
        }
        if let Some(error) = self.envoy_reloads.rejection([]) {
            findings
                .push(WarningKind::PoliciesRejected.finding(rejected_files("policies", &error)));
        }
        if let Some(error) = &cluster.certificates_error {
            findings.push(WarningKind::Certificates.finding(rejected_files("certificates", error)));
        }
        let remaining_ms = cluster.certificate_remaining.ceil_millis();
        findings.extend(certificate_expiry(
            MEMBERS,
            remaining_ms,
            cluster.renews_certificate,
        ));
        let unix_seconds = TokioClock::system_unix_seconds();
        for (listener, lifetime) in &*self.listener_certificates.lock() {
            findings.extend(listener_certificate(
                listener.name(),
                *lifetime,
                unix_seconds,
            ));
        }
        findings.extend(self.cpu_limit.warning(now));
        findings.extend(self.saturation.lock().clone());
        findings
    }
}

/// Asks every member. Returns within about 4 s.
pub(super) async fn cluster_warnings(node: &Arc<Node>) -> ClusterWarnings {
    let (mut warnings, listed) = ask_members(node).await;
    listed.confirm(node, &mut warnings).await;
    warnings
}

async fn ask_members(node: &Arc<Node>) -> (ClusterWarnings, ListedBans) {
    let (responses, node) = (node.cluster_health().await, Arc::clone(node));
    // Parsing the snapshots of a large cluster takes longer than a check may wait.
    let warnings = spawn_blocking(move || {
        let survey = survey(&node, responses);
        let bans = ListedBans::merge(&survey.snapshots);
        (survey.into_warnings(), bans)
    })
    .await;
    warnings.unwrap_or_else(|error| {
        let silent = vec![("any member".to_owned(), error.to_string())];
        let survey = Survey {
            silent,
            ..Survey::default()
        };
        (survey.into_warnings(), ListedBans::default())
    })
}

fn survey(node: &Node, responses: Vec<(NodeId, Result<String, InspectionError>)>) -> Survey {
    let members = node.status().members;
    let mut survey = Survey {
        switches: node.operator_state().switches(),
        of_policies: credit::small_limits(node),
        ..Survey::default()
    };
    for (id, response) in responses {
        let member = members.iter().find(|it| it.identity.node == id);
        let id = id.to_string();
        let cause = match response.map(|json| serde_json::from_str(&json)) {
            Ok(Ok(snapshot)) => {
                survey.snapshots.push((id, snapshot));
                continue;
            }
            Err(InspectionError::Busy) => {
                survey.is_busy = true;
                continue;
            }
            Ok(Err(_)) => "it is invalid or over 1 MiB".to_owned(),
            Err(error) => error.to_string(),
        };
        // A node that joins or leaves lacks some connections.
        if node.is_active() && member.is_some_and(|it| it.identity.phase == Phase::Active) {
            survey.silent.push((id, cause));
        }
    }
    let plain_buckets = fair_share::plain_buckets(node, &survey.snapshots);
    survey.of_policies.extend(plain_buckets);
    survey
}

/// Once this node has joined, learns of the members that went down before it started.
async fn adopt_down_members(node: Arc<Node>) {
    let mut views = node.control().changes();
    let has_joined = views
        .wait_for(|it| it.phase() != Phase::Joining)
        .await
        .is_ok();
    if has_joined && node.has_absent_members() {
        for (_, snapshot) in survey(&node, node.cluster_health().await).snapshots {
            node.adopt_down_members(health_snapshot::down_members(&snapshot, node.now()));
        }
    }
}

//! Adapts a [`Node`] to the traits that the front ends of `tollgate-api` call.
//!
//! The two crates do not depend on each other, so this module converts between their types. It also holds what
//! the API reports and the node does not know: policy settings and the results of reloads. This file has the
//! check path, and `operator` has the operator endpoints.

mod events;
mod health;
mod long_limits;
mod operator;
mod reload_state;
mod tap;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;
use tollgate_api::{
    Acted, CounterError, CounterView, HeaderFamilies, IdentifiedCounter, Limiter, PauseTarget,
    RefusalStyle, Switches, Tap, Waiters, front_end::DirectLimiter,
};
use tollgate_config::{
    ConfigError, CredentialTexts, DataDir, Identity, Listener, NetworkFiles, PolicyFile,
    PolicyFolder, RejectedFile, Settings,
};
use tollgate_events::Events;
use tollgate_limit::{
    Action, ActionError, CallerProblem, CheckError, CheckRequest, CounterOperation, CounterState,
    Decision, DirectCounter, HashKey, Limit, LimitCheck, LimitSpec, Nanos, NowOrLater, Outcome,
    PauseError, Policies, Reason, Receipt, Rule,
};
use tollgate_node::{
    Clock as _, EssentialTasks, InlineLimits, Node, TokioClock,
    credentials::{Credentials, Holder, Lifetime},
};
use tollgate_wire::peer::health::Finding;
use tracing::{error, info, warn};

pub(crate) use self::events::MeterObstacle;
use self::{
    health::WarningCounts,
    long_limits::LongLimits,
    reload_state::{ActiveCertificate, ActivePolicies, Reloads},
};
use crate::{
    background_writer::BackgroundWriter,
    cgroup,
    cpu_limit::CgroupCpu,
    warnings::{RejectedCommands, UncheckedRequests, duties},
};

/// Returns how many lines the process's log has dropped.
pub type DroppedLogLines = Box<dyn Fn() -> u64 + Send + Sync>;

struct LogLosses(DroppedLogLines);

impl fmt::Debug for LogLosses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogLosses")
    }
}

/// A running node, with the state that the front ends need beside it.
#[derive(Debug)]
pub struct Service {
    node: Arc<Node>,
    policies: ActivePolicies,
    policy_writer: BackgroundWriter,
    certificates: ActiveCertificate,
    pub(crate) long_limits: LongLimits,
    pub(crate) envoy_reloads: Reloads,
    /// Indexed by [`Listener`].
    pub(crate) tls_reloads: [Reloads; Listener::ALL.len()],
    pub(crate) listener_certificates: Mutex<BTreeMap<Listener, Lifetime>>,
    /// The names of the enabled front ends that blocks do not apply to.
    pub(crate) front_ends_without_policies: Mutex<Vec<&'static str>>,
    /// Why token files are unusable.
    pub(crate) token_warnings: Mutex<BTreeMap<Listener, Vec<String>>>,
    log: LogLosses,
    leaving: AtomicBool,
    address_warning: Mutex<Option<String>>,
    size_warning: Mutex<Option<String>>,
    saturation: Mutex<Option<Finding>>,
    pub(crate) cpu_limit: Arc<CgroupCpu>,
    warning_counts: Arc<WarningCounts>,
    unchecked: Mutex<UncheckedRequests>,
    rejected_commands: Mutex<RejectedCommands>,
    withdrawn_admissions: AtomicU64,
    tap: Arc<Tap>,
    waiters: Waiters,
    /// Unset without a data directory, or without the feature `events`.
    events: OnceLock<Arc<Events>>,
}

impl Service {
    pub(crate) fn new(
        node: Arc<Node>,
        settings: Settings,
        certificate: Lifetime,
        identity: &Identity,
        dropped_log_lines: DroppedLogLines,
    ) -> Self {
        let long_limits = LongLimits::new(&node.policies());
        Self {
            tap: tap::start(&node),
            waiters: Waiters::default(),
            node,
            long_limits,
            policies: ActivePolicies::new(settings),
            policy_writer: BackgroundWriter::default(),
            certificates: ActiveCertificate::new(certificate, identity),
            envoy_reloads: Reloads::default(),
            tls_reloads: Default::default(),
            listener_certificates: Mutex::default(),
            front_ends_without_policies: Mutex::default(),
            token_warnings: Mutex::default(),
            log: LogLosses(dropped_log_lines),
            leaving: AtomicBool::new(false),
            address_warning: Mutex::default(),
            size_warning: Mutex::default(),
            saturation: Mutex::default(),
            cpu_limit: Arc::new(CgroupCpu::new(cgroup::own_directories("cpu"))),
            warning_counts: Arc::default(),
            unchecked: Mutex::default(),
            rejected_commands: Mutex::default(),
            withdrawn_admissions: AtomicU64::new(0),
            events: OnceLock::new(),
        }
    }

    pub(crate) fn essential_tasks(&self) -> &EssentialTasks {
        self.node.essential_tasks()
    }

    /// Makes `/readyz` report that the node is leaving.
    pub(crate) fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// Sets the warning about the advertised address that `status` shows.
    pub(crate) fn set_address_warning(&self, warning: Option<String>) {
        *self.address_warning.lock() = warning;
    }

    pub(crate) fn hash_key(&self) -> &HashKey {
        &self.node.config().hash_key
    }

    pub(crate) fn has_policies(&self) -> bool {
        !self.node.policies().is_empty()
    }

    /// Activates reloaded policies. Counters and per-limit metrics are kept.
    pub(crate) fn replace_policies(&self, file: PolicyFile) {
        let active = self.node.policies();
        let gone = active.iter().map(|(name, _)| name);
        let gone: Vec<_> = gone
            .filter(|name| file.policies.policy(name).is_none())
            .collect();
        if !gone.is_empty() {
            warn!(
                ?gone,
                "policies are gone, so the requests that name them go unchecked; restore them, or \
                 update the callers"
            );
        }
        self.long_limits
            .replace_policies(self.node.now(), &file.policies);
        let old = active.fingerprint();
        let new = file.policies.fingerprint();
        self.audit_reload(&file);
        // Replace the settings first, so that a new policy never responds with stale ones.
        self.policies.replace(file.settings);
        self.node.replace_policies(file.policies);
        let (old, new) = (format!("{old:016x}"), format!("{new:016x}"));
        info!(%old, %new, "new policies are in force");
    }

    /// Takes the names of Envoy's rules with a long window.
    pub(crate) fn replace_long_envoy_rules(&self, names: BTreeSet<String>) {
        self.long_limits.replace_envoy_rules(self.node.now(), names);
    }

    /// Includes the Envoy configuration in the policies fingerprint.
    pub(crate) fn replace_envoy_fingerprint(&self, old: u64, new: u64) {
        self.node.replace_fingerprint_part(old, new);
    }

    /// The files of the active policies, if they came from a folder.
    pub(crate) fn policy_folder(&self) -> Option<PolicyFolder> {
        self.policies.folder()
    }

    /// Starts to save the active policies for the next start.
    pub(crate) fn save_policies(&self, data: Arc<DataDir>) {
        let settings = self.policies.settings();
        self.policy_writer
            .submit(move || settings.save_as_last_good(&data));
    }

    /// Completes when the data directory has what the reloads so far have to save.
    pub(crate) async fn reloads_saved(&self) {
        self.policy_writer.finished().await;
        self.long_limits.saved().await;
    }

    pub(crate) fn network_files(&self) -> NetworkFiles {
        self.policies.settings().networks.clone()
    }

    /// Records a reload, and logs the policy files that it rejected.
    pub(crate) fn record_policy_reload(&self, rejected: Vec<RejectedFile>) {
        self.policies.record_reload(rejected);
    }

    /// The validity period of the active certificate.
    pub(crate) fn certificate(&self) -> Lifetime {
        **self.certificates.lifetime.load()
    }

    /// Validates certificate files for this node at the current time.
    pub(crate) fn check_credentials(
        &self,
        texts: &CredentialTexts,
    ) -> Result<Credentials, ConfigError> {
        texts.check(&self.holder())
    }

    /// This node's identity and the current time, for validating or issuing a certificate.
    pub(crate) fn holder(&self) -> Holder<'_> {
        let config = self.node.config();
        Holder {
            cluster: &config.cluster,
            node: &config.node,
            unix_seconds: TokioClock::system_unix_seconds(),
        }
    }

    /// Uses a certificate that this node issued. This is not a reload, so a rejected file stays reported.
    pub(crate) fn renew_credentials(&self, credentials: &Credentials) {
        if self.activate(credentials) {
            info!("renewed this node's certificate");
        }
    }

    /// Returns whether the credentials are now in use.
    fn activate(&self, credentials: &Credentials) -> bool {
        if let Err(error) = self.node.replace_credentials(credentials) {
            // The credentials were validated, so this is a bug, but it must not stop the node.
            error!(%error, "cannot activate the validated certificates");
            return false;
        }
        self.certificates
            .lifetime
            .store(Arc::new(credentials.lifetime()));
        true
    }

    /// Uses reloaded credentials from now on.
    pub(crate) fn replace_credentials(&self, credentials: &Credentials) {
        if !self.activate(credentials) {
            return;
        }
        self.certificates.reloads.record_success();
        let days = self.certificates.remaining().as_secs() / 86_400;
        info!(days, "new certificates are in force");
    }

    /// Records and logs credentials that failed to reload.
    pub(crate) fn reject_credentials(&self, error: &ConfigError) {
        self.certificates.reloads.record_failure(error);
        error!(
            %error,
            "the new certificates are wrong: the last good ones stay in force; fix the file"
        );
    }
}

impl Limiter for Service {
    fn now(&self) -> Nanos {
        self.node.now()
    }

    fn wall_seconds(&self, now: Nanos) -> u64 {
        self.node.clock().unix_seconds(now)
    }

    fn check(
        &self,
        now: Nanos,
        request: &CheckRequest<'_>,
    ) -> Result<NowOrLater<Decision>, CheckError> {
        let checked = self.node.check(now, request);
        match self.events.get().filter(|events| events.watches_checks()) {
            None => checked,
            Some(events) => Ok(self.observe(events, now, request, checked?)),
        }
    }

    fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError> {
        self.node.inline_limit(spec)
    }

    fn receipt_key(&self) -> &HashKey {
        &self.node.config().hash_key
    }

    fn act(&self, now: Nanos, receipt: Receipt, action: Action) -> Acted {
        duties::record_action(&self.node, &receipt, &action);
        let node = Arc::clone(&self.node);
        Box::pin(async move { node.actions().act(now, receipt, action).await })
    }

    fn renew(&self, now: Nanos, receipt: Receipt) -> BoxFuture<'static, Result<bool, ActionError>> {
        let node = Arc::clone(&self.node);
        Box::pin(async move { node.actions().renew(now, &receipt).await })
    }

    fn waiters(&self) -> &Waiters {
        &self.waiters
    }

    fn pause(
        &self,
        target: PauseTarget,
        length: Nanos,
    ) -> BoxFuture<'static, Result<Nanos, PauseError>> {
        let (node, events) = (Arc::clone(&self.node), self.events.get().cloned());
        Box::pin(async move {
            let left = node.actions().pause(target.key, length).await?;
            if length > Nanos::ZERO {
                events::announce_pause(&node, events.as_deref(), &target, left);
            }
            Ok(left)
        })
    }

    fn confirm_turn<'a>(
        &'a self,
        decided_at: Nanos,
        decision: &'a mut Decision,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.node.actions().confirm_turn(decided_at, decision))
    }

    fn abandon(&self, decision: &Decision) {
        if let Some(events) = self.events.get() {
            events.abandon(decision);
        }
    }

    fn recent_stall(&self) -> Nanos {
        self.node.recent_stall()
    }

    fn withdraw(&self, decided_at: Nanos, decision: Decision) {
        self.withdrawn_admissions.fetch_add(1, Ordering::Relaxed);
        let node = Arc::clone(&self.node);
        tollgate_node::spawn_boxed(
            async move { node.actions().withdraw(decided_at, &decision).await },
        );
    }

    #[inline]
    fn tap(&self) -> Option<&Arc<Tap>> {
        self.tap.if_in_use()
    }

    fn refund(&self, now: Nanos, request: &CheckRequest<'_>) -> Result<Acted, CheckError> {
        let refund = Arc::clone(self.node.actions()).refund(now, request)?;
        duties::record_refund(&self.node, request);
        Ok(Box::pin(refund))
    }

    fn policies(&self) -> Arc<Policies> {
        self.node.policies()
    }

    fn lacks_policy_files(&self) -> bool {
        self.policies
            .rejected
            .load()
            .iter()
            .any(|file| file.is_missing)
    }

    fn note_problem(&self, problem: CallerProblem, caller: Option<IpAddr>, cause: &str) {
        self.node.note_problem(problem, caller, cause);
    }

    fn block_attributes(&self) -> Option<Arc<[String]>> {
        let index = self.node.operator_state().index_if_nonempty()?;
        Some(Arc::clone(index.block_attributes()))
    }

    fn deny_status(&self, policy: &str) -> StatusCode {
        self.policies.settings_of(policy).deny_status
    }

    fn undecided_status(&self, policy: &str) -> StatusCode {
        self.policies.settings_of(policy).undecided_status
    }

    fn refusal_style(&self, policy: &str) -> Option<Arc<RefusalStyle>> {
        self.policies.refusal_style(policy)
    }

    fn count_unchecked(&self, requests: u32, policies: &[String]) {
        self.unchecked.lock().add(self.node.now(), requests.into());
        if let Some(events) = self.events.get() {
            let active = self.node.policies();
            let named = policies.iter().filter_map(|name| active.policy(name));
            let mut limits = named.flat_map(|policy| policy.limits());
            match policies.is_empty() || limits.any(|limit| limit.is_metered()) {
                true => events.count_unchecked(requests.into()),
                false => events.count_unmetered(requests.into()),
            }
        }
    }

    fn count_undelivered(&self, adjustments: u32) {
        if let Some(events) = self.events.get() {
            events.count_undelivered(adjustments.into());
        }
    }

    fn headers(&self, policy: &str) -> HeaderFamilies {
        self.policies.settings_of(policy).headers
    }
}

async fn read_counter(
    node: &Arc<Node>,
    counter: IdentifiedCounter,
) -> Result<CounterView, CounterError> {
    let IdentifiedCounter { key, rule, .. } = counter;
    // The mark is asked for first, because counts that arrive after the read do not make it exact.
    let (degraded, reading) = tokio::join!(
        biased;
        node.is_counter_degraded(&counter.limit, key, rule),
        node.counter(key, rule)
    );
    let mut reading = reading.map_err(|_unreachable| CounterError::Unreachable)?;
    // The verdict of a banned key reports the whole limit as used. A read that ignores the ban has the real usage.
    if reading.verdict.outcome == Outcome::Refuse(Reason::Banned) {
        let unbanned = node.counter(key, Rule { ban: None, ..rule }).await;
        let unbanned = unbanned.map_err(|_unreachable| CounterError::Unreachable)?;
        reading.verdict.used = unbanned.verdict.used;
    }
    Ok(CounterView {
        state: LimitCheck {
            degraded,
            ..counter.reading(reading.verdict, &reading.owner)
        },
        owner: Some(reading.owner),
        standby: reading.standby,
    })
}

impl DirectLimiter for Service {
    fn count(
        &self,
        operations: &[CounterOperation<'_>],
        timeout: Option<Duration>,
    ) -> NowOrLater<Vec<CounterState>> {
        self.node.direct_counters().count(operations, timeout)
    }

    fn read_counter(
        &self,
        counter: &DirectCounter<'_>,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>> {
        let counter = IdentifiedCounter {
            limit: Arc::clone(self.node.direct_counters().limit(counter.space())),
            key: counter.key(self.hash_key()),
            rule: counter.rule(),
            override_id: None,
        };
        let node = Arc::clone(&self.node);
        Box::pin(async move { read_counter(&node, counter).await })
    }

    fn reset_counter(
        &self,
        counter: &DirectCounter<'_>,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>> {
        let (key, rule) = (counter.key(self.hash_key()), counter.rule());
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let reset = node.actions().reset(key, rule).await;
            reset.map_err(|_unreachable| CounterError::Unreachable)
        })
    }

    fn switches(&self) -> Switches {
        self.node.operator_state().switches()
    }

    fn allows_inline_limits(&self) -> bool {
        matches!(self.node.config().inline_limits, InlineLimits::Allow)
    }

    fn tap(&self) -> Option<&Arc<Tap>> {
        self.tap.if_in_use()
    }

    fn count_rejected_command(&self, name: &'static str) {
        self.rejected_commands.lock().add(self.node.now(), name);
    }

    fn note_problem(&self, problem: CallerProblem, caller: Option<IpAddr>, cause: &str) {
        self.node.note_problem(problem, caller, cause);
    }

    fn monotonic_time(&self) -> Nanos {
        self.node.now()
    }

    fn count_withdrawal(&self) {
        self.withdrawn_admissions.fetch_add(1, Ordering::Relaxed);
    }
}

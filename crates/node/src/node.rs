//! [`Node`], through which the front ends use a running node. It runs checks, and lends out the parts that do the rest:
//! [`Node::actions`], [`Node::direct_counters`], [`Node::operator_state`] and [`Node::control`].
//!
//! The submodules start it (`start`), run its background tasks (`router`, `maintenance`, `monitor`, `voters`,
//! `settled_cluster`, `relay`), read its state (`snapshot`, `findings`) and that of all members (`inspection`), and stop
//! it (`leave`).

mod closed_keys;
mod degradation;
mod findings;
mod forget_member;
mod inspection;
mod leave;
mod maintenance;
mod monitor;
mod relay;
mod router;
mod schedule;
mod settled_cluster;
mod snapshot;
mod stall_tracker;
mod start;
#[cfg(test)]
pub(crate) mod tests;
mod voters;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::{Mutex, Semaphore, mpsc};
use tollgate_cluster::snapshot::{HotSnapshot, PersistenceSnapshot, TimeoutAdvice};
use tollgate_limit::{
    Call, CheckError, CheckRequest, Cost, CounterRequest, Decision, Duty, KeyHash, KeySpace, Limit,
    LimitCheck, LimitSpec, Mode, Nanos, NowOrLater, Policies, Rule, SlotId, SlotSet,
};
use tollgate_telemetry::{MemoryWatch, Traffic, limit_worths};
use tollgate_wire::{identity::Phase, peer::Hello};

pub use self::{
    inspection::InspectionError,
    start::{NodeSetup, StartError},
};
use crate::{
    adjustments::{
        Actions, Adjuster, CounterReading, CounterUnreachable, ban_if_exhausted, count_refusals,
    },
    check::EntryNode,
    clock::{Clock as _, TokioClock},
    config::{InlineLimits, NodeConfig},
    credentials::Credentials,
    direct_counters::DirectCounters,
    fallback_counters::FallbackCounters,
    gossip::Control,
    operator_state::OperatorState,
    owner::LocalNode,
    peer_server::PeerServer,
    persistence::Persister,
    replication::ReplicationDriver,
    routes::RouteTable,
    status::StatusBoard,
    throttling::CpuLimit,
    transport::{
        Http3Connection, Transport, client_queues::AuthorizedStream, tls_config::TlsError,
    },
    view::View,
};

/// A running node.
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    clock: TokioClock,
    /// The handle of the membership task.
    control: Control,
    pub(crate) transport: Arc<Transport>,
    pub(crate) routes: Arc<RouteTable>,
    /// The counters that this node owns or replicates.
    pub(crate) local: Arc<LocalNode>,
    /// The counters that decide a check while neither the key's owner nor its standby responds.
    fallback: Arc<FallbackCounters>,
    /// Decides clients' checks, here or by forwarding them.
    pub(crate) entry_node: Arc<EntryNode>,
    pub(crate) server: Arc<PeerServer>,
    statuses: Arc<StatusBoard>,
    /// The overrides, blocks and switches.
    operator_state: Arc<OperatorState>,
    /// Delivers changes to earlier charges, such as refunds, to the owners of the counters.
    adjuster: Arc<Adjuster>,
    /// Turns clients' refunds, resets and similar requests into such changes.
    actions: Arc<Actions>,
    direct_counters: Arc<DirectCounters>,
    replication: Arc<ReplicationDriver>,
    persister: Option<Persister>,
    clients: Mutex<mpsc::Receiver<AuthorizedStream>>,
    traffic: Arc<Traffic>,
    /// Warns when the store is nearly full.
    memory: parking_lot::Mutex<MemoryWatch>,
    /// Limits the operator queries to all members that are in progress.
    inspection_permits: Semaphore,
    /// Set by [`refresh_placements`](Self::refresh_placements), until the link monitor has seen it.
    wants_placements: AtomicBool,
}

/// Checks, and other operations on counters.
impl Node {
    /// Starts a check. `now` comes from [`Node::now`], and one reading may serve a whole batch.
    pub fn check(
        self: &Arc<Self>,
        now: Nanos,
        request: &CheckRequest<'_>,
    ) -> Result<NowOrLater<Decision>, CheckError> {
        let selected = self.entry_node.select(now, request);
        let mut limits = selected.or_else(|error| self.entry_node.excuse(now, request, error))?;
        if let Call::Report(status) = request.call {
            return Ok(self.report_response(now, request, status, limits));
        }
        if request.mode == Mode::Consume {
            for check in &limits {
                check.limit.record_call(request.call);
            }
        }
        if request.renews {
            for check in &mut limits {
                check.rule.lease = check.limit.lease().filter(|_| self.adjuster.has_leases());
            }
        }
        let may_ban = may_refusal_ban(&limits, request);
        let start_bans = |checked| {
            if !may_ban {
                return checked;
            }
            let deadline = self.entry_node.deadline_for(now, request.caller_timeout);
            count_refusals(checked, &self.adjuster, &self.entry_node, deadline)
        };
        Ok(self.entry_node.start(now, request, limits, start_bans))
    }

    #[cold]
    fn report_response(
        &self,
        now: Nanos,
        request: &CheckRequest<'_>,
        status: u16,
        limits: Vec<LimitCheck>,
    ) -> NowOrLater<Decision> {
        for check in &limits {
            check.limit.duty(Duty::ReportResponse).record_met();
        }
        let adjuster = Arc::clone(&self.adjuster);
        let entry_node = Arc::clone(&self.entry_node);
        self.entry_node
            .charge_response(now, request, status, limits, move |limit| {
                ban_if_exhausted(Arc::clone(&adjuster), Arc::clone(&entry_node), limit)
            })
    }

    /// Changes earlier charges: refunds, settlements, releases, renewals, pauses and resets.
    #[inline]
    #[must_use]
    pub const fn actions(&self) -> &Arc<Actions> {
        &self.actions
    }

    /// The counters that an Envoy or Redis client names directly, without a policy.
    #[inline]
    #[must_use]
    pub const fn direct_counters(&self) -> &Arc<DirectCounters> {
        &self.direct_counters
    }

    /// How long a client's request that is read now may have waited because this process was stalled.
    pub fn recent_stall(&self) -> Nanos {
        self.local.stalls.recent_stall(self.now())
    }

    /// What distance and throttling add to the deadline of a check that starts at `now`.
    #[must_use]
    pub fn deadline_extension(&self, now: Nanos) -> Nanos {
        self.local.activity.deadline_extension(now)
    }

    /// Reads a counter at its owner.
    ///
    /// # Errors
    /// [`CounterUnreachable`] within the check deadline.
    pub async fn counter(
        self: &Arc<Self>,
        key: KeyHash,
        rule: Rule,
    ) -> Result<CounterReading, CounterUnreachable> {
        let deadline = self.entry_node.deadline(self.now());
        let (routes, cost) = (self.routes.load_full(), Cost::ONE);
        let request = CounterRequest { key, rule, cost };
        self.adjuster.read_counter(&routes, deadline, request).await
    }
}

/// The node's state and settings.
impl Node {
    /// Makes the node tell its peers when `limit` throttles it, and wait for throttled members.
    pub fn watch_cpu_limit(&self, limit: Arc<dyn CpuLimit>) {
        let activity = &self.local.activity;
        let is_adaptive = activity.distance.is_enabled();
        let extension = self.config.timeouts.throttled_extension(is_adaptive);
        activity.throttling.enable(limit, extension);
    }

    /// The overrides, blocks and switches.
    #[inline]
    #[must_use]
    pub fn operator_state(&self) -> &OperatorState {
        &self.operator_state
    }

    /// Why the change of the operator state that was just committed may be missing on most of the cluster.
    #[must_use]
    pub fn reach_warning(&self) -> Option<&'static str> {
        let is_minority = self.local.degradation.is_cut_off();
        self.operator_state.reach_warning(is_minority)
    }

    /// The membership task. To stop the node, call [`Node::leave`] and not the methods of this handle.
    #[must_use]
    pub const fn control(&self) -> &Control {
        &self.control
    }

    /// The setting that is too short for this round trip to a peer, if there is one.
    fn timeout_advice(&self, round_trip: Nanos) -> Option<TimeoutAdvice> {
        let is_adaptive = self.local.activity.distance.is_enabled();
        self.config.timeouts.advice(round_trip, is_adaptive)
    }

    /// The keys checked most often through this node in the last 10 to 20 seconds, including those of other owners.
    #[must_use]
    pub fn hot_keys(&self) -> HotSnapshot {
        self.traffic.hot.snapshot(self.now())
    }

    /// The time on this node's monotonic clock. Read it once for each check or batch.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.clock.now()
    }

    /// This node's clock.
    #[must_use]
    pub const fn clock(&self) -> &TokioClock {
        &self.clock
    }

    /// The first message of a stream to a peer. The caller fills in `link`, which identifies its link to that peer.
    fn hello(&self) -> Hello {
        Hello {
            cluster: self.config.cluster.as_str().to_owned(),
            cluster_fingerprint: self.server.cluster_fingerprint,
            node: self.config.node.as_str().to_owned(),
            boot: self.local.boot,
            link: 0,
        }
    }

    /// This node's settings.
    #[must_use]
    pub const fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.control.view()
    }

    /// Whether this node is neither joining nor leaving, and so is assigned slots.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.view().phase() == Phase::Active
    }

    /// Whether this node's saved counters, if any, have reached their owners.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.persister.as_ref().is_none_or(Persister::is_restored)
    }

    /// Waits until [`is_restored`](Self::is_restored). Cancel safe.
    pub async fn restored(&self) {
        if let Some(persister) = &self.persister {
            persister.restored().await;
        }
    }

    /// The health of persistence, if it is enabled.
    #[must_use]
    pub fn persistence(&self) -> Option<PersistenceSnapshot> {
        Some(self.persister.as_ref()?.snapshot(&self.local))
    }

    /// The current policies.
    #[must_use]
    pub fn policies(&self) -> Arc<Policies> {
        self.entry_node.policies.load_full()
    }

    /// Replaces the policies. Counters stay, and so does the tally (outcome metrics) of each limit that keeps its name.
    pub fn replace_policies(&self, mut policies: Policies) {
        policies.inherit(&self.entry_node.policies.load());
        let fingerprint = policies.fingerprint();
        self.track_traffic(&policies);
        self.local.store.set_limit_worths(limit_worths(&policies));
        let policies = Arc::new(policies);
        self.operator_state.replace_policies(Arc::clone(&policies));
        let old = self.entry_node.policies.swap(policies);
        self.replace_fingerprint_part(old.fingerprint(), fingerprint);
    }

    /// Keeps a traffic history for these policies' limits and the node's internal ones.
    fn track_traffic(&self, policies: &Policies) {
        let configured = policies.iter().flat_map(|(_, policy)| policy.limits());
        let direct = KeySpace::ALL
            .iter()
            .map(|it| self.direct_counters.limit(*it));
        let limits = configured.chain(direct).cloned();
        let blocked = Arc::clone(self.operator_state.index().blocked_limit());
        self.traffic.track(self.now(), limits.chain([blocked]));
    }

    /// Members compare their policies by a fingerprint, the XOR of several parts. This replaces one of the parts. A
    /// front end with limits of its own can add a new part by passing 0 as `old`.
    pub fn replace_fingerprint_part(&self, old: u64, new: u64) {
        let fingerprint = &self.server.policies_fingerprint;
        fingerprint.fetch_xor(old ^ new, Ordering::Relaxed);
    }

    /// Uses new credentials for future connections. Existing connections are replaced at their maximum age,
    /// without failing any check.
    ///
    /// # Errors
    /// [`TlsError`]: nothing was changed.
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        self.transport.replace_credentials(credentials)?;
        self.statuses.set_credentials(credentials);
        self.routes
            .load()
            .announce_status(&self.statuses.base_status());
        Ok(())
    }

    /// Compiles a limit that came with a check.
    ///
    /// # Errors
    /// [`CheckError`] if the limit is invalid or inline limits are disabled.
    pub fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError> {
        match self.config.inline_limits {
            InlineLimits::Refuse => Err(CheckError::InlineOff),
            InlineLimits::Allow => Ok(Arc::new(Limit::inline(spec, &self.config.hash_key)?)),
        }
    }

    /// Whether this node holds exactly the slots that the placement assigns to it, with no handoff in progress.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let view = self.view();
        let owns = |slot| view.own.is_some() && view.placement.owner(slot) == view.own;
        let mut slots = (0..=u16::MAX).map(SlotId::new);
        !self.local.handoff.has_moving_slots()
            && slots.all(|slot| self.local.slot_states.holds(slot) == owns(slot))
    }

    /// Whether this node holds a slot, and so decides its checks.
    #[must_use]
    pub fn holds(&self, slot: SlotId) -> bool {
        self.local.slot_states.holds(slot)
    }

    /// The slots whose token this node has.
    #[must_use]
    pub fn slot_tokens(&self) -> SlotSet {
        self.local
            .handoff
            .read_tokens(|tokens| tokens.ownership.tokens.tokens().clone())
    }

    /// Calls `callback` whenever this node rolls back a charge whose reply came too late to be used. The simulator
    /// records these, since no response reveals them. Only the first callback is kept, and it must not block.
    pub fn observe_late_rollbacks(
        &self,
        callback: impl Fn(&CounterRequest) + Send + Sync + 'static,
    ) {
        self.adjuster.backlog.late_rollbacks.set(Box::new(callback));
    }
}

/// Clients that connect to the node's QUIC port.
impl Node {
    /// Adds ALPN `h3` to the QUIC port, given the current credentials, and returns the admitted connections.
    ///
    /// # Errors
    /// [`TlsError`] if TLS cannot use the credentials.
    pub fn offer_http3(
        &self,
        credentials: &Credentials,
    ) -> Result<mpsc::Receiver<Http3Connection>, TlsError> {
        self.transport.offer_http3(credentials)
    }

    /// The next stream of a client of the QUIC protocol, with the client's rights; `None` when the node has stopped.
    pub async fn next_authorized_stream(&self) -> Option<AuthorizedStream> {
        self.clients.lock().await.recv().await
    }
}

/// Whether a refusal of this check can lead to a ban. A caller that waits for its turn is exempt, because it is
/// refused while it waits.
#[inline]
fn may_refusal_ban(limits: &[LimitCheck], request: &CheckRequest<'_>) -> bool {
    let may_ban = |it: &LimitCheck| {
        it.rule.ban.is_some() && (it.limit.bans_for_refusals() || it.limit.counts_responses())
    };
    limits.iter().any(may_ban) && request.mode == Mode::Consume && request.turn.is_none()
}

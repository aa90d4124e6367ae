//! One node: its parts put together, started and stopped.
//!
//! Order of a start: TLS and socket, control (gossip, membership, joining), then the tasks of the data
//! plane. A node that is started answers checks at once: while it is joining, by forwarding or by
//! fallback.

mod leave;
mod maintenance;
mod monitor;
mod packet_relay;
mod report;
mod router;
mod start;
#[cfg(test)]
pub(crate) mod tests;
mod voters;

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::sync::{Mutex, mpsc, watch};
use tollgate_cluster::Switch;
use tollgate_limit::{
    Action, ActionError, AmendedLimit, Ask, CheckError, Cost, CounterOperation, KeyHash, KeySpace,
    Limit, LimitSpec, Nanos, Policies, Question, Receipt, Rule, SlotId, Tally,
};
use tollgate_wire::{identity::Phase, peer::Switches};

pub use self::{
    report::{Connectivity, MemberDetails, MemberReport, NodeReport, PeerPath, PeerReport},
    start::StartError,
    voters::ForgetError,
};
use crate::{
    adjustments::{Actions, Adjuster, CounterReading, CounterUnreachable},
    check::{Checked, Checker, Purpose},
    clock::{Clock as _, TokioClock},
    config::{InlineLimits, NodeConfig},
    credentials::Credentials,
    direct_counters::{Counting, DirectCounters},
    gossip::Control,
    owner::Owner,
    peer_server::PeerServer,
    persistence::{PersistenceReport, Persister},
    replication::Pump,
    routes::RouteTable,
    telemetry::hot_keys::HotReport,
    transport::{
        Http3Connection, Transport,
        clients::{AuthorizedStream, ClientStream, ClientStreams},
        tls::TlsError,
    },
    view::View,
};

/// A running node.
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    clock: TokioClock,
    control: Control,
    pub(crate) transport: Arc<Transport>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) owner: Arc<Owner>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) server: Arc<PeerServer>,
    adjuster: Arc<Adjuster>,
    actions: Arc<Actions>,
    direct: Arc<DirectCounters>,
    pump: Arc<Pump>,
    persister: Option<Persister>,
    clients: Mutex<ClientStreams>,
    /// Leaked, once per start: the public accessor is `const`, so it cannot go through an `Arc`.
    inline_tally: &'static Tally,
}

impl Node {
    /// Decides a check. `now` is a reading of [`Node::now`], one for each batch.
    ///
    /// # Errors
    /// [`CheckError`] if the request is invalid; nothing was counted.
    pub fn check(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<Checked, CheckError> {
        self.checker.check(now, question, Purpose::Client)
    }

    /// Applies independent operations, those of one counter in order. Each ends within the check
    /// deadline, and all of them within `timeout`.
    #[must_use]
    pub fn count(
        &self,
        operations: &[CounterOperation<'_>],
        timeout: Option<Duration>,
    ) -> Counting {
        self.direct.count(operations, timeout)
    }

    /// The limit under which a protocol's counters are reported.
    #[must_use]
    pub fn direct_limit(&self, space: KeySpace) -> &Arc<Limit> {
        self.direct.limit(space)
    }

    /// Does something with what a check charged. It is done even if the asker goes away.
    ///
    /// # Errors
    /// [`ActionError`]: nothing was changed.
    pub async fn act(
        self: &Arc<Self>,
        now: Nanos,
        receipt: Receipt,
        action: Action,
    ) -> Result<Vec<AmendedLimit>, ActionError> {
        self.actions.act(now, receipt, action).await
    }

    /// Gives back what such a check would cost, the oldest first, on every limit that it meets but those
    /// on concurrency; bans stay. The future says [`ActionError::Unreachable`] if nothing was changed.
    ///
    /// # Errors
    /// [`CheckError`]: the asker's fault, nothing was changed.
    pub fn refund(
        self: Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<
        impl Future<Output = Result<Vec<AmendedLimit>, ActionError>> + Send + use<>,
        CheckError,
    > {
        Arc::clone(&self.actions).refund(now, question)
    }

    /// Forgets all that is counted for a key, its ban too, wherever its owner is. Sent again until the
    /// check deadline and not after: a reset that comes late would forget what it was not asked to.
    ///
    /// # Errors
    /// [`CounterUnreachable`] within the check deadline: whether it is reset is not known, ask again.
    pub async fn reset(
        self: &Arc<Self>,
        key: KeyHash,
        rule: Rule,
    ) -> Result<(), CounterUnreachable> {
        self.actions.reset(key, rule).await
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
        let wait = self.config.timeouts.longest_wait();
        let deadline = self.now().saturating_add(wait);
        let (routes, cost) = (self.routes.load_full(), Cost::ONE);
        let ask = Ask { key, rule, cost };
        self.adjuster.read_counter(&routes, deadline, ask).await
    }

    /// The keys checked most often through this node in the last 10 to 20 seconds, whoever owns them.
    #[must_use]
    pub fn hot_keys(&self) -> HotReport {
        self.checker.hot.report(self.now())
    }

    /// Waits until the keys have owners and all of them are reachable. Until then checks use their
    /// fallback, each with a whole limit. A dead owner is awaited until it is declared down. Cancel safe.
    pub async fn owners_reached(&self) {
        self.routes.owners_reached().await;
    }

    /// A reading of this node's monotonic clock: one for each check or batch.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.clock.now()
    }

    /// This node's clock.
    #[must_use]
    pub const fn clock(&self) -> &TokioClock {
        &self.clock
    }

    /// Realigns fixed windows if the wall clock has changed. Otherwise it costs three clock reads.
    fn follow_wall_clock(&self) {
        self.clock.follow_system();
        let (before, origin) = (self.owner.store.unix_origin(), self.clock.unix_origin());
        if before != origin {
            let now = self.now();
            self.owner.store.set_unix_origin(now, origin);
            self.checker.pipeline.shares.set_unix_origin(now, origin);
            if let Some(persister) = &self.persister {
                persister.handle_clock_change(now);
            }
            let step_ms = origin
                .ceil_millis()
                .wrapping_sub(before.ceil_millis())
                .cast_signed();
            tracing::warn!(step_ms, "wall clock changed");
        }
    }

    /// Its settings.
    #[must_use]
    pub const fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.control.view()
    }

    /// Tells every change of the view.
    #[must_use]
    pub fn view_changes(&self) -> watch::Receiver<Arc<View>> {
        self.control.changes()
    }

    /// Whether this node is a full member: it owns its share.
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
    pub fn persistence(&self) -> Option<PersistenceReport> {
        self.persister.as_ref().map(Persister::report)
    }

    /// The policies in force.
    #[must_use]
    pub fn policies(&self) -> Arc<Policies> {
        self.checker.policies.load_full()
    }

    /// Puts other policies in force. Counters are kept, and so is the tally of each limit that keeps its
    /// name.
    pub fn replace_policies(&self, mut policies: Policies) {
        policies.inherit(&self.checker.policies.load());
        let fingerprint = policies.fingerprint();
        let old = self.checker.policies.swap(Arc::new(policies));
        self.replace_fingerprint_part(old.fingerprint(), fingerprint);
    }

    /// Replaces one part of the policies fingerprint that members compare. Front ends with limits of their
    /// own add a part, with 0 as the first `old`.
    pub fn replace_fingerprint_part(&self, old: u64, new: u64) {
        let fingerprint = &self.server.policies_fingerprint;
        fingerprint.fetch_xor(old ^ new, Ordering::Relaxed);
    }

    /// Proves itself with other credentials from now on. Connections that stand are replaced by and by, without a
    /// check that fails for it.
    ///
    /// # Errors
    /// [`TlsError`]: nothing was changed.
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        self.transport.replace_credentials(credentials)?;
        self.server.statuses.set_credentials(credentials);
        self.routes
            .load()
            .announce_status(&self.server.statuses.own());
        Ok(())
    }

    /// Rejoins the cluster at another IP address, on which the node's socket must already receive.
    pub fn change_address(&self, ip: IpAddr) {
        self.control.change_address(ip);
    }

    /// Marks this node's decisions `degraded` for a while, because other nodes may count the same keys.
    pub fn mark_degraded(&self, duration: Duration) {
        let until = self.owner.clock.now().saturating_add(duration.into());
        self.owner.degradation.set_contested(until);
    }

    /// What became of checks that brought their own limit.
    #[must_use]
    pub const fn inline_tally(&self) -> &Tally {
        self.inline_tally
    }

    /// Compiles a limit that came with a check.
    ///
    /// # Errors
    /// [`CheckError`]: the asker's fault.
    pub fn inline_limit(&self, spec: LimitSpec) -> Result<Arc<Limit>, CheckError> {
        match self.config.inline_limits {
            InlineLimits::Refuse => Err(CheckError::InlineOff),
            InlineLimits::Allow => Ok(Arc::new(Limit::inline(spec, &self.config.hash_key)?)),
        }
    }

    /// Sets a switch of the cluster; within a second it is so on every node.
    pub fn set_switch(&self, switch: Switch, on: bool) {
        let unix_millis = self.clock.unix_millis(self.now());
        let by = (&self.config.node, unix_millis);
        self.checker.switches.set(by, switch, on);
        self.routes.load().announce_switches(&self.checker.switches);
    }

    /// Whether a switch is on, as far as this node knows.
    #[must_use]
    pub fn is_switched(&self, switch: Switch) -> bool {
        match switch {
            Switch::Kill => self.checker.switches.is_killed(),
            Switch::Shadow => self.checker.switches.is_shadow(),
        }
    }

    /// The switches as this node knows them.
    #[must_use]
    pub fn switches(&self) -> Switches {
        self.checker.switches.registers()
    }

    /// Whether this node decides in just the slots that it owns, and none is on its way.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let view = self.view();
        let owns = |slot| view.own.is_some() && view.placement.owner(slot) == view.own;
        let mut slots = (0..=u16::MAX).map(SlotId::new);
        self.owner.handoff.moving() == (0, 0)
            && slots.all(|slot| self.owner.states.holds(slot) == owns(slot))
    }

    /// Whether this node decides in a slot.
    #[must_use]
    pub fn holds(&self, slot: SlotId) -> bool {
        self.owner.states.holds(slot)
    }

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

    /// The next stream of a client of the QUIC protocol; `None` when the node has stopped.
    pub async fn next_client_stream(&self) -> Option<ClientStream> {
        Some(self.next_authorized_stream().await?.stream)
    }

    /// As [`Self::next_client_stream`], with the client's rights.
    pub async fn next_authorized_stream(&self) -> Option<AuthorizedStream> {
        self.clients.lock().await.next().await
    }
}

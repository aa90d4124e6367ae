//! The released ways to start a node and a check, and the former names of public items.
//!
//! An enum is re-exported, because its variants cannot be imported through a type alias.

use std::{sync::Arc, time::Duration};

use tokio::runtime::Handle;
use tollgate_cluster::Zone;
use tollgate_limit::{CheckError, CheckOptions, Checked, Nanos, NodeId, Policies, Question};

use crate::{
    Node, NodeConfig, NodeSetup, Persistence, StartError, Surroundings, View,
    credentials::Credentials, gossip::Control,
};

/// Optional settings of a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// The node's failure domain. A counter's replica is placed outside its owner's zone.
    pub zone: Option<Zone>,
    /// How old a cached DNS answer for the seeds may be. Set it only if their names list every node. A new node that
    /// meets no peer then waits for a fresh answer before it starts a cluster of its own.
    pub dns_ttl: Option<Duration>,
    /// Whether the check deadline stays as configured even if it has its default value.
    #[doc(hidden)]
    pub is_deadline_explicit: bool,
}

impl Node {
    /// Decides a check. `now` comes from [`Node::now`], and one reading may serve a whole batch.
    ///
    /// # Errors
    /// [`CheckError`] if the request is invalid; nothing was counted.
    pub fn check(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<Checked, CheckError> {
        self.check_with(now, question, CheckOptions::default())
    }

    /// As [`check`](Self::check), with options.
    ///
    /// # Errors
    /// [`CheckError`] if the request is invalid; nothing was counted.
    pub fn check_with(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
        options: CheckOptions,
    ) -> Result<Checked, CheckError> {
        self.start_check(now, question, options).map(Into::into)
    }

    /// Starts a node on the current runtime.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start(
        config: NodeConfig,
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
    ) -> Result<Arc<Self>, StartError> {
        Self::start_with(config, credentials, policies, surroundings, None)
    }

    /// As [`start`](Self::start), optionally saving and restoring its counters.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start_with(
        config: NodeConfig,
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
        persistence: Option<Persistence>,
    ) -> Result<Arc<Self>, StartError> {
        let workers = Handle::current();
        Self::start_on(
            &workers,
            config,
            credentials,
            policies,
            surroundings,
            persistence,
        )
    }

    /// As [`start_with`](Self::start_with), with QUIC and the checks of peers on `workers`, which may have many
    /// threads. Replication and handoff stay on the current runtime, which should be single-threaded.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start_on(
        workers: &Handle,
        config: NodeConfig,
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
        persistence: Option<Persistence>,
    ) -> Result<Arc<Self>, StartError> {
        let config = (config, NodeOptions::default());
        Self::start_with_options(
            workers,
            config,
            credentials,
            policies,
            surroundings,
            persistence,
        )
    }

    /// As [`start_on`](Self::start_on), with optional settings.
    ///
    /// # Errors
    /// [`StartError`]: the node is not running.
    pub fn start_with_options(
        workers: &Handle,
        (config, options): (NodeConfig, NodeOptions),
        credentials: Credentials,
        policies: Arc<Policies>,
        surroundings: Surroundings,
        persistence: Option<Persistence>,
    ) -> Result<Arc<Self>, StartError> {
        let setup = NodeSetup {
            config,
            zone: options.zone,
            dns_ttl: options.dns_ttl,
            is_deadline_explicit: options.is_deadline_explicit,
            had_peers: false,
            was_active: false,
            credentials,
            persistence,
            workers: workers.clone(),
            surroundings,
        };
        Self::launch(setup, policies)
    }
}

#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `SpanOperation`")]
pub use crate::SpanOperation as Did;

impl Control {
    /// The former name of [`Self::rejoin`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `rejoin`")]
    pub fn renew(&self) {
        self.rejoin();
    }

    /// The former name of [`Self::fetch_member_list`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `fetch_member_list`")]
    pub fn pull(&self, from: &NodeId) {
        self.fetch_member_list(from);
    }

    /// The former name of [`Self::report_counters_received`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `report_counters_received`")]
    pub fn warm(&self, view: &View) {
        self.report_counters_received(view);
    }
}

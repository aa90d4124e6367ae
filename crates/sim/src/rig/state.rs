//! Inspects the placement and counters of a rig's nodes, and waits for conditions.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tollgate_limit::{KeyHash, Limit, Rule, SlotId, Verdict};
use tollgate_node::{CounterUnreachable, Node};

use super::{POLICY, Rig, RigError, Seat, ask};

/// How often a condition is polled.
const POLL: Duration = Duration::from_millis(5);

impl Rig {
    /// Whether all running nodes are active, use one placement and reach each other, and each holds exactly the slots
    /// that it owns.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.is_converged() && self.nodes().iter().all(|(_, node)| node.is_settled())
    }

    /// [`is_settled`](Self::is_settled) without its scan of all slots. The cheapest tests come first.
    pub(crate) fn is_converged(&self) -> bool {
        let nodes = self.nodes();
        let first = nodes
            .first()
            .map(|(_, it)| it.view().placement.fingerprint());
        nodes.iter().for_each(|(_, node)| node.refresh_placements());
        let knows_all = |node: &Node| {
            node.is_active()
                && node.persistence().is_none_or(|it| !it.incomplete)
                && node.view().placement.members().len() == nodes.len()
                && Some(node.view().placement.fingerprint()) == first
        };
        let agrees = |node: &Node| {
            let report = node.status();
            let placement = report.placement;
            report.replicas.incoming_slots + report.replicas.outgoing_slots == 0
                && report.members.len() == nodes.len()
                && report.members.iter().all(|member| {
                    member.is_reachable && member.slots > 0 && member.placement == Some(placement)
                })
        };
        nodes.iter().all(|(_, node)| knows_all(node)) && nodes.iter().all(|(_, node)| agrees(node))
    }

    /// Waits until [`is_settled`](Self::is_settled) holds, and returns the time that it took.
    ///
    /// # Errors
    /// [`RigError::NotInTime`].
    pub async fn settle(&self, patience: Duration) -> Result<Duration, RigError> {
        self.wait_until("one placement", patience, || self.is_settled())
            .await
    }

    /// Waits in virtual time until a condition holds, and returns the time that it took.
    ///
    /// # Errors
    /// [`RigError::NotInTime`].
    pub async fn wait_until(
        &self,
        what: &str,
        patience: Duration,
        is_true: impl Fn() -> bool,
    ) -> Result<Duration, RigError> {
        let begun = self.network().now();
        let waited = timeout(patience, async {
            while !is_true() {
                sleep(POLL).await;
            }
        });
        let missed = |_elapsed| RigError::NotInTime {
            what: what.to_owned(),
            patience,
        };
        waited.await.map_err(missed)?;
        Ok(self.network().now().saturating_sub(begun))
    }

    /// A limit by its name.
    #[must_use]
    pub fn limit(&self, name: &str) -> Option<Arc<Limit>> {
        let (_, node) = self.nodes().into_iter().next()?;
        let policies = node.policies();
        let policy = policies.policy(POLICY)?;
        policy.limit(name).cloned()
    }

    /// The counter of a limit for one value of the attribute of its name, and the limit's rule.
    #[must_use]
    pub fn counter(&self, limit: &str, value: &str) -> Option<(KeyHash, Rule)> {
        let limit = self.limit(limit)?;
        let values = &[(limit.name(), value)];
        let key = limit.key_of(&ask::attributes(values).ok()?).ok()??;
        Some((key, *limit.representative_rule()?))
    }

    /// The owner of a slot in one node's view.
    #[must_use]
    pub fn owner(&self, viewer: Seat, slot: SlotId) -> Option<Seat> {
        let view = self.node(viewer)?.view();
        let owner = view.placement.owner(slot)?;
        Seat::of(view.placement.member(owner)?)
    }

    /// The standby of a slot in one node's view.
    #[must_use]
    pub fn standby(&self, viewer: Seat, slot: SlotId) -> Option<Seat> {
        let view = self.node(viewer)?.view();
        let standby = view.placement.standby(slot)?;
        Seat::of(view.placement.member(standby)?)
    }

    /// Finds an attribute value whose key `owner` owns in its own view. The search starts at `v{from}`.
    #[must_use]
    pub fn value_at(&self, owner: Seat, limit: &str, from: usize) -> Option<String> {
        (from..from.saturating_add(MAX_VALUES))
            .map(|number| format!("v{number}"))
            .find(|value| {
                let key = self.counter(limit, value).map(|(key, _)| key);
                key.is_some_and(|key| self.owner(owner, key.slot()) == Some(owner))
            })
    }

    /// Reads a counter from its owner, through the node at `reader`.
    ///
    /// # Errors
    /// [`CounterUnreachable`].
    pub async fn read(
        &self,
        reader: Seat,
        limit: &str,
        value: &str,
    ) -> Result<Verdict, CounterUnreachable> {
        let counter = self.node(reader).zip(self.counter(limit, value));
        let (node, (key, rule)) = counter.ok_or(CounterUnreachable)?;
        Ok(node.counter(key, rule).await?.verdict)
    }
}

/// The most values that [`Rig::value_at`] tries. With a hundred nodes, one in a hundred matches.
const MAX_VALUES: usize = 100_000;

//! Helpers that send checks and actions to a node, and read counters.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_limit::{
    Action, ActionError, ActualCosts, AdjustedCounter, AlgorithmSpec, Attributes, Call,
    CheckRequest, Cost, Decision, KeyHash, Mode, Nanos, Receipt, Rule, Subject, Verdict,
};
use tollgate_node::{CounterUnreachable, Node};

use tollgate_sim::rig::POLICY;
pub(crate) use tollgate_sim::rig::ask::{Values, limit, receipt, window};

use crate::cluster::Cluster;

/// A window that no scenario outlasts by accident.
pub(crate) const HOUR: Nanos = Nanos::from_millis(3_600_000);

/// A concurrency limit with this TTL.
pub(crate) const fn permits(ttl: Nanos) -> AlgorithmSpec {
    AlgorithmSpec::Concurrency { ttl: Some(ttl) }
}

pub(crate) fn cost(units: u64) -> Cost {
    Cost::new(units).unwrap()
}

fn request(call: Call, values: Values<'_>, units: u64) -> CheckRequest<'_> {
    let mut attributes = Attributes::new();
    for (name, value) in values {
        attributes.insert(*name, *value).unwrap();
    }
    let subject = Subject::Policy {
        name: POLICY,
        attributes,
    };
    CheckRequest::new(subject, call, cost(units), Mode::Consume)
}

/// Sends a check of this cost.
pub(crate) async fn ask(node: &Arc<Node>, values: Values<'_>, units: u64) -> Decision {
    let checked = node.check(node.now(), &request(Call::Check, values, units));
    checked.unwrap().resolve().await
}

/// Reserves an estimate.
pub(crate) async fn reserve(node: &Arc<Node>, values: Values<'_>, units: u64) -> Decision {
    let checked = node.check(node.now(), &request(Call::Reserve, values, units));
    checked.unwrap().resolve().await
}

/// Sends a check that also acquires permits.
pub(crate) async fn acquire(node: &Arc<Node>, values: Values<'_>) -> Decision {
    let checked = node.check(node.now(), &request(Call::Acquire, values, 1));
    checked.unwrap().resolve().await
}

pub(crate) type ActionResult = Result<Vec<AdjustedCounter>, ActionError>;

pub(crate) async fn act(node: &Arc<Node>, receipt: &Receipt, action: Action) -> ActionResult {
    node.actions()
        .act(node.now(), receipt.clone(), action)
        .await
}

/// The action that settles a reservation at this cost.
pub(crate) fn settling(units: u64) -> Action {
    Action::Settle(ActualCosts {
        cost: Some(cost(units)),
        attributes: Vec::new(),
    })
}

/// Refunds this cost without a receipt.
pub(crate) async fn refund(node: &Arc<Node>, values: Values<'_>, units: u64) -> ActionResult {
    let request = request(Call::Refund, values, units);
    let refund = Arc::clone(node.actions()).refund(node.now(), &request);
    refund.unwrap().await
}

/// The usage that an action's only limit reports.
pub(crate) fn used_in(done: &ActionResult) -> u64 {
    let Ok([limit]) = done.as_deref() else {
        panic!("{done:?}")
    };
    limit.now.expect("the owner responded").used
}

impl Cluster {
    /// Finds an attribute value whose key `owner` owns. The search starts at `v{from}`.
    pub(crate) fn value_at(&self, owner: usize, limit: &str, from: usize) -> String {
        let node = &self.nodes[owner].config().node;
        let view = self.nodes[0].view();
        (from..)
            .map(|number| format!("v{number}"))
            .find(|value| {
                let slot = self.key_and_rule(limit, value).0.slot();
                let owner = view.placement.owner(slot).unwrap();
                view.placement.member(owner) == Some(node)
            })
            .unwrap()
    }

    /// The counter of a limit for one value.
    pub(crate) fn key_and_rule(&self, limit: &str, value: &str) -> (KeyHash, Rule) {
        let policies = self.nodes[0].policies();
        let limit = policies.policy(POLICY).unwrap().limit(limit).unwrap();
        let mut attributes = Attributes::new();
        attributes.insert(limit.name(), value).unwrap();
        let key = limit.key_of(&attributes).unwrap().unwrap();
        (key, *limit.representative_rule().unwrap())
    }

    /// Reads a counter from its owner, through the node `reader`.
    pub(crate) async fn read(
        &self,
        reader: usize,
        limit: &str,
        value: &str,
    ) -> Result<Verdict, CounterUnreachable> {
        let (key, rule) = self.key_and_rule(limit, value);
        let reading = self.nodes[reader].counter(key, rule).await;
        reading.map(|reading| reading.verdict)
    }

    /// The used units of a counter, read through the node `reader`.
    pub(crate) async fn used(&self, reader: usize, limit: &str, value: &str) -> u64 {
        self.read(reader, limit, value).await.unwrap().used
    }

    pub(crate) async fn reset(
        &self,
        node: usize,
        limit: &str,
        value: &str,
    ) -> Result<(), CounterUnreachable> {
        let (key, rule) = self.key_and_rule(limit, value);
        self.nodes[node].actions().reset(key, rule).await
    }
}

/// Lets virtual time pass.
pub(crate) async fn pass(time: Nanos) {
    sleep(Duration::from(time)).await;
}

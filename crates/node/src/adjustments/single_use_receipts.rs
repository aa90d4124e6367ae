//! A *receipt* lists a check's charges, so that a client can refund them. A client must not use it twice.
//! Each use therefore makes a *claim*: a check against a limit of one, keyed by the receipt's id. The first claim wins.
//!
//! An ordinary counter records the claim. Its window is the receipt's lifetime, rounded up, plus [`CLOCK_SKEW`].
//! The counter expires one to two windows after the use, so it outlives the receipt. For a receipt of one hour, the
//! window is 61 minutes and the counter lasts at most 122.
//!
//! This costs memory. Such a counter is at its limit, and a full store evicts counters at their limit last. Millions of
//! used receipts can therefore displace other counters.
//!
//! Only the key's *owner*, the node that decides its checks, decides a claim. A claim never fails over, because a slow
//! owner and its replica would each accept one use. Without the owner it stays undecided.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, sabotage::NodeMutant};
use tollgate_limit::{
    ActionError, AlgorithmSpec, Attributes, CallKind, Cost, DecidedBy, Decision, Fallback, HashKey,
    Limit, LimitDecision, LimitNumber, LimitSpec, Mode, Nanos, Question, Receipt, SpecError,
    Subject,
};
use tollgate_wire::identity::BootId;

use super::Adjuster;
use crate::check::Checker;

/// A receipt's lifetime is rounded up to one of these, so that three limits cover all receipts.
const LIFETIMES: [Nanos; 3] = [
    Nanos::from_millis(60_000),
    Nanos::from_millis(600_000),
    Nanos::from_millis(3_600_000),
];
/// Added to each window, to allow for clock skew between nodes.
const CLOCK_SKEW: Nanos = Nanos::from_millis(60_000);
/// The attribute that holds the id.
const ID: &str = "id";

/// The result of a claim that was not refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// This is the receipt's first use.
    First,
    /// The owner did not respond, or may be missing counts. The receipt is not marked, and the caller may retry.
    Undecided,
}

/// The limits that record used receipts, one for each of [`LIFETIMES`].
#[derive(Debug)]
pub(super) struct Claims {
    checker: Arc<Checker>,
    adjuster: Arc<Adjuster>,
    limits: [Arc<Limit>; LIFETIMES.len()],
}

impl Claims {
    pub(super) fn new(
        checker: Arc<Checker>,
        adjuster: Arc<Adjuster>,
        hash_key: &HashKey,
    ) -> Result<Self, SpecError> {
        let [short, middle, long] = LIFETIMES;
        let limits = [
            limit(short, hash_key)?,
            limit(middle, hash_key)?,
            limit(long, hash_key)?,
        ];
        let rules = limits
            .iter()
            .filter_map(|limit| limit.representative_rule().copied());
        let degradation = &adjuster.local.degradation;
        degradation.receipt_rules.get_or_init(|| rules.collect());
        Ok(Self {
            checker,
            adjuster,
            limits,
        })
    }

    fn limit_for(&self, lifetime: Nanos) -> &Arc<Limit> {
        let index = LIFETIMES.partition_point(|it| *it < lifetime);
        &self.limits[index.min(LIFETIMES.len() - 1)]
    }

    /// Marks a receipt as used. Fails with [`ActionError::Used`] if it already was.
    pub(super) async fn claim(&self, now: Nanos, receipt: &Receipt) -> Result<Claim, ActionError> {
        let mut key = Attributes::new();
        key.insert(ID, receipt.id.to_string())
            .map_err(|_never| ActionError::Unknown)?;
        let question = Question {
            subject: Subject::Inline {
                limit: Arc::clone(self.limit_for(receipt.lifetime())),
                key,
            },
            cost: Cost::ONE,
            mode: Mode::Consume,
            call: CallKind::Check,
            trace: None,
        };
        let checked = self
            .checker
            .claim(now, &question)
            .map_err(|_never| ActionError::Unknown)?;
        let decision = checked.decision().await;
        let is_fallback = |limit: &LimitDecision| limit.decided_by == DecidedBy::Fallback;
        // The simulator injects the bug `ReceiptReusable` to test its checker.
        let is_used = !decision.is_allowed() && !NodeMutant::ReceiptReusable.is_active();
        if decision.limits.iter().any(is_fallback) {
            Ok(Claim::Undecided)
        } else if is_used {
            Err(ActionError::Used)
        } else if decision.is_degraded() {
            // Degraded: the owner may have missed an earlier use. Roll this one back, so that a retry can succeed.
            self.roll_back(now, &decision);
            Ok(Claim::Undecided)
        } else {
            Ok(Claim::First)
        }
    }

    /// Undoes a claim that was just made.
    fn roll_back(&self, now: Nanos, decision: &Decision) {
        // `Receipt::of` only serves to list the decision's charges here, so its time does not matter.
        let (charges, age) = (Receipt::of(decision, 0).items, Nanos::ZERO);
        for (item, limit) in charges.iter().zip(&decision.limits) {
            let rollback = Adjustment::rollback_of(&item.charge, age);
            let boot = BootId(item.charge.boot);
            let (routes, backlog) = (self.adjuster.routes.load(), &self.adjuster.backlog);
            match routes.link_to(&limit.node) {
                Some(link) => link.roll_back(now, age, rollback, Some(boot)),
                None => backlog.queue_rollback(now, age, rollback, boot),
            }
        }
    }
}

fn limit(lifetime: Nanos, hash_key: &HashKey) -> Result<Arc<Limit>, SpecError> {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: lifetime.saturating_add(CLOCK_SKEW),
        slices: 1,
        hard: false,
    };
    let spec = LimitSpec {
        key: vec![ID.to_owned()],
        fallback: Fallback::Deny,
        ..LimitSpec::new("ids", LimitNumber::One(1), algorithm)
    };
    // Names in policies and checks cannot contain a space, so they cannot collide with this one.
    Limit::internal("used once", spec, hash_key).map(Arc::new)
}

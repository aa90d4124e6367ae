//! That a receipt is used once: a limit of one for its id, decided as any other.
//!
//! So the first use wins wherever it is asked for, and the memory of it is a counter like all others:
//! bounded, owned by one node, forgotten one to two windows of [`LIVES`] and [`SKEW`] after the use, so
//! never before the id's life is over, and at most about two hours and two minutes after the use. Such a
//! counter is at its limit and so among the last to go when memory is short: some millions of used ids
//! in that time push out counters that are below their limit, as so many keys at their limit would (P7).
//! Nobody decides in the owner's stead, or an owner that is just slow and its standby would take one id each:
//! without the owner it is not known yet.

use std::sync::Arc;

use tollgate_cluster::sabotage::NodeMutant;
use tollgate_limit::{
    ActionError, AlgorithmSpec, Attributes, Call, Cost, DecidedBy, Decision, Fallback, HashKey,
    Limit, LimitDecision, LimitNumber, LimitSpec, Mode, Nanos, Question, Receipt, SpecError,
    Subject,
};
use tollgate_wire::identity::BootId;

use crate::{
    adjustment_queue::rollback_of,
    adjustments::Adjuster,
    check::{Checker, Purpose},
};

/// Lives of ids, rounded up so that there are few counters of one id's: one.
const LIVES: [Nanos; 3] = [
    Nanos::from_millis(60_000),
    Nanos::from_millis(600_000),
    Nanos::from_millis(3_600_000),
];
/// How much longer a use is remembered: as far as the clocks of two nodes may differ.
const SKEW: Nanos = Nanos::from_millis(60_000);
/// The attribute that holds the id.
const ID: &str = "id";

/// What became of a claim that was not refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// It is the first.
    First,
    /// Nobody who could know has answered, and nothing is counted.
    Undecided,
}

/// The limits that say whether an id is used, one for each of [`LIVES`].
#[derive(Debug)]
pub(super) struct Claims {
    checker: Arc<Checker>,
    adjuster: Arc<Adjuster>,
    limits: [Arc<Limit>; LIVES.len()],
}

impl Claims {
    pub(super) fn new(
        checker: Arc<Checker>,
        adjuster: Arc<Adjuster>,
        hash_key: &HashKey,
    ) -> Result<Self, SpecError> {
        let [short, middle, long] = LIVES;
        let limits = [
            limit(short, hash_key)?,
            limit(middle, hash_key)?,
            limit(long, hash_key)?,
        ];
        let rules = limits
            .iter()
            .filter_map(|limit| limit.usual_rule().copied());
        adjuster
            .owner
            .degradation
            .exempt
            .get_or_init(|| rules.collect());
        Ok(Self {
            checker,
            adjuster,
            limits,
        })
    }

    /// The limit for the ids of that life.
    fn of(&self, life: Nanos) -> &Arc<Limit> {
        let [short, middle, long] = &self.limits;
        let [short_life, middle_life, _] = LIVES;
        if life <= short_life {
            short
        } else if life <= middle_life {
            middle
        } else {
            long
        }
    }

    /// Uses the id of a receipt up.
    pub(super) async fn claim(&self, now: Nanos, receipt: &Receipt) -> Result<Claim, ActionError> {
        let mut key = Attributes::new();
        key.insert(ID, receipt.id.to_string())
            .map_err(|_never| ActionError::Unknown)?;
        let question = Question {
            subject: Subject::Inline {
                limit: Arc::clone(self.of(receipt.life())),
                key,
            },
            cost: Cost::ONE,
            mode: Mode::Consume,
            call: Call::Check,
            trace: None,
        };
        let checked = self
            .checker
            .check(now, &question, Purpose::Claim)
            .map_err(|_never| ActionError::Unknown)?;
        let decision = checked.decision().await;
        let by_nobody = |limit: &LimitDecision| limit.decided_by == DecidedBy::Fallback;
        if decision.limits.iter().any(by_nobody) {
            Ok(Claim::Undecided)
        } else if !decision.is_allowed() && !NodeMutant::ReceiptReusable.is_active() {
            Err(ActionError::Used)
        } else if decision.is_degraded() {
            // Its owner does not have all counts yet. What it counted for this goes back, until it has.
            self.unclaim(now, &decision);
            Ok(Claim::Undecided)
        } else {
            Ok(Claim::First)
        }
    }

    /// Takes back what was counted for a claim.
    fn unclaim(&self, now: Nanos, decision: &Decision) {
        let receipt = Receipt::of(decision, 0);
        for (item, limit) in receipt.items.iter().zip(&decision.limits) {
            let amendment = rollback_of(&item.charge, Nanos::ZERO);
            let boot = BootId(item.charge.boot);
            let routes = self.adjuster.routes.load();
            match routes.link_to(&limit.node) {
                Some(link) => link.give_back(now, Nanos::ZERO, amendment, Some(boot)),
                None => self
                    .adjuster
                    .queue
                    .give_back(now, Nanos::ZERO, amendment, boot),
            }
        }
    }
}

fn limit(life: Nanos, hash_key: &HashKey) -> Result<Arc<Limit>, SpecError> {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: life.saturating_add(SKEW),
        slices: 1,
        hard: false,
    };
    let spec = LimitSpec {
        key: vec![ID.to_owned()],
        fallback: Fallback::Deny,
        ..LimitSpec::new("ids", LimitNumber::One(1), algorithm)
    };
    // No policy and no check can name this limit: the space is not legal in either.
    Limit::internal("used once", spec, hash_key).map(Arc::new)
}

//! The copy of a limit through which the released types show a check's override, and keep its other terms.

use std::sync::Arc;

use super::{Limit, RuleSelector};
use crate::{
    Attributes, Cost, CounterSelection, KeyHash, LimitCheck, NodeId, Overridden, Override,
    OverrideId, Rule, TierNumber, Verdict,
    policy::tiers::{TierRules, Tiers},
};

impl Limit {
    /// The override that this copy was made for; `None` for an original limit.
    #[must_use]
    pub fn override_id(&self) -> Option<OverrideId> {
        self.check()?.override_id()
    }

    /// Whether it stands for an operator's block.
    #[must_use]
    pub fn is_block(&self) -> bool {
        self.check().is_some_and(LimitCheck::is_block)
    }

    /// The verdict, if an override has decided it without a counter: for a block, or an `unlimited` override.
    #[must_use]
    pub fn fixed_verdict(&self) -> Option<&Verdict> {
        let check = self.check()?;
        check.is_uncounted().then_some(&check.verdict)
    }

    /// A copy of this limit for a check to which an override applies. `rule` is what the check would get without the
    /// override. `None` if its number is invalid, or if it is `unlimited` and so needs a fixed verdict instead.
    #[must_use]
    pub fn with_override(
        &self,
        entry: &Override,
        rule: &Rule,
        attributes: &Attributes<'_>,
    ) -> Option<Self> {
        let TierNumber::Units(number) = entry.value else {
            return None;
        };
        let selection = CounterSelection {
            key: KeyHash::from_halves(0, 0),
            rule: self.overridden_rule(rule, number, attributes)?,
            cost: Cost::ONE,
        };
        let copy = Arc::new(self.with_rule(selection.rule));
        let mut check = LimitCheck::new(&copy, selection, &NodeId::placeholder());
        check.overridden = Some(Overridden::Number(entry.id));
        Some(Self::carrying(&check))
    }

    /// The check that this copy was made for.
    pub(crate) fn check(&self) -> Option<&LimitCheck> {
        self.check.as_deref()
    }

    pub(crate) fn carrying(check: &LimitCheck) -> Self {
        Self {
            policy: check.policy().into(),
            check: Some(Box::new(check.clone())),
            ..check.limit.with_rule(check.rule)
        }
    }

    fn with_rule(&self, rule: Rule) -> Self {
        Self {
            rules: RuleSelector {
                tiers: Tiers::One(TierRules::new(rule, None)),
                per_check: None,
                set_aside: None,
            },
            shared: Arc::clone(&self.shared),
            policy: Arc::clone(&self.policy),
            cost: self.cost.clone(),
            tally: Arc::clone(&self.tally),
            check: None,
            ..*self
        }
    }
}

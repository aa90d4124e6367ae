//! The copy of a limit that represents an operator's override in one check.
//!
//! A response is built from the [`Limit`]s in the decision. So when an override applies, the check
//! gets a copy of the limit that carries the override's id. There are three kinds:
//!
//! | Override | The copy has |
//! | --- | --- |
//! | A number, such as 500 a minute instead of 100 | One rule, with that number |
//! | `unlimited` | A fixed verdict that admits |
//! | A *block*, which refuses matching checks | A fixed verdict that refuses |
//!
//! A copy shares the original's counters and metrics.

use std::sync::Arc;

use super::Limit;
use crate::{
    policy::{
        compile,
        overrides::{Override, OverrideId},
        spec::TierNumber,
        tiers::{TierRules, Tiers},
    },
    request::Attributes,
    rule::Rule,
    verdict::Verdict,
};

/// The override that a copy was made for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overridden {
    id: OverrideId,
    /// Set for a block and for an `unlimited` override, which no counter decides.
    verdict: Option<Verdict>,
}

impl Limit {
    /// The override that changed this limit for the check whose decision refers to it.
    #[must_use]
    pub fn override_id(&self) -> Option<OverrideId> {
        self.overridden.map(|it| it.id)
    }

    /// Whether it stands for an operator's block.
    #[must_use]
    pub fn is_block(&self) -> bool {
        self.fixed_verdict().is_some_and(|it| !it.is_allowed())
    }

    /// The verdict, if an override has decided it without a counter: for a block, or an `unlimited` override.
    #[must_use]
    #[inline]
    pub fn fixed_verdict(&self) -> Option<&Verdict> {
        self.overridden.as_ref()?.verdict.as_ref()
    }

    /// This limit under an override, for a check with these attributes. `rule` is what the check
    /// would get without the override. The copy's [`representative_rule`](Self::usual_rule) is `rule` with
    /// the override's number. `None` if the override is `unlimited` or its number is invalid.
    #[must_use]
    pub fn with_override(
        &self,
        by: &Override,
        rule: &Rule,
        attributes: &Attributes<'_>,
    ) -> Option<Self> {
        let rule = self.overridden_rule(by.value, rule, attributes)?;
        Some(self.copy(by.id, rule))
    }

    /// `rule` with an override's number. A limit that reserves a share for privileged checks reserves it of that number.
    #[inline]
    pub(in crate::policy) fn overridden_rule(
        &self,
        number: TierNumber,
        rule: &Rule,
        attributes: &Attributes<'_>,
    ) -> Option<Rule> {
        let TierNumber::Units(units) = number else {
            return None;
        };
        let rule = compile::renumbered(rule, units).ok()?;
        Some(match self.shared.set_aside_share {
            None => rule,
            share @ Some(_) => self.rule_by_privilege(&TierRules::new(rule, share), attributes),
        })
    }

    /// The rule of some limited tier. A check whose own tier is unlimited has no rule for an override to start from.
    pub(in crate::policy) fn rule_of_any_tier(&self, attributes: &Attributes<'_>) -> Option<Rule> {
        self.rule_in_tier(self.tiers.representative()?, attributes)
            .ok()
    }

    /// A copy with a fixed verdict. It names the check's `policy`, because one block may cover all policies.
    pub(in crate::policy) fn copy_with_verdict(
        &self,
        policy: &str,
        id: OverrideId,
        rule: Rule,
        verdict: Verdict,
    ) -> Self {
        let verdict = Some(verdict);
        Self {
            policy: policy.into(),
            overridden: Some(Overridden { id, verdict }),
            ..self.copy(id, rule)
        }
    }

    /// A copy whose only rule is `rule`. That rule already reflects the check's attributes, so
    /// the copy drops the settings that choose one.
    #[inline]
    pub(in crate::policy) fn copy(&self, id: OverrideId, rule: Rule) -> Self {
        Self {
            overridden: Some(Overridden { id, verdict: None }),
            tiers: Tiers::One(TierRules {
                privileged: rule,
                others: rule,
            }),
            from_attributes: None,
            privileged: None,
            shared: Arc::clone(&self.shared),
            policy: Arc::clone(&self.policy),
            cost: self.cost.clone(),
            tally: Arc::clone(&self.tally),
            ..*self
        }
    }
}

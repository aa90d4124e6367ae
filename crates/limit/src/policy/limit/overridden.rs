//! Copies of a limit that an operator's override has changed: it has another number, is *lifted*
//! (made unlimited), or stands for a *block*, which refuses the check outright.
//!
//! A decision refers to its limits, so the copy carries the override's id to the response. It is made for one check
//! that the limit has already matched, and has the original's counters and tally.

use std::sync::Arc;

use super::{Limit, LimitDescription};
use crate::{
    key::KeyHasher,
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
    /// Set for a block and for a lifted limit, which no counter decides.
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
        self.uncounted_verdict().is_some_and(|it| !it.is_allowed())
    }

    /// The verdict, if an override has decided it without a counter: for a block, or a limit that is lifted.
    #[must_use]
    #[inline]
    pub fn uncounted_verdict(&self) -> Option<&Verdict> {
        self.overridden.as_ref()?.verdict.as_ref()
    }

    /// This limit with the override's number in place of that of `rule`, for a check with these attributes. The new
    /// rule is its [`usual_rule`](Self::usual_rule). `None` if the override lifts the limit or its number is invalid.
    #[must_use]
    pub fn under(&self, by: &Override, rule: &Rule, attributes: &Attributes<'_>) -> Option<Self> {
        let TierNumber::Units(units) = by.value else {
            return None;
        };
        let rule = compile::renumbered(rule, units).ok()?;
        let rules = TierRules::new(rule, self.set_aside_share);
        Some(self.with_override(by.id, self.choose(&rules, attributes)))
    }

    /// The rule that an override starts from if the check's tier is unlimited.
    pub(in crate::policy) fn stand_in_rule(&self, attributes: &Attributes<'_>) -> Option<Rule> {
        self.vary(self.tiers.representative()?, attributes).ok()
    }

    /// This limit in a policy, with a verdict that an override has decided.
    pub(in crate::policy) fn uncounted(
        &self,
        policy: &str,
        id: OverrideId,
        rule: Rule,
        verdict: Verdict,
    ) -> Self {
        let mut copy = self.with_override(id, rule);
        policy.clone_into(&mut copy.policy);
        let verdict = Some(verdict);
        copy.overridden = Some(Overridden { id, verdict });
        copy
    }

    /// Hashes the values of the key attributes, in their counted form, as [`key_of`](Self::key_of) does.
    pub(in crate::policy) fn key_hasher(&self) -> ValueHasher<'_> {
        ValueHasher {
            hasher: self.prefix.clone(),
            names: &self.key,
        }
    }

    fn with_override(&self, id: OverrideId, rule: Rule) -> Self {
        Self {
            overridden: Some(Overridden { id, verdict: None }),
            selector: Arc::clone(&self.selector),
            variable: None,
            cost_terms: self.cost_terms.clone(),
            tiers: Tiers::One(TierRules {
                privileged: rule,
                others: rule,
            }),
            set_aside: None,
            description: LimitDescription::default(),
            name: self.name.clone(),
            policy: self.policy.clone(),
            rules: Arc::clone(&self.rules),
            key: self.key.clone(),
            key_fields: self.key_fields.clone(),
            cost: self.cost.clone(),
            prefix: self.prefix.clone(),
            tally: Arc::clone(&self.tally),
            ..*self
        }
    }
}

/// Hashes values into the key of a limit's counter.
#[derive(Clone)]
pub(in crate::policy) struct ValueHasher<'a> {
    hasher: KeyHasher,
    names: &'a [String],
}

impl ValueHasher<'_> {
    /// The hasher for the value of the key attribute at this position. Call it for ascending positions.
    pub(in crate::policy) fn at(&mut self, position: usize) -> &mut KeyHasher {
        // The prefix already ends with the first attribute's name.
        if let Some(name) = self.names.get(position).filter(|_| position > 0) {
            self.hasher.part(name.as_bytes());
        }
        &mut self.hasher
    }

    pub(in crate::policy) fn fingerprint(&self) -> u64 {
        self.hasher.finish().low()
    }
}

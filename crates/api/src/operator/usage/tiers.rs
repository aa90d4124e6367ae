//! Reads a counter under each tier's rule, for a look-up that does not know the customer's tier.
//!
//! The tiers share one counter, but a bucket's level and a reserved share depend on the rule. Subtracting one
//! usage from each tier's number would therefore be wrong.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tollgate_limit::{Limit, Rule, TierNumber};
use utoipa::ToSchema;

use super::{CounterUsageBody, Customer, Found};
use crate::operator::{
    CounterView, IdentifiedCounter,
    policies::{RuleBody, number_of},
};

/// The most listed tiers that are read for one limit. A limit with more gets none.
const MAX_TIERS: usize = 16;

/// A counter as one tier sees it.
pub(super) struct TierView<'p> {
    value: Option<&'p str>,
    rule: Option<Rule>,
    counter: Option<CounterView>,
}

impl Customer<'_> {
    /// `None` unless every tier can be selected and read, because the default tier stands for all that are not shown.
    pub(super) async fn read_tiers<'p>(&self, found: &Found<'p>) -> Option<Vec<TierView<'p>>> {
        let limit: &'p Arc<Limit> = found.limit;
        let (attribute, listed) = (limit.tier_attribute()?, &limit.description().tiers);
        if found.by.is_some()
            || found.depends_on != [attribute]
            || !(1..=MAX_TIERS).contains(&listed.len())
        {
            return None;
        }
        let mut rules = Vec::new();
        for (value, number) in listed {
            let mut attributes = self.attributes.to_static();
            attributes
                .insert(attribute.to_owned(), value.clone())
                .ok()?;
            let rule = limit.rule_of(&attributes);
            // A credential's mask describes a tier, but does not select it.
            if rule.map_or(TierNumber::Unlimited, |it| {
                TierNumber::Units(number_of(&it))
            }) != *number
            {
                return None;
            }
            rules.push((Some(value.as_str()), rule));
        }
        rules.push((None, found.rule));
        let mut views = Vec::new();
        // One read at a time keeps the look-up within `MAX_COUNTERS` requests in flight.
        for (value, rule) in rules {
            let mut counter = None;
            if let Some(rule) = rule {
                let applied = IdentifiedCounter {
                    limit: Arc::clone(limit),
                    key: found.key?,
                    rule,
                    override_id: None,
                };
                counter = Some(self.operator.read_identified(applied).await.ok()?);
            }
            views.push(TierView {
                value,
                rule,
                counter,
            });
        }
        Some(views)
    }
}

/// What would remain if the customer were in this tier.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = UsageInTier)]
pub struct TierViewBody {
    /// `null` for the default tier.
    #[schema(required = true)]
    pub value: Option<String>,
    /// `null` if the tier is unlimited, as is `counter`.
    #[schema(required = true)]
    pub rule: Option<RuleBody>,
    #[schema(required = true)]
    pub counter: Option<CounterUsageBody>,
}

impl TierViewBody {
    pub(super) fn new(limit: &Limit, view: &TierView<'_>) -> Self {
        Self {
            value: view.value.map(str::to_owned),
            rule: view.rule.map(|rule| RuleBody::new(limit, &rule)),
            counter: view.counter.as_ref().map(CounterUsageBody::new),
        }
    }
}

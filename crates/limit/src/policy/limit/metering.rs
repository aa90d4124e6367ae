//! What a check has used of a metered limit, whether or not a counter was charged.

use std::sync::Arc;

use super::{FairShare, Limit};
use crate::{
    Algorithm, Amount, Attributes, Call, ChargedAt, Cost, CounterRequest, Decider, KeyHash,
    LimitCheck, LimitSpec, Nanos, Policy, Rule, TierNumber, TierTable,
    policy::{
        cost_terms::MissingCost,
        tiers::{TierMap, TierRules},
        validation::compile_algorithm,
    },
};

/// A shorter fixed window is not a billing period. Its records would be too many.
const MIN_PERIOD: Nanos = Nanos::from_millis(3_600_000);
/// The most that an owner's clock is taken to lag.
const MAX_SKEW_MS: u64 = 60_000;
/// The most bytes of a subject or a tier's name, which receipts carry.
const MAX_NAME_BYTES: usize = 128;

/// The units of one check on one metered limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The counter's key, or the tenant's part of it with `meter_tenants`.
    pub key: KeyHash,
    /// As [`Limit::subject`], for the [metered key](Limit::metered_key).
    pub subject: String,
    pub tier: Option<Arc<str>>,
    /// The start and the exclusive end of the billing period, in Unix milliseconds.
    pub period: Option<[u64; 2]>,
    pub cost: Cost,
    /// Whether the cost is charged to a counter.
    pub is_counted: bool,
}

/// The parts of a limit that only `meter` needs.
#[derive(Debug)]
pub(super) struct Metering {
    /// The listed tiers, and then the default.
    names: Vec<Arc<str>>,
    /// Positions in `names`.
    tiers: Option<TierMap<usize>>,
    /// Gives the unlimited tiers a billing period, if there are any.
    unlimited_rule: Option<Rule>,
    is_by_tenant: bool,
}

impl Metering {
    pub(super) fn compile(spec: &LimitSpec) -> Box<Self> {
        let mut metering = Box::new(Self {
            names: Vec::new(),
            tiers: None,
            unlimited_rule: None,
            is_by_tenant: spec.meters_tenants,
        });
        if let Amount::Tiered(TierTable {
            attribute,
            values,
            default,
        }) = &spec.limit
        {
            let names = values.iter().map(|(name, _)| name.as_str());
            let positions = names.clone().map(str::to_owned).zip(0..).collect();
            metering.tiers = Some(TierMap::new(attribute, &spec.attribute_rules, positions));
            let is_credential = spec.attribute_rules.is_masked(attribute);
            let shown = names.map(|name| match is_credential {
                true => "***",
                false => &name[..name.floor_char_boundary(MAX_NAME_BYTES)],
            });
            metering.names = shown.chain(["default"]).map(Arc::from).collect();
            let mut numbers = values.iter().map(|(_, number)| number).chain([default]);
            if numbers.any(|number| *number == TierNumber::Unlimited) {
                let algorithm = compile_algorithm(&spec.algorithm, 1, "limit").ok();
                metering.unlimited_rule = algorithm.map(Rule::new);
            }
        }
        metering
    }

    fn tier(&self, attributes: &Attributes<'_>) -> Option<Arc<str>> {
        match self.tiers.as_ref()?.find(attributes) {
            Some(position) => self.names.get(*position).cloned(),
            None => self.names.last().cloned(),
        }
    }
}

impl Limit {
    /// The values of the key, joined by commas and with credentials masked. Empty if that is too long.
    #[must_use]
    pub fn subject(&self, attributes: &Attributes<'_>) -> String {
        self.join_values(self.display_key(attributes))
    }

    /// What usage is reported by: the key, and with `meter_tenants` the tenant. Credentials are masked.
    pub fn metered_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        let tenant = self.metered_share().into_iter();
        let tenant = tenant.flat_map(|share| share.display_tenant(attributes));
        let is_outside_key =
            |name: &str| self.counted_key(attributes).all(|(known, _)| known != name);
        self.display_key(attributes)
            .chain(tenant.filter(move |(name, _)| is_outside_key(name)))
    }

    #[must_use]
    pub fn meters_tenants(&self) -> bool {
        self.metered_share().is_some()
    }

    fn metered_share(&self) -> Option<&FairShare> {
        let metering = self.metering.as_ref()?;
        self.fair_share().filter(|_| metering.is_by_tenant)
    }

    fn join_values<'a>(&self, pairs: impl Iterator<Item = (&'a str, String)>) -> String {
        let values = pairs.map(|(name, value)| self.recorded_value(name, value));
        let joined = values.reduce(|joined, value| format!("{joined},{value}"));
        joined
            .filter(|text| text.len() <= MAX_NAME_BYTES)
            .unwrap_or_default()
    }

    #[must_use]
    pub fn meters_unlimited_tier(&self) -> bool {
        self.unlimited_rule().is_some()
    }

    /// The attribute from which a check supplies the start of its billing period.
    #[must_use]
    pub fn start_attribute(&self) -> Option<&str> {
        self.rules.per_check.as_ref()?.start_attribute()
    }

    /// The end of a check's billing period in Unix milliseconds, if the limit has such periods.
    #[must_use]
    pub fn period_end_ms(&self, attributes: &Attributes<'_>, unix: Nanos) -> Option<u64> {
        // All tiers have the same period.
        let tier = TierRules::new(*self.representative_rule()?, None);
        let rule = self.rules.rule_for_check(&tier, attributes).ok()?;
        period_at(&rule, unix).map(|[_, end]| end)
    }

    fn unlimited_rule(&self) -> Option<Rule> {
        self.metering.as_ref()?.unlimited_rule
    }

    /// The limit's cost for a check that no counter has priced. `None`, tallied as skipped, if it is missing or invalid.
    fn uncounted_cost(&self, check: &MeteredCheck<'_, '_>) -> Option<Cost> {
        self.cost_for(check.attributes, check.cost, MissingCost::of(check.call))
            .unwrap_or_else(|error| {
                self.record_skip(error.faulty_attribute()?, check.attributes);
                None
            })
    }
}

/// A check, or a refund without a receipt, as metering sees it.
#[derive(Clone, Copy, Debug)]
pub struct MeteredCheck<'a, 'v> {
    pub attributes: &'a Attributes<'v>,
    pub cost: Cost,
    pub call: Call,

    pub unix: Nanos,
}

impl MeteredCheck<'_, '_> {
    /// The usage on a limit that has decided. A refusal costs nothing.
    #[must_use]
    #[inline]
    pub fn usage_of(&self, decided: &LimitCheck) -> Usage {
        let is_charged = decided.charged > Cost::ZERO;
        let is_counted = decided.refuses() || ChargedAt::of(decided).is_some();
        // At a boundary, the owner's clock decides the period.
        let unix = match is_charged && decided.decider == Decider::Owner {
            true => Nanos::new(decided.verdict.charged_slice),
            false => self.unix,
        };
        let cost = match is_counted {
            true => decided.charged,
            false => decided.limit.uncounted_cost(self).unwrap_or(Cost::ZERO),
        };
        // After an edit of `starts`, the counter's window may have begun in a period that is long over.
        let period = period_at(&decided.rule, unix)
            .filter(|[_, end]| self.unix.ceil_millis() < end.saturating_add(MAX_SKEW_MS))
            .or_else(|| period_at(&decided.rule, self.unix));
        Usage {
            period,
            is_counted,
            ..self.uncounted(&decided.limit, decided.key, cost)
        }
    }

    /// The usage on a limit that was selected.
    #[must_use]
    pub fn usage_of_selected(
        &self,
        limit: &Limit,
        selection: CounterRequest,
        is_counted: bool,
    ) -> Usage {
        let period = period_at(&selection.rule, self.unix);
        Usage {
            period,
            is_counted,
            ..self.uncounted(limit, selection.key, selection.cost)
        }
    }

    /// Applies a metered limit of `policy` even if the check's tier is unlimited.
    #[must_use]
    pub fn apply_metered(&self, policy: &Policy, limit: &Limit) -> Option<CounterRequest> {
        let attributes = self.attributes;
        let applies = limit.is_metered()
            && limit.matches(attributes)
            && (self.call == Call::Acquire || !limit.is_concurrency())
            && policy.exemption(attributes).is_none();
        if !applies {
            return None;
        }
        let rule = limit.rule_of(attributes).or_else(|| {
            let rule = limit.unlimited_rule()?;
            let stated = limit
                .rules
                .rule_for_check(&TierRules::new(rule, None), attributes);
            Some(stated.unwrap_or(rule))
        })?;
        let key = limit.key_builder.hash(attributes);
        Some(CounterRequest {
            key: key
                .map_err(|missing| limit.record_skip(missing.name, attributes))
                .ok()?,
            cost: limit.uncounted_cost(self)?,
            rule,
        })
    }

    fn uncounted(&self, limit: &Limit, key: KeyHash, cost: Cost) -> Usage {
        let metering = limit.metering.as_ref();
        let (key, subject) = match limit.metered_share() {
            None => (key, limit.subject(self.attributes)),
            Some(share) => (
                share.identify(self.attributes).part_of(key),
                limit.join_values(limit.metered_key(self.attributes)),
            ),
        };
        Usage {
            key,
            subject,
            tier: metering.and_then(|metering| metering.tier(self.attributes)),
            period: None,
            cost,
            is_counted: false,
        }
    }
}

/// The billing period of a rule, if it has one.
pub(crate) fn period_at(rule: &Rule, unix: Nanos) -> Option<[u64; 2]> {
    let Algorithm::FixedWindow(window) = &rule.algorithm else {
        return None;
    };
    (rule.window().span() >= MIN_PERIOD).then(|| {
        let (start, end) = window.window_at(unix);
        [start.ceil_millis(), end.ceil_millis()]
    })
}

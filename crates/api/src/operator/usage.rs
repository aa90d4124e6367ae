//! The customer view of `GET /v1/usage`: every counter that some attributes identify, with its rule, tier and override.
//!
//! An operator knows a customer's id, but not the path or plan of each request. So a limit is listed if its key
//! attributes are given and no given attribute excludes it, and the response marks a tier that had to be assumed.

mod tiers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::{OptionFuture, join, join_all};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tollgate_limit::{
    AttributeError, Attributes, FairShare, KeyHash, Limit, MismatchCause, Nanos, NodeId, Outcome,
    Override, OverrideId, Policies, Policy, Rule, Tenant, TierNumber, is_mask, parse_address,
    parse_network,
};
use tollgate_wire::peer::{
    Query,
    history::{HistoryFilter, HistoryQuery},
};
use utoipa::ToSchema;

use self::tiers::TierView;
pub use self::tiers::TierViewBody;
use super::{
    CounterError, CounterView, IdentifiedCounter, Operator,
    overrides::OverrideBody,
    policies::RuleBody,
    refusals::{RefusalHistoryBody, RefusalsBody},
};
use crate::explain::exclusion;

/// The most counters that one request reads.
pub(crate) const MAX_COUNTERS: usize = Query::MAX_KEYS;

/// The attributes of an operator's query, in which a mask stands for its credential.
pub(crate) struct Customer<'a> {
    operator: &'a dyn Operator,
    attributes: Attributes<'a>,
    /// The same, before short masks were completed from the overrides.
    given: Attributes<'a>,
    /// The attribute that a bare value is tried as. Only the limits that count by it are then listed.
    guessed: Option<&'a str>,
}

/// A counter could not be identified or read.
#[derive(Debug, Error)]
pub(crate) enum UsageError {
    #[error(
        "no reachable member has recently reported the masked `{attribute}` for this limit; give the credential itself"
    )]
    UnknownMask { attribute: String },
    #[error(transparent)]
    Counter(#[from] CounterError),
}

/// An override that decides a customer's checks of a limit, whatever the counter holds.
pub(crate) enum Ruling {
    Blocked(Arc<Override>),
    Unlimited(Arc<Override>),
}

/// What a query found, before it is written as JSON.
pub(crate) struct Usage<'p> {
    limits: Vec<(Found<'p>, Result<CounterView, UsageError>)>,
    skipped: Vec<(&'p Limit, String)>,
    blocks: Vec<Arc<Override>>,
}

/// A limit as it applies to the customer.
struct Found<'p> {
    limit: &'p Arc<Limit>,
    by: Option<Arc<Override>>,
    /// The id of `by`, if that gives the rule its number.
    override_id: Option<OverrideId>,
    /// `None` is unlimited.
    rule: Option<Rule>,
    /// Set by the read, even if the rule is now unlimited.
    key: Option<KeyHash>,
    /// The attributes that decide its size, and that the query lacks.
    depends_on: Vec<&'p str>,
    /// Set by the read.
    tiers: Vec<TierView<'p>>,
}

/// The counters that a query will read, and what it found without reading.
struct Plan<'p> {
    found: Vec<Found<'p>>,
    skipped: Vec<(&'p Limit, String)>,
    blocks: Vec<Arc<Override>>,
}

/// The attributes that a bare value may belong to: those that a limit counts or shares by, and `ip` if it is an address.
pub(crate) fn candidate_attributes<'p>(
    policies: &[(&str, &'p Policy)],
    value: &str,
) -> BTreeSet<&'p str> {
    let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
    let names = limits
        .flat_map(|limit| identifying_attributes(limit))
        .map(String::as_str);
    let is_address = value.parse::<std::net::IpAddr>().is_ok() || parse_network(value).is_some();
    names.chain(is_address.then_some("ip")).collect()
}

fn identifying_attributes(limit: &Limit) -> impl Iterator<Item = &String> {
    limit
        .key_parts()
        .flatten()
        .chain(limit.fair_share().into_iter().flat_map(FairShare::names))
}

/// Reads each customer's counters in `policies`, and finds the blocks there. `None` if there are too many counters.
pub(crate) async fn read_usage<'p>(
    customers: &[Customer<'_>],
    policies: &[(&str, &'p Policy)],
) -> Option<Vec<Usage<'p>>> {
    let (mut plans, mut counters) = (Vec::new(), 0);
    for customer in customers {
        let plan = customer.plan(policies);
        counters += plan.found.len();
        if counters > MAX_COUNTERS {
            return None;
        }
        plans.push(customer.read(plan));
    }
    Some(join_all(plans).await)
}

impl<'a> Customer<'a> {
    pub(crate) fn new(
        operator: &'a dyn Operator,
        pairs: &'a [(String, String)],
    ) -> Result<Self, AttributeError> {
        let mut customer = Self {
            operator,
            attributes: Attributes::new(),
            given: Attributes::new(),
            guessed: None,
        };
        customer.attributes.accept_masks();
        customer.given.accept_masks();
        for (name, value) in pairs {
            customer.insert(name, value)?;
        }
        Ok(customer)
    }

    /// The same customer, with a bare value tried as the attribute `name`.
    pub(crate) fn guessing(
        mut self,
        name: &'a str,
        value: &'a str,
    ) -> Result<Self, AttributeError> {
        self.insert(name, value)?;
        self.guessed = Some(name);
        Ok(self)
    }

    fn insert(&mut self, name: &'a str, value: &'a str) -> Result<(), AttributeError> {
        self.given.insert(name, value)?;
        let full = is_mask(value).then(|| self.operator.full_mask(value));
        match full.flatten() {
            Some(full) => self.attributes.insert(name, full),
            None => self.attributes.insert(name, value),
        }
    }

    /// Leaves masks short unless an override applies in `policies`. A full mask would reveal another policy's override.
    pub(crate) fn restrict_masks(&mut self, policies: &[(&str, &Policy)]) {
        let plan = self.plan(policies);
        if plan.blocks.is_empty()
            && plan
                .found
                .iter()
                .flat_map(|it| &it.by)
                .all(|it| it.attributes.is_empty())
        {
            self.attributes = self.given.clone();
        }
    }

    /// The customer's counter of one limit. If an override lifts the limit, the counter has the policy's rule.
    pub(crate) async fn counter(
        &self,
        limit: &Arc<Limit>,
    ) -> Result<IdentifiedCounter, UsageError> {
        if let Some([attribute, ..]) = self.missing_key(limit) {
            let attribute = attribute.clone();
            return Err(CounterError::MissingAttribute { attribute }.into());
        }
        let mut found = self.find(limit);
        found.rule = found.rule.or_else(|| limit.rule_of(&self.attributes));
        let keys = self.resolve(std::slice::from_ref(&found)).await;
        self.identify(&found, &keys)
    }

    /// The block or `unlimited` override that decides the customer's checks of a limit of `policy`, if any.
    pub(crate) fn ruling(&self, policy: &Policy, limit: &Limit) -> Option<Ruling> {
        let block = self
            .operator
            .block_for(limit.policy(), &self.as_one_caller(policy));
        block.map(Ruling::Blocked).or_else(|| {
            let by = self.operator.override_for(limit, &self.attributes)?;
            (by.value == TierNumber::Unlimited).then_some(Ruling::Unlimited(by))
        })
    }

    /// Selects the customer's refusals under a policy, unless its keys use none of the attributes.
    pub(crate) fn history_filter(&self, name: &str, policy: &Policy) -> Option<HistoryFilter> {
        if let Some(guessed) = self.guessed {
            let value = self.attributes.value(guessed)?;
            let is_address = parse_address(value).is_some() || parse_network(value).is_some();
            if policy.attribute_rules().is_address(guessed) && !is_address {
                return None;
            }
        }
        let attributes = policy.key_attributes().of_query(&self.attributes);
        (!attributes.is_empty()).then(|| HistoryFilter {
            policy: name.to_owned(),
            attributes,
        })
    }

    /// If each key has its own start, a used counter knows the end better than the query does.
    fn period_end_ms(&self, limit: &Limit, view: Option<&CounterView>) -> Option<u64> {
        let now_ms = self.operator.unix_ms();
        let by_rule = limit.period_end_ms(&self.attributes, Nanos::from_millis(now_ms))?;
        let Some(start) = limit.start_attribute() else {
            return Some(by_rule);
        };
        match view.map(|view| &view.state.verdict) {
            Some(verdict) if verdict.used > 0 => {
                // Rounding to the nearest second removes the time since the read.
                let end_ms = now_ms.saturating_add(verdict.reset_after.ceil_millis());
                end_ms.saturating_sub(500).checked_next_multiple_of(1_000)
            }
            Some(_) | None => self.attributes.value(start).map(|_| by_rule),
        }
    }

    fn plan<'p>(&self, policies: &[(&str, &'p Policy)]) -> Plan<'p> {
        let (mut found, mut skipped, mut blocks) = (Vec::new(), Vec::new(), Vec::new());
        for &(name, policy) in policies {
            let block = self.operator.block_for(name, &self.as_one_caller(policy));
            let block = block.filter(|it| !blocks.contains(it));
            blocks.extend(block);
            let is_given = |name: &String| self.attributes.value(name).is_some();
            if policies.len() > 1 && !policy.attributes().iter().any(is_given) {
                continue;
            }
            for limit in policy.limits().iter().filter(|it| self.is_listed(it)) {
                match self.why_skipped(policy, limit) {
                    Some(_) if self.is_wrong_guess(limit) => {}
                    Some(reason) => skipped.push((&**limit, reason)),
                    None => found.push(self.find(limit)),
                }
            }
        }
        Plan {
            found,
            skipped,
            blocks,
        }
    }

    fn is_listed(&self, limit: &Limit) -> bool {
        let counts_by = |name: &str| identifying_attributes(limit).any(|known| known == name);
        !limit.exempts() && self.guessed.is_none_or(counts_by)
    }

    /// Whether a limit that was skipped simply does not apply to a bare value. The reason would quote that value,
    /// which may be a credential.
    fn is_wrong_guess(&self, limit: &Limit) -> bool {
        let value = self.guessed.and_then(|name| self.attributes.value(name));
        value.is_some_and(|it| parse_network(it).is_none()) && self.missing_key(limit).is_none()
    }

    async fn read<'p>(&self, plan: Plan<'p>) -> Usage<'p> {
        let keys = &self.resolve(&plan.found).await;
        let reads = plan.found.into_iter().map(|mut found| async move {
            found.key = self.key_of(found.limit, keys);
            let view = match self.identify(&found, keys) {
                Ok(counter) => self
                    .operator
                    .read_identified(counter)
                    .await
                    .map_err(UsageError::from),
                Err(error) => Err(error),
            };
            if view.is_ok() || found.rule.is_none() {
                found.tiers = self.read_tiers(&found).await.unwrap_or_default();
            }
            (found, view)
        });
        Usage {
            limits: join_all(reads).await,
            skipped: plan.skipped,
            blocks: plan.blocks,
        }
    }

    /// The attributes with each network, such as the /64 that an IPv6 key stands for, replaced by its first address.
    pub(crate) fn as_one_caller(&self, policy: &Policy) -> Attributes<'_> {
        let mut attributes = Attributes::new();
        attributes.accept_masks();
        for (name, value) in self.attributes.iter() {
            let network =
                parse_network(value).filter(|_| policy.attribute_rules().is_address(name));
            let value = network.map_or_else(|| value.to_owned(), |it| it.addr().to_string());
            // These names were accepted before, and an address is a valid value.
            drop(attributes.insert(name, value));
        }
        attributes
    }

    /// The first part of the key for which no attribute is given.
    fn missing_key<'l>(&self, limit: &'l Limit) -> Option<&'l [String]> {
        limit.key_parts().find(|part| {
            part.iter()
                .all(|name| self.attributes.value(name).is_none())
        })
    }

    fn why_skipped(&self, policy: &Policy, limit: &Limit) -> Option<String> {
        if let Some(part) = self.missing_key(limit) {
            let name = part.join(" or ");
            return Some(format!("it counts by {name}, which is not given"));
        }
        let caller = self.as_one_caller(policy);
        if !limit
            .counted_key(&caller)
            .eq(limit.counted_key(&self.attributes))
        {
            return Some("it does not count by this network; give one address".to_owned());
        }
        let may_match = limit.explain_mismatch(&self.attributes).is_none_or(|it| {
            let is_unknown = !is_known(&self.attributes, it.attribute);
            it.cause == MismatchCause::Match && is_unknown && !limit.key().is_empty()
        });
        if !may_match {
            return exclusion(policy, limit, &self.attributes);
        }
        let exemption = policy.exemption(&self.attributes)?;
        Some(format!("{} exempts these attributes", exemption.name()))
    }

    fn find<'p>(&self, limit: &'p Arc<Limit>) -> Found<'p> {
        let by = self.operator.override_for(limit, &self.attributes);
        let rule = match &by {
            Some(by) => limit.rule_under(by, &self.attributes),
            None => limit.rule_of(&self.attributes),
        };
        let given = &self.attributes;
        let sizes = limit.size_attributes(by.is_some());
        let unknown = sizes.filter(|name| !limit.has_attribute(name, given) || given.is_mask(name));
        Found {
            depends_on: Vec::from_iter(BTreeSet::from_iter(unknown)),
            tiers: Vec::new(),
            limit,
            override_id: rule.and(by.as_ref()).map(|by| by.id),
            by,
            rule,
            key: None,
        }
    }

    /// Asks the members for the counters of the masked keys.
    async fn resolve(&self, found: &[Found<'_>]) -> BTreeMap<KeyHash, KeyHash> {
        let limits = found.iter().map(|it| it.limit);
        let masked = limits.filter(|it| it.masked_attribute(&self.attributes).is_some());
        let aliases = masked
            .filter_map(|it| it.alias_of(&self.attributes))
            .collect();
        self.operator.resolve_aliases(aliases).await
    }

    fn key_of(&self, limit: &Limit, resolved: &BTreeMap<KeyHash, KeyHash>) -> Option<KeyHash> {
        match limit.masked_attribute(&self.attributes) {
            Some(_) => resolved.get(&limit.alias_of(&self.attributes)?).copied(),
            None => limit.key_of(&self.attributes).ok()?,
        }
    }

    fn identify(
        &self,
        found: &Found<'_>,
        keys: &BTreeMap<KeyHash, KeyHash>,
    ) -> Result<IdentifiedCounter, UsageError> {
        let limit = found.limit;
        let unlimited = || CounterError::Unlimited {
            name: limit.name().to_owned(),
        };
        let rule = found.rule.ok_or_else(unlimited)?;
        let key = self.key_of(limit, keys).ok_or_else(|| {
            // All key attributes have a value, so only a mask can lack a key.
            let attribute = limit
                .masked_attribute(&self.attributes)
                .unwrap_or_default()
                .to_owned();
            UsageError::UnknownMask { attribute }
        })?;
        Ok(IdentifiedCounter {
            limit: Arc::clone(limit),
            key,
            rule,
            override_id: found.override_id,
        })
    }
}

/// Whether conditions and tiers can be evaluated for this attribute.
fn is_known(attributes: &Attributes<'_>, name: &str) -> bool {
    attributes.value(name).is_some() && !attributes.is_mask(name)
}

/// The limits and blocks that apply to some attributes.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = Usage)]
pub struct UsageBody {
    /// For each policy, the block that lasts longest.
    pub blocks: Vec<OverrideBody>,
    pub limits: Vec<LimitUsageBody>,
    /// The other limits of the policies that use one of the attributes.
    pub skipped: Vec<SkippedLimitBody>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal_history: Option<RefusalHistoryBody>,
    /// Whether this node has rejected a policy file whose limits are therefore not listed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_policy_files: bool,
}

#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = LimitUsage)]
pub struct LimitUsageBody {
    pub policy: String,
    pub name: String,
    /// The counter's key, with credentials masked. Empty if all callers share the counter.
    pub attributes: BTreeMap<String, String>,
    /// Only checks that meet these are counted.
    pub conditions: Vec<String>,
    /// After tier and override; `null` is unlimited.
    #[schema(required = true)]
    pub rule: Option<RuleBody>,
    /// `null` if the limit has no tiers, or an override replaces them.
    #[schema(required = true)]
    pub tier: Option<TierUsageBody>,
    /// The attributes that decide the limit's size, and that the query lacks. With any, `rule` and `counter` assume
    /// their defaults, and may not be the customer's.
    pub depends_on: Vec<String>,
    /// If only the tier is unknown, the counter in each tier, with the default last. Empty if the limit lists more
    /// than 16 tiers or lists credentials, or if a read failed.
    pub tiers: Vec<TierViewBody>,
    #[serde(rename = "override")]
    #[schema(required = true)]
    pub by: Option<OverrideBody>,
    /// `null` if the rule is unlimited, or there is an `error`.
    #[schema(required = true)]
    pub counter: Option<CounterUsageBody>,
    /// The end of the key's billing period, in Unix milliseconds. Absent unless the limit is a
    /// fixed window of an hour or more, or if neither the query nor the counter gives its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub period_end_ms: Option<u64>,
    /// Why the counter could not be read.
    #[schema(required = true)]
    pub error: Option<String>,
    /// Whether the error is only that no member has lately seen the masked credential use this limit.
    pub unknown_mask: bool,
    /// Set if the limit has `fair_by`, and the query gives all those attributes unmasked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantUsageBody>,
    /// With `tenant`, only that tenant's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusals: Option<RefusalsBody>,
    #[serde(skip)]
    key: Option<KeyHash>,
}

impl LimitUsageBody {
    fn refusal_key(&self) -> Option<KeyHash> {
        let key = self.key?;
        let tenant = self.tenant.as_ref().and_then(|body| body.tenant);
        Some(tenant.map_or(key, |tenant| tenant.part_of(key)))
    }
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = TenantUsage)]
pub struct TenantUsageBody {
    /// With credentials masked.
    pub attributes: BTreeMap<String, String>,
    /// Whether a member has lately seen this tenant check the limit.
    pub seen: bool,
    #[serde(skip)]
    tenant: Option<Tenant>,
}

impl TenantUsageBody {
    fn new(limit: &Limit, given: &Attributes<'_>) -> Option<Self> {
        let share = limit.fair_share()?;
        share
            .names()
            .iter()
            .all(|name| is_known(given, name))
            .then(|| Self {
                attributes: share
                    .display_tenant(given)
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
                seen: false,
                tenant: Some(share.identify(given)),
            })
    }
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = TierUsage)]
pub struct TierUsageBody {
    pub attribute: String,
    /// `null` if the attribute is masked or was not given.
    #[schema(required = true)]
    pub value: Option<String>,
    /// Whether the default tier was assumed. If so, only `used` is certain.
    pub assumed: bool,
    /// Whether the default tier applies because the limit does not list the given value.
    pub unlisted: bool,
}

impl TierUsageBody {
    fn new(limit: &Limit, attribute: &str, given: &Attributes<'_>) -> Self {
        let assumed = !limit.has_attribute(attribute, given) || given.is_mask(attribute);
        Self {
            attribute: attribute.to_owned(),
            value: given
                .value(attribute)
                .filter(|_| !limit.masks(attribute))
                .map(str::to_owned),
            assumed,
            unlisted: !assumed && limit.has_no_tier_for(given),
        }
    }
}

#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = CounterUsage)]
pub struct CounterUsageBody {
    /// The most units at once. It differs from the rule's `limit` for a bucket.
    pub capacity: u64,
    pub used: u64,
    pub remaining: u64,
    /// Time until the counter is empty.
    pub reset_after_ms: u64,
    /// Why one more unit would be refused, such as `limit_exceeded` or `banned`.
    #[schema(required = true)]
    pub reason: Option<String>,
    /// `paused` if the reason `banned` stands for a pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub cause: Option<String>,
    /// Time until one more unit is admitted, which for a ban is its end. `null` means never.
    #[schema(required = true)]
    pub retry_after_ms: Option<u64>,
    #[schema(required = true)]
    pub owner: Option<String>,
    /// Whether counts may be missing from `used`, so that a check would be flagged `degraded`.
    pub degraded: bool,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = SkippedLimit)]
pub struct SkippedLimitBody {
    pub policy: String,
    pub name: String,
    pub reason: String,
}

impl UsageBody {
    /// Joins the results of [`read_usage`] for these customers.
    pub(crate) fn new(
        usages: &[Usage<'_>],
        customers: &[Customer<'_>],
        operator: &dyn Operator,
    ) -> Self {
        let mut body = Self::default();
        let (mut blocks, mut skipped) = (BTreeSet::new(), BTreeSet::new());
        for (usage, customer) in usages.iter().zip(customers) {
            body.add_limits(usage, customer, operator);
            for block in usage.blocks.iter().filter(|it| blocks.insert(it.id)) {
                body.blocks.push(OverrideBody::new(block, operator));
            }
            for (limit, reason) in &usage.skipped {
                let (policy, name) = (limit.policy(), limit.name());
                if skipped.insert((policy, name)) {
                    body.skipped.push(SkippedLimitBody {
                        policy: policy.to_owned(),
                        name: name.to_owned(),
                        reason: reason.clone(),
                    });
                }
            }
        }
        body
    }

    /// Asks the members for the refusals that `filters` select within `period`, for the last hour's refusals of the
    /// listed counters, and whether they know their tenants.
    pub(crate) async fn add_refusals(
        &mut self,
        operator: &dyn Operator,
        policies: &Policies,
        filters: Vec<HistoryFilter>,
        period: Option<Nanos>,
    ) {
        let now_ms = operator.unix_ms();
        let since_ms = period.map_or(0, |period| now_ms.saturating_sub(period.ceil_millis()));
        let keys = self.limits.iter().filter_map(LimitUsageBody::refusal_key);
        let query = HistoryQuery {
            since_ms,
            filters,
            counters: keys.map(KeyHash::low).collect(),
        };
        if query.filters.is_empty() && query.counters.is_empty() {
            return;
        }
        let has_tenant = self.limits.iter().any(|limit| limit.tenant.is_some());
        let tenants = OptionFuture::from(has_tenant.then(|| operator.cluster_tenants()));
        let (history, tenants) = join(operator.cluster_history(query), tenants).await;
        let tenants = tenants.unwrap_or_default();
        for limit in &mut self.limits {
            limit.refusals = limit
                .refusal_key()
                .and_then(|key| RefusalsBody::new(&history, key));
            if let Some((body, key)) = limit.tenant.as_mut().zip(limit.key) {
                body.seen = limit.refusals.is_some()
                    || body
                        .tenant
                        .is_some_and(|tenant| tenants.has_seen(key, tenant));
            }
        }
        self.refusal_history = Some(RefusalHistoryBody::new(history, policies, since_ms, now_ms));
    }

    /// Redacts each block of all policies, except that it refuses the customer and until when.
    pub(crate) fn redact_shared_blocks(&mut self) {
        self.blocks
            .iter_mut()
            .for_each(OverrideBody::redact_if_shared);
    }

    fn add_limits(&mut self, usage: &Usage<'_>, customer: &Customer<'_>, operator: &dyn Operator) {
        let given = &customer.attributes;
        let limits = usage.limits.iter().map(|(found, view)| {
            let limit = &**found.limit;
            let shown = |(name, value): (&str, String)| {
                let mask = given.value(name).filter(|_| given.is_mask(name));
                (name.to_owned(), mask.map_or(value, str::to_owned))
            };
            let tier = limit.tier_attribute().filter(|_| found.by.is_none());
            LimitUsageBody {
                policy: limit.policy().to_owned(),
                name: limit.name().to_owned(),
                attributes: limit.display_key(given).map(shown).collect(),
                conditions: limit.description().conditions.clone(),
                rule: found.rule.map(|rule| RuleBody::new(limit, &rule)),
                tier: tier.map(|attribute| TierUsageBody::new(limit, attribute, given)),
                depends_on: found
                    .depends_on
                    .iter()
                    .copied()
                    .map(str::to_owned)
                    .collect(),
                tiers: Vec::from_iter(found.tiers.iter().map(|it| TierViewBody::new(limit, it))),
                by: found.by.as_ref().map(|it| OverrideBody::new(it, operator)),
                counter: view.as_ref().ok().map(CounterUsageBody::new),
                period_end_ms: customer.period_end_ms(limit, view.as_ref().ok()),
                error: view
                    .as_ref()
                    .err()
                    .filter(|_| found.rule.is_some())
                    .map(ToString::to_string),
                tenant: TenantUsageBody::new(limit, given),
                refusals: None,
                key: found.key,
                unknown_mask: matches!(view, Err(UsageError::UnknownMask { .. })),
            }
        });
        for (body, (found, _)) in limits.zip(&usage.limits) {
            // A bare value is tried as each of a key's alternatives, which share their counter.
            let is_repeated = found.limit.key_parts().any(|part| part.len() > 1)
                && self.limits.iter().any(|other| {
                    (&other.policy, &other.name, other.key) == (&body.policy, &body.name, body.key)
                });
            if !is_repeated {
                self.limits.push(body);
            }
        }
    }
}

impl CounterUsageBody {
    fn new(view: &CounterView) -> Self {
        let verdict = &view.state.verdict;
        Self {
            capacity: view.state.rule.capacity(),
            used: verdict.used,
            remaining: verdict.remaining,
            reset_after_ms: verdict.reset_after.ceil_millis(),
            reason: match verdict.outcome {
                Outcome::Allow => None,
                Outcome::Refuse(reason) => Some(reason.as_str().to_owned()),
            },
            cause: view
                .state
                .refusal_cause()
                .map(|cause| cause.as_str().to_owned()),
            retry_after_ms: verdict.retry_after.map(|it| it.ceil_millis()),
            owner: view.owner.as_ref().map(NodeId::to_string),
            degraded: view.state.degraded,
        }
    }
}

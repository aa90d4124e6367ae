//! Applies overrides to checks. The index is built for one version of the policies, and changes one override at a time.
//!
//! An override gives a limit another number, *lifts* it (makes it unlimited), or is a *block*,
//! which refuses all checks with certain attributes. Overrides of one target and with the same
//! attribute names share a hash *table*.
//!
//! Of several blocks, the longest-lasting applies. A key's own override wins over that of all keys.
//! If a key has two, one naming its credential and one its *mask* (redacted form), the later wins.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Override, OverrideError, OverrideSpec, attribute_error, error,
    table::{Column, Table},
};
use crate::{
    key::{HashKey, KeyHash},
    policy::{
        Applied, AppliedLimits, Call, CheckError, Limit, Policies, Policy, compile, parse_network,
        spec::{AlgorithmSpec, LimitNumber, LimitOptions, LimitSpec, SpecError, TierNumber},
    },
    request::Attributes,
    rule::{Enforcement, Rule},
    units::{Cost, Nanos},
    verdict::{Outcome, Reason, Verdict},
};

/// The name of the limit that stands for a block in responses and metrics.
const BLOCKED: &str = "blocked";
/// The policy of that limit in metrics. No configured policy can have this name.
const METRICS_POLICY: &str = "(overrides)";
/// The most tables of blocks that a change may lead to. A check looks up each one that applies to its policy.
const MAX_BLOCK_TABLES: usize = 256;

/// The overrides of a node, arranged for lookup by a check's attributes.
#[derive(Debug)]
pub struct OverrideIndex {
    policies: Arc<Policies>,
    hash_key: HashKey,
    /// The limit that counts blocked checks for metrics.
    blocked: Arc<Limit>,
    blocks: Vec<Blocks>,
    /// By policy name.
    limits: BTreeMap<String, Vec<Table>>,
    /// The attributes that blocks use.
    block_attributes: Arc<[String]>,
    inactive: usize,
}

/// A table of blocks for one policy, or for all policies that have the attribute rules of the table's limit.
#[derive(Debug)]
struct Blocks {
    policy: Option<String>,
    table: Table,
}

/// A limit that an override decides without a counter: a block, or a limit that is lifted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Uncounted {
    /// The limit, which has the override's [id](Limit::override_id). Its cost is never charged.
    pub applied: Applied,
    /// The verdict.
    pub verdict: Verdict,
}

impl OverrideIndex {
    /// An empty index.
    ///
    /// # Errors
    /// [`SpecError`] if the internal limit for blocks is invalid, which is a bug.
    pub fn new(policies: Arc<Policies>, hash_key: HashKey) -> Result<Self, SpecError> {
        let blocked = Limit::internal(METRICS_POLICY, block_spec(Vec::new()), &hash_key)?;
        Ok(Self::empty(policies, hash_key, Arc::new(blocked)))
    }

    /// An index without overrides for other policies. It keeps this one's metrics.
    #[must_use]
    pub fn for_policies(&self, policies: Arc<Policies>) -> Self {
        Self::empty(policies, self.hash_key, Arc::clone(&self.blocked))
    }

    fn empty(policies: Arc<Policies>, hash_key: HashKey, blocked: Arc<Limit>) -> Self {
        Self {
            policies,
            hash_key,
            blocked,
            blocks: Vec::new(),
            limits: BTreeMap::new(),
            block_attributes: Arc::default(),
            inactive: 0,
        }
    }

    /// The limit whose tally counts blocked checks.
    #[must_use]
    pub const fn blocked_limit(&self) -> &Arc<Limit> {
        &self.blocked
    }

    /// The attributes that blocks use, which a proxy's request must be searched for.
    #[must_use]
    pub const fn block_attributes(&self) -> &Arc<[String]> {
        &self.block_attributes
    }

    /// The number of overrides that do not fit the policies. See [`validate`](Self::validate).
    #[must_use]
    pub const fn inactive(&self) -> usize {
        self.inactive
    }

    /// Validates an operator's request at a Unix time. It does not change the index.
    ///
    /// # Errors
    /// [`OverrideError::Invalid`] or [`OverrideError::UnknownTarget`], for the first spec that is wrong.
    pub fn compile(
        &self,
        specs: Vec<OverrideSpec>,
        unix_ms: u64,
    ) -> Result<Vec<Override>, OverrideError> {
        let mut new_shapes = Vec::new();
        let mut compile_one = |spec| {
            let new = Override::from_spec(spec, &self.policies, &self.hash_key, unix_ms)?;
            self.validate(&new)?;
            if new.is_block() && !self.blocks.iter().any(|it| it.has_names_of(&new)) {
                let names: Vec<_> = new.attributes.iter().map(|it| it.name.clone()).collect();
                let shape = (new.policy.clone(), names);
                if !new_shapes.contains(&shape) {
                    new_shapes.push(shape);
                }
                if self.blocks.len().saturating_add(new_shapes.len()) > MAX_BLOCK_TABLES {
                    let right = format!("at most {MAX_BLOCK_TABLES} among all blocks");
                    let wrong = "too many combinations of policy and attribute names";
                    return Err(error("attributes", wrong, right));
                }
            }
            Ok(new)
        };
        let compiled = specs.into_iter().enumerate().map(|(index, spec)| {
            compile_one(spec).map_err(|error: SpecError| match error.field.as_str() {
                "policy" | "limit" => OverrideError::UnknownTarget { index, error },
                _ => OverrideError::Invalid { index, error },
            })
        });
        compiled.collect()
    }

    /// Whether an override can apply under these policies. One that cannot is *inactive* until they change.
    ///
    /// # Errors
    /// [`SpecError`] says why it cannot.
    pub fn validate(&self, value: &Override) -> Result<(), SpecError> {
        if value.is_block() {
            let scope = value.scope(&self.policies)?;
            return scope.iter().try_for_each(|it| validate_block(value, it));
        }
        let limit = value.target(&self.policies)?;
        let Some(rule) = limit.usual_rule() else {
            let wrong = format!(
                "limit `{}` is an exemption and counts nothing",
                limit.name()
            );
            return Err(error("value", wrong, "another limit, or a block"));
        };
        if let TierNumber::Units(units) = value.value {
            compile::renumbered(rule, units)?;
        }
        let is_key = value.attributes.len() == limit.key().len()
            && value
                .attributes
                .iter()
                .all(|it| limit.key().contains(&it.name));
        if !value.attributes.is_empty() && !is_key {
            let right = format!("the limit's key attributes: {}", limit.key().join(", "));
            return Err(error("attributes", "the limit's key has changed", right));
        }
        for attribute in &value.attributes {
            let (name, text) = (&attribute.name, &attribute.value);
            if limit.rules().is_address(name)
                && let Some(network) = parse_network(text)
                && limit.counted_value(name, &network.addr().to_string()) != *text
            {
                let wrong = "the limit does not count by this network";
                let right = "one address; only a block takes networks";
                return Err(attribute_error(name, wrong, right));
            }
        }
        Ok(())
    }

    /// Adds an override. It must not be in the index yet.
    pub fn insert(&mut self, value: &Arc<Override>) {
        if self.edit(value, |table| table.insert(value)).is_err() {
            self.inactive = self.inactive.saturating_add(1);
        }
    }

    /// Removes an override that was added.
    pub fn remove(&mut self, value: &Override) {
        if self.edit(value, |table| table.remove(value)).is_err() {
            self.inactive = self.inactive.saturating_sub(1);
        }
    }

    /// Changes the tables of an override. Creates those that are missing, and drops those that become empty.
    fn edit(&mut self, value: &Override, change: impl Fn(&mut Table)) -> Result<(), SpecError> {
        self.validate(value)?;
        let policies = Arc::clone(&self.policies);
        if value.is_block() {
            let scope = value.scope(&policies)?;
            return scope
                .iter()
                .try_for_each(|policy| self.edit_blocks(value, policy, &change));
        }
        let limit = value.target(&policies)?;
        let column = |name: &String| value.attributes.iter().find(|it| it.name == *name);
        let columns = limit.key().iter().filter_map(column);
        let columns: Vec<_> = columns.map(Column::of).collect();
        let tables = self.limits.entry(limit.policy().to_owned()).or_default();
        let is_it = |table: &Table| Arc::ptr_eq(&table.limit, limit) && table.columns == columns;
        if !tables.iter().any(is_it) {
            let table = Table::new(Arc::clone(limit), columns.clone(), self.hash_key);
            tables.push(table);
        }
        tables.iter_mut().filter(|it| is_it(it)).for_each(change);
        tables.retain(|table| !table.is_empty());
        Ok(())
    }

    fn edit_blocks(
        &mut self,
        value: &Override,
        policy: &Policy,
        change: impl Fn(&mut Table),
    ) -> Result<(), SpecError> {
        let columns = block_columns(value, policy);
        let is_it = |it: &Blocks| {
            it.has_names_of(value)
                && it.table.columns == columns
                && *it.table.limit.rules() == policy.rules
        };
        let before = self.blocks.len();
        if !self.blocks.iter().any(is_it) {
            let names = value.attributes.iter().map(|it| it.name.clone()).collect();
            let options = LimitOptions {
                rules: Arc::clone(&policy.rules),
                ..LimitOptions::default()
            };
            let mut limit = Limit::with_options("", block_spec(names), options, &self.hash_key)?;
            limit.inherit(&self.blocked);
            self.blocks.push(Blocks {
                policy: value.policy.clone(),
                table: Table::new(Arc::new(limit), columns.clone(), self.hash_key),
            });
        }
        for blocks in self.blocks.iter_mut().filter(|it| is_it(it)) {
            change(&mut blocks.table);
        }
        self.blocks.retain(|it| !it.table.is_empty());
        if self.blocks.len() != before {
            let names = self.blocks.iter().flat_map(|it| it.table.limit.key());
            let mut names: Vec<_> = names.cloned().collect();
            names.sort_unstable();
            names.dedup();
            self.block_attributes = names.into();
        }
        Ok(())
    }

    /// The block that refuses a check of the policy called `name`, if any.
    #[must_use]
    pub fn block(
        &self,
        (name, policy): (&str, &Policy),
        attributes: &Attributes<'_>,
        unix_ms: u64,
    ) -> Option<Uncounted> {
        let mut longest: Option<(&Override, &Limit)> = None;
        let rank = |it: &Override| (it.expires_at_ms.unwrap_or(u64::MAX), it.id);
        for Blocks { policy: of, table } in &self.blocks {
            let applies = match of {
                Some(of) => of == name,
                None => *table.limit.rules() == policy.rules,
            };
            if applies {
                table.find(attributes, None, |it| {
                    let is_longer = longest.is_none_or(|(known, _)| rank(it) > rank(known));
                    if is_longer && !it.has_expired(unix_ms) {
                        longest = Some((it, &table.limit));
                    }
                });
            }
        }
        let (block, limit) = longest?;
        let rule = *limit.usual_rule()?;
        let left = block.expires_at_ms.map(|at| at.saturating_sub(unix_ms));
        let left = left.map(Nanos::from_millis);
        let verdict = Verdict {
            outcome: Outcome::Refuse(Reason::Banned),
            retry_after: left,
            more_after: left.unwrap_or_default(),
            reset_after: left.unwrap_or_default(),
            ..admitted(&rule)
        };
        let applied = Applied {
            key: limit.key_of(attributes).ok()??,
            limit: Arc::new(limit.uncounted(name, block.id, rule, verdict)),
            rule,
            cost: Cost::ONE,
        };
        Some(Uncounted { applied, verdict })
    }

    /// The override that sets a limit's number for these attributes, if any.
    #[must_use]
    pub fn find(
        &self,
        limit: &Limit,
        attributes: &Attributes<'_>,
        unix_ms: u64,
    ) -> Option<&Arc<Override>> {
        let tables = self.limits.get(limit.policy())?;
        find_in(tables, limit, attributes, None, unix_ms)
    }

    /// The longer form in which an override stores a mask from a report, if one does. Only that form finds the
    /// override. This reads all overrides.
    #[must_use]
    pub fn full_mask(&self, mask: &str) -> Option<&str> {
        let blocks = self.blocks.iter().map(|it| &it.table);
        let tables = blocks.chain(self.limits.values().flatten());
        let mut masks = tables.flat_map(Table::masks);
        masks.find(|it| it.len() > mask.len() && it.starts_with(mask))
    }

    /// Changes the limits that [`Policy::select`] returned for a check, and returns those that are lifted.
    ///
    /// # Errors
    /// Those of [`Limit::apply`], for a limit whose tier is unlimited but which an override gives a number.
    pub fn apply(
        &self,
        (name, policy): (&str, &Policy),
        attributes: &Attributes<'_>,
        (cost, call): (Cost, Call),
        unix_ms: u64,
        applied: &mut AppliedLimits,
    ) -> Result<Vec<Uncounted>, CheckError> {
        let mut lifted = Vec::new();
        let Some(tables) = self.limits.get(name) else {
            return Ok(lifted);
        };
        for limit in policy.limits() {
            let one = applied.iter_mut().find(|it| Arc::ptr_eq(&it.limit, limit));
            let key = one.as_ref().map(|it| it.key);
            let Some(found) = find_in(tables, limit, attributes, key, unix_ms) else {
                continue;
            };
            match (one, found.value) {
                (Some(one), TierNumber::Units(_)) => {
                    if let Some(new) = limit.under(found, &one.rule, attributes) {
                        one.rule = new.usual_rule().copied().unwrap_or(one.rule);
                        one.limit = Arc::new(new);
                    }
                }
                (Some(one), TierNumber::Unlimited) => {
                    lifted.push(lift(limit, found, one.key, one.rule));
                    applied.retain(|it| !Arc::ptr_eq(&it.limit, limit));
                }
                (None, _) => {
                    // The limit was not selected. If only its unlimited tier kept it out, an
                    // override with a number brings it back.
                    let is_unlimited_tier = limit.rule_of(attributes).is_none()
                        && limit.matches(attributes)
                        && (call == Call::Acquire || !limit.is_concurrency())
                        && policy.exemption(attributes).is_none();
                    let usual = limit
                        .stand_in_rule(attributes)
                        .filter(|_| is_unlimited_tier);
                    if let Some(new) = usual.and_then(|it| limit.under(found, &it, attributes))
                        && let Some(one) = new.apply(attributes, cost)?
                    {
                        applied.push(Applied {
                            limit: Arc::new(new),
                            key: one.key,
                            rule: one.rule,
                            cost: one.cost,
                        });
                    }
                }
            }
        }
        Ok(lifted)
    }
}

impl Blocks {
    fn has_names_of(&self, block: &Override) -> bool {
        let names = block.attributes.iter().map(|it| &it.name);
        self.policy == block.policy && self.table.limit.key().iter().eq(names)
    }
}

fn find_in<'t>(
    tables: &'t [Table],
    limit: &Limit,
    attributes: &Attributes<'_>,
    key: Option<KeyHash>,
    unix_ms: u64,
) -> Option<&'t Arc<Override>> {
    let mut best: Option<&Arc<Override>> = None;
    let rank = |it: &Override| (!it.attributes.is_empty(), it.set_at_ms, it.id);
    for table in tables.iter().filter(|it| it.limit.name() == limit.name()) {
        table.find(attributes, key, |it| {
            if !it.has_expired(unix_ms) && best.is_none_or(|known| rank(it) > rank(known)) {
                best = Some(it);
            }
        });
    }
    best
}

/// A lifted limit is reported as not enforced, so that it appears in no rate limit header.
fn lift(limit: &Limit, by: &Override, key: KeyHash, rule: Rule) -> Uncounted {
    let rule = Rule {
        enforcement: Enforcement::Shadow,
        ..rule
    };
    Uncounted {
        applied: Applied {
            limit: Arc::new(limit.uncounted(limit.policy(), by.id, rule, admitted(&rule))),
            key,
            rule,
            cost: Cost::ONE,
        },
        verdict: admitted(&rule),
    }
}

const fn admitted(rule: &Rule) -> Verdict {
    Verdict {
        outcome: Outcome::Allow,
        used: 0,
        remaining: rule.open_capacity(),
        retry_after: Some(Nanos::ZERO),
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    }
}

fn validate_block(block: &Override, policy: &Policy) -> Result<(), SpecError> {
    if !(1..=compile::MAX_KEY_ATTRIBUTES).contains(&block.attributes.len()) {
        let right = "from 1 to 16 attributes of the checks to refuse";
        return Err(error("attributes", "missing, or too many", right));
    }
    let columns = block_columns(block, policy);
    let mut networks = (block.attributes.iter().zip(columns)).filter(|it| it.1 == Column::Network);
    if let Some((attribute, _)) = networks.next()
        && parse_network(&attribute.value).is_none()
    {
        let right = "an address, or a network such as 203.0.113.0/24";
        return Err(attribute_error(&attribute.name, "invalid address", right));
    }
    match networks.next() {
        Some((second, _)) => Err(attribute_error(
            &second.name,
            "a second address",
            "only one",
        )),
        None => Ok(()),
    }
}

fn block_columns(block: &Override, policy: &Policy) -> Vec<Column> {
    let columns = block.attributes.iter().map(|it| match Column::of(it) {
        Column::Text if policy.rules().is_address(&it.name) => Column::Network,
        column @ (Column::Text | Column::Mask(_) | Column::Network) => column,
    });
    columns.collect()
}

/// A placeholder limit of 0, by which a block is reported like any other refusal.
fn block_spec(key: Vec<String>) -> LimitSpec {
    let window = Nanos::from_millis(1_000);
    let algorithm = AlgorithmSpec::FixedWindow { window };
    LimitSpec {
        key,
        ..LimitSpec::new(BLOCKED, LimitNumber::One(0), algorithm)
    }
}

//! Finds the operator's overrides that apply to a check. The index is built for one version of the policies.
//!
//! An override gives a limit another number, *lifts* the limit (makes it unlimited), or is a *block*,
//! which refuses all checks with certain attributes. Overrides that have the same attribute names and
//! change the same limit share a hash [`Table`], so a check does one lookup for each table.
//!
//! A block belongs to no limit. But responses and metrics report refusals by limit, so each table of
//! blocks has a placeholder limit called `blocked`, whose key is the blocks' attribute names.
//!
//! A check rarely states `route` or `route.id` itself; a route template derives them from its path. A block on such an
//! attribute is therefore also in one table for each template that supplies it, whose placeholder matches that template.
//!
//! If several match, the block that lasts longest applies. A key's own override wins over an override
//! of all keys. Between two overrides of one key, the later wins.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    Override, OverrideError, OverrideId, OverrideSpec, attribute_error, error, mistakes,
    table::{Column, Row, Table},
};
use crate::{
    key::{HashKey, KeyHash},
    policy::{
        Application, Applied, AppliedLimits, Call, CheckError, Limit, Policies, Policy, compile,
        parse_network,
        route::{self, ROUTE},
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
/// The most tables of blocks that a change may lead to, apart from those for route templates. A check looks up each
/// one that applies to its policy.
const MAX_BLOCK_TABLES: usize = 256;

/// The overrides of a node, arranged for lookup by a check's attributes.
#[derive(Debug)]
pub struct OverrideIndex {
    policies: Arc<Policies>,
    hash_key: HashKey,
    /// All placeholder limits share the metrics of this one.
    blocked: Arc<Limit>,
    blocks: Vec<Blocks>,
    /// By policy name.
    limits: BTreeMap<String, Vec<Table>>,
    /// The attributes that blocks use.
    block_attributes: Arc<[String]>,
    inactive: usize,
    /// The overrides with a [stale mask](Self::stale_masks), each with the last policies that fitted its mask.
    stale_masks: BTreeMap<OverrideId, Arc<Policies>>,
}

/// A table of blocks.
#[derive(Debug)]
struct Blocks {
    /// `None` for blocks of all policies. Policies may compare values differently, for example by
    /// ignoring the case of `user`. Such a block is then in one table for each set of attribute rules.
    policy: Option<String>,
    /// The route template by which the table reads a check's path.
    template: Option<String>,
    table: Table,
}

/// The checks that one table of blocks is for.
struct BlockScope<'p> {
    /// `None` for all policies that have the attribute rules of `policy`.
    policy_name: Option<&'p str>,
    policy: &'p Policy,
    template: Option<&'p str>,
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
            stale_masks: BTreeMap::new(),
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

    /// The overrides whose credential is compared differently since a reload, so that their mask may no longer match.
    #[must_use]
    pub fn stale_masks(&self) -> usize {
        self.stale_masks.len()
    }

    /// Why an override may not select the checks that the operator has in mind.
    #[must_use]
    pub fn warnings(&self, value: &Override) -> Vec<String> {
        let mut warnings = mistakes::warnings(value, &self.policies);
        if self.stale_masks.contains_key(&value.id) {
            let stale = "a reload changed `ignore_case` or `trim` for its credential, so the stored mask may no \
                         longer match; remove it, and set it again with the credential";
            warnings.push(stale.to_owned());
        }
        warnings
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
        let mut new_tables = Vec::new();
        let mut compile_one = |spec| {
            let new = Override::from_spec(spec, &self.policies, &self.hash_key, unix_ms)?;
            self.validate(&new)?;
            self.reserve_block_table(&new, &mut new_tables)?;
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

    /// Refuses a block that would need a table beyond [`MAX_BLOCK_TABLES`]. `new_tables` has the policy
    /// and attribute names of each table that earlier blocks of the same request will add.
    fn reserve_block_table(
        &self,
        new: &Override,
        new_tables: &mut Vec<(Option<String>, Vec<String>)>,
    ) -> Result<(), SpecError> {
        let counted = || self.blocks.iter().filter(|it| it.template.is_none());
        if !new.is_block() || counted().any(|it| it.policy == new.policy && it.has_names_of(new)) {
            return Ok(());
        }
        let names = new.attributes.iter().map(|it| it.name.clone()).collect();
        let table = (new.policy.clone(), names);
        if !new_tables.contains(&table) {
            new_tables.push(table);
        }
        if counted().count().saturating_add(new_tables.len()) > MAX_BLOCK_TABLES {
            let right = format!("at most {MAX_BLOCK_TABLES} among all blocks");
            let wrong = "too many combinations of policy and attribute names";
            return Err(error("attributes", wrong, right));
        }
        Ok(())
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
            // A network is a valid key only if the limit groups addresses by exactly that prefix.
            if limit.attribute_rules().is_address(name)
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

    /// Adds an override of the index that this one replaces after a reload.
    pub fn carry_over(&mut self, value: &Arc<Override>, replaced: &Self) {
        self.insert(value);
        let earlier = replaced.stale_masks.get(&value.id);
        let earlier = earlier.unwrap_or(&replaced.policies);
        if mistakes::has_stale_mask(value, earlier, &self.policies) {
            self.stale_masks.insert(value.id, Arc::clone(earlier));
        }
    }

    /// Removes an override that was added.
    pub fn remove(&mut self, value: &Override) {
        self.stale_masks.remove(&value.id);
        if self.edit(value, |table| table.remove(value)).is_err() {
            self.inactive = self.inactive.saturating_sub(1);
        }
    }

    /// Changes the tables of an override. Creates those that are missing, and drops those that become empty.
    fn edit(&mut self, value: &Override, change: impl Fn(&mut Table)) -> Result<(), SpecError> {
        self.validate(value)?;
        let policies = Arc::clone(&self.policies);
        if value.is_block() {
            return block_scopes(value, &policies)?
                .iter()
                .try_for_each(|scope| self.edit_blocks(value, scope, &change));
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
        scope: &BlockScope<'_>,
        change: impl Fn(&mut Table),
    ) -> Result<(), SpecError> {
        let policy = scope.policy;
        let columns = block_columns(value, policy);
        let is_it = |it: &Blocks| {
            it.policy.as_deref() == scope.policy_name
                && it.template.as_deref() == scope.template
                && it.has_names_of(value)
                && it.table.columns == columns
                && *it.table.limit.attribute_rules() == policy.rules
        };
        let before = self.blocks.len();
        if !self.blocks.iter().any(is_it) {
            let names = value.attributes.iter().map(|it| it.name.clone()).collect();
            let options = LimitOptions {
                rules: Arc::clone(&policy.rules),
                ..LimitOptions::default()
            };
            let template = scope.template.map(str::to_owned);
            let mut spec = block_spec(names);
            let condition = template.clone().map(|it| (ROUTE.to_owned(), vec![it]));
            spec.matches.extend(condition);
            let mut limit = Limit::with_options("", spec, options, &self.hash_key)?;
            limit.inherit(&self.blocked);
            self.blocks.push(Blocks {
                policy: scope.policy_name.map(str::to_owned),
                template,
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
        let mut longest: Option<(&Row, &Limit)> = None;
        let rank = |it: &Row| (it.expires_at_ms, it.id);
        for Blocks {
            policy: of, table, ..
        } in &self.blocks
        {
            let applies = match of {
                Some(of) => of == name,
                None => *table.limit.attribute_rules() == policy.rules,
            };
            if applies {
                table.find(attributes, None, unix_ms, |row| {
                    if longest.is_none_or(|(known, _)| rank(row) > rank(known)) {
                        longest = Some((row, &table.limit));
                    }
                });
            }
        }
        let (block, limit) = longest?;
        let rule = *limit.usual_rule()?;
        let left = block
            .source
            .expires_at_ms
            .map(|at| at.saturating_sub(unix_ms));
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
            limit: Arc::new(limit.copy_with_verdict(name, block.id, rule, verdict)),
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
        find_in(tables, limit, attributes, None, unix_ms).map(|row| &row.source)
    }

    /// Reports show a credential as a *mask* with 8 hexadecimal digits of its hash, and overrides store
    /// 16. Given the short mask, this returns the long one that some override has. It reads all overrides.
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
            let selected = applied.iter_mut().find(|it| Arc::ptr_eq(&it.limit, limit));
            let key = selected.as_ref().map(|it| it.key);
            let Some(row) = find_in(tables, limit, attributes, key, unix_ms) else {
                continue;
            };
            match (selected, row.number) {
                (Some(selected), TierNumber::Units(_)) => {
                    if let Some(rule) =
                        limit.overridden_rule(row.number, &selected.rule, attributes)
                    {
                        selected.rule = rule;
                        selected.limit = Arc::new(limit.copy(row.id, rule));
                    }
                }
                (Some(selected), TierNumber::Unlimited) => {
                    lifted.push(lift(limit, row.id, selected.key, selected.rule));
                    applied.retain(|it| !Arc::ptr_eq(&it.limit, limit));
                }
                (None, _) if is_only_unlimited_by_tier(policy, limit, attributes, call) => {
                    applied.extend(impose(limit, &row.source, attributes, cost)?);
                }
                (None, _) => {}
            }
        }
        Ok(lifted)
    }
}

/// Whether a limit would have applied to a check, had the check's tier (such as its plan) not been unlimited.
fn is_only_unlimited_by_tier(
    policy: &Policy,
    limit: &Limit,
    attributes: &Attributes<'_>,
    call: Call,
) -> bool {
    limit.rule_of(attributes).is_none()
        && limit.matches(attributes)
        && (call == Call::Acquire || !limit.is_concurrency())
        && policy.exemption(attributes).is_none()
}

/// Applies an override's number to a check whose tier is unlimited.
fn impose(
    limit: &Limit,
    by: &Override,
    attributes: &Attributes<'_>,
    cost: Cost,
) -> Result<Option<Applied>, CheckError> {
    let rule = limit.rule_of_any_tier(attributes);
    let Some(copy) = rule.and_then(|rule| limit.under(by, &rule, attributes)) else {
        return Ok(None);
    };
    let application = copy.apply(attributes, cost)?;
    Ok(application.map(|Application { key, rule, cost }| Applied {
        limit: Arc::new(copy),
        key,
        rule,
        cost,
    }))
}

impl Blocks {
    fn has_names_of(&self, block: &Override) -> bool {
        let names = block.attributes.iter().map(|it| &it.name);
        self.table.limit.key().iter().eq(names)
    }
}

/// The override that wins among those of a limit. `key` is the check's key under that limit, if it is known.
#[inline]
fn find_in<'t>(
    tables: &'t [Table],
    limit: &Limit,
    attributes: &Attributes<'_>,
    key: Option<KeyHash>,
    unix_ms: u64,
) -> Option<&'t Row> {
    let mut best: Option<&Row> = None;
    let rank = |it: &Row| (!it.source.attributes.is_empty(), it.source.set_at_ms, it.id);
    for table in tables.iter().filter(|it| it.limit.name() == limit.name()) {
        table.find(attributes, key, unix_ms, |row| {
            if best.is_none_or(|known| rank(row) > rank(known)) {
                best = Some(row);
            }
        });
    }
    best
}

/// A lifted limit is reported as not enforced, so that it appears in no rate limit header.
fn lift(limit: &Limit, by: OverrideId, key: KeyHash, rule: Rule) -> Uncounted {
    let rule = Rule {
        enforcement: Enforcement::Shadow,
        ..rule
    };
    Uncounted {
        applied: Applied {
            limit: Arc::new(limit.copy_with_verdict(limit.policy(), by, rule, admitted(&rule))),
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

/// The tables that a block belongs in: one for each set of attribute rules, and one for each template of a policy that
/// supplies the block's route attributes.
fn block_scopes<'p>(
    block: &'p Override,
    policies: &'p Policies,
) -> Result<Vec<BlockScope<'p>>, SpecError> {
    let without_template = |policy| BlockScope {
        policy_name: block.policy.as_deref(),
        policy,
        template: None,
    };
    let scopes = block.scope(policies)?.into_iter().map(without_template);
    let mut scopes: Vec<_> = scopes.collect();
    let names = block.attributes.iter().map(|it| it.name.as_str());
    let route_attributes: Vec<_> = names.filter(|it| route::is_route_attribute(it)).collect();
    if route_attributes.is_empty() {
        return Ok(scopes);
    }
    let supplies_all = |template: &&str| {
        route_attributes
            .iter()
            .all(|it| route::supplies(template, it))
    };
    for (name, policy) in policies.iter().filter(|(name, _)| block.covers(name)) {
        let templates: BTreeSet<_> = policy.route_templates().filter(supplies_all).collect();
        scopes.extend(templates.into_iter().map(|template| BlockScope {
            policy_name: Some(name),
            policy,
            template: Some(template),
        }));
    }
    Ok(scopes)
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

/// How a policy compares each of a block's attributes: as text, as a mask or as a network.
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

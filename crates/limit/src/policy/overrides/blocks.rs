//! Finds the *block* that refuses a check. A block is an operator's order to refuse all checks with certain attributes.
//!
//! Blocks with the same policy and attribute names share a hash [`Table`]. Those on `ip` are in one
//! table and those on `user` and `method` in another, so a check does two lookups however many there are.
//! If several blocks match, the one that lasts longest applies.
//!
//! A block belongs to no limit, but responses and metrics report refusals by limit. So each table
//! has a *placeholder*: a limit of 0 called `blocked`, whose key is the table's attribute names.
//!
//! One block can be in several tables:
//!
//! - A block of all policies is in one table for each way of comparing values, because one policy may
//!   ignore the case of `user` while another does not.
//! - A check rarely states `route.id` itself. A route template such as `/users/{id}` derives it from the
//!   path. A block on such an attribute is also in one table for each template that supplies it.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    FixedVerdict, Override, admitted, attribute_error, error,
    table::{Column, Row, Table},
};
use crate::{
    key::HashKey,
    policy::{
        AppliedLimit, Limit, Policies, Policy, compile, parse_network,
        route::{self, ROUTE},
        spec::{AlgorithmSpec, LimitNumber, LimitOptions, LimitSpec, SpecError},
    },
    request::Attributes,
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

/// All blocks of a node.
#[derive(Debug)]
pub(super) struct Blocks {
    hash_key: HashKey,
    /// The limit under which metrics report blocked checks. Every placeholder shares its counts.
    pub(super) metrics_limit: Arc<Limit>,
    tables: Vec<BlockTable>,
    /// The attributes that the tables use.
    pub(super) attributes: Arc<[String]>,
}

#[derive(Debug)]
struct BlockTable {
    /// `None` for all policies that compare values as the table's placeholder does.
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

impl Blocks {
    pub(super) fn new(hash_key: HashKey) -> Result<Self, SpecError> {
        let metrics_limit = Limit::internal(METRICS_POLICY, placeholder(Vec::new()), &hash_key)?;
        Ok(Self {
            hash_key,
            metrics_limit: Arc::new(metrics_limit),
            tables: Vec::new(),
            attributes: Arc::default(),
        })
    }

    /// No blocks, but the same metrics.
    pub(super) fn emptied(&self) -> Self {
        Self {
            hash_key: self.hash_key,
            metrics_limit: Arc::clone(&self.metrics_limit),
            tables: Vec::new(),
            attributes: Arc::default(),
        }
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter().map(|it| &it.table)
    }

    /// Refuses a block that would need a table beyond [`MAX_BLOCK_TABLES`]. `new_tables` has the policy
    /// and attribute names of each table that earlier blocks of the same request will add.
    pub(super) fn reserve_table(
        &self,
        new: &Override,
        new_tables: &mut Vec<(Option<String>, Vec<String>)>,
    ) -> Result<(), SpecError> {
        let counted = || self.tables.iter().filter(|it| it.template.is_none());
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

    /// Applies `change` to each table that a block belongs in. Creates missing tables, and drops empty ones.
    pub(super) fn edit(
        &mut self,
        block: &Override,
        policies: &Policies,
        change: impl Fn(&mut Table),
    ) -> Result<(), SpecError> {
        for scope in block_scopes(block, policies)? {
            let columns = block_columns(block, scope.policy);
            let is_it = |it: &BlockTable| {
                it.policy.as_deref() == scope.policy_name
                    && it.template.as_deref() == scope.template
                    && it.has_names_of(block)
                    && it.table.columns == columns
                    && *it.table.limit.attribute_rules() == scope.policy.rules
            };
            let before = self.tables.len();
            if !self.tables.iter().any(is_it) {
                self.tables.push(self.new_table(block, &scope)?);
            }
            for found in self.tables.iter_mut().filter(|it| is_it(it)) {
                change(&mut found.table);
            }
            self.tables.retain(|it| !it.table.is_empty());
            if self.tables.len() != before {
                let names: BTreeSet<_> = self.tables().flat_map(|it| it.limit.key()).collect();
                self.attributes = names.into_iter().cloned().collect();
            }
        }
        Ok(())
    }

    fn new_table(&self, block: &Override, scope: &BlockScope<'_>) -> Result<BlockTable, SpecError> {
        let mut spec = placeholder(block.attributes.iter().map(|it| it.name.clone()).collect());
        let template = scope.template.map(str::to_owned);
        // A limit that matches a template can read its parameters from a check's path.
        let condition = template.clone().map(|it| (ROUTE.to_owned(), vec![it]));
        spec.matches.extend(condition);
        let options = LimitOptions {
            rules: Arc::clone(&scope.policy.rules),
            ..LimitOptions::default()
        };
        let mut limit = Limit::with_options("", spec, options, &self.hash_key)?;
        limit.inherit(&self.metrics_limit);
        let columns = block_columns(block, scope.policy);
        Ok(BlockTable {
            policy: scope.policy_name.map(str::to_owned),
            template,
            table: Table::new(Arc::new(limit), columns, self.hash_key),
        })
    }

    /// The refusal of a check of the policy called `name`, if a block matches it.
    #[inline]
    pub(super) fn find(
        &self,
        (name, policy): (&str, &Policy),
        attributes: &Attributes<'_>,
        unix_ms: u64,
    ) -> Option<FixedVerdict> {
        let mut longest: Option<(&Row, &Limit)> = None;
        let rank = |it: &Row| (it.expires_at_ms, it.id);
        for BlockTable {
            policy: of, table, ..
        } in &self.tables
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
        let rule = *limit.representative_rule()?;
        // A permanent block has no time left to report.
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
        let applied = AppliedLimit {
            key: limit.key_of(attributes).ok()??,
            limit: Arc::new(limit.copy_with_verdict(name, block.id, rule, verdict)),
            rule,
            cost: Cost::ONE,
        };
        Some(FixedVerdict { applied, verdict })
    }
}

impl BlockTable {
    fn has_names_of(&self, block: &Override) -> bool {
        let names = block.attributes.iter().map(|it| &it.name);
        self.table.limit.key().iter().eq(names)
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

pub(super) fn validate_block(block: &Override, policy: &Policy) -> Result<(), SpecError> {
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
        Column::Text if policy.attribute_rules().is_address(&it.name) => Column::Network,
        column @ (Column::Text | Column::Mask(_) | Column::Network) => column,
    });
    columns.collect()
}

/// A placeholder limit of 0, by which a block is reported like any other refusal.
fn placeholder(key: Vec<String>) -> LimitSpec {
    let window = Nanos::from_millis(1_000);
    let algorithm = AlgorithmSpec::FixedWindow { window };
    LimitSpec {
        key,
        ..LimitSpec::new(BLOCKED, LimitNumber::One(0), algorithm)
    }
}

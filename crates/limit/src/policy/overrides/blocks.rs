//! Finds the block that refuses a check.
//!
//! Blocks with the same attribute names share a hash table. Say there are 1,000 blocks on `ip`, and 50 on `user` and
//! `method`. They fill two tables, so a check searches only those two. If several blocks match, the one that lasts
//! longest applies.
//!
//! A table reads a check's values in one way only, but policies differ: one may ignore the case of `user`, while
//! another does not. A block that covers both is therefore stored in two tables, each with its own [`Scope`].
//!
//! A block belongs to no configured limit. But it takes a [`Limit`] to read and hash a check's attributes, and a
//! response must name the limit that refused. So each table has a *placeholder* limit for both jobs. The placeholder is
//! called `blocked`, allows 0, and counts by the table's attributes.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use super::{
    Override,
    table::{Column, OverrideTable, Row},
};
use crate::{
    CounterRequest,
    ids::NodeId,
    key::HashKey,
    policy::limit_check::{Decider, LimitCheck, Overridden},
    policy::{
        Limit, Policies, Policy,
        route::{self, ROUTE},
        spec::{AlgorithmSpec, Amount, ConditionSpec, LimitSpec, SpecError},
        validation::validate_key,
    },
    request::{AttributeRules, Attributes},
    units::{Cost, Nanos},
    verdict::{Outcome, Reason, Verdict},
};

const PLACEHOLDER_NAME: &str = "blocked";
/// The policy under which metrics report blocked checks. No configured policy can have this name.
const METRICS_POLICY: &str = "(overrides)";
/// Limits the lookups of a check; see [`Combination`]. It refuses only new blocks, never saved ones or a peer's.
const MAX_COMBINATIONS: usize = 256;

#[derive(Debug)]
pub(super) struct Blocks {
    hash_key: HashKey,
    /// One more placeholder, without a table. All the others add their refusals to its metrics.
    pub(super) metrics_limit: Arc<Limit>,
    /// The tables whose scope names no policy.
    shared_tables: Vec<BlockTable>,
    /// The other tables, by the name of their policy.
    policy_tables: BTreeMap<String, Vec<BlockTable>>,
    /// The attributes that the tables use.
    pub(super) attributes: Arc<[String]>,
}

#[derive(Debug)]
struct BlockTable {
    scope: Scope,
    /// Its `limit` is the placeholder.
    table: OverrideTable,
}

/// Which checks a table is for, and how it reads their attributes.
#[derive(Debug, PartialEq, Eq)]
struct Scope {
    /// The policy's name, or `None` for all policies that have these `attribute_rules`.
    policy: Option<String>,
    /// The policy's settings for comparing values, such as `ignore_case`.
    attribute_rules: Arc<AttributeRules>,
    /// A route template such as `/users/{id}`, by which the table derives `route.id` from a check's path.
    template: Option<String>,
    /// For each of the block's attributes, the alternatives in a limit's key that carry the same values. May be empty.
    alternatives: Vec<Vec<String>>,
}

impl Blocks {
    pub(super) fn new(hash_key: HashKey) -> Result<Self, SpecError> {
        let metrics_limit = Limit::internal(METRICS_POLICY, placeholder_spec(), &hash_key)?;
        Ok(Self::empty(hash_key, Arc::new(metrics_limit)))
    }

    pub(super) fn empty_with_same_metrics(&self) -> Self {
        Self::empty(self.hash_key, Arc::clone(&self.metrics_limit))
    }

    fn empty(hash_key: HashKey, metrics_limit: Arc<Limit>) -> Self {
        Self {
            hash_key,
            metrics_limit,
            shared_tables: Vec::new(),
            policy_tables: BTreeMap::new(),
            attributes: Arc::default(),
        }
    }

    fn tables(&self) -> impl Iterator<Item = &BlockTable> {
        let of_policies = self.policy_tables.values().flatten();
        self.shared_tables.iter().chain(of_policies)
    }

    /// The longest block that matches a check, and its placeholder limit.
    #[inline]
    pub(super) fn find(
        &self,
        policy_name: &str,
        policy: &Policy,
        attributes: &Attributes<'_>,
        unix_ms: u64,
    ) -> Option<(&Row, &Arc<Limit>)> {
        // A permanent block has the largest expiry. The id breaks a tie, so that all nodes choose the same block.
        let rank = |row: &Row| (row.expires_at_ms, row.id);
        let mut longest: Option<(&Row, &Arc<Limit>)> = None;
        let shared = self.shared_tables.iter();
        // An inline limit has no policy, so each way of reading the attributes counts.
        let shared = shared.filter(|it| {
            policy_name.is_empty() || it.scope.attribute_rules == policy.attribute_rules
        });
        let own = self.policy_tables.get(policy_name).into_iter().flatten();
        for BlockTable { table, .. } in shared.chain(own) {
            let known_key = None;
            let mut keep_longest = |row| {
                if longest.is_none_or(|(longest, _)| rank(row) > rank(longest)) {
                    longest = Some((row, &table.limit));
                }
            };
            table.for_each_match(attributes, known_key, unix_ms, &mut keep_longest);
            table.for_each_match_of_other_readings(attributes, unix_ms, keep_longest);
        }
        longest
    }

    /// Applies `change` to each table that a block belongs in. Creates missing tables, and drops empty ones.
    pub(super) fn edit_tables_of(
        &mut self,
        block: &Override,
        policies: &Policies,
        change: impl Fn(&mut OverrideTable),
    ) -> Result<(), SpecError> {
        let mut has_other_tables = false;
        for scope in Scope::all_of(block, policies)? {
            let existing = self
                .tables_of(&scope)
                .iter()
                .position(|it| it.is_for(block, &scope));
            let created = existing.is_none().then(|| self.new_table(block, &scope));
            let tables = self.tables_of(&scope);
            let count_before = tables.len();
            if let Some(table) = created.transpose()? {
                tables.push(BlockTable { scope, table });
            }
            if let Some(edited) = tables.get_mut(existing.unwrap_or(count_before)) {
                change(&mut edited.table);
            }
            tables.retain(|it| !it.table.is_empty());
            has_other_tables |= tables.len() != count_before;
        }
        if has_other_tables {
            let keys = self.tables().flat_map(|it| it.table.limit.key());
            self.attributes = BTreeSet::from_iter(keys).into_iter().cloned().collect();
        }
        Ok(())
    }

    /// The list that holds the tables of a scope.
    fn tables_of(&mut self, scope: &Scope) -> &mut Vec<BlockTable> {
        match &scope.policy {
            Some(policy) => self.policy_tables.entry(policy.clone()).or_default(),
            None => &mut self.shared_tables,
        }
    }

    fn new_table(&self, block: &Override, scope: &Scope) -> Result<OverrideTable, SpecError> {
        let mut spec = placeholder_spec();
        spec.key = block.attribute_names().cloned().collect();
        if let Some(template) = &scope.template {
            // A limit that matches a template can read its parameters from a check's path.
            spec.matches = vec![vec![ConditionSpec::new(ROUTE, [template])]];
        }
        spec.attribute_rules = Arc::clone(&scope.attribute_rules);
        spec.key_alternatives.clone_from(&scope.alternatives);
        // The policy's name stays empty here. Each refusal fills in that of its check.
        let mut placeholder = Limit::new("", spec, &self.hash_key)?;
        placeholder.share_tally_of(&self.metrics_limit);
        let (placeholder, columns) = (Arc::new(placeholder), scope.columns_of(block));
        Ok(OverrideTable::new(placeholder, columns, self.hash_key))
    }
}

impl BlockTable {
    /// Equal names and scope are not enough, because one attribute can be compared in several ways. For example, a
    /// credential is compared by either a short or a full hash. The `columns` say which way a table uses.
    fn is_for(&self, block: &Override, scope: &Scope) -> bool {
        self.table.limit.key().iter().eq(block.attribute_names())
            && self.scope == *scope
            && self.table.columns == scope.columns_of(block)
    }
}

fn placeholder_spec() -> LimitSpec {
    let window = Nanos::from_millis(1_000);
    LimitSpec::new(
        PLACEHOLDER_NAME,
        Amount::Fixed(0),
        AlgorithmSpec::FixedWindow { window },
    )
}

impl Scope {
    /// The scopes of all the tables that a block is stored in.
    fn all_of(block: &Override, policies: &Policies) -> Result<Vec<Self>, SpecError> {
        let mut scopes = Vec::new();
        // One table for each distinct value of `attribute_rules` among the policies that the block covers.
        for policy in block.distinct_policies(policies)? {
            scopes.push(Self {
                policy: block.policy.clone(),
                attribute_rules: Arc::clone(&policy.attribute_rules),
                template: None,
                alternatives: Vec::new(),
            });
        }
        // A client must not escape a block by moving its key from the header to the query or the path.
        for (name, policy) in policies
            .with_key_alternatives()
            .filter(|(name, _)| block.covers(name))
        {
            for alternatives in policy
                .limits()
                .iter()
                .filter_map(|limit| alternatives_for(block, limit))
            {
                let names = alternatives.concat();
                let templates = policy
                    .route_templates()
                    .filter(|template| names.iter().any(|name| route::supplies(template, name)));
                for template in std::iter::once(None).chain(templates.map(Some)) {
                    let scope = Self {
                        policy: Some(name.to_owned()),
                        attribute_rules: Arc::clone(&policy.attribute_rules),
                        template: template.map(str::to_owned),
                        alternatives: alternatives.clone(),
                    };
                    if !scopes.contains(&scope) {
                        scopes.push(scope);
                    }
                }
            }
        }
        if !block
            .attribute_names()
            .any(|it| route::is_route_attribute(it))
        {
            return Ok(scopes);
        }
        // A block on `route.id` also needs a table for each template that yields an `id`. A template belongs to one
        // policy, so that table is for this policy alone.
        for (name, policy) in policies.iter().filter(|(name, _)| block.covers(name)) {
            for template in templates_for(block, policy) {
                scopes.push(Self {
                    policy: Some(name.to_owned()),
                    attribute_rules: Arc::clone(&policy.attribute_rules),
                    template: Some(template.to_owned()),
                    alternatives: Vec::new(),
                });
            }
        }
        Ok(scopes)
    }

    fn columns_of(&self, block: &Override) -> Vec<Column> {
        let attributes = block.attributes.iter();
        attributes
            .map(|it| Column::for_block(it, &self.attribute_rules))
            .collect()
    }
}

/// For each attribute of a block, those that share its counters under `limit`. `None` if that adds none, or if the block
/// names two alternatives of one list.
fn alternatives_for(block: &Override, limit: &Limit) -> Option<Vec<Vec<String>>> {
    limit.key_parts().find(|part| part.len() > 1)?;
    let key = limit.key_builder();
    let of_name = |name: &String| {
        let mut shared = Vec::from_iter(limit.key_parts().flatten().cloned());
        shared.retain(|other| key.counted_name(other) == key.counted_name(name));
        if shared.is_empty() || limit.attribute_rules().is_address(name) {
            return vec![name.clone()];
        }
        shared
    };
    let parts = Vec::from_iter(block.attribute_names().map(of_name));
    let names = parts.concat();
    (names.len() > parts.len() && validate_key(&names).is_ok()).then_some(parts)
}

/// The policy's templates that supply all of a block's route attributes.
fn templates_for<'p>(block: &Override, policy: &'p Policy) -> BTreeSet<&'p str> {
    let needed: Vec<_> = block
        .attribute_names()
        .filter(|name| route::is_route_attribute(name))
        .collect();
    let supplies_all = |template: &&str| needed.iter().all(|name| route::supplies(template, name));
    policy.route_templates().filter(supplies_all).collect()
}

/// Builds the refusal of a check that `block` matches. The `?`s never return early: a placeholder has a rule, and a
/// matching check has all the attributes of its key.
pub(super) fn refusal(
    block: &Row,
    placeholder: &Arc<Limit>,
    policy_name: &str,
    attributes: &Attributes<'_>,
    unix_ms: u64,
    entry: &NodeId,
) -> Option<LimitCheck> {
    let rule = *placeholder.representative_rule()?;
    let key = placeholder.key_of(attributes).ok().flatten()?;
    // Clients see a block as a ban. A permanent block has no time left to report.
    let expiry = block.entry.expires_at_ms;
    let time_left = expiry.map(|at| Nanos::from_millis(at.saturating_sub(unix_ms)));
    let verdict = Verdict {
        outcome: Outcome::Refuse(Reason::Banned),
        retry_after: time_left,
        more_after: time_left.unwrap_or_default(),
        reset_after: time_left.unwrap_or_default(),
        ..Verdict::UNCOUNTED
    };
    let cost = Cost::ONE;
    Some(LimitCheck {
        overridden: Some(Overridden::Block {
            id: block.id,
            policy: policy_name.into(),
        }),
        verdict,
        decider: Decider::Override,
        ..LimitCheck::new(placeholder, CounterRequest { key, rule, cost }, entry)
    })
}

/// What blocks must have in common to share their tables. Each combination costs a check one lookup, or one for each
/// route template or network prefix length. It may have more tables, but a check skips those of other policies.
#[derive(PartialEq, Eq, Hash)]
struct Combination {
    policy: Option<String>,
    /// Each attribute's name, and whether it holds text, a short mask or a full mask.
    attributes: Vec<(String, Column)>,
}

impl Combination {
    fn of(block: &Override) -> Self {
        let attributes = block.attributes.iter();
        let attributes = attributes.map(|it| (it.name.clone(), Column::for_key(it)));
        Self {
            policy: block.policy.clone(),
            attributes: attributes.collect(),
        }
    }
}

/// The combinations in use. It keeps a batch of new blocks within [`MAX_COMBINATIONS`], before any of them is inserted.
pub(super) struct BlockBudget(HashSet<Combination>);

impl BlockBudget {
    pub(super) fn new(existing: &Blocks) -> Self {
        // Every block is in a table without a template, and all blocks in such a table have the same combination.
        let tables = existing.tables().filter(|it| it.scope.template.is_none());
        let one_of_each = tables.filter_map(|it| it.table.overrides().next());
        Self(one_of_each.map(Combination::of).collect())
    }

    /// Refuses a block that would add one combination too many.
    pub(super) fn admit(&mut self, block: &Override) -> Result<(), SpecError> {
        let is_new = self.0.insert(Combination::of(block));
        if is_new && self.0.len() > MAX_COMBINATIONS {
            let problem = "too many combinations of policy and attribute names";
            let expected = format!("at most {MAX_COMBINATIONS} among all blocks");
            return Err(SpecError::new("attributes", problem, expected));
        }
        Ok(())
    }
}

//! Applies the operator's overrides to a check. The index is built for one version of the policies.
//!
//! Say the limit `per-user` allows 100 a minute, and the operator gives `user = alice` 500. A check by
//! alice first selects its limits from the policy. [`OverrideIndex::apply`] then finds the override, and
//! replaces `per-user` with a copy that allows 500. An override may also *lift* a limit: make it unlimited.
//!
//! The overrides of one limit share a hash [`Table`], so a check does one lookup for each overridden
//! limit. A key's own override wins over one for all keys, and otherwise the one that was set later.
//! *Blocks*, which refuse checks outright, are in [`Blocks`].
//!
//! An override that does not fit the policies, as after its limit was renamed, is *inactive* and in no table.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    FixedVerdict, Override, OverrideError, OverrideId, OverrideSpec, admitted, attribute_error,
    blocks::{Blocks, validate_block},
    error, mistakes,
    table::{Column, Row, Table},
};
use crate::{
    key::{HashKey, KeyHash},
    policy::{
        AppliedLimit, AppliedLimits, CallKind, CheckError, CounterSelection, Limit, Policies,
        Policy, compile, parse_network,
        spec::{SpecError, TierNumber},
    },
    request::Attributes,
    rule::{Enforcement, Rule},
    units::Cost,
};

/// The overrides of a node, arranged for lookup by a check's attributes.
#[derive(Debug)]
pub struct OverrideIndex {
    policies: Arc<Policies>,
    hash_key: HashKey,
    blocks: Blocks,
    /// The tables of overridden limits, by policy name.
    limits: BTreeMap<String, Vec<Table>>,
    inactive: usize,
    /// The overrides with a [stale mask](Self::stale_mask_count), each with the last policies that fitted its mask.
    stale_masks: BTreeMap<OverrideId, Arc<Policies>>,
}

impl OverrideIndex {
    /// An empty index.
    ///
    /// # Errors
    /// [`SpecError`] if the internal limit for blocks is invalid, which is a bug.
    pub fn new(policies: Arc<Policies>, hash_key: HashKey) -> Result<Self, SpecError> {
        Ok(Self::empty(policies, hash_key, Blocks::new(hash_key)?))
    }

    /// An empty index for new policies. It keeps this one's metrics.
    #[must_use]
    pub fn for_policies(&self, policies: Arc<Policies>) -> Self {
        Self::empty(policies, self.hash_key, self.blocks.emptied())
    }

    const fn empty(policies: Arc<Policies>, hash_key: HashKey, blocks: Blocks) -> Self {
        Self {
            policies,
            hash_key,
            blocks,
            limits: BTreeMap::new(),
            inactive: 0,
            stale_masks: BTreeMap::new(),
        }
    }

    /// The limit whose tally counts blocked checks.
    #[must_use]
    pub const fn blocked_limit(&self) -> &Arc<Limit> {
        &self.blocks.metrics_limit
    }

    /// The attributes that blocks use, which a proxy's request must be searched for.
    #[must_use]
    pub const fn block_attributes(&self) -> &Arc<[String]> {
        &self.blocks.attributes
    }

    /// The number of overrides that do not fit the policies. See [`validate`](Self::validate).
    #[must_use]
    pub const fn inactive_count(&self) -> usize {
        self.inactive
    }

    /// The overrides whose credential is compared differently since a reload, so that their mask may no longer match.
    #[must_use]
    pub fn stale_mask_count(&self) -> usize {
        self.stale_masks.len()
    }

    /// Why an override may not select the checks that the operator has in mind.
    #[must_use]
    pub fn warnings(&self, entry: &Override) -> Vec<String> {
        let mut warnings = mistakes::warnings(entry, &self.policies);
        if self.stale_masks.contains_key(&entry.id) {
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
            self.blocks.reserve_table(&new, &mut new_tables)?;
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
    pub fn validate(&self, entry: &Override) -> Result<(), SpecError> {
        if entry.is_block() {
            let scope = entry.scope(&self.policies)?;
            return scope.iter().try_for_each(|it| validate_block(entry, it));
        }
        let limit = entry.target(&self.policies)?;
        let Some(rule) = limit.representative_rule() else {
            let wrong = format!(
                "limit `{}` is an exemption and counts nothing",
                limit.name()
            );
            return Err(error("value", wrong, "another limit, or a block"));
        };
        if let TierNumber::Units(units) = entry.value {
            // This fails if the algorithm cannot take that number.
            compile::renumbered(rule, units)?;
        }
        let is_key = entry.attributes.len() == limit.key().len()
            && entry
                .attributes
                .iter()
                .all(|it| limit.key().contains(&it.name));
        if !entry.attributes.is_empty() && !is_key {
            let right = format!("the limit's key attributes: {}", limit.key().join(", "));
            return Err(error("attributes", "the limit's key has changed", right));
        }
        for attribute in &entry.attributes {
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
    pub fn insert(&mut self, entry: &Arc<Override>) {
        if self.edit(entry, |table| table.insert(entry)).is_err() {
            self.inactive = self.inactive.saturating_add(1);
        }
    }

    /// Adds an override of the index that this one replaces after a reload.
    pub fn carry_over(&mut self, entry: &Arc<Override>, replaced: &Self) {
        self.insert(entry);
        let earlier = replaced.stale_masks.get(&entry.id);
        let earlier = earlier.unwrap_or(&replaced.policies);
        if mistakes::has_stale_mask(entry, earlier, &self.policies) {
            self.stale_masks.insert(entry.id, Arc::clone(earlier));
        }
    }

    /// Removes an override that was added.
    pub fn remove(&mut self, entry: &Override) {
        self.stale_masks.remove(&entry.id);
        if self.edit(entry, |table| table.remove(entry)).is_err() {
            self.inactive = self.inactive.saturating_sub(1);
        }
    }

    /// Changes the tables of an override. Creates those that are missing, and drops those that become empty.
    fn edit(&mut self, entry: &Override, change: impl Fn(&mut Table)) -> Result<(), SpecError> {
        self.validate(entry)?;
        let policies = Arc::clone(&self.policies);
        if entry.is_block() {
            return self.blocks.edit(entry, &policies, change);
        }
        let limit = entry.target(&policies)?;
        let column = |name: &String| entry.attributes.iter().find(|it| it.name == *name);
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

    /// The block that refuses a check of the policy called `name`, if any.
    #[must_use]
    pub fn find_block(
        &self,
        (name, policy): (&str, &Policy),
        attributes: &Attributes<'_>,
        unix_ms: u64,
    ) -> Option<FixedVerdict> {
        self.blocks.find((name, policy), attributes, unix_ms)
    }

    /// The override that sets a limit's number for these attributes, if any.
    #[must_use]
    pub fn find_override(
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
        let tables = self.blocks.tables().chain(self.limits.values().flatten());
        let mut masks = tables.flat_map(Table::masks);
        masks.find(|it| it.len() > mask.len() && it.starts_with(mask))
    }

    /// Changes the limits that [`Policy::select`] returned for a check. An override with a number
    /// replaces its limit, or adds it if the check's tier was unlimited. A lifted limit is removed and returned.
    ///
    /// # Errors
    /// Those of [`Limit::apply`], for a limit whose tier is unlimited but which an override gives a number.
    pub fn apply(
        &self,
        (name, policy): (&str, &Policy),
        attributes: &Attributes<'_>,
        (cost, call): (Cost, CallKind),
        unix_ms: u64,
        applied: &mut AppliedLimits,
    ) -> Result<Vec<FixedVerdict>, CheckError> {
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
    call: CallKind,
) -> bool {
    limit.rule_of(attributes).is_none()
        && limit.matches(attributes)
        // Concurrency limits apply only when the caller acquires permits.
        && (call == CallKind::Acquire || !limit.is_concurrency())
        && policy.exemption(attributes).is_none()
}

/// Applies an override's number to a check whose tier is unlimited.
fn impose(
    limit: &Limit,
    by: &Override,
    attributes: &Attributes<'_>,
    cost: Cost,
) -> Result<Option<AppliedLimit>, CheckError> {
    let rule = limit.rule_of_any_tier(attributes);
    let Some(copy) = rule.and_then(|rule| limit.with_override(by, &rule, attributes)) else {
        return Ok(None);
    };
    let application = copy.apply(attributes, cost)?;
    Ok(
        application.map(|CounterSelection { key, rule, cost }| AppliedLimit {
            limit: Arc::new(copy),
            key,
            rule,
            cost,
        }),
    )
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
fn lift(limit: &Limit, by: OverrideId, key: KeyHash, rule: Rule) -> FixedVerdict {
    let rule = Rule {
        enforcement: Enforcement::Shadow,
        ..rule
    };
    FixedVerdict {
        applied: AppliedLimit {
            limit: Arc::new(limit.copy_with_verdict(limit.policy(), by, rule, admitted(&rule))),
            key,
            rule,
            cost: Cost::ONE,
        },
        verdict: admitted(&rule),
    }
}

//! Tests whether an operator's override can apply under a node's policies.
//!
//! An override either changes a limit's number, or is a *block*, which refuses checks outright. A new override is
//! refused if it cannot apply. A stored override becomes inactive instead, as when a reload renames its limit.

use super::{Override, OverrideAttribute, hash_table::Column};
use crate::policy::{
    Limit, Policies, Policy,
    defaults_and_bounds::MAX_KEY_ATTRIBUTES,
    limit::rule_with_limit,
    parse_network,
    spec::{SpecError, TierNumber},
};

pub(super) fn validate(entry: &Override, policies: &Policies) -> Result<(), SpecError> {
    if entry.is_block() {
        for policy in entry.distinct_policies(policies)? {
            validate_block(entry, policy)?;
        }
        return Ok(());
    }
    let limit = entry.find_limit(policies)?;
    validate_number(entry.value, limit)?;
    validate_key(entry, limit)?;
    for attribute in &entry.attributes {
        validate_key_network(attribute, limit)?;
    }
    Ok(())
}

/// The limit's algorithm must be able to take the number.
fn validate_number(number: TierNumber, limit: &Limit) -> Result<(), SpecError> {
    let Some(rule) = limit.representative_rule() else {
        let problem = format!(
            "limit `{}` is an exemption and counts nothing",
            limit.name()
        );
        return Err(SpecError::new(
            "value",
            problem,
            "another limit, or a block",
        ));
    };
    if let TierNumber::Units(units) = number {
        rule_with_limit(rule, units)?;
    }
    Ok(())
}

/// An override has either no attributes, or exactly those that its limit counts by. Compiling a new override ensures
/// that, so this fails only if the limit has been edited since.
fn validate_key(entry: &Override, limit: &Limit) -> Result<(), SpecError> {
    let is_whole_key = entry.attributes.len() == limit.key().len()
        && entry
            .attribute_names()
            .all(|name| limit.key().contains(name));
    if entry.attributes.is_empty() || is_whole_key {
        return Ok(());
    }
    let expected = format!("the limit's key attributes: {}", limit.key().join(", "));
    Err(SpecError::new(
        "attributes",
        "the limit's key has changed",
        expected,
    ))
}

/// An override of a limit is for one counter. So it may hold a network only if the limit counts by that very network,
/// such as an IPv6 /64. The limit must then turn the network's first address back into that network.
fn validate_key_network(attribute: &OverrideAttribute, limit: &Limit) -> Result<(), SpecError> {
    let OverrideAttribute { name, value, .. } = attribute;
    if limit.attribute_rules().is_address(name)
        && let Some(network) = parse_network(value)
        && limit.counted_value(name, &network.addr().to_string()) != *value
    {
        let problem = "the limit does not count by this network";
        let expected = "one address; only a block takes networks";
        return Err(SpecError::in_attribute(name, problem, expected));
    }
    Ok(())
}

/// A block has a bounded number of attributes, of which at most one is an address or a network.
fn validate_block(block: &Override, policy: &Policy) -> Result<(), SpecError> {
    if !(1..=MAX_KEY_ATTRIBUTES).contains(&block.attributes.len()) {
        let expected = "from 1 to 16 attributes of the checks to refuse";
        return Err(SpecError::new(
            "attributes",
            "missing, or too many",
            expected,
        ));
    }
    let rules = policy.attribute_rules();
    let mut networks = block
        .attributes
        .iter()
        .filter(|it| Column::for_block(it, rules) == Column::Network);
    if let Some(first) = networks.next()
        && parse_network(&first.value).is_none()
    {
        let expected = "an address, or a network such as 203.0.113.0/24";
        return Err(SpecError::in_attribute(
            &first.name,
            "invalid address",
            expected,
        ));
    }
    if let Some(second) = networks.next() {
        return Err(SpecError::in_attribute(
            &second.name,
            "a second address",
            "only one",
        ));
    }
    Ok(())
}

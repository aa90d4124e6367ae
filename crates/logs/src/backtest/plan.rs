//! Selects the policies to evaluate and the log fields that they need.

use std::{collections::HashMap, sync::Arc};

use thiserror::Error;
use tollgate_limit::{Limit, Policies, Policy};

use crate::access_log::AUTHORIZATION;

/// The most fields that all policies together may need.
const MAX_WANTED: usize = 1024;

/// The policies to check.
#[derive(Debug)]
pub(super) struct Plans {
    /// The fields that they need, each once.
    pub(super) wanted: Vec<WantedField>,
    /// One plan per policy, sorted by name.
    pub(super) plans: Vec<Plan>,
}

/// A raw field of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WantedField {
    pub(super) name: String,
    /// For `ip`, the header that the policy takes it from.
    pub(super) client_ip_header: Option<String>,
    /// Whether the field is `Authorization`, and a placeholder may stand for it, as in `tollgate follow`.
    pub(super) takes_placeholder: bool,
}

/// One policy to check.
#[derive(Debug)]
pub(super) struct Plan {
    policy: String,
    limits: Vec<Arc<Limit>>,
    /// The fields that it needs, each with its index in [`Plans::wanted`].
    fields: Vec<(String, usize)>,
    /// Whether a policy of the file masks the path or a part of it.
    pub(super) hides_paths: bool,
}

/// The selected policies cannot be evaluated.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PlanError {
    /// There is no such policy.
    #[error("unknown policy {name:?}; the file defines: {}", .known.join(", "))]
    UnknownPolicy {
        /// The requested name.
        name: String,
        /// The first names that the file defines.
        known: Vec<String>,
    },
    /// There is no limit.
    #[error("there is no [[limit]] to evaluate")]
    NoLimit,
    /// Too many attributes.
    #[error("the limits use more than {MAX_WANTED} attributes; choose one policy with --policy")]
    TooManyAttributes,
}

/// The most policies that an error lists.
const MAX_NAMED: usize = 20;

impl Plans {
    /// Plans the policy named `only`, or else every policy.
    pub(super) fn new(policies: &Policies, only: Option<&str>) -> Result<Self, PlanError> {
        let mut chosen: Vec<_> = policies.iter().collect();
        chosen.sort_unstable_by_key(|(name, _)| *name);
        if let Some(only) = only {
            let known = chosen.iter().take(MAX_NAMED);
            let known = known.map(|(name, _)| (*name).to_owned()).collect();
            chosen.retain(|(name, _)| *name == only);
            if chosen.is_empty() {
                let name = only.to_owned();
                return Err(PlanError::UnknownPolicy { name, known });
            }
        }
        if chosen.is_empty() {
            return Err(PlanError::NoLimit);
        }
        let mut limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        let hides_paths = limits.any(|limit| {
            let is_masked_part = |name: &str| name.starts_with("route.") && limit.masks(name);
            limit.masks("path") || limit.attributes().any(is_masked_part)
        });
        let mut indices = HashMap::new();
        let mut plans = Vec::new();
        for (name, policy) in chosen {
            let fields = policy.request_fields().into_iter().map(|name| {
                let client_ip_header = policy
                    .attribute_rules()
                    .client_ip_header
                    .clone()
                    .filter(|_| name == "ip");
                let field = WantedField {
                    name: name.clone(),
                    client_ip_header,
                    takes_placeholder: name == AUTHORIZATION && takes_placeholder(policy),
                };
                let next = indices.len();
                (name, *indices.entry(field).or_insert(next))
            });
            plans.push(Plan {
                policy: name.to_owned(),
                limits: policy.limits().to_vec(),
                fields: fields.collect(),
                hides_paths,
            });
        }
        if indices.len() > MAX_WANTED {
            return Err(PlanError::TooManyAttributes);
        }
        let mut wanted: Vec<_> = indices.into_iter().collect();
        wanted.sort_unstable_by_key(|(_, index)| *index);
        let wanted = wanted.into_iter().map(|(name, _)| name).collect();
        Ok(Self { wanted, plans })
    }

    /// The names of the wanted fields, in order.
    pub(super) fn field_names(&self) -> Vec<String> {
        self.wanted.iter().map(|field| field.name.clone()).collect()
    }
}

/// In a key, a placeholder would merge all clients.
fn takes_placeholder(policy: &Policy) -> bool {
    let mut keys = policy
        .limits()
        .iter()
        .flat_map(|limit| limit.key_parts())
        .flatten();
    policy.limits().iter().any(|limit| limit.counts_responses())
        && !keys.any(|name| name.eq_ignore_ascii_case(AUTHORIZATION) || name == "auth.bearer")
}

impl Plan {
    pub(super) fn policy(&self) -> &str {
        &self.policy
    }

    /// Its limits, in the order of the file.
    pub(super) fn limits(&self) -> &[Arc<Limit>] {
        &self.limits
    }

    /// The name and value of a field, if this policy needs it.
    pub(super) fn field<'a>(&self, name: &str, values: &[&'a str]) -> Option<(&str, &'a str)> {
        let (name, index) = self.fields.iter().find(|(field, _)| field == name)?;
        Some((name, values.get(*index)?))
    }
}

//! Finds overrides and blocks that would not select the checks that the operator has in mind.
//!
//! A value that is surely a mistake, such as half of a masked credential, is refused. A value that some caller of the
//! check API could really send is accepted with a warning. No message quotes a value, which may be a credential.

use super::{Override, OverrideAttribute, OverrideSpec, one_of};
use crate::{
    policy::{
        DEFAULT_POLICY, Policies, Policy,
        attribute_comparison::{AttributeReader, normalize_as_http},
        parse_network,
        route::{self, ROUTE},
        spec::SpecError,
    },
    request::{AttributeRules, is_derived_from_requests, is_mask, same_name},
};

/// Reports such as `top` cut a value after this many characters, and append `…`.
const REPORTED_CHARS: usize = 64;
const NO_WILDCARDS: &str = "* is not a wildcard here, and matches only a *";

/// Refuses a value that is surely a mistake.
pub(super) fn check_value(
    name: &str,
    value: &str,
    rules: &AttributeRules,
) -> Result<(), SpecError> {
    let is_cut = value.ends_with('…') && value.chars().count() == REPORTED_CHARS + 1;
    let (problem, expected) = match name {
        _ if rules.is_masked(name) && is_mask(value) => return Ok(()),
        _ if rules.is_masked(name) && value.starts_with("***") => (
            "is an incomplete mask",
            "the credential, or its whole mask with 8 or 16 digits, such as ***cdef#fbaafe90",
        ),
        _ if is_cut => (
            "was cut short by a report",
            "the whole value, which the status page's buttons use and /v1/cluster/traffic lists",
        ),
        "path" if value.contains('*') => (
            "has a *, but overrides and blocks have no wildcards",
            "one exact path with %2A for a literal *, or `route` with a template of the policy",
        ),
        "path" if value.contains('?') && rules.normalize_checks => (
            "has a query, which is not part of a path",
            "the path alone, and `query.NAME` for a parameter",
        ),
        "host" | "method" if value.contains('*') => (
            "has a *, but overrides and blocks have no wildcards",
            "one exact value",
        ),
        _ => return Ok(()),
    };
    Err(SpecError::in_attribute(name, problem, expected))
}

/// Why an accepted override may not select the intended checks.
pub(super) fn warnings(entry: &Override, policies: &Policies) -> Vec<String> {
    let covered = policies.iter().filter(|(name, _)| entry.covers(name));
    let covered: Vec<_> = covered.map(|(_, policy)| policy).collect();
    let warning = |attribute: &OverrideAttribute| {
        let text = doubtful_name(&attribute.name, &covered)
            .or_else(|| doubtful_value(attribute, &covered).map(str::to_owned))?;
        Some(format!("`{}`: {text}", attribute.name))
    };
    entry.attributes.iter().filter_map(warning).collect()
}

fn doubtful_name(name: &str, policies: &[&Policy]) -> Option<String> {
    let used = || policies.iter().flat_map(|it| it.attributes());
    let mut templates = policies.iter().flat_map(|it| it.route_templates());
    let is_known = is_derived_from_requests(name)
        || used().any(|it| same_name(it, name))
        || templates.any(|template| route::supplies(template, name));
    (!is_known).then(|| {
        format!(
            "no limit uses this attribute and no proxy supplies it, so only a caller that passes it is blocked; \
             did you mean {}?",
            one_of(used().map(String::as_str))
        )
    })
}

fn doubtful_value(attribute: &OverrideAttribute, policies: &[&Policy]) -> Option<&'static str> {
    let (name, value) = (attribute.name.as_str(), attribute.value.as_str());
    let is_address = policies
        .iter()
        .any(|it| it.attribute_rules().is_address(name));
    let is_network = parse_network(value).is_some();
    let mut templates = policies.iter().flat_map(|it| it.route_templates());
    Some(match name {
        _ if attribute.is_masked => return None,
        ROUTE if templates.any(|it| it == value) => return None,
        ROUTE => {
            "this is no route template of the policy, so it matches only a caller that passes `route` itself"
        }
        "path" if value.contains('?') => {
            "the path of a proxied request has no query; use the path alone, and `query.NAME` for a parameter"
        }
        "path" if !value.starts_with('/') => "the path of a proxied request starts with /",
        "host" if value.contains('/') => "the host of a proxied request has no scheme or path",
        "host" if value.contains(':') && !value.ends_with(']') => {
            "the host of a proxied request has no port, so this applies to every port"
        }
        _ if is_mask(value) => "this attribute is not masked, so the mask is compared as text",
        _ if value.contains('*') => NO_WILDCARDS,
        _ if value.ends_with([',', '…']) => {
            "the value ends like one that was copied from a report"
        }
        _ if is_address && !is_network => "this is not an IP address",
        _ if !is_address && is_network && value.contains('/') => {
            "this attribute is compared as text; only `ip` takes a network"
        }
        _ => return None,
    })
}

impl OverrideSpec {
    /// Why its credentials may not select the intended checks. These warnings need the credentials themselves, so
    /// [`OverrideIndex::warnings`](super::OverrideIndex::warnings), which sees only masks, cannot give them.
    #[must_use]
    pub fn credential_warnings(&self, policies: &Policies) -> Vec<String> {
        let default = self.limit.as_ref().map(|_| DEFAULT_POLICY);
        let wanted = self.policy.as_deref().or(default);
        let warning = |(name, value): &(String, String)| {
            let covered = policies.iter();
            let mut covered = covered.filter(|(it, _)| wanted.is_none_or(|wanted| wanted == *it));
            let text = covered
                .find_map(|(_, it)| doubtful_credential(name, value, it.attribute_rules()))?;
            Some(format!("`{name}`: {text}"))
        };
        let attributes = self.attributes.iter().flatten();
        attributes.filter_map(warning).collect()
    }
}

fn doubtful_credential(name: &str, value: &str, rules: &AttributeRules) -> Option<&'static str> {
    if !rules.is_masked(name) || is_mask(value) {
        return None;
    }
    let reader = AttributeReader::new(name, rules);
    if value.contains('*') {
        Some(NO_WILDCARDS)
    } else if is_mask(&format!("***{value}")) {
        Some("this looks like a mask without its leading ***, but was taken as the credential")
    } else if reader.canonicalize(value)
        != reader.canonicalize(&normalize_as_http(name, value, rules))
    {
        Some(
            "the credential was normalised as in a proxied request, for example `bearer x` to `Bearer x`; \
             if a caller passes your spelling to /v1/check, give the mask that `tollgate top` shows",
        )
    } else {
        None
    }
}

/// Whether a policy compares one of an override's credentials differently `now` than `earlier`.
///
/// For example, a block stores the mask of `K2`. After `ignore_case` is added, a check with `K2` yields the mask of
/// `k2`. The stored mask cannot be converted, because the credential is gone.
pub(super) fn has_stale_mask(entry: &Override, earlier: &Policies, now: &Policies) -> bool {
    let is_stale = |attribute: &OverrideAttribute| {
        let mut covered = now.iter().filter(|(name, _)| entry.covers(name));
        covered.any(|(name, policy)| {
            // A new policy is compared with the policies that the override covered.
            let namesake = earlier.policy(name).map(|it| vec![it]);
            let before = namesake.or_else(|| entry.distinct_policies(earlier).ok());
            let differs = |it: &&Policy| {
                !it.attribute_rules()
                    .folds_alike(policy.attribute_rules(), &attribute.name)
            };
            before.is_some_and(|before| before.iter().all(differs))
        })
    };
    let mut credentials = entry.attributes.iter().filter(|it| it.is_masked);
    credentials.any(is_stale)
}

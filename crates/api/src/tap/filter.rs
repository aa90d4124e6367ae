//! Compares a tap's filters with attributes, and warns of the filters that are unlikely ever to match.

use tollgate_limit::{Limit, Policies, is_mask, parse_address, parse_network};

use super::TapQuery;

/// Whether an attribute passes a filter: its whole value, its mask, or a network that contains it.
///
/// No part of a credential matches, because that would let a reader guess it piece by piece.
pub(super) fn passes(
    masks: &Limit,
    (name, value): (&str, &str),
    (filter, wanted): (&str, &str),
) -> bool {
    if !name.eq_ignore_ascii_case(filter) {
        return false;
    }
    if value == wanted {
        return true;
    }
    if is_mask(wanted) {
        // An override's mask continues with more digits.
        return masks.masks(name) && wanted.starts_with(&masks.display_value(name, value));
    }
    let is_similar = match parse_network(wanted) {
        Some(network) => parse_address(value).is_some_and(|address| network.contains(&address)),
        None => matches!(name, "method" | "host") && value.eq_ignore_ascii_case(wanted),
    };
    is_similar && !masks.masks(name)
}

impl TapQuery {
    /// What is wrong with the filters. It reveals nothing of the policies outside the caller's scope.
    #[must_use]
    pub fn warnings(&self, policies: &Policies) -> Vec<String> {
        let is_visible = |name: &str| self.scope.as_ref().is_none_or(|scope| scope.contains(name));
        let visible = || policies.iter().filter(|(name, _)| is_visible(name));
        let mut warnings = Vec::new();
        for (name, value) in &self.filters {
            let mut read = visible().flat_map(|(_, policy)| policy.attributes());
            let source = name
                .split_once('.')
                .map_or(name.as_str(), |(source, _)| source);
            warnings.push(match source {
                "policy" if !visible().any(|(known, _)| known == value) => {
                    format!("policy `{value}` is not configured; `tollgate policies show` lists the policies")
                }
                "header" | "cookie" | "query" if !read.any(|read| read.eq_ignore_ascii_case(name)) => {
                    format!("no limit reads {name}, so the checks of proxies and middleware do not have it")
                }
                "route" => format!("a check has {name} only if the application sends it; filter by path"),
                _ if value.ends_with(['*', '…']) => {
                    format!("the filter on {name} must be a whole value, not a pattern or a shortened value")
                }
                _ => continue,
            });
        }
        warnings
    }
}

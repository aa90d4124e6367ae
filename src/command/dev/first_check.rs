//! Builds the sample check that `tollgate dev` prints, so that a limit of the cluster's policies applies to
//! it.
//!
//! Attributes get placeholder values, which may fail a limit's `match`. A limit that does apply is preferred.

use std::collections::BTreeMap;

use serde::Serialize;
use tollgate_limit::{Attributes, Call, Cost, DEFAULT_POLICY, Limit, Policies, Policy};

/// The placeholder for `ip`, from a range that RFC 5737 reserves for documentation.
const ADDRESS: &str = "203.0.113.7";
/// The placeholder for other attributes.
const EXAMPLE: &str = "example";

/// The body of `POST /v1/check`.
#[derive(Debug, Serialize)]
struct Body<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<&'a str>,
    attributes: BTreeMap<&'a str, &'static str>,
}

/// The JSON body of the sample check, safe to put between single quotes in a shell.
pub(super) fn first_check(policies: &Policies) -> String {
    let mut named: Vec<_> = policies.iter().collect();
    named.sort_unstable_by_key(|(name, _)| (*name != DEFAULT_POLICY, *name));
    let limits = named.iter().flat_map(|(name, policy)| {
        let limits = policy.limits().iter();
        limits.map(move |limit| (*name, *policy, &**limit))
    });
    let mut candidates: Vec<_> = limits
        .filter(|(_, _, limit)| !limit.is_concurrency() && !limit.exempts())
        .map(|(name, policy, limit)| (policy, body(name, limit)))
        .collect();
    let applicable = candidates
        .iter()
        .position(|(policy, it)| applies(policy, it));
    let body = if candidates.is_empty() {
        body_of(DEFAULT_POLICY, ["ip"])
    } else {
        candidates.swap_remove(applicable.unwrap_or(0)).1
    };
    let json = serde_json::to_string(&body).unwrap_or_default();
    // A literal apostrophe would end the shell's quoting.
    json.replace('\'', "\\u0027")
}

fn body<'a>(policy: &'a str, limit: &'a Limit) -> Body<'a> {
    let mut body = body_of(policy, limit.attributes());
    for name in limit.numeric_attributes() {
        body.attributes.insert(name, "1");
    }
    body
}

fn body_of<'a>(policy: &'a str, names: impl IntoIterator<Item = &'a str>) -> Body<'a> {
    let value = |name| if name == "ip" { ADDRESS } else { EXAMPLE };
    Body {
        policy: (policy != DEFAULT_POLICY).then_some(policy),
        attributes: names.into_iter().map(|name| (name, value(name))).collect(),
    }
}

/// Whether any limit of `policy` applies to the check.
fn applies(policy: &Policy, body: &Body<'_>) -> bool {
    let mut attributes = Attributes::new();
    for (name, value) in &body.attributes {
        if attributes.insert(*name, *value).is_err() {
            return false;
        }
    }
    let mut has_limit = false;

    let selected = policy.select_each(&attributes, Cost::ONE, Call::Check, |_, _| {
        has_limit = true;
    });
    selected.is_ok() && has_limit
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tollgate_limit::HashKey;

    use super::first_check;
    use tollgate_config::PolicyFile;

    fn check_of(text: &str) -> String {
        let file = PolicyFile::parse(Path::new("policies.toml"), text, &HashKey::new([0; 16]));
        first_check(&file.unwrap().policies)
    }

    #[test]
    fn the_default_policy_comes_first_and_needs_no_name() {
        let text = r#"
            limit = [
                { policy = "api", name = "a", key = ["api_key"], limit = 1, window = "1m" },
                { name = "per-ip", key = ["ip"], limit = 1, window = "1m" },
            ]"#;
        let expected = r#"{"attributes":{"ip":"203.0.113.7"}}"#;
        assert_eq!(check_of(text), expected);
        assert_eq!(check_of(""), expected);
    }

    #[test]
    fn an_applicable_limit_is_preferred() {
        let text = r#"
            limit = [
                { policy = "a", name = "a", match = { path = "/v1/*" }, key = ["x"], limit = 1, window = "1m" },
                { policy = "b", name = "b", key = ["it's"], limit = 1, window = "1m", cost = "tokens" },
            ]"#;
        let expected = r#"{"policy":"b","attributes":{"it\u0027s":"example","tokens":"1"}}"#;
        assert_eq!(check_of(text), expected);
    }
}

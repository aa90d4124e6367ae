//! Explains why a limit does not apply to a check, for `POST /v1/explain` and `tollgate policies check`.
//!
//! Nothing here changes a counter or a metric.

use tollgate_limit::{Attributes, CostSource, Limit, Mismatch, MismatchCause, Policy};

/// Why the policy does not select `limit` for a check with these attributes; `None` if it does.
#[must_use]
pub fn exclusion(policy: &Policy, limit: &Limit, attributes: &Attributes<'_>) -> Option<String> {
    if let Some(Mismatch {
        attribute, cause, ..
    }) = limit.explain_mismatch(attributes)
    {
        let cause = match cause {
            MismatchCause::Match => "does not match",
            MismatchCause::Ambiguous => "is ambiguous, so it cannot be exempt",
            MismatchCause::Except => "is excluded by `except`",
            MismatchCause::Absent => "is excluded by `absent`",
        };
        return Some(match attributes.value(attribute) {
            Some(value) => format!("{attribute}={} {cause}", value.escape_debug()),
            None => format!("{attribute} is absent, so it does not match"),
        });
    }
    if limit.exempts() {
        return None;
    }
    if let Some(other) = policy.exemption(attributes) {
        return Some(format!("{} exempts this request", other.name()));
    }
    let is_unlimited = limit.rule_of(attributes).is_none();
    is_unlimited.then(|| "its tier is unlimited".to_owned())
}

/// Names an attribute that the limit needs for its key or cost and that the check lacks.
#[must_use]
pub fn missing_attribute(limit: &Limit, attributes: &Attributes<'_>) -> Option<String> {
    let absent = |name: &&String| attributes.value(name).is_none();
    match (limit.key().iter().find(absent), limit.cost_source()) {
        (Some(name), _) => Some(format!("key attribute {name} is absent")),
        (None, CostSource::Attribute(name)) if absent(&name) => {
            Some(format!("{name}, its cost, is absent"))
        }
        (None, CostSource::Attribute(_) | CostSource::Request) => None,
    }
}

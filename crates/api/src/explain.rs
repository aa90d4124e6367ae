//! Explains why a limit does not apply to a check, for `POST /v1/explain`, `tollgate tap` and `tollgate policies check`.
//!
//! Nothing here changes a counter or a metric.

use tollgate_limit::{Attributes, Call, Limit, Mismatch, MismatchCause, Policy};

/// Why the policy does not select `limit` for a check with these attributes; `None` if it does.
#[must_use]
pub fn exclusion(policy: &Policy, limit: &Limit, attributes: &Attributes<'_>) -> Option<String> {
    if let Some(Mismatch {
        attribute, cause, ..
    }) = limit.explain_mismatch(attributes)
    {
        let others = match cause {
            MismatchCause::Match | MismatchCause::Ambiguous if limit.description().matches_any => {
                "; no other table of `match` applies"
            }
            MismatchCause::Match
            | MismatchCause::Ambiguous
            | MismatchCause::Except
            | MismatchCause::Absent => "",
        };
        let cause = match cause {
            MismatchCause::Match => "does not match",
            MismatchCause::Ambiguous => "is ambiguous, so it cannot be exempt",
            MismatchCause::Except => "is excluded by `except`",
            MismatchCause::Absent => "is excluded by `absent`",
        };
        return Some(match attributes.value(attribute) {
            Some(value) => {
                let value = limit.display_value(attribute, value);
                format!("{attribute}={} {cause}{others}", value.escape_debug())
            }
            None if limit.has_attribute(attribute, attributes) => {
                format!("the path's {attribute} {cause}{others}")
            }
            None => format!("{attribute} is absent, so it does not match{others}"),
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
    match limit.missing_key_part(attributes) {
        Some([name]) => return Some(format!("key attribute {name} is absent")),
        Some(names) => return Some(format!("key attributes {} are absent", names.join(" and "))),
        None => {}
    }
    let names: Vec<_> = limit.cost_attributes().collect();
    let lacks_cost = !names.is_empty() && !limit.has_estimate(attributes);
    lacks_cost.then(|| format!("{}, its cost, is absent", names.join("+")))
}

/// Why `limit` does not apply to such a call; `None` if it does.
pub(crate) fn why_unapplied(
    policy: &Policy,
    limit: &Limit,
    attributes: &Attributes<'_>,
    call: Call,
) -> Option<String> {
    let only_acquire = || "it limits concurrency, so only /v1/acquire uses it".to_owned();
    exclusion(policy, limit, attributes)
        .or_else(|| missing_attribute(limit, attributes))
        .or_else(|| (limit.is_concurrency() && call != Call::Acquire).then(only_acquire))
}

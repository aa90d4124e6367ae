//! Builds limits and checks, and sends checks to a node.

use std::sync::Arc;

use tollgate_limit::{
    AlgorithmSpec, Amount, AttributeError, Attributes, Call, CheckError, CheckRequest,
    ConditionSpec, Cost, Decision, LimitSpec, Mode, Nanos, Receipt, Subject,
};
use tollgate_node::{Clock as _, Node};

use super::POLICY;

/// Attributes and their values.
pub type Values<'a> = &'a [(&'a str, &'a str)];

/// A limit that applies to checks with the attribute of its name, and counts by it.
#[must_use]
pub fn limit(name: &str, units: u64, algorithm: AlgorithmSpec) -> LimitSpec {
    LimitSpec {
        matches: vec![vec![ConditionSpec::new(name, ["*"])]],
        key: vec![name.to_owned()],
        ..LimitSpec::new(name, Amount::Fixed(units), algorithm)
    }
}

/// The default sliding window.
#[must_use]
pub const fn window(window: Nanos) -> AlgorithmSpec {
    AlgorithmSpec::SlidingWindow { window, slices: 10 }
}

/// One limit of each algorithm, with room for about `units`.
#[must_use]
pub fn every_algorithm(units: u64, span: Nanos) -> Vec<LimitSpec> {
    let algorithms = [
        ("sliding", window(span)),
        ("log", AlgorithmSpec::SlidingLog { window: span }),
        ("fixed", AlgorithmSpec::FixedWindow { window: span }),
        (
            "token",
            AlgorithmSpec::TokenBucket {
                window: span,
                burst: None,
            },
        ),
        (
            "leaky",
            AlgorithmSpec::LeakyBucket {
                window: span,
                queue: Some(units),
            },
        ),
        ("permit", AlgorithmSpec::Concurrency { ttl: Some(span) }),
    ];
    algorithms
        .map(|(name, algorithm)| limit(name, units, algorithm))
        .into()
}

/// The same without the concurrency limit, whose permits are not saved.
#[must_use]
pub fn every_saved_algorithm(units: u64, span: Nanos) -> Vec<LimitSpec> {
    let mut limits = every_algorithm(units, span);
    limits.retain(|it| !matches!(it.algorithm, AlgorithmSpec::Concurrency { .. }));
    limits
}

/// Converts pairs of names and values.
///
/// # Errors
/// [`AttributeError`].
pub fn attributes<'a>(values: Values<'a>) -> Result<Attributes<'a>, AttributeError> {
    let mut attributes = Attributes::new();
    for (name, value) in values {
        attributes.insert(*name, *value)?;
    }
    Ok(attributes)
}

/// Builds a request of this cost for [`POLICY`].
///
/// # Errors
/// [`AttributeError`].
pub fn request(
    call: Call,
    values: Values<'_>,
    cost: Cost,
) -> Result<CheckRequest<'_>, AttributeError> {
    let subject = Subject::Policy {
        name: POLICY,
        attributes: attributes(values)?,
    };
    Ok(CheckRequest::new(subject, call, cost, Mode::Consume))
}

/// Sends a check and waits for the decision.
///
/// # Errors
/// [`CheckError`] if the scenario built an invalid check.
pub async fn ask(node: &Arc<Node>, values: Values<'_>, cost: Cost) -> Result<Decision, CheckError> {
    let checked = node.check(node.now(), &request(Call::Check, values, cost)?)?;
    Ok(checked.resolve().await)
}

/// The receipt of a decision, which any node accepts.
#[must_use]
pub fn receipt(entry: &Arc<Node>, decision: &Decision) -> Receipt {
    Receipt::of(decision, entry.clock().unix_seconds(entry.now()))
}

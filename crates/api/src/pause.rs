//! Pauses the keys of a check, for HTTP and the client protocol alike.

use std::sync::Arc;

use futures_util::{FutureExt as _, TryFutureExt as _, future::join_all};
use tollgate_limit::{Attributes, CheckError, KeyHash, Limit, Nanos, PauseError, Policy, Subject};

use crate::{
    fault::Fault,
    limiter::{Limiter, PauseTarget},
};

/// The keys that a check would count in, whatever its cost, or `only` that of one limit. It is a fault if there is none.
pub(crate) fn targets<L: Limiter>(
    limiter: &L,
    subject: &Subject<'_>,
    only: Option<&str>,
) -> Result<Result<Vec<PauseTarget>, Fault>, CheckError> {
    let keys = match subject {
        Subject::Inline { limit, key } => Ok(Vec::from_iter(
            limit.key_of(key)?.map(|key| (Arc::clone(limit), key)),
        )),
        Subject::Policy { name, attributes } => {
            let policies = limiter.policies();
            let unknown = || CheckError::UnknownPolicy {
                name: (*name).to_owned(),
            };
            keys_in(policies.policy(name).ok_or_else(unknown)?, attributes, only)
        }
    };
    let target = |(limit, key)| PauseTarget {
        limit,
        key,
        attributes: subject.attributes().to_static(),
    };
    Ok(keys.map(|keys| keys.into_iter().map(target).collect()))
}

/// Pauses all keys at once. Returns each limit with the time until its pause ends.
pub(crate) fn apply<L: Limiter>(
    limiter: &L,
    targets: Vec<PauseTarget>,
    length: Nanos,
) -> impl Future<Output = Result<Vec<(Arc<Limit>, Nanos)>, PauseError>> + Send + use<L> {
    let pausing = join_all(targets.into_iter().map(|target| {
        let limit = Arc::clone(&target.limit);
        limiter.pause(target, length).map_ok(|left| (limit, left))
    }));
    pausing.map(Result::from_iter)
}

fn keys_in(
    policy: &Policy,
    attributes: &Attributes<'_>,
    only: Option<&str>,
) -> Result<Vec<(Arc<Limit>, KeyHash)>, Fault> {
    if only.is_some_and(|name| policy.limit(name).is_none()) {
        let names: Vec<_> = policy.limits().iter().map(|limit| limit.name()).collect();
        let expected = format!("one of `{}`", names.join("`, `"));
        return Err(Fault::new("limit", "not a limit of the policy", expected));
    }
    let applying = policy.limits().iter().filter(|limit| {
        only.is_none_or(|name| name == limit.name())
            && limit.matches(attributes)
            && limit.rule_of(attributes).is_some()
    });
    let keys: Vec<_> = applying
        .filter_map(|limit| Some((Arc::clone(limit), limit.find_key(attributes)?)))
        .collect();
    if keys.is_empty() || policy.exemption(attributes).is_some() {
        let expected = "the attributes of a check that the limit counts; `POST /v1/explain` says why it does not";
        return Err(Fault::new("attributes", "select no key to pause", expected));
    }
    Ok(keys)
}

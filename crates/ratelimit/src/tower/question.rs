//! Builds the check for an HTTP request, from a description or a closure.

mod description;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use http::request::Parts;
use tollgate_limit::MAX_UNITS;

pub use self::description::{Description, DescriptionError};
use crate::{Check, Pairs, Subject, fit_value};

type CheckFn = dyn for<'a> Fn(&'a Parts) -> Check<'a> + Send + Sync;

/// Builds the check for each request. Cheap to clone.
#[derive(Clone)]
pub struct Question(Source);

#[derive(Clone)]
enum Source {
    Described(Arc<Description>),
    Closure(Arc<CheckFn>),
}

impl Question {
    /// Builds each check by calling a closure with the request's head. Values over 1024 bytes or with control
    /// characters are shortened as in [`Description`], and the cost is capped at 2^53. A request passes
    /// unchecked if the policy is unknown or there are more than 64 attributes, and gets 400 if an attribute
    /// name is repeated.
    pub fn from_fn(ask: impl for<'a> Fn(&'a Parts) -> Check<'a> + Send + Sync + 'static) -> Self {
        Self(Source::Closure(Arc::new(ask)))
    }

    pub(super) fn check<'a>(&'a self, request: &'a Parts) -> Check<'a> {
        let mut check = match &self.0 {
            Source::Described(description) => description.check(request),
            Source::Closure(ask) => ask(request),
        };
        // The layer fails open on an invalid check, so an oversized value could otherwise bypass every limit.
        check.cost = check.cost.min(MAX_UNITS);
        let pairs = pairs_of(&mut check);
        let given = std::mem::take(pairs).into_iter();
        *pairs = given
            .map(|(name, value)| (name, fit_value(value)))
            .collect();
        check
    }
}

impl From<Description> for Question {
    fn from(description: Description) -> Self {
        Self(Source::Described(Arc::new(description)))
    }
}

impl Default for Question {
    fn default() -> Self {
        Description::default().into()
    }
}

impl fmt::Debug for Question {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Described(description) => description.fmt(f),
            Source::Closure(_) => f.debug_struct("Question").finish_non_exhaustive(),
        }
    }
}

/// The attributes of a policy's check, or the key of an inline limit.
pub(super) const fn pairs_of<'c, 'a>(check: &'c mut Check<'a>) -> &'c mut Pairs<'a> {
    match &mut check.subject {
        Subject::Policy { attributes, .. } => attributes,
        Subject::Inline { key, .. } => key,
    }
}

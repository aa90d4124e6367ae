//! The policies that a caller may see and change.
//!
//! Invariant: a refusal is the same whether or not a policy outside the scope exists.

use std::collections::BTreeSet;

use http::StatusCode;
use tollgate_limit::{CheckError, Override, Policies};

use super::response::problem::Problem;

/// A token's `policies`, or everything.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a>(pub(super) Option<&'a BTreeSet<String>>);

impl Scope<'_> {
    pub(crate) const fn is_all(self) -> bool {
        self.0.is_none()
    }

    /// Whether the caller may see this policy.
    #[inline]
    pub(crate) fn contains(self, policy: &str) -> bool {
        self.0.is_none_or(|policies| policies.contains(policy))
    }

    /// A block of all policies belongs to no scoped token.
    pub(crate) fn contains_override(self, entry: &Override) -> bool {
        let policy = entry.policy.as_deref();
        self.is_all() || policy.is_some_and(|it| self.contains(it))
    }

    /// Returns a 403 problem unless the caller may use this policy. The empty name stands for an inline limit.
    #[inline]
    pub(crate) fn require(self, policy: &str) -> Result<(), Problem> {
        match policy {
            _ if self.contains(policy) => Ok(()),
            "" => self.require_all("use inline limits"),
            _ => self.require_all(&format!("use the policy `{policy:.64}`")),
        }
    }

    /// As [`Self::require`], for a handler whose own error for an unknown policy would list all policies.
    pub(crate) fn require_loaded(self, policy: &str, loaded: &Policies) -> Result<(), Problem> {
        self.require(policy)?;
        if self.is_all() || loaded.policy(policy).is_some() {
            return Ok(());
        }
        let name = policy.to_owned();
        Err(CheckError::UnknownPolicy { name }.into())
    }

    /// Returns a 403 problem if the caller has a scope. `action` completes "it cannot".
    pub(crate) fn require_all(self, action: &str) -> Result<(), Problem> {
        if self.is_all() {
            return Ok(());
        }
        let detail = format!("the token is restricted to its `policies`, so it cannot {action}");
        Err(Problem::new(StatusCode::FORBIDDEN, detail))
    }
}

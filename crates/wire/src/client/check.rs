//! A check as a client sends it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{InlineLimit, Pairs};

/// A check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check<'a> {
    /// The policy or inline limit to check.
    #[serde(borrow)]
    pub subject: Subject<'a>,
    /// The cost, in units.
    pub cost: u64,
    /// Whether to decide without charging.
    pub peek: bool,
}

impl<'a> Check<'a> {
    /// Starts a check of a configured policy, with a cost of 1 and no attributes.
    #[must_use]
    #[inline]
    pub fn policy(name: impl Into<Cow<'a, str>>) -> Self {
        Self::of(Subject::Policy {
            name: name.into(),
            attributes: Pairs::new(),
        })
    }

    /// Starts a check of an inline limit, with a cost of 1. Its attributes form the key.
    #[must_use]
    pub fn inline(limit: InlineLimit<'a>) -> Self {
        Self::of(Subject::Inline {
            limit,
            key: Pairs::new(),
        })
    }

    /// Adds an attribute. A check has at most 64, each name once.
    #[must_use]
    #[inline]
    pub fn attribute(
        mut self,
        name: impl Into<Cow<'a, str>>,
        value: impl Into<Cow<'a, str>>,
    ) -> Self {
        match &mut self.subject {
            Subject::Policy { attributes, .. } => attributes.push(name, value),
            Subject::Inline { key, .. } => key.push(name, value),
        }
        self
    }

    /// Sets the cost, 0 to 2^53. A cost of 0 peeks at a cost of 1.
    #[must_use]
    pub const fn cost(mut self, cost: u64) -> Self {
        self.cost = cost;
        self
    }

    /// Asks for the decision without charging.
    #[must_use]
    pub const fn peek(mut self) -> Self {
        self.peek = true;
        self
    }

    #[inline]
    const fn of(subject: Subject<'a>) -> Self {
        Self {
            subject,
            cost: 1,
            peek: false,
        }
    }
}

/// The policy or inline limit of a check. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject<'a> {
    /// A configured policy.
    Policy {
        /// Its name.
        #[serde(borrow)]
        name: Cow<'a, str>,
        /// The request's attributes.
        #[serde(borrow)]
        attributes: Pairs<'a>,
    },
    /// A limit that is defined in the check itself.
    Inline {
        /// The limit.
        #[serde(borrow)]
        limit: InlineLimit<'a>,
        /// The key's attributes.
        #[serde(borrow)]
        key: Pairs<'a>,
    },
}

//! A check as a client sends it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{InlineLimit, Pairs};

/// A check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check<'a> {
    /// What is asked about.
    #[serde(borrow)]
    pub subject: Subject<'a>,
    /// What it costs.
    pub cost: u64,
    /// Asks without consuming.
    pub peek: bool,
}

impl<'a> Check<'a> {
    /// Starts a check of a configured policy, with a cost of 1 and no attributes.
    #[must_use]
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

    const fn of(subject: Subject<'a>) -> Self {
        Self {
            subject,
            cost: 1,
            peek: false,
        }
    }
}

/// What a check asks about; grows at the end only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject<'a> {
    /// A configured policy.
    Policy {
        /// Its name.
        #[serde(borrow)]
        name: Cow<'a, str>,
        /// What is known of the request.
        #[serde(borrow)]
        attributes: Pairs<'a>,
    },
    /// A limit that comes with the check.
    Inline {
        /// The limit.
        #[serde(borrow)]
        limit: InlineLimit<'a>,
        /// The key's attributes.
        #[serde(borrow)]
        key: Pairs<'a>,
    },
}

//! The tokens that a listener accepts, and what each of them grants.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Token;

/// The valid tokens. Clones share them, so a replacement applies to the next request of every connection.
#[derive(Clone, Debug, Default)]
pub struct TokenSet(Arc<ArcSwap<Index>>);

#[derive(Debug, Default)]
struct Index {
    /// Has a random key, so the time that a lookup takes says nothing about the tokens.
    hasher: RandomState,
    by_hash: BTreeMap<u64, (Token, Arc<Grant>)>,
    trusts_local_callers: bool,
}

/// What the holder of a token may do.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct Grant {
    /// The token's name.
    pub name: String,
    pub role: Role,
    /// The only policies that the token may see and change; `null` for all.
    #[schema(required = true)]
    pub policies: Option<BTreeSet<String>>,
}

/// A group of endpoints. `service` includes `check`, and `operator` includes all roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Check,
    Read,
    Service,
    Operator,
}

impl TokenSet {
    /// Replaces all tokens. Pass revoked grants too, so that revoking the last token does not open the node.
    pub fn replace(&self, grants: impl IntoIterator<Item = (Grant, Vec<Token>)>) {
        let mut index = Index {
            trusts_local_callers: true,
            ..Index::default()
        };
        for (grant, tokens) in grants {
            index.trusts_local_callers &= grant.is_service_token() || grant.name == GENERATED_TOKEN;
            let grant = Arc::new(grant);
            for token in tokens {
                let hash = index.hasher.hash_one(token.0.as_bytes());
                index.by_hash.insert(hash, (token, Arc::clone(&grant)));
            }
        }
        self.0.store(Arc::new(index));
    }

    pub(crate) fn find(&self, presented: &[u8]) -> Option<Arc<Grant>> {
        let index = self.0.load();
        let (token, grant) = index.by_hash.get(&index.hasher.hash_one(presented))?;
        token.is(presented).then(|| Arc::clone(grant))
    }

    /// Whether neither an operator token nor a named token is configured.
    pub(crate) fn trusts_local_callers(&self) -> bool {
        self.0.load().trusts_local_callers
    }
}

impl Grant {
    /// The grant of `http.token_file`.
    #[must_use]
    pub fn operator_token() -> Self {
        Self {
            name: OPERATOR_TOKEN.to_owned(),
            role: Role::Operator,
            policies: None,
        }
    }

    /// The grant of the token that a node without `http.token_file` keeps in its data directory.
    #[must_use]
    pub fn generated_token() -> Self {
        Self {
            name: GENERATED_TOKEN.to_owned(),
            ..Self::operator_token()
        }
    }

    /// The grant of `http.service_token_file`.
    #[must_use]
    pub fn service_token() -> Self {
        Self {
            name: SERVICE_TOKEN.to_owned(),
            role: Role::Service,
            policies: None,
        }
    }

    /// Whether it comes from `[[http.token]]`, whose names have no dot.
    #[must_use]
    pub fn is_named(&self) -> bool {
        !self.name.contains('.')
    }

    pub(crate) fn is_service_token(&self) -> bool {
        self.name == SERVICE_TOKEN
    }
}

impl Role {
    /// `read` does not include `check`, because a check changes counters.
    pub(crate) fn includes(self, other: Self) -> bool {
        self == other || self == Self::Operator || (self, other) == (Self::Service, Self::Check)
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Read => "read",
            Self::Service => "service",
            Self::Operator => "operator",
        }
    }
}

const OPERATOR_TOKEN: &str = "http.token_file";
const GENERATED_TOKEN: &str = "data_dir.token";
const SERVICE_TOKEN: &str = "http.service_token_file";

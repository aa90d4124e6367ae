//! A limit's identity, which is the namespace of its keys.
//!
//! The identity does not include how much the limit allows. Raising 100 a minute to 200 a minute therefore keeps the
//! counters, while changing it to 100 an hour starts new ones.

use crate::{
    key::{HashKey, KeyHasher, LimitId},
    rule::{Algorithm, Alignment},
};

/// What keeps the counters of one limit apart from those of all others.
pub(super) struct LimitIdentity<'a> {
    pub(super) origin: Origin,
    pub(super) policy: &'a str,
    pub(super) name: &'a str,
    /// [`hash_algorithm`] says which of its settings count. `None` for a limit that counts nothing.
    pub(super) algorithm: Option<&'a Algorithm>,
}

/// Where a limit is defined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// In the policy file.
    Configured,
    /// In a check (inline), or in the node's own code (internal).
    InlineOrInternal,
}

impl LimitIdentity<'_> {
    pub(super) fn hash(&self, hash_key: &HashKey) -> KeyHasher {
        let mut hasher = KeyHasher::new(hash_key);
        hasher.part(match self.origin {
            Origin::Configured => b"configured",
            Origin::InlineOrInternal => b"inline",
        });
        hasher.part(self.policy.as_bytes());
        hasher.part(self.name.as_bytes());
        if let Some(algorithm) = self.algorithm {
            hash_algorithm(&mut hasher, algorithm);
        }
        hasher
    }

    /// The id that the memory of the limit's counters counts against.
    pub(super) fn limit_id(&self) -> LimitId {
        match self.origin {
            Origin::Configured => LimitId::configured(self.policy, self.name),
            Origin::InlineOrInternal if self.policy.is_empty() => LimitId::INLINE,
            Origin::InlineOrInternal => LimitId::UNKNOWN,
        }
    }
}

/// Hashes the kind of algorithm and how it divides time: its window, slices, or calendar unit and time zone. Counts
/// that were stored under one such setting mean nothing under another.
fn hash_algorithm(hasher: &mut KeyHasher, algorithm: &Algorithm) {
    hasher.part(algorithm.name().as_bytes());
    match algorithm {
        Algorithm::SlidingWindow(rule) => {
            hasher.part(&rule.window.span().as_nanos().to_le_bytes());
            hasher.part(&[rule.slices]);
        }
        Algorithm::FixedWindow(rule) => match rule.alignment {
            Alignment::Epoch(window) => hasher.part(&window.span().as_nanos().to_le_bytes()),
            Alignment::Calendar(unit, zone) => {
                hasher.part(unit.name().as_bytes());
                hasher.part(zone.name().as_bytes());
            }
        },
        Algorithm::SlidingLog(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_)
        | Algorithm::Concurrency(_) => {
            hasher.part(&algorithm.window().span().as_nanos().to_le_bytes());
        }
    }
}

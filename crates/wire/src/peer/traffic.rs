//! The reply to [`Query::Traffic`](super::Query::Traffic).

use serde::{Deserialize, Serialize};

/// The checks that one node has received from its callers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSnapshot {
    /// How long the node has been running.
    pub uptime_ms: u64,
    /// The checks in each of [`STEPS`](Self::STEPS) complete steps, oldest first, and then in the current step.
    pub history: Vec<CheckCounts>,
    /// The time that the `recent` counts cover.
    pub recent_ms: u64,
    /// The most recent checks.
    pub recent: CheckCounts,
    /// The limits that had checks during the history.
    pub limits: Vec<LimitCounts>,
    /// The time that `keys` covers.
    pub keys_ms: u64,
    /// The most frequent and the most refused keys.
    pub keys: Vec<KeyCounts>,
    pub period: PeriodSnapshot,
    /// `None` within a [`ShadowSnapshot`], and if it does not fit in the frame.
    pub shadow: Option<Box<ShadowSnapshot>>,
}

/// Separates the refusals in shadow mode from the enforced ones. The limits and keys of a [`TrafficSnapshot`] have their sum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShadowSnapshot {
    /// Only the refusals in shadow mode. Its history is one step of a day.
    pub would_refuse: TrafficSnapshot,
    /// The limits and keys with only their enforced refusals; `None` if there were no others.
    pub enforced: Option<TrafficSnapshot>,
}

/// The refused keys and the skipped limits during the history of a [`TrafficSnapshot`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodSnapshot {
    /// Most refused first.
    pub refused: Vec<RefusedKey>,
    /// The checks that skipped a limit, because they lacked an attribute.
    pub skipped: Vec<LimitChecks>,
    /// The checks that another node decided.
    pub remote: Vec<LimitChecks>,
}

/// One of the most refused keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedKey {
    /// Only its refused checks are counted.
    pub key: KeyCounts,
    /// The time since its last sampled refusal.
    pub idle_ms: u64,
    /// The key attributes of other limits that all its sampled refusals had, with credentials masked.
    pub seen_with: Vec<(String, String)>,
}

/// A number of one limit's checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitChecks {
    pub policy: String,
    pub name: String,
    pub checks: u64,
}

/// Numbers of checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckCounts {
    /// Admitted checks.
    pub admitted: u64,
    /// Refused checks.
    pub refused: u64,
    /// Admitted and refused checks that a fallback decided.
    pub by_fallback: u64,
}

/// The checks of one limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitCounts {
    /// Empty for inline limits, which share one entry.
    pub policy: String,
    /// The limit's name.
    pub name: String,
    /// Its most recent checks.
    pub recent: CheckCounts,
    /// Its checks during the whole history.
    pub total: CheckCounts,
}

/// The estimated checks of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCounts {
    /// Empty for an inline limit.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// Whether the limit stands for an operator's block.
    pub is_block: bool,
    /// The key for display, possibly shortened.
    pub name: String,
    /// The key's attributes in full, with credentials masked. Empty if they cannot be given back in a request.
    pub attributes: Vec<(String, String)>,
    /// The attribute that selected the tier of a recent check, and its value.
    pub tier: Option<(String, String)>,
    /// All its checks.
    pub checks: u64,
    /// Those that the limit refused.
    pub refused: u64,
}

impl TrafficSnapshot {
    /// The number of complete steps in a history.
    pub const STEPS: u32 = 60;
    /// The most limits in a snapshot.
    pub const MAX_LIMITS: usize = 1_000;
    /// The most keys in a snapshot.
    pub const MAX_KEYS: usize = 80;
}

impl PeriodSnapshot {
    /// The most refused keys in a snapshot.
    pub const MAX_KEYS: usize = 40;
}

impl CheckCounts {
    /// Counts with these fields.
    #[must_use]
    pub const fn new(admitted: u64, refused: u64, by_fallback: u64) -> Self {
        Self {
            admitted,
            refused,
            by_fallback,
        }
    }

    /// Combines each count with the same count of `other`.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            admitted: combine(self.admitted, other.admitted),
            refused: combine(self.refused, other.refused),
            by_fallback: combine(self.by_fallback, other.by_fallback),
        }
    }
}

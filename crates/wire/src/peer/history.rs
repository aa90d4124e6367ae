//! A look-up in a member's history of refusals, and its result. All times are Unix milliseconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::codec;

/// The history sums refusals by this.
pub const MINUTE_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryQuery {
    pub since_ms: u64,
    /// A refusal is listed if it fits any of these.
    #[serde(deserialize_with = "codec::list")]
    pub filters: Vec<HistoryFilter>,
    /// The low halves of the keys whose last hour is wanted.
    #[serde(deserialize_with = "codec::list")]
    pub counters: Vec<u64>,
}

/// Selects the refusals of a policy that have one of these values, and no other value for any of the attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryFilter {
    #[serde(deserialize_with = "codec::text")]
    pub policy: String,
    #[serde(deserialize_with = "codec::pairs")]
    pub attributes: Vec<(String, String)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReply {
    pub refusals: Vec<RefusalSpan>,
    /// Refusals that may fit a filter, but whose values the member had no room for.
    pub unnamed: Vec<RefusalSpan>,
    /// Those of the query's counters that have refused a check.
    pub counters: BTreeMap<u64, KeyRefusals>,
    pub coverage: Coverage,
}

/// The result of an erasure on one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// The rows of refusals, the bans and the events that it has removed.
    pub removed: u64,
    /// Whether the member's files have lost all that was erased so far.
    pub is_saved: bool,
}

/// The refusals of one counter in the last hour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRefusals {
    pub count: u64,
    pub last_ms: u64,
}

impl KeyRefusals {
    pub fn add(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.last_ms = self.last_ms.max(other.last_ms);
    }
}

/// The time that a member's history covers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// When the history began.
    pub started_ms: u64,
    /// Earlier refusals have expired, or were lost.
    pub dropped_until_ms: u64,
    /// When the member started after a crash.
    pub crashes_ms: Vec<u64>,
    /// The other members that it has seen. Each has the refusals of its own callers.
    pub members: BTreeMap<String, Membership>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub joined_ms: u64,
    pub left_ms: Option<u64>,
}

/// Refusals by one limit, in a run of minutes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalSpan {
    pub policy: String,
    pub limit: String,
    pub reason: String,
    /// A value is empty unless all of them have it.
    pub attributes: Vec<(String, String)>,
    /// The start of the first one's minute.
    pub from_ms: u64,
    pub last_ms: u64,
    pub count: u64,
}

impl RefusalSpan {
    /// The most spans in a list.
    pub const MAX: usize = 500;
    /// The most bytes of attributes in a list, so that a reply fits a frame.
    const MAX_TEXT_BYTES: usize = 256 << 10;
    /// Longer than any history.
    const MAX_PAUSE_MS: u64 = 1 << 32;

    /// Joins the spans of adjacent minutes, and sorts them by time. While more than `max` remain, it also joins those
    /// with different attributes, and then those with ever longer pauses between them.
    pub fn join(spans: &mut Vec<Self>, max: usize) {
        let is_too_long = |spans: &[Self]| {
            let pairs = spans.iter().flat_map(|span| &span.attributes);
            let lengths = pairs.map(|(name, value)| name.len().saturating_add(value.len()));
            spans.len() > max || lengths.sum::<usize>() > Self::MAX_TEXT_BYTES
        };
        Self::join_by(spans, MINUTE_MS, |span| &span.attributes);
        let mut pause_ms = MINUTE_MS;
        while is_too_long(spans) && pause_ms < Self::MAX_PAUSE_MS {
            Self::join_by(spans, pause_ms, |_| &[]);
            pause_ms = pause_ms.saturating_mul(2);
        }
        spans.sort_by_key(|span| (span.from_ms, span.last_ms));
        if is_too_long(spans) {
            spans.drain(..spans.len().saturating_sub(max));
            spans.iter_mut().for_each(|span| span.attributes.clear());
        }
    }

    /// Makes `attributes` also describe refusals with the `other` ones.
    fn narrow(attributes: &mut Vec<(String, String)>, other: &[(String, String)]) {
        for pair in attributes.iter_mut().filter(|pair| !other.contains(pair)) {
            pair.1.clear();
        }
        for (name, _) in other {
            if attributes.iter().all(|(known, _)| known != name) {
                attributes.push((name.clone(), String::new()));
            }
        }
    }

    fn join_by(spans: &mut Vec<Self>, pause_ms: u64, key: fn(&Self) -> &[(String, String)]) {
        let compare = |one: &Self, other: &Self| {
            let [one, other] =
                [one, other].map(|span| (&span.policy, &span.limit, &span.reason, key(span)));
            one.cmp(&other)
        };
        spans.sort_by(|one, other| compare(one, other).then(one.from_ms.cmp(&other.from_ms)));
        spans.dedup_by(|next, kept| {
            let follows = compare(next, kept).is_eq()
                && next.from_ms <= kept.last_ms.saturating_add(pause_ms);
            if follows {
                Self::narrow(&mut kept.attributes, &next.attributes);
                kept.last_ms = kept.last_ms.max(next.last_ms);
                kept.count = kept.count.saturating_add(next.count);
            }
            follows
        });
    }
}

//! Joins the members' histories of refusals for the body of `GET /v1/usage`, and says where they are incomplete.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tollgate_limit::{KeyHash, Nanos, Policies, text::format_time};
use tollgate_wire::peer::history::{
    Coverage, HistoryReply, KeyRefusals, MINUTE_MS, Membership, RefusalSpan,
};
use utoipa::ToSchema;

use super::ClusterHistory;

/// The most departed members that a gap names.
const MAX_NAMED: usize = 5;
const MAX_UNNAMED_GAPS: usize = 20;
/// Allows for the clocks of two members.
const CLOCK_MARGIN_MS: u64 = 2_000;

/// The checks that one counter refused in the last hour, on all members.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = RecentRefusals)]
pub struct RefusalsBody {
    pub count: u64,
    /// The last one, in Unix milliseconds.
    pub last_at_ms: u64,
}

/// When checks with the given attributes were refused, by any limit or block. Times are Unix milliseconds.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = RefusalHistory)]
pub struct RefusalHistoryBody {
    /// How far back the histories of all responding members are complete.
    pub covered_ms: u64,
    /// The members whose refusals are not included, each with the reason.
    pub missing: BTreeMap<String, String>,
    /// The start of the list: the time that `since` names, or else the start of the oldest history.
    #[serde(default)]
    pub since_ms: u64,
    /// Oldest first. Beyond 500 entries, each covers a longer time.
    #[serde(default)]
    pub refusals: Vec<RefusalSpanBody>,
    /// The times for which the list may lack refusals.
    #[serde(default)]
    pub gaps: Vec<GapBody>,
}

/// Refusals by one limit, in a run of minutes.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = RefusalSpan)]
pub struct RefusalSpanBody {
    pub policy: String,
    /// `blocked` for a block.
    pub limit: String,
    /// The `reason` or `cause` of the decisions, or `blocked`.
    pub reason: String,
    /// The key attributes that all of the checks had, with credentials masked.
    pub attributes: BTreeMap<String, String>,
    /// The other key attributes, for which the checks had several values, or the history kept none.
    pub varying: Vec<String>,
    pub count: u64,
    /// The start of the first one's minute.
    pub from_ms: u64,
    pub last_at_ms: u64,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = HistoryGap)]
pub struct GapBody {
    /// Equal to `to_ms` for crashes, whose own times are unknown.
    pub from_ms: u64,
    pub to_ms: u64,
    /// For people. The wording may change.
    pub cause: String,
}

/// The result of `DELETE /v1/history`.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Erased)]
pub struct ErasedBody {
    /// The entries that had the value, on all members.
    pub removed: u64,
}

impl RefusalsBody {
    /// `None` if no refusal is known.
    pub(super) fn new(history: &ClusterHistory, key: KeyHash) -> Option<Self> {
        let mut sum = KeyRefusals::default();
        let replies = history.replies.values();
        for refusals in replies.filter_map(|reply| reply.counters.get(&key.low())) {
            sum.add(*refusals);
        }
        (sum.count > 0).then_some(Self {
            count: sum.count,
            last_at_ms: sum.last_ms,
        })
    }
}

impl RefusalHistoryBody {
    pub(super) fn new(
        history: ClusterHistory,
        policies: &Policies,
        asked_ms: u64,
        now_ms: u64,
    ) -> Self {
        let coverages = history.replies.values().map(|reply| &reply.coverage);
        let starts = coverages.map(|it| it.started_ms.max(it.dropped_until_ms));
        let since_ms = starts.min().unwrap_or(now_ms).max(asked_ms);
        let mut gaps = member_gaps(&history, since_ms);
        if asked_ms > 0 && asked_ms + MINUTE_MS < since_ms && !history.replies.is_empty() {
            gaps.push(GapBody {
                from_ms: asked_ms,
                to_ms: since_ms,
                cause: "the members' histories do not reach back that far".to_owned(),
            });
        }
        let (mut refusals, mut unnamed) = (Vec::new(), Vec::new());
        for mut reply in history.replies.into_values() {
            refusals.append(&mut reply.refusals);
            unnamed.append(&mut reply.unnamed);
        }
        RefusalSpan::join(&mut refusals, RefusalSpan::MAX);
        RefusalSpan::join(&mut unnamed, MAX_UNNAMED_GAPS);
        gaps.extend(unnamed.iter().map(GapBody::of_unnamed));
        gaps.sort_by_key(|gap| gap.from_ms);
        let complete_ms = gaps.iter().map(|gap| gap.to_ms).fold(since_ms, u64::max);
        let refusals = refusals.into_iter();
        Self {
            covered_ms: now_ms.saturating_sub(complete_ms),
            missing: history.missing,
            since_ms,
            refusals: refusals
                .map(|span| RefusalSpanBody::new(span, policies))
                .collect(),
            gaps,
        }
    }
}

impl RefusalSpanBody {
    /// A policy may have begun to mask an attribute since the refusals.
    fn new(span: RefusalSpan, policies: &Policies) -> Self {
        let keys = policies.policy(&span.policy).map(|it| it.key_attributes());
        let (varying, common): (Vec<_>, Vec<_>) = span
            .attributes
            .into_iter()
            .partition(|(_, value)| value.is_empty());
        let attributes = common.into_iter().filter_map(|(name, value)| {
            let shown = keys?.display(&name, &value);
            Some((name, shown))
        });
        Self {
            attributes: attributes.collect(),
            varying: varying.into_iter().map(|(name, _)| name).collect(),
            policy: span.policy,
            limit: span.limit,
            reason: span.reason,
            count: span.count,
            from_ms: span.from_ms,
            last_at_ms: span.last_ms,
        }
    }
}

impl GapBody {
    fn of_unnamed(span: &RefusalSpan) -> Self {
        let RefusalSpan { policy, limit, .. } = span;
        Self {
            from_ms: span.from_ms,
            to_ms: span.last_ms,
            cause: format!(
                "{policy}/{limit} refused too many different keys to name them all; refusals without this attribute's value: {}",
                span.count
            ),
        }
    }
}

/// The times for which a member has lost its history, or has taken it along.
fn member_gaps(history: &ClusterHistory, since_ms: u64) -> Vec<GapBody> {
    let memberships = memberships(history.replies.values());
    let mut gaps = Vec::new();
    let mut add = |from_ms: u64, to_ms: u64, cause: String| {
        let from_ms = from_ms.max(since_ms);
        gaps.extend((from_ms <= to_ms).then_some(GapBody {
            from_ms,
            to_ms,
            cause,
        }));
    };
    for (name, HistoryReply { coverage, .. }) in &history.replies {
        let Coverage {
            started_ms,
            dropped_until_ms,
            ..
        } = *coverage;
        let joined_ms = memberships.get(name).map_or(started_ms, |it| it.joined_ms);
        let lacks_start = joined_ms.max(since_ms) + CLOCK_MARGIN_MS < started_ms;
        if lacks_start || started_ms.max(since_ms + MINUTE_MS) < dropped_until_ms {
            let cause = format!("{name} has no history of that time");
            add(joined_ms, started_ms.max(dropped_until_ms), cause);
        }
        let crashes = coverage.crashes_ms.iter().filter(|time| **time >= since_ms);
        if let Some(last_ms) = crashes.clone().max() {
            let last = format_time(Nanos::from_millis(last_ms - last_ms % 1_000));
            let cause = match crashes.count() {
                1 => format!(
                    "{name} lost up to 5 s of refusals in a crash, and started again at {last}"
                ),
                count => format!(
                    "{name} lost up to 5 s of refusals in each of {count} crashes, and last started at {last}"
                ),
            };
            add(*last_ms, *last_ms, cause);
        }
    }
    let is_member = |name| history.replies.contains_key(name) || history.missing.contains_key(name);
    let departed = memberships.iter().filter(|(name, _)| !is_member(**name));
    let departed = departed.filter_map(|(name, it)| Some((it.left_ms?, it.joined_ms, *name)));
    let departed = BTreeSet::from_iter(departed.filter(|(left_ms, ..)| *left_ms >= since_ms));
    if let Some((left_ms, ..)) = departed.last() {
        let names = departed.iter().rev().map(|(.., name)| name.as_str());
        let mut names = Vec::from_iter(names.take(MAX_NAMED)).join(", ");
        if departed.len() > MAX_NAMED {
            names += &format!(" and {} more", departed.len() - MAX_NAMED);
        }
        let joined_ms = departed.iter().map(|(_, joined_ms, _)| *joined_ms).min();
        let cause = format!("{names} left the cluster, and each member has only its own refusals");
        add(joined_ms.unwrap_or(since_ms), *left_ms, cause);
    }
    gaps
}

/// When each node was first and last a member, as far as any other knows.
fn memberships<'a>(
    replies: impl Iterator<Item = &'a HistoryReply>,
) -> BTreeMap<&'a String, Membership> {
    let mut all = BTreeMap::new();
    for (name, seen) in replies.flat_map(|reply| &reply.coverage.members) {
        let known = all.entry(name).or_insert(*seen);
        known.joined_ms = known.joined_ms.min(seen.joined_ms);
        known.left_ms = known.left_ms.max(seen.left_ms);
    }
    all
}
